//! Tests that an accepted record can be found by each of its tags.

use heliograph_mosaic_wire::{
    FilterElement, Kind, MosaicMessage, Record, RecordDraft, ResultCode, Tag,
};

use crate::{
    DIRECT_MESSAGE, TestNode, draft, get, now, publish, query, submit, user_key, with_timeout,
};

/// Returns tags that notify the users with the seeds `100..100 + count`.
pub(crate) fn notify_tags(count: u8) -> Vec<u8> {
    (100..100 + count).flat_map(|seed| Tag::notify(&user_key(seed).public_key())).collect()
}

async fn find_by_tags(node: &TestNode, reader: u8, tags: &[u8]) -> Vec<Record> {
    let connection = node.connect(Some(&user_key(reader))).await;
    let (found, outcome) =
        query(&connection, 0, &[FilterElement::IncludedTags(tags.to_vec().into())]).await;
    assert_eq!(outcome, ResultCode::SUCCESS);
    found
}

#[tokio::test]
async fn private_message_reaches_all_twelve_recipients() {
    // Send a private message to 12 recipients, of which only the last is a user of this server. All
    // 12 recipients must be able to find the message.
    let node = TestNode::start_with_settings(&[("mosaic-users", "allowlist")]).await;
    node.admin_request(&format!("PUT users/{}", user_key(111).public_key()), "").await;
    let message = RecordDraft {
        kind: DIRECT_MESSAGE,
        tags: &notify_tags(12),
        ..draft(&user_key(1), 1, b"hello")
    };
    let sent = [publish(&node.connect(None).await, &message, &user_key(1)).await];
    for seed in 100..112 {
        let inbox = Tag::notify(&user_key(seed).public_key());
        assert_eq!(find_by_tags(&node, seed, &inbox).await, sent, "recipient {seed}");
    }
}

#[tokio::test]
async fn reply_with_late_reply_tag_appears_once_in_thread() {
    let (node, author) = (TestNode::start().await, user_key(1));
    let connection = node.connect(None).await;
    let post = publish(&connection, &draft(&author, 1, b"question"), &author).await;
    let thread = Tag::reply((post.kind(), &post.id()), (post.kind(), &post.id()));
    for (time, mentions) in [(2, 8), (3, 62)] {
        let tags = &[notify_tags(mentions), thread.clone()].concat();
        let reply =
            RecordDraft { kind: Kind::REPLY_COMMENT, tags, ..draft(&author, time, b"reply") };
        let reply = publish(&connection, &reply, &author).await;
        for filter_tags in [&thread[..64], &thread[64..], &thread] {
            let found = find_by_tags(&node, 2, filter_tags).await;
            assert_eq!(found.iter().filter(|found| **found == reply).count(), 1, "{mentions}");
        }
    }
}

#[tokio::test]
async fn only_author_finds_author_only_record_by_tag() {
    let (node, tags) = (TestNode::start().await, &notify_tags(1));
    let note = RecordDraft { kind: Kind(0), tags, ..draft(&user_key(1), 1, b"note") };
    let note = publish(&node.connect(None).await, &note, &user_key(1)).await;
    assert_eq!(find_by_tags(&node, 1, tags).await, [note]);
    assert_eq!(find_by_tags(&node, 100, tags).await, []);
}

#[tokio::test]
async fn record_of_any_kind_with_too_many_tags_is_rejected() {
    let (node, author) = (TestNode::start().await, user_key(1));
    let connection = node.connect(Some(&author)).await;
    for kind in [Kind::MICROBLOG_ROOT, DIRECT_MESSAGE, Kind(0), Kind(0b1101), Kind::KEY_SCHEDULE] {
        let record = RecordDraft { kind, tags: &notify_tags(65), ..draft(&author, now().0, b"") };
        let record = record.sign(&author).unwrap();
        assert_eq!(submit(&connection, &record).await, ResultCode::TOO_LARGE, "{kind:?}");
        assert_eq!(get(&connection, &[record.id()]).await.1, ResultCode::NOT_FOUND);
    }
}

#[tokio::test]
async fn records_with_max_tags_can_be_pipelined_and_erased() {
    let (node, author) = (TestNode::start().await, user_key(1));
    let connection = node.connect_tcp(None).await;
    // Tags that link to blobs need the most storage operations. Seven records with 64 such tags
    // each do not fit in one transaction, so the server must split the batch.
    let link = |number: u8| {
        let url = format!("blob:{}", blake3::hash(&[number]));
        [&[77, 0, 0x25, 0, 0, 0, 0, 0], url.as_bytes()].concat()
    };
    let tags: Vec<u8> = (0..64).flat_map(link).collect();
    let mut stream = connection.request(&MosaicMessage::Hello(0, Vec::new())).await.unwrap();
    with_timeout(stream.recv()).await.unwrap();
    for time in 0..7 {
        let record =
            RecordDraft { tags: &tags, ..draft(&author, time, b"") }.sign(&author).unwrap();
        stream.send(&MosaicMessage::Submission(record.bytes().clone())).await.unwrap();
    }
    for _ in 0..7 {
        let result = with_timeout(stream.recv()).await.unwrap();
        assert!(
            matches!(result, MosaicMessage::SubmissionResult(ResultCode::ACCEPTED, _)),
            "{result:?}"
        );
    }
    assert_eq!(find_by_tags(&node, 2, &link(63)).await.len(), 7);
    let withdraw_all =
        RecordDraft { kind: Kind::WITHDRAWAL, ..draft(&author, now().0, &node.key.0) };
    publish(&node.connect(None).await, &withdraw_all, &author).await;
    assert_eq!(find_by_tags(&node, 2, &link(63)).await, []);
}
