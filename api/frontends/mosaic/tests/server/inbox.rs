//! Tests for inbox policies, which control who can read replies from authors who are not users of
//! the server.

use heliograph_cluster_api::settings::InboxPolicy;
use heliograph_mosaic_wire::{
    Filter, FilterElement, Kind, MosaicMessage, Record, RecordDraft, ResultCode, Tag,
};

use crate::{QUERY_ID, TestNode, draft, get, now, publish, query, submit, user_key, with_timeout};

/// Starts a server whose only user is user 1, and publishes three records that notify user 1. User
/// 1 writes the first record. User 2, who is not a user of the server, writes the other two.
async fn start_with_replies(inbox: &str) -> (TestNode, Vec<Record>) {
    let node =
        TestNode::start_with_settings(&[("mosaic-users", "allowlist"), ("mosaic-inbox", inbox)])
            .await;
    node.admin_request(&format!("PUT users/{}", user_key(1).public_key()), "").await;
    let (connection, tags) = (node.connect(None).await, &Tag::notify(&user_key(1).public_key()));
    let mut records = Vec::new();
    for (author, time) in [(user_key(1), 3), (user_key(2), 2), (user_key(2), 1)] {
        records.push(
            publish(&connection, &RecordDraft { tags, ..draft(&author, time, b"hi") }, &author)
                .await,
        );
    }
    (node, records)
}

/// Returns the records that `reader` can read. Asserts that `Get` requests, queries and HTML pages
/// all show the same records.
async fn visible_records(node: &TestNode, reader: Option<u8>, records: &[Record]) -> Vec<Record> {
    let connection = node.connect(reader.map(user_key).as_ref()).await;
    let (found, _) = get(&connection, &records.iter().map(Record::id).collect::<Vec<_>>()).await;
    let inbox = FilterElement::IncludedTags(Tag::notify(&user_key(1).public_key()).into());
    for element in [inbox, FilterElement::Kinds(vec![records[0].kind()])] {
        assert_eq!(query(&connection, 0, &[element]).await.0, found);
    }
    for record in records.iter().filter(|_| reader.is_none()) {
        let page = node.get_page(&format!("/mosaic/{}", record.id())).await;
        assert_eq!(page.status == 200, found.contains(record));
    }
    found
}

#[tokio::test]
async fn private_inbox_is_visible_only_to_participants() {
    let (node, records) = start_with_replies("private").await;
    for (reader, count) in [(None, 1), (Some(3), 1), (Some(1), 3)] {
        assert_eq!(visible_records(&node, reader, &records).await, records[..count], "{reader:?}");
    }
    assert!(node.admin_request("GET unapproved", "").await.ends_with(r#"{"records":[]}"#));
    let (author, parent) =
        (node.connect(Some(&user_key(2))).await, (records[0].kind(), &records[0].id()));
    assert_eq!(get(&author, &[records[1].id()]).await.0, records[1..2]);
    let (kind, tags) = (Kind::KEY_SCHEDULE, &Tag::reply(parent, parent));
    let disguised =
        RecordDraft { kind, tags, ..draft(&user_key(2), 1, b"spam") }.sign(&user_key(2)).unwrap();
    assert_eq!(submit(&author, &disguised).await, ResultCode::UNAUTHORIZED);

    node.admin_request(&format!("PUT users/{}", user_key(2).public_key()), "").await;
    assert_eq!(submit(&author, &records[1]).await, ResultCode::DUPLICATE);
    assert_eq!(
        visible_records(&node, None, &records).await,
        records[..2],
        "the record should be public once its author is a user"
    );
}

#[tokio::test]
async fn reply_that_is_resubmitted_to_a_public_inbox_stays_private() {
    let (node, records) = start_with_replies("private").await;
    node.server.relay.update_settings(|settings| settings.mosaic_inbox = InboxPolicy::Public);
    assert_eq!(submit(&node.connect(None).await, &records[1]).await, ResultCode::DUPLICATE);
    assert_eq!(visible_records(&node, None, &records).await, records[..1]);
}

#[tokio::test]
async fn key_schedule_of_a_stranger_authorizes_a_subkey_but_is_not_public() {
    let (node, _) = start_with_replies("moderated").await;
    let (connection, stranger, subkey) = (node.connect(None).await, user_key(3), user_key(2));
    let schedule = crate::subkeys::schedule(&stranger, 1, (0, 0), &subkey);
    assert_eq!(submit(&connection, &schedule).await, ResultCode::ACCEPTED);
    assert!(get(&connection, &[schedule.id()]).await.0.is_empty());
    let tags = &Tag::notify(&user_key(1).public_key());
    let reply = RecordDraft { tags, ..draft(&stranger, 5, b"hi") }.sign(&subkey).unwrap();
    assert_eq!(submit(&connection, &reply).await, ResultCode::ACCEPTED);
}

#[tokio::test]
async fn queue_shows_tags_and_marks_truncated_text() {
    let (node, _) = start_with_replies("moderated").await;
    let link = [&[20, 0, 0x24, 0, 0, 0, 0, 0][..], b"spam.example"].concat();
    let tags = &[Tag::notify(&user_key(1).public_key()), link].concat();
    let (author, text) = (user_key(2), [b' '; 2001]);
    let reply = RecordDraft { tags, ..draft(&author, 5, &text) };
    publish(&node.connect(None).await, &reply, &author).await;
    let queue = node.admin_request("GET unapproved", "").await;
    assert!(queue.contains("spam.example") && queue.contains("[truncated]"), "{queue}");
}

#[tokio::test]
async fn approval_notifies_subscribers_and_queue_omits_hidden_records() {
    let (node, records) = start_with_replies("moderated").await;
    let (connection, mut streams) = (node.connect(None).await, Vec::new());
    for element in [
        FilterElement::Authors(vec![user_key(2).public_key()]),
        FilterElement::IncludedTags(Tag::notify(&user_key(1).public_key()).into()),
        FilterElement::Kinds(vec![records[1].kind()]),
    ] {
        let filter = Filter::new(&[element, FilterElement::Until(records[1].timestamp())]).unwrap();
        let mut stream =
            connection.request(&MosaicMessage::Subscribe(QUERY_ID, 0, filter)).await.unwrap();
        assert_eq!(
            with_timeout(stream.recv()).await.unwrap(),
            MosaicMessage::LocallyComplete(QUERY_ID)
        );
        streams.push(stream);
    }
    for action in ["decline", "approve"] {
        node.admin_request(&format!("POST unapproved/{}/{action}", records[1].id()), "").await;
    }
    for mut stream in streams {
        assert_eq!(
            with_timeout(stream.recv()).await.unwrap(),
            MosaicMessage::Record(QUERY_ID, records[1].bytes().clone())
        );
    }
    let has_pending = async || node.admin_request("GET unapproved", "").await.contains("moref0");
    assert!(has_pending().await);
    node.admin_request(
        &format!("PUT hidden/{}", user_key(2).public_key()),
        r#"{"reason": "spam"}"#,
    )
    .await;
    with_timeout(async { while has_pending().await {} }).await;
}

#[tokio::test]
async fn approved_record_becomes_public() {
    let (node, records) = start_with_replies("moderated").await;
    assert_eq!(visible_records(&node, None, &records).await, records[..1]);
    assert_eq!(
        visible_records(&node, Some(1), &records).await,
        records,
        "the notified user should see unapproved records"
    );
    assert_eq!(node.admin_request("GET unapproved", "").await.matches(r#""text":"hi""#).count(), 2);
    for (index, action) in [(1, "approve"), (2, "decline"), (1, "approve")] {
        node.admin_request(&format!("POST unapproved/{}/{action}", records[index].id()), "").await;
    }
    assert_eq!(visible_records(&node, None, &records).await, records[..2]);
    assert!(node.admin_request("GET unapproved", "").await.ends_with(r#"{"records":[]}"#));
    let log = node.admin_request("GET log", "").await;
    assert_eq!(["approved", "declined"].map(|word| log.matches(word).count()), [1, 1], "{log}");
}

#[tokio::test]
async fn submissions_are_rejected_after_membership_expires() {
    let (node, records) = start_with_replies("public").await;
    let (author, connection, today) =
        (user_key(1), node.connect(None).await, now().to_unix().as_secs());
    for (until, expected) in
        [(today + 600, ResultCode::ACCEPTED), (today - 1, ResultCode::UNAUTHORIZED)]
    {
        assert_eq!(get(&connection, &[records[2].id()]).await.1, ResultCode::SUCCESS);
        node.admin_request(&format!("PUT users/{}?until={until}", author.public_key()), "").await;
        let record = draft(&author, 9, b"more").sign(&author).unwrap();
        assert_eq!(submit(&connection, &record).await, expected);
    }
}

#[tokio::test]
async fn page_full_of_a_hidden_kind_does_not_make_the_queue_look_empty() {
    let (node, replies) = start_with_replies("moderated").await;
    let (spammer, tags) = (user_key(3), &Tag::notify(&user_key(1).public_key()));
    let spam = |time| RecordDraft { kind: Kind(0x1c), tags, ..draft(&spammer, time, b"spam") };
    let spam: Vec<_> = (10..110).map(|time| spam(time).sign(&spammer).unwrap()).collect();
    node.publish_all(&spam).await;
    node.admin_request("PUT hidden/000000000000001c", r#"{"reason": "spam"}"#).await;
    assert!(node.admin_request("GET unapproved", "").await.contains("moref0"));
    node.admin_request(&format!("PUT hidden/{}", spammer.public_key()), r#"{"reason": "spam"}"#)
        .await;
    assert!(node.admin_request("GET unapproved", "").await.contains(&replies[1].id().to_string()));
}
