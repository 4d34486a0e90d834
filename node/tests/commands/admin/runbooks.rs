//! Runbook drills. Each test causes the problem behind an alert, checks the symptoms that the
//! runbook lists, and applies the runbook's fix.

use std::{
    fs,
    io::{ErrorKind, Write as _},
    net::TcpStream,
    time::Duration,
};

use heliograph_http_testkit::{Request, raw};
use heliograph_testkit::{eventually_blocking, secs};
use rustix::process::{Pid, Resource, Rlimit, Signal, prlimit};
use serde_json::{Value, json};

use crate::{
    node_process::{NodeProcess, SingleNode},
    support::{self, DevCluster, HttpClient, heliograph, utf8},
};

/// Timeout for each step. No step takes nearly this long, even on a busy machine.
const TIMEOUT: Duration = secs(120);
const SEND_PATH: &str = "/api/v1/messages/send";

/// Returns the sum of the samples of metric `name` that have all the given labels.
fn metric(client: &HttpClient, name: &str, labels: &[&str]) -> f64 {
    let metrics = eventually_blocking(TIMEOUT, || match client.get("/metrics", "") {
        Some((200, Value::String(text))) => Ok(text),
        other => Err(other),
    });
    assert!(metrics.contains(&format!("# TYPE {name} ")), "metric {name} is not exported");
    let lines = metrics.lines().filter_map(|line| line.strip_prefix(name));
    let lines = lines.filter(|line| labels.iter().all(|label| line.contains(label)));
    lines.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
}

/// Calls `poll` until its result satisfies `predicate`. `description` is printed on timeout.
fn wait_until<T: std::fmt::Debug>(
    description: &str,
    poll: impl Fn() -> T,
    predicate: impl Fn(&T) -> bool,
) {
    eventually_blocking(TIMEOUT, || match poll() {
        value if predicate(&value) => Ok(()),
        value => Err((description, value)),
    });
}

fn message(id: &str) -> String {
    json!({"recipient_id": "alice", "message_id": id, "content": "aGVsbG8="}).to_string()
}

/// Starts a node and waits until it is ready. `settings` is appended to its `[client]` section.
fn start_node(settings: &str) -> SingleNode {
    wait_until_ready(SingleNode::start("shards = 1", settings))
}

/// Kills the node, and starts it again with other `settings`.
fn restart(node: SingleNode, settings: &str) -> SingleNode {
    drop(node.process);
    wait_until_ready(SingleNode::start_in(node.dir, "shards = 1", settings))
}

fn wait_until_ready(node: SingleNode) -> SingleNode {
    let poll = || node.client.get("/readyz", "");
    wait_until("ready", poll, |response| matches!(response, Some((200, _))));
    node
}

#[test]
#[ignore = "slow"]
#[cfg(feature = "mosaic")]
fn requests_and_submissions_fail_until_quorum_returns() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start(dir.path(), 3);
    let nodes = dev.wait_until_ready();
    let client = HttpClient::new(&nodes[0].url);
    let (alice, key) = (client.register("alice"), dir.path().join("key"));
    let data_dir_args = ["--data-dir", dir.path().to_str().unwrap()];
    let run = |args: &[&str]| heliograph(&[args, &data_dir_args].concat());
    let status = || utf8(&run(&["cluster", "status"]).stdout);
    let send = || client.post(SEND_PATH, &alice, &message("m1"));
    let publish = ["mosaic", "publish", "here I am", "--key-file", key.to_str().unwrap()];
    let submissions = |outcome| metric(&client, "heliograph_mosaic_submissions_total", &[outcome]);
    let failures = || metric(&client, "heliograph_server_requests_total", &["send", "\"503\""]);
    wait_until("published", || run(&publish), |output| output.status.success());
    let before = (failures(), submissions("failed"));

    for id in [2, 3] {
        support::kill(nodes[id - 1].pid);
        dev.wait_for_line(&format!("node {id} exited"));
    }
    wait_until("a request fails", send, |response| matches!(response, Some((503, _))));
    wait_until("the failed request is counted", failures, |count| *count > before.0);
    // The node now closes new connections within 1 s, which may be before it reads a submission.
    let publish_and_count = || (run(&publish), submissions("failed"));
    wait_until("a submission fails", publish_and_count, |(_, count)| *count > before.1);
    wait_until("status reports the cluster as unavailable", status, |output| {
        output.contains(": unavailable, ")
    });

    dev.restart_exited_nodes();
    wait_until("accepted", send, |response| matches!(response, Some((202, _))));
    wait_until("published again", || run(&publish), |output| output.status.success());
}

#[test]
#[ignore = "slow"]
fn frozen_majority_shows_in_log_metrics_status_and_doctor() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start(dir.path(), 3);
    let nodes = dev.wait_until_ready();
    let client = HttpClient::new(&nodes[0].url);
    let status = || heliograph(&["cluster", "status", "--data-dir", dir.path().to_str().unwrap()]);
    let doctor = || heliograph(&["doctor", "--config", &nodes[0].config]);
    let alarms = || metric(&client, "heliograph_cluster_alarms", &["quorum-lost"]);
    let wait_for_log = |level: &str, expected: &str| {
        let log = || fs::read_to_string(dir.path().join("node-1/log")).unwrap();
        wait_until(expected, log, |log| {
            log.lines().any(|line| line.contains(level) && line.contains(expected))
        });
    };
    wait_until("the cluster is healthy", status, |output| output.status.success());
    let handshakes = |output: &std::process::Output| {
        utf8(&output.stdout).matches("completed a QUIC handshake").count()
    };
    wait_until("both peers respond", doctor, |output| handshakes(output) == 2);
    wait_for_log("INFO", "group has a new leader");

    nodes[1..].iter().for_each(|node| support::signal(node.pid, Signal::STOP));
    let diagnosis = doctor();
    wait_until("the alarm is raised", alarms, |count| *count == 1.0);
    let frozen = status();
    wait_for_log("WARN", "node is not ready");
    wait_for_log("WARN", "shards have no leader");
    nodes[1..].iter().for_each(|node| support::signal(node.pid, Signal::CONT));

    wait_for_log("WARN", "voters are unavailable");
    wait_for_log("ERROR", "quorum-lost");
    assert_eq!((diagnosis.status.code(), handshakes(&diagnosis)), (Some(11), 0), "{diagnosis:?}");
    assert_eq!(frozen.status.code(), Some(11), "{frozen:?}");
    assert!(utf8(&frozen.stdout).contains("  - node 2 is unhealthy in "), "{frozen:?}");
    wait_until("the cluster is healthy again", status, |output| output.status.success());
    wait_for_log("INFO", "node is ready again");
    wait_for_log("INFO", "alarm cleared");
}

#[test]
#[ignore = "slow"]
fn node_out_of_file_descriptors_accepts_again_after_restart() {
    const ACCEPT_ERRORS_METRIC: &str = "heliograph_server_accept_errors_total";
    let node = start_node("");
    let mut established = TcpStream::connect(node.client.address()).unwrap();
    // Connections are accepted in order, so this response proves that `established` was accepted.
    assert_eq!(metric(&node.client, ACCEPT_ERRORS_METRIC, &[]), 0.0);
    let zero_limit = Rlimit { current: Some(0), maximum: Some(0) };
    let pid = Pid::from_raw(node.process.pid().try_into().unwrap()).unwrap();
    prlimit(Some(pid), Resource::Nofile, zero_limit).unwrap();
    let _unaccepted = TcpStream::connect(node.client.address()).unwrap();
    node.process.wait_for_log("failed to accept connection");
    node.process.wait_for_log("Too many open files");
    established.set_read_timeout(Some(TIMEOUT)).unwrap();
    established
        .write_all(&Request::get("/metrics").header("connection", "close").to_bytes())
        .unwrap();
    let metrics = std::io::read_to_string(established).unwrap();
    let count = metrics.lines().find_map(|line| line.strip_prefix(ACCEPT_ERRORS_METRIC));
    assert!(count.is_some_and(|count| count != " 0"), "{metrics}");

    let node = restart(node, "");
    node.client.register("alice");
    assert_eq!(metric(&node.client, ACCEPT_ERRORS_METRIC, &[]), 0.0);
}

/// Starts 80 requests with 20 MB of bodies in total. Each body lacks its last byte, a space.
fn send_partial_requests(client: &HttpClient, key: &str) -> Vec<TcpStream> {
    const BODY_BYTES: usize = 250_000;
    let send_partial = |_| {
        let body = message("m1");
        let padding = " ".repeat(BODY_BYTES - 1 - body.len());
        let request = support::mosa_request("POST", SEND_PATH, key)
            .json(body + &padding)
            .header("content-length", BODY_BYTES);
        let mut stream = TcpStream::connect(client.address()).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.set_write_timeout(Some(TIMEOUT)).unwrap();
        // Ignore write errors, because the node may reject the request at any time.
        let _ = stream.write_all(&request.to_bytes());
        stream
    };
    (0..80).map(send_partial).collect()
}

#[test]
#[ignore = "slow"]
fn raising_client_memory_limit_stops_rejections() {
    const REJECTIONS_METRIC: &str = "heliograph_server_client_memory_rejections_total";
    let node = start_node("max-memory = \"32MiB\"");
    let alice = node.client.register("alice");
    let requests = send_partial_requests(&node.client, &alice);
    // The requests use all memory of this address, so it may be unable to fetch the metrics yet.
    let is_answered = |stream: &TcpStream| {
        stream.set_nonblocking(true).unwrap();
        !stream.peek(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    };
    wait_until("a request is rejected", || requests.iter().any(is_answered), |rejected| *rejected);
    drop(requests);
    assert!(metric(&node.client, REJECTIONS_METRIC, &[]) > 0.0);

    let node = restart(node, "max-memory = \"256MiB\"");
    let mut requests = send_partial_requests(&node.client, &alice);
    let held = || metric(&node.client, "heliograph_server_client_memory_bytes", &[]);
    wait_until("requests use more memory than the old limit allowed one client", held, |bytes| {
        *bytes > f64::from(16 << 20)
    });
    let mut last = requests.pop().unwrap();
    last.write_all(b" ").unwrap();
    raw::read_head_blocking(&mut last).expect_status(202);
    assert_eq!(metric(&node.client, REJECTIONS_METRIC, &[]), 0.0);
}

#[test]
#[ignore = "slow"]
fn old_keys_are_destroyed_after_key_directory_repair() {
    let node = start_node("[storage]\nkey-rotation-interval = \"2s\"");
    let epoch = metric(&node.client, "heliograph_node_key_rotation_interval_seconds", &[]);
    let epochs = || metric(&node.client, "heliograph_storage_oldest_key_age_seconds", &[]) / epoch;
    // Make it impossible for the node to destroy its newest storage key. Replace the key file with
    // a symlink to a directory, which even root cannot overwrite.
    node.process.signal(Signal::STOP);
    let files = fs::read_dir(node.dir.path().join("data/keys")).unwrap();
    let files = files.map(|entry| entry.unwrap().path());
    let key = files
        .filter(|path| path.extension().is_some_and(|extension| extension == "key"))
        .max()
        .unwrap();
    let moved_key = node.dir.path().join("aside");
    fs::rename(&key, &moved_key).unwrap();
    std::os::unix::fs::symlink(node.dir.path(), &key).unwrap();
    node.process.signal(Signal::CONT);
    node.process.wait_for_log("failed to retire storage keys");
    node.process.wait_for_log(key.file_name().unwrap().to_str().unwrap());
    wait_until("the oldest key is too old", epochs, |epochs| *epochs > 2.0);

    fs::rename(&moved_key, &key).unwrap();
    wait_until("the old key is destroyed", || key.exists(), |exists| !exists);
    wait_until("the oldest key is less than two rotation intervals old", epochs, |epochs| {
        *epochs < 2.0
    });
}

#[test]
#[ignore = "slow"]
fn replica_moves_finish_after_target_disk_repair() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start(dir.path(), 3);
    let nodes = dev.wait_until_ready();
    let data_dir_args = ["--data-dir", dir.path().to_str().unwrap()];
    let run = |args: &[&str]| heliograph(&[&["cluster"], args, &data_dir_args].concat());
    support::kill(nodes[2].pid);
    dev.wait_for_line("node 3 exited");
    fs::remove_dir_all(&nodes[2].data_dir).unwrap();
    let replace = ["replace", "3", "--output", "json"];
    let replaced: Value =
        eventually_blocking(TIMEOUT, || serde_json::from_slice(&run(&replace).stdout));
    let token = dir.path().join("join-token");
    fs::write(&token, replaced["token"].as_str().unwrap()).unwrap();
    let settings =
        [("HELIOGRAPH_NODE__JOIN_TOKEN_FILE", token.to_str().unwrap()), support::DEV_OPERATOR];
    let log = dir.path().join("log-3");
    let clients = [0, 1, 2].map(|index| HttpClient::new(&nodes[index].url));
    let moving = |clients: &[HttpClient]| -> f64 {
        clients.iter().map(|client| metric(client, "heliograph_cluster_groups_moving", &[])).sum()
    };
    let status = || utf8(&run(&["status"]).stdout);

    // Simulate an unusable disk by putting a file in place of the data directory.
    fs::write(&nodes[2].data_dir, "").unwrap();
    let mut third = NodeProcess::start_with_env(&log, &nodes[2].config, &settings);
    eventually_blocking(TIMEOUT, || {
        third.exit_status().ok_or("the node should exit if its data directory is unusable")
    });
    let output = third.log();
    assert!(output.contains(&nodes[2].data_dir) && output.contains("os error"), "{output}");
    wait_until("replicas move", || moving(&clients[..2]), |groups| *groups > 0.0);
    wait_until("status shows the moving replicas", status, |output| output.contains("MOVING"));

    fs::remove_file(&nodes[2].data_dir).unwrap();
    third.restart();
    wait_until("the cluster is healthy and all moves are finished", status, |output| {
        output.contains(": healthy, ") && !output.contains("MOVING")
    });
    wait_until("the metric reports no moving groups", || moving(&clients), |groups| *groups == 0.0);
}
