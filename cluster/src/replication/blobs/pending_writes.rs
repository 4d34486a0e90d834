//! Tracks the chunks that this node has received but has not yet written to disk.
//!
//! An upload continues as soon as a majority has stored a chunk, so another replica may be
//! still writing the chunk when it is asked for it. That replica must wait for its write. If it
//! fetched the chunk instead, it would receive and write the chunk twice.

use std::collections::BTreeMap;

use heliograph_storage::BlobId;
use tokio::sync::watch;

/// The number of unfinished chunk writes of each blob. The limits on uploads and on calls from
/// peers bound the number of entries.
#[derive(Default)]
pub(super) struct PendingWrites(watch::Sender<BTreeMap<BlobId, usize>>);

/// An unfinished chunk write. The write ends when this value is dropped.
pub(super) struct PendingWrite {
    counts: watch::Sender<BTreeMap<BlobId, usize>>,
    blob: BlobId,
}

impl PendingWrites {
    /// Records the start of a write of one chunk of `blob`.
    pub(super) fn start(&self, blob: BlobId) -> PendingWrite {
        self.0.send_modify(|counts| *counts.entry(blob).or_default() += 1);
        PendingWrite { counts: self.0.clone(), blob }
    }

    /// Waits until all writes of `blob` have succeeded or failed.
    pub(super) async fn wait_for(&self, blob: BlobId) {
        let mut counts = self.0.subscribe();
        // The wait cannot fail, because `self` keeps the channel open.
        let _ = counts.wait_for(|counts| !counts.contains_key(&blob)).await;
    }
}

impl Drop for PendingWrite {
    fn drop(&mut self) {
        self.counts.send_modify(|counts| {
            if let Some(count) = counts.remove(&self.blob).filter(|count| *count > 1) {
                counts.insert(self.blob, count - 1);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn wait_ends_after_last_write_of_same_blob() {
        let (writes, blob) = (PendingWrites::default(), BlobId([1; 16]));
        let (first, second) = (writes.start(blob), writes.start(blob));
        let _other_blob = writes.start(BlobId([2; 16]));
        let mut wait = pin!(writes.wait_for(blob));
        drop(first);
        assert!(wait.as_mut().now_or_never().is_none());
        drop(second);
        assert!(wait.now_or_never().is_some());
    }
}
