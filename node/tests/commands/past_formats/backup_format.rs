//! Checks the format in the manifest of a new backup, and the refusal of unknown formats.

use std::fs;

use serde_json::{Value, json};

use super::{
    fixture_node::{FixtureNode, fixture},
    replay::Recording,
};
use crate::support::{self, BackupKey, utf8};

#[test]
fn backup_keeps_the_marker_of_format_2_until_upgrade_is_finished() {
    let recording = Recording::load(&fixture("format-2/data-dir.responses.json"));
    let mut node = FixtureNode::with_data_dir(&fixture("format-2/data-dir.tar.gz"), &recording);
    let dir = tempfile::tempdir().unwrap();
    let key = BackupKey::generate(dir.path());
    node.start();
    let take_backup = |name: &str| {
        let mut backup = node.admin_command(&["backup", "--public-key", &key.public]);
        let output = backup.arg("--to").arg(dir.path().join(name)).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        let manifest = fs::read(dir.path().join(name).join("manifest.json")).unwrap();
        serde_json::from_slice::<Value>(&manifest).unwrap()["format"].take()
    };
    assert_eq!(take_backup("before"), 1);
    let finished = node.admin_command(&["cluster", "finish-upgrade"]).output().unwrap();
    assert!(finished.status.success(), "{finished:?}");
    assert_eq!(take_backup("after"), 3);
}

#[test]
fn backup_of_newer_format_is_refused_with_its_format_and_the_steps() {
    let dir = tempfile::tempdir().unwrap();
    let node = FixtureNode::configure(&Recording::load(&fixture("format-1/backup.responses.json")));
    let (backup, tls) = (dir.path().join("backup"), node.data_dir().with_file_name("tls"));
    fs::create_dir(&backup).unwrap();
    let manifest = json!({"format": 4, "release": "0.4.0", "groups": "in another file"});
    fs::write(backup.join("manifest.json"), manifest.to_string()).unwrap();
    for args in [
        &["restore", "--config", &node.config][..],
        &["backup", "verify"],
        &["backup", "restore-ca", "--dir", tls.to_str().unwrap()],
    ] {
        let mut command = support::command();
        command.args(args).arg("--from").arg(&backup).arg("--private-key-file");
        let output = command.arg(fixture("format-1/backup.key")).output().unwrap();
        let error = utf8(&output.stderr);
        assert_eq!(output.status.code(), Some(3), "{args:?}: {error}");
        assert!(error.contains("has format 4 of heliograph 0.4.0"), "{args:?}: {error}");
        assert!(error.contains("with the release that took the backup"), "{args:?}: {error}");
        assert!(!error.contains("lost") && !error.contains("corrupt"), "{args:?}: {error}");
    }
}
