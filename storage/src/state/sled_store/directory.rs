//! The page directory: an in-memory copy of sled's index, and the buffered changes of each page.
//!
//! Searching sled copies a tree node and often reads it from disk, which costs more than reading
//! the page itself. Reads therefore use only this copy, which needs about 4% of the pages' size.

use std::{
    collections::BTreeMap,
    ops::Bound::{Excluded, Unbounded},
    sync::Arc,
};

use sled::IVec;

use crate::state::{memtable::RowKey, value_log::ValuePointer};

/// Prefix of the index keys of change records, which is followed by the record's number. No row has
/// such a key, because the prefix lies in the store's own key range.
const RECORD_KEY_PREFIX: &[u8] = b"\0\0\0\0changes";

/// An entry of the index for one page of rows: the page's key, and either the page itself or a
/// pointer to it. The page's key is less than or equal to the key of its first row.
pub(crate) type IndexEntry = (IVec, IVec);

/// The state of a page at one moment: its index entry, and the changes since it was written.
#[derive(Clone, Debug)]
pub(crate) struct PageVersion {
    pub(crate) entry: IndexEntry,
    pub(crate) changes: Option<Arc<[u8]>>,
}

impl PageVersion {
    /// Returns the page's key. No row in the page has a smaller key.
    pub(crate) fn key(&self) -> &[u8] {
        &self.entry.0
    }

    /// Returns the page's location in a value file, or `None` if the index holds the page itself.
    pub(crate) fn pointer(&self) -> Option<ValuePointer> {
        ValuePointer::decode(&self.entry.0, &self.entry.1)
    }

    /// Returns the size of the buffered changes, which grows with each change.
    pub(crate) fn change_bytes(&self) -> usize {
        self.changes.as_deref().map_or(0, <[u8]>::len)
    }
}

#[derive(Debug)]
struct PageSlot {
    stored: IVec,
    /// The buffered changes, oldest first, and the number of the record that holds the oldest.
    changes: Option<(Arc<[u8]>, u64)>,
}

#[derive(Debug)]
struct RecordSlot {
    stored: IVec,
    /// Number of pages whose oldest buffered change is in this record.
    first_changes: usize,
}

/// The index entries of all pages and change records.
#[derive(Debug, Default)]
pub(crate) struct Directory {
    pages: BTreeMap<RowKey, PageSlot>,
    records: BTreeMap<u64, RecordSlot>,
    /// Total size of the buffered changes of all pages.
    change_bytes: usize,
}

/// Returns the index key of the change record with this number.
pub(crate) fn record_key(number: u64) -> Vec<u8> {
    [RECORD_KEY_PREFIX, &number.to_be_bytes()].concat()
}

/// Returns the number of a change record, or `None` if `key` is the key of a page or a row.
pub(crate) fn record_number(key: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(key.strip_prefix(RECORD_KEY_PREFIX)?.try_into().ok()?))
}

impl Directory {
    /// Returns the value of the index entry at `key`.
    pub(crate) fn get(&self, key: &[u8]) -> Option<&IVec> {
        match record_number(key) {
            Some(number) => self.records.get(&number).map(|record| &record.stored),
            None => self.pages.get(&RowKey::new(key)).map(|page| &page.stored),
        }
    }

    /// Sets or removes an index entry. A page that is written includes its buffered changes, so
    /// they are discarded.
    pub(crate) fn set(&mut self, key: &[u8], stored: Option<&[u8]>) {
        let stored = stored.map(IVec::from);
        if let Some(number) = record_number(key) {
            let first_changes = self.records.remove(&number).map_or(0, |old| old.first_changes);
            self.records
                .extend(stored.map(|stored| (number, RecordSlot { stored, first_changes })));
            return;
        }
        let previous = match stored {
            Some(stored) => self.pages.insert(RowKey::new(key), PageSlot { stored, changes: None }),
            None => self.pages.remove(&RowKey::new(key)),
        };
        if let Some((changes, record)) = previous.and_then(|page| page.changes) {
            self.change_bytes -= changes.len();
            self.records.entry(record).and_modify(|record| record.first_changes -= 1);
        }
    }

    /// Appends changes from a change record to the page that covers `row_key`, if that page is
    /// still stored at `pointer`. Otherwise the page was written later, and includes the changes.
    pub(crate) fn add_changes(
        &mut self,
        record: u64,
        (row_key, pointer): (&[u8], ValuePointer),
        added: &[u8],
    ) {
        let covering = self.pages.range_mut(..=RowKey::new(row_key)).next_back();
        let Some((key, page)) = covering else { return };
        if ValuePointer::decode(key, &page.stored) != Some(pointer) {
            return;
        }
        self.change_bytes += added.len();
        match &mut page.changes {
            Some((changes, _)) => *changes = [changes, added].concat().into(),
            None => {
                page.changes = Some((added.into(), record));
                self.records.entry(record).and_modify(|record| record.first_changes += 1);
            }
        }
    }

    /// Returns the page whose key range covers `key`, if there is such a page.
    pub(crate) fn page_at(&self, key: &[u8]) -> Option<PageVersion> {
        self.pages.range(..=RowKey::new(key)).next_back().map(version)
    }

    /// Returns the page that follows the page at `key`, or the first page if `key` is `None`.
    pub(crate) fn page_after(&self, key: Option<&[u8]>) -> Option<PageVersion> {
        let from = key.map(RowKey::new).map_or(Unbounded, Excluded);
        self.pages.range((from, Unbounded)).next().map(version)
    }

    /// Returns the keys of all pages, starting at `start` and wrapping around after the last page.
    /// Each key comes with whether its page has buffered changes.
    pub(crate) fn cycle_from(&self, start: &[u8]) -> impl Iterator<Item = (&[u8], bool)> {
        let pages = self.pages.range(RowKey::new(start)..);
        let pages = pages.chain(self.pages.range(..RowKey::new(start)));
        pages.map(|(key, page)| (&key[..], page.changes.is_some()))
    }

    /// Returns the key of the page that has the oldest buffered change. Visits all pages.
    pub(crate) fn oldest_changed_page(&self) -> Option<IVec> {
        let changed =
            self.pages.iter().filter_map(|(key, page)| Some((page.changes.as_ref()?.1, key)));
        changed.min().map(|(_, key)| key[..].into())
    }

    /// Returns the index entries of the pages.
    pub(crate) fn pages(&self) -> impl Iterator<Item = (&[u8], &IVec)> {
        self.pages.iter().map(|(key, page)| (&key[..], &page.stored))
    }

    /// Returns the index entries of the change records whose number is at least `first`.
    pub(crate) fn records_from(&self, first: u64) -> impl Iterator<Item = (u64, IndexEntry)> {
        let records = self.records.range(first..);
        records.map(|(number, slot)| (*number, (record_key(*number).into(), slot.stored.clone())))
    }

    /// Returns the number of the next change record.
    pub(crate) fn next_record(&self) -> u64 {
        self.records.last_key_value().map_or(0, |(number, _)| number + 1)
    }

    /// Returns the number of the oldest change record that is still needed. All changes in older
    /// records have been written to their pages.
    pub(crate) fn first_needed_record(&self) -> u64 {
        let needed = self.records.iter().find(|(_, record)| record.first_changes > 0);
        needed.map_or_else(|| self.next_record(), |(number, _)| *number)
    }

    pub(crate) fn page_count(&self) -> usize {
        self.pages.len()
    }

    /// Returns the memory that the buffered changes of all pages use, in bytes.
    pub(crate) fn change_bytes(&self) -> usize {
        self.change_bytes
    }
}

fn version((key, page): (&RowKey, &PageSlot)) -> PageVersion {
    let changes = page.changes.as_ref().map(|(changes, _)| Arc::clone(changes));
    PageVersion { entry: (key[..].into(), page.stored.clone()), changes }
}
