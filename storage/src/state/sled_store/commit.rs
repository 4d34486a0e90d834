//! The sled store's commit protocol and crash recovery.
//!
//! A commit has these steps:
//!
//! 1. Write the new pages and large values to value files, and sync them (see `page_writer`).
//! 2. Write the index changes to the checkpoint journal, and sync it.
//! 3. Apply the index changes to sled, page by page.
//! 4. Flush sled, then call `sync_data()` on its file. sled's flush only calls `sync_file_range`,
//!    which persists neither the disk's write cache nor the file length.

use bytes::{Buf, Bytes, BytesMut};

use super::{
    SledStore,
    page_writer::{PageWriter, ValueLogWriters},
};
use crate::{
    Error,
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

/// System key for the sequence number of the last commit that started. Each commit writes it first.
pub(crate) const COMMIT_STARTED_KEY: [u8; 5] = [0, 0, 0, 0, 1];
/// System key for the live bytes of each value file. It is deleted while unjournaled changes are
/// applied.
const USAGE_KEY: [u8; 5] = [0, 0, 0, 0, 3];
/// System key for the last finished commit's sequence number and group metadata digest. Each commit
/// writes it last.
const COMMIT_FINISHED_KEY: [u8; 5] = [0, 0, 0, 0, 2];

/// The sled store's write state, which one commit uses at a time.
pub(crate) struct CommitState {
    pub(crate) journal: Journal,
    /// Handle to sled's database file, used to sync it explicitly.
    pub(crate) database: Box<dyn DiskFile>,
    /// Sequence number of the last batch that is fully applied to sled and synced.
    pub(crate) sequence: u64,
    /// Digest of all group metadata rows as of the last commit.
    pub(crate) groups_digest: Digest,
    /// End of sled's log at the last sync, as a log sequence number.
    pub(crate) log_end: u64,
    /// Log sequence number at which sled would start replaying after a restart.
    pub(crate) replay_start: u64,
    /// Progress of re-encrypting rows that use older keys.
    pub(crate) reencryption: ReencryptPass,
    pub(crate) files: ValueLogWriters,
}

/// Progress of one re-encryption pass over all rows.
#[derive(Debug, Default)]
pub(crate) struct ReencryptPass {
    /// Every row is known to use this key or a newer one.
    pub(super) min_key_id: u32,
    /// The current pass re-encrypts rows that use a key older than this.
    pub(super) target_key_id: u32,
    /// Key of the last page that the pass examined.
    pub(super) last_page_key: Option<Vec<u8>>,
}

impl SledStore {
    pub(crate) fn commit_batch(
        &self,
        writer: &mut CommitState,
        changes: &[Change],
    ) -> Result<(), Error> {
        let sequence = writer.sequence + 1;
        // Hold the encryptor until the pages are in sled and synced, so that their key is not
        // destroyed.
        let encryptor = self.keys.encryptor();
        let mut page_writer = PageWriter::new(self, &mut writer.files, &encryptor);
        page_writer.apply_changes(changes)?;
        let pages = page_writer.finish()?;
        let mut groups_digest = writer.groups_digest;
        for (key, row) in changes.iter().filter(|(key, _)| GroupMetaRow::group(key).is_some()) {
            groups_digest.update(key, self.get(key)?.as_ref(), row.as_ref());
        }
        writer.journal.write(sequence, &groups_digest, &pages)?;
        self.apply_to_index(writer, sequence, &groups_digest, &pages)?;
        writer.groups_digest = groups_digest;
        self.sync_commit(writer, sequence)
    }

    /// Writes pages to sled between the commit's start and finish markers. sled recovers a prefix
    /// of its writes, so the markers reveal a partial commit.
    fn apply_to_index(
        &self,
        writer: &CommitState,
        sequence: u64,
        groups_digest: &Digest,
        pages: &[Change],
    ) -> Result<(), Error> {
        self.put_system(&COMMIT_STARTED_KEY, &sequence.to_be_bytes())?;
        self.put_pages(pages)?;
        self.put_usage(writer)?;
        let mut marker = BytesMut::from(&sequence.to_be_bytes()[..]);
        groups_digest.encode(&mut marker);
        self.put_system(&COMMIT_FINISHED_KEY, &marker)
    }

    fn put_pages(&self, pages: &[Change]) -> Result<(), Error> {
        self.with_index(|db| {
            pages.iter().try_for_each(|(key, page)| db.set_page(key, page.as_deref()))
        })
    }

    /// Writes pages to sled without the journal, which is safe if each page's rows are unchanged.
    ///
    /// The stored usage counts are deleted first, because a crash may persist only some of the
    /// pages.
    pub(crate) fn put_pages_unjournaled(
        &self,
        writer: &CommitState,
        pages: &[Change],
    ) -> Result<(), Error> {
        self.with_index(|db| db.set_system(&USAGE_KEY, None))?;
        self.put_pages(pages)?;
        self.put_usage(writer)
    }

    /// Stores the value files' usage counts in sled, if they are known.
    fn put_usage(&self, writer: &CommitState) -> Result<(), Error> {
        match &writer.files.usage {
            Some(usage) => self.put_system(&USAGE_KEY, &usage.encode()),
            None => Ok(()),
        }
    }

    /// Loads the value files' usage counts. Returns `None` if they must be recomputed.
    fn load_usage(&self) -> Result<Option<FileUsage>, Error> {
        let Some(stored) = self.get_system(&USAGE_KEY)? else {
            // Without any value files, the usage is known to be empty.
            return Ok(self.value_log.is_empty().then(FileUsage::default));
        };
        let usage = FileUsage::decode(&stored)
            .ok_or_else(|| self.corruption_error("malformed value file usage record"))?;
        if !usage.files().all(|file_id| self.value_log.contains_file(file_id)) {
            return Err(self.corruption_error("a value file is missing"));
        }
        Ok(Some(usage))
    }

    /// Returns a system value. These hold the store's own metadata and are never encrypted.
    pub(crate) fn get_system(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let Some(stored) = self.with_index(|db| db.system(key))? else { return Ok(None) };
        self.decode_value(key, &stored, &self.keys.view()).map(Some)
    }

    pub(crate) fn put_system(&self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        self.with_index(|db| db.set_system(key, Some(&encode_system_value(key, value))))
    }

    fn sync_commit(&self, writer: &mut CommitState, sequence: u64) -> Result<(), Error> {
        self.sync_database(writer, sequence)?;
        writer.sequence = sequence;
        Ok(())
    }

    /// Reapplies the journaled batch if a crash interrupted it, and checks that sled has all
    /// committed batches.
    pub(crate) fn recover(&self, entry: Option<JournalEntry>) -> Result<(), Error> {
        let started_sequence = self.started_sequence()?;
        let (finished_sequence, groups_digest) = self.finished_commit()?;
        let mut writer = self.writer.lock();
        let writer = &mut *writer;
        (writer.sequence, writer.groups_digest) = (finished_sequence, groups_digest);
        match entry {
            Some(entry) if entry.sequence == finished_sequence + 1 => {
                // The batch may be partly applied, so the stored usage counts cannot be trusted.
                self.with_index(|db| db.set_system(&USAGE_KEY, None))?;
                self.apply_to_index(writer, entry.sequence, &entry.groups_digest, &entry.changes)?;
                writer.groups_digest = entry.groups_digest;
                self.sync_commit(writer, entry.sequence)
            }
            Some(entry) if entry.sequence > finished_sequence => {
                Err(self.corruption_error("committed rows are missing"))
            }
            _ if started_sequence != finished_sequence => Err(self
                .corruption_error("a commit is partly applied and its journal entry is missing")),
            _ => {
                writer.files.usage = self.load_usage()?;
                Ok(())
            }
        }
    }

    fn started_sequence(&self) -> Result<u64, Error> {
        let Some(row) = self.get_system(&COMMIT_STARTED_KEY)? else { return Ok(0) };
        let bytes = row[..]
            .try_into()
            .map_err(|_| self.corruption_error("commit marker has an invalid length"))?;
        Ok(u64::from_be_bytes(bytes))
    }

    fn finished_commit(&self) -> Result<(u64, Digest), Error> {
        let Some(mut row) = self.get_system(&COMMIT_FINISHED_KEY)? else {
            return Ok((0, Digest::default()));
        };
        if row.len() != 8 + Digest::BYTES {
            return Err(self.corruption_error("commit marker has an invalid length"));
        }
        let sequence = row.get_u64();
        let mut groups_digest = [0; Digest::BYTES];
        row.copy_to_slice(&mut groups_digest);
        Ok((sequence, Digest::decode(&groups_digest)))
    }
}
