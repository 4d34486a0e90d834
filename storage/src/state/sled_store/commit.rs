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

/// The sled key that stores the sequence number of the last commit that started. Each commit writes
/// this key before it changes any page in sled.
pub(crate) const COMMIT_STARTED_KEY: [u8; 5] = [0, 0, 0, 0, 1];
/// The sled key that stores how many bytes of each value file are still in use. The key is deleted
/// while pages are changed without the journal, because a crash could then leave the counts wrong.
const USAGE_KEY: [u8; 5] = [0, 0, 0, 0, 3];
/// The sled key that stores the sequence number of the last finished commit, and the checksum of
/// all group metadata rows. Each commit writes this key after all of its other changes.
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
    /// Position of the end of sled's internal log at the last sync, as a log sequence number.
    pub(crate) log_end: u64,
    /// Position in sled's internal log from which sled would replay after a restart, as a log
    /// sequence number.
    pub(crate) replay_start: u64,
    /// Progress of re-encrypting rows that use older keys.
    pub(crate) reencryption: ReencryptPass,
    pub(crate) files: ValueLogWriters,
}

/// Progress of one re-encryption pass over all rows.
#[derive(Debug, Default)]
pub(crate) struct ReencryptPass {
    /// Every stored row is known to be encrypted with the storage key that has this id, or with a
    /// newer key.
    pub(super) min_key_id: u32,
    /// Rows whose storage key has a lower id than this are re-encrypted by the current pass over
    /// all rows.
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
        let sequence = writer.sequence + 1;
        // The encryptor prevents its storage key from being destroyed. Hold it until the new pages
        // are written to sled and synced.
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

    /// Writes the changed pages of one commit to sled. A start marker is written before the pages,
    /// and a finish marker after them. A crash loses only sled's most recent writes, so a start
    /// marker without its finish marker reveals a partial commit.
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

    /// Writes pages to sled without writing the checkpoint journal first. This is safe only if each
    /// page still contains the same rows, because a crash may persist only some of the pages.
    ///
    /// Such a crash would also make the stored counts of used bytes per value file wrong. The
    /// counts are therefore deleted first and written again at the end.
    pub(crate) fn put_pages_unjournaled(
        &self,
        writer: &CommitState,
        pages: &[Change],
    ) -> Result<(), Error> {
        self.with_index(|db| db.set_system(&USAGE_KEY, None))?;
        self.put_pages(pages)?;
        self.put_usage(writer)
    }

    /// Saves in sled how many bytes of each value file are still in use. Does nothing if these
    /// counts are unknown.
    fn put_usage(&self, writer: &CommitState) -> Result<(), Error> {
        match &writer.files.usage {
            Some(usage) => self.put_system(&USAGE_KEY, &usage.encode()),
            None => Ok(()),
        }
    }

    /// Loads from sled how many bytes of each value file are still in use. Returns `None` if these
    /// counts are missing and must be recomputed.
    fn load_usage(&self) -> Result<Option<FileUsage>, Error> {
        let Some(stored) = self.get_system(&USAGE_KEY)? else {
            // No counts are stored. If there are no value files either, there is nothing to count.
            return Ok(self.value_log.is_empty().then(FileUsage::default));
        };
        let usage = FileUsage::decode(&stored)
            .ok_or_else(|| self.corruption_error("malformed value file usage record"))?;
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

    fn sync_commit(&self, writer: &mut CommitState, sequence: u64) -> Result<(), Error> {
        self.sync_database(writer, sequence)?;
        writer.sequence = sequence;
        Ok(())
    }

    /// Recovers the store at startup. If a crash interrupted the last commit, applies its batch
    /// again from the checkpoint journal. Also checks that sled contains all committed batches.
    pub(crate) fn recover(&self, entry: Option<JournalEntry>) -> Result<(), Error> {
        let started_sequence = self.started_sequence()?;
        let (finished_sequence, groups_digest) = self.finished_commit()?;
        let mut writer = self.writer.lock();
        let writer = &mut *writer;
        (writer.sequence, writer.groups_digest) = (finished_sequence, groups_digest);
        match entry {
            Some(entry) if entry.sequence == finished_sequence + 1 => {
                // Delete the stored counts of used bytes per value file. They may be wrong, because
                // the crash may have left the batch partly applied.
                self.with_index(|db| db.set_system(&USAGE_KEY, None))?;
                self.apply_to_index(writer, entry.sequence, &entry.groups_digest, &entry.changes)?;
                writer.groups_digest = entry.groups_digest;
                self.sync_commit(writer, entry.sequence)
            }
            Some(entry) if entry.sequence > finished_sequence => {
                Err(self.corruption_error("committed rows are missing from the state database"))
            }
            _ if started_sequence != finished_sequence => Err(self.corruption_error(
                "a commit is only partly applied, and its checkpoint journal entry is missing",
            )),
            _ => {
                writer.files.usage = self.load_usage()?;
                Ok(())
            }
        }
    }

    fn started_sequence(&self) -> Result<u64, Error> {
        let Some(row) = self.get_system(&COMMIT_STARTED_KEY)? else { return Ok(0) };
        let bytes = row[..].try_into().map_err(|_| {
            self.corruption_error(
                "the stored number of the last started commit has an invalid length",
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
                "the stored record of the last finished commit has an invalid length",
            ));
        }
        let sequence = row.get_u64();
        let mut groups_digest = [0; Digest::BYTES];
        row.copy_to_slice(&mut groups_digest);
        Ok((sequence, Digest::decode(&groups_digest)))
    }
}
