//! Tests for clients that open many subscriptions over time.

use heliograph_http_testkit::TestServer;
use heliograph_mosaic_wire::{Filter, FilterElement, MosaicMessage, Reference, ResultCode};

use crate::{TestNode, draft, expect_record, publish, subscribe, user_key, with_timeout};

/// A client stays below the limit by closing one subscription before it opens the next:
/// <https://github.com/hoytech/strfry/issues/93>.
#[tokio::test]
async fn closed_subscription_frees_its_slot_for_the_next_request() {
    const LIMIT: u8 = 64;
    let node = TestNode::start().await;
    let filter = Filter::new(&[FilterElement::Authors(vec![user_key(1).public_key()])]).unwrap();
    let open = |id| MosaicMessage::Subscribe([id, 0], 0, filter.clone());
    let connection = node.connect_tcp(None).await;
    let mut stream = connection.request(&open(0)).await.unwrap();
    for id in 1..=LIMIT {
        let complete = MosaicMessage::LocallyComplete([id - 1, 0]);
        assert_eq!(with_timeout(stream.recv()).await.unwrap(), complete);
        stream.send(&open(id)).await.unwrap();
    }
    let rejected = MosaicMessage::QueryClosed([LIMIT, 0], ResultCode::TOO_FAST);
    assert_eq!(with_timeout(stream.recv()).await.unwrap(), rejected);
    for id in 0..LIMIT {
        stream.send(&MosaicMessage::Unsubscribe([id, 0])).await.unwrap();
        stream.send(&open(LIMIT + id)).await.unwrap();
        for expected in [
            MosaicMessage::QueryClosed([id, 0], ResultCode::SUCCESS),
            MosaicMessage::LocallyComplete([LIMIT + id, 0]),
        ] {
            assert_eq!(with_timeout(stream.recv()).await.unwrap(), expected);
        }
    }
}

/// A client may hold 64 KiB here, which fits the 48 KB of each request, but not a copy.
#[tokio::test]
async fn parsed_requests_count_toward_client_memory() {
    let mut port = TestServer::plaintext();
    port.limits.max_memory_bytes = 128 * 1024;
    let builder = TestServer::builder().client_port(port);
    let node = TestNode::start_from(builder, |config| config, |entities| entities).await;
    let mut elements = vec![FilterElement::ExcludedIds(vec![[0; 32]; 63]); 24];
    elements.push(FilterElement::Authors(vec![user_key(1).public_key()]));
    let (id, filter) = ([1, 0], Filter::new(&elements).unwrap());
    let connection = node.connect_tcp(None).await;
    let subscription = MosaicMessage::Subscribe(id, 0, filter.clone());
    let mut stream = connection.request(&subscription).await.unwrap();
    let closed = |code| MosaicMessage::QueryClosed(id, code);
    assert_eq!(with_timeout(stream.recv()).await.unwrap(), closed(ResultCode::TOO_FAST));
    let references = vec![Reference([0; 48]); 1000];
    for request in [MosaicMessage::Query(id, 0, filter), MosaicMessage::Get(id, references)] {
        stream.send(&request).await.unwrap();
        let response = with_timeout(stream.recv()).await.unwrap();
        assert_eq!(response, closed(ResultCode::TEMPORARY_ERROR));
    }
}

/// <https://github.com/scsibug/nostr-rs-relay/issues/23>
#[tokio::test]
async fn new_subscriptions_get_all_of_many_large_records() {
    let (node, author) = (TestNode::start().await, user_key(1));
    let connection = node.connect(None).await;
    let filter = [FilterElement::Authors(vec![author.public_key()])];
    let (mut live, mut published) = (subscribe(&connection, &filter).await.0, Vec::new());
    let payload = vec![7; 90_000];
    for time in 1..=40 {
        let record = publish(&connection, &draft(&author, time, &payload), &author).await;
        expect_record(&mut live, &record).await;
        published.insert(0, record);
        if time % 10 == 0 {
            let (_, stored) = subscribe(&node.connect(None).await, &filter).await;
            assert!(stored == published, "got {} of {time} records", stored.len());
        }
    }
}
