//! Garbage collection of value files, which store pages of rows and large values outside sled. It
//! runs after each commit, on the same thread.

use super::{SledStore, commit::CommitState, page_reader::PageReader, page_writer::PageWriter};
use crate::{
    Error, metrics,
    state::value_log::{FileUsage, ValuePointer},
};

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
        match usage.pick_compaction_candidate(&files, writer.files.values.max_file_bytes) {
            Some(file_id) => self.compact_file(writer, file_id),
            None => Ok(()),
        }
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

    /// Calls `visit` with the pointer of every page and large value in the value files.
    pub(crate) fn for_each_pointer(
        &self,
        mut visit: impl FnMut(ValuePointer),
    ) -> Result<(), Error> {
        let mut reader = PageReader::new(self);
        let mut last_key: Option<Vec<u8>> = None;
        while let Some(page) = reader.page_after(last_key.as_deref())? {
            page.pointers().for_each(&mut visit);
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
        let mut last_key = None;
        for key in keys {
            let Some(page) = reader.page_at(&key)? else { continue };
            if last_key.as_deref() != Some(page.key()) {
                last_key = Some(page.key().to_vec());
                page_writer.relocate_from(file_id, page)?;
            }
        }
        let pages = page_writer.finish()?;
        self.put_pages_unjournaled(writer, &pages)?;
        let usage = writer.files.usage.as_ref();
        if usage.is_none_or(|usage| usage.live_bytes(file_id) > 0) {
            return Err(self.corruption_error(
                "cannot compact a file of the state database, because it contains an unreadable \
                 record",
            ));
        }
        let sequence = writer.sequence;
        self.sync_database(writer, sequence)?;
        metrics::pages_relocated(pages.len());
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
}
