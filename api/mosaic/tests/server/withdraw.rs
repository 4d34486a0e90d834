//! Tests for withdrawing records and blobs.

use heliograph_mosaic_client::MosaicConnection;
use heliograph_mosaic_wire::{
    FilterElement, Kind, PublicKey, RecordDraft, Reference, ResultCode, SecretKey, Tag, Timestamp,
};

use crate::{
    TestNode,
    blobs::{PICTURE, can_download_picture, upload_picture},
    draft, get, now, publish, query, submit, user_key,
};

async fn withdraw(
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

    assert_eq!(withdraw(&connection, &author, &[foreign.id()]).await, ResultCode::NOT_FOUND);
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
    let unknown = user_key(3);
    assert_eq!(withdraw(&connection, &unknown, &[]).await, ResultCode::NOT_FOUND);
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
