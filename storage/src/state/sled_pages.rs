//! Reading rows of the sled store: the page that a row is in, and its value where that stands apart.
//!
//! Commits go on meanwhile, and move values and pages to other files: a reader that finds a file gone
//! looks again. A page that is cut into several keeps its rows until the new ones are there, so that a
//! reader who goes from page to page meets each row, and some twice.

use bytes::Bytes;

use super::{
    page::{Entry, Page},
    sled_database::PageEntry,
    sled_store::SledStore,
    store::Lookup,
    values::Reference,
};
use crate::{Error, error::io_error, seal::KeyView};

/// How often a read looks again whose page or value moved between its look-ups.
const LOOKS_MAX: u32 = 8;

pub(super) const VALUE_MISSING: &str = "a value file is missing or cut";

/// A page as it was found.
pub(super) struct FoundPage {
    /// What sled has of it.
    pub(super) entry: PageEntry,
    pub(super) page: Page,
}

impl FoundPage {
    /// The page's key: at or below those of its rows.
    pub(super) fn key(&self) -> &[u8] {
        &self.entry.0
    }

    /// Where it and the large values of its rows stand.
    pub(super) fn references(&self) -> impl Iterator<Item = Reference> {
        let large = self.page.rows().filter_map(|(_, entry)| match entry {
            Entry::Large(reference) => Some(reference),
            Entry::Inline(_) => None,
        });
        self.reference().into_iter().chain(large)
    }

    /// Where it stands, unless it is small.
    pub(super) fn reference(&self) -> Option<Reference> {
        Reference::decode(&self.entry.0, &self.entry.1)
    }
}

/// Reads rows one after the other, and keeps the page of the last one.
pub(super) struct PageReader<'a> {
    store: &'a SledStore,
    keys: KeyView,
    last: Option<FoundPage>,
}

impl<'a> PageReader<'a> {
    pub(super) fn new(store: &'a SledStore) -> Self {
        Self { store, keys: store.keys.view(), last: None }
    }

    /// The value at `key`.
    pub(super) fn get(&mut self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        for _ in 0..LOOKS_MAX {
            // sled copies a leaf for each answer, and a checkpoint asks for all of its rows.
            if !self.last.as_ref().is_some_and(|found| found.page.spans(key)) {
                self.page_at(key)?;
            }
            let entry = self.last.as_ref().and_then(|found| found.page.find(key));
            let Some(entry) = entry else { return Ok(None) };
            if let Some(value) = self.value(key, entry)? {
                return Ok(Some(value));
            }
            self.last = None;
        }
        Err(self.store.damage(VALUE_MISSING))
    }

    /// The value at `key`, or the gap between its neighbours in its page.
    pub(super) fn look_up(&mut self, key: &[u8]) -> Result<Lookup, Error> {
        if let Some(value) = self.get(key)? {
            return Ok(Lookup::Found(value));
        }
        let neighbours = self.last.as_ref().map(|found| found.page.neighbours(key));
        let (before, behind) = neighbours.unwrap_or_default();
        Ok(Lookup::between(before, key, behind))
    }

    /// At most `limit` rows with `from <= key < to`, ascending.
    pub(super) fn scan(
        &mut self,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, Error> {
        let mut rows = Vec::new();
        self.each_key(from, to, |reader, key, entry| {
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
    pub(super) fn keys(
        &mut self,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> Result<Vec<Bytes>, Error> {
        let mut keys = Vec::new();
        self.each_key(from, to, |_, key, _| {
            if keys.len() < limit {
                keys.push(Bytes::copy_from_slice(key));
            }
            Ok(keys.len() < limit)
        })?;
        Ok(keys)
    }

    /// Hears of the rows with `from <= key < to`, ascending, each once, until it answers `false`.
    fn each_key(
        &mut self,
        from: &[u8],
        to: &[u8],
        mut hear: impl FnMut(&Self, &[u8], Entry<'_>) -> Result<bool, Error>,
    ) -> Result<(), Error> {
        let mut from = from.to_vec();
        self.page_at(&from)?;
        if self.last.is_none() {
            self.page_after(None)?;
        }
        while let Some(found) = self.last.take() {
            let mut heard = None;
            for (key, entry) in found.page.rows_from(&from) {
                if key >= to || !hear(self, key, entry)? {
                    return Ok(());
                }
                heard = Some(key);
            }
            // Where the page was cut since it was read, the next one has rows of it again.
            if let Some(heard) = heard {
                from = [heard, &[0]].concat();
            }
            self.page_after(Some(found.key()))?;
        }
        Ok(())
    }

    /// The page that has the row at `key`, if any has.
    pub(super) fn page_at(&mut self, key: &[u8]) -> Result<Option<&FoundPage>, Error> {
        self.read(|store| store.call(|db| db.page_at(key)))
    }

    /// The same, to keep.
    pub(super) fn take_at(&mut self, key: &[u8]) -> Result<Option<FoundPage>, Error> {
        self.page_at(key)?;
        Ok(self.last.take())
    }

    /// The page after the one at `key`; the first for `None`.
    pub(super) fn page_after(&mut self, key: Option<&[u8]>) -> Result<Option<&FoundPage>, Error> {
        self.read(|store| store.call(|db| db.page_after(key)))
    }

    fn read(
        &mut self,
        find: impl Fn(&SledStore) -> Result<Option<PageEntry>, Error>,
    ) -> Result<Option<&FoundPage>, Error> {
        for _ in 0..LOOKS_MAX {
            let Some(entry) = find(self.store)? else {
                self.last = None;
                return Ok(None);
            };
            if self.last.as_ref().is_none_or(|last| last.entry != entry) {
                self.last = self.open(entry)?;
            }
            if self.last.is_some() {
                return Ok(self.last.as_ref());
            }
        }
        Err(self.store.damage(VALUE_MISSING))
    }

    /// Opens a page; `None` where it has moved.
    pub(super) fn open(&self, entry: PageEntry) -> Result<Option<FoundPage>, Error> {
        let Some(stored) = self.store.stored_page(&entry)? else { return Ok(None) };
        let content = self.store.open_value(&entry.0, &stored, &self.keys)?;
        let page = Page::decode(content).ok_or_else(|| self.store.damage("page of rows"))?;
        Ok(Some(FoundPage { entry, page }))
    }

    /// A row's value; `None` where it has moved.
    fn value(&self, key: &[u8], entry: Entry<'_>) -> Result<Option<Bytes>, Error> {
        match entry {
            Entry::Inline(value) => Ok(Some(Bytes::copy_from_slice(value))),
            Entry::Large(reference) => {
                let stored = self.store.stored_at(reference)?;
                stored.map(|stored| self.store.open_value(key, &stored, &self.keys)).transpose()
            }
        }
    }
}

impl SledStore {
    /// A page as it is stored; `None` where it has moved.
    pub(super) fn stored_page(&self, (key, stored): &PageEntry) -> Result<Option<Vec<u8>>, Error> {
        match Reference::decode(key, stored) {
            Some(reference) => self.stored_at(reference),
            None => Ok(Some(stored.to_vec())),
        }
    }

    /// What stands there; `None` where the file is gone or ends before.
    pub(super) fn stored_at(&self, reference: Reference) -> Result<Option<Vec<u8>>, Error> {
        self.values.read(reference).map_err(|error| io_error("read", &self.dir, error))
    }
}
