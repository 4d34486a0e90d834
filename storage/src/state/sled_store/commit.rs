//! The sled store's commit protocol and crash recovery.
//!
//! A commit has these steps:
//!
//! 1. Write the new pages, change records and large values to value files, and sync them (see
//!    `page_writer`).
//! 2. Write the index changes and the resulting index digest to the journal, and sync it.
//! 3. Apply the index changes to sled, page by page.
//! 4. Flush sled, then call `sync_data()` on its file. sled's flush only calls `sync_file_range`,
//!    which persists neither the disk's write cache nor the file length.
//! 5. Load the new change records (see `change_buffer`).
//!
//! Compaction and re-encryption take the same steps, so the journal always describes the current
//! index.

use bytes::{Buf, Bytes, BytesMut};

use super::{
    SledStore,
    page_writer::{PageWriter, ValueLogWriters},
};
use crate::{
    Error,
    error::io_error,
    state::{
        digest::Digest,
        disk_file::DiskFile,
        journal::{Change, Journal, JournalEntry},
        keys::GroupMetaRow,
        store::StateStore,
        value_codec::encode_system_value,
        value_log::FileUsage,
    },
};

/// The sled key that stores the sequence number of the last commit that started. Each commit writes
/// this key before it changes any page in sled.
pub(crate) const COMMIT_STARTED_KEY: [u8; 5] = [0, 0, 0, 0, 1];
/// The sled key that stores how many bytes of each value file are still in use.
///
/// Recovery deletes this key when it completes an interrupted commit. The counts are then computed
/// again from the pages.
const USAGE_KEY: [u8; 5] = [0, 0, 0, 0, 3];
/// The sled key that marks a commit as finished. Each commit writes this key after all of its other
/// changes. The value holds the commit's sequence number and the checksum of all Raft groups'
/// metadata rows.
const COMMIT_FINISHED_KEY: [u8; 5] = [0, 0, 0, 0, 2];

/// The files and counters that the sled store needs to commit a batch. Only one commit at a time
/// can use them.
pub(crate) struct CommitState {
    pub(crate) journal: Journal,
    /// Handle to sled's database file, used to sync it explicitly.
    pub(crate) database: Box<dyn DiskFile>,
    /// Sequence number of the last commit whose changes are completely written to sled and synced.
    pub(crate) sequence: u64,
    /// Checksum of the metadata rows of all Raft groups, as of the last commit.
    pub(crate) groups_digest: Digest,
    /// Checksum of all page entries in sled, as of the last commit.
    pub(crate) index_digest: Digest,
    /// Progress of re-encrypting rows that use older keys.
    pub(crate) reencryption: ReencryptPass,
    pub(crate) files: ValueLogWriters,
}

/// Progress of one re-encryption pass over all rows.
#[derive(Debug, Default)]
pub(crate) struct ReencryptPass {
    /// Lower bound for the ids of the storage keys in use. No stored row is encrypted with a key
    /// that has a lower id.
    pub(super) min_key_id: u32,
    /// Threshold for the current re-encryption pass. A row is re-encrypted if the id of its storage
    /// key is lower than this value.
    pub(super) target_key_id: u32,
    /// Key of the last page of rows that re-encryption has examined. The next step continues after
    /// this page.
    pub(super) last_page_key: Option<Vec<u8>>,
}

impl SledStore {
    pub(crate) fn commit_batch(
        &self,
        writer: &mut CommitState,
        changes: &[Change],
    ) -> Result<(), Error> {
        // Hold the encryptor until the new pages are written to sled and synced. While the
        // encryptor exists, the storage key that encrypts these pages cannot be destroyed.
        let encryptor = self.keys.encryptor();
        let mut page_writer = PageWriter::new(self, &mut writer.files, &encryptor);
        page_writer.apply_changes(changes)?;
        let pages = page_writer.finish()?;
        let mut entry = self.next_entry(writer, pages);
        for (key, row) in changes.iter().filter(|(key, _)| GroupMetaRow::group(key).is_some()) {
            entry.groups_digest.update(key, self.get(key)?.as_ref(), row.as_ref());
        }
        self.commit_entry(writer, &entry)
    }

    /// Commits pages that contain the same rows as the pages that they replace.
    pub(crate) fn commit_pages(
        &self,
        writer: &mut CommitState,
        pages: Vec<Change>,
    ) -> Result<(), Error> {
        let entry = self.next_entry(writer, pages);
        self.commit_entry(writer, &entry)
    }

    /// Returns the journal entry for a commit that applies `pages` to the index.
    fn next_entry(&self, writer: &CommitState, pages: Vec<Change>) -> JournalEntry {
        JournalEntry {
            sequence: writer.sequence + 1,
            groups_digest: writer.groups_digest,
            index_digest: self.index().digest_after(writer.index_digest, &pages),
            changes: pages,
        }
    }

    fn commit_entry(&self, writer: &mut CommitState, entry: &JournalEntry) -> Result<(), Error> {
        let first_record = self.directory().next_record();
        writer.journal.write(entry)?;
        self.apply_to_index(writer, entry)?;
        self.load_change_records(first_record)
    }

    /// Writes the changed pages of one commit to sled, and syncs sled.
    ///
    /// Writes a start marker before the pages and a finish marker after them. A crash loses only
    /// sled's most recent writes. If recovery finds a start marker without a finish marker, the
    /// commit was therefore only partly applied.
    fn apply_to_index(&self, writer: &mut CommitState, entry: &JournalEntry) -> Result<(), Error> {
        self.put_system(&COMMIT_STARTED_KEY, &entry.sequence.to_be_bytes())?;
        self.with_index(|db| {
            entry.changes.iter().try_for_each(|(key, page)| db.set_page(key, page.as_deref()))
        })?;
        if let Some(usage) = &writer.files.usage {
            self.put_system(&USAGE_KEY, &usage.encode())?;
        }
        let mut marker = BytesMut::from(&entry.sequence.to_be_bytes()[..]);
        entry.groups_digest.encode(&mut marker);
        self.put_system(&COMMIT_FINISHED_KEY, &marker)?;
        self.with_index(|db| db.flush())?;
        writer.database.sync_data().map_err(|error| io_error("fdatasync", &self.path, error))?;
        (writer.sequence, writer.groups_digest) = (entry.sequence, entry.groups_digest);
        // Only recovery applies an entry without a digest, and startup then computes the digest.
        writer.index_digest = entry.index_digest;
        Ok(())
    }

    /// Loads from sled how many bytes of each value file are still in use. Returns `None` if these
    /// counts are missing and must be recomputed.
    fn load_usage(&self) -> Result<Option<FileUsage>, Error> {
        let Some(stored) = self.get_system(&USAGE_KEY)? else {
            // sled has no saved byte counts for the value files. If no value files exist, return
            // empty counts. Otherwise return `None`, so that the counts are recomputed.
            return Ok(self.value_log.is_empty().then(FileUsage::default));
        };
        let usage = FileUsage::decode(&stored).ok_or_else(|| {
            self.corruption_error("the stored counts of used bytes per value file are malformed")
        })?;
        if !usage.files().all(|file_id| self.value_log.contains_file(file_id)) {
            return Err(self.corruption_error("a value file is missing"));
        }
        Ok(Some(usage))
    }

    /// Returns the store's own metadata value at `key`, such as the format version. These values
    /// are never encrypted.
    pub(crate) fn get_system(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let Some(stored) = self.with_index(|db| db.system(key))? else { return Ok(None) };
        self.decode_value(key, &stored, &self.keys.view()).map(Some)
    }

    pub(crate) fn put_system(&self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        self.with_index(|db| db.set_system(key, Some(&encode_system_value(key, value))))
    }

    /// Recovers the store at startup. If a crash interrupted the last commit, applies its batch
    /// again from the checkpoint journal. Also checks that sled contains all committed batches.
    ///
    /// Returns the digest that the index must now have, or `None` if the journal lacks it.
    pub(crate) fn recover(&self, entry: Option<JournalEntry>) -> Result<Option<Digest>, Error> {
        let started_sequence = self.started_sequence()?;
        let (finished_sequence, groups_digest) = self.finished_commit()?;
        let mut writer = self.writer.lock();
        let writer = &mut *writer;
        (writer.sequence, writer.groups_digest) = (finished_sequence, groups_digest);
        match entry {
            Some(entry) if entry.sequence == finished_sequence + 1 => {
                // Delete the saved counts of how many bytes of each value file are in use. The
                // crash may have interrupted the batch halfway, so these counts may be wrong.
                self.with_index(|db| db.set_system(&USAGE_KEY, None))?;
                self.apply_to_index(writer, &entry)?;
                Ok(Some(entry.index_digest))
            }
            Some(entry) if entry.sequence > finished_sequence => Err(self
                .corruption_error("the state database has lost rows that were already committed")),
            _ if started_sequence != finished_sequence => Err(self.corruption_error(
                "a commit is only partly applied and cannot be completed, because it is missing \
                 from the checkpoint journal",
            )),
            entry => {
                writer.files.usage = self.load_usage()?;
                let entry = entry.filter(|entry| entry.sequence == finished_sequence);
                Ok(entry.map(|entry| entry.index_digest))
            }
        }
    }

    fn started_sequence(&self) -> Result<u64, Error> {
        let Some(row) = self.get_system(&COMMIT_STARTED_KEY)? else { return Ok(0) };
        let bytes = row[..].try_into().map_err(|_| {
            self.corruption_error(
                "the marker that records the start of the last commit has an invalid length",
            )
        })?;
        Ok(u64::from_be_bytes(bytes))
    }

    fn finished_commit(&self) -> Result<(u64, Digest), Error> {
        let Some(mut row) = self.get_system(&COMMIT_FINISHED_KEY)? else {
            return Ok((0, Digest::default()));
        };
        if row.len() != 8 + Digest::BYTES {
            return Err(self.corruption_error(
                "the marker that records the end of the last commit has an invalid length",
            ));
        }
        let sequence = row.get_u64();
        Ok((sequence, Digest::decode(&mut row)))
    }
}

#[cfg(test)]
mod test_hooks {
    use super::*;

    impl SledStore {
        /// Writes the pages and large values for `changes` to their files. Returns the updates that
        /// sled needs in order to point to the new pages, but does not commit these updates.
        pub(crate) fn build_pages(&self, changes: &[Change]) -> Vec<Change> {
            let mut writer = self.writer.lock();
            let encryptor = self.keys.encryptor();
            let mut page_writer = PageWriter::new(self, &mut writer.files, &encryptor);
            page_writer.apply_changes(changes).unwrap();
            page_writer.finish().unwrap()
        }

        /// Runs a commit of `changes` up to and including the journal write, and returns its entry.
        pub(crate) fn write_journal_only(&self, changes: &[Change]) -> JournalEntry {
            let pages = self.build_pages(changes);
            let mut writer = self.writer.lock();
            let entry = self.next_entry(&writer, pages);
            writer.journal.write(&entry).unwrap();
            entry
        }

        /// Changes a row without updating the checksums over all rows. Tests use this to simulate an
        /// outdated page on disk.
        pub(crate) fn overwrite(&self, key: &[u8], value: Option<&[u8]>) {
            let value = value.map(Bytes::copy_from_slice);
            let pages = self.build_pages(&[(Bytes::copy_from_slice(key), value)]);
            self.commit_pages(&mut self.writer.lock(), pages).unwrap();
        }
    }
}
