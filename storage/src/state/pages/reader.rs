//! Reading rows of the sled store: the page that a row is in, and its value where that stands apart.
//!
//! Commits go on meanwhile, and move values and pages to other files: a reader that finds a file gone
//! looks again. A page that is cut into several keeps its rows until the new ones are there, so that a
//! reader who goes from page to page meets each row, and some twice.

use bytes::Bytes;

use super::page::{Page, PageValue};
use crate::{
    Error,
    encryption::KeyView,
    error::io_error,
    state::{
        sled_store::{SledStore, index::IndexEntry},
        store::Lookup,
        value_log::ValuePointer,
    },
};

/// How often a read looks again whose page or value moved between its look-ups.
const MAX_READ_ATTEMPTS: u32 = 8;

pub(crate) const VALUE_MISSING: &str = "a value file is missing or cut";

/// A page as it was found.
pub(crate) struct LoadedPage {
    /// What sled has of it.
    pub(crate) entry: IndexEntry,
    pub(crate) page: Page,
}

impl LoadedPage {
    /// The page's key: at or below those of its rows.
    pub(crate) fn key(&self) -> &[u8] {
        &self.entry.0
    }

    /// Where it and the large values of its rows stand.
    pub(crate) fn pointers(&self) -> impl Iterator<Item = ValuePointer> {
        let external = self.page.rows().filter_map(|(_, entry)| match entry {
            PageValue::External(pointer) => Some(pointer),
            PageValue::Inline(_) => None,
        });
        self.pointer().into_iter().chain(external)
    }

    /// Where it stands, unless it is small.
    pub(crate) fn pointer(&self) -> Option<ValuePointer> {
        ValuePointer::decode(&self.entry.0, &self.entry.1)
    }
}

/// Reads rows one after the other, and keeps the page of the last one.
pub(crate) struct PageReader<'a> {
    store: &'a SledStore,
    keys: KeyView,
    cached: Option<LoadedPage>,
}

impl<'a> PageReader<'a> {
    pub(crate) fn new(store: &'a SledStore) -> Self {
        Self { store, keys: store.keys.view(), cached: None }
    }

    /// The value at `key`.
    pub(crate) fn get(&mut self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        for _ in 0..MAX_READ_ATTEMPTS {
            // sled copies a leaf for each answer, and a checkpoint asks for all of its rows.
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

    /// The value at `key`, or the gap between its neighbours in its page.
    pub(crate) fn lookup(&mut self, key: &[u8]) -> Result<Lookup, Error> {
        if let Some(value) = self.get(key)? {
            return Ok(Lookup::Found(value));
        }
        let neighbors = self.cached.as_ref().map(|loaded| loaded.page.neighbors(key));
        let (prev, next) = neighbors.unwrap_or_default();
        Ok(Lookup::gap_between(prev, key, next))
    }

    /// At most `limit` rows with `from <= key < to`, ascending.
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
                // It moved or went meanwhile.
                None => Self::new(reader.store).get(key)?,
            };
            rows.extend(value.map(|value| (Bytes::copy_from_slice(key), value)));
            Ok(rows.len() < limit)
        })?;
        Ok(rows)
    }

    /// At most `limit` keys with `from <= key < to`, ascending.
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

    /// Hears of the rows with `from <= key < to`, ascending, each once, until it answers `false`.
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
            // Where the page was cut since it was read, the next one has rows of it again.
            if let Some(last_visited) = last_visited {
                from = [last_visited, &[0]].concat();
            }
            self.page_after(Some(loaded.key()))?;
        }
        Ok(())
    }

    /// The page that has the row at `key`, if any has.
    pub(crate) fn page_at(&mut self, key: &[u8]) -> Result<Option<&LoadedPage>, Error> {
        self.load_with_retry(|store| store.with_index(|db| db.page_at(key)))
    }

    /// The same, to keep.
    pub(crate) fn take_page_at(&mut self, key: &[u8]) -> Result<Option<LoadedPage>, Error> {
        self.page_at(key)?;
        Ok(self.cached.take())
    }

    /// The page after the one at `key`; the first for `None`.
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

    /// Opens a page; `None` where it has moved.
    pub(crate) fn load_page(&self, entry: IndexEntry) -> Result<Option<LoadedPage>, Error> {
        let Some(stored) = self.store.read_raw_page(&entry)? else { return Ok(None) };
        let content = self.store.decode_value(&entry.0, &stored, &self.keys)?;
        let page =
            Page::decode(content).ok_or_else(|| self.store.corruption_error("page of rows"))?;
        Ok(Some(LoadedPage { entry, page }))
    }

    /// A row's value; `None` where it has moved.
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

impl SledStore {
    /// A page as it is stored; `None` where it has moved.
    pub(crate) fn read_raw_page(
        &self,
        (key, stored): &IndexEntry,
    ) -> Result<Option<Vec<u8>>, Error> {
        match ValuePointer::decode(key, stored) {
            Some(pointer) => self.read_raw_value(pointer),
            None => Ok(Some(stored.to_vec())),
        }
    }

    /// What stands there; `None` where the file is gone or ends before.
    pub(crate) fn read_raw_value(&self, pointer: ValuePointer) -> Result<Option<Vec<u8>>, Error> {
        self.value_log.read(pointer).map_err(|error| io_error("read", &self.dir, error))
    }
}
