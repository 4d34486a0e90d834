//! The number of each device's files.
//!
//! Each file reports its creation and deletion to its sender's usage entity. The cluster's storage
//! ledger counts the bytes.

use heliograph_cluster_api::entities::{
    EntityHandler, EntityMessage, HandlerError, OnDeletion, RowRange, Transaction, TxnError,
    impl_row,
};
use serde::{Deserialize, Serialize};

use super::rows::{FILE_USAGE_KIND, UsageUpdate};

/// Maximum number of stored files per sender.
pub(super) const MAX_FILES_PER_SENDER: u64 = 10_000;

/// Row key of the counter of stored files.
const COUNT_KEY: &str = "files";

/// Empty row that shows that a file is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Marker;
impl_row!(Marker, Client);

/// Returns the number of files that a device has stored.
pub(super) fn count_files(txn: &mut Transaction<'_>) -> Result<u64, TxnError> {
    Ok(u64::try_from(txn.get::<i64>(COUNT_KEY)?.unwrap_or_default()).unwrap_or_default())
}

/// Entity handler that updates a device's list when one of its files is created or deleted.
pub(crate) const FILE_USAGE_HANDLER: EntityHandler = EntityHandler {
    kind: FILE_USAGE_KIND,
    name: "quota counters",
    is_large: true,
    on_deletion: OnDeletion::DeleteRows,
    on_message,
};

fn on_message(txn: &mut Transaction<'_>, message: &EntityMessage) -> Result<(), HandlerError> {
    let UsageUpdate { is_deleted } = message.decode()?;
    let row_key = format!("f/{}", message.from.key.as_str());
    txn.prefetch([row_key.as_str(), COUNT_KEY].map(RowRange::single))?;
    if is_deleted != txn.get::<Marker>(&row_key)?.is_some() {
        return Ok(());
    }
    let count = count_files(txn)?.cast_signed();
    match is_deleted {
        true => txn.delete(row_key),
        false => txn.put(row_key, &Marker),
    }
    match count + if is_deleted { -1 } else { 1 } {
        ..=0 => txn.delete(COUNT_KEY),
        count => txn.put(COUNT_KEY, &count),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use heliograph_cluster_api::{
        entities::{Entities, EntityId, HandlerRegistry, encode},
        model::DeviceId,
    };
    use heliograph_testkit::{InMemoryEntities, TestEntity, secs};

    use super::*;
    use crate::files::rows;

    fn file(number: usize) -> EntityId {
        rows::file_entity(&format!("{number:032x}")).unwrap()
    }

    #[test]
    fn file_is_counted_once_until_deleted_and_leaves_no_row() {
        let mut usage = TestEntity::new(rows::usage_entity(&DeviceId::new("alice").unwrap()));
        let updates =
            [(1, false, 1), (1, false, 1), (2, false, 2), (1, true, 1), (1, true, 1), (2, true, 0)];
        for (number, is_deleted, count) in updates {
            let message = EntityMessage::new(file(number), encode(&UsageUpdate { is_deleted }));
            usage.transact(|txn| (FILE_USAGE_HANDLER.on_message)(txn, &message)).unwrap();
            assert_eq!(usage.transact(count_files).unwrap().0, count);
        }
        assert!(usage.is_empty());
    }

    #[tokio::test]
    async fn new_file_reads_same_number_of_rows_with_more_files() {
        let backend = std::sync::Arc::new(InMemoryEntities::new(HandlerRegistry::default()));
        let (entities, mut rows_read) = (Entities::new(backend.clone()), Vec::new());
        let usage = rows::usage_entity(&DeviceId::new("alice").unwrap());
        for number in 0..=100 {
            let message =
                EntityMessage::new(file(number), encode(&UsageUpdate { is_deleted: false }));
            let deadline = tokio::time::Instant::now() + secs(60);
            let delivery = entities.deliver_message(
                &usage,
                number as u64,
                &message,
                &FILE_USAGE_HANDLER,
                deadline,
            );
            delivery.await.unwrap();
            rows_read.push(backend.take_rows_read());
        }
        assert_eq!(rows_read[10], rows_read[100]);
    }
}
