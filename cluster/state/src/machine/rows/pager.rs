//! Range scans that read rows in pages of bounded size, or skip from mailbox to mailbox.

use bytes::Bytes;
use heliograph_storage::{self as storage, RowsRead};

use super::layout;
use crate::model::MailboxKey;

/// Number of rows in the first page of a scan, when row sizes are still unknown. A row can be 64
/// KiB, so the page is at most 512 KiB.
const FIRST_PAGE_ROWS: usize = 8;
/// Maximum number of rows per page of a scan.
pub(crate) const MAX_PAGE_ROWS: usize = 128;

/// A paginated range scan that adapts its page size to avoid reading unneeded rows.
pub(crate) struct Pager {
    from: Vec<u8>,
    end: Vec<u8>,
    /// Average row size in the previous page, in bytes.
    average_row_bytes: Option<usize>,
}

pub(crate) struct Page {
    pub(crate) rows: Vec<(Bytes, Bytes)>,
    pub(crate) is_last: bool,
}

impl Pager {
    /// Creates a scan over the rows with `from <= key < end`.
    pub(crate) fn new(from: Vec<u8>, end: Vec<u8>) -> Self {
        Self { from, end, average_row_bytes: None }
    }

    pub(crate) fn next_page(
        &mut self,
        source: &dyn RowsRead,
        limit: usize,
        max_bytes: usize,
    ) -> Result<Page, storage::Error> {
        let rows_by_size = self
            .average_row_bytes
            .map_or(FIRST_PAGE_ROWS, |average_row_bytes| max_bytes / average_row_bytes.max(1));
        let page_size = rows_by_size.clamp(1, MAX_PAGE_ROWS).min(limit);
        let rows = source.scan(&self.from, &self.end, page_size)?;
        let is_last = rows.len() < page_size || page_size == 0;
        if let Some((key, _)) = rows.last() {
            self.from = successor_key(key);
            let bytes: usize = rows.iter().map(|(_, value)| value.len()).sum();
            self.average_row_bytes = Some(bytes / rows.len());
        }
        Ok(Page { rows, is_last })
    }
}

/// Calls `visit` with the key and value of each row with `from <= key < end`. Reads `page_rows` rows
/// at a time.
pub(crate) fn for_each_row(
    source: &dyn RowsRead,
    (mut from, end): (Vec<u8>, Vec<u8>),
    page_rows: usize,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), storage::Error>,
) -> Result<(), storage::Error> {
    loop {
        let page = source.scan(&from, &end, page_rows)?;
        page.iter().try_for_each(|(key, value)| visit(key, value))?;
        let Some((last, _)) = page.get(page_rows - 1) else { return Ok(()) };
        from = successor_key(last);
    }
}

/// Returns the smallest key greater than `key`.
pub(crate) fn successor_key(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// Reads one row of each mailbox in a slot, without reading the messages that lie in between.
pub(crate) struct MailboxCursor {
    /// Returns the key of the wanted row of a mailbox.
    row_key: fn(&MailboxKey) -> [u8; 19],
    /// The first mailbox that has not been visited, or `None` at the end of the slot.
    next: Option<MailboxKey>,
}

impl MailboxCursor {
    /// Creates a cursor over the mailboxes from `from` to the end of its slot.
    pub(crate) fn new(from: MailboxKey, row_key: fn(&MailboxKey) -> [u8; 19]) -> Self {
        Self { row_key, next: Some(from) }
    }

    /// Returns the mailbox at which the cursor continues, or `None` at the end of the slot.
    pub(crate) fn position(&self) -> Option<MailboxKey> {
        self.next
    }

    /// Returns the next mailbox that has any row, and the wanted row if that row exists.
    pub(crate) fn next_mailbox(
        &mut self,
        source: &dyn RowsRead,
    ) -> Result<Option<(MailboxKey, Option<Bytes>)>, storage::Error> {
        let Some(from) = self.next.take() else { return Ok(None) };
        let (start, end) = (layout::mailbox_prefix(&from), layout::mailboxes_end(from.slot()));
        let Some((key, value)) = source.scan(&start, &end, 1)?.pop() else { return Ok(None) };
        let mailbox = layout::parse_mailbox(&key).ok_or(super::corruption("mailbox key"))?;
        let next = u128::from_be_bytes(mailbox.0).checked_add(1);
        let next = next.map(|next| MailboxKey(next.to_be_bytes()));
        self.next = next.filter(|next| next.slot() == from.slot());
        let wanted = (self.row_key)(&mailbox);
        let row = if key[..] == wanted { Some(value) } else { source.get(&wanted)? };
        Ok(Some((mailbox, row)))
    }
}
