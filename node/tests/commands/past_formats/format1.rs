//! Restores the backup that 0.3.0-rc.1 wrote.
//!
//! The backup has two groups, one device list and a shard that was split. It was taken under
//! traffic, so it also has messages between entities in its inboxes and outboxes.
//!
//! The recorded responses leave out what any restore changes: epochs, URLs, and the status
//! `delivered`. They also leave out what the conversion changes: sizes, network ids, the removed
//! settings, and the number of API keys of the device that had a delegation token.

use std::{
    collections::BTreeMap,
    fs,
    io::Write as _,
    path::{Path, PathBuf},
    process::Output,
};

use heliograph_testkit::{eventually_blocking, secs};
use serde_json::{Value, json};

use super::{
    checkpoint::Checkpoint,
    fixture_node::{FixtureNode, fixture},
    ledger,
    replay::{Exchange, Port, Recording},
    workload::message,
};
use crate::{
    accounting::{
        mesh::{self, RADIO},
        tour::{field, merge, sign_challenge},
    },
    support::{self, utf8},
};

/// The exit code for a wrong or missing option.
const CONFIGURATION_ERROR: Option<i32> = Some(3);
/// The start of the keys, after their slot, of the rows that count each network's webhooks.
const WEBHOOK_COUNTS: &[u8] = b"\x07\x00\x1b\x03all\x01n/";

/// A node that can restore the fixture.
struct Restore {
    node: FixtureNode,
    recording: Recording,
    backup: PathBuf,
}

impl Restore {
    fn prepare() -> Self {
        let recording = Recording::load(&fixture("format-1/backup.responses.json"));
        let node = FixtureNode::configure(&recording);
        let backup = node.unpack(&fixture("format-1/backup.tar.gz"));
        Self { node, recording, backup }
    }

    /// Restores the fixture without its groups, and starts the node.
    fn start() -> Self {
        let mut restore = Self::prepare();
        let output = restore.run(&["--confirm-plan", &plan_id(&restore.run(&["--output=json"]))]);
        assert!(output.status.success(), "{output:?}");
        restore.node.start();
        restore
    }

    fn run(&self, flags: &[&str]) -> Output {
        let mut command = self.node.restore_command(&self.backup, &fixture("format-1/backup.key"));
        command.args(flags).output().unwrap()
    }

    /// Sends a request with the token `client` of the fixture. `line` is the method and the path
    /// after `/api/v1/`.
    fn request(&self, client: &str, line: &str, body: Value) -> (u16, Value) {
        let token = self.recording.values.get(client).map_or(client, String::as_str);
        let request = Exchange::http(Port::Client, token, &line.replacen(' ', " /api/v1/", 1));
        Exchange { body, ..request }.send(&self.node.endpoints())
    }

    /// Like [`Self::request`], for a request that must succeed.
    fn call(&self, client: &str, line: &str, body: Value) -> Value {
        let (status, response) = self.request(client, line, body);
        assert!((200..300).contains(&status), "{line}: {status} {response}");
        response
    }

    fn get(&self, client: &str, path: &str) -> Value {
        self.call(client, &format!("GET {path}"), Value::Null)
    }

    fn get_admin(&self, path: &str) -> Value {
        let request = Exchange::http(Port::Admin, "", &format!("GET /admin/v1/{path}"));
        request.send(&self.node.endpoints()).1
    }

    /// Registers the device `id` with the key pair of `key`, and returns its API key.
    fn register(&self, id: &str, key: &str, fields: Value) -> String {
        let challenge = self.get("", &format!("auth/challenge?device_id={id}"));
        let body = merge(merge(sign_challenge(key, &challenge), json!({"device_id": id})), fields);
        field(&self.call("", "POST auth/register", body), "api_key")
    }

    /// Runs an operator's command, and confirms the plan if it prints one.
    fn operate(&self, line: &str) {
        let run = |flags: &[&str]| {
            let words = Vec::from_iter(line.split(' '));
            self.node.admin_command(&words).args(flags).output().unwrap()
        };
        let mut output = run(&[]);
        if let Some(id) = utf8(&output.stderr).split_whitespace().find(|it| it.starts_with("plan-"))
        {
            output = run(&["--confirm-plan", id]);
        }
        assert!(output.status.success(), "{line}: {output:?}");
    }

    /// Runs the node until it has handled all messages between entities and its rows satisfy
    /// `is_done`. Checks that no message has failed, and that the storage totals are right.
    fn settle(&mut self, is_done: impl Fn(&Checkpoint) -> bool) -> Checkpoint {
        // Only a stopped node shows its rows, and its timers need time to fire.
        for round in 1..=10 {
            support::idle(secs(round));
            self.node.stop();
            let rows = Checkpoint::read(&self.node.data_dir(), self.recording.shards);
            let has = |kind: u8| rows.rows().any(|(key, _)| key.starts_with(&[0xff, 0xff, kind]));
            let [inbox, dead_letter, outbox] = [7, 8, 9].map(has);
            assert!(!dead_letter, "a converted message has become a dead letter");
            if !inbox && !outbox && is_done(&rows) {
                ledger::assert_totals_match_rows(rows.rows());
                return rows;
            }
            self.node.start();
        }
        panic!("the node should finish its work");
    }
}

fn plan_id(output: &Output) -> String {
    field(&serde_json::from_slice::<Value>(&output.stdout).unwrap()["conversion"], "plan_id")
}

/// Returns the content of each file in `dir` and its folders.
fn read_files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let read = |path: PathBuf| match path.is_dir() {
        true => read_files(&path),
        false => BTreeMap::from([(path.clone(), fs::read(path).unwrap())]),
    };
    fs::read_dir(dir).unwrap().flat_map(|entry| read(entry.unwrap().path())).collect()
}

#[test]
fn backup_of_format_1_is_restored_only_after_the_loss_of_its_groups_is_confirmed() {
    let restore = Restore::prepare();
    let (files, scratch) = (read_files(&restore.backup), tempfile::tempdir().unwrap());
    let mut verify = support::command();
    verify.args(["backup", "verify", "--output=json", "--from"]).arg(&restore.backup);
    let verified = verify.arg("--private-key-file").arg(fixture("format-1/backup.key")).output();
    let id = plan_id(&verified.unwrap());
    let left_out = json!({"groups": 2, "device_lists": 1, "settings": ["registrations-burst"]});
    let report =
        json!({"format": 1, "left_out": left_out, "restricts_mosaic": true, "plan_id": id});

    let refused = restore.run(&["--output=json"]);
    assert_eq!(refused.status.code(), CONFIGURATION_ERROR, "{refused:?}");
    assert_eq!(serde_json::from_slice::<Value>(&refused.stdout).unwrap()["conversion"], report);
    let error = utf8(&restore.run(&[]).stderr);
    assert!(error.contains("its 2 groups and 1 device list cannot be restored"), "{error}");
    assert!(error.contains(&format!("--confirm-plan {id}")), "{error}");
    let mistyped = restore.run(&["--confirm-plan", "plan-000000000000"]);
    assert_eq!(mistyped.status.code(), CONFIGURATION_ERROR, "{mistyped:?}");

    // A conversion that fails can be repeated too.
    let scratch = scratch.path().to_str().unwrap();
    let failed = restore.run(&["--confirm-plan", &id, "--scratch", &format!("{scratch}/missing")]);
    assert!(utf8(&failed.stderr).contains("--scratch"), "{failed:?}");
    let restored = restore.run(&["--confirm-plan", &id, "--scratch", scratch, "--output=json"]);
    assert!(restored.status.success(), "{restored:?}");
    assert_eq!(serde_json::from_slice::<Value>(&restored.stdout).unwrap()["conversion"], report);
    assert_eq!(fs::read_dir(scratch).unwrap().count(), 0, "the temporary files should be gone");
    assert!(read_files(&restore.backup) == files, "the backup should be unchanged");
}

#[test]
fn backup_of_format_1_keeps_its_contents_and_accepts_writes() {
    let mut restore = Restore::start();
    let settings = restore.get_admin("status")["settings"].take();
    assert_eq!([&settings["mosaic-users"], &settings["mosaic-inbox"]], ["allowlist", "private"]);
    // The fixture's server was open to everyone, so the operator opens it again.
    restore.operate("cluster set mosaic-inbox public");
    restore.operate("cluster set mosaic-users everyone");
    eventually_blocking(secs(60), || {
        (restore.get_admin("mosaic/users")["serves"] == "everybody").ok_or(())
    });
    restore.recording.replay(&restore.node.endpoints());
    continue_conversations(&restore);
    use_credentials(&restore);
    use_meshtastic(&restore);
    restore.operate("devices delete erin");
    let file = format!("GET files/{}", restore.recording.values["file"]);
    assert_eq!(restore.request("dora", &file, Value::Null).0, 404);
    // After any restore, the stored CA belongs to the old cluster.
    restore.operate("cluster certificates --delete-ca");
    eventually_blocking(secs(100), || {
        let alarms = restore.get_admin("status")["alarms"].take();
        (alarms == json!([])).ok_or(alarms)
    });
    // The only webhook, and the row that counts it for its network, go with their account.
    let is_webhook = |key: &[u8]| key.get(2..).is_some_and(|it| it.starts_with(WEBHOOK_COUNTS));
    let kinds = restore.settle(|rows| !rows.rows().any(|(key, _)| is_webhook(key))).entity_kinds();
    assert!([51, 53, 54].iter().all(|kind| !kinds.contains(kind)), "groups remain: {kinds:?}");
}

fn continue_conversations(restore: &Restore) {
    let cancel = "DELETE messages/waiting?recipient_id=newcomer";
    assert_eq!(restore.call("alice", cancel, Value::Null)["status"], "cancelled");
    restore.call("erin", "POST messages/send", message("dora", "new", "text"));
    for device in ["alice", "bob", "dora"] {
        let mailbox = restore.get(device, &format!("messages/receive/{device}"));
        let ids =
            Value::from_iter(mailbox.as_array().unwrap().iter().map(|it| field(it, "message_id")));
        restore.call(device, "POST messages/acknowledge", json!({"message_ids": ids}));
        let info = restore.get_admin(&format!("devices/by-id/{device}"));
        assert_eq!([&info["waiting_messages"], &info["waiting_bytes"]], [0, 0], "{info}");
    }
    // The old messages still ask for receipts.
    eventually_blocking(secs(60), || {
        let mailbox = restore.get("erin", "messages/receive/erin").to_string();
        mailbox.contains(r#""receipt_for":"urgent""#).ok_or(mailbox)
    });
    let group = format!("GET groups/{}/log?after=0", restore.recording.values["group"]);
    assert!(matches!(restore.request("alice", &group, Value::Null).0, 400..500));
}

fn use_credentials(restore: &Restore) {
    let value = |name: &str| &restore.recording.values[name];
    let token = value("delegation").replace("hgd1_", "hg1_");
    for token in ["delegation", &token] {
        assert_eq!(restore.request(token, "GET messages/receive/dora", Value::Null).0, 401);
    }
    let key = restore.register("newcomer", "newcomer", json!({"invite": value("invitation")}));
    let mailbox = restore.get(&key, "messages/receive/newcomer");
    restore.get(&key, &format!("files/{}", field(&mailbox[0], "file_id")));
    // Old and new data of one network count toward the same quota.
    let network = |id: &str| field(&restore.get_admin(&format!("devices/by-id/{id}")), "network");
    assert_eq!(network("alice"), network("newcomer"));
    assert_ne!(network("alice"), *value("network"), "the id should have needed a conversion");

    restore.register("imported", "imported", json!({}));
    restore.register("carol", "new phone", json!({"recovery_code": value("recovery_code")}));
    assert_eq!(restore.request("carol", "GET messages/receive/carol", Value::Null).0, 401);
    restore.call("bob", "POST auth/rotate", Value::Null);
    restore.operate("devices unban mallory");
    restore.register("mallory", "mallory", json!({}));
}

fn use_meshtastic(restore: &Restore) {
    let text = json!({"target_node_id": RADIO, "message_id": "new", "text": "text"});
    restore.call("ann", "POST mesh/messages", text);
    assert!(mesh::accepts_password(
        restore.node.mqtt,
        &restore.recording.values["gateway_password"]
    ));
    restore.call("ann", "DELETE mesh/account", Value::Null);
    // The member loses the plan with its owner.
    let plan = || restore.get("sam", "mesh/billing/subscription")["plan"]["name"].clone();
    assert_eq!(plan(), "team");
    restore.call("bea", "DELETE mesh/account", Value::Null);
    eventually_blocking(secs(60), || (plan() == "free").ok_or(()));
}

#[test]
#[ignore = "slow"]
fn timers_in_backup_of_format_1_delete_its_data() {
    let mut restore = Restore::start();
    restore.node.stop();
    // The configuration ends with the section `[test-hooks]`.
    let mut config = fs::File::options().append(true).open(&restore.node.config).unwrap();
    config.write_all(b"clock-offset = '400d'\nexpiring-clock-jump = '1d'\n").unwrap();
    restore.node.start();
    restore.settle(|rows| {
        // Files, takeover requests, lists of uploads, leases of anonymous records, key packages.
        let has_expired = [3, 5, 17, 38, 52].iter().all(|kind| !rows.entity_kinds().contains(kind));
        has_expired && !rows.contains("from another sender") && !rows.contains("from the radio")
    });
}
