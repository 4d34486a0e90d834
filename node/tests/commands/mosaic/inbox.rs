//! End-to-end test of `heliograph mosaic inbox` and of paging with `--after`.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_mosaic_wire::{Kind, RecordDraft, SecretKey, Tag, Timestamp};
use heliograph_testkit::{eventually_blocking, secs};

use super::{publish, server_key_and_addresses};
use crate::support::{DevCluster, heliograph, utf8};

#[test]
#[ignore = "slow"]
fn recipient_pages_through_inbox_deletes_messages_and_blocks_sender() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start(dir.path(), 1);
    dev.wait_until_ready();
    let (data_dir, key_file) = (dir.path().to_str().unwrap(), dir.path().join("me.key"));
    let key_file = key_file.to_str().unwrap();
    let me = utf8(&heliograph(&["mosaic", "key", "--key-file", key_file]).stdout);
    let inbox = |args: &[&str]| {
        let options = ["--key-file", key_file, "--data-dir", data_dir];
        let output = heliograph(&[&["mosaic", "inbox"], args, &options].concat());
        (output.status.code(), utf8(&output.stdout), utf8(&output.stderr))
    };
    let (sender, tags) = (SecretKey::new(&[7; 32]), Tag::notify(&me.trim().parse().unwrap()));
    let messages = [1, 2, 3, 4].map(|nonce| {
        let draft = RecordDraft {
            kind: Kind(0b1_0100),
            nonce: [nonce; 8],
            author: sender.public_key(),
            timestamp: Timestamp(1),
            is_from_author: false,
            tags: &tags,
            payload: b"buy now",
        };
        draft.sign(&sender).unwrap()
    });
    let (server, addresses) = server_key_and_addresses(dir.path());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    for message in &messages[..3] {
        runtime.block_on(publish(&addresses, 0, server, message));
    }
    let all = eventually_blocking(secs(10), || match inbox(&["list"]) {
        (_, all, _) if all.matches("(private)").count() == 3 => Ok(all),
        other => Err(other),
    });
    let (_, first, hint) = inbox(&["list", "--limit", "2"]);
    let (_, rest, hint) = inbox(&["list", "--after", hint.split_whitespace().last().unwrap()]);
    assert_eq!((first + &rest, hint), (all, String::new()));

    let (id, sender) = (messages[0].id().to_string(), sender.public_key().to_string());
    assert_eq!(inbox(&["delete", &id]).1, "done: deleted\n");
    let (code, _, error) = inbox(&["delete", &id]);
    assert!(code == Some(8) && error.contains("no such private message"), "{error}");
    assert_eq!(inbox(&["delete", "--from", &sender]).1, "done: deleted\n");
    assert_eq!(inbox(&["list"]), (Some(0), String::new(), String::new()));

    let file = dir.path().join("message.jsonl");
    let record = STANDARD.encode(messages[3].bytes());
    std::fs::write(&file, serde_json::json!({ "record": record }).to_string()).unwrap();
    for (action, code) in [("block", 8), ("unblock", 0)] {
        assert_eq!(inbox(&[action, &sender]).1, format!("done: {action}ed\n"));
        assert_eq!(inbox(&["blocked"]).1.trim() == sender, action == "block");
        let import =
            heliograph(&["mosaic", "import", file.to_str().unwrap(), "--data-dir", data_dir]);
        assert_eq!(import.status.code(), Some(code), "{import:?}");
    }
}
