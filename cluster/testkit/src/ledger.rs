//! An in-memory fake of the storage ledger. It counts only entity rows and their blobs.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use heliograph_cluster_api::{
    entities::{ChangeSet, EntityId},
    storage::StorageOwner,
};
use parking_lot::Mutex;

/// The owner and the blob size of each row.
type Charges = BTreeMap<(EntityId, Bytes), (StorageOwner, u64)>;

/// The charges of all entity rows. Clones share the same state.
#[derive(Clone, Default)]
pub(crate) struct Ledger(Arc<Mutex<Charges>>);

impl Ledger {
    pub(crate) fn record(&self, entity: &EntityId, change: &ChangeSet) {
        let mut charges = self.0.lock();
        for (key, value) in &change.rows {
            let row = (entity.clone(), key.clone());
            let blob = change.blobs.iter().find(|(other, _)| other == key);
            match (value, change.row_owners.get(key).copied().or(change.owner), blob) {
                (None, ..) => _ = charges.remove(&row),
                (_, Some(owner), Some((_, new))) => {
                    _ = charges.insert(row, (owner, new.blob.bytes))
                }
                (_, Some(owner), None) => _ = charges.entry(row).or_insert((owner, 0)),
                (_, None, _) => {}
            }
        }
    }

    pub(crate) fn owners(&self) -> Vec<StorageOwner> {
        self.0.lock().values().map(|(owner, _)| *owner).collect()
    }

    pub(crate) fn file_bytes(&self, is_counted: impl Fn(&StorageOwner) -> bool) -> u64 {
        self.0.lock().values().filter(|(owner, _)| is_counted(owner)).map(|(_, bytes)| bytes).sum()
    }
}
