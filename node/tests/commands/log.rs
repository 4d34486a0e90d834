//! What a running node logs.

use std::fs;

use rustix::process::Signal;
use serde_json::Value;

use crate::support::{self, HttpNode, Serve};

#[test]
fn after_a_hangup_the_log_has_the_new_level_and_tells_of_traces() {
    let dir = tempfile::tempdir().unwrap();
    support::init_tls(dir.path());
    let [port, nobody] = [(); 2].map(|()| support::free_port());
    let sections = format!(
        "[client]\nlisten = \"127.0.0.1:{port}\"\ntls = \"off\"\n\
         [traces]\ncollector-url = \"http://127.0.0.1:{nobody}\"\nratio = 1.0\n\
         [log]\nformat = \"json\"\n"
    );
    let node = Serve(support::serve_alone(dir.path(), "replicas = 1\nshards = 1", &sections));
    let log = || fs::read_to_string(dir.path().join("log")).unwrap();
    let logged = |part: &str| -> Value {
        support::within(60, || {
            let log = log();
            let line = log.lines().find(|line| line.contains(part));
            line.and_then(|line| serde_json::from_str(line).ok()).ok_or(log)
        })
    };
    logged(r#""ready""#);
    let door = HttpNode::new(&format!("http://127.0.0.1:{port}"));
    let alice = door.register("alice");
    let send = |id: &str| {
        let message =
            format!(r#"{{"recipient_id":"bob","message_id":"{id}","content":"c2VhbGVk"}}"#);
        let (status, answer) = door.post("/api/v1/messages/send", &alice, &message).unwrap();
        assert!((200..=202).contains(&status), "{answer}");
    };
    send("before");
    assert!(!log().contains("trace_id"), "{}", log());

    let config = dir.path().join("tls/heliograph.toml");
    let level = "level = \"info,heliograph::traces=debug\"\n";
    fs::write(&config, fs::read_to_string(&config).unwrap() + level).unwrap();
    support::signal(node.0.id(), Signal::HUP);
    logged("were read again");
    send("after");
    let line = logged("a message on its way");
    let id = line["fields"]["trace_id"].as_str().unwrap();
    assert!(id.len() == 32 && u128::from_str_radix(id, 16).unwrap() > 0, "{line}");
}
