//! Remembers recently deleted blobs, so that a late chunk does not stay on disk.
//!
//! An upload continues once a majority has stored a chunk. A slower replica can therefore receive
//! the chunk after the upload was aborted, or after its message was acknowledged. No quota counts
//! such a chunk, and garbage collection would delete it only after the upload's deadline.

use std::collections::VecDeque;

use heliograph_storage::{self as storage, BlobId, BlobStore, GroupId};
use parking_lot::Mutex;

use crate::telemetry::metrics;

/// Number of blobs to remember. This covers several seconds of uploads, and searching the list
/// takes far less time than syncing a chunk.
const MAX_BLOBS: usize = 8_192;

/// The blobs that this node has deleted most recently.
#[derive(Default)]
pub(super) struct DeletedBlobs(Mutex<VecDeque<(GroupId, BlobId)>>);

impl DeletedBlobs {
    /// Records a deletion. Call this before deleting the blob's files.
    pub(super) fn insert(&self, group: GroupId, blob: BlobId) {
        let mut blobs = self.0.lock();
        blobs.truncate(MAX_BLOBS - 1);
        blobs.push_front((group, blob));
    }

    /// Allows the chunks of a blob to be written again.
    pub(super) fn forget(&self, group: GroupId, blob: BlobId) {
        self.0.lock().retain(|deleted| *deleted != (group, blob));
    }

    /// Writes a chunk. Removes it and returns `false` if its blob was deleted before or during the
    /// write.
    pub(super) fn put_unless_deleted(
        &self,
        store: &dyn BlobStore,
        (group, blob, index): (GroupId, BlobId, u32),
        chunk: &[u8],
    ) -> Result<bool, storage::Error> {
        store.put(group, blob, index, chunk)?;
        metrics::SERVED_BYTES.increment(chunk.len() as u64);
        let is_deleted = self.0.lock().contains(&(group, blob));
        if is_deleted {
            store.remove(group, blob, index);
        }
        Ok(!is_deleted)
    }
}
