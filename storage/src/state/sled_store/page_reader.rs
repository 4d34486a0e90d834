//! Reads rows from the sled store by loading their pages and any external values.
//!
//! Concurrent commits may move pages and values to other files, so a read retries if its file was
//! deleted. During a split, the old page keeps its rows until the new pages exist. A scan therefore
//! never misses a row, but must skip duplicates.

use bytes::Bytes;

use super::{SledStore, index::IndexEntry};
use crate::{
    Error,
    encryption::KeyView,
    state::{
        page::{Page, PageValue},
        store::Lookup,
        value_log::ValuePointer,
    },
};

/// Maximum attempts for a read whose page or value is moved concurrently.
const MAX_READ_ATTEMPTS: u32 = 8;

pub(crate) const VALUE_MISSING: &str = "a value file is missing or truncated";

/// A decoded page and its index entry.
pub(crate) struct LoadedPage {
    /// sled's entry for this page of rows. The entry consists of the page's key, and either the
    /// encoded page or a pointer to the page.
    pub(crate) entry: IndexEntry,
    pub(crate) page: Page,
}

impl LoadedPage {
    /// Returns the key under which sled stores this page of rows. No row in the page has a smaller
    /// key.
    pub(crate) fn key(&self) -> &[u8] {
        &self.entry.0
    }

    /// Returns the value file pointers of the page and of its large values.
    pub(crate) fn pointers(&self) -> impl Iterator<Item = ValuePointer> {
        let external = self.page.rows().filter_map(|(_, entry)| match entry {
            PageValue::External(pointer) => Some(pointer),
            PageValue::Inline(_) => None,
        });
        self.pointer().into_iter().chain(external)
    }

    /// Returns the location of this page of rows in a value file. Returns `None` if the page is
    /// small enough to be stored directly in sled.
    pub(crate) fn pointer(&self) -> Option<ValuePointer> {
        ValuePointer::decode(&self.entry.0, &self.entry.1)
    }
}

/// Reads rows from pages, caching the most recently used page.
pub(crate) struct PageReader<'a> {
    store: &'a SledStore,
    keys: KeyView,
    cached: Option<LoadedPage>,
}

impl<'a> PageReader<'a> {
    pub(crate) fn new(store: &'a SledStore) -> Self {
        Self { store, keys: store.keys.view(), cached: None }
    }

    /// Returns the value stored at `key`, if any.
    pub(crate) fn get(&mut self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        for _ in 0..MAX_READ_ATTEMPTS {
            // Reuse the cached page if it covers `key`, instead of searching sled. Each search
            // copies a sled tree node, and a checkpoint looks up every row that it changes.
            if !self.cached.as_ref().is_some_and(|loaded| loaded.page.spans(key)) {
                self.page_at(key)?;
            }
            let entry = self.cached.as_ref().and_then(|loaded| loaded.page.find(key));
            let Some(entry) = entry else { return Ok(None) };
            if let Some(value) = self.value(key, entry)? {
                return Ok(Some(value));
            }
            self.cached = None;
        }
        Err(self.store.corruption_error(VALUE_MISSING))
    }

    /// Returns the value at `key`. If the row does not exist, returns the empty key range between
    /// the neighboring rows in the same page.
    pub(crate) fn lookup(&mut self, key: &[u8]) -> Result<Lookup, Error> {
        if let Some(value) = self.get(key)? {
            return Ok(Lookup::Found(value));
        }
        let neighbors = self.cached.as_ref().map(|loaded| loaded.page.neighbors(key));
        let (prev, next) = neighbors.unwrap_or_default();
        Ok(Lookup::gap_between(prev, key, next))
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
                None => Self::new(reader.store).get(key)?,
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
        self.page_at(&from)?;
        if self.cached.is_none() {
            self.page_after(None)?;
        }
        while let Some(loaded) = self.cached.take() {
            let mut last_visited = None;
            for (key, entry) in loaded.page.rows_from(&from) {
                if key >= to || !visit(self, key, entry)? {
                    return Ok(());
                }
                last_visited = Some(key);
            }
            // Continue after the last visited key. If a concurrent commit split this page, the next
            // page repeats some of the rows that were just visited.
            if let Some(last_visited) = last_visited {
                from = [last_visited, &[0]].concat();
            }
            self.page_after(Some(loaded.key()))?;
        }
        Ok(())
    }

    /// Returns the page that would contain `key`, if any.
    pub(crate) fn page_at(&mut self, key: &[u8]) -> Result<Option<&LoadedPage>, Error> {
        self.load_with_retry(|store| store.with_index(|db| db.page_at(key)))
    }

    /// Loads the page of rows whose key range covers `key`, if any. Removes the page from this
    /// reader's cache and returns it.
    pub(crate) fn take_page_at(&mut self, key: &[u8]) -> Result<Option<LoadedPage>, Error> {
        self.page_at(key)?;
        Ok(self.cached.take())
    }

    /// Returns the page of rows that follows the page stored under `key`. Returns the first page if
    /// `key` is `None`.
    pub(crate) fn page_after(&mut self, key: Option<&[u8]>) -> Result<Option<&LoadedPage>, Error> {
        self.load_with_retry(|store| store.with_index(|db| db.page_after(key)))
    }

    fn load_with_retry(
        &mut self,
        find: impl Fn(&SledStore) -> Result<Option<IndexEntry>, Error>,
    ) -> Result<Option<&LoadedPage>, Error> {
        for _ in 0..MAX_READ_ATTEMPTS {
            let Some(entry) = find(self.store)? else {
                self.cached = None;
                return Ok(None);
            };
            if self.cached.as_ref().is_none_or(|cached| cached.entry != entry) {
                self.cached = self.load_page(entry)?;
            }
            if self.cached.is_some() {
                return Ok(self.cached.as_ref());
            }
        }
        Err(self.store.corruption_error(VALUE_MISSING))
    }

    /// Reads, decrypts and decodes a page. Returns `None` if it was moved concurrently.
    pub(crate) fn load_page(&self, entry: IndexEntry) -> Result<Option<LoadedPage>, Error> {
        let Some(stored) = self.store.read_raw_page(&entry)? else { return Ok(None) };
        let content = self.store.decode_value(&entry.0, &stored, &self.keys)?;
        let page = Page::decode(content).ok_or_else(|| {
            self.store.corruption_error("a page of rows in the state database is malformed")
        })?;
        Ok(Some(LoadedPage { entry, page }))
    }

    /// Returns a row's value, reading it from its value file if it is not stored in the page.
    /// Returns `None` if a concurrent commit has deleted that file.
    fn value(&self, key: &[u8], entry: PageValue<'_>) -> Result<Option<Bytes>, Error> {
        match entry {
            PageValue::Inline(value) => Ok(Some(Bytes::copy_from_slice(value))),
            PageValue::External(pointer) => {
                let stored = self.store.read_raw_value(pointer)?;
                stored.map(|stored| self.store.decode_value(key, &stored, &self.keys)).transpose()
            }
        }
    }
}
