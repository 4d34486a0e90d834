//! Tests that the cost of a request does not depend on the number of stored records.

use std::{sync::Arc, time::Duration};

use heliograph_cluster_api::entities::{Entities, HandlerRegistry};
use heliograph_mosaic_wire::{FilterElement, Kind, RecordDraft, ResultCode, Tag, Timestamp};
use heliograph_testkit::{InMemoryEntities, eventually, secs};

use crate::{TestNode, draft, get, now, publish, query, user_key};

async fn start_node() -> (TestNode, Arc<InMemoryEntities>) {
    let handlers = HandlerRegistry::new(heliograph_mosaic::entity_handlers()).unwrap();
    let backend = Arc::new(InMemoryEntities::new(handlers));
    let node = TestNode::start_with_entities(|it| it, |_| Entities::new(backend.clone())).await;
    (node, backend)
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
