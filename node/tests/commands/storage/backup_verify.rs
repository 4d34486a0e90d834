//! Tests `heliograph backup verify` on intact and corrupt copies of a real backup.

use std::fs;

use heliograph_testkit::{eventually_blocking, secs};

use super::{
    backup::{parse_json, run_backup, send},
    verify::read_all_files,
};
use crate::support::{BackupKey, DevCluster, HttpClient, heliograph, utf8};

#[test]
#[ignore = "slow"]
fn backup_verify_detects_every_missing_or_changed_file_without_a_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let [cluster, backup, scratch] = ["old", "backup", "scratch"].map(|name| dir.path().join(name));
    let key = BackupKey::generate(dir.path());
    let mut dev = DevCluster::start(&cluster, 1);
    let node = HttpClient::new(&dev.wait_until_ready()[0].url);
    let alice = node.register("alice");
    // The content of `m10` is stored as a blob.
    for id in ["m1", "m10"] {
        eventually_blocking(secs(60), || send(&node, &alice, "alice", id).ok_or(()));
    }
    let manifest = run_backup(&cluster, &backup, &key);
    dev.interrupt();
    dev.wait_for_exit();

    fs::create_dir(&scratch).unwrap();
    let verify = |key: &BackupKey| {
        let before = read_all_files(&backup);
        let source = ["--from", backup.to_str().unwrap(), "--private-key-file", &key.private_file];
        let options = ["--scratch", scratch.to_str().unwrap(), "--output", "json"];
        let output = heliograph(&[&["backup", "verify"], &source[..], &options[..]].concat());
        assert!(read_all_files(&backup) == before, "the backup was modified");
        assert_eq!(fs::read_dir(&scratch).unwrap().count(), 0);
        output
    };
    assert_eq!(parse_json(&verify(&key))["manifest"], manifest);
    let rejected = verify(&BackupKey::generate(&cluster));
    assert!(utf8(&rejected.stderr).contains("was not encrypted to a key in"), "{rejected:?}");

    let mut files = read_all_files(&backup);
    // A restore does not need `instance-id`.
    files.remove(&backup.join("instance-id")).unwrap();
    assert!(files.keys().any(|path| path.starts_with(backup.join("blobs"))));
    for (path, content) in &files {
        let mut changed = content.clone();
        changed[content.len() / 2] ^= 1;
        for corrupt in [&changed[..], &content[..content.len() / 2]] {
            fs::write(path, corrupt).unwrap();
            let output = verify(&key);
            // A changed recipient in the header of `keys.age` looks like another public key.
            let is_other_key = utf8(&output.stderr).contains("was not encrypted to a key in");
            assert!(output.status.code() == Some(9) || is_other_key, "{path:?}: {output:?}");
        }
        fs::remove_file(path).unwrap();
        // A backup without a manifest is incomplete, which is not corruption.
        let expected = if path.ends_with("manifest.json") { 3 } else { 9 };
        let output = verify(&key);
        assert_eq!(output.status.code(), Some(expected), "{path:?}: {output:?}");
        fs::write(path, content).unwrap();
    }
    parse_json(&verify(&key));
}
