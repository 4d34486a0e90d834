//! Tests for deleting private messages, blocking their senders, and limiting what they can use.

use heliograph_mosaic_client::{MosaicClientError, MosaicConnection};
use heliograph_mosaic_wire::{
    FilterElement, InboxRequest, Kind, PublicKey, Record, RecordDraft, Reference, ResultCode, Tag,
};
use heliograph_testkit::{eventually, secs};

use crate::{
    DIRECT_MESSAGE, TestNode, draft, expect_record, get, now, publish, query, subkeys::schedule,
    submit, subscribe, user_key, withdraw::withdraw,
};

fn notify(users: &[u8]) -> Vec<u8> {
    users.iter().flat_map(|seed| Tag::notify(&user_key(*seed).public_key())).collect()
}

fn message(sender: u8, recipients: &[u8], time: u64, bytes: usize) -> Record {
    let (sender, payload) = (user_key(sender), vec![7; bytes]);
    RecordDraft {
        kind: DIRECT_MESSAGE,
        tags: &notify(recipients),
        ..draft(&sender, time, &payload)
    }
    .sign(&sender)
    .unwrap()
}

/// Sends an inbox request for `user`, and returns the result code.
async fn request_on(connection: &MosaicConnection, user: u8, request: InboxRequest) -> ResultCode {
    match connection.update_inbox(&user_key(user), now(), &request).await {
        Ok(()) => ResultCode::SUCCESS,
        Err(MosaicClientError::Rejected(code)) => code,
        Err(error) => panic!("{error}"),
    }
}

async fn request(node: &TestNode, user: u8, request: InboxRequest) -> ResultCode {
    request_on(&node.connect(Some(&user_key(user))).await, user, request).await
}

async fn delete(node: &TestNode, user: u8, message: &Record) -> ResultCode {
    request(node, user, InboxRequest::Delete(vec![message.id()])).await
}

/// Asserts that every way of reading gives `user` this one message, or nothing.
async fn assert_received(node: &TestNode, user: u8, message: &Record, is_received: bool) {
    let connection = node.connect(Some(&user_key(user))).await;
    let expected = Vec::from_iter(is_received.then(|| message.clone()));
    for reference in [message.id(), message.address()] {
        assert_eq!(get(&connection, &[reference]).await.0, expected);
    }
    for element in [
        FilterElement::IncludedTags(notify(&[user]).into()),
        FilterElement::Authors(vec![message.author()]),
        FilterElement::Kinds(vec![message.kind()]),
    ] {
        let elements = [element, FilterElement::Since(message.timestamp())];
        eventually("the query matches the inbox", secs(20), async || {
            query(&connection, 0, &elements).await == (expected.clone(), ResultCode::SUCCESS)
        })
        .await;
    }
}

/// <https://github.com/fiatjaf/khatru/issues/65>
#[tokio::test]
async fn deleted_message_stays_deleted_and_other_recipients_keep_it() {
    let node = TestNode::start().await;
    let connection = node.connect(None).await;
    for (time, bytes) in [(1, 10), (2, 50_000)] {
        let message = message(1, &[2, 3], time, bytes);
        assert_eq!(submit(&connection, &message).await, ResultCode::ACCEPTED);
        assert_received(&node, 2, &message, true).await;
        assert_eq!(delete(&node, 4, &message).await, ResultCode::NOT_FOUND);
        assert_eq!(delete(&node, 2, &message).await, ResultCode::SUCCESS);
        assert_eq!(submit(&connection, &message).await, ResultCode::DUPLICATE);
        assert_received(&node, 2, &message, false).await;
        assert_received(&node, 3, &message, true).await;
        assert_eq!(delete(&node, 3, &message).await, ResultCode::SUCCESS);
        assert_eq!(submit(&connection, &message).await, ResultCode::UNAUTHORIZED);
        assert_received(&node, 3, &message, false).await;
    }
    let usage =
        node.admin_request(&format!("GET usage?key={}", user_key(1).public_key()), "").await;
    assert!(usage.contains(r#""usage":[]"#), "{usage}");
}

#[tokio::test]
async fn only_the_authenticated_recipient_changes_an_inbox() {
    let (node, sender) = (TestNode::start().await, user_key(3));
    let (anonymous, other) = (node.connect(None).await, node.connect(Some(&sender)).await);
    let (message, tags) = (message(3, &[1], 1, 10), &notify(&[1]));
    assert_eq!(submit(&anonymous, &message).await, ResultCode::ACCEPTED);
    let deletion = || InboxRequest::Delete(vec![message.id()]);
    assert_eq!(request_on(&anonymous, 1, deletion()).await, ResultCode::REQUIRES_AUTHENTICATION);
    assert_eq!(request_on(&other, 1, deletion()).await, ResultCode::UNAUTHORIZED);
    let mention = publish(&other, &RecordDraft { tags, ..draft(&sender, 0, b"hi") }, &sender).await;
    assert_eq!(delete(&node, 1, &mention).await, ResultCode::NOT_FOUND);
    for (ids, outcome) in [
        (vec![], ResultCode::INVALID),
        (vec![message.address()], ResultCode::INVALID),
        (vec![message.id(); 101], ResultCode::TOO_LARGE),
    ] {
        assert_eq!(request(&node, 1, InboxRequest::Delete(ids)).await, outcome);
    }

    // User 2 becomes an attested subkey of user 1, and may then act for user 1.
    let subkey = user_key(2);
    let payload = deletion().payload();
    let by_subkey =
        RecordDraft { kind: Kind::INBOX_DELETE, ..draft(&user_key(1), now().0, &payload) };
    let (by_subkey, device) = (by_subkey.sign(&subkey).unwrap(), node.connect(Some(&subkey)).await);
    assert_eq!(submit(&device, &by_subkey).await, ResultCode::UNAUTHORIZED);
    assert_received(&node, 1, &message, true).await;
    let authorization = schedule(&user_key(1), 1, (0, 0), &subkey);
    assert_eq!(submit(&anonymous, &authorization).await, ResultCode::ACCEPTED);
    assert_eq!(submit(&device, &by_subkey).await, ResultCode::SUCCESS);
    assert_received(&node, 1, &message, false).await;
}

#[tokio::test]
async fn blocked_sender_reaches_only_other_recipients_until_unblocked() {
    let (node, sender) = (TestNode::start().await, user_key(1));
    let (connection, recipient) =
        (node.connect(None).await, node.connect(Some(&user_key(2))).await);
    let (mut live, _) =
        subscribe(&recipient, &[FilterElement::IncludedTags(notify(&[2]).into())]).await;
    let senders = vec![sender.public_key()];
    assert_eq!(request(&node, 2, InboxRequest::Block(senders.clone())).await, ResultCode::SUCCESS);
    let (direct, group) = (message(1, &[2], 1, 10), message(1, &[2, 3], 2, 10));
    let ephemeral =
        RecordDraft { kind: Kind(0b0101), tags: &notify(&[2]), ..draft(&sender, now().0, b"") }
            .sign(&sender)
            .unwrap();
    for record in [&direct, &ephemeral] {
        assert_eq!(submit(&connection, record).await, ResultCode::UNAUTHORIZED);
    }
    assert_eq!(submit(&connection, &group).await, ResultCode::ACCEPTED);
    assert_received(&node, 3, &group, true).await;
    assert_received(&node, 2, &group, false).await;

    assert_eq!(request(&node, 2, InboxRequest::Unblock(senders)).await, ResultCode::SUCCESS);
    for record in [&direct, &ephemeral] {
        assert_eq!(submit(&connection, record).await, ResultCode::ACCEPTED);
        expect_record(&mut live, record).await;
    }
}

#[tokio::test]
async fn only_the_user_lists_the_blocked_senders() {
    let (node, user) = (TestNode::start().await, user_key(1).public_key());
    let own = node.connect(Some(&user_key(1))).await;
    assert_eq!(own.blocked_senders(user).await.unwrap(), []);
    let senders: Vec<_> = (0..100).map(|byte| PublicKey([byte; 32])).collect();
    for change in [InboxRequest::Block(senders.clone()), InboxRequest::Unblock(senders[..1].into())]
    {
        assert_eq!(request_on(&own, 1, change).await, ResultCode::SUCCESS);
    }
    assert_eq!(own.blocked_senders(user).await.unwrap(), senders[1..]);
    for (key, expected) in
        [(None, ResultCode::REQUIRES_AUTHENTICATION), (Some(user_key(2)), ResultCode::UNAUTHORIZED)]
    {
        let result = node.connect(key.as_ref()).await.blocked_senders(user).await;
        assert!(matches!(result, Err(MosaicClientError::Rejected(code)) if code == expected));
    }
}

#[tokio::test]
async fn sender_quota_applies_per_recipient_and_is_freed_by_removal() {
    let node = TestNode::start_with_settings(&[("mosaic-sender-size", "50000B")]).await;
    let connection = node.connect(None).await;
    let [first, second, third, fourth] = [1, 2, 3, 4].map(|time| message(1, &[2, 3], time, 20_000));
    let over_quota = ResultCode::TEMPORARILY_BANNED_KEY;
    for (record, outcome) in [
        (&first, ResultCode::ACCEPTED),
        (&second, ResultCode::ACCEPTED),
        (&second, ResultCode::DUPLICATE),
        (&third, over_quota),
        (&message(1, &[2], 5, 10_000), over_quota),
        (&message(1, &[4], 5, 20_000), ResultCode::ACCEPTED),
        (&message(5, &[2], 5, 20_000), ResultCode::ACCEPTED),
    ] {
        assert_eq!(submit(&connection, record).await, outcome);
    }
    assert_eq!(delete(&node, 2, &first).await, ResultCode::SUCCESS);
    assert_eq!(submit(&connection, &third).await, over_quota, "user 3 has deleted nothing");
    assert_eq!(delete(&node, 3, &first).await, ResultCode::SUCCESS);
    assert_eq!(submit(&connection, &third).await, ResultCode::ACCEPTED);
    assert_eq!(submit(&connection, &fourth).await, over_quota);
    assert_eq!(withdraw(&connection, &user_key(1), &[second.id()]).await, ResultCode::ACCEPTED);
    assert_eq!(submit(&connection, &fourth).await, ResultCode::ACCEPTED);
}

#[tokio::test]
async fn private_records_cost_the_readers_of_a_thread_nothing() {
    let (node, author, spammer) = (TestNode::start().await, user_key(1), user_key(9));
    let root = (Kind::MICROBLOG_ROOT, &Reference([1; 48]));
    let (thread, tags) = (Tag::reply(root, root), [Tag::reply(root, root), notify(&[2])].concat());
    let private: Vec<_> = (10..130)
        .map(|time| {
            let kind = if time % 2 == 0 { Kind(0) } else { DIRECT_MESSAGE };
            RecordDraft { kind, tags: &tags, ..draft(&spammer, time, b"spam") }
                .sign(&spammer)
                .unwrap()
        })
        .collect();
    node.publish_all(&private).await;
    let reply = RecordDraft { tags: &thread, ..draft(&author, 1, b"reply") };
    let reply = [publish(&node.connect(None).await, &reply, &author).await];
    let (in_thread, recipient) = (
        FilterElement::IncludedTags(thread.clone().into()),
        node.connect(Some(&user_key(2))).await,
    );
    eventually("the recipient finds the messages by the thread's tags", secs(20), async || {
        query(&recipient, 0, std::slice::from_ref(&in_thread)).await.0.len() == 60 + 1
    })
    .await;
    // If these queries read the private records, they would exceed the burst of 5,000 reads.
    let elements = [in_thread, FilterElement::Kinds(vec![reply[0].kind()])];
    let stranger = node.connect(None).await;
    for _ in 0..100 {
        assert_eq!(query(&stranger, 1, &elements[..1]).await.0, reply);
        assert_eq!(query(&recipient, 1, &elements).await.0, reply);
    }
}
