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
//!
//! The buffered changes of a page have the same layout, but are in the order in which they were
//! made. In a change, a value length of `0xfffe` deletes the row.

use std::{cmp::Ordering, ops::Range};

use bytes::BufMut;

use super::{keys::MAX_KEY_BYTES, value_log::ValuePointer};

/// Maximum size of a value that is stored directly in its page of rows. Larger values go to
/// separate value files. Messages are above this limit, while mailbox, device and timer rows are
/// below it.
pub(crate) const MAX_INLINE_BYTES: usize = 256;

/// Target page size, which holds on the order of 100 small rows. Changing one row rewrites the
/// whole page.
pub(crate) const TARGET_PAGE_BYTES: usize = 4 * 1024;
/// A page of rows is split when it exceeds this size. The limit is well above the target page size,
/// so that pages are not split too often.
const MAX_PAGE_BYTES: usize = 6 * 1024;

const ROW_HEADER_BYTES: usize = 1 + 2 + 2;
/// Value length that marks a value as stored in a value file.
const EXTERNAL_VALUE_MARKER: u16 = u16::MAX;
/// Value length that marks a change as a deletion.
const DELETED_MARKER: u16 = u16::MAX - 1;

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

/// A change to one row: its key and its new value. `None` deletes the row.
pub(crate) type RowChange<'a> = (&'a [u8], Option<PageValue<'a>>);

/// The error for a page or a list of changes that is not in the format above.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Malformed;

/// One row or change as it is encoded.
struct EncodedRow<'a> {
    /// Length of the prefix that the key shares with the previous key.
    shared: usize,
    suffix: &'a [u8],
    /// The value length, which may be a marker.
    value_bytes: u16,
    /// The value or its pointer.
    value: &'a [u8],
}

impl<'a> EncodedRow<'a> {
    /// Removes the first row from `encoded`. Returns `None` if no row is left.
    #[inline]
    fn take(encoded: &mut &'a [u8]) -> Result<Option<Self>, Malformed> {
        let Some((&[shared, key_high, key_low, value_high, value_low], rest)) =
            encoded.split_first_chunk::<ROW_HEADER_BYTES>()
        else {
            return if encoded.is_empty() { Ok(None) } else { Err(Malformed) };
        };
        let suffix_bytes = usize::from(u16::from_be_bytes([key_high, key_low]));
        let value_bytes = u16::from_be_bytes([value_high, value_low]);
        let stored_bytes = match value_bytes {
            DELETED_MARKER => 0,
            EXTERNAL_VALUE_MARKER => ValuePointer::FIELDS_BYTES,
            bytes => usize::from(bytes),
        };
        let (row, rest) = rest.split_at_checked(suffix_bytes + stored_bytes).ok_or(Malformed)?;
        let (suffix, value) = row.split_at(suffix_bytes);
        *encoded = rest;
        Ok(Some(Self { shared: shared.into(), suffix, value_bytes, value }))
    }

    /// Returns the row's value, or `None` for a deletion.
    fn value(&self) -> Result<Option<PageValue<'a>>, Malformed> {
        Ok(match self.value_bytes {
            DELETED_MARKER => None,
            EXTERNAL_VALUE_MARKER => {
                let pointer = self.value.first_chunk().and_then(ValuePointer::from_fields);
                Some(PageValue::External(pointer.ok_or(Malformed)?))
            }
            _ => Some(PageValue::Inline(self.value)),
        })
    }
}

/// Compares consecutive encoded rows with one key, without building their keys.
struct KeyMatcher<'a> {
    key: &'a [u8],
    /// Length of the prefix that the previous row's key has in common with `key`.
    common: usize,
    previous: Ordering,
    previous_key_bytes: usize,
}

impl<'a> KeyMatcher<'a> {
    fn new(key: &'a [u8]) -> Self {
        Self { key, common: 0, previous: Ordering::Less, previous_key_bytes: 0 }
    }

    /// Returns how the key of the next row compares with the key.
    #[inline]
    fn compare(&mut self, row: &EncodedRow<'_>) -> Result<Ordering, Malformed> {
        if row.shared > self.previous_key_bytes {
            return Err(Malformed);
        }
        self.previous_key_bytes = row.shared + row.suffix.len();
        // Otherwise the row shares the byte in which the previous row differs from the key.
        if row.shared <= self.common {
            let rest = &self.key[row.shared..];
            let common = row.suffix.iter().zip(rest).take_while(|(a, b)| a == b).count();
            self.common = row.shared + common;
            self.previous = row.suffix.get(common).cmp(&rest.get(common));
        }
        Ok(self.previous)
    }
}

/// An encoded page and its buffered changes.
///
/// Most reads need one row or a few adjacent rows. They search the encoded bytes, which is much
/// faster than building the keys of all rows.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EncodedPage<'a> {
    /// The result of [`encode`].
    pub(crate) content: &'a [u8],
    /// The concatenated results of [`put_changes`].
    pub(crate) changes: &'a [u8],
}

impl<'a> EncodedPage<'a> {
    /// Returns the value or pointer for `key`, if the page contains it.
    pub(crate) fn find(mut self, key: &[u8]) -> Result<Option<PageValue<'a>>, Malformed> {
        let (mut matcher, mut latest) = (KeyMatcher::new(key), None);
        while let Some(change) = EncodedRow::take(&mut self.changes)? {
            if matcher.compare(&change)?.is_eq() {
                latest = Some(change);
            }
        }
        if let Some(change) = latest {
            return change.value();
        }
        let mut matcher = KeyMatcher::new(key);
        while let Some(row) = EncodedRow::take(&mut self.content)? {
            match matcher.compare(&row)? {
                Ordering::Less => {}
                Ordering::Equal => return row.value(),
                Ordering::Greater => break,
            }
        }
        Ok(None)
    }

    /// Returns the number of rows in the stored page, and the number of buffered changes.
    pub(crate) fn counts(self) -> Result<(usize, usize), Malformed> {
        let count = |mut encoded| {
            let mut rows = 0;
            while EncodedRow::take(&mut encoded)?.is_some() {
                rows += 1;
            }
            Ok(rows)
        };
        Ok((count(self.content)?, count(self.changes)?))
    }

    /// Decodes all rows.
    pub(crate) fn decode(self) -> Result<Page<'a>, Malformed> {
        self.decode_range(&[], None)
    }

    /// Decodes the rows with `from <= key < to`. `None` means that there is no upper bound.
    pub(crate) fn decode_range(
        mut self,
        from: &[u8],
        to: Option<&[u8]>,
    ) -> Result<Page<'a>, Malformed> {
        let is_past_end = |key: &[u8]| to.is_some_and(|to| key >= to);
        // The first row in the range shares with the previous row at most what it shares with
        // `from`, so `from` can stand in for the skipped rows.
        let mut page = Page { keys: from.to_vec(), rows: Vec::new() };
        let (mut matcher, mut previous) = (KeyMatcher::new(from), 0..from.len());
        while let Some(row) = EncodedRow::take(&mut self.content)? {
            if page.rows.is_empty() && matcher.compare(&row)?.is_lt() {
                continue;
            }
            let key = page.push_key(&previous, &row)?;
            if !page.rows.is_empty() && page.keys[previous] >= page.keys[key.clone()] {
                return Err(Malformed);
            }
            if is_past_end(&page.keys[key.clone()]) {
                break;
            }
            page.rows.push((key.clone(), row.value()?.ok_or(Malformed)?));
            previous = key;
        }
        let mut previous = 0..0;
        while let Some(change) = EncodedRow::take(&mut self.changes)? {
            previous = page.push_key(&previous, &change)?;
            let key = &page.keys[previous.clone()];
            if key >= from && !is_past_end(key) {
                page.apply(previous.clone(), change.value()?);
            }
        }
        Ok(page)
    }
}

/// The decoded rows of a page.
#[derive(Debug)]
pub(crate) struct Page<'a> {
    /// The full keys of all rows and changes, concatenated.
    keys: Vec<u8>,
    /// The position of each row's key in `keys`, and its value.
    rows: Vec<(Range<usize>, PageValue<'a>)>,
}

impl<'a> Page<'a> {
    /// Appends the key of `row` to `keys`, and returns its position. `previous` is the position of
    /// the key that it shares a prefix with.
    fn push_key(
        &mut self,
        previous: &Range<usize>,
        row: &EncodedRow<'_>,
    ) -> Result<Range<usize>, Malformed> {
        if row.shared > previous.len() || row.shared + row.suffix.len() > MAX_KEY_BYTES {
            return Err(Malformed);
        }
        let start = self.keys.len();
        self.keys.extend_from_within(previous.start..previous.start + row.shared);
        self.keys.extend_from_slice(row.suffix);
        Ok(start..self.keys.len())
    }

    fn apply(&mut self, key: Range<usize>, value: Option<PageValue<'a>>) {
        let keys = &self.keys;
        let found = self.rows.binary_search_by_key(&&keys[key.clone()], |row| &keys[row.0.clone()]);
        match (found, value) {
            (Ok(index), Some(value)) => self.rows[index].1 = value,
            (Ok(index), None) => _ = self.rows.remove(index),
            (Err(index), Some(value)) => self.rows.insert(index, (key, value)),
            (Err(_), None) => {}
        }
    }

    /// Returns the rows in ascending key order.
    pub(crate) fn rows(&self) -> impl ExactSizeIterator<Item = PageRow<'_>> {
        self.rows.iter().map(|(key, value)| (&self.keys[key.clone()], *value))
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
    for (key, entry) in rows {
        put_row(&(key, Some(*entry)), prev_key, &mut content);
        prev_key = key;
    }
    content
}

/// Appends encoded changes to `out`. The results of several calls can be concatenated.
pub(crate) fn put_changes(changes: &[RowChange<'_>], out: &mut Vec<u8>) {
    let mut prev_key: &[u8] = &[];
    for change in changes {
        put_row(change, prev_key, out);
        prev_key = change.0;
    }
}

/// Returns the key of the first encoded change, or `None` if the change is malformed.
pub(crate) fn first_key(mut changes: &[u8]) -> Option<&[u8]> {
    Some(EncodedRow::take(&mut changes).ok()??.suffix)
}

fn put_row((key, entry): &RowChange<'_>, prev_key: &[u8], content: &mut Vec<u8>) {
    let shared = common_prefix_len(key, prev_key);
    content.put_u8(shared as u8);
    content.put_u16((key.len() - shared) as u16);
    let length = match entry {
        Some(PageValue::Inline(value)) => {
            assert!(
                value.len() <= MAX_INLINE_BYTES,
                "a value of {} bytes is too large to store inline",
                value.len()
            );
            value.len() as u16
        }
        Some(PageValue::External(_)) => EXTERNAL_VALUE_MARKER,
        None => DELETED_MARKER,
    };
    content.put_u16(length);
    content.put_slice(&key[shared..]);
    match entry {
        Some(PageValue::Inline(value)) => content.put_slice(value),
        Some(PageValue::External(reference)) => content.put_slice(&reference.fields()),
        None => {}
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

/// Fuzz target: checks that any page decoded from `input` survives splitting and re-encoding, and
/// that a search agrees with its rows. If `input` is not a page, it is tried as a list of changes.
#[cfg(any(test, fuzzing))]
pub fn fuzz(input: &[u8]) {
    let candidates = [(input, &[][..]), (&[], input)];
    let candidates = candidates.map(|(content, changes)| EncodedPage { content, changes });
    candidates.iter().for_each(|encoded| _ = encoded.find(b"key"));
    let decoded = candidates.into_iter().find_map(|it| Some((it, it.decode().ok()?)));
    let Some((encoded, page)) = decoded else { return };
    assert!(page.rows().all(|(key, value)| encoded.find(key) == Ok(Some(value))));
    let is_encodable = |(_, entry): &PageRow<'_>| match entry {
        PageValue::Inline(value) => value.len() <= MAX_INLINE_BYTES,
        PageValue::External(_) => true,
    };
    let rows: Vec<_> = page.rows().filter(is_encodable).collect();
    for expected in split(&rows) {
        let content = encode(expected);
        let page = EncodedPage { content: &content, changes: &[] }.decode();
        assert!(page.expect("an encoded page should decode").rows().eq(expected.iter().copied()));
    }
    assert_eq!(split(&rows).concat(), rows);
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::{
        collection::{btree_map, btree_set, vec},
        prelude::*,
    };

    use super::*;

    fn decode(content: &[u8]) -> Option<Page<'_>> {
        EncodedPage { content, changes: &[] }.decode().ok()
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
            let encoded = EncodedPage { content: &content, changes: &[] };
            for (index, (key, entry)) in decoded.iter().enumerate() {
                assert_eq!(encoded.find(key), Ok(Some(*entry)));
                assert_eq!(encoded.find(&[key, &[0xff][..]].concat()), Ok(None));
                let rest = encoded.decode_range(key, None).unwrap();
                assert!(rest.rows().eq(decoded[index..].iter().copied()));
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

    #[test]
    fn changes_insert_replace_and_delete_rows_in_order() {
        let (old, new) = (PageValue::Inline(b"old"), PageValue::Inline(b"new"));
        let (empty, large) = (PageValue::Inline(b""), PageValue::External(reference(1)));
        let content = encode(&[(b"b", old), (b"c", old), (b"d", empty)]);
        let mut changes = Vec::new();
        put_changes(&[(b"b", Some(new)), (b"c", None), (b"ca", Some(old))], &mut changes);
        put_changes(&[(b"a", Some(large)), (b"ca", Some(new)), (b"e", None)], &mut changes);
        assert_eq!(first_key(&changes), Some(&b"b"[..]));
        let page = EncodedPage { content: &content, changes: &changes }.decode().unwrap();
        let expected: [PageRow<'_>; 4] = [(b"a", large), (b"b", new), (b"ca", new), (b"d", empty)];
        assert_eq!(page.rows().collect::<Vec<_>>(), expected);
        assert!(decode(&changes[..15]).is_none(), "a stored page should not contain a deletion");
    }

    #[test]
    fn format_is_stable() {
        let rows = [
            (&b"key"[..], PageValue::Inline(b"value")),
            (b"keys", PageValue::External(reference(7))),
        ];
        let content = encode(&rows);
        let hex: String = content.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, "00000300056b657976616c7565030001ffff73000000070000000900000100");
    }

    /// Returns short keys from a small alphabet, so that many are prefixes of each other.
    fn short_key() -> impl Strategy<Value = Vec<u8>> {
        vec(0..3_u8, 0..5)
    }

    proptest::proptest! {
        #[test]
        fn search_and_range_match_model(
            stored in btree_set(short_key(), 0..30),
            commits in vec(btree_map(short_key(), any::<bool>(), 1..5), 0..5),
            from in short_key(),
            to in short_key(),
        ) {
            let mut model: BTreeMap<&[u8], _> =
                stored.iter().map(|key| (&key[..], PageValue::Inline(b"old"))).collect();
            let content = encode(&Vec::from_iter(model.clone()));
            let mut changes = Vec::new();
            for (index, commit) in commits.iter().enumerate() {
                let value = PageValue::Inline(&b"01234"[index..]);
                let commit = commit.iter().map(|(key, put)| (&key[..], put.then_some(value)));
                let commit: Vec<_> = commit.collect();
                put_changes(&commit, &mut changes);
                for (key, value) in commit {
                    _ = value.map_or(model.remove(key), |value| model.insert(key, value));
                }
            }
            let encoded = EncodedPage { content: &content, changes: &changes };
            assert_eq!(encoded.find(&from), Ok(model.get(&from[..]).copied()));
            model.retain(|key, _| from[..] <= **key && **key < to[..]);
            assert!(encoded.decode_range(&from, Some(&to)).unwrap().rows().eq(model));
        }

        #[test]
        fn arbitrary_input_round_trips_or_is_rejected(input: Vec<u8>) {
            fuzz(&input);
        }
    }
}
