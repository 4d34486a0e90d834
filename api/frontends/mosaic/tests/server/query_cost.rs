//! Tests that the cost of a request does not depend on the number of stored records, and that its
//! memory is counted.

use std::{sync::Arc, time::Duration};

use heliograph_cluster_api::entities::{Entities, HandlerRegistry};
use heliograph_http_testkit::TestServer;
use heliograph_mosaic_wire::{
    Filter, FilterElement, Kind, MosaicMessage, RecordDraft, ResultCode, Tag, Timestamp,
};
use heliograph_testkit::{InMemoryEntities, eventually, secs, with_round_trip};

use crate::{
    DIRECT_MESSAGE, QUERY_ID, TestNode,
    blobs::{PICTURE, upload_picture},
    collect_records, draft, get, now, publish, query, user_key, with_timeout,
};

async fn start_node() -> (TestNode, Arc<InMemoryEntities>) {
    let handlers = HandlerRegistry::new(heliograph_mosaic::entity_handlers()).unwrap();
    let backend = Arc::new(InMemoryEntities::new(handlers));
    let node = TestNode::start_with_entities(|it| it, |_| Entities::new(backend.clone())).await;
    (node, backend)
}

/// Starts another node, on which each read from `backend` takes 250 ms.
async fn start_slow_node(backend: Arc<InMemoryEntities>) -> TestNode {
    let slow = |_| with_round_trip(&Entities::new(backend), Duration::from_millis(250));
    TestNode::start_with_entities(|it| it, slow).await
}

fn many_authors(count: u8) -> FilterElement {
    FilterElement::Authors((1..=count).map(|seed| user_key(seed).public_key()).collect())
}

fn many_kinds(count: u64) -> FilterElement {
    FilterElement::Kinds((1..count).map(Kind).chain([Kind::MICROBLOG_ROOT]).collect())
}

/// A client may hold 64 KiB here, which fits each filter, but not the reads of a wide filter.
#[tokio::test]
async fn pending_reads_count_toward_client_memory() {
    let mut port = TestServer::plaintext();
    port.limits.max_memory_bytes = 128 * 1024;
    let builder = TestServer::builder().client_port(port);
    let node = TestNode::start_from(builder, |config| config, |entities| entities).await;
    for (authors, kinds, expected) in [
        (1, 1, ResultCode::SUCCESS),
        (1, 254, ResultCode::TEMPORARY_ERROR),
        (63, 1, ResultCode::TEMPORARY_ERROR),
    ] {
        let filter = Filter::new(&[many_authors(authors), many_kinds(kinds)]).unwrap();
        let mut requests = vec![MosaicMessage::Query(QUERY_ID, 0, filter.clone())];
        if expected != ResultCode::SUCCESS {
            requests.push(MosaicMessage::Subscribe(QUERY_ID, 0, filter));
        }
        for request in requests {
            let connection = node.connect_tcp(None).await;
            let (_, outcome) = collect_records(connection.request(&request).await.unwrap()).await;
            assert_eq!(outcome, expected, "{authors} authors, {kinds} kinds");
        }
    }
}

/// A client may hold 2 MiB here, which is too little to read all of the authors at once.
#[tokio::test]
async fn query_for_many_authors_and_kinds_returns_all_records_in_order() {
    let mut port = TestServer::plaintext();
    port.limits.max_memory_bytes = 4 << 20;
    let builder = TestServer::builder().client_port(port);
    let node = TestNode::start_from(builder, |config| config, |entities| entities).await;
    let post = |seed: u8| {
        let author = user_key(seed);
        draft(&author, seed.into(), b"hello").sign(&author).unwrap()
    };
    let records: Vec<_> = (1..=63).rev().map(post).collect();
    node.publish_all(&records).await;
    let connection = node.connect_tcp(None).await;
    let found = query(&connection, 0, &[many_authors(63), many_kinds(64)]).await;
    assert_eq!(found, (records, ResultCode::SUCCESS));
}

#[tokio::test]
async fn requests_read_same_number_of_rows_with_ten_times_more_records() {
    let (node, backend) = start_node().await;
    let (author, tags) = (user_key(1), Tag::notify(&user_key(2).public_key()));
    let post = |time| RecordDraft { tags: &tags, ..draft(&author, time, b"hello") };
    let authors = || FilterElement::Authors(vec![author.public_key()]);
    let kinds = || FilterElement::Kinds(vec![Kind::MICROBLOG_ROOT]);
    let tagged = || FilterElement::IncludedTags(tags.clone().into());
    let filters = [
        vec![authors()],
        vec![kinds()],
        vec![tagged()],
        vec![authors(), kinds()],
        vec![tagged(), kinds()],
        vec![authors(), FilterElement::Until(Timestamp(20))],
    ];
    let (connection, mut costs) = (node.connect(None).await, Vec::new());
    for times in [1..70, 71..700] {
        let end = times.end;
        let records: Vec<_> = times.map(|time| post(time).sign(&author).unwrap()).collect();
        node.publish_all(&records).await;
        backend.take_rows_read();
        let record = publish(&connection, &post(end), &author).await;
        assert_eq!(get(&connection, &[record.id()]).await.0, [record]);
        let mut rows_read = vec![backend.take_rows_read()];
        for filter in &filters {
            assert_eq!(query(&connection, 10, filter).await.0.len(), 10);
            rows_read.push(backend.take_rows_read());
        }
        costs.push(rows_read);
    }
    assert_eq!(costs[0], costs[1]);
}

#[tokio::test]
#[ignore = "slow"]
async fn query_for_recent_arrivals_skips_older_arrivals() {
    let (author, tags) = (user_key(1), Tag::notify(&user_key(2).public_key()));
    let post =
        |time| RecordDraft { tags: &tags, ..draft(&author, time, b"") }.sign(&author).unwrap();
    let sources = [
        FilterElement::Authors(vec![author.public_key()]),
        FilterElement::Kinds(vec![Kind::MICROBLOG_ROOT]),
        FilterElement::IncludedTags(tags.clone().into()),
    ];
    let mut costs = Vec::new();
    for total in [350, 1_000] {
        let (node, backend) = start_node().await;
        node.publish_all(&Vec::from_iter((1..=total).map(post))).await;
        // The server's clock has a resolution of 1 ms.
        let since = Timestamp(now().0 + Duration::from_millis(1).as_nanos() as u64);
        eventually("the clock advances", secs(5), async || now() >= since).await;
        // One record is backdated, so the query must find it among the older arrivals.
        let recent = vec![post(total + 1), post(150)];
        node.publish_all(&recent).await;
        let (connection, mut rows_read) = (node.connect(None).await, Vec::new());
        for source in &sources {
            backend.take_rows_read();
            let filter = [source.clone(), FilterElement::ReceivedSince(since)];
            assert_eq!(query(&connection, 0, &filter).await, (recent.clone(), ResultCode::SUCCESS));
            rows_read.push(backend.take_rows_read());
        }
        costs.push(rows_read);
    }
    assert_eq!(costs[0], costs[1]);
}

/// A request that sends nothing cannot notice that its client has disconnected.
#[tokio::test]
#[ignore = "slow"]
async fn request_that_finds_nothing_for_a_long_time_ends() {
    let (node, backend) = start_node().await;
    let (author, tags) = (user_key(1), Tag::notify(&user_key(2).public_key()));
    let post = |time| RecordDraft { tags: &tags, ..draft(&author, time, b"") }.sign(&author);
    let records = Vec::from_iter((1..=800).map(|time| post(time).unwrap()));
    let (stored, missing) = records.split_at(700);
    node.publish_all(stored).await;
    let node = start_slow_node(backend).await;
    let (first, second) = (node.connect_tcp(None).await, node.connect_tcp(None).await);

    let missing = Vec::from_iter(missing.iter().map(|record| record.id()));
    let filter = [many_authors(63), FilterElement::ExcludedTags(tags.clone().into())];
    let outcomes = tokio::join!(get(&first, &missing), query(&second, 0, &filter));
    assert_eq!((outcomes.0.1, outcomes.1.1), (ResultCode::TOO_FAST, ResultCode::TOO_FAST));
}

/// Reading all 100 replies would take longer than the test waits.
#[tokio::test]
#[ignore = "slow"]
async fn web_page_that_finds_no_text_for_a_long_time_ends_with_a_link() {
    let ((node, backend), author) = (start_node().await, user_key(1));
    let post = publish(&node.connect(None).await, &draft(&author, 1, b"post"), &author).await;
    let (binary, parent) = (Kind(0b1100), (post.kind(), &post.id()));
    let tags = &Tag::reply(parent, parent);
    let reply = |time| RecordDraft { kind: binary, tags, ..draft(&author, time, b"") };
    let replies = Vec::from_iter((2..102).map(|time| reply(time).sign(&author).unwrap()));
    node.publish_all(&replies).await;

    let page = start_slow_node(backend).await.get_page(&format!("/mosaic/{}", post.id())).await;
    assert!(page.expect_status(200).text().contains("?after="));
}

/// Reading all 100 messages that link to the blob would take longer than the test waits.
#[tokio::test]
#[ignore = "slow"]
async fn long_search_for_access_to_a_blob_ends() {
    let ((node, backend), author) = (start_node().await, user_key(1));
    assert_eq!(upload_picture(&node, Some(1), PICTURE).await, ResultCode::ACCEPTED);
    let (image, url) = ([77, 0, 0x25, 0, 0, 0, 0, 0], format!("blob:{}", blake3::hash(PICTURE)));
    let tags = &[&Tag::notify(&user_key(2).public_key())[..], &image, url.as_bytes()].concat();
    let message = |time| RecordDraft { kind: DIRECT_MESSAGE, tags, ..draft(&author, time, b"") };
    let messages = Vec::from_iter((1..=100).map(|time| message(time).sign(&author).unwrap()));
    node.publish_all(&messages).await;
    let node = start_slow_node(backend).await;
    node.set_settings(&[("mosaic-roles", "encryption")]);

    let (connection, hash) = (node.connect_tcp(None).await, blake3::hash(PICTURE).into());
    let mut stream = connection.request(&MosaicMessage::BlobGet(hash)).await.unwrap();
    let result = with_timeout(stream.recv()).await.unwrap();
    assert!(matches!(result, MosaicMessage::BlobResult(ResultCode::TOO_FAST, ..)), "{result:?}");
}
