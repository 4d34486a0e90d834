//! Tests for queries and subscriptions that run while shards are split.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicU16, Ordering},
    },
};

use heliograph_cluster_api::{
    entities::{
        Entities, EntityBackend, EntityError, EntityId, EntityKind, EntityView,
        index::{self, IndexId},
    },
    model::EntityKey,
};
use heliograph_mosaic_wire::{FilterElement, Kind, MosaicMessage, Record, ResultCode};
use heliograph_testkit::{Interceptor, ReadCall, intercept};

use crate::{QUERY_ID, TestNode, draft, get, query, subscribe, user_key, with_timeout};

/// Number of shards of the in-memory backend.
const INITIAL_SHARDS: u16 = 3;

/// Presents each index of the in-memory backend as several parts, as a cluster does after splits.
struct SplittingBackend {
    /// The number of parts of each index. It takes the place of the end slot in index ids.
    parts: AtomicU16,
    /// All shards are split when an index read counts this down from 1 to 0.
    reads_until_split: AtomicU16,
}

impl SplittingBackend {
    async fn start_node() -> (TestNode, Arc<Self>) {
        let backend = Arc::new(Self { parts: 1.into(), reads_until_split: 0.into() });
        let wrap = |entities: Entities| intercept(&entities, backend.clone());
        (TestNode::start_with_entities(|config| config, wrap).await, backend)
    }

    fn split_at_read(&self, number: u16) {
        self.reads_until_split.store(number, Ordering::Relaxed);
    }

    fn parts(&self) -> u16 {
        self.parts.load(Ordering::Relaxed)
    }

    fn current(&self, kind: EntityKind) -> impl Iterator<Item = IndexId> {
        let parts = self.parts();
        (0..INITIAL_SHARDS * parts).map(move |shard| IndexId { kind, shard, end_slot: Some(parts) })
    }
}

impl Interceptor for SplittingBackend {
    async fn read(&self, call: ReadCall<'_>) -> Result<EntityView, EntityError> {
        let Some(IndexId { kind, shard, end_slot }) = IndexId::parse(call.entity) else {
            return call.forward().await;
        };
        let count_down = |reads: u16| reads.checked_sub(1);
        let order = Ordering::Relaxed;
        if self.reads_until_split.try_update(order, order, count_down) == Ok(1) {
            self.parts.fetch_add(self.parts(), order);
        }
        let parts =
            end_slot.filter(|parts| *parts == self.parts()).ok_or(EntityError::IndexSplit)?;
        let is_owned = |entity: &EntityKey| {
            let hash = blake3::hash(entity.as_str().as_bytes()).as_bytes()[0];
            u16::from(hash) % parts == shard / INITIAL_SHARDS
        };
        let whole = index::entity_id(kind, shard % INITIAL_SHARDS);
        let mut call: ReadCall<'_> = call;
        call.entity = &whole;
        let view = call.forward().await?;
        let rows = view.rows.into_iter().filter_map(|(key, value)| {
            index::filter_row(&key, value, is_owned).map(|value| (key, value))
        });
        Ok(EntityView { rows: rows.collect(), ..view })
    }

    fn indexes(
        &self,
        _: &dyn EntityBackend,
        kind: EntityKind,
    ) -> Result<Vec<EntityId>, EntityError> {
        Ok(self.current(kind).map(IndexId::entity_id).collect())
    }

    fn index_parts(
        &self,
        _: &dyn EntityBackend,
        index: &EntityId,
    ) -> Result<Vec<EntityId>, EntityError> {
        let IndexId { kind, shard, end_slot } = IndexId::parse(index).unwrap();
        let old_shards = INITIAL_SHARDS * end_slot.unwrap();
        let parts = self.current(kind).filter(|part| part.shard % old_shards == shard);
        Ok(parts.map(IndexId::entity_id).collect())
    }
}

/// Stores one record for each timestamp, from 20 authors. Returns the records, newest first.
async fn publish(node: &TestNode, times: std::ops::Range<u64>) -> Vec<Record> {
    let sign = |time| {
        let author = user_key((time % 20) as u8 + 1);
        draft(&author, time, b"x").sign(&author).unwrap()
    };
    let records: Vec<_> = times.rev().map(sign).collect();
    node.publish_all(&records).await;
    records
}

fn by_kind() -> [FilterElement; 1] {
    [FilterElement::Kinds(vec![Kind::MICROBLOG_ROOT])]
}

#[tokio::test]
async fn query_returns_each_record_once_if_shards_split_while_it_runs() {
    let (node, backend) = SplittingBackend::start_node().await;
    let (records, connection) = (publish(&node, 1..100).await, node.connect(None).await);
    // The query first reads one page from each shard, so these splits come after its first records.
    for (read, parts) in [(4, 2), (9, 4)] {
        backend.split_at_read(read);
        assert_eq!(query(&connection, 0, &by_kind()).await, (records.clone(), ResultCode::SUCCESS));
        assert_eq!(backend.parts(), parts);
    }
    backend.split_at_read(1);
    assert_eq!(get(&connection, &[records[7].id()]).await.0, records[7..8]);
    assert_eq!(backend.parts(), 8);
}

#[tokio::test]
async fn subscription_delivers_each_record_once_across_splits() {
    // Reads 1 to 3 start the subscription, and later reads return the stored records.
    for first_split in [2, 5] {
        let (node, backend) = SplittingBackend::start_node().await;
        let (stored, connection) = (publish(&node, 1..30).await, node.connect(None).await);
        backend.split_at_read(first_split);
        let (mut stream, backfill) = subscribe(&connection, &by_kind()).await;
        assert_eq!((backfill, backend.parts()), (stored, 2));
        for (times, read) in [(30..50, 2), (50..70, 0)] {
            backend.split_at_read(read);
            let new = publish(&node, times).await;
            let mut missing: BTreeSet<_> =
                new.iter().map(|record| record.bytes().clone()).collect();
            while !missing.is_empty() {
                match with_timeout(stream.recv()).await.unwrap() {
                    MosaicMessage::Record(QUERY_ID, bytes) => assert!(missing.remove(&bytes)),
                    other => panic!("{other:?}"),
                }
            }
        }
        assert_eq!(backend.parts(), 4);
    }
}

#[tokio::test]
async fn usage_report_counts_each_record_once_across_a_split() {
    let (node, backend) = SplittingBackend::start_node().await;
    publish(&node, 1..231).await;
    backend.split_at_read(4);
    let totals = crate::storage::scan(&node, "GET usage?").await;
    assert_eq!((totals.values().map(|(items, _)| items).sum::<u64>(), backend.parts()), (230, 2));
}
