//! An accepted record is found by every one of its tags.

use heliograph_mosaic::{Config, Users};
use heliograph_mosaic_wire::{Draft, Element, Kind, Message, Outcome, Record, Tag};

use crate::{LETTER, Node, draft, get, now, publish, query, submit, user, within};

/// Returns tags that notify the users with the seeds `100..100 + count`.
pub(crate) fn notify_tags(count: u8) -> Vec<u8> {
    (100..100 + count).flat_map(|seed| Tag::notify(&user(seed).public())).collect()
}

async fn find_by_tags(node: &Node, reader: u8, tags: &[u8]) -> Vec<Record> {
    let connection = node.connect(Some(&user(reader))).await;
    let (found, outcome) = query(&connection, 0, &[Element::Included(tags.to_vec().into())]).await;
    assert_eq!(outcome, Outcome::SUCCESS);
    found
}

#[tokio::test]
async fn private_message_reaches_all_twelve_recipients() {
    // Only the last recipient is a user of this server.
    let node = Node::start_with(|config| Config { users: Users::Added, ..config }).await;
    node.operate(&format!("PUT users/{}", user(111).public()), "").await;
    let message = Draft { kind: LETTER, tags: &notify_tags(12), ..draft(&user(1), 1, b"hello") };
    let sent = [publish(&node.connect(None).await, &message, &user(1)).await];
    for seed in 100..112 {
        let inbox = Tag::notify(&user(seed).public());
        assert_eq!(find_by_tags(&node, seed, &inbox).await, sent, "recipient {seed}");
    }
}

#[tokio::test]
async fn reply_with_a_late_reply_tag_is_in_its_thread_once() {
    let (node, author) = (Node::start().await, user(1));
    let connection = node.connect(None).await;
    let post = publish(&connection, &draft(&author, 1, b"question"), &author).await;
    let thread = Tag::reply((post.kind(), &post.id()), (post.kind(), &post.id()));
    for (time, mentions) in [(2, 8), (3, 62)] {
        let tags = &[notify_tags(mentions), thread.clone()].concat();
        let reply = Draft { kind: Kind::REPLY_COMMENT, tags, ..draft(&author, time, b"reply") };
        let reply = publish(&connection, &reply, &author).await;
        for wanted in [&thread[..64], &thread[64..], &thread] {
            let found = find_by_tags(&node, 2, wanted).await;
            assert_eq!(found.iter().filter(|found| **found == reply).count(), 1, "{mentions}");
        }
    }
}

#[tokio::test]
async fn author_only_record_is_found_by_tag_by_its_author_only() {
    let (node, tags) = (Node::start().await, &notify_tags(1));
    let note = Draft { kind: Kind(0), tags, ..draft(&user(1), 1, b"note") };
    let note = publish(&node.connect(None).await, &note, &user(1)).await;
    assert_eq!(find_by_tags(&node, 1, tags).await, [note]);
    assert_eq!(find_by_tags(&node, 100, tags).await, []);
}

#[tokio::test]
async fn record_of_any_kind_with_too_many_tags_is_rejected() {
    let (node, author) = (Node::start().await, user(1));
    let connection = node.connect(Some(&author)).await;
    for kind in [Kind::MICROBLOG_ROOT, LETTER, Kind(0), Kind(0b1101), Kind::KEY_SCHEDULE] {
        let record = Draft { kind, tags: &notify_tags(65), ..draft(&author, now().0, b"") };
        let record = record.sign(&author).unwrap();
        assert_eq!(submit(&connection, &record).await, Outcome::TOO_LARGE, "{kind:?}");
        assert_eq!(get(&connection, &[record.id()]).await.1, Outcome::NOT_FOUND);
    }
}

#[tokio::test]
async fn records_with_the_most_tags_can_be_pipelined_and_erased() {
    let (node, author) = (Node::start().await, user(1));
    let connection = node.connect_tcp(None).await;
    // Links to blobs are the most expensive tags. Seven such records do not fit in one change.
    let link = |number: u8| {
        let url = format!("blob:{}", blake3::hash(&[number]));
        [&[77, 0, 0x25, 0, 0, 0, 0, 0], url.as_bytes()].concat()
    };
    let tags: Vec<u8> = (0..64).flat_map(link).collect();
    let mut stream = connection.ask(&Message::Hello(0, Vec::new())).await.unwrap();
    within(stream.next()).await.unwrap();
    for time in 0..7 {
        let record = Draft { tags: &tags, ..draft(&author, time, b"") }.sign(&author).unwrap();
        stream.say(&Message::Submission(record.bytes().clone())).await.unwrap();
    }
    for _ in 0..7 {
        let result = within(stream.next()).await.unwrap();
        assert!(matches!(result, Message::SubmissionResult(Outcome::ACCEPTED, _)), "{result:?}");
    }
    assert_eq!(find_by_tags(&node, 2, &link(63)).await.len(), 7);
    let everything = Draft { kind: Kind::WITHDRAWAL, ..draft(&author, now().0, &node.key.0) };
    publish(&node.connect(None).await, &everything, &author).await;
    assert_eq!(find_by_tags(&node, 2, &link(63)).await, []);
}
