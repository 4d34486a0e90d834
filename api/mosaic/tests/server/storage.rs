//! The quota for anonymous data, the reserves on a full disk, and listing and pruning.

use std::{collections::BTreeMap, time::Duration};

use heliograph_contracts::admin::AlarmKind;
use heliograph_mosaic::{Config, StorageLimits};
use heliograph_mosaic_wire::{Draft, Element, Kind, Message, Outcome, Tag};
use serde_json::Value;
use tokio::time::sleep;

use crate::{
    LETTER, Node, draft, exchange, get, publish, query, subkeys::schedule, submit, user, within,
};

const AUTHOR_ONLY: Kind = Kind(0);
const OK: Outcome = Outcome::ACCEPTED;
const FULL: Outcome = Outcome::TEMPORARY_ERROR;

/// Uploads a blob of `bytes` times the byte `fill`, authenticated as `client`.
async fn upload(node: &Node, client: Option<u8>, fill: u8, bytes: usize) -> Outcome {
    let blob = vec![fill; bytes];
    let submission = Message::BlobSubmission(blake3::hash(&blob).into(), blob.into());
    let connection = node.connect(client.map(user).as_ref()).await;
    match within(connection.ask(&submission).await.unwrap().next()).await.unwrap() {
        Message::BlobSubmissionResult(outcome, _) => outcome,
        other => panic!("{other:?}"),
    }
}

/// Submits a new record of `author`, authenticated as `client`.
async fn store(node: &Node, client: Option<u8>, author: u8, kind: Kind, bytes: usize) -> Outcome {
    let (author, payload) = (user(author), vec![7; bytes]);
    let record = Draft { kind, ..draft(&author, 1, &payload) }.sign(&author).unwrap();
    submit(&node.connect(client.map(user).as_ref()).await, &record).await
}

/// Follows the cursor of a usage or prune request. Returns items and bytes by key and kind.
async fn scan(node: &Node, request: &str) -> BTreeMap<(String, String), (u64, u64)> {
    let (mut totals, mut cursor) = (BTreeMap::<_, (u64, u64)>::new(), String::new());
    for _ in 0..100 {
        let response = node.operate(&format!("{request}{cursor}"), "").await;
        let page: Value = serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap();
        for row in page["usage"].as_array().unwrap() {
            let [key, kind] = ["key", "kind"].map(|name| row[name].as_str().unwrap().to_owned());
            let total = totals.entry((key, kind)).or_default();
            total.0 += row["items"].as_u64().unwrap();
            total.1 += row["bytes"].as_u64().unwrap();
        }
        match page["next"].as_str() {
            Some(next) => cursor = format!("&cursor={next}"),
            None => return totals,
        }
    }
    panic!("the scan does not end");
}

async fn count(node: &Node, request: &str) -> u64 {
    scan(node, request).await.values().map(|(items, _)| items).sum()
}

#[tokio::test]
async fn anonymous_data_shares_one_quota_that_other_data_does_not_use() {
    let storage = StorageLimits { anonymous_bytes: 100_000, ..StorageLimits::default() };
    let node = Node::start_with(|config| Config { storage, ..config }).await;
    node.operate(&format!("PUT users/{}", user(9).public()), "").await;
    assert_eq!(upload(&node, None, 1, 50_000).await, OK);
    assert_eq!(store(&node, None, 1, AUTHOR_ONLY, 45_000).await, OK);

    let rejected = Outcome::REQUIRES_AUTHENTICATION;
    assert_eq!(upload(&node, None, 2, 10_000).await, rejected);
    assert_eq!(store(&node, None, 2, AUTHOR_ONLY, 10_000).await, rejected);
    assert_eq!(store(&node, Some(3), 2, AUTHOR_ONLY, 10_000).await, rejected, "not the author");
    assert_eq!(upload(&node, None, 1, 50_000).await, Outcome::DUPLICATE);
    assert_eq!(upload(&node, Some(2), 3, 10_000).await, OK);
    assert_eq!(store(&node, Some(2), 2, AUTHOR_ONLY, 10_000).await, OK);
    assert_eq!(store(&node, None, 9, AUTHOR_ONLY, 10_000).await, OK, "an added user");
    assert_eq!(store(&node, None, 2, Kind::MICROBLOG_ROOT, 10_000).await, OK);

    assert_eq!(count(&node, "POST prune?key=anonymous").await, 1);
    assert_eq!(count(&node, &format!("POST prune?key={}", user(1).public())).await, 1);
    assert_eq!(upload(&node, None, 2, 99_000).await, OK, "pruning has freed the whole quota");
}

#[tokio::test]
async fn filling_disk_raises_the_alarm_and_keeps_space_for_added_users_and_revocations() {
    let node = Node::start().await;
    node.operate(&format!("PUT users/{}", user(9).public()), "").await;
    for (used, bulk, posts, added) in [
        (59, OK, OK, OK),
        (60, FULL, OK, OK),
        (65, FULL, FULL, OK),
        (70, FULL, FULL, FULL),
        (58, OK, OK, OK),
    ] {
        node.relay.set_disk_used_percent(used);
        assert_eq!(upload(&node, None, used, 1).await, bulk, "{used}%");
        assert_eq!(upload(&node, Some(1), used, 2).await, bulk, "{used}%");
        assert_eq!(store(&node, Some(1), 1, AUTHOR_ONLY, 1).await, bulk, "{used}%");
        assert_eq!(store(&node, None, 1, Kind::MICROBLOG_ROOT, 1).await, posts, "{used}%");
        assert_eq!(store(&node, None, 9, Kind::MICROBLOG_ROOT, 1).await, added, "{used}%");
        assert_eq!(upload(&node, Some(9), used, 3).await, added, "{used}%");
        let revocation = schedule(&user(used), 1, (0x40, 1), &user(2));
        assert_eq!(submit(&node.connect(None).await, &revocation).await, OK, "{used}%");
        within(async {
            while node.alarms.is_active(AlarmKind::MosaicStorageFull) != (bulk == FULL) {
                sleep(Duration::from_millis(20)).await;
            }
        })
        .await;
    }
}

#[tokio::test]
async fn key_schedules_cannot_flood_a_full_disk() {
    let node = Node::start().await;
    node.relay.set_disk_used_percent(75);
    assert_eq!(store(&node, None, 1, Kind::KEY_SCHEDULE, 50_000).await, FULL);
    for seed in 1..=10 {
        assert_eq!(store(&node, None, seed, Kind::KEY_SCHEDULE, 0).await, OK);
    }
    assert_eq!(store(&node, None, 11, Kind::KEY_SCHEDULE, 0).await, FULL);
}

#[tokio::test]
async fn operator_lists_and_prunes_by_key_kind_and_age() {
    let (node, spammer, other) = (Node::start().await, user(1), user(2));
    let connection = node.connect(Some(&spammer)).await;
    // More records than one page holds.
    for time in 0..210 {
        let record = Draft { kind: AUTHOR_ONLY, ..draft(&spammer, time, b"12345678") };
        publish(&connection, &record, &spammer).await;
    }
    let tags = &Tag::notify(&spammer.public());
    let large = Draft { kind: LETTER, tags, ..draft(&other, 1, &[7; 20_000]) };
    let large = publish(&connection, &large, &other).await;
    let post = publish(&connection, &draft(&other, 2, b"post"), &other).await;
    assert_eq!(upload(&node, None, 1, 300).await, OK);
    assert_eq!(upload(&node, Some(1), 2, 400).await, OK);

    let [spammer_key, other_key] = [&spammer, &other].map(|user| user.public().to_string());
    let expected = [
        ("anonymous", "blob", 1, 300),
        (&spammer_key, "blob", 1, 400),
        (&spammer_key, "0000000000000000", 210, 210 * 224),
        (&other_key, "0000000000000004", 1, large.bytes().len() as u64),
        (&other_key, "000000010001001c", 1, 224),
    ];
    let expected =
        expected.map(|(key, kind, items, bytes)| ((key.into(), kind.into()), (items, bytes)));
    assert_eq!(scan(&node, "GET usage?").await, expected.into());
    assert_eq!(count(&node, &format!("GET usage?key={spammer_key}")).await, 211);
    assert_eq!(count(&node, "POST prune?older_than=3600").await, 0);
    assert_eq!(count(&node, "POST prune?kind=author-only&dry_run=true").await, 210);
    assert_eq!(count(&node, "POST prune?kind=author-only").await, 210);
    assert_eq!(count(&node, &format!("POST prune?kind=blob&key={spammer_key}")).await, 1);
    assert_eq!(count(&node, "POST prune?kind=0000000000000004").await, 1);
    assert_eq!(get(&connection, &[large.id(), post.id()]).await.0, [post]);
    assert_eq!(query(&connection, 0, &[Element::Authors(vec![spammer.public()])]).await.0, []);
    sleep(Duration::from_millis(1_100)).await;
    assert_eq!(count(&node, "POST prune?older_than=1").await, 2);
    assert_eq!(count(&node, "GET usage?").await, 0);
}

#[tokio::test]
async fn prune_spares_revocations_and_added_users_unless_they_are_named() {
    let node = Node::start().await;
    let added = user(9).public();
    node.operate(&format!("PUT users/{added}"), "").await;
    let revocation = schedule(&user(1), 1, (0x40, 1), &user(2));
    assert_eq!(submit(&node.connect(None).await, &revocation).await, OK);
    assert_eq!(store(&node, None, 9, Kind::MICROBLOG_ROOT, 1).await, OK);
    for query in ["", "?dry_run=false", "?kind=blobs", "?key=", "?kind=blob&older_than=1d"] {
        let request = format!("POST /admin/v1/mosaic/prune{query}");
        let response = exchange(node.operators(), &request, "").await;
        assert!(response.starts_with("HTTP/1.1 4"), "{query}: {response}");
    }
    assert_eq!(count(&node, "POST prune?older_than=0").await, 0);
    assert_eq!(count(&node, &format!("POST prune?key={}", user(1).public())).await, 0);
    assert_eq!(count(&node, "POST prune?kind=000000000001000e").await, 1);
    assert_eq!(count(&node, &format!("POST prune?key={added}")).await, 1);
}
