//! Range scans that read rows in pages of bounded size.

use bytes::Bytes;
use heliograph_storage::{self as storage, RowsRead};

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
        source: &(impl RowsRead + ?Sized),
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

/// Returns the smallest key greater than `key`.
pub(crate) fn successor_key(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}
