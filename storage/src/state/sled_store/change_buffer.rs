//! The change buffer, which saves small changes to a page without rewriting the page.
//!
//! In a large store, a checkpoint changes one or two rows in each of many pages. Rewriting 4 KiB for
//! each of them would dominate the disk writes. The checkpoint instead appends these changes to
//! *change records* in the value files, and keeps them in memory, where reads apply them to the
//! stored page. Startup loads the records again.
//!
//! A page is rewritten when it has many changes, or when the *sweep* reaches it. The sweep visits
//! all pages in turn, and completes a round while records of the buffer's capacity are written.
//! Older records are then no longer needed, which bounds the memory, the disk space and the startup
//! time. InnoDB's change buffer is the model. See `docs/design/storage.md#the-change-buffer`.
//!
//! A change record lists these fields for each page, with big-endian integers:
//!
//! - The location of the stored page: file id, offset and length (each `u32`).
//! - The length of the changes (`u16`), and the changes in the format of `page::put_changes`.
//!
//! Locations are never reused while a record refers to them, because a record is written after its
//! pages, to the same or a newer file. Changes to a page that has moved are therefore obsolete.

use std::collections::BTreeSet;

use bytes::{Buf, BufMut};
use sled::IVec;

use super::{
    SledStore,
    directory::{Directory, IndexEntry},
    page_reader::{LoadedPage, VALUE_MISSING},
};
use crate::{
    Error, ReadMode, metrics,
    state::{
        page::{self, RowChange, TARGET_PAGE_BYTES},
        value_log::ValuePointer,
    },
};

/// A store with fewer pages buffers no changes, because rewriting all of its pages costs less than
/// the syncs of a commit.
const MIN_PAGES: usize = 16;

/// A page is rewritten once its changes reach half of its rows or half of its size. Reads would
/// otherwise become slow, and rewriting the page then only triples the bytes written.
const MAX_CHANGES_DIVISOR: usize = 2;

/// The capacity is at most half the size of all pages, so that a small store needs little space.
const CAPACITY_DIVISOR: usize = 2;

const PAGE_HEADER_BYTES: usize = ValuePointer::FIELDS_BYTES + 2;

/// Decides which pages a commit must rewrite, so that old change records can be deleted.
#[derive(Debug)]
pub(crate) struct Sweep {
    max_capacity: usize,
    /// The key at which the sweep continues.
    cursor: IVec,
    /// The number of pages that the sweep must visit to keep up with the records written so far.
    owed_pages: f64,
}

impl Sweep {
    /// Creates a sweep that keeps the change records at about `max_capacity` bytes.
    pub(crate) fn new(max_capacity: usize) -> Self {
        Self { max_capacity, cursor: IVec::default(), owed_pages: 0.0 }
    }

    /// Continues the sweep of the previous process. Starting at the first page would never reach
    /// the last pages of a node that restarts often.
    pub(crate) fn resume(&mut self, directory: &Directory) {
        self.cursor = directory.oldest_changed_page().unwrap_or_default();
    }

    /// Returns `true` if a commit may buffer changes.
    pub(crate) fn is_enabled(&self, directory: &Directory) -> bool {
        self.max_capacity > 0 && directory.page_count() >= MIN_PAGES
    }

    /// Accounts for new change records of `bytes` bytes.
    pub(crate) fn on_buffered(&mut self, directory: &Directory, bytes: usize) {
        let pages = directory.page_count();
        let capacity = self.max_capacity.min(pages * TARGET_PAGE_BYTES / CAPACITY_DIVISOR) as f64;
        // Sweep faster if the records exceed the capacity, as after a restart with less memory.
        let records = directory.records_from(directory.first_needed_record());
        let stored: usize = records.filter_map(|(_, entry)| Some(locate(&entry)?.bytes())).sum();
        let speed = (stored as f64 / capacity).max(1.0);
        // Count at least one page per commit, which limits the number of records.
        let bytes = bytes.max(TARGET_PAGE_BYTES);
        self.owed_pages += speed * pages as f64 * bytes as f64 / capacity;
        self.owed_pages = self.owed_pages.min(pages as f64);
    }

    /// Advances the sweep, and returns the keys of the visited pages that have buffered changes.
    pub(crate) fn advance(&mut self, directory: &Directory) -> BTreeSet<IVec> {
        let visits = self.owed_pages as usize;
        self.owed_pages -= visits as f64;
        let start = self.cursor.clone();
        let mut pages = directory.cycle_from(&start);
        let due = pages.by_ref().take(visits).filter(|(_, has_changes)| *has_changes);
        let due = due.map(|(key, _)| key.into()).collect();
        if let Some((key, _)) = pages.next() {
            self.cursor = key.into();
        }
        due
    }
}

/// Returns the location of a change record.
pub(crate) fn locate((key, stored): &IndexEntry) -> Option<ValuePointer> {
    ValuePointer::decode(key, stored)
}

/// Encodes changes to `page` for a change record. Returns `None` if the page should be rewritten.
pub(crate) fn encode_changes(page: &LoadedPage, changes: &[RowChange<'_>]) -> Option<Vec<u8>> {
    let pointer = page.pointer()?;
    // Rewriting a malformed page reports the corruption.
    let (rows, buffered) = page.encoded().counts().ok()?;
    if (buffered + changes.len()) * MAX_CHANGES_DIVISOR >= rows {
        return None;
    }
    let mut encoded = Vec::with_capacity(256);
    encoded.put_slice(&pointer.fields());
    encoded.put_u16(0);
    page::put_changes(changes, &mut encoded);
    let bytes = encoded.len() - PAGE_HEADER_BYTES;
    if (page.version.change_bytes() + bytes) * MAX_CHANGES_DIVISOR > pointer.bytes() {
        return None;
    }
    (&mut encoded[ValuePointer::FIELDS_BYTES..]).put_u16(u16::try_from(bytes).ok()?);
    Some(encoded)
}

/// Removes the changes to one page from the start of a change record, and returns them with the
/// page's location. Returns `None` if the record is malformed.
fn take_changes<'a>(record: &mut &'a [u8]) -> Option<(ValuePointer, &'a [u8])> {
    let (fields, mut rest) = record.split_first_chunk()?;
    let bytes = rest.try_get_u16().ok()?;
    let changes;
    (changes, *record) = rest.split_at_checked(bytes.into())?;
    Some((ValuePointer::from_fields(fields)?, changes))
}

impl SledStore {
    /// Reads the change records from number `first` on, and makes their changes visible.
    ///
    /// A commit also uses this function for its own records, so that it runs the same code as
    /// startup and notices a record that cannot be read.
    pub(super) fn load_change_records(&self, first: u64) -> Result<(), Error> {
        let malformed = || self.corruption_error("a change record is malformed");
        let keys = self.keys.view();
        let records: Vec<_> = self.directory().records_from(first).collect();
        for (number, entry) in records {
            let stored = self.read_raw_value(locate(&entry).ok_or_else(malformed)?, ReadMode::Disk);
            let stored = stored?.ok_or_else(|| self.corruption_error(VALUE_MISSING))?;
            let record = self.decode_value(&entry.0, &stored, &keys)?;
            let mut rest = &record[..];
            while !rest.is_empty() {
                let (pointer, changes) = take_changes(&mut rest).ok_or_else(malformed)?;
                let row_key = page::first_key(changes).ok_or_else(malformed)?;
                self.index().directory.write().add_changes(number, (row_key, pointer), changes);
            }
        }
        let directory = self.directory();
        metrics::state_pages(directory.page_count(), directory.change_bytes());
        Ok(())
    }
}
