//! Expiry, the storage alarm and pruning of Mosaic data, on a real node.

use std::{net::SocketAddr, path::Path, time::Duration};

use heliograph_mosaic_client::Connection;
use heliograph_mosaic_wire::{Draft, Kind, Message, Outcome, SecretKey, Timestamp};
use serde_json::Value;

use crate::{
    mosaic::servers,
    support::{Dev, heliograph, text, within},
};

/// Far longer than any step takes on a busy machine.
const SECONDS: u64 = 120;

/// Sends one submission without a key, and returns its outcome.
fn submit(dir: &Path, message: &Message) -> Outcome {
    let (server, addresses): (_, Vec<SocketAddr>) = servers(dir);
    let exchange = async {
        let connection = Connection::open(addresses[0], server, None).await.unwrap();
        match connection.ask(message).await.unwrap().next().await.unwrap() {
            Message::SubmissionResult(outcome, _) | Message::BlobSubmissionResult(outcome, _) => {
                outcome
            }
            other => panic!("{other:?}"),
        }
    };
    let exchange = async { tokio::time::timeout(Duration::from_secs(SECONDS), exchange).await };
    tokio::runtime::Runtime::new().unwrap().block_on(exchange).unwrap()
}

fn record(kind: Kind, payload: &[u8]) -> Message {
    let key = SecretKey::new(&[1; 32]);
    let draft = Draft {
        kind,
        nonce: [1; 8],
        author: key.public(),
        timestamp: Timestamp(1),
        is_from_author: false,
        tags: &[],
        payload,
    };
    Message::Submission(draft.sign(&key).unwrap().bytes().clone())
}

fn blob(content: Vec<u8>) -> Message {
    Message::BlobSubmission(blake3::hash(&content).into(), content.into())
}

/// Runs a command against the cluster in `dir`, and returns everything that it printed.
fn run(dir: &Path, command: &str) -> String {
    let args: Vec<_> = command.split(' ').chain(["--data-dir", dir.to_str().unwrap()]).collect();
    let output = heliograph(&args);
    text(&output.stdout) + &text(&output.stderr)
}

fn wait_for_output(dir: &Path, command: &str, expected: &str) {
    within(SECONDS, || match run(dir, command) {
        output if output.contains(expected) => Ok(()),
        output => Err(output),
    });
}

fn wait_for_outcome(dir: &Path, message: &Message, expected: Outcome) {
    within(SECONDS, || match submit(dir, message) {
        outcome if outcome == expected => Ok(()),
        outcome => Err(outcome),
    });
}

#[test]
fn anonymous_mosaic_data_expires_and_frees_its_quota() {
    let temp = tempfile::tempdir().unwrap();
    let settings = [
        ("HELIOGRAPH_MOSAIC__ANONYMOUS_RETENTION", "1s"),
        ("HELIOGRAPH_MOSAIC__ANONYMOUS_SIZE", "100KiB"),
    ];
    let (dir, mut dev) = (temp.path(), Dev::start_with(temp.path(), 1, &settings));
    dev.wait_until_ready();
    // Data that is stored before the cluster has turned on its features does not expire.
    within(SECONDS, || {
        let output = run(dir, "cluster status --output json");
        let status: Value = serde_json::from_str(&output).unwrap_or_default();
        let is_ready = status["health"] == "healthy" && status["upgrade"].is_null();
        if is_ready { Ok(()) } else { Err(output) }
    });
    for message in [
        record(Kind::KEY_SCHEDULE, b""),
        record(Kind::MICROBLOG_ROOT, b"post"),
        record(Kind(0), b"small"),
        record(Kind(0), &[7; 20_000]),
        blob(vec![7; 60_000]),
    ] {
        assert_eq!(submit(dir, &message), Outcome::ACCEPTED);
    }
    wait_for_output(dir, "mosaic usage", "Total: 2 items");
    let usage: Value = serde_json::from_str(&run(dir, "mosaic usage --output json")).unwrap();
    let kinds: Vec<_> = usage["usage"].as_array().unwrap().iter().map(|row| &row["kind"]).collect();
    assert_eq!(kinds, ["000000010001001c", "000000000001000e"]);
    wait_for_outcome(dir, &blob(vec![8; 101_800]), Outcome::ACCEPTED);
    assert_eq!(submit(dir, &blob(vec![9; 102_400])), Outcome::REQUIRES_AUTHENTICATION);
}

#[test]
fn full_mosaic_share_degrades_status_until_there_is_space() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let start = |share| {
        let mut dev = Dev::start_with(dir, 1, &[("HELIOGRAPH_MOSAIC__DISK_SHARE", share)]);
        dev.wait_until_ready();
        dev
    };
    // Any disk is fuller than a share of 0%.
    let mut dev = start("0");
    wait_for_output(dir, "cluster status", "mosaic-storage-full");
    assert!(run(dir, "cluster status --output json").contains("\"degraded\""));
    assert_eq!(submit(dir, &blob(vec![7; 100])), Outcome::TEMPORARY_ERROR);
    assert_eq!(submit(dir, &record(Kind::KEY_SCHEDULE, b"")), Outcome::ACCEPTED);
    dev.interrupt();
    dev.wait_for_exit();

    let _dev = start("60");
    wait_for_output(dir, "cluster status --output json", "\"healthy\"");
    assert_eq!(submit(dir, &blob(vec![7; 100])), Outcome::ACCEPTED);
    assert!(run(dir, "mosaic usage --kind blob").contains("anonymous"));
    assert!(run(dir, "mosaic prune").contains("required"));
    for (options, expected) in [
        ("--older-than 1h", "Removed: 0 items"),
        ("--older-than 0s --dry-run", "Would remove: 1 item, 100 B"),
        ("--key anonymous", "Removed: 1 item, 100 B"),
    ] {
        let output = run(dir, &format!("mosaic prune {options}"));
        assert!(output.contains(expected), "{options}: {output}");
    }
    // Each run makes two requests per shard, so together they exceed the admin API's rate limit.
    for _ in 0..15 {
        let output = run(dir, "mosaic usage");
        assert!(output.contains("Total: 1 item"), "the key schedule is left: {output}");
    }
}
