//! Tests of secondary indexes and their feeds (ordered event logs).

use heliograph_cluster_api::{
    entities::{
        ChangeSet, EntityId, EntityKind, Transaction, TxnError,
        index::{IndexUpdate, MAX_FEED_ENTRIES, entity_id, feed, next_seq, shard},
    },
    model::EntityKey,
};
use heliograph_testkit::TestEntity;

#[test]
fn reading_trimmed_feed_position_returns_none() {
    let mut index = TestEntity::new(entity_id(EntityKind(7), 3));
    let update = IndexUpdate { feed_payloads: vec!["said".into()], ..IndexUpdate::default() };
    let mut first_after = |seq| {
        let rows = update.rows(&EntityKey::new("x").unwrap(), seq);
        assert!(index.apply(&ChangeSet { rows, ..ChangeSet::default() }));
        index.transact(|rows| feed(rows, 0, 1)).unwrap().0.map(|entries| entries[0].seq)
    };
    assert_eq!(first_after(0), Some(0));
    assert_eq!(first_after(MAX_FEED_ENTRIES - 1), Some(0));
    assert_eq!(first_after(MAX_FEED_ENTRIES), None);
}

#[test]
fn multiple_feed_entries_are_numbered_and_require_feature() {
    let mut entity = TestEntity::new(EntityId::new(EntityKind(7), "x").unwrap());
    let publish = |rows: &mut Transaction<'_>| -> Result<(), TxnError> {
        ["one", "two", "three"].into_iter().for_each(|item| rows.publish(item));
        Ok(())
    };
    let ((), change) = entity.transact(publish).unwrap();
    let mut index = TestEntity::new(entity_id(EntityKind(7), 3));
    let rows = change.index.rows(&EntityKey::new("x").unwrap(), 5);
    assert!(index.apply(&ChangeSet { rows, ..ChangeSet::default() }));
    let found = index.transact(|rows| feed(rows, 5, 9)).unwrap().0.unwrap();
    assert!(found.iter().map(|item| &item.payload).eq(["one", "two", "three"].iter()));
    assert_eq!(index.transact(next_seq).unwrap().0, 8);
}

#[test]
fn ordinary_entity_id_is_not_parsed_as_index() {
    assert_eq!(shard(&entity_id(EntityKind(7), 3)), Some(3));
    assert_eq!(shard(&EntityId::new(EntityKind(7), "7/3").unwrap()), None);
}
