//! Tests `heliograph dev` with real processes, signals and HTTP requests.

use std::{fs, path::Path};

use heliograph_testkit::{eventually_blocking, secs};

use crate::support::{self, DevCluster, HttpClient};

/// Returns the JSON body of a message to `bob` with the content "hello".
fn message(id: &str) -> String {
    format!(
        r#"{{"recipient_id":"bob","message_id":"{id}","priority":"normal","content":"aGVsbG8="}}"#
    )
}

fn message_ids(body: &serde_json::Value) -> Vec<String> {
    let messages = body.as_array().unwrap().iter();
    messages.map(|message| message["message_id"].as_str().unwrap().to_owned()).collect()
}

/// Polls `node` until the ids of Bob's pending messages equal `expected`.
fn wait_for_pending(node: &HttpClient, bob: &str, expected: &[&str]) {
    eventually_blocking(secs(30), || {
        let response = node.get("/api/v1/messages/receive/bob", bob);
        let found =
            response.filter(|(status, _)| *status == 200).map(|(_, body)| message_ids(&body));
        if found.as_ref().is_some_and(|found| found == expected) { Ok(()) } else { Err(found) }
    });
}

#[test]
fn dev_cluster_retains_messages_across_node_kill_and_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start(dir.path(), 3);
    let nodes = dev.wait_until_ready();
    assert_eq!(nodes.len(), 3);
    assert_eq!(nodes[1].url, format!("http://127.0.0.1:{}", dev.port + 1));
    let [a, b, c] = [0, 1, 2].map(|index| HttpClient::new(&nodes[index].url));

    let (alice, bob) = (a.register("alice"), b.register("bob"));
    assert_eq!(a.post("/api/v1/messages/send", &alice, &message("m1")).unwrap().0, 202);
    wait_for_pending(&c, &bob, &["m1"]);

    // `dev` reports a killed node and prints how to restart it. The other nodes keep serving.
    support::kill(nodes[1].pid);
    dev.wait_for_line("node 2 exited (signal: 9");
    dev.wait_for_line("2 nodes are still running. To restart the stopped node:\n  kill -USR1 ");
    wait_for_pending(&c, &bob, &["m1"]);
    eventually_blocking(secs(30), || {
        match a.post("/api/v1/messages/send", &alice, &message("m2")) {
            Some((202, _)) => Ok(()),
            other => Err(other),
        }
    });
    wait_for_pending(&c, &bob, &["m1", "m2"]);
    assert!(b.get("/livez", "").is_none(), "a killed node should not restart automatically");

    // The printed command restarts the node under the same supervisor, so the node also stops with
    // the cluster.
    let printed = dev.output();
    let command =
        printed.split("To restart the stopped node:").nth(1).unwrap().lines().nth(1).unwrap();
    support::run_shell(command);
    wait_for_pending(&b, &bob, &["m1", "m2"]);
    let restarted = dev.nodes();
    assert_ne!(restarted[1].pid, nodes[1].pid);
    assert_eq!(restarted[0].pid, nodes[0].pid);

    dev.interrupt();
    assert_eq!(dev.wait_for_exit(), Some(0), "{}", dev.output());
    assert!(!dir.path().join("cluster.json").exists());
    for node in &nodes {
        assert_unlocked(Path::new(&node.data_dir));
    }

    let mut restarted = DevCluster::start(dir.path(), 3);
    let nodes = restarted.wait_until_ready();
    let [a, b, c] = [0, 1, 2].map(|index| HttpClient::new(&nodes[index].url));
    wait_for_pending(&b, &bob, &["m1", "m2"]);
    let (status, response) =
        c.post("/api/v1/messages/acknowledge", &bob, r#"{"message_ids":["m1","m2"]}"#).unwrap();
    assert_eq!((status, response["acknowledged"].as_u64()), (200, Some(2)));
    wait_for_pending(&a, &bob, &[]);
    restarted.interrupt();
    assert_eq!(restarted.wait_for_exit(), Some(0), "{}", restarted.output());
}

#[test]
#[ignore = "requires curl, bash, dash and zsh"]
fn printed_quickstart_works_when_pasted() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start(dir.path(), 1);
    dev.wait_until_ready();
    dev.wait_for_line("Press Ctrl-C to stop the cluster");
    let output = dev.output();
    let script = output.split("paste this into a shell:").nth(1).unwrap();
    let script = script.split("To test failover").next().unwrap();
    assert!(
        !script.contains('#'),
        "the script should have no comments, because interactive zsh rejects them"
    );
    for shell in ["bash", "dash", "zsh"] {
        // The script derives device ids from the current second. Use the shell's name instead, so
        // that runs within the same second do not collide.
        let transcript = support::paste_into_shell(
            shell,
            &script.replace("run=$(date +%s)", &format!("run={shell}")),
        );
        let responses = transcript.lines().filter(|line| line.starts_with(['{', '[']));
        let responses: Vec<&str> = responses.collect();
        let [sent, received, acknowledged, empty] = responses[..] else {
            panic!("{shell}: {transcript}")
        };
        assert!(sent.contains(r#""status":"queued""#), "{transcript}");
        // The content is "hello bob" in Base64, without encryption.
        assert!(received.contains(r#""content":"aGVsbG8gYm9i""#), "{transcript}");
        assert!(acknowledged.contains(r#""acknowledged":1"#), "{transcript}");
        assert_eq!(empty, "[]", "{transcript}");
    }
    dev.interrupt();
    assert_eq!(dev.wait_for_exit(), Some(0), "{}", dev.output());
}

#[test]
fn nodes_exit_with_supervisor_and_lock_their_data_dir() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start(dir.path(), 1);
    let nodes = dev.wait_until_ready();
    let data_dir = Path::new(&nodes[0].data_dir).to_owned();

    let second = DevCluster::start(dir.path(), 1).wait_for_failure();
    assert_eq!(second.0, Some(4));
    assert!(second.1.contains("`heliograph dev` is already running in"), "{}", second.1);
    let second = support::heliograph(&["serve", "--config", &nodes[0].config]);
    assert_eq!(second.status.code(), Some(4));
    let log = String::from_utf8_lossy(&second.stderr).into_owned();
    assert!(log.contains("is in use by another process; stop that process"), "{log}");

    // Kill `heliograph dev`, which stops its node and unlocks the node's data directory. The test
    // then locks that directory itself. The next `heliograph dev` cannot start its node, and must
    // print the reason.
    dev.kill();
    let lock = open_lock_file(&data_dir);
    eventually_blocking(secs(30), || lock.try_lock().map_err(|error| error.to_string()));
    let (code, output) = DevCluster::start(dir.path(), 1).wait_for_failure();
    assert_eq!(code, Some(7), "{output}");
    assert!(output.contains("node 1 exited (exit status: 4) before the cluster was"), "{output}");
    assert!(output.contains("is in use by another process"), "{output}");
}

#[test]
fn dev_rejects_changed_node_count() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(
        dir.path().join("dev.json"),
        format!(
            r#"{{"format":1,"cluster_id":"{}","nodes":[{{"id":1,"peer_port":20001,
            "admin_port":20002,"mqtt_port":20003,"mosaic_port":20004}}]}}"#,
            "00".repeat(16)
        ),
    )
    .unwrap();
    let (code, output) = DevCluster::start(dir.path(), 3).wait_for_failure();
    assert_eq!(code, Some(3));
    assert!(output.contains("start it with --nodes 1, or choose another --data-dir"), "{output}");
}

fn open_lock_file(data_dir: &Path) -> fs::File {
    fs::OpenOptions::new().write(true).open(data_dir.join("lock")).unwrap()
}

fn assert_unlocked(data_dir: &Path) {
    open_lock_file(data_dir).try_lock().unwrap();
}
