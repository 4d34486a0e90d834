//! Rewrites pages without changing their rows. Garbage collection frees the space in value files
//! after each commit. Re-encryption replaces older storage keys, a few pages at a time.

use super::{
    SledStore, change_buffer,
    commit::{CommitState, ReencryptPass},
    page_reader::PageReader,
    page_writer::PageWriter,
};
use crate::{
    Error,
    encryption::{EncryptedStore, Encryptor, ReencryptProgress},
    metrics,
    state::{
        page::PageValue,
        value_log::{FileUsage, ValuePointer},
    },
};

/// Maximum number of rows that one re-encryption step examines. A step also ends after reading
/// `MAX_STEP_BYTES` bytes. With these limits, a step blocks checkpoints for only a few
/// milliseconds.
const MAX_STEP_ROWS: usize = 1024;
const MAX_STEP_BYTES: usize = 2 * 1024 * 1024;

/// Result of one re-encryption step. Each step rewrites a few pages of rows with a newer storage
/// key.
struct StepOutcome {
    rewritten_bytes: u64,
    is_at_end: bool,
}

impl SledStore {
    /// Deletes the value files whose data is no longer used, and compacts at most one other value
    /// file.
    ///
    /// Deleting is safe because all commits are synced at this point. A crash therefore cannot
    /// bring back an old pointer into a deleted file.
    pub(crate) fn collect_garbage(&self, writer: &mut CommitState) -> Result<(), Error> {
        if self.value_log.is_empty() {
            return Ok(());
        }
        if writer.files.usage.is_none() {
            writer.files.usage = Some(self.recompute_usage()?);
        }
        let Some(usage) = &writer.files.usage else { return Ok(()) };
        let mut files = self.value_log.file_sizes();
        files.retain(|file_id, _| !writer.files.is_active(*file_id));
        for dead in usage.dead_files(&files) {
            self.value_log.remove(dead)?;
            files.remove(&dead);
        }
        let (file_bytes, max_garbage) =
            (writer.files.values.max_file_bytes, writer.files.max_garbage);
        if let Some(file_id) = usage.pick_compaction_candidate(&files, file_bytes, max_garbage) {
            let before = self.value_log.bytes();
            self.compact_file(writer, file_id)?;
            writer.files.is_fully_compacted = self.value_log.bytes() >= before;
        }
        Ok(())
    }

    /// Scans all pages of rows to count how many bytes of each value file are still in use. This is
    /// needed when a crash during an update has invalidated the stored counts.
    pub(crate) fn recompute_usage(&self) -> Result<FileUsage, Error> {
        let mut usage = FileUsage::default();
        let mut all_in_bounds = true;
        self.for_each_pointer(|pointer| {
            all_in_bounds &= self.value_log.is_in_bounds(pointer);
            usage.add(pointer);
        })?;
        match all_in_bounds {
            true => Ok(usage),
            false => Err(self.corruption_error("a value file is missing or truncated")),
        }
    }

    /// Calls `visit` with the pointer of every page, change record and large value.
    fn for_each_pointer(&self, mut visit: impl FnMut(ValuePointer)) -> Result<(), Error> {
        for (_, entry) in self.directory().records_from(0) {
            change_buffer::locate(&entry).into_iter().for_each(&mut visit);
        }
        let mut reader = PageReader::new(self);
        let mut last_key: Option<Vec<u8>> = None;
        while let Some(page) = reader.page_after(last_key.as_deref())? {
            page.pointer().into_iter().for_each(&mut visit);
            for (_, value) in self.check_page(page.encoded().decode())?.rows() {
                if let PageValue::External(pointer) = value {
                    visit(pointer);
                }
            }
            last_key = Some(page.key().to_vec());
        }
        Ok(())
    }

    /// Copies the data that is still used from the value file `file_id` to the current value files,
    /// then deletes the old file. sled is synced before the deletion, because a crash could
    /// otherwise bring back pointers into the deleted file.
    fn compact_file(&self, writer: &mut CommitState, file_id: u32) -> Result<(), Error> {
        let keys = self.keys_in_file(file_id)?;
        let encryptor = self.keys.encryptor();
        let mut reader = PageReader::new(self);
        let mut page_writer = PageWriter::new(self, &mut writer.files, &encryptor);
        page_writer.relocate_records_from(file_id)?;
        let mut last_key = None;
        for key in keys {
            let Some(page) = reader.page_at(&key)? else { continue };
            if last_key.as_deref() != Some(page.key()) {
                last_key = Some(page.key().to_vec());
                page_writer.relocate_from(file_id, page)?;
            }
        }
        let pages = page_writer.finish()?;
        let usage = writer.files.usage.as_ref();
        if usage.is_none_or(|usage| usage.live_bytes(file_id) > 0) {
            return Err(self.corruption_error(
                "cannot compact a file of the state database, because it contains an unreadable \
                 record",
            ));
        }
        let page_count = pages.len();
        self.commit_pages(writer, pages)?;
        metrics::pages_relocated(page_count);
        self.value_log.remove(file_id)
    }

    /// Returns the sorted keys of all records in a value file.
    fn keys_in_file(&self, file_id: u32) -> Result<Vec<Vec<u8>>, Error> {
        let mut keys = Vec::new();
        let mut offset = 0;
        while let Some(record) = self.value_log.record(file_id, offset)? {
            offset = record.end();
            keys.push(record.key);
        }
        keys.sort_unstable();
        Ok(keys)
    }

    fn reencrypt_step(
        &self,
        writer: &mut CommitState,
        encryptor: &Encryptor,
    ) -> Result<StepOutcome, Error> {
        let mut page_writer = PageWriter::new(self, &mut writer.files, encryptor);
        let outcome = self.reencrypt_next_pages(&mut writer.reencryption, &mut page_writer)?;
        let pages = page_writer.finish()?;
        if !pages.is_empty() {
            self.commit_pages(writer, pages)?;
            // Free the old copies now, or a key rotation would need room for all rows twice.
            self.collect_garbage(writer)?;
        }
        if outcome.is_at_end {
            // Delete the change records that this step has made obsolete. Startup could not read
            // them after their storage key is destroyed.
            let deletions = PageWriter::new(self, &mut writer.files, encryptor).finish()?;
            if !deletions.is_empty() {
                self.commit_pages(writer, deletions)?;
            }
        }
        Ok(outcome)
    }

    /// Examines the next few pages of rows. Re-encrypts each page that uses an old storage key, or
    /// that has large values that use an old key.
    fn reencrypt_next_pages(
        &self,
        progress: &mut ReencryptPass,
        page_writer: &mut PageWriter<'_>,
    ) -> Result<StepOutcome, Error> {
        let reader = PageReader::new(self);
        let mut outcome = StepOutcome { rewritten_bytes: 0, is_at_end: false };
        let (mut rows, mut bytes) = (0, 0);
        while rows < MAX_STEP_ROWS && bytes < MAX_STEP_BYTES {
            let next = self.directory().page_after(progress.last_page_key.as_deref());
            let Some(page) = next else {
                outcome.is_at_end = true;
                break;
            };
            progress.last_page_key = Some(page.key().to_vec());
            // Skip a corrupt page, so that it cannot prevent old storage keys from being destroyed.
            // A later read of the page reports the corruption.
            let Ok(Some(loaded)) = reader.load_page(page) else { continue };
            let Ok(page) = loaded.encoded().decode() else { continue };
            let stats = page_writer.reencrypt((&loaded, &page), progress.target_key_id)?;
            rows += page.rows().len();
            bytes += stats.read_bytes;
            outcome.rewritten_bytes += stats.rewritten_bytes;
        }
        Ok(outcome)
    }
}

impl EncryptedStore for SledStore {
    /// Re-encrypts the next few pages of rows whose key is older than `target_key_id`.
    fn reencrypt(&self, target_key_id: u32) -> Result<ReencryptProgress, Error> {
        let mut writer = self.writer.lock();
        if self.has_failed() {
            return Err(Error::FailSafe);
        }
        if writer.reencryption.min_key_id >= target_key_id {
            return Ok(ReencryptProgress::Done);
        }
        if writer.reencryption.target_key_id != target_key_id {
            writer.reencryption =
                ReencryptPass { target_key_id, last_page_key: None, ..writer.reencryption };
        }
        let encryptor = self.keys.encryptor();
        let outcome = self
            .reencrypt_step(&mut writer, &encryptor)
            .inspect_err(|error| self.enter_fail_safe(error))?;
        if !outcome.is_at_end {
            return Ok(ReencryptProgress::Reencrypted(outcome.rewritten_bytes));
        }
        writer.reencryption =
            ReencryptPass { min_key_id: target_key_id, ..ReencryptPass::default() };
        Ok(if outcome.rewritten_bytes > 0 {
            ReencryptProgress::Reencrypted(outcome.rewritten_bytes)
        } else {
            ReencryptProgress::Done
        })
    }
}
