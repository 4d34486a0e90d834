//! Tests `storage.wrapping-key-file` with a real node.

use std::{fs, process::Output};

use heliograph_testkit::{eventually_blocking, secs};

use super::{
    backup::{fetch_pending, send},
    verify::read_all_files,
};
use crate::{
    node_process::NodeProcess,
    support::{self, HttpClient, heliograph, utf8},
};

fn assert_rejected(output: &Output, advice: &str) {
    assert_eq!(output.status.code(), Some(3), "{output:?}");
    assert!(utf8(&output.stderr).contains(advice), "{output:?}");
}

#[test]
#[ignore = "slow"]
fn data_directory_is_unreadable_without_its_replaceable_wrapping_key() {
    let dir = tempfile::tempdir().unwrap();
    support::init_tls(dir.path());
    let address = format!("127.0.0.1:{}", support::free_port());
    let node = HttpClient::new(&format!("http://{address}"));
    let (data, key_file) = (dir.path().join("data"), dir.path().join("tls/wrapping.key"));
    // Writes the configuration, with one wrapping key for each digit.
    let configure = |digits: &[&str]| {
        let keys = Vec::from_iter(digits.iter().map(|digit| digit.repeat(64)));
        fs::write(&key_file, keys.join("\n")).unwrap();
        let setting = if keys.is_empty() { "" } else { "wrapping-key-file = \"wrapping.key\"" };
        let client = format!("[client]\nlisten = \"{address}\"\ntls = \"off\"\n");
        support::configure_single_node(dir.path(), "", &format!("{client}[storage]\n{setting}\n"))
    };
    let mut process = NodeProcess::start(configure(&[]));
    let alice = node.register("alice");
    eventually_blocking(secs(60), || send(&node, &alice, "alice", "m1").ok_or(()));
    process.stop();
    let assert_message_is_served = |digits: &[&str]| {
        let mut process = NodeProcess::start(configure(digits));
        assert_eq!(fetch_pending(&node, "alice", &alice).len(), 1);
        process.stop();
    };
    assert_message_is_served(&["1"]);

    let keys = read_all_files(&data.join("keys"));
    let verify = ["verify", data.to_str().unwrap()];
    assert_rejected(&heliograph(&verify), "--wrapping-key-file");
    let serve = |digits| heliograph(&["serve", "--config", &configure(digits)]);
    assert_rejected(&serve(&[]), "Set `storage.wrapping-key-file`");
    assert_rejected(&serve(&["2"]), "Add the previous wrapping key");
    let check = |digits| heliograph(&["serve", "--check", "--config", &configure(digits)]);
    assert_rejected(&check(&["2"]), "Add the previous wrapping key");
    assert!(check(&["1"]).status.success());
    assert_eq!(read_all_files(&data.join("keys")), keys);

    assert_message_is_served(&["2", "1"]);
    assert_rejected(&serve(&["1"]), "a different wrapping key");
    assert_message_is_served(&["2"]);
    let flag = ["--wrapping-key-file", key_file.to_str().unwrap()];
    let verified = heliograph(&[verify, flag].concat());
    assert!(verified.status.success(), "{verified:?}");
}
