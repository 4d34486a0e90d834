//! Tests that paging reaches every record exactly once, on the wire and on the web pages.

use std::{cmp::Reverse, time::Duration};

use heliograph_mosaic_client::{MosaicConnection, Pager};
use heliograph_mosaic_wire::{
    Cursor, Filter, FilterElement, Kind, MosaicMessage, Record, RecordDraft, ResultCode, Tag,
    Timestamp,
};
use heliograph_testkit::{eventually, secs};

use crate::{
    QUERY_ID, TestNode, draft, expect_record, now, publish, query, subscribe, tags::notify_tags,
    user_key, with_timeout, withdraw::withdraw,
};

const AUTHOR_ONLY: Kind = Kind(0);

/// Returns records of user 1 with these timestamps, in the order in which queries return them.
fn records(kind: Kind, tags: &[u8], times: impl IntoIterator<Item = u64>) -> Vec<Record> {
    let author = user_key(1);
    let sign =
        |time| RecordDraft { kind, tags, ..draft(&author, time, b"x") }.sign(&author).unwrap();
    let mut records: Vec<_> = times.into_iter().map(sign).collect();
    records.sort_by_key(|record| (Reverse(record.timestamp()), record.id()));
    records
}

/// Returns 100 timestamps: future ones, the oldest possible, and more equal ones than a page or an
/// `Exclude` element holds.
fn difficult_timestamps() -> Vec<u64> {
    [[now().0 + 1_800_000_000_000; 10], [0; 10]].concat().into_iter().chain([5; 80]).collect()
}

fn by_author() -> FilterElement {
    FilterElement::Authors(vec![user_key(1).public_key()])
}

/// Sends one query with a cursor. Returns the records, the next cursor and the result code.
async fn query_page(
    connection: &MosaicConnection,
    element: &FilterElement,
    limit: u16,
    after: Cursor,
) -> (Vec<Record>, Option<Cursor>, ResultCode) {
    let filter = Filter::new(&[element.clone(), FilterElement::After(after)]).unwrap();
    let request = MosaicMessage::Query(QUERY_ID, limit, filter);
    let (mut stream, mut records, mut next) =
        (connection.request(&request).await.unwrap(), Vec::new(), None);
    loop {
        match with_timeout(stream.recv()).await.unwrap() {
            MosaicMessage::Record(QUERY_ID, bytes) => records.push(Record::parse(bytes).unwrap()),
            MosaicMessage::Continuation(QUERY_ID, cursor) => next = Some(cursor),
            MosaicMessage::QueryClosed(QUERY_ID, outcome) => return (records, next, outcome),
            other => panic!("{other:?}"),
        }
    }
}

async fn read_all(connection: &MosaicConnection, after: Cursor) -> Vec<Record> {
    let (mut pager, mut found) = (Pager::new(connection, vec![by_author()], 0, after), Vec::new());
    while let Some(record) = pager.next_record().await.unwrap() {
        found.push(record);
    }
    found
}

/// Follows the links to older records, and returns the ids on each page.
async fn browse(node: &TestNode, path: &str) -> Vec<Vec<String>> {
    let (mut pages, mut link) = (Vec::new(), String::new());
    for _ in 0..10 {
        let html = node.get_page(&format!("{path}{link}")).await.expect_status(200).text();
        let id =
            |item: &str| item[item.find("moref0").unwrap()..].split('"').next().unwrap().into();
        pages.push(html.split("<li>").skip(1).map(id).collect());
        let Some((_, next)) = html.split_once(r#"rel="next" href=""#) else { return pages };
        link = next.split('"').next().unwrap().replace("&amp;", "&");
    }
    panic!("the links should end");
}

fn ids(records: &[Record]) -> Vec<String> {
    records.iter().map(|record| record.id().to_string()).collect()
}

/// A timestamp cannot mark the end of a page. <https://github.com/nostr-protocol/nips/pull/2407>
#[tokio::test]
async fn cursors_and_page_links_reach_every_record_once() {
    let node = TestNode::start().await;
    let (connection, other) = (node.connect(None).await, user_key(2));
    let post = publish(&connection, &draft(&other, 1, b"question"), &other).await;
    let thread = Tag::reply((post.kind(), &post.id()), (post.kind(), &post.id()));
    let replies = records(Kind::REPLY_COMMENT, &thread, difficult_timestamps());
    node.publish_all(&[replies.clone(), records(AUTHOR_ONLY, &[], [5; 10])].concat()).await;
    let times = [0, 5, replies[0].timestamp().0].map(Timestamp);
    for element in [
        by_author(),
        FilterElement::IncludedTags(thread.into()),
        FilterElement::Kinds(vec![Kind::REPLY_COMMENT]),
        FilterElement::Timestamps(times.into()),
    ] {
        eventually("the pages hold all replies", secs(20), async || {
            let (mut found, mut next) = (Vec::new(), Some(Cursor::START));
            while let Some(after) = next.filter(|_| found.len() <= replies.len()) {
                let (page, cursor, outcome) = query_page(&connection, &element, 25, after).await;
                assert_eq!(outcome, ResultCode::SUCCESS);
                found.extend(page);
                next = cursor;
            }
            found == replies
        })
        .await;
    }
    for key in [user_key(1).public_key().to_string(), post.id().to_string()] {
        let pages = browse(&node, &format!("/mosaic/{key}")).await;
        assert_eq!(pages, [ids(&replies[..50]), ids(&replies[50..])]);
    }
}

#[tokio::test]
async fn cursor_hides_its_record_outlives_it_and_cannot_be_forged() {
    let (node, posts) = (TestNode::start().await, records(Kind::MICROBLOG_ROOT, &[], [5; 3]));
    let connection = node.connect(None).await;
    node.publish_all(&posts).await;
    let mut cursor = query_page(&connection, &by_author(), 1, Cursor::START).await.1.unwrap();
    assert!(!cursor.0.windows(8).any(|bytes| bytes == &posts[0].id().0[8..16]));
    withdraw(&connection, &user_key(1), &[posts[0].id()]).await;
    assert_eq!(read_all(&connection, cursor).await, posts[1..]);
    cursor.0[20] ^= 1;
    assert_eq!(query_page(&connection, &by_author(), 1, cursor).await.2, ResultCode::INVALID);
    let path = format!("/mosaic/{}?after={cursor}", user_key(1).public_key());
    node.get_page(&path).await.expect_status(404);
}

#[tokio::test]
async fn query_that_hits_the_rate_limit_continues_without_gaps() {
    let (node, author) = (TestNode::start().await, user_key(1));
    let large = |time| draft(&author, time, &[7; 16_000]).sign(&author).unwrap();
    let posts: Vec<_> = (0..130).rev().map(large).collect();
    node.publish_all(&posts).await;
    let connection = node.connect(None).await;
    // Use up the rate limit with a query that reads all records and returns none.
    let until_limited = async {
        loop {
            let element = [by_author(), FilterElement::ReceivedUntil(Timestamp(0))];
            if query(&connection, 0, &element).await.1 == ResultCode::TOO_FAST {
                break;
            }
        }
    };
    tokio::time::timeout(secs(120), until_limited).await.unwrap();
    // Retry quickly, so that the limit interrupts the query again and again.
    let (mut found, mut after) = (Vec::new(), Cursor::START);
    with_timeout(async {
        loop {
            let (page, next, outcome) = query_page(&connection, &by_author(), 0, after).await;
            found.extend(page);
            if outcome != ResultCode::TOO_FAST {
                break;
            }
            after = next.unwrap_or(after);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
    assert_eq!(found, posts);
    assert_eq!(read_all(&connection, Cursor::START).await, posts);
}

#[tokio::test]
async fn page_link_leads_past_records_that_are_not_text() {
    let (node, post) = (TestNode::start().await, records(Kind::MICROBLOG_ROOT, &[], [1]));
    node.publish_all(&[records(Kind(0b1100), &[], 10..520), post.clone()].concat()).await;
    let pages = browse(&node, &format!("/mosaic/{}", user_key(1).public_key())).await;
    assert_eq!(pages, [vec![], ids(&post)]);
}

#[tokio::test]
#[ignore = "stores 10,000 records"]
async fn nightly_private_records_change_neither_result_nor_cursor() {
    let (node, post) = (TestNode::start().await, records(Kind::MICROBLOG_ROOT, &[], [1]));
    node.publish_all(&post).await;
    let connection = node.connect(None).await;
    let first_page = query_page(&connection, &by_author(), 1, Cursor::START).await;
    node.publish_all(&records(AUTHOR_ONLY, &[], 10..10_060)).await;
    assert_eq!(query_page(&connection, &by_author(), 1, Cursor::START).await, first_page);
    assert_eq!(query(&connection, 0, &[by_author()]).await, (post.clone(), ResultCode::SUCCESS));
    let pages = browse(&node, &format!("/mosaic/{}", user_key(1).public_key())).await;
    assert_eq!(pages, [ids(&post)]);
}

/// Both bounds must be inclusive, and a limit must not disable them.
/// <https://github.com/nostr-protocol/nips/issues/650>,
/// <https://github.com/scsibug/nostr-rs-relay/issues/56>
#[tokio::test]
async fn time_bounds_are_inclusive_with_any_limit() {
    let (node, posts) = (TestNode::start().await, records(Kind::MICROBLOG_ROOT, &[], 1..=5));
    node.publish_all(&posts).await;
    let connection = node.connect(None).await;
    for source in [by_author(), FilterElement::Kinds(vec![Kind::MICROBLOG_ROOT])] {
        for (since, until, expected) in
            [(2, 4, 1..4), (3, 3, 2..3), (4, 2, 0..0), (0, u64::MAX, 0..5)]
        {
            let (since, until) = (Timestamp(since), Timestamp(until));
            let elements =
                [source.clone(), FilterElement::Since(since), FilterElement::Until(until)];
            let expected = (posts[expected].to_vec(), ResultCode::SUCCESS);
            assert_eq!(query(&connection, 20, &elements).await, expected);
        }
    }
}

/// A filter with several tags and a time bound must match both stored and live records.
/// <https://github.com/fiatjaf/relayer/issues/47>, <https://github.com/block/buzz/issues/5158>
#[tokio::test]
async fn subscription_with_several_tags_and_since_gets_stored_and_live_records() {
    let (node, tags) = (TestNode::start().await, notify_tags(2));
    let connection = node.connect(None).await;
    let tagged = |tags, time| records(Kind::MICROBLOG_ROOT, tags, [time]);
    let stored = [tagged(&tags, 7), tagged(&tags[..40], 6), tagged(&tags[40..], 5)].concat();
    node.publish_all(&stored).await;
    let elements =
        [FilterElement::IncludedTags(tags.clone().into()), FilterElement::Since(Timestamp(5))];
    eventually("the tags are indexed", secs(20), async || {
        query(&connection, 0, &elements).await.0 == stored
    })
    .await;
    let (mut live, backfill) = subscribe(&connection, &elements).await;
    assert_eq!(backfill, stored);
    for tag in [&tags[40..], &tags, &tags[..40]] {
        let (too_old, matching) = (tagged(tag, 4), tagged(tag, 5));
        node.publish_all(&[too_old, matching.clone()].concat()).await;
        expect_record(&mut live, &matching[0]).await;
    }
}

#[tokio::test]
async fn client_without_cursors_pages_past_hidden_spam() {
    let (node, author) = (TestNode::start().await, user_key(2));
    let (connection, tags) = (node.connect(None).await, notify_tags(1));
    let post = RecordDraft { tags: &tags, ..draft(&author, 1, b"hello") };
    let post = vec![publish(&connection, &post, &author).await];
    node.publish_all(&records(Kind::MICROBLOG_ROOT, &tags, 10..210)).await;
    let in_thread = [FilterElement::IncludedTags(tags.clone().into())];
    eventually("the spam is indexed", secs(20), async || {
        query(&connection, 0, &in_thread).await.0.len() == 200 + 1
    })
    .await;
    let hide = format!("PUT hidden/{}", user_key(1).public_key());
    node.admin_request(&hide, r#"{"reason": "spam"}"#).await;
    // If these queries loaded the spam, they would exceed the burst of 5,000 reads, as one query
    // would with more spam.
    for _ in 0..50 {
        assert_eq!(query(&connection, 1, &in_thread).await, (post.clone(), ResultCode::SUCCESS));
    }
}
