//! What sled holds: where each page of rows stands, and a few values of the store's own.
//!
//! A leaf of sled holds up to 16 entries and is written anew after ten changes of any of them, and its
//! cleaner moves each now and then. So sled has an entry for each hundred rows or so, and what is
//! large stands in files (the ADRs 8, 10 and 11 have the figures).
//!
//! The owner's writes come one after the other; reads may meet any state between two of them.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
};

use super::{config::SledConfig, open::catch_sled_panic};
use crate::Error;

/// sled's segment. It writes what exceeds a quarter of one to a file of its own, which it does not
/// sync; 16 of the largest entries are far below that.
pub(crate) const SEGMENT_BYTES: usize = 8 * 1024 * 1024;

/// The tree of pages. The store's own values are in sled's first.
const PAGES_TREE: &[u8] = b"pages";

/// How often a commit asks for freeing: the first three let what it replaced itself grow old enough,
/// and each frees 8 bags of up to 64 things.
const EPOCH_FLUSH_ROUNDS: usize = 16;

/// A page's key, at or below those of its rows, and what stands there: the page as it is stored, or
/// where it stands.
pub(crate) type IndexEntry = (sled::IVec, sled::IVec);

/// See the module.
pub(crate) struct PageIndex {
    system: sled::Db,
    pages: sled::Tree,
}

impl PageIndex {
    /// Opens sled in `dir`.
    pub(crate) fn open(dir: &Path, config: &SledConfig) -> Result<Self, Error> {
        let flush_interval_ms =
            u64::try_from(config.flush_interval.as_millis()).unwrap_or(u64::MAX);
        let config = sled::Config::new()
            .path(dir)
            .segment_size(SEGMENT_BYTES)
            .cache_capacity(config.cache_bytes)
            .use_compression(false)
            .flush_every_ms(Some(flush_interval_ms));
        catch_sled_panic(|| {
            let system = config.open()?;
            let pages = system.open_tree(PAGES_TREE)?;
            Ok(Self { system, pages })
        })
    }

    /// A value of the store's own.
    pub(crate) fn system(&self, key: &[u8]) -> sled::Result<Option<sled::IVec>> {
        self.system.get(key)
    }

    /// Sets or removes a value of the store's own.
    pub(crate) fn set_system(&self, key: &[u8], stored: Option<&[u8]>) -> sled::Result<()> {
        match stored {
            Some(stored) => self.system.insert(key, stored),
            None => self.system.remove(key),
        }
        .map(drop)
    }

    /// The page that has the row at `key`, if any has.
    pub(crate) fn page_at(&self, key: &[u8]) -> sled::Result<Option<IndexEntry>> {
        self.pages.range(..=key).next_back().transpose()
    }

    /// The page after the one at `key`; the first for `None`.
    pub(crate) fn page_after(&self, key: Option<&[u8]>) -> sled::Result<Option<IndexEntry>> {
        match key {
            Some(key) => self.pages.get_gt(key),
            None => self.pages.first(),
        }
    }

    /// Sets or removes a page.
    pub(crate) fn set_page(&self, key: &[u8], stored: Option<&[u8]>) -> sled::Result<()> {
        match stored {
            Some(stored) => self.pages.insert(key, stored),
            None => self.pages.remove(key),
        }
        .map(drop)
    }

    /// Whether there is nothing.
    pub(crate) fn is_empty(&self) -> bool {
        self.system.is_empty() && self.pages.is_empty()
    }

    /// Hands everything to the operating system.
    pub(crate) fn flush(&self) -> sled::Result<()> {
        self.system.flush()?;
        reclaim_epoch_garbage();
        Ok(())
    }

    /// What it takes on disk.
    pub(crate) fn disk_bytes(&self) -> sled::Result<u64> {
        self.system.size_on_disk()
    }
}

/// sled panics when its last sync fails while it is dropped; what counts is synced already.
pub(crate) fn close_index(db: Option<PageIndex>) {
    if catch_unwind(AssertUnwindSafe(|| drop(db))).is_err() {
        tracing::error!("state database panicked while it was closed");
    }
}

/// Frees what writes have replaced. sled leaves that to `crossbeam-epoch`, which looks only now and
/// then while somebody reads or writes: after a commit several buffers of [`SEGMENT_BYTES`] would
/// wait for the next one. What another thread still looks at stays until then.
fn reclaim_epoch_garbage() {
    for _ in 0..EPOCH_FLUSH_ROUNDS {
        sled::pin().flush();
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::{
            Arc,
            atomic::{AtomicBool, Ordering},
        },
        thread,
    };

    use super::*;

    /// Looks until what other tests' threads have pinned is old: each is done within milliseconds.
    const MAX_ATTEMPTS: usize = 10_000;

    #[test]
    fn flush_reclaims_deferred_epoch_garbage() {
        let dir = tempfile::tempdir().unwrap();
        let db = PageIndex::open(dir.path(), &SledConfig::default()).unwrap();
        let is_freed = Arc::new(AtomicBool::new(false));
        let freed = Arc::clone(&is_freed);
        // As a buffer that was written; it stays with this thread until that has 64 of them, or asks.
        sled::pin().defer(move || freed.store(true, Ordering::SeqCst));
        assert!(!is_freed.load(Ordering::SeqCst));
        let attempts = (0..MAX_ATTEMPTS).take_while(|_| {
            db.flush().unwrap();
            thread::yield_now();
            !is_freed.load(Ordering::SeqCst)
        });
        assert!(attempts.count() < MAX_ATTEMPTS, "it waits for more to be replaced");
    }
}
