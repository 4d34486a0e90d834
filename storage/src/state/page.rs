//! A page: neighbouring rows that are sealed, written and read as one value.
//!
//! Layout before it is sealed, integers big-endian. For each row, keys ascending: how many bytes its key
//! shares with the beginning of the one before u8, length of the rest of the key u16, length of the
//! value u16, the rest of the key, the value. Length `ffff`: in place of a large value it is said
//! where that stands, number of the file u32, where in it u32, its length u32.

use bytes::{Buf, BufMut, Bytes};

use super::{store::KEY_BYTES_MAX, values::Reference};

/// The largest value that stands among the rows. Messages are larger, what is kept of a mailbox, a
/// device or a due time is smaller.
pub(super) const INLINE_BYTES: usize = 256;

/// What a page takes, about: some hundred small rows. All of it is written anew for one that changes.
const PAGE_BYTES: usize = 4 * 1024;
/// More than this is cut into several, so that none of them is cut again soon.
const PAGE_BYTES_MAX: usize = 6 * 1024;

const ROW_HEADER_BYTES: usize = 1 + 2 + 2;
/// In place of the length of a value that stands in a file.
const ELSEWHERE: u16 = u16::MAX;

/// What a page has of a row's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Entry<'a> {
    /// The value.
    Inline(&'a [u8]),
    /// Where the value stands, sealed by itself.
    Large(Reference),
}

/// A row as a page has it.
pub(super) type PageRow<'a> = (&'a [u8], Entry<'a>);

/// The rows of a page that was read.
#[derive(Debug)]
pub(super) struct Page {
    content: Bytes,
    /// All keys, one behind the other.
    keys: Vec<u8>,
    rows: Vec<Place>,
}

/// Where a row stands in a page's buffers.
#[derive(Debug)]
struct Place {
    /// Where its key ends in `keys`; it begins where the one before ends.
    key_end: u32,
    value: Value,
}

#[derive(Clone, Copy, Debug)]
enum Value {
    Inline { at: u32, bytes: u16 },
    Large(Reference),
}

impl Page {
    /// Reads what [`encode`] wrote; `None` where it is something else.
    pub(super) fn decode(content: Bytes) -> Option<Self> {
        // As much as most pages take, so that neither grows ten times for each row that is read.
        let (keys, rows) =
            (Vec::with_capacity(2 * content.len()), Vec::with_capacity(content.len() / 32));
        let mut page = Self { keys, rows, content: content.clone() };
        let mut rest = &content[..];
        let mut before = 0;
        while !rest.is_empty() {
            if rest.len() < ROW_HEADER_BYTES {
                return None;
            }
            let shared = usize::from(rest.get_u8());
            let (key_bytes, value_bytes) = (usize::from(rest.get_u16()), rest.get_u16());
            let start = page.keys.len();
            let (key, behind) = rest.split_at_checked(key_bytes)?;
            if before + shared > start || shared + key_bytes > KEY_BYTES_MAX {
                return None;
            }
            page.keys.extend_from_within(before..before + shared);
            page.keys.extend_from_slice(key);
            if !page.rows.is_empty() && page.keys[before..start] >= page.keys[start..] {
                return None;
            }
            before = start;
            let value = if value_bytes == ELSEWHERE {
                let (fields, behind) = behind.split_first_chunk()?;
                rest = behind;
                Value::Large(Reference::from_fields(fields)?)
            } else {
                let at = (content.len() - behind.len()) as u32;
                rest = behind.get(usize::from(value_bytes)..)?;
                Value::Inline { at, bytes: value_bytes }
            };
            page.rows.push(Place { key_end: page.keys.len() as u32, value });
        }
        Some(page)
    }

    /// What the page has at `key`.
    pub(super) fn find(&self, key: &[u8]) -> Option<Entry<'_>> {
        let at = self.first_from(key);
        (at < self.rows.len() && self.key(at) == key).then(|| self.entry(at))
    }

    /// Whether `key` is that of a row, or between two: no other page can have it.
    pub(super) fn spans(&self, key: &[u8]) -> bool {
        let last = self.rows.len().checked_sub(1);
        last.is_some_and(|last| self.key(0) <= key && key <= self.key(last))
    }

    /// The last key before `key`, and the first one from it on.
    pub(super) fn neighbours(&self, key: &[u8]) -> (Option<&[u8]>, Option<&[u8]>) {
        let at = self.first_from(key);
        (at.checked_sub(1).map(|at| self.key(at)), (at < self.rows.len()).then(|| self.key(at)))
    }

    /// The rows from `key` on.
    pub(super) fn rows_from(&self, key: &[u8]) -> impl Iterator<Item = PageRow<'_>> {
        (self.first_from(key)..self.rows.len()).map(|at| (self.key(at), self.entry(at)))
    }

    /// All rows.
    pub(super) fn rows(&self) -> impl Iterator<Item = PageRow<'_>> {
        self.rows_from(&[])
    }

    fn first_from(&self, key: &[u8]) -> usize {
        let (mut from, mut to) = (0, self.rows.len());
        while from < to {
            let middle = from.midpoint(to);
            if self.key(middle) < key { from = middle + 1 } else { to = middle }
        }
        from
    }

    fn key(&self, at: usize) -> &[u8] {
        let start = at.checked_sub(1).map_or(0, |before| self.rows[before].key_end);
        &self.keys[start as usize..self.rows[at].key_end as usize]
    }

    fn entry(&self, at: usize) -> Entry<'_> {
        match self.rows[at].value {
            Value::Inline { at, bytes } => {
                Entry::Inline(&self.content[at as usize..][..usize::from(bytes)])
            }
            Value::Large(reference) => Entry::Large(reference),
        }
    }
}

/// Cuts rows, their keys ascending, into pages of about the same size, where they are too many for one.
pub(super) fn cut<'a, 'b>(rows: &'b [PageRow<'a>]) -> Vec<&'b [PageRow<'a>]> {
    let befores = std::iter::once(&[][..]).chain(rows.iter().map(|(key, _)| *key));
    let sizes: Vec<_> =
        rows.iter().zip(befores).map(|(row, before)| row_bytes(row, before)).collect();
    let bytes: usize = sizes.iter().sum();
    let count = if bytes > PAGE_BYTES_MAX { bytes.div_ceil(PAGE_BYTES) } else { 1 };
    let bytes_each = bytes.div_ceil(count);
    let mut pages = Vec::new();
    let (mut from, mut page_bytes) = (0, 0);
    for (at, row_bytes) in sizes.into_iter().enumerate() {
        if page_bytes >= bytes_each {
            pages.push(&rows[from..at]);
            (from, page_bytes) = (at, 0);
        }
        page_bytes += row_bytes;
    }
    pages.extend((from < rows.len()).then(|| &rows[from..]));
    pages
}

/// The content of the page that has these rows, their keys ascending.
pub(super) fn encode(rows: &[PageRow<'_>]) -> Vec<u8> {
    let mut content = Vec::with_capacity(PAGE_BYTES + PAGE_BYTES / 8);
    let mut before: &[u8] = &[];
    for row in rows {
        put_row(row, before, &mut content);
        before = row.0;
    }
    content
}

fn put_row((key, entry): &PageRow<'_>, before: &[u8], content: &mut Vec<u8>) {
    let shared = shared_bytes(key, before);
    content.put_u8(shared as u8);
    content.put_u16((key.len() - shared) as u16);
    let length = match entry {
        Entry::Inline(value) => {
            assert!(value.len() <= INLINE_BYTES, "a value of {} bytes is large", value.len());
            value.len() as u16
        }
        Entry::Large(_) => ELSEWHERE,
    };
    content.put_u16(length);
    content.put_slice(&key[shared..]);
    match entry {
        Entry::Inline(value) => content.put_slice(value),
        Entry::Large(reference) => content.put_slice(&reference.fields()),
    }
}

fn row_bytes((key, entry): &PageRow<'_>, before: &[u8]) -> usize {
    let value_bytes = match entry {
        Entry::Inline(value) => value.len(),
        Entry::Large(_) => Reference::FIELDS_BYTES,
    };
    ROW_HEADER_BYTES + key.len() - shared_bytes(key, before) + value_bytes
}

fn shared_bytes(key: &[u8], before: &[u8]) -> usize {
    let shared = key.iter().zip(before).take_while(|(one, other)| one == other).count();
    shared.min(usize::from(u8::MAX))
}

/// Reads `input` as a page: what it gives is written to a page that gives the same, or it is none.
#[cfg(any(test, fuzzing))]
pub(crate) fn fuzz(input: &[u8]) {
    let Some(page) = Page::decode(Bytes::copy_from_slice(input)) else { return };
    let is_written = |(_, entry): &PageRow<'_>| match entry {
        Entry::Inline(value) => value.len() <= INLINE_BYTES,
        Entry::Large(_) => true,
    };
    let rows: Vec<_> = page.rows().filter(is_written).collect();
    let read = |rows| Page::decode(encode(rows).into()).expect("what was written is read");
    let pages: Vec<_> = cut(&rows).into_iter().map(read).collect();
    let again: Vec<_> = pages.iter().flat_map(Page::rows).collect();
    assert_eq!(rows, again);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(content: &[u8]) -> Option<Page> {
        Page::decode(Bytes::copy_from_slice(content))
    }

    fn reference(file: u32) -> Reference {
        Reference::from_fields(&[0, 0, 0, file as u8, 0, 0, 0, 9, 0, 0, 1, 0]).unwrap()
    }

    /// Keys of all lengths that share much and little, each the beginning of another.
    fn keys() -> Vec<Vec<u8>> {
        let mut keys: Vec<_> = (0..600_u32)
            .map(|number| [&[7; 300][..(number % 300) as usize], &number.to_be_bytes()].concat())
            .collect();
        keys.extend([vec![], vec![0], vec![9; KEY_BYTES_MAX]]);
        keys.sort();
        keys
    }

    #[test]
    fn rows_are_found_in_the_pages_that_they_were_cut_into() {
        let keys = keys();
        let values: Vec<_> =
            (0..keys.len()).map(|at| vec![at as u8; at % (INLINE_BYTES + 1)]).collect();
        let entry = |(at, value)| match at % 5 {
            0 => Entry::Large(reference(at as u32)),
            _ => Entry::Inline(value),
        };
        let entries = values.iter().map(Vec::as_slice).enumerate().map(entry);
        let rows: Vec<_> = keys.iter().map(Vec::as_slice).zip(entries).collect();
        let pages = cut(&rows);
        assert!(pages.len() > 10, "{} pages", pages.len());
        assert_eq!(pages.concat(), rows);
        for expected in pages {
            let content = encode(expected);
            assert!(content.len() < PAGE_BYTES + 2 * (KEY_BYTES_MAX + INLINE_BYTES));
            let page = decode(&content).unwrap();
            let here: Vec<_> = page.rows().collect();
            assert_eq!(here, expected);
            for (at, (key, entry)) in here.iter().enumerate() {
                assert_eq!(page.find(key), Some(*entry));
                assert_eq!(page.find(&[key, &[0xff][..]].concat()), None);
                assert_eq!(page.rows_from(key).count(), here.len() - at);
            }
        }
        assert!(cut(&[]).is_empty());
        assert_eq!(decode(&[]).unwrap().rows().count(), 0);
    }

    #[test]
    fn pages_are_of_about_the_same_size() {
        let keys: Vec<_> = (0..1_000_u32).map(u32::to_be_bytes).collect();
        let rows: Vec<_> = keys.iter().map(|key| (&key[..], Entry::Inline(&[1; 10]))).collect();
        let sizes: Vec<_> = cut(&rows).into_iter().map(|rows| encode(rows).len()).collect();
        assert_eq!(sizes.len(), 4, "{sizes:?}");
        let (least, most) = (sizes.iter().min().unwrap(), sizes.iter().max().unwrap());
        assert!(most - least < 100 && *most <= PAGE_BYTES + 20, "{sizes:?}");
    }

    #[test]
    fn what_is_no_page_is_none() {
        let rows = [(&b"key"[..], Entry::Inline(b"value")), (b"keys", Entry::Large(reference(1)))];
        let content = encode(&rows);
        for end in 0..content.len() {
            // Cut between two rows it is a page of one; its checksum tells.
            assert_eq!(decode(&content[..end]).is_some(), end == 0 || end == 13, "{end}");
        }
        let unordered = [&content[..13], &content[..13]].concat();
        assert!(decode(&unordered).is_none());
        assert!(decode(&[1, 0, 1, 0, 0, 7]).is_none(), "it shares what is not there");
    }

    /// The bytes as docs/reference/state-format.md shows them.
    #[test]
    fn layout_stays() {
        let rows = [(&b"key"[..], Entry::Inline(b"value")), (b"keys", Entry::Large(reference(7)))];
        let content = encode(&rows);
        let hex: String = content.iter().map(|byte| format!("{byte:02x}")).collect();
        let reference = include_str!("../../../docs/reference/state-format.md");
        assert!(reference.replace(char::is_whitespace, "").contains(&hex), "not shown: {hex}");
    }

    proptest::proptest! {
        #[test]
        fn garbage_is_read_or_refused(input: Vec<u8>) {
            fuzz(&input);
        }
    }
}
