//! Tests the log output of a running node.

use std::fs;

use heliograph_testkit::{eventually_blocking, secs};
use rustix::process::Signal;
use serde_json::Value;

use crate::{node_process::SingleNode, support};

#[test]
#[ignore = "slow"]
fn sighup_reloads_log_level_and_enables_trace_ids() {
    let unused_port = support::free_port();
    let sections = format!(
        "[traces]\ncollector-url = \"http://127.0.0.1:{unused_port}\"\nsample-ratio = 1.0\n\
         [log]\nformat = \"json\"\n"
    );
    let node = SingleNode::start("shards = 1", &sections);
    let (client, log) = (&node.client, || node.process.log());
    let wait_for_log = |expected: &str| -> Value {
        eventually_blocking(secs(60), || {
            let log = log();
            let line = log.lines().find(|line| line.contains(expected));
            line.and_then(|line| serde_json::from_str(line).ok()).ok_or(log)
        })
    };
    wait_for_log(r#""ready""#);
    let alice = client.register("alice");
    let send = |id: &str| {
        let message =
            format!(r#"{{"recipient_id":"bob","message_id":"{id}","content":"c2VhbGVk"}}"#);
        let (status, response) = client.post("/api/v1/messages/send", &alice, &message).unwrap();
        assert!((200..=202).contains(&status), "{response}");
    };
    send("before");
    assert!(!log().contains("trace_id"), "{}", log());

    let config = node.dir.path().join("tls/heliograph.toml");
    let level = "level = \"info,heliograph::traces=debug\"\n";
    fs::write(&config, fs::read_to_string(&config).unwrap() + level).unwrap();
    node.process.signal(Signal::HUP);
    wait_for_log("reloaded certificates");
    send("after");
    let line = wait_for_log("recorded message span");
    let id = line["fields"]["trace_id"].as_str().unwrap();
    assert!(id.len() == 32 && u128::from_str_radix(id, 16).unwrap() > 0, "{line}");
}
