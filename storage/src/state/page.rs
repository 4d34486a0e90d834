//! The format of a page in the state store. A page holds rows with adjacent keys, and is encrypted,
//! written and read as one unit.
//!
//! Before encryption, a page is a sequence of rows in ascending key order. Each row has these
//! fields, with big-endian integers:
//!
//! - Length of the prefix shared with the previous key (`u8`).
//! - Length of the key suffix (`u16`) and of the value (`u16`).
//! - The key suffix and the value.
//!
//! A value length of `0xffff` marks a large value that is stored in a separate file. The row then
//! holds a pointer instead of the value: file id, offset and length (each `u32`).

use bytes::{Buf, BufMut, Bytes};

use super::{keys::MAX_KEY_BYTES, value_log::ValuePointer};

/// Maximum size of a value that is stored directly in its page of rows. Larger values go to
/// separate value files. Messages are above this limit, while mailbox, device and timer rows are
/// below it.
pub(crate) const MAX_INLINE_BYTES: usize = 256;

/// Target page size, which holds on the order of 100 small rows. Changing one row rewrites the
/// whole page.
const TARGET_PAGE_BYTES: usize = 4 * 1024;
/// A page of rows is split when it exceeds this size. The limit is well above the target page size,
/// so that pages are not split too often.
const MAX_PAGE_BYTES: usize = 6 * 1024;

const ROW_HEADER_BYTES: usize = 1 + 2 + 2;
/// Value length that marks a value as stored in a value file.
const EXTERNAL_VALUE_MARKER: u16 = u16::MAX;

/// A row's value as stored in a page of rows. It is either the value itself or a pointer to the
/// value in a separate file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PageValue<'a> {
    /// A small value stored in the page.
    Inline(&'a [u8]),
    /// A pointer to a value that is too large for the page. The value is in a separate file and is
    /// encrypted on its own.
    External(ValuePointer),
}

/// A row's key and value within a page.
pub(crate) type PageRow<'a> = (&'a [u8], PageValue<'a>);

/// A decoded page of rows.
#[derive(Debug)]
pub(crate) struct Page {
    content: Bytes,
    /// The full keys of all rows, concatenated.
    keys: Vec<u8>,
    rows: Vec<RowSlot>,
}

/// Describes where a decoded page holds the key and the value of one row.
#[derive(Debug)]
struct RowSlot {
    /// End offset of the row's key in `keys`. The key starts where the previous key ends.
    key_end: u32,
    value: ValueLocation,
}

#[derive(Clone, Copy, Debug)]
enum ValueLocation {
    Inline { offset: u32, bytes: u16 },
    External(ValuePointer),
}

impl Page {
    /// Decodes a page written by [`encode`]. Returns `None` if it is malformed.
    pub(crate) fn decode(content: Bytes) -> Option<Self> {
        // Preallocate buffers that are large enough for most pages. Row lookups decode pages all
        // the time, so growing the buffers would be expensive.
        let (keys, rows) =
            (Vec::with_capacity(2 * content.len()), Vec::with_capacity(content.len() / 32));
        let mut page = Self { keys, rows, content: content.clone() };
        let mut rest = &content[..];
        let mut prev_start = 0;
        while !rest.is_empty() {
            if rest.len() < ROW_HEADER_BYTES {
                return None;
            }
            let shared = usize::from(rest.get_u8());
            let (key_bytes, value_bytes) = (usize::from(rest.get_u16()), rest.get_u16());
            let start = page.keys.len();
            let (key, tail) = rest.split_at_checked(key_bytes)?;
            if prev_start + shared > start || shared + key_bytes > MAX_KEY_BYTES {
                return None;
            }
            page.keys.extend_from_within(prev_start..prev_start + shared);
            page.keys.extend_from_slice(key);
            if !page.rows.is_empty() && page.keys[prev_start..start] >= page.keys[start..] {
                return None;
            }
            prev_start = start;
            let value = if value_bytes == EXTERNAL_VALUE_MARKER {
                let (fields, tail) = tail.split_first_chunk()?;
                rest = tail;
                ValueLocation::External(ValuePointer::from_fields(fields)?)
            } else {
                let offset = (content.len() - tail.len()) as u32;
                rest = tail.get(usize::from(value_bytes)..)?;
                ValueLocation::Inline { offset, bytes: value_bytes }
            };
            page.rows.push(RowSlot { key_end: page.keys.len() as u32, value });
        }
        Some(page)
    }

    /// Returns the value or pointer for `key`, if the page contains it.
    pub(crate) fn find(&self, key: &[u8]) -> Option<PageValue<'_>> {
        let index = self.lower_bound(key);
        (index < self.rows.len() && self.key(index) == key).then(|| self.entry(index))
    }

    /// Returns `true` if `key` is within this page's first and last keys, so no other page can
    /// contain it.
    pub(crate) fn spans(&self, key: &[u8]) -> bool {
        let last = self.rows.len().checked_sub(1);
        last.is_some_and(|last| self.key(0) <= key && key <= self.key(last))
    }

    /// Returns the two keys in this page that surround `key`: the last key less than `key`, and the
    /// first key greater than or equal to `key`.
    pub(crate) fn neighbors(&self, key: &[u8]) -> (Option<&[u8]>, Option<&[u8]>) {
        let index = self.lower_bound(key);
        (
            index.checked_sub(1).map(|index| self.key(index)),
            (index < self.rows.len()).then(|| self.key(index)),
        )
    }

    /// Returns the rows with keys greater than or equal to `key`.
    pub(crate) fn rows_from(&self, key: &[u8]) -> impl Iterator<Item = PageRow<'_>> {
        (self.lower_bound(key)..self.rows.len()).map(|index| (self.key(index), self.entry(index)))
    }

    /// Returns all rows in ascending key order.
    pub(crate) fn rows(&self) -> impl Iterator<Item = PageRow<'_>> {
        self.rows_from(&[])
    }

    fn lower_bound(&self, key: &[u8]) -> usize {
        let (mut low, mut high) = (0, self.rows.len());
        while low < high {
            let middle = low.midpoint(high);
            if self.key(middle) < key { low = middle + 1 } else { high = middle }
        }
        low
    }

    fn key(&self, index: usize) -> &[u8] {
        let start = index.checked_sub(1).map_or(0, |prev| self.rows[prev].key_end);
        &self.keys[start as usize..self.rows[index].key_end as usize]
    }

    fn entry(&self, index: usize) -> PageValue<'_> {
        match self.rows[index].value {
            ValueLocation::Inline { offset: index, bytes } => {
                PageValue::Inline(&self.content[index as usize..][..usize::from(bytes)])
            }
            ValueLocation::External(reference) => PageValue::External(reference),
        }
    }
}

/// Splits sorted rows into pages of similar size if they exceed the maximum page size.
pub(crate) fn split<'a, 'b>(rows: &'b [PageRow<'a>]) -> Vec<&'b [PageRow<'a>]> {
    let prev_keys = std::iter::once(&[][..]).chain(rows.iter().map(|(key, _)| *key));
    let sizes: Vec<_> =
        rows.iter().zip(prev_keys).map(|(row, prev_key)| row_bytes(row, prev_key)).collect();
    let bytes: usize = sizes.iter().sum();
    let count = if bytes > MAX_PAGE_BYTES { bytes.div_ceil(TARGET_PAGE_BYTES) } else { 1 };
    let target_bytes = bytes.div_ceil(count);
    let mut pages = Vec::new();
    let (mut start, mut page_bytes) = (0, 0);
    for (index, row_bytes) in sizes.into_iter().enumerate() {
        if page_bytes >= target_bytes {
            pages.push(&rows[start..index]);
            (start, page_bytes) = (index, 0);
        }
        page_bytes += row_bytes;
    }
    pages.extend((start < rows.len()).then(|| &rows[start..]));
    pages
}

/// Encodes rows, which must be sorted by key, as an unencrypted page.
pub(crate) fn encode(rows: &[PageRow<'_>]) -> Vec<u8> {
    let mut content = Vec::with_capacity(TARGET_PAGE_BYTES + TARGET_PAGE_BYTES / 8);
    let mut prev_key: &[u8] = &[];
    for row in rows {
        put_row(row, prev_key, &mut content);
        prev_key = row.0;
    }
    content
}

fn put_row((key, entry): &PageRow<'_>, prev_key: &[u8], content: &mut Vec<u8>) {
    let shared = common_prefix_len(key, prev_key);
    content.put_u8(shared as u8);
    content.put_u16((key.len() - shared) as u16);
    let length = match entry {
        PageValue::Inline(value) => {
            assert!(
                value.len() <= MAX_INLINE_BYTES,
                "a value of {} bytes is too large to store inline",
                value.len()
            );
            value.len() as u16
        }
        PageValue::External(_) => EXTERNAL_VALUE_MARKER,
    };
    content.put_u16(length);
    content.put_slice(&key[shared..]);
    match entry {
        PageValue::Inline(value) => content.put_slice(value),
        PageValue::External(reference) => content.put_slice(&reference.fields()),
    }
}

fn row_bytes((key, entry): &PageRow<'_>, prev_key: &[u8]) -> usize {
    let value_bytes = match entry {
        PageValue::Inline(value) => value.len(),
        PageValue::External(_) => ValuePointer::FIELDS_BYTES,
    };
    ROW_HEADER_BYTES + key.len() - common_prefix_len(key, prev_key) + value_bytes
}

fn common_prefix_len(key: &[u8], prev_key: &[u8]) -> usize {
    let shared = key.iter().zip(prev_key).take_while(|(a, b)| a == b).count();
    shared.min(usize::from(u8::MAX))
}

/// Fuzz target: checks that any page decoded from `input` survives splitting and re-encoding.
#[cfg(any(test, fuzzing))]
pub(crate) fn fuzz(input: &[u8]) {
    let Some(page) = Page::decode(Bytes::copy_from_slice(input)) else { return };
    let is_encodable = |(_, entry): &PageRow<'_>| match entry {
        PageValue::Inline(value) => value.len() <= MAX_INLINE_BYTES,
        PageValue::External(_) => true,
    };
    let rows: Vec<_> = page.rows().filter(is_encodable).collect();
    let round_trip =
        |rows| Page::decode(encode(rows).into()).expect("an encoded page should decode");
    let pages: Vec<_> = split(&rows).into_iter().map(round_trip).collect();
    let decoded: Vec<_> = pages.iter().flat_map(Page::rows).collect();
    assert_eq!(rows, decoded);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(content: &[u8]) -> Option<Page> {
        Page::decode(Bytes::copy_from_slice(content))
    }

    fn reference(file: u32) -> ValuePointer {
        ValuePointer::from_fields(&[0, 0, 0, file as u8, 0, 0, 0, 9, 0, 0, 1, 0]).unwrap()
    }

    /// Returns sorted keys with varied lengths and shared prefixes.
    fn keys() -> Vec<Vec<u8>> {
        let mut keys: Vec<_> = (0..600_u32)
            .map(|number| [&[7; 300][..(number % 300) as usize], &number.to_be_bytes()].concat())
            .collect();
        keys.extend([vec![], vec![0], vec![9; MAX_KEY_BYTES]]);
        keys.sort();
        keys
    }

    #[test]
    fn rows_are_found_after_page_split() {
        let keys = keys();
        let values: Vec<_> = (0..keys.len())
            .map(|index| vec![index as u8; index % (MAX_INLINE_BYTES + 1)])
            .collect();
        let entry = |(index, value)| match index % 5 {
            0 => PageValue::External(reference(index as u32)),
            _ => PageValue::Inline(value),
        };
        let entries = values.iter().map(Vec::as_slice).enumerate().map(entry);
        let rows: Vec<_> = keys.iter().map(Vec::as_slice).zip(entries).collect();
        let pages = split(&rows);
        assert!(pages.len() > 10, "{} pages", pages.len());
        assert_eq!(pages.concat(), rows);
        for expected in pages {
            let content = encode(expected);
            assert!(content.len() < TARGET_PAGE_BYTES + 2 * (MAX_KEY_BYTES + MAX_INLINE_BYTES));
            let page = decode(&content).unwrap();
            let decoded: Vec<_> = page.rows().collect();
            assert_eq!(decoded, expected);
            for (index, (key, entry)) in decoded.iter().enumerate() {
                assert_eq!(page.find(key), Some(*entry));
                assert_eq!(page.find(&[key, &[0xff][..]].concat()), None);
                assert_eq!(page.rows_from(key).count(), decoded.len() - index);
            }
        }
        assert!(split(&[]).is_empty());
        assert_eq!(decode(&[]).unwrap().rows().count(), 0);
    }

    #[test]
    fn split_produces_evenly_sized_pages() {
        let keys: Vec<_> = (0..1_000_u32).map(u32::to_be_bytes).collect();
        let rows: Vec<_> = keys.iter().map(|key| (&key[..], PageValue::Inline(&[1; 10]))).collect();
        let sizes: Vec<_> = split(&rows).into_iter().map(|rows| encode(rows).len()).collect();
        assert_eq!(sizes.len(), 4, "{sizes:?}");
        let (min, max) = (sizes.iter().min().unwrap(), sizes.iter().max().unwrap());
        assert!(max - min < 100 && *max <= TARGET_PAGE_BYTES + 20, "{sizes:?}");
    }

    #[test]
    fn malformed_page_decodes_as_none() {
        let rows = [
            (&b"key"[..], PageValue::Inline(b"value")),
            (b"keys", PageValue::External(reference(1))),
        ];
        let content = encode(&rows);
        for end in 0..content.len() {
            // A page that is truncated exactly between two rows must still decode. Only the page's
            // checksum can detect that case.
            assert_eq!(decode(&content[..end]).is_some(), end == 0 || end == 13, "{end}");
        }
        let unordered = [&content[..13], &content[..13]].concat();
        assert!(decode(&unordered).is_none());
        assert!(
            decode(&[1, 0, 1, 0, 0, 7]).is_none(),
            "the first row should not be able to share a key prefix"
        );
    }

    /// Compares the encoding with the example in `docs/reference/state-format.md`.
    #[test]
    fn format_matches_documentation() {
        let rows = [
            (&b"key"[..], PageValue::Inline(b"value")),
            (b"keys", PageValue::External(reference(7))),
        ];
        let content = encode(&rows);
        let hex: String = content.iter().map(|byte| format!("{byte:02x}")).collect();
        let reference = include_str!("../../../docs/reference/state-format.md");
        assert!(
            reference.replace(char::is_whitespace, "").contains(&hex),
            "state-format.md should contain {hex}"
        );
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_input_round_trips_or_is_rejected(input: Vec<u8>) {
            fuzz(&input);
        }
    }
}
