//! Tests for withdrawing records and blobs.

use heliograph_mosaic_client::MosaicConnection;
use heliograph_mosaic_wire::{
    FilterElement, Kind, PublicKey, Record, RecordDraft, Reference, ResultCode, SecretKey, Tag,
    Timestamp,
};

use crate::{
    TestNode,
    blobs::{PICTURE, can_download_picture, upload_picture},
    draft, get, now, publish, query, submit, user_key,
};

pub(crate) async fn withdraw(
    connection: &MosaicConnection,
    author: &SecretKey,
    references: &[Reference],
) -> ResultCode {
    withdraw_at(connection.server_key(), connection, author, references).await
}

async fn withdraw_at(
    server: PublicKey,
    connection: &MosaicConnection,
    author: &SecretKey,
    references: &[Reference],
) -> ResultCode {
    let payload: Vec<u8> =
        server.0.into_iter().chain(references.iter().flat_map(|reference| reference.0)).collect();
    let request =
        RecordDraft { timestamp: now(), kind: Kind::WITHDRAWAL, ..draft(author, 0, &payload) };
    submit(connection, &request.sign(author).unwrap()).await
}

#[tokio::test]
async fn withdrawn_records_are_removed_and_cannot_be_resubmitted() {
    let (node, author, other) = (TestNode::start().await, user_key(1), user_key(2));
    let connection = node.connect(None).await;
    let tags = Tag::notify(&other.public_key());
    let post = RecordDraft { tags: &tags, ..draft(&author, 1, b"too soon") };
    let post = publish(&connection, &post, &author).await;
    let profile =
        |time, text| RecordDraft { kind: Kind(0xe), nonce: [9; 8], ..draft(&author, time, text) };
    let older = profile(2, b"older").sign(&author).unwrap();
    let newer = publish(&connection, &profile(3, b"newer"), &author).await;
    let large = publish(&connection, &draft(&author, 4, &[7; 50_000]), &author).await;
    let foreign = publish(&connection, &draft(&other, 5, b"not theirs"), &other).await;

    assert_eq!(withdraw(&connection, &author, &[foreign.id()]).await, ResultCode::SUCCESS);
    assert_eq!(withdraw(&connection, &author, &[foreign.address()]).await, ResultCode::NOT_FOUND);
    let outcome = withdraw(&connection, &author, &[post.id(), newer.address()]).await;
    assert_eq!(outcome, ResultCode::ACCEPTED);
    for withdrawn in [&post, &newer, &older] {
        assert_eq!(submit(&connection, withdrawn).await, ResultCode::UNAUTHORIZED);
    }
    let by_author = [FilterElement::Authors(vec![author.public_key()])];
    assert_eq!(query(&connection, 0, &by_author).await, (vec![large.clone()], ResultCode::SUCCESS));
    let inbox = [FilterElement::IncludedTags(tags.clone().into())];
    while !query(&connection, 0, &inbox).await.0.is_empty() {}

    // The server must reject a deletion request that contains the public key of another server.
    let wrong_server = withdraw_at(other.public_key(), &connection, &author, &[]).await;
    assert_eq!(wrong_server, ResultCode::UNAUTHORIZED);
    let future_dated = Timestamp(now().0 + 60_000_000_000);
    let future_dated =
        RecordDraft { timestamp: future_dated, ..draft(&author, 0, b"by a clock that is ahead") };
    let future_dated = publish(&connection, &future_dated, &author).await;
    // Publish more records than one transaction can delete, so that deleting them all takes several
    // transactions.
    for time in 10..80 {
        publish(&connection, &draft(&author, time, b"one of many"), &author).await;
    }
    assert_eq!(withdraw(&connection, &author, &[]).await, ResultCode::ACCEPTED);
    assert_eq!(
        query(&connection, 0, &by_author).await,
        (vec![future_dated.clone()], ResultCode::SUCCESS)
    );
    assert_eq!(withdraw(&connection, &author, &[future_dated.id()]).await, ResultCode::ACCEPTED);
    assert_eq!(query(&connection, 0, &by_author).await, (vec![], ResultCode::SUCCESS));
    assert_eq!(submit(&connection, &large).await, ResultCode::UNAUTHORIZED);
    assert_eq!(get(&connection, &[foreign.id()]).await, (vec![foreign], ResultCode::SUCCESS));
    // The request to delete all records applies only to records created before that request. The
    // server must still accept a record that is created later.
    let later = RecordDraft { timestamp: now(), ..draft(&author, 0, b"a new beginning") };
    publish(&connection, &later, &author).await;
}

#[tokio::test]
async fn withdrawing_key_schedule_deauthorizes_subkey() {
    let (node, author, stolen) = (TestNode::start().await, user_key(1), user_key(2));
    let connection = node.connect(None).await;
    let tags = Tag::subkey(&stolen.public_key());
    let schedule = RecordDraft { kind: Kind::KEY_SCHEDULE, tags: &tags, ..draft(&author, 1, b"") };
    let schedule = publish(&connection, &schedule, &author).await;
    publish(&connection, &draft(&author, 2, b"by the other key"), &stolen).await;
    assert_eq!(withdraw(&connection, &author, &[schedule.id()]).await, ResultCode::ACCEPTED);
    let forged = draft(&author, 3, b"not by them").sign(&stolen).unwrap();
    assert_eq!(submit(&connection, &forged).await, ResultCode::UNAUTHORIZED);
    assert_eq!(submit(&connection, &schedule).await, ResultCode::UNAUTHORIZED);
}

/// <https://github.com/hzrd149/blossom-server/issues/5>
#[tokio::test]
async fn last_owner_withdrawal_removes_blob_but_not_records() {
    let (node, author) = (TestNode::start().await, user_key(1));
    let connection = node.connect(None).await;
    let post = publish(&connection, &draft(&author, 1, b"a post"), &author).await;
    assert_eq!(upload_picture(&node, Some(1), PICTURE).await, ResultCode::ACCEPTED);
    assert_eq!(upload_picture(&node, Some(2), PICTURE).await, ResultCode::DUPLICATE);
    let picture = [Reference::from_blob_hash(blake3::hash(PICTURE).as_bytes())];
    for (seed, outcome, is_retained) in [
        (3, ResultCode::NOT_FOUND, true),
        (1, ResultCode::ACCEPTED, true),
        (1, ResultCode::NOT_FOUND, true),
        (2, ResultCode::ACCEPTED, false),
    ] {
        assert_eq!(withdraw(&connection, &user_key(seed), &picture).await, outcome);
        assert_eq!(can_download_picture(&node, None).await, is_retained);
    }
    assert_eq!(get(&connection, &[post.id()]).await.0, [post]);
}

const UNIQUE: Kind = Kind(0b1100);
const REPLACEABLE: Kind = Kind(0b1110);
const VERSIONED: Kind = Kind(0b1111);

/// Returns a version of user 1's record at a fixed address.
fn version(kind: Kind, time: u64) -> Record {
    let author = user_key(1);
    RecordDraft { kind, nonce: [9; 8], ..draft(&author, time, b"x") }.sign(&author).unwrap()
}

async fn stored_records(connection: &MosaicConnection) -> Vec<Record> {
    query(connection, 0, &[FilterElement::Authors(vec![user_key(1).public_key()])]).await.0
}

/// A withdrawn address must disappear from queries, without affecting other records.
/// <https://github.com/hoytech/strfry/issues/168>, <https://github.com/lnbits/nostrrelay/pull/42>
#[tokio::test]
async fn withdrawn_address_rejects_unseen_versions_from_before_the_withdrawal() {
    let (node, author) = (TestNode::start().await, user_key(1));
    let connection = node.connect(None).await;
    let unrelated = [publish(&connection, &draft(&author, 1, b"unrelated"), &author).await];
    for kind in [REPLACEABLE, VERSIONED, UNIQUE] {
        let [older, seen, newer] = [1, 2, 3].map(|time| version(kind, time));
        assert_eq!(submit(&connection, &seen).await, ResultCode::ACCEPTED);
        assert_eq!(withdraw(&connection, &author, &[seen.address()]).await, ResultCode::ACCEPTED);
        for record in [older, seen, newer] {
            assert_eq!(submit(&connection, &record).await, ResultCode::UNAUTHORIZED, "{kind:?}");
        }
        assert_eq!(stored_records(&connection).await, unrelated);
    }
}

/// A withdrawal must not ban an address forever.
/// <https://github.com/nostr-protocol/nips/issues/779>
#[tokio::test]
async fn replayed_withdrawal_keeps_version_from_after_the_withdrawal() {
    let (node, author) = (TestNode::start().await, user_key(1));
    let connection = node.connect(None).await;
    for kind in [REPLACEABLE, VERSIONED] {
        let sent = now().0;
        let [before, after] = [sent, sent + 1].map(|time| version(kind, time));
        let payload = [&node.key.0[..], &before.address().0].concat();
        let request = RecordDraft { kind: Kind::WITHDRAWAL, ..draft(&author, sent, &payload) };
        assert_eq!(submit(&connection, &before).await, ResultCode::ACCEPTED);
        let request = publish(&connection, &request, &author).await;
        assert_eq!(submit(&connection, &after).await, ResultCode::ACCEPTED);
        assert_eq!(submit(&connection, &request).await, ResultCode::SUCCESS);
        assert_eq!(get(&connection, &[after.address()]).await.0, [after]);
    }
}

#[tokio::test]
async fn withdrawal_before_its_record_rejects_only_the_authors_own_record() {
    let (node, author, other) = (TestNode::start().await, user_key(1), user_key(2));
    let connection = node.connect(None).await;
    let (by_id, by_address) = (version(UNIQUE, 1), version(VERSIONED, 1));
    let foreign = draft(&other, 1, b"not theirs").sign(&other).unwrap();
    let references = [by_id.id(), by_address.address(), foreign.id(), foreign.address()];
    assert_eq!(withdraw(&connection, &author, &references).await, ResultCode::SUCCESS);
    for record in [by_id, by_address] {
        assert_eq!(submit(&connection, &record).await, ResultCode::UNAUTHORIZED);
    }
    assert_eq!(submit(&connection, &foreign).await, ResultCode::ACCEPTED);

    let unknown = user_key(3);
    assert_eq!(withdraw(&connection, &unknown, &[]).await, ResultCode::SUCCESS);
    let late = draft(&unknown, 1, b"late").sign(&unknown).unwrap();
    assert_eq!(submit(&connection, &late).await, ResultCode::UNAUTHORIZED);
}

#[tokio::test]
async fn late_replaceable_record_extends_its_tombstone_to_older_versions() {
    let (node, author) = (TestNode::start().await, user_key(1));
    let connection = node.connect(None).await;
    let [stored, unseen, withdrawn, newer] = [1, 2, 3, 4].map(|time| version(REPLACEABLE, time));
    assert_eq!(submit(&connection, &stored).await, ResultCode::ACCEPTED);
    assert_eq!(withdraw(&connection, &author, &[withdrawn.id()]).await, ResultCode::SUCCESS);
    for record in [withdrawn, unseen, stored] {
        assert_eq!(submit(&connection, &record).await, ResultCode::UNAUTHORIZED);
    }
    assert_eq!(stored_records(&connection).await, []);
    assert_eq!(submit(&connection, &newer).await, ResultCode::ACCEPTED);
}

#[tokio::test]
async fn early_tombstones_need_a_known_author_disk_space_and_rate_limit() {
    let node = TestNode::start_with_settings(&[("mosaic-users", "allowlist")]).await;
    let (connection, author) = (node.connect(None).await, user_key(1));
    node.admin_request(&format!("PUT users/{}", author.public_key()), "").await;
    let unseen = [version(UNIQUE, 1).id()];
    for references in [&unseen[..], &[]] {
        assert_eq!(withdraw(&connection, &user_key(2), references).await, ResultCode::UNAUTHORIZED);
    }
    let post = publish(&connection, &draft(&author, 1, b"post"), &author).await;
    node.server.relay.set_disk_used_percent(70);
    assert_eq!(withdraw(&connection, &author, &unseen).await, ResultCode::TEMPORARY_ERROR);
    assert_eq!(withdraw(&connection, &author, &[post.id()]).await, ResultCode::ACCEPTED);
    // The rate limit is checked before the disk, so these requests write nothing and are quick.
    let many: Vec<_> = (0..100).map(|byte| Reference([byte; 48])).collect();
    for _ in 0..20 {
        if withdraw(&connection, &author, &many).await == ResultCode::TOO_FAST {
            return;
        }
    }
    panic!("2,000 early tombstones should exceed the rate limit");
}

#[tokio::test]
async fn withdrawal_keeps_blob_from_after_its_timestamp() {
    let (node, author) = (TestNode::start().await, user_key(1));
    let connection = node.connect(None).await;
    let minute_ago = now().0 - 60_000_000_000;
    assert_eq!(upload_picture(&node, Some(1), PICTURE).await, ResultCode::ACCEPTED);
    let by_hash = [&node.key.0[..], &[0xff; 16], blake3::hash(PICTURE).as_bytes()].concat();
    for payload in [&node.key.0[..], &by_hash[..]] {
        let request = RecordDraft { kind: Kind::WITHDRAWAL, ..draft(&author, minute_ago, payload) };
        submit(&connection, &request.sign(&author).unwrap()).await;
        assert!(can_download_picture(&node, None).await);
    }
}
