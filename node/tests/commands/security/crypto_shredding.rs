//! Tests crypto-shredding on a real node.
//!
//! An attacker copies the whole disk before a message is acknowledged. The copy must be readable
//! with the storage keys from that time, but not with the keys that remain after rotation.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Output, Stdio},
    time::Instant,
};

use bytes::Bytes;
use heliograph_storage::{
    Keyring, LogStore, SegmentLog, SegmentLogConfig, SledConfig, SledStore, SnapshotStore,
    StateStore,
};
use heliograph_testkit::{eventually_blocking, secs};
use rustix::process::Signal;

use crate::{node_process::SingleNode, support};

/// Key rotation interval: short enough for a test, but long enough to send messages and copy the
/// disk between rotations.
const KEY_ROTATION_INTERVAL: &str = "6s";
/// A unique string that appears in every message body and nowhere else.
const CANARY: &str = "0f1e2d3c-only-the-recipient-may-read-this";

/// A single node that rotates its storage keys often.
struct RotatingNode {
    single: SingleNode,
    admin_url: String,
}

impl RotatingNode {
    fn start() -> Self {
        let admin = support::free_port();
        let sections = format!(
            "[test-hooks]\nlog-segment-size = \"1MiB\"\n\
             [admin]\nlisten = \"127.0.0.1:{admin}\"\ntoken-file = \"admin-token\"\n\n\
             [storage]\nkey-rotation-interval = \"{KEY_ROTATION_INTERVAL}\"\n"
        );
        let single = SingleNode::start("shards = 2", &sections);
        single.process.wait_for_log("ready");
        Self { single, admin_url: format!("http://127.0.0.1:{admin}") }
    }

    fn data_dir(&self) -> PathBuf {
        self.single.dir.path().join("data")
    }

    fn run_client(&self, command: &str, device: &str, args: &[&str]) -> Output {
        let mut cmd = support::command();
        cmd.args([command, "--url", &self.single.url, "--device", device, "--output", "json"])
            .arg("--key-file")
            .arg(self.single.dir.path().join(format!("{device}.key")))
            .args(args)
            .stdin(Stdio::null());
        let output = cmd.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        output
    }

    fn send(&self, to: &str, number: usize) {
        let body = message_body(number);
        self.run_client("send", "alice", &["--unencrypted", "--to", to, "--text", &body]);
    }

    fn receive(&self, device: &str, args: &[&str]) -> usize {
        let output = self.run_client("receive", device, args);
        String::from_utf8(output.stdout).unwrap().lines().count()
    }

    fn key_files(&self) -> Vec<String> {
        file_names(&self.data_dir().join("keys"))
            .into_iter()
            .filter(|name| name.ends_with(".key"))
            .collect()
    }

    /// Waits until the node has destroyed all of its current storage keys.
    fn wait_for_rotation(&self) {
        let before = self.key_files();
        eventually_blocking(secs(120), || {
            let current = self.key_files();
            let is_rotated = current.len() == 1 && current.iter().all(|key| !before.contains(key));
            if is_rotated { Ok(()) } else { Err(current) }
        });
    }

    fn back_up(&self, public_key: &str) {
        let mut cmd = support::command();
        cmd.args(["backup", "--url", &self.admin_url, "--public-key", public_key])
            .args(["--to", "backup", "--token-file", "tls/admin-token"])
            .current_dir(self.single.dir.path());
        let output = cmd.output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    /// Copies the data directory while the process is paused, so that the copy is consistent.
    fn copy_to(&self, to: &Path) {
        self.single.process.signal(Signal::STOP);
        copy_dir(&self.data_dir(), to);
        self.single.process.signal(Signal::CONT);
    }
}

/// Returns a test message body that consists of the marker string `CANARY` and `number`.
fn message_body(number: usize) -> String {
    format!("{CANARY} {number};")
}

fn file_names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap();
    entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for name in file_names(from) {
        let (from, to) = (from.join(&name), to.join(&name));
        match from.is_dir() {
            true => copy_dir(&from, &to),
            false => drop(fs::copy(&from, &to).unwrap()),
        }
    }
}

/// Returns `true` if any file under `dir` contains the marker string `CANARY` unencrypted, as plain
/// text or in Base64.
fn contains_plaintext(dir: &Path) -> bool {
    // Base64 encodes groups of 3 bytes, so the marker string has three different encodings,
    // depending on where it starts. These strings are parts of those three encodings.
    let base64 = ["MGYxZTJkM2Mtb25s", "MWUyZDNjLW9ubHkt", "ZjFlMmQzYy1vbmx5"];
    file_names(dir).into_iter().any(|name| {
        let path = dir.join(name);
        if path.is_dir() {
            return contains_plaintext(&path);
        }
        // The file may have been deleted since the directory was listed.
        let bytes = fs::read(&path).unwrap_or_default();
        contains(&bytes, CANARY) || base64.iter().any(|part| contains(&bytes, part))
    })
}

fn contains(bytes: &[u8], needle: &str) -> bool {
    bytes.windows(needle.len()).any(|window| window == needle.as_bytes())
}

/// An attacker's copy of a node's data directory.
struct DiskCopy {
    data_dir: PathBuf,
    /// The lookup keys of all rows in the node's state store. An attacker can read them, because
    /// only the values of rows are encrypted.
    row_keys: Vec<Bytes>,
}

impl DiskCopy {
    /// Decrypts the copied data with the storage keys in the directory `keys`, and searches it for
    /// the text `needle`. Returns how many log entries, rows and snapshots contain the text.
    ///
    /// Works on a temporary copy of the data, because opening a store may repair it and thereby
    /// change its files.
    fn count_readable(&mut self, needle: &str, keys: &Path) -> [usize; 3] {
        let scratch = tempfile::tempdir().unwrap();
        let (dir, key_dir) = (scratch.path().join("data"), scratch.path().join("some-keys"));
        copy_dir(&self.data_dir, &dir);
        copy_dir(keys, &key_dir);
        let keys = Keyring::open(&key_dir, Box::new(|bytes| bytes.fill(9)), 0).unwrap();
        let has_needle = |bytes: &[u8]| contains(bytes, needle);

        let mut config = SegmentLogConfig::new(dir.join("log"), 1);
        config.keys = keys.clone();
        let (log, _) = SegmentLog::open(config).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let entries = log.groups().into_iter().flat_map(|group| {
            let first = log.group(group).purged.map_or(0, |purged| purged.index + 1);
            // The read fails if an entry is corrupt or its key is missing. Count such entries as
            // unreadable.
            runtime.block_on(log.read(group, first..u64::MAX, 1 << 30)).unwrap_or_default()
        });
        let in_log = entries.filter(|entry| has_needle(&entry.payload)).count();

        let (store, _) =
            SledStore::open_encrypted(&dir.join("state"), SledConfig::default(), &keys).unwrap();
        if let Ok(rows) = store.scan(b"", &[0xff; 64], usize::MAX) {
            self.row_keys = rows.into_iter().map(|(key, _)| key).collect();
        }
        let rows = self.row_keys.iter().flat_map(|key| store.get(key)).flatten();
        let in_rows = rows.filter(|value| has_needle(value)).count();

        let snapshots = SnapshotStore::open_encrypted(&dir.join("snapshots"), keys).unwrap();
        let infos = log.groups().into_iter().flat_map(|group| snapshots.current(group));
        let chunks = infos.flat_map(|info| snapshots.read_chunk(&info, 0, 1 << 22));
        [in_log, in_rows, chunks.filter(|chunk| has_needle(chunk)).count()]
    }
}

#[test]
#[ignore = "slow"]
fn acknowledged_message_is_unreadable_once_its_key_is_destroyed() {
    let node = RotatingNode::start();
    // `receive` registers both recipients, which creates their mailboxes.
    assert_eq!(node.receive("bob", &[]) + node.receive("carol", &[]), 0);
    (0..3).for_each(|number| node.send("bob", number));
    node.send("carol", 5);
    // Wait for a rotation of the storage keys. It moves the messages from the Raft log into the
    // state store and snapshots, encrypted with the new key.
    node.wait_for_rotation();
    (3..5).for_each(|number| node.send("bob", number));
    let copies = tempfile::tempdir().unwrap();
    let stolen = copies.path().join("stolen");
    node.copy_to(&stolen);
    assert_eq!(node.receive("bob", &["--ack"]), 5);
    let acked_at = now();
    let old_keys = stolen.join("keys");
    let old_key_files = [file_names(&old_keys), node.key_files()].concat();

    // Wait until key rotation has destroyed the storage keys that the attacker copied. Meanwhile,
    // check that the node never writes a message to disk unencrypted.
    eventually_blocking(secs(120), || {
        assert!(!contains_plaintext(&node.data_dir()), "a message body is stored unencrypted");
        let remaining = node.key_files();
        let is_destroyed = old_key_files.iter().all(|key| !remaining.contains(key));
        if is_destroyed { Ok(()) } else { Err(remaining) }
    });
    let elapsed = acked_at.elapsed();
    eprintln!(
        "keys destroyed {elapsed:?} after the acknowledgment (rotation interval \
         {KEY_ROTATION_INTERVAL})"
    );

    let live = copies.path().join("live");
    node.copy_to(&live);
    let remaining_keys = live.join("keys");
    assert!(!contains_plaintext(&stolen), "the copied disk should contain no plaintext");
    let mut stolen = DiskCopy { data_dir: stolen, row_keys: Vec::new() };
    let with_old_keys = stolen.count_readable(CANARY, &old_keys);
    assert!(
        with_old_keys.iter().all(|count| *count > 0),
        "the old keys should decrypt the log, rows and snapshots: {with_old_keys:?}"
    );
    assert_eq!(
        stolen.count_readable(CANARY, &remaining_keys),
        [0; 3],
        "the remaining keys should not decrypt any message in the old copy"
    );
    // Check the node's current disk too. Its current storage keys must not decrypt any acknowledged
    // message. They must decrypt only Carol's message, which is still unacknowledged.
    let mut live = DiskCopy { data_dir: live, row_keys: Vec::new() };
    for number in 0..5 {
        assert_eq!(
            live.count_readable(&message_body(number), &remaining_keys),
            [0; 3],
            "acknowledged message {number} should be unreadable"
        );
    }
    assert!(
        live.count_readable(&message_body(5), &remaining_keys)[1] > 0,
        "carol's pending message should be readable"
    );
    assert_eq!(node.receive("carol", &["--ack"]), 1);
    assert_eq!(node.receive("bob", &[]), 0);
}

/// A backup writes a snapshot that openraft does not know, so that snapshot allows no log purge.
#[test]
#[ignore = "slow"]
fn acknowledged_message_is_erased_from_idle_shard_after_backup() {
    let node = RotatingNode::start();
    let backup_key = support::BackupKey::generate(node.single.dir.path());
    assert_eq!(node.receive("bob", &[]), 0);
    // Start right after a rotation, so that the backup writes the first snapshot after the message.
    node.wait_for_rotation();
    node.send("bob", 0);
    assert_eq!(node.receive("bob", &["--ack"]), 1);
    node.back_up(&backup_key.public);
    node.wait_for_rotation();

    let copy = tempfile::tempdir().unwrap();
    node.copy_to(copy.path());
    let mut disk = DiskCopy { data_dir: copy.path().to_owned(), row_keys: Vec::new() };
    assert_eq!(disk.count_readable(CANARY, &copy.path().join("keys")), [0; 3]);
}

#[expect(clippy::disallowed_methods, reason = "measures the real time that another process takes")]
fn now() -> Instant {
    Instant::now()
}
