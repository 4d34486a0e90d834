//! Reads the records that match a filter, with as many queries as the server needs.

use std::time::Duration;

use heliograph_mosaic_wire::{
    Cursor, Filter, FilterElement, MosaicMessage, QueryId, Record, ResultCode,
};

use crate::{MessageStream, MosaicClientError, MosaicConnection};

/// Each query has its own stream, so all queries can have the same id.
const QUERY_ID: QueryId = [1, 0];
/// First delay after the server's rate limit has stopped a query.
const MIN_BACKOFF: Duration = Duration::from_secs(1);
/// Longest delay after the server's rate limit has stopped a query. The limit recovers completely
/// in this time, so a query that still makes no progress fails.
const MAX_BACKOFF: Duration = Duration::from_secs(64);

/// Iterates over the records that match a filter, newest first.
///
/// If the server stops a query early, the pager continues at the server's cursor. A server without
/// cursors gets one ordinary query.
pub struct Pager<'a> {
    connection: &'a MosaicConnection,
    elements: Vec<FilterElement>,
    /// The number of records that the caller still wants, or `None` for all records.
    remaining: Option<u16>,
    /// The start of the next query, or `None` if no records follow.
    cursor: Option<Cursor>,
    has_cursor_support: bool,
    backoff: Duration,
    page: Option<Page>,
}

/// A query whose response is being read.
struct Page {
    stream: MessageStream,
    filter: Filter,
    continuation: Option<Cursor>,
}

impl<'a> Pager<'a> {
    /// Creates a pager that returns up to `limit` records after the position `after`. A limit of 0
    /// means unlimited.
    pub fn new(
        connection: &'a MosaicConnection,
        elements: Vec<FilterElement>,
        limit: u16,
        after: Cursor,
    ) -> Self {
        Self {
            connection,
            elements,
            remaining: (limit > 0).then_some(limit),
            cursor: Some(after),
            has_cursor_support: true,
            backoff: MIN_BACKOFF,
            page: None,
        }
    }

    /// Returns the position at which more records may follow. Call this method after
    /// [`Self::next_record`] has returned `None`.
    pub fn cursor(&self) -> Option<Cursor> {
        self.cursor
    }

    /// Returns the next verified record, or `None` at the limit or after the last record.
    ///
    /// # Errors
    /// Returns an error if the connection fails, the server rejects the query, or the server sends
    /// a record that is invalid or does not match the filter.
    pub async fn next_record(&mut self) -> Result<Option<Record>, MosaicClientError> {
        loop {
            let Some(page) = &mut self.page else {
                let Some(cursor) = self.cursor.filter(|_| self.remaining != Some(0)) else {
                    return Ok(None);
                };
                self.page = Some(self.start_page(cursor).await?);
                continue;
            };
            match page.stream.recv().await? {
                MosaicMessage::Record(_, bytes) => {
                    let record = Record::verify(bytes).ok();
                    let record = record.filter(|record| is_requested(&page.filter, record));
                    self.remaining = self.remaining.map(|remaining| remaining.saturating_sub(1));
                    return record.map(Some).ok_or(MosaicClientError::InvalidRecord);
                }
                MosaicMessage::Continuation(_, cursor) => page.continuation = Some(cursor),
                MosaicMessage::QueryClosed(_, code) | MosaicMessage::Closing(code) => {
                    let continuation = page.continuation;
                    self.page = None;
                    self.finish_page(code, continuation).await?;
                }
                _ => {}
            }
        }
    }

    async fn start_page(&self, cursor: Cursor) -> Result<Page, MosaicClientError> {
        let mut elements = self.elements.clone();
        elements.extend(self.has_cursor_support.then_some(FilterElement::After(cursor)));
        let filter = Filter::new(&elements)?;
        let query = MosaicMessage::Query(QUERY_ID, self.remaining.unwrap_or(0), filter.clone());
        Ok(Page { stream: self.connection.request(&query).await?, filter, continuation: None })
    }

    async fn finish_page(
        &mut self,
        code: ResultCode,
        continuation: Option<Cursor>,
    ) -> Result<(), MosaicClientError> {
        if continuation.is_some() && continuation != self.cursor {
            (self.cursor, self.backoff) = (continuation, MIN_BACKOFF);
        }
        match code {
            ResultCode::SUCCESS => self.cursor = continuation,
            ResultCode::TOO_FAST if self.has_cursor_support && self.backoff <= MAX_BACKOFF => {
                tokio::time::sleep(self.backoff).await;
                self.backoff *= 2;
            }
            ResultCode::INVALID
                if self.has_cursor_support && self.cursor == Some(Cursor::START) =>
            {
                self.has_cursor_support = false;
            }
            code => return Err(MosaicClientError::Rejected(code)),
        }
        Ok(())
    }
}

/// Returns `true` if the record matches the filter. Only the server knows when it received a
/// record, so conditions on that time count as met.
fn is_requested(filter: &Filter, record: &Record) -> bool {
    let received = filter.elements().iter().find_map(|element| match element {
        FilterElement::ReceivedSince(time) | FilterElement::ReceivedUntil(time) => Some(*time),
        _ => None,
    });
    filter.matches(record, received.unwrap_or_default())
}
