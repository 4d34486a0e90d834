//! The list of each device's files, from which a ban deletes them.
//!
//! Each file reports its creation and deletion to its sender's usage entity. The cluster's storage
//! ledger counts the bytes.

use heliograph_cluster_api::entities::{
    EntityHandler, EntityId, EntityKind, EntityMessage, HandlerError, Row, RowPolicy, RowRange,
    Transaction, TxnError,
};
use serde::{Deserialize, Serialize};

use super::rows::{self, FILE_USAGE_KIND, FileExpired, UsageUpdate};

/// Maximum number of stored files per sender.
pub(super) const MAX_FILES_PER_SENDER: u64 = 10_000;
/// Maximum number of files that one transaction deletes when their sender is banned. For each file,
/// the transaction sends one internal message and deletes one row.
pub(super) const DROP_BATCH_SIZE: usize = 400;

/// Row key of the counter of stored files.
const COUNT_KEY: &str = "files";
/// Row key of the marker that is present while the device is banned.
const BANNED_KEY: &str = "banned";
/// Key range of the file rows, which are keyed by file id. In ASCII, '0' is the character after
/// '/'.
const FILE_RANGE: [&str; 2] = ["f/", "f0"];

/// Empty row whose presence acts as a flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Marker;
impl Row for Marker {
    const POLICY: RowPolicy = RowPolicy::Client;
}

/// Returns the number of files that a device has stored.
pub(super) fn count_files(txn: &mut Transaction<'_>) -> Result<u64, TxnError> {
    Ok(u64::try_from(txn.get::<i64>(COUNT_KEY)?.unwrap_or_default()).unwrap_or_default())
}

/// Sets or clears the device's ban flag. Setting the flag also deletes one batch of the device's
/// files. Returns the number of deleted files. To delete all files, repeat the call until none are
/// left.
pub(super) fn set_banned(txn: &mut Transaction<'_>, is_banned: bool) -> Result<usize, TxnError> {
    if !is_banned {
        txn.delete(BANNED_KEY);
        return Ok(0);
    }
    txn.put(BANNED_KEY, &Marker);
    let files = txn.scan::<Marker>(FILE_RANGE[0], FILE_RANGE[1], DROP_BATCH_SIZE)?;
    for (row_key, Marker) in &files {
        let id =
            row_key.strip_prefix(FILE_RANGE[0].as_bytes()).and_then(|id| str::from_utf8(id).ok());
        txn.send_to_entity(
            &id.and_then(rows::file_entity).ok_or(TxnError::Malformed)?,
            &FileExpired,
        );
        txn.delete(row_key);
    }
    txn.increment(COUNT_KEY, -(files.len() as i64), i64::MIN..=i64::MAX);
    Ok(files.len())
}

fn file_key(file: &EntityId) -> String {
    format!("{}{}", FILE_RANGE[0], file.key.as_str())
}

/// Entity handler that updates a device's list when one of its files is created or deleted.
pub(crate) struct FileUsageHandler;

impl EntityHandler for FileUsageHandler {
    fn kind(&self) -> EntityKind {
        FILE_USAGE_KIND
    }

    fn is_large(&self) -> bool {
        true
    }

    fn on_message(
        &self,
        txn: &mut Transaction<'_>,
        message: &EntityMessage,
    ) -> Result<(), HandlerError> {
        let UsageUpdate { is_deleted } = message.decode()?;
        let row_key = file_key(&message.from);
        txn.prefetch([row_key.as_str(), BANNED_KEY].map(RowRange::single))?;
        let is_tracked = txn.get::<Marker>(&row_key)?.is_some();
        if is_deleted && is_tracked {
            txn.delete(&row_key);
            txn.increment(COUNT_KEY, -1, i64::MIN..=i64::MAX);
        }
        if is_deleted {
            return Ok(());
        }
        if txn.get::<Marker>(BANNED_KEY)?.is_some() {
            // The sender was banned while this file was being uploaded, so delete the file now.
            txn.send_to_entity(&message.from, &FileExpired);
        } else if !is_tracked {
            txn.put(row_key, &Marker);
            txn.increment(COUNT_KEY, 1, i64::MIN..=i64::MAX);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use heliograph_cluster_api::{
        entities::{ChangeSet, Entities, HandlerRegistry, OutboxMessage, encode},
        model::DeviceId,
    };
    use heliograph_testkit::{InMemoryEntities, TestEntity, secs};

    use super::*;

    fn file(number: usize) -> EntityId {
        rows::file_entity(&format!("{number:032x}")).unwrap()
    }

    fn usage_entity() -> TestEntity {
        TestEntity::new(rows::usage_entity(&DeviceId::new("alice").unwrap()))
    }

    fn report_usage(usage: &mut TestEntity, number: usize, is_deleted: bool) -> Vec<EntityId> {
        let message = EntityMessage::new(file(number), encode(&UsageUpdate { is_deleted }));
        dropped_files(&usage.transact(|txn| FileUsageHandler.on_message(txn, &message)).unwrap().1)
    }

    fn dropped_files(change: &ChangeSet) -> Vec<EntityId> {
        let messages = change.outbox.iter().map(|message| match message {
            OutboxMessage::Entity(to, body) if *body == encode(&FileExpired) => to.clone(),
            other => panic!("{other:?}"),
        });
        messages.collect()
    }

    #[test]
    fn file_is_counted_once_until_deleted() {
        let mut usage = usage_entity();
        for number in [1, 1, 2] {
            assert_eq!(report_usage(&mut usage, number, false), []);
        }
        assert_eq!(usage.transact(count_files).unwrap().0, 2);
        report_usage(&mut usage, 1, false);
        report_usage(&mut usage, 1, true);
        assert_eq!(usage.transact(count_files).unwrap().0, 1);
        report_usage(&mut usage, 1, true);
        assert_eq!(usage.transact(count_files).unwrap().0, 1);
    }

    #[test]
    fn ban_drops_existing_and_in_flight_files() {
        let mut usage = usage_entity();
        let total = DROP_BATCH_SIZE + 1;
        for number in 0..total {
            report_usage(&mut usage, number, false);
        }
        let (count, change) = usage.transact(|txn| set_banned(txn, true)).unwrap();
        assert_eq!((count, dropped_files(&change).len()), (DROP_BATCH_SIZE, DROP_BATCH_SIZE));
        let (count, change) = usage.transact(|txn| set_banned(txn, true)).unwrap();
        assert_eq!((count, dropped_files(&change)), (1, vec![file(total - 1)]));
        assert_eq!(usage.transact(|txn| set_banned(txn, true)).unwrap().0, 0);
        assert_eq!(
            report_usage(&mut usage, total, false),
            [file(total)],
            "a file uploaded during the ban should be deleted"
        );
        for number in 0..=total {
            report_usage(&mut usage, number, true);
        }
        assert_eq!(usage.transact(count_files).unwrap().0, 0);
        usage.transact(|txn| set_banned(txn, false)).unwrap();
        assert_eq!(report_usage(&mut usage, 7, false), []);
        assert_eq!(usage.transact(count_files).unwrap().0, 1);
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
                &FileUsageHandler,
                deadline,
            );
            delivery.await.unwrap();
            rows_read.push(backend.take_rows_read());
        }
        assert_eq!(rows_read[10], rows_read[100]);
    }
}
