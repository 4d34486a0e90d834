//! The sled index, which maps keys to pages of rows and holds a few system values.
//!
//! A sled leaf holds up to 16 entries. It is rewritten after 10 changes and is also moved by sled's
//! cleaner. To limit this write amplification, sled has only one entry per page of about 100 rows,
//! and large data goes to value files. `docs/design/storage.md#the-state-store` explains the
//! design.
//!
//! sled makes the index durable, and reads use a copy of it in memory (see `directory`).
//!
//! Writes are serialized. A concurrent read may see the state between any two writes.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
};

use parking_lot::RwLock;

use super::{config::SledConfig, directory::Directory, open::catch_sled_panic};
use crate::{
    Error,
    state::{digest::Digest, journal::Change},
};

/// Size in bytes of one segment of sled's database file.
///
/// If a tree node is larger than 25% of a segment, sled writes the node to a separate file and does
/// not sync that file. This size prevents that, because even a leaf with 16 entries of the maximum
/// size is far smaller.
pub(crate) const SEGMENT_BYTES: usize = 8 * 1024 * 1024;

/// Name of the sled tree that indexes pages. System values are in sled's default tree.
const PAGES_TREE: &[u8] = b"pages";

/// Number of times that each commit runs the garbage collector of `crossbeam-epoch`, which frees
/// memory that sled no longer needs.
///
/// Several runs are needed for two reasons. The memory that a commit releases can be freed only
/// after the first three runs, and each run frees at most 8 batches of 64 objects.
const EPOCH_FLUSH_ROUNDS: usize = 16;

/// The two sled trees of the state store. One maps keys to pages of rows, and the other holds the
/// store's own metadata.
pub(crate) struct PageIndex {
    system: sled::Db,
    pages: sled::Tree,
    /// The contents of `pages`.
    pub(crate) directory: RwLock<Directory>,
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
            let mut directory = Directory::default();
            for entry in &pages {
                let (key, stored) = entry?;
                directory.set(&key, Some(&stored));
            }
            Ok(Self { system, pages, directory: RwLock::new(directory) })
        })
    }

    /// Returns the store's own metadata value at `key`, without verifying or decoding it.
    pub(crate) fn system(&self, key: &[u8]) -> sled::Result<Option<sled::IVec>> {
        self.system.get(key)
    }

    /// Sets the store's own metadata value at `key` to the already encoded bytes `stored`. `None`
    /// removes the value.
    pub(crate) fn set_system(&self, key: &[u8], stored: Option<&[u8]>) -> sled::Result<()> {
        match stored {
            Some(stored) => self.system.insert(key, stored),
            None => self.system.remove(key),
        }
        .map(drop)
    }

    /// Returns the entry of the page after the one at `key`, or of the first page.
    #[cfg(test)]
    pub(crate) fn page_after(
        &self,
        key: Option<&[u8]>,
    ) -> sled::Result<Option<super::directory::IndexEntry>> {
        Ok(self.directory.read().page_after(key).map(|page| page.entry))
    }

    /// Stores `stored`, an encoded page of rows or a pointer to a page or a change record, under
    /// `key`. `None` removes the entry.
    pub(crate) fn set_page(&self, key: &[u8], stored: Option<&[u8]>) -> sled::Result<()> {
        match stored {
            Some(stored) => self.pages.insert(key, stored),
            None => self.pages.remove(key),
        }?;
        self.directory.write().set(key, stored);
        Ok(())
    }

    /// Returns the digest of all entries. Does not read the value files.
    pub(crate) fn digest(&self) -> Digest {
        let (directory, mut digest) = (self.directory.read(), Digest::default());
        directory.pages().for_each(|(key, stored)| digest.add(key, stored));
        directory.records_from(0).for_each(|(_, (key, stored))| digest.add(&key, &stored));
        digest
    }

    /// Returns the digest that the entries will have after `changes`, given their current `digest`.
    /// Each key may occur only once in `changes`.
    pub(crate) fn digest_after(&self, mut digest: Digest, changes: &[Change]) -> Digest {
        let directory = self.directory.read();
        for (key, stored) in changes {
            if let Some(old) = directory.get(key) {
                digest.remove(key, old);
            }
            if let Some(stored) = stored {
                digest.add(key, stored);
            }
        }
        digest
    }

    /// Returns `true` if sled holds neither pages of rows nor any of the store's own metadata.
    pub(crate) fn is_empty(&self) -> bool {
        self.system.is_empty() && self.pages.is_empty()
    }

    /// Flushes sled's buffers to the operating system. This does not make them durable.
    pub(crate) fn flush(&self) -> sled::Result<()> {
        self.system.flush()?;
        reclaim_epoch_garbage();
        Ok(())
    }

    /// Returns sled's disk usage in bytes.
    pub(crate) fn disk_bytes(&self) -> sled::Result<u64> {
        self.system.size_on_disk()
    }
}

/// Closes sled, catching the panic that it raises if its final sync fails. All committed data is
/// already synced.
pub(crate) fn close_index(db: Option<PageIndex>) {
    if catch_unwind(AssertUnwindSafe(|| drop(db))).is_err() {
        tracing::error!("state database panicked while closing");
    }
}

/// Frees memory that sled no longer needs after a write.
///
/// sled frees memory through `crossbeam-epoch`, which collects garbage only occasionally during
/// reads and writes. Without this call, several buffers of [`SEGMENT_BYTES`] would stay allocated
/// until the next commit. Memory that another thread may still be reading is freed later.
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

    /// Maximum number of times that the test flushes sled while it waits for the memory to be
    /// freed. Many attempts may be needed, because threads of other tests can delay garbage
    /// collection in `crossbeam-epoch` for a few milliseconds.
    const MAX_ATTEMPTS: usize = 10_000;

    #[test]
    fn flush_reclaims_deferred_epoch_garbage() {
        let dir = tempfile::tempdir().unwrap();
        let db = PageIndex::open(dir.path(), &SledConfig::default()).unwrap();
        let is_freed = Arc::new(AtomicBool::new(false));
        let freed = Arc::clone(&is_freed);
        // Register a deferred callback with `crossbeam-epoch`, as sled does to free an old buffer.
        // The callback stays in a thread-local list, and cannot run until that list has 64 objects
        // or is flushed.
        sled::pin().defer(move || freed.store(true, Ordering::SeqCst));
        assert!(!is_freed.load(Ordering::SeqCst));
        let attempts = (0..MAX_ATTEMPTS).take_while(|_| {
            db.flush().unwrap();
            thread::yield_now();
            !is_freed.load(Ordering::SeqCst)
        });
        assert!(attempts.count() < MAX_ATTEMPTS, "flush should free deferred garbage");
    }
}
