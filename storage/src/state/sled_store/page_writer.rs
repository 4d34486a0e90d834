//! Writes a batch of row changes to disk. Rows are grouped into pages, and large values are stored
//! outside their page.
//!
//! Pages and large values go to separate files, because they have different lifetimes. A page is
//! rewritten as its rows change, while a large value lives as long as its row.
//! Reclaiming the space of old pages therefore does not require copying large values such as
//! messages. Change records go to the files of the pages, because they live about as long.

use std::sync::Arc;

use bytes::Bytes;

use super::{
    SledStore,
    change_buffer::{self, Sweep},
    config::SledConfig,
    directory::{IndexEntry, record_key},
    page_reader::{LoadedPage, PageReader, VALUE_MISSING},
};
use crate::{
    Error, MAX_VALUE_BYTES, ReadMode,
    encryption::Encryptor,
    metrics,
    state::{
        journal::Change,
        page::{self, MAX_INLINE_BYTES, Page, PageRow, PageValue, RowChange},
        value_codec::{encode_value, encryption_key_id},
        value_log::{FileUsage, ValueLog, ValueLogWriter, ValuePointer},
    },
};

/// The value file writers, which one commit uses at a time.
pub(crate) struct ValueLogWriters {
    /// Writer for row values that are too large to be stored inside a page of rows.
    pub(crate) values: ValueLogWriter,
    /// Writer for pages and change records.
    pub(crate) pages: ValueLogWriter,
    pub(crate) sweep: Sweep,
    /// Live bytes per value file, or `None` if they have not been counted yet.
    pub(crate) usage: Option<FileUsage>,
    /// The limit that `StateStore::limit_garbage` has set.
    pub(crate) max_garbage: u64,
    /// Whether a compaction has freed nothing since the last commit. Record headers count as unused
    /// bytes, so an idle store could otherwise copy the same data forever.
    pub(crate) is_fully_compacted: bool,
}

impl ValueLogWriters {
    pub(crate) fn new(files: &Arc<ValueLog>, config: &SledConfig) -> Self {
        let writer = || ValueLogWriter::new(files.clone(), config.value_file_bytes);
        Self {
            values: writer(),
            pages: writer(),
            sweep: Sweep::new(config.change_buffer_bytes),
            usage: None,
            max_garbage: u64::MAX,
            is_fully_compacted: false,
        }
    }

    /// Returns `true` if a writer is still appending to the file.
    pub(crate) fn is_active(&self, file_id: u32) -> bool {
        [&self.values, &self.pages].iter().any(|writer| writer.active() == Some(file_id))
    }

    fn mark_live(&mut self, pointer: ValuePointer) {
        if let Some(usage) = &mut self.usage {
            usage.add(pointer);
        }
    }

    fn mark_dead(&mut self, pointer: ValuePointer) {
        if let Some(usage) = &mut self.usage {
            usage.free(pointer);
        }
    }
}

/// Writes the changed pages of rows for one commit. After an error, the counts of used bytes per
/// value file are wrong, so the caller must mark the store as failed.
pub(crate) struct PageWriter<'a> {
    store: &'a SledStore,
    files: &'a mut ValueLogWriters,
    encryptor: &'a Encryptor,
    /// The changes to the index.
    changes: Vec<Change>,
    can_buffer: bool,
    /// The content of the next change record.
    record: Vec<u8>,
    next_record: u64,
    buffered_bytes: usize,
}

/// Bytes read and rewritten while re-encrypting a page.
pub(crate) struct ReencryptStats {
    pub(crate) read_bytes: usize,
    pub(crate) rewritten_bytes: u64,
}

impl<'a> PageWriter<'a> {
    pub(crate) fn new(
        store: &'a SledStore,
        files: &'a mut ValueLogWriters,
        encryptor: &'a Encryptor,
    ) -> Self {
        let directory = store.directory();
        Self {
            can_buffer: files.sweep.is_enabled(&directory),
            store,
            files,
            encryptor,
            changes: Vec::new(),
            record: Vec::new(),
            next_record: directory.next_record(),
            buffered_bytes: 0,
        }
    }

    /// Syncs the newly written pages and values to disk. Returns the changes that the caller must
    /// apply to sled so that it points to the new pages.
    pub(crate) fn finish(mut self) -> Result<Vec<Change>, Error> {
        self.write_record()?;
        let directory = self.store.directory();
        if self.buffered_bytes > 0 {
            self.files.sweep.on_buffered(&directory, self.buffered_bytes);
        }
        let first_needed = directory.first_needed_record();
        for (_, entry) in directory.records_from(0).take_while(|(number, _)| *number < first_needed)
        {
            change_buffer::locate(&entry).into_iter().for_each(|old| self.files.mark_dead(old));
            self.changes.push((Bytes::copy_from_slice(&entry.0), None));
        }
        drop(directory);
        self.files.values.sync()?;
        self.files.pages.sync()?;
        Ok(self.changes)
    }

    /// Applies row changes, which must be sorted by key, to their pages. Also rewrites the pages
    /// that the sweep of the change buffer has reached.
    pub(crate) fn apply_changes(&mut self, changes: &[Change]) -> Result<(), Error> {
        let mut rows: Vec<RowChange<'_>> = Vec::with_capacity(changes.len());
        for (key, value) in changes {
            let entry = value.as_ref().map(|value| self.store_value(key, value)).transpose()?;
            rows.push((key, entry));
        }
        let mut swept = self.files.sweep.advance(&self.store.directory());
        let mut reader = PageReader::new(self.store);
        let mut rest = &rows[..];
        while let Some((first, _)) = rest.first() {
            let existing = reader.take_page_at(first)?;
            let next = self.store.directory().page_after(existing.as_ref().map(LoadedPage::key));
            let is_in_page =
                |(key, _): &&RowChange<'_>| next.as_ref().is_none_or(|next| *key < next.key());
            let page_changes;
            (page_changes, rest) = rest.split_at(rest.iter().take_while(is_in_page).count());
            match &existing {
                Some(page) if !swept.remove(page.key()) => self.update_page(page, page_changes)?,
                _ => self.rewrite(existing.as_ref(), page_changes)?,
            }
        }
        for key in swept {
            self.rewrite(reader.take_page_at(&key)?.as_ref(), &[])?;
        }
        Ok(())
    }

    /// Converts a row's value into the form that its page stores. A small value is returned
    /// unchanged. A large value is appended to a separate value file, and a pointer to it is
    /// returned.
    pub(crate) fn store_value<'b>(
        &mut self,
        key: &[u8],
        value: &'b [u8],
    ) -> Result<PageValue<'b>, Error> {
        if value.len() <= MAX_INLINE_BYTES {
            return Ok(PageValue::Inline(value));
        }
        let stored = encode_value(key, value, self.encryptor);
        let pointer = self.files.values.append(key, &stored)?;
        self.files.mark_live(pointer);
        Ok(PageValue::External(pointer))
    }

    /// Applies row changes to one page of rows, by buffering them or by rewriting the page.
    fn update_page(&mut self, page: &LoadedPage, changes: &[RowChange<'_>]) -> Result<(), Error> {
        let encoded = self.can_buffer.then(|| change_buffer::encode_changes(page, changes));
        let Some(encoded) = encoded.flatten() else { return self.rewrite(Some(page), changes) };
        for (key, _) in changes {
            if let Some(PageValue::External(replaced)) =
                self.store.check_page(page.encoded().find(key))?
            {
                self.files.mark_dead(replaced);
            }
        }
        if self.record.len() + encoded.len() > MAX_VALUE_BYTES {
            self.write_record()?;
        }
        self.record.extend_from_slice(&encoded);
        Ok(())
    }

    /// Writes the changes that were buffered since the last call as one change record.
    fn write_record(&mut self) -> Result<(), Error> {
        if self.record.is_empty() {
            return Ok(());
        }
        let key = record_key(self.next_record);
        let stored = encode_value(&key, &self.record, self.encryptor);
        self.next_record += 1;
        self.buffered_bytes += stored.len();
        self.record.clear();
        self.append_to_pages(&key, &stored)
    }

    /// Writes a page with its buffered changes and `changes`. Splits the page if it becomes too
    /// large, and deletes it if it becomes empty.
    fn rewrite(
        &mut self,
        existing: Option<&LoadedPage>,
        changes: &[RowChange<'_>],
    ) -> Result<(), Error> {
        if let Some(pointer) = existing.and_then(LoadedPage::pointer) {
            self.files.mark_dead(pointer);
            self.store.page_cache.remove(&pointer);
        }
        let page =
            existing.map(|page| self.store.check_page(page.encoded().decode())).transpose()?;
        let rows = self.merge_rows(page.as_ref(), changes);
        let key = existing.map_or(&[][..], LoadedPage::key);
        if rows.is_empty() {
            self.changes.extend(existing.map(|_| (Bytes::copy_from_slice(key), None)));
            return Ok(());
        }
        let pages = page::split(&rows);
        // When a page is split, write the new pages in reverse key order. The first new page
        // replaces the old page, so it must be written last. Until then, concurrent readers still
        // find all rows in the old page.
        for rows in pages[1..].iter().rev() {
            self.write_page(rows[0].0, rows)?;
        }
        self.write_page(key, pages[0])
    }

    /// Moves the change records that are still needed out of the value file `file_id`.
    pub(crate) fn relocate_records_from(&mut self, file_id: u32) -> Result<(), Error> {
        let records: Vec<(u64, IndexEntry)> = {
            let directory = self.store.directory();
            directory.records_from(directory.first_needed_record()).collect()
        };
        for (_, entry) in records {
            if let Some(old) = change_buffer::locate(&entry).filter(|old| old.file_id() == file_id)
            {
                self.append_to_pages(&entry.0, &self.read_for_move(old)?)?;
                self.files.mark_dead(old);
            }
        }
        Ok(())
    }

    fn read_for_move(&self, pointer: ValuePointer) -> Result<Vec<u8>, Error> {
        let stored = self.store.read_raw_value(pointer, ReadMode::Disk)?;
        stored.ok_or_else(|| self.store.corruption_error(VALUE_MISSING))
    }

    /// Moves a page and its large values out of the value file `file_id`, if they are stored there.
    pub(crate) fn relocate_from(
        &mut self,
        file_id: u32,
        existing: &LoadedPage,
    ) -> Result<(), Error> {
        let mut moved: Vec<RowChange<'_>> = Vec::new();
        let page = self.store.check_page(existing.encoded().decode())?;
        for (key, entry) in page.rows() {
            if let PageValue::External(pointer) = entry
                && pointer.file_id() == file_id
            {
                let stored = self.read_for_move(pointer)?;
                let pointer = self.files.values.append(key, &stored)?;
                self.files.mark_live(pointer);
                moved.push((key, Some(PageValue::External(pointer))));
            }
        }
        if existing.pointer().is_some_and(|page| page.file_id() == file_id) {
            return self.rewrite(Some(existing), &moved);
        }
        if moved.is_empty() { Ok(()) } else { self.update_page(existing, &moved) }
    }

    /// Re-encrypts a page and its large values if they use a key older than `min_key_id`. The
    /// buffered changes of a page are newer than the page, so they need no check of their own.
    pub(crate) fn reencrypt(
        &mut self,
        (existing, page): (&LoadedPage, &Page<'_>),
        min_key_id: u32,
    ) -> Result<ReencryptStats, Error> {
        let is_outdated = |key: &[u8], stored: &[u8]| {
            encryption_key_id(key, stored).is_ok_and(|key| key < min_key_id)
        };
        let stored_page = self.store.read_raw_page(&existing.version.entry)?.unwrap_or_default();
        let mut stats = ReencryptStats { read_bytes: stored_page.len(), rewritten_bytes: 0 };
        let mut decrypted = Vec::new();
        let keys = self.store.keys.view();
        for (key, entry) in page.rows() {
            let PageValue::External(pointer) = entry else { continue };
            let stored = self.store.read_raw_value(pointer, ReadMode::Disk)?.unwrap_or_default();
            stats.read_bytes += stored.len();
            if is_outdated(key, &stored)
                && let Ok(value) = self.store.decode_value(key, &stored, &keys)
            {
                stats.rewritten_bytes += stored.len() as u64;
                decrypted.push((key, value));
            }
        }
        if decrypted.is_empty() && !is_outdated(existing.key(), &stored_page) {
            return Ok(stats);
        }
        stats.rewritten_bytes += stored_page.len() as u64;
        let mut changes: Vec<RowChange<'_>> = Vec::with_capacity(decrypted.len());
        for (key, value) in &decrypted {
            changes.push((key, Some(self.store_value(key, value)?)));
        }
        self.rewrite(Some(existing), &changes)?;
        Ok(stats)
    }

    /// Returns the page's rows with `changes` applied. Also marks the disk space of any large values
    /// that were replaced as unused.
    fn merge_rows<'b>(
        &mut self,
        existing: Option<&'b Page<'_>>,
        changes: &[RowChange<'b>],
    ) -> Vec<PageRow<'b>> {
        let mut rows =
            Vec::with_capacity(existing.map_or(0, |old| old.rows().len()) + changes.len());
        let mut old = existing.into_iter().flat_map(Page::rows).peekable();
        for (key, entry) in changes {
            while let Some(row) = old.next_if(|(old, _)| old < key) {
                rows.push(row);
            }
            if let Some((_, PageValue::External(replaced))) = old.next_if(|(old, _)| old == key) {
                self.files.mark_dead(replaced);
            }
            rows.extend(entry.map(|entry| (*key, entry)));
        }
        rows.extend(old);
        rows
    }

    fn write_page(&mut self, key: &[u8], rows: &[PageRow<'_>]) -> Result<(), Error> {
        metrics::page_written();
        let stored = encode_value(key, &page::encode(rows), self.encryptor);
        if stored.len() > MAX_INLINE_BYTES {
            return self.append_to_pages(key, &stored);
        }
        self.changes.push((Bytes::copy_from_slice(key), Some(stored.into())));
        Ok(())
    }

    /// Appends an encoded page or change record to a value file, and points `key` to it.
    fn append_to_pages(&mut self, key: &[u8], stored: &[u8]) -> Result<(), Error> {
        let pointer = self.files.pages.append(key, stored)?;
        self.files.mark_live(pointer);
        let stored = Bytes::copy_from_slice(&pointer.encode(key));
        self.changes.push((Bytes::copy_from_slice(key), Some(stored)));
        Ok(())
    }
}
