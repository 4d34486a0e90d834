//! Tests membership changes on a cluster of real processes.
//!
//! One node joins, one loses its disk and is replaced, and one is removed. All accepted messages
//! must still be delivered afterward.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Output,
    time::Duration,
};

use crate::{
    node_process::NodeProcess,
    support::{self, DevCluster, HttpClient, free_port, utf8},
};
use heliograph_testkit::{eventually_blocking, secs};
use serde_json::Value;

/// Maximum time to move the replicas of an idle cluster on a busy machine.
const MOVE_TIMEOUT: Duration = secs(180);

/// Waits until the cluster has refused the node because of its empty disk, and stops the node.
///
/// The node exits if the metadata leader rejects its join request. It waits instead if it first
/// hears from a member that announces the cluster, which happens on a busy machine.
fn assert_lost_disk_is_refused(mut node: NodeProcess) {
    eventually_blocking(secs(90), || match (node.exit_status(), node.log()) {
        (Some(status), output) => {
            assert_eq!(status.code(), Some(6), "{output}");
            assert!(output.contains("get a join token with `heliograph cluster replace`"));
            Ok(())
        }
        (None, output) if output.contains("`cluster.replace-lost-disks` is false") => Ok(()),
        (None, output) => Err(output),
    });
}

/// Sends SIGKILL and waits until the process is gone, so that its ports are free.
fn kill_and_wait(pid: u32) {
    support::kill(pid);
    let process = PathBuf::from(format!("/proc/{pid}"));
    eventually_blocking(secs(60), || if process.exists() { Err(pid) } else { Ok(()) });
}

/// Runs `heliograph cluster` commands against the `heliograph dev` cluster in a directory.
struct Operator<'a>(&'a Path);

impl Operator<'_> {
    fn run(&self, args: &[&str]) -> Output {
        let dir = self.0.to_str().unwrap();
        support::heliograph(&[&["cluster"], args, &["--data-dir", dir]].concat())
    }

    fn assert_refuses(&self, args: &[&str], expected: &str) {
        let output = self.run(args);
        let error = utf8(&output.stderr);
        assert!(!output.status.success() && error.contains(expected), "{error}");
    }

    fn json(&self, args: &[&str]) -> Value {
        let output = self.run(&[args, &["--output", "json"]].concat());
        support::cluster_json(&output)
    }

    /// Runs a command that issues a join token, writes the token to a file, and returns the file's
    /// path.
    fn write_join_token(&self, args: &[&str]) -> PathBuf {
        let token = self.json(args)["token"].as_str().unwrap().to_owned();
        let file = self.0.join("join-token");
        fs::write(&file, format!("{token}\n")).unwrap();
        file
    }

    /// Waits until the cluster is healthy and consists of exactly `nodes`, each ready and holding
    /// replicas.
    fn wait_until_healthy(&self, nodes: &[u64]) -> Value {
        eventually_blocking(MOVE_TIMEOUT, || {
            let status = self.json(&["status"]);
            let found = status["nodes"].as_array().unwrap();
            let ids: Vec<_> = found.iter().map(|node| node["id"].as_u64().unwrap()).collect();
            let all_serving = found.iter().all(|node| node["ready"] == true && node["holds"] != 0);
            let is_healthy = status["health"] == "healthy" && ids == nodes && all_serving;
            if is_healthy { Ok(status) } else { Err(status) }
        })
    }
}

fn send(node: &HttpClient, key: &str, id: usize) {
    let body = format!(
        r#"{{"recipient_id":"bob","message_id":"m{id}","priority":"normal","content":"aGVsbG8="}}"#
    );
    eventually_blocking(secs(60), || match node.post("/api/v1/messages/send", key, &body) {
        Some((202, _)) => Ok(()),
        other => Err(other),
    });
}

fn pending_ids(node: &HttpClient, key: &str) -> Vec<String> {
    let (_, body) =
        eventually_blocking(secs(90), || match node.get("/api/v1/messages/receive/bob", key) {
            Some(response @ (200, _)) => Ok(response),
            other => Err(other),
        });
    let messages = body.as_array().unwrap().iter();
    messages.map(|message| message["message_id"].as_str().unwrap().to_owned()).collect()
}

/// Turns off the automatic replacement of lost disks.
const MANUAL: [(&str, &str); 1] = [("HELIOGRAPH_CLUSTER__REPLACE_LOST_DISKS", "false")];

#[test]
#[ignore = "slow"]
fn messages_survive_node_join_replacement_and_removal() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start(dir.path(), 3);
    let nodes = dev.wait_until_ready();
    let operator = Operator(dir.path());
    let [first, third] = [0, 2].map(|index: usize| HttpClient::new(&nodes[index].url));
    let (alice, bob) = (third.register("alice"), third.register("bob"));
    (0..4).for_each(|id| send(&third, &alice, id));

    // Start a fourth node from the first node's configuration, with environment overrides. Without
    // a join token, the node exits and explains what is missing.
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let add_node = ["init-tls", "--dir", &path("tls"), "--add-node", "4=localhost,127.0.0.1"];
    let add_node = support::heliograph(&add_node);
    assert!(add_node.status.success(), "{}", utf8(&add_node.stderr));
    let [peer, http, admin, mqtt, mosaic] = [(); 5].map(|()| format!("127.0.0.1:{}", free_port()));
    let [data, certificate, key] = ["node-4/data", "tls/node-4.crt", "tls/node-4.key"].map(path);
    let fourth_env = [
        ("HELIOGRAPH_NODE__ID", "4"),
        ("HELIOGRAPH_NODE__DATA_DIR", &data),
        ("HELIOGRAPH_PEER__LISTEN", &peer),
        ("HELIOGRAPH_PEER__CERTIFICATE_FILE", &certificate),
        ("HELIOGRAPH_PEER__PRIVATE_KEY_FILE", &key),
        ("HELIOGRAPH_CLIENT__LISTEN", &http),
        ("HELIOGRAPH_ADMIN__LISTEN", &admin),
        #[cfg(feature = "mesh")]
        ("HELIOGRAPH_MESH__LISTEN", &mqtt),
        #[cfg(feature = "mosaic")]
        ("HELIOGRAPH_MOSAIC__LISTEN", &mosaic),
    ];
    let log = dir.path().join("log-4");
    let mut without_token = NodeProcess::start_with_env(&log, &nodes[0].config, &fourth_env);
    let code = eventually_blocking(secs(90), || without_token.exit_status().ok_or(())).code();
    let output = without_token.log();
    drop(without_token);
    assert_eq!(code, Some(3), "{output}");
    assert!(output.contains("to join the cluster, set `node.join-token-file`"), "{output}");

    let token = operator.write_join_token(&["join", "4", "--address", &peer, "--zone", "b"]);
    let with_token = |settings: &[(&'static str, &str)]| -> Vec<(String, String)> {
        let token = ("HELIOGRAPH_NODE__JOIN_TOKEN_FILE", token.to_str().unwrap());
        let all = settings.iter().chain([&token, &support::DEV_OPERATOR]);
        all.map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    };
    let joining = with_token(&fourth_env);
    let joining: Vec<_> = joining.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
    let _fourth = NodeProcess::start_with_env(&log, &nodes[0].config, &joining);
    // Wait until the new node is active, then rebalance replicas onto it.
    eventually_blocking(secs(60), || {
        let status = operator.json(&["status"]);
        if status["nodes"][3]["state"] == "active" { Ok(()) } else { Err(status) }
    });
    let rebalanced = operator.run(&["rebalance", "--wait"]);
    assert!(rebalanced.status.success(), "{}", utf8(&rebalanced.stderr));
    operator.wait_until_healthy(&[1, 2, 3, 4]);
    let fourth = HttpClient::new(&format!("http://{http}"));
    send(&fourth, &alice, 4);
    assert_eq!(pending_ids(&fourth, &bob), ["m0", "m1", "m2", "m3", "m4"]);

    // Delete node 1's data directory to simulate a lost disk. Without automatic replacement, the
    // node must not rejoin until it has a join token from `heliograph cluster replace`.
    kill_and_wait(nodes[0].pid);
    fs::remove_dir_all(&nodes[0].data_dir).unwrap();
    let log = dir.path().join("log-1");
    assert_lost_disk_is_refused(NodeProcess::start_with_env(&log, &nodes[0].config, &MANUAL));
    // Replacing the wrong node would leave some groups with one running replica out of three.
    operator.assert_refuses(&["replace", "2"], "node 2 is running");
    operator.write_join_token(&["replace", "1"]);
    let replaced = with_token(&[]);
    let replaced: Vec<_> = replaced.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
    let _first = NodeProcess::start_with_env(&log, &nodes[0].config, &replaced);
    operator.wait_until_healthy(&[1, 2, 3, 4]);
    send(&first, &alice, 5);

    // After node 2 is removed, the cluster must work without it.
    let removed = operator.run(&["remove", "2", "--wait"]);
    assert!(removed.status.success(), "{}", utf8(&removed.stderr));
    kill_and_wait(nodes[1].pid);
    operator.wait_until_healthy(&[1, 3, 4]);
    for node in [&first, &third, &fourth] {
        assert_eq!(pending_ids(node, &bob), ["m0", "m1", "m2", "m3", "m4", "m5"]);
    }
}
