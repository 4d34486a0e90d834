//! Tests that the work caused by queries and subscriptions counts toward the client's rate limit.

use heliograph_mosaic_client::MosaicConnection;
use heliograph_mosaic_wire::{Filter, FilterElement, Kind, MosaicMessage, RecordDraft, ResultCode};

use crate::{
    TestNode,
    blobs::{PICTURE, upload_picture},
    draft, publish, query, user_key, with_timeout,
};

/// Number of queries to send. This is below the burst limit of 5,000 reads per IP address, so the
/// number of queries alone does not exceed the rate limit.
const QUERIES: usize = 1_000;

/// Returns a 64 KB filter that matches nothing. A client can send about 80 such queries at once
/// before it is rate-limited.
fn large_filter() -> Vec<FilterElement> {
    let tag = [&2_000_u16.to_le_bytes()[..], &[1; 1_998]].concat();
    let mut elements = vec![FilterElement::ExcludedTags(tag.into()); 32];
    elements.push(FilterElement::Authors(vec![user_key(9).public_key()]));
    elements
}

/// Sends a query that matches nothing up to `QUERIES` times. Returns `true` if the server rejected
/// it because of the rate limit.
async fn is_rate_limited(connection: &MosaicConnection, elements: &[FilterElement]) -> bool {
    for _ in 0..QUERIES {
        match query(connection, 0, elements).await {
            (found, ResultCode::SUCCESS) => assert_eq!(found, []),
            (_, outcome) => {
                assert_eq!(outcome, ResultCode::TOO_FAST);
                return true;
            }
        }
    }
    false
}

#[tokio::test]
#[ignore = "slow"]
async fn query_is_charged_for_records_read_but_not_returned() {
    let (node, author) = (TestNode::start().await, user_key(1));
    let connection = node.connect(None).await;
    for time in 0..63 {
        let record = RecordDraft { kind: Kind(0), ..draft(&author, time, &[7; 16_000]) };
        publish(&connection, &record, &author).await;
    }
    assert!(
        !is_rate_limited(&connection, &[FilterElement::Authors(vec![user_key(2).public_key()])])
            .await
    );
    assert!(
        is_rate_limited(&connection, &[FilterElement::Authors(vec![author.public_key()])]).await
    );
}

#[tokio::test]
async fn query_is_charged_for_filter_size() {
    let node = TestNode::start().await;
    assert!(is_rate_limited(&node.connect(None).await, &large_filter()).await);
}

#[tokio::test]
async fn access_check_of_private_blob_reports_the_rate_limit() {
    let node = TestNode::start_with_settings(&[("mosaic-roles", "encryption")]).await;
    assert_eq!(upload_picture(&node, Some(1), PICTURE).await, ResultCode::ACCEPTED);
    let connection = node.connect(None).await;
    let get = MosaicMessage::BlobGet(blake3::hash(PICTURE).into());
    // Repeat until the limit leaves room for the request, but not for its access check.
    for _ in 0..QUERIES {
        assert!(is_rate_limited(&connection, &large_filter()).await);
        let mut stream = connection.request(&get).await.unwrap();
        // The server closes the stream if there is no room for a request, so sending may fail.
        for _ in 0..64 {
            let _ = stream.send(&get).await;
        }
        for _ in 0..64 {
            match with_timeout(stream.recv()).await {
                Ok(MosaicMessage::BlobResult(ResultCode::NOT_FOUND, ..)) => {}
                Ok(MosaicMessage::BlobResult(outcome, ..)) => {
                    assert_eq!(outcome, ResultCode::TOO_FAST);
                    return;
                }
                _ => break,
            }
        }
    }
    panic!("the access check should exceed the rate limit");
}

#[tokio::test]
async fn rate_limited_subscription_misses_no_records() {
    const SUBSCRIPTIONS: u8 = 64;
    let (node, author) = (TestNode::start().await, user_key(1));
    let connection = node.connect(None).await;
    let filter = Filter::new(&[FilterElement::Authors(vec![author.public_key()])]).unwrap();
    let mut stream = connection.request(&MosaicMessage::Hello(0, Vec::new())).await.unwrap();
    with_timeout(stream.recv()).await.unwrap();
    for id in 0..SUBSCRIPTIONS {
        stream.send(&MosaicMessage::Subscribe([id, 1], 0, filter.clone())).await.unwrap();
        assert_eq!(
            with_timeout(stream.recv()).await.unwrap(),
            MosaicMessage::LocallyComplete([id, 1])
        );
    }
    // Publish 1 MB records that only their author may read. Each subscription reads every record
    // but does not deliver it, so one record causes 64 MB of reads. Check that these reads count
    // toward the client's rate limit.
    let mut is_limited = false;
    for time in 0..25 {
        let record = RecordDraft { kind: Kind(0), ..draft(&author, time, &[7; 1_000_000]) };
        publish(&connection, &record, &author).await;
        is_limited = query(&connection, 0, &large_filter()).await.1 == ResultCode::TOO_FAST;
        if is_limited {
            break;
        }
    }
    assert!(is_limited);
    for id in 1..SUBSCRIPTIONS {
        stream.send(&MosaicMessage::Unsubscribe([id, 1])).await.unwrap();
        with_timeout(stream.recv()).await.unwrap();
    }
    let post = publish(&connection, &draft(&author, 100, b"public"), &author).await;
    let delivered = MosaicMessage::Record([0, 1], post.bytes().clone());
    assert_eq!(with_timeout(stream.recv()).await.unwrap(), delivered);
}
