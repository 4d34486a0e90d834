//! Writes a batch of row changes to disk. Rows are grouped into pages, and large values are stored
//! outside their page.
//!
//! Pages and large values go to separate files, because they have different lifetimes. A page is
//! rewritten whenever one of its rows changes, while a large value lives as long as its row.
//! Reclaiming the space of old pages therefore does not require copying large values such as
//! messages.

use std::sync::Arc;

use bytes::Bytes;

use super::{
    SledStore,
    page_reader::{LoadedPage, PageReader, VALUE_MISSING},
};
use crate::{
    Error,
    encryption::Encryptor,
    state::{
        journal::Change,
        page::{self, MAX_INLINE_BYTES, PageRow, PageValue},
        value_codec::{encode_value, encryption_key_id},
        value_log::{FileUsage, ValueLog, ValueLogWriter, ValuePointer},
    },
};

/// A change to one row: its key and its new value in the form that a page stores. `None` deletes
/// the row.
pub(crate) type RowChange<'a> = (&'a [u8], Option<PageValue<'a>>);

/// The value file writers, which one commit uses at a time.
pub(crate) struct ValueLogWriters {
    /// Writer for row values that are too large to be stored inside a page of rows.
    pub(crate) values: ValueLogWriter,
    pub(crate) pages: ValueLogWriter,
    /// Live bytes per value file, or `None` if they have not been counted yet.
    pub(crate) usage: Option<FileUsage>,
    /// The limit that `StateStore::limit_garbage` has set.
    pub(crate) max_garbage: u64,
    /// Whether a compaction has freed nothing since the last commit. Record headers count as unused
    /// bytes, so an idle store could otherwise copy the same data forever.
    pub(crate) is_fully_compacted: bool,
}

impl ValueLogWriters {
    pub(crate) fn new(files: &Arc<ValueLog>, file_bytes: u64) -> Self {
        let writer = || ValueLogWriter::new(files.clone(), file_bytes);
        Self {
            values: writer(),
            pages: writer(),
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
    changes: Vec<Change>,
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
        Self { store, files, encryptor, changes: Vec::new() }
    }

    /// Syncs the newly written pages and values to disk. Returns the changes that the caller must
    /// apply to sled so that it points to the new pages.
    pub(crate) fn finish(self) -> Result<Vec<Change>, Error> {
        self.files.values.sync()?;
        self.files.pages.sync()?;
        Ok(self.changes)
    }

    /// Applies row changes, which must be sorted by key, to their pages.
    pub(crate) fn apply_changes(&mut self, changes: &[Change]) -> Result<(), Error> {
        let mut rows: Vec<RowChange<'_>> = Vec::with_capacity(changes.len());
        for (key, value) in changes {
            let entry = value.as_ref().map(|value| self.store_value(key, value)).transpose()?;
            rows.push((key, entry));
        }
        let mut reader = PageReader::new(self.store);
        let mut rest = &rows[..];
        while let Some((first, _)) = rest.first() {
            let existing = reader.take_page_at(first)?;
            let key = existing.as_ref().map(LoadedPage::key);
            let next = self.store.with_index(|db| db.page_after(key))?;
            let is_in_page =
                |(key, _): &RowChange<'_>| next.as_ref().is_none_or(|next| **key < *next.0);
            let (page_changes, remaining) = rest.split_at(rest.partition_point(is_in_page));
            self.update_page(existing.as_ref(), page_changes)?;
            rest = remaining;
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

    /// Applies row changes to one page of rows. Splits the page if it becomes too large, and
    /// deletes it if it becomes empty.
    fn update_page(
        &mut self,
        existing: Option<&LoadedPage>,
        changes: &[RowChange<'_>],
    ) -> Result<(), Error> {
        let rows = self.merge_rows(existing, changes);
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

    /// Moves a page and its large values out of the value file `file_id`, if they are stored there.
    pub(crate) fn relocate_from(
        &mut self,
        file_id: u32,
        existing: &LoadedPage,
    ) -> Result<(), Error> {
        let mut moved: Vec<RowChange<'_>> = Vec::new();
        for (key, entry) in existing.page.rows() {
            if let PageValue::External(pointer) = entry
                && pointer.file_id() == file_id
            {
                let stored = self.store.read_raw_value(pointer)?;
                let stored = stored.ok_or_else(|| self.store.corruption_error(VALUE_MISSING))?;
                let pointer = self.files.values.append(key, &stored)?;
                self.files.mark_live(pointer);
                moved.push((key, Some(PageValue::External(pointer))));
            }
        }
        let is_page_in_file = existing.pointer().is_some_and(|page| page.file_id() == file_id);
        if is_page_in_file || !moved.is_empty() { self.rewrite(existing, &moved) } else { Ok(()) }
    }

    /// Re-encrypts a page and its large values if they use a key older than `min_key_id`.
    pub(crate) fn reencrypt(
        &mut self,
        existing: &LoadedPage,
        min_key_id: u32,
    ) -> Result<ReencryptStats, Error> {
        let is_outdated = |key: &[u8], stored: &[u8]| {
            encryption_key_id(key, stored).is_ok_and(|key| key < min_key_id)
        };
        let page = self.store.read_raw_page(&existing.entry)?.unwrap_or_default();
        let mut stats = ReencryptStats { read_bytes: page.len(), rewritten_bytes: 0 };
        let mut decrypted = Vec::new();
        let keys = self.store.keys.view();
        for (key, entry) in existing.page.rows() {
            let PageValue::External(pointer) = entry else { continue };
            let stored = self.store.read_raw_value(pointer)?.unwrap_or_default();
            stats.read_bytes += stored.len();
            if is_outdated(key, &stored)
                && let Ok(value) = self.store.decode_value(key, &stored, &keys)
            {
                stats.rewritten_bytes += stored.len() as u64;
                decrypted.push((key, value));
            }
        }
        if decrypted.is_empty() && !is_outdated(existing.key(), &page) {
            return Ok(stats);
        }
        stats.rewritten_bytes += page.len() as u64;
        let mut changes: Vec<RowChange<'_>> = Vec::with_capacity(decrypted.len());
        for (key, value) in &decrypted {
            changes.push((key, Some(self.store_value(key, value)?)));
        }
        self.rewrite(existing, &changes)?;
        Ok(stats)
    }

    /// Rewrites a page of rows without splitting it.
    pub(crate) fn rewrite(
        &mut self,
        existing: &LoadedPage,
        changes: &[RowChange<'_>],
    ) -> Result<(), Error> {
        let rows = self.merge_rows(Some(existing), changes);
        self.write_page(existing.key(), &rows)
    }

    /// Returns the page's rows with `changes` applied. Also marks the disk space of the old page,
    /// and of any large values that were replaced, as unused.
    fn merge_rows<'b>(
        &mut self,
        existing: Option<&'b LoadedPage>,
        changes: &[RowChange<'b>],
    ) -> Vec<PageRow<'b>> {
        let mut rows = Vec::new();
        let mut old = existing.into_iter().flat_map(|existing| existing.page.rows()).peekable();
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
        existing
            .and_then(LoadedPage::pointer)
            .into_iter()
            .for_each(|page| self.files.mark_dead(page));
        rows
    }

    fn write_page(&mut self, key: &[u8], rows: &[PageRow<'_>]) -> Result<(), Error> {
        let mut stored = encode_value(key, &page::encode(rows), self.encryptor);
        if stored.len() > MAX_INLINE_BYTES {
            let pointer = self.files.pages.append(key, &stored)?;
            self.files.mark_live(pointer);
            stored = pointer.encode(key).to_vec();
        }
        self.changes.push((Bytes::copy_from_slice(key), Some(stored.into())));
        Ok(())
    }
}
