//! An in-memory fake of the storage ledger. It counts only entity rows and their blobs.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use heliograph_cluster_api::{
    entities::{ChangeSet, Deletion, EntityId, MAX_OWNED_ROWS, OwnedRows},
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
                // The uploader of a blob continues to pay for its row.
                (_, Some(owner), None) if charges.get(&row).is_none_or(|old| old.1 == 0) => {
                    _ = charges.insert(row, (owner, 0))
                }
                _ => {}
            }
        }
    }

    pub(crate) fn find(&self, deletion: &Deletion) -> Vec<OwnedRows> {
        let mut found: Vec<OwnedRows> = Vec::new();
        let charges = self.0.lock();
        for ((entity, key), (_, bytes)) in charges.iter().filter(|(_, it)| deletion.selects(it.0)) {
            let row = (key.clone(), 1 + bytes);
            match found.last_mut() {
                Some(last) if last.entity == *entity && last.rows.len() < MAX_OWNED_ROWS => {
                    last.rows.push(row)
                }
                _ => found.push(OwnedRows {
                    entity: entity.clone(),
                    rows: vec![row],
                    requests: Vec::new(),
                }),
            }
        }
        found
    }

    pub(crate) fn owners(&self) -> Vec<StorageOwner> {
        self.0.lock().values().map(|(owner, _)| *owner).collect()
    }

    pub(crate) fn file_bytes(&self, is_counted: impl Fn(&StorageOwner) -> bool) -> u64 {
        self.0.lock().values().filter(|(owner, _)| is_counted(owner)).map(|(_, bytes)| bytes).sum()
    }
}
