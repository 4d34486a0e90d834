//! Runbooks, gone through: what an alert is about is brought about, seen where the runbook looks, and mended as it says.

use std::{
    fs,
    io::{Read as _, Write as _},
    net::TcpStream,
    process::Command,
    time::Duration,
};

use rustix::process::{Pid, Resource, Rlimit, Signal, prlimit};
use serde_json::{Value, json};

use crate::support::{self, Dev, HttpNode, Serve, heliograph, text, within};

/// Far longer than anything here takes, on a busy machine too.
const SECONDS: u64 = 120;
const SEND: &str = "/api/v1/messages/send";

/// The sum of those values of a metric whose lines have all these labels.
fn metric(port: &HttpNode, name: &str, labels: &[&str]) -> f64 {
    let told = within(SECONDS, || match port.get("/metrics", "") {
        Some((200, Value::String(text))) => Ok(text),
        other => Err(other),
    });
    assert!(told.contains(&format!("# TYPE {name} ")), "there is no {name}");
    let lines = told.lines().filter_map(|line| line.strip_prefix(name));
    let lines = lines.filter(|line| labels.iter().all(|label| line.contains(label)));
    lines.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
}

/// Looks until it is as wanted.
fn until<T: std::fmt::Debug>(what: &str, look: impl Fn() -> T, is_so: impl Fn(&T) -> bool) {
    within(SECONDS, || match look() {
        seen if is_so(&seen) => Ok(()),
        seen => Err((what, seen)),
    });
}

fn message(id: &str) -> String {
    json!({"recipient_id": "alice", "message_id": id, "content": "aGVsbG8="}).to_string()
}

/// A cluster of one node. Its `settings` go on in the section `client`.
struct Alone {
    process: Serve,
    port: HttpNode,
    dir: tempfile::TempDir,
}

impl Alone {
    fn start(settings: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        support::init_tls(dir.path());
        Self::start_in(dir, settings)
    }

    fn start_in(dir: tempfile::TempDir, settings: &str) -> Self {
        let address = format!("127.0.0.1:{}", support::free_port());
        let more = format!("[client]\nlisten = \"{address}\"\ntls = \"off\"\n{settings}\n");
        let process = Serve(support::serve_alone(dir.path(), "replicas = 1\nshards = 1", &more));
        let node = Self { process, port: HttpNode::new(&format!("http://{address}")), dir };
        let look = || (node.port.get("/readyz", ""), node.log());
        until("ready", look, |(answer, _)| matches!(answer, Some((200, _))));
        node
    }

    fn restart(self, settings: &str) -> Self {
        drop(self.process);
        Self::start_in(self.dir, settings)
    }

    fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).unwrap()
    }

    fn says(&self, words: &str) {
        until(words, || self.log(), |log| log.contains(words));
    }
}

#[test]
fn requests_and_submissions_fail_until_the_quorum_is_back() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = Dev::start(dir.path(), 3);
    let nodes = dev.wait_until_ready();
    let port = HttpNode::new(&nodes[0].url);
    let (alice, key) = (port.register("alice"), dir.path().join("key"));
    let place = ["--data-dir", dir.path().to_str().unwrap()];
    let run = |args: &[&str]| heliograph(&[args, &place].concat());
    let status = || text(&run(&["cluster", "status"]).stdout);
    let send = || port.post(SEND, &alice, &message("m1"));
    let publish = ["mosaic", "publish", "here I am", "--key-file", key.to_str().unwrap()];
    let submissions = |outcome| metric(&port, "heliograph_mosaic_submissions_total", &[outcome]);
    let failures = || metric(&port, "heliograph_server_requests_total", &["send", "\"503\""]);
    until("published", || run(&publish), |said| said.status.success());
    let before = (failures(), submissions("failed"));

    for id in [2, 3] {
        support::kill(nodes[id - 1].pid);
        dev.wait_for_line(&format!("node {id} has ended"));
    }
    let publisher = Serve::beside(&publish, dir.path());
    until("a request fails", send, |answer| matches!(answer, Some((503, _))));
    until("it is counted", failures, |count| *count > before.0);
    until("a submission fails", || submissions("failed"), |count| *count > before.1);
    drop(publisher);
    until("status tells why", status, |said| said.contains(": unavailable, "));

    dev.bring_back();
    until("accepted", send, |answer| matches!(answer, Some((202, _))));
    until("published again", || run(&publish), |said| said.status.success());
}

#[test]
fn frozen_majority_shows_in_log_metrics_status_and_doctor() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = Dev::start(dir.path(), 3);
    let nodes = dev.wait_until_ready();
    let port = HttpNode::new(&nodes[0].url);
    let status = || heliograph(&["cluster", "status", "--data-dir", dir.path().to_str().unwrap()]);
    let doctor = || heliograph(&["doctor", "--config", &nodes[0].config]);
    let alarms = || metric(&port, "heliograph_cluster_alarms", &["quorum-lost"]);
    let logs = |level: &str, words: &str| {
        let log = || fs::read_to_string(dir.path().join("node-1/log")).unwrap();
        until(words, log, |log| {
            log.lines().any(|line| line.contains(level) && line.contains(words))
        });
    };
    until("the cluster is healthy", status, |output| output.status.success());
    let handshakes = |output: &std::process::Output| {
        text(&output.stdout).matches("completed a QUIC handshake").count()
    };
    until("both peers respond", doctor, |output| handshakes(output) == 2);
    logs("INFO", "group has a new leader");

    nodes[1..].iter().for_each(|node| support::signal(node.pid, Signal::STOP));
    let diagnosis = doctor();
    until("the alarm is raised", alarms, |count| *count == 1.0);
    let frozen = status();
    logs("WARN", "node is not ready");
    logs("WARN", "shards have no leader");
    nodes[1..].iter().for_each(|node| support::signal(node.pid, Signal::CONT));

    logs("WARN", "voters are unavailable");
    logs("ERROR", "quorum-lost");
    assert_eq!((diagnosis.status.code(), handshakes(&diagnosis)), (Some(11), 0), "{diagnosis:?}");
    assert_eq!(frozen.status.code(), Some(11), "{frozen:?}");
    assert!(text(&frozen.stdout).contains("  - node 2 is unhealthy in "), "{frozen:?}");
    until("the cluster is healthy again", status, |output| output.status.success());
    logs("INFO", "node is ready again");
    logs("INFO", "alarm cleared");
}

#[test]
fn a_node_without_files_accepts_again_after_a_restart_with_more() {
    const ERRORS: &str = "heliograph_server_accept_errors_total";
    let node = Alone::start("");
    let mut early = TcpStream::connect(node.port.address()).unwrap();
    // Connections are accepted in their order: by this answer, the early one is in.
    assert_eq!(metric(&node.port, ERRORS, &[]), 0.0);
    let none = Rlimit { current: Some(0), maximum: Some(0) };
    prlimit(Some(Pid::from_child(&node.process.0)), Resource::Nofile, none).unwrap();
    let _late = TcpStream::connect(node.port.address()).unwrap();
    node.says("cannot accept connections");
    node.says("Too many open files");
    early.set_read_timeout(Some(Duration::from_secs(SECONDS))).unwrap();
    early.write_all(b"GET /metrics HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").unwrap();
    let told = std::io::read_to_string(early).unwrap();
    let count = told.lines().find_map(|line| line.strip_prefix(ERRORS));
    assert!(count.is_some_and(|count| count != " 0"), "{told}");

    let node = node.restart("");
    node.port.register("alice");
    assert_eq!(metric(&node.port, ERRORS, &[]), 0.0);
}

/// Begins requests of 20 MB together. Each lacks its last byte, a blank.
fn begin_requests(port: &HttpNode, key: &str) -> Vec<TcpStream> {
    const BYTES: usize = 250_000;
    let begin = |_| {
        let body = message("m1");
        let request = format!(
            "POST {SEND} HTTP/1.1\r\nhost: x\r\nx-mosa-timestamp: {}\r\n\
             authorization: Bearer {key}\r\ncontent-type: application/json\r\n\
             content-length: {BYTES}\r\n\r\n{body}{}",
            support::now(),
            " ".repeat(BYTES - 1 - body.len())
        );
        let mut stream = TcpStream::connect(port.address()).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(SECONDS))).unwrap();
        stream.set_write_timeout(Some(Duration::from_secs(SECONDS))).unwrap();
        // The node may have heard enough at any time.
        let _ = stream.write_all(request.as_bytes());
        stream
    };
    (0..80).map(begin).collect()
}

#[test]
fn clients_that_were_refused_fit_into_more_memory() {
    const REFUSALS: &str = "heliograph_server_client_memory_refusals_total";
    let node = Alone::start("memory-max = \"16MiB\"");
    let alice = node.port.register("alice");
    let requests = begin_requests(&node.port, &alice);
    until("some are refused", || metric(&node.port, REFUSALS, &[]), |count| *count > 0.0);
    drop(requests);

    let node = node.restart("memory-max = \"256MiB\"");
    let mut requests = begin_requests(&node.port, &alice);
    let held = || metric(&node.port, "heliograph_server_client_memory_bytes", &[]);
    until("they hold more than there was", held, |bytes| *bytes > f64::from(16 << 20));
    let (mut last, mut answer) = (requests.pop().unwrap(), [0; 12]);
    last.write_all(b" ").unwrap();
    last.read_exact(&mut answer).unwrap();
    assert_eq!(text(&answer), "HTTP/1.1 202");
    assert_eq!(metric(&node.port, REFUSALS, &[]), 0.0);
}

#[test]
fn old_keys_are_destroyed_once_their_directory_is_mended() {
    let node = Alone::start("[storage]\nkey-epoch = \"2s\"");
    let epoch = metric(&node.port, "heliograph_node_key_epoch_seconds", &[]);
    let epochs = || metric(&node.port, "heliograph_storage_oldest_key_age_seconds", &[]) / epoch;
    // A link to a directory in its place keeps even root from overwriting the newest key.
    support::signal(node.process.0.id(), Signal::STOP);
    let files = fs::read_dir(node.dir.path().join("data/keys")).unwrap();
    let files = files.map(|entry| entry.unwrap().path());
    let key = files.filter(|path| path.extension().is_some_and(|it| it == "key")).max().unwrap();
    let aside = node.dir.path().join("aside");
    fs::rename(&key, &aside).unwrap();
    std::os::unix::fs::symlink(node.dir.path(), &key).unwrap();
    support::signal(node.process.0.id(), Signal::CONT);
    node.says("storage keys cannot be retired");
    node.says(key.file_name().unwrap().to_str().unwrap());
    until("the oldest key is too old", epochs, |epochs| *epochs > 2.0);

    fs::rename(&aside, &key).unwrap();
    until("it is destroyed", || key.exists(), |is_there| !is_there);
    until("the oldest key is young", epochs, |epochs| *epochs < 2.0);
}

#[test]
fn moves_end_once_the_disk_that_they_go_to_is_mended() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = Dev::start(dir.path(), 3);
    let nodes = dev.wait_until_ready();
    let place = ["--data-dir", dir.path().to_str().unwrap()];
    let run = |args: &[&str]| heliograph(&[&["cluster"], args, &place].concat());
    support::kill(nodes[2].pid);
    dev.wait_for_line("node 3 has ended");
    fs::remove_dir_all(&nodes[2].data_dir).unwrap();
    let replace = ["replace", "3", "--output", "json"];
    let replaced: Value = within(SECONDS, || serde_json::from_slice(&run(&replace).stdout));
    let token = dir.path().join("join-token");
    fs::write(&token, replaced["token"].as_str().unwrap()).unwrap();
    let mut serve = Command::new(env!("CARGO_BIN_EXE_heliograph"));
    serve.args(["serve", "--config", &nodes[2].config]);
    serve.env("HELIOGRAPH_NODE__JOIN_TOKEN_FILE", &token);
    let log = dir.path().join("log-3");
    serve.stderr(fs::File::create(&log).unwrap());
    let ports = [0, 1, 2].map(|index| HttpNode::new(&nodes[index].url));
    let moving = |ports: &[HttpNode]| -> f64 {
        ports.iter().map(|port| metric(port, "heliograph_cluster_groups_moving", &[])).sum()
    };
    let status = || text(&run(&["status"]).stdout);

    // Its new disk takes nothing.
    fs::write(&nodes[2].data_dir, "").unwrap();
    let mut failing = Serve(serve.spawn().unwrap());
    within(SECONDS, || failing.0.try_wait().unwrap().ok_or("it runs without a disk"));
    let said = fs::read_to_string(&log).unwrap();
    assert!(said.contains(&nodes[2].data_dir) && said.contains("os error"), "{said}");
    until("replicas move", || moving(&ports[..2]), |groups| *groups > 0.0);
    until("status shows them", status, |said| said.contains("MOVING"));

    fs::remove_file(&nodes[2].data_dir).unwrap();
    let _mended = Serve(serve.spawn().unwrap());
    until("all is well", status, |said| said.contains(": healthy, ") && !said.contains("MOVING"));
    until("nothing moves", || moving(&ports), |groups| *groups == 0.0);
}
