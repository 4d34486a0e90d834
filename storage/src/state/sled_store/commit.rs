//! How a batch becomes durable in the sled store, and what a start does with one that did not.
//!
//! The rows become pages (`sled_pack`), which go to files with what is large, and are synced; where they
//! stand goes to the checkpoint journal, then to sled, page by page; then come sled's `flush()`, and our
//! own `sync_data()` of the database file: sled's flush only calls `sync_file_range`, which neither
//! flushes the disk's cache nor writes the file's length.

use bytes::{Buf, Bytes, BytesMut};

use super::{SledStore, reencrypt::ReencryptPass};
use crate::{
    Error,
    state::{
        digest::Digest,
        disk_file::DiskFile,
        journal::{Change, Journal, JournalEntry},
        keys::GroupMetaRow,
        pages::writer::{PageWriter, ValueLogWriters},
        store::StateStore,
        value_codec::encode_system_value,
        value_log::FileUsage,
    },
};

/// The sequence of the batch whose pages are being written: what each commit begins with.
pub(crate) const COMMIT_STARTED_KEY: [u8; 5] = [0, 0, 0, 0, 1];
/// What of each value file is named; not there while that changes outside a batch.
const USAGE_KEY: [u8; 5] = [0, 0, 0, 0, 3];
/// The sequence of the last batch whose pages are all there, and the digest of all groups' rows: what
/// each commit ends with.
const COMMIT_FINISHED_KEY: [u8; 5] = [0, 0, 0, 0, 2];

/// What one commit at a time uses.
pub(crate) struct CommitState {
    pub(crate) journal: Journal,
    /// The database file, for our own sync.
    pub(crate) database: Box<dyn DiskFile>,
    /// The sequence of the last batch that is wholly in sled and synced.
    pub(crate) sequence: u64,
    /// Of all groups' rows, as that batch left them.
    pub(crate) groups_digest: Digest,
    /// Where sled's log ends, as the last sync left it.
    pub(crate) log_end: u64,
    /// Where a start would begin to read it.
    pub(crate) replay_start: u64,
    /// How far rows under earlier keys are moved.
    pub(crate) reencryption: ReencryptPass,
    pub(crate) files: ValueLogWriters,
}

impl SledStore {
    pub(crate) fn commit_batch(
        &self,
        writer: &mut CommitState,
        changes: &[Change],
    ) -> Result<(), Error> {
        let sequence = writer.sequence + 1;
        // Held until sled has the pages, and synced.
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

    /// Writes pages to sled, between the two values that say how far it got. sled recovers a prefix of
    /// what it was given.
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

    /// Writes pages to sled alone, not through the journal: each has the same rows before and after.
    /// What is named is said to be unknown meanwhile, since a crash may keep a part of them.
    pub(crate) fn put_pages_unjournaled(
        &self,
        writer: &CommitState,
        pages: &[Change],
    ) -> Result<(), Error> {
        self.with_index(|db| db.set_system(&USAGE_KEY, None))?;
        self.put_pages(pages)?;
        self.put_usage(writer)
    }

    /// Notes what is named, where that is known.
    fn put_usage(&self, writer: &CommitState) -> Result<(), Error> {
        match &writer.files.usage {
            Some(usage) => self.put_system(&USAGE_KEY, &usage.encode()),
            None => Ok(()),
        }
    }

    /// What was noted; `None` where it is to be counted.
    fn load_usage(&self) -> Result<Option<FileUsage>, Error> {
        let Some(stored) = self.get_system(&USAGE_KEY)? else {
            // Nothing was committed yet.
            return Ok(self.value_log.is_empty().then(FileUsage::default));
        };
        let usage = FileUsage::decode(&stored)
            .ok_or_else(|| self.corruption_error("usage of value files"))?;
        if !usage.files().all(|file_id| self.value_log.contains_file(file_id)) {
            return Err(self.corruption_error("a value file is missing"));
        }
        Ok(Some(usage))
    }

    /// A value of the store's own, which is never sealed.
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

    /// Finishes the batch in the journal where a crash interrupted it, and finds out whether sled
    /// holds what was committed.
    pub(crate) fn recover(&self, entry: Option<JournalEntry>) -> Result<(), Error> {
        let started_sequence = self.started_sequence()?;
        let (finished_sequence, groups_digest) = self.finished_commit()?;
        let mut writer = self.writer.lock();
        let writer = &mut *writer;
        (writer.sequence, writer.groups_digest) = (finished_sequence, groups_digest);
        match entry {
            Some(entry) if entry.sequence == finished_sequence + 1 => {
                // A part of the batch may be there, so that what it changes of the usage is not known.
                self.with_index(|db| db.set_system(&USAGE_KEY, None))?;
                self.apply_to_index(writer, entry.sequence, &entry.groups_digest, &entry.changes)?;
                writer.groups_digest = entry.groups_digest;
                self.sync_commit(writer, entry.sequence)
            }
            Some(entry) if entry.sequence > finished_sequence => {
                Err(self.corruption_error("committed rows are missing"))
            }
            _ if started_sequence != finished_sequence => {
                Err(self.corruption_error("half a batch without its journal"))
            }
            _ => {
                writer.files.usage = self.load_usage()?;
                Ok(())
            }
        }
    }

    fn started_sequence(&self) -> Result<u64, Error> {
        let Some(row) = self.get_system(&COMMIT_STARTED_KEY)? else { return Ok(0) };
        let bytes =
            row[..].try_into().map_err(|_| self.corruption_error("sequence of a wrong length"))?;
        Ok(u64::from_be_bytes(bytes))
    }

    fn finished_commit(&self) -> Result<(u64, Digest), Error> {
        let Some(mut row) = self.get_system(&COMMIT_FINISHED_KEY)? else {
            return Ok((0, Digest::default()));
        };
        if row.len() != 8 + Digest::BYTES {
            return Err(self.corruption_error("sequence of a wrong length"));
        }
        let sequence = row.get_u64();
        let mut groups_digest = [0; Digest::BYTES];
        row.copy_to_slice(&mut groups_digest);
        Ok((sequence, Digest::decode(&groups_digest)))
    }
}
