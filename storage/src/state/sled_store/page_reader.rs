//! Reads rows from the sled store by loading their pages and any external values.
//!
//! Concurrent commits may move pages and values to other files, so a read retries if its file was
//! deleted. During a split, the old page keeps its rows until the new pages exist. A scan therefore
//! never misses a row, but must skip duplicates.

use bytes::Bytes;
use heliograph_cache::{Cache, TableSpec};

use super::{
    SledStore,
    directory::{Directory, PageVersion},
};
use crate::{
    Error, ReadMode,
    encryption::KeyView,
    metrics,
    state::{
        page::{EncodedPage, PageValue},
        value_log::ValuePointer,
    },
};

/// Maximum attempts for a read whose page or value is moved concurrently.
const MAX_READ_ATTEMPTS: u32 = 8;

/// The cache of decrypted pages. It is small because the operating system caches the files, and a
/// page that is read from there takes only a few microseconds to decrypt.
pub(crate) const PAGE_CACHE: TableSpec =
    TableSpec { name: "state_pages", memory_divisor: 1024, entry_bytes: 5 * 1024 };

pub(crate) const VALUE_MISSING: &str = "a value file is missing or truncated";

/// Decrypted pages without their buffered changes, by location. A location is never reused, so an
/// entry never becomes wrong.
pub(crate) type PageCache = Cache<ValuePointer, Bytes>;

/// A decrypted page and its buffered changes.
pub(crate) struct LoadedPage {
    pub(crate) version: PageVersion,
    content: Bytes,
}

impl LoadedPage {
    /// Returns the page's key. No row in the page has a smaller key.
    pub(crate) fn key(&self) -> &[u8] {
        self.version.key()
    }

    pub(crate) fn encoded(&self) -> EncodedPage<'_> {
        let changes = self.version.changes.as_deref().unwrap_or_default();
        EncodedPage { content: &self.content, changes }
    }

    /// Returns the page's location in a value file, or `None` if the index holds the page itself.
    pub(crate) fn pointer(&self) -> Option<ValuePointer> {
        self.version.pointer()
    }
}

/// Reads rows from pages, and keeps the most recently used page.
pub(crate) struct PageReader<'a> {
    store: &'a SledStore,
    mode: ReadMode,
    keys: KeyView,
    current: Option<LoadedPage>,
}

impl<'a> PageReader<'a> {
    /// Creates a reader for background work, which bypasses the page cache.
    pub(crate) fn new(store: &'a SledStore) -> Self {
        Self::with_mode(store, ReadMode::Disk)
    }

    pub(crate) fn with_mode(store: &'a SledStore, mode: ReadMode) -> Self {
        Self { store, mode, keys: store.keys.view(), current: None }
    }

    /// Returns the value stored at `key`, if any.
    pub(crate) fn get(&mut self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        for _ in 0..MAX_READ_ATTEMPTS {
            self.page_at(key)?;
            let Some(page) = &self.current else { return Ok(None) };
            let entry = self.store.check_page(page.encoded().find(key))?;
            let Some(entry) = entry else { return Ok(None) };
            if let Some(value) = self.value(key, entry)? {
                return Ok(Some(value));
            }
            self.current = None;
        }
        Err(self.store.corruption_error(VALUE_MISSING))
    }

    /// Returns up to `limit` rows with `from <= key < to`, in ascending key order.
    pub(crate) fn scan(
        &mut self,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, Error> {
        let mut rows = Vec::new();
        self.for_each_entry(from, to, |reader, key, entry| {
            if rows.len() == limit {
                return Ok(false);
            }
            let value = match reader.value(key, entry)? {
                Some(value) => Some(value),
                // A concurrent commit moved or deleted the row's value after its page was read, so
                // look up the row again.
                None => Self::with_mode(reader.store, reader.mode).get(key)?,
            };
            rows.extend(value.map(|value| (Bytes::copy_from_slice(key), value)));
            Ok(rows.len() < limit)
        })?;
        Ok(rows)
    }

    /// Returns up to `limit` keys with `from <= key < to`, in ascending order.
    pub(crate) fn keys(
        &mut self,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> Result<Vec<Bytes>, Error> {
        let mut keys = Vec::new();
        self.for_each_entry(from, to, |_, key, _| {
            if keys.len() < limit {
                keys.push(Bytes::copy_from_slice(key));
            }
            Ok(keys.len() < limit)
        })?;
        Ok(keys)
    }

    /// Calls `visit` once for each row with `from <= key < to`, in ascending order, until it
    /// returns `false`.
    fn for_each_entry(
        &mut self,
        from: &[u8],
        to: &[u8],
        mut visit: impl FnMut(&Self, &[u8], PageValue<'_>) -> Result<bool, Error>,
    ) -> Result<(), Error> {
        let mut from = from.to_vec();
        self.load(|directory| directory.page_at(&from).or_else(|| directory.page_after(None)))?;
        while let Some(loaded) = self.current.take() {
            let mut last_visited = None;
            let page = self.store.check_page(loaded.encoded().decode_range(&from, Some(to)))?;
            for (key, entry) in page.rows() {
                if !visit(self, key, entry)? {
                    return Ok(());
                }
                last_visited = Some(key);
            }
            // Continue after the last visited key. If a concurrent commit split this page, the next
            // page repeats some of the rows that were just visited.
            if let Some(last_visited) = last_visited {
                from = [last_visited, &[0]].concat();
            }
            let key = Some(loaded.key());
            self.load(|directory| directory.page_after(key).filter(|next| next.key() < to))?;
        }
        Ok(())
    }

    /// Returns the page that would contain `key`, if any.
    pub(crate) fn page_at(&mut self, key: &[u8]) -> Result<Option<&LoadedPage>, Error> {
        self.load(|directory| directory.page_at(key))
    }

    /// Like [`Self::page_at`], but moves the page out of the reader.
    pub(crate) fn take_page_at(&mut self, key: &[u8]) -> Result<Option<LoadedPage>, Error> {
        self.page_at(key)?;
        Ok(self.current.take())
    }

    /// Returns the page of rows that follows the page stored under `key`. Returns the first page if
    /// `key` is `None`.
    pub(crate) fn page_after(&mut self, key: Option<&[u8]>) -> Result<Option<&LoadedPage>, Error> {
        self.load(|directory| directory.page_after(key))
    }

    fn load(
        &mut self,
        find: impl Fn(&Directory) -> Option<PageVersion>,
    ) -> Result<Option<&LoadedPage>, Error> {
        for _ in 0..MAX_READ_ATTEMPTS {
            let Some(version) = find(&self.store.directory()) else {
                self.current = None;
                return Ok(None);
            };
            match &mut self.current {
                Some(loaded) if loaded.version.entry == version.entry => loaded.version = version,
                _ => self.current = self.load_page(version)?,
            }
            if self.current.is_some() {
                return Ok(self.current.as_ref());
            }
        }
        Err(self.store.corruption_error(VALUE_MISSING))
    }

    /// Returns a page from the cache, or reads it. Returns `None` if it was moved concurrently.
    pub(crate) fn load_page(&self, version: PageVersion) -> Result<Option<LoadedPage>, Error> {
        let pointer = version.pointer();
        let cache_key = pointer.filter(|_| self.mode != ReadMode::Disk);
        if let Some(content) = cache_key.and_then(|key| self.store.page_cache.get(&key)) {
            return Ok(Some(LoadedPage { version, content }));
        }
        let stored = match pointer {
            Some(pointer) => self.store.read_raw_value(pointer, self.mode)?,
            None => Some(version.entry.1.to_vec()),
        };
        let Some(stored) = stored else { return Ok(None) };
        metrics::page_read();
        let content = self.store.decode_value(version.key(), &stored, &self.keys)?;
        if let Some(key) = cache_key {
            self.store.page_cache.insert(key, content.clone());
        }
        Ok(Some(LoadedPage { version, content }))
    }

    /// Returns a row's value, reading it from its value file if it is not stored in the page.
    /// Returns `None` if a concurrent commit has deleted that file.
    fn value(&self, key: &[u8], entry: PageValue<'_>) -> Result<Option<Bytes>, Error> {
        match entry {
            PageValue::Inline(value) => Ok(Some(Bytes::copy_from_slice(value))),
            PageValue::External(pointer) => {
                let stored = self.store.read_raw_value(pointer, self.mode)?;
                stored.map(|stored| self.store.decode_value(key, &stored, &self.keys)).transpose()
            }
        }
    }
}
