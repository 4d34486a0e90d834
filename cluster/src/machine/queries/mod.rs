//! Read-only functions over a shard's rows.
//!
//! Each reads little more than it returns: rows are scanned in pages sized by what was found so
//! far.

pub(crate) mod types;

use std::{cmp::Reverse, collections::VecDeque, sync::Arc};

use bytes::Bytes;
use heliograph_cluster_api::{AcceptPolicy, ContactState};
use heliograph_storage::{self as storage, RowsRead};

use super::{
    LinkRow, MailboxCounts, MessageSummary, QueuePage, devices,
    mailbox::{cache, senders},
    rows::{self, ApiKeyRow, DeviceRow, MailboxRow, MessageRow, layout},
};
use crate::model::{Blob, DeviceId, MailboxKey, Message, MessageId, Priority, Slot};

/// Rows of the first page: unread, a row may have 64 KiB, so a page has half a MiB at most.
const FIRST_PAGE_ROWS: usize = 8;
/// Rows of the largest page.
const MAX_PAGE_ROWS: usize = 128;

/// Pending messages in the order of delivery (highest priority first, then the oldest) after
/// `after`: at most `limit`, at most `bytes_max` bytes of rows and blobs but at least one message. What is
/// due at `now_ms` is hidden. Retained messages are included.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn pending_messages(
    rows: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
    after: Option<(Priority, u64)>,
    limit: usize,
    max_bytes: usize,
    now_ms: u64,
) -> Result<Vec<Arc<Message>>, storage::Error> {
    let (priority, seq) = after.unwrap_or((Priority::Urgent, 0));
    let scan = |before: &[u8], end: &[u8]| {
        MessageScan::new(Pager::new(successor_key(before), end.to_vec()))
    };
    let mut scans = [
        scan(&layout::message(mailbox, priority, seq), &layout::messages_end(mailbox)),
        scan(
            &layout::retained(mailbox, (priority, seq)),
            &layout::retained_end(mailbox, Priority::Low),
        ),
    ];
    let mut found = Vec::new();
    let mut bytes = 0;
    while found.len() < limit {
        for scan in &mut scans {
            scan.refill(rows, limit - found.len(), max_bytes.saturating_sub(bytes))?;
        }
        let next = scans.iter_mut().filter_map(|scan| Some((scan.next_position()?, scan)));
        let next = next.min_by_key(|(position, _)| *position);
        let Some((key, value)) = next.and_then(|(_, scan)| scan.rows.pop_front()) else { break };
        let (position, row) = decode_message(&key, &value)?;
        if row.expires_ms <= now_ms {
            continue;
        }
        if !found.is_empty() && bytes + row.bytes(&value) > max_bytes {
            break;
        }
        bytes += row.bytes(&value);
        found.push(row.to_message(position, &value)?);
    }
    Ok(found)
}

/// A scan of message rows that can be merged with another one.
struct MessageScan {
    pager: Pager,
    rows: VecDeque<(Bytes, Bytes)>,
    is_exhausted: bool,
}

impl MessageScan {
    fn new(pager: Pager) -> Self {
        Self { pager, rows: VecDeque::new(), is_exhausted: false }
    }

    /// Reads the next page if the current one is used up.
    fn refill(
        &mut self,
        source: &(impl RowsRead + ?Sized),
        limit: usize,
        max_bytes: usize,
    ) -> Result<(), storage::Error> {
        if self.rows.is_empty() && !self.is_exhausted {
            let page = self.pager.next_page(source, limit, max_bytes)?;
            (self.rows, self.is_exhausted) = (page.rows.into(), page.is_last);
        }
        Ok(())
    }

    /// Returns a value that sorts the next row in delivery order, or `None` at the end. A corrupt
    /// key sorts first, so that the caller decodes it and reports the error.
    fn next_position(&self) -> Option<Option<(Reverse<Priority>, u64)>> {
        let (key, _) = self.rows.front()?;
        Some(layout::parse_message_position(key).map(|(priority, seq)| (Reverse(priority), seq)))
    }
}

/// What there is to tell of one priority from number `from` on: at most `limit` messages, at most
/// `bytes_max` bytes of rows and blobs but at least one message. Due messages are shown: they are pending
/// until they are expired.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn read_queue(
    rows: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
    priority: Priority,
    from: u64,
    limit: usize,
    max_bytes: usize,
) -> Result<QueuePage, storage::Error> {
    let row = cache::read_mailbox(rows, mailbox)?;
    let queue = row.queues[usize::from(priority.level())];
    let tail = (queue.last_seq + 1).max(from);
    let mut items: Vec<Arc<Message>> = Vec::new();
    let first = layout::message(mailbox, priority, from).to_vec();
    let mut pager = Pager::new(first, layout::message(mailbox, priority, tail).to_vec());
    let mut bytes = 0;
    let mut end = if queue.count == 0 { Some(tail) } else { None };
    while end.is_none() {
        let page =
            pager.next_page(rows, limit.max(1) - items.len(), max_bytes.saturating_sub(bytes))?;
        for (key, value) in &page.rows {
            let (position, row) = decode_message(key, value)?;
            if !items.is_empty() && bytes + row.bytes(value) > max_bytes {
                end = Some(position.1);
                break;
            }
            bytes += row.bytes(value);
            items.push(row.to_message(position, value)?);
        }
        if end.is_none() && page.is_last {
            end = Some(tail);
        } else if end.is_none() && items.len() >= limit.max(1) {
            end = items.last().map(|item| item.seq + 1);
        }
    }
    let end = end.unwrap_or(tail);
    let gaps = match queue.gaps {
        0 => Vec::new(),
        _ => cache::read_gaps(rows, mailbox, priority)?.within(from, end),
    };
    Ok(QueuePage { from, end, items, gaps })
}

/// What a mailbox holds.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn mailbox_counts(
    rows: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
) -> Result<MailboxCounts, storage::Error> {
    Ok(cache::read_mailbox(rows, mailbox)?.counts())
}

/// The number of the oldest pending message of a priority.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn first_pending_seq(
    rows: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
    priority: Priority,
) -> Result<Option<u64>, storage::Error> {
    let from = layout::message(mailbox, priority, 0);
    let end = layout::message(mailbox, priority, u64::MAX);
    let found = rows.scan(&from, &end, 1)?;
    let parse_position =
        |key: &[u8]| layout::parse_message_position(key).ok_or(rows::corruption("message key"));
    found.first().map(|(key, _)| parse_position(key).map(|(_, seq)| seq)).transpose()
}

/// Messages with one id that a search by id looks at. Two devices that use the same id by accident are plausible; so many
/// need as many devices that mean it, and then those behind them are acknowledged once they are offered again.
const MAX_ID_MATCHES: usize = 64;

/// The pending messages to which their senders gave this id, in the order of acceptance. `fingerprint` is that of
/// recipient and id (see `Enqueue`).
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn find_by_id(
    rows: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
    fingerprint: u128,
) -> Result<Vec<MessageSummary>, storage::Error> {
    find_indexed(rows, mailbox, fingerprint, |row| row.fingerprint == fingerprint)
}

/// The pending copies of messages for linked devices that have this mark: see [`MessageId::suffix`].
///
/// # Errors
/// When rows cannot be read or are damaged.
///
/// [`MessageId::suffix`]: crate::model::MessageId::mark
pub fn find_by_suffix(
    rows: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
    suffix: u64,
) -> Result<Vec<MessageSummary>, storage::Error> {
    find_indexed(rows, mailbox, suffix.into(), |_| true)
}

fn find_indexed(
    rows: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
    fingerprint: u128,
    predicate: impl Fn(&MessageRow<'_>) -> bool,
) -> Result<Vec<MessageSummary>, storage::Error> {
    let (from, to) = layout::id_index_range(mailbox, fingerprint);
    let mut found = Vec::new();
    for (key, _) in rows.scan(&from, &to, MAX_ID_MATCHES)? {
        let position = layout::parse_id_index_position(&key).ok_or(rows::corruption("id key"))?;
        let stored = message_value(rows, mailbox, position)?;
        let (value, is_retained) = stored.ok_or(rows::corruption("id entry without a message"))?;
        let row: MessageRow<'_> = rows::decode(&value)?;
        if predicate(&row) {
            found.push((row.ordinal, row.to_summary(position, is_retained)?));
        }
    }
    found.sort_unstable_by_key(|(ordinal, _)| *ordinal);
    Ok(found.into_iter().map(|(_, found)| found).collect())
}

/// The links of a mailbox's device.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn links(
    rows: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
) -> Result<Vec<LinkRow>, storage::Error> {
    super::devices::links::read_links(rows, mailbox)
}

/// Returns the pending or retained message with this sequence number.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn find_by_position(
    rows: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
    priority: Priority,
    seq: u64,
) -> Result<Option<MessageSummary>, storage::Error> {
    let position = (priority, seq);
    let Some((value, is_retained)) = message_value(rows, mailbox, position)? else {
        return Ok(None);
    };
    rows::decode::<MessageRow<'_>>(&value)?.to_summary(position, is_retained).map(Some)
}

/// Returns the row of a pending or retained message, and whether the message is retained.
fn message_value(
    rows: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
    position: (Priority, u64),
) -> Result<Option<(Bytes, bool)>, storage::Error> {
    if let Some(value) = rows.get(&layout::message(mailbox, position.0, position.1))? {
        return Ok(Some((value, false)));
    }
    Ok(rows.get(&layout::retained(mailbox, position))?.map(|value| (value, true)))
}

/// The device of a mailbox.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn device(
    rows: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
) -> Result<Option<DeviceRow>, storage::Error> {
    devices::read(rows, mailbox)
}

pub use super::mailbox::senders::SenderAccess;

/// How a mailbox receives a sender, by its fingerprint.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn sender_access(
    rows: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
    sender: u64,
) -> Result<SenderAccess, storage::Error> {
    let row = cache::read_mailbox(rows, mailbox)?;
    senders::sender_access(rows, mailbox, row.senders.as_deref(), sender)
}

/// From whom a mailbox takes messages in general.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn accept_policy(
    rows: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
) -> Result<AcceptPolicy, storage::Error> {
    let row = cache::read_mailbox(rows, mailbox)?;
    Ok(row.senders.map(|senders| senders.accept_policy).unwrap_or_default())
}

/// The same, and what it says of another device, by its fingerprint as a sender.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn contact(
    rows: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
    sender: u64,
) -> Result<(AcceptPolicy, Option<ContactState>), storage::Error> {
    Ok((accept_policy(rows, mailbox)?, senders::read_contact(rows, mailbox, sender)?))
}

/// Whether something waits for a mailbox whose device wants to be woken for it.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn needs_push(
    rows: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
) -> Result<bool, storage::Error> {
    Ok(row_needs_push(&cache::read_mailbox(rows, mailbox)?))
}

/// Whether a mailbox's device wants to be woken when something waits.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn is_push_enabled(
    rows: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
) -> Result<bool, storage::Error> {
    Ok(cache::read_mailbox(rows, mailbox)?.senders.is_some_and(|senders| senders.push_enabled))
}

fn row_needs_push(row: &MailboxRow) -> bool {
    row.pending_count() > 0 && row.senders.as_ref().is_some_and(|senders| senders.push_enabled)
}

/// All such mailboxes of a slot.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn mailboxes_needing_push(
    rows: &(impl RowsRead + ?Sized),
    slot: Slot,
) -> Result<Vec<MailboxKey>, storage::Error> {
    mailboxes_where(rows, slot, row_needs_push)
}

/// The mailboxes of a slot in which messages of a sender wait. Those that came before senders had shares do not count.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn mailboxes_with_sender(
    rows: &(impl RowsRead + ?Sized),
    slot: Slot,
    sender: &DeviceId,
) -> Result<Vec<MailboxKey>, storage::Error> {
    let hash = senders::hash(sender.as_str());
    let has_sender = |row: &MailboxRow| {
        row.senders.as_ref().is_some_and(|senders| senders.has_messages_from(hash))
    };
    mailboxes_where(rows, slot, has_sender)
}

fn mailboxes_where(
    rows: &(impl RowsRead + ?Sized),
    slot: Slot,
    predicate: impl Fn(&MailboxRow) -> bool,
) -> Result<Vec<MailboxKey>, storage::Error> {
    let (first, last) = layout::mailbox_range(&slot.first_mailbox());
    let (mut first, mut found) = (first.to_vec(), Vec::new());
    loop {
        let page = rows.scan(&first, &last, MAX_PAGE_ROWS)?;
        for (key, value) in &page {
            let mailbox = layout::parse_mailbox(key).ok_or(rows::corruption("mailbox key"))?;
            found.extend(predicate(&rows::decode(value)?).then_some(mailbox));
        }
        match page.last() {
            Some((key, _)) if page.len() == MAX_PAGE_ROWS => first = successor_key(key),
            _ => return Ok(found),
        }
    }
}

/// Registered devices of `from`'s slot from that mailbox on, at most `limit`.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn list_devices(
    rows: &(impl RowsRead + ?Sized),
    from: &MailboxKey,
    limit: usize,
) -> Result<Vec<(MailboxKey, DeviceRow)>, storage::Error> {
    let (first, last) = layout::device_range(from);
    let decode_device = |(key, value): (Bytes, Bytes)| {
        let mailbox = layout::parse_mailbox(&key).ok_or(rows::corruption("device key"))?;
        Ok((mailbox, rows::decode(&value)?))
    };
    rows.scan(&first, &last, limit)?.into_iter().map(decode_device).collect()
}

/// An API key, by what its text tells.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn api_key(
    rows: &(impl RowsRead + ?Sized),
    slot: Slot,
    key_id: u64,
) -> Result<Option<ApiKeyRow>, storage::Error> {
    rows.get(&layout::api_key(slot, key_id))?.map(|value| rows::decode(&value)).transpose()
}

/// A waiting message, as its sender submitted it.
#[derive(Clone, Debug)]
pub(crate) struct StoredMessage {
    pub(crate) mailbox: MailboxKey,
    pub(crate) priority: Priority,
    pub(crate) sender: DeviceId,
    pub(crate) message_id: MessageId,
    /// The fingerprint of the recipient and the message id.
    pub(crate) fingerprint: u128,
    pub(crate) expires_ms: u64,
    /// Empty if the content is in `blob`.
    pub(crate) content: Bytes,
    pub(crate) blob: Option<Blob>,
}

/// Decodes a row if it holds a pending or retained message. Copies for linked devices are skipped,
/// because storing the original message creates them again.
pub(crate) fn decode_stored_message(
    key: &[u8],
    value: &Bytes,
) -> Result<Option<StoredMessage>, storage::Error> {
    if layout::row_kind(key) != Some(layout::RowKind::Message) {
        return Ok(None);
    }
    let mailbox = layout::parse_mailbox(key).ok_or(rows::corruption("message key"))?;
    let ((priority, _), row) = decode_message(key, value)?;
    let message_id = MessageId::new(row.message_id).map_err(|_| rows::corruption("message id"))?;
    if message_id.suffix() == Some(layout::id_hash(row.fingerprint)) {
        return Ok(None);
    }
    Ok(Some(StoredMessage {
        mailbox,
        priority,
        sender: DeviceId::new(row.sender).map_err(|_| rows::corruption("sender"))?,
        message_id,
        fingerprint: row.fingerprint,
        expires_ms: row.expires_ms,
        content: value.slice_ref(row.content),
        blob: row.blob,
    }))
}

fn decode_message<'a>(
    key: &[u8],
    value: &'a Bytes,
) -> Result<((Priority, u64), MessageRow<'a>), storage::Error> {
    let position = layout::parse_message_position(key).ok_or(rows::corruption("message key"))?;
    Ok((position, rows::decode(value)?))
}

/// A scan in pages, sized so that little is read in vain.
pub(super) struct Pager {
    from: Vec<u8>,
    end: Vec<u8>,
    /// Bytes of a row, by the last page.
    average_row_bytes: Option<usize>,
}

pub(super) struct Page {
    pub(super) rows: Vec<(Bytes, Bytes)>,
    pub(super) is_last: bool,
}

impl Pager {
    /// The rows at `from <= key < end`.
    pub(super) fn new(from: Vec<u8>, end: Vec<u8>) -> Self {
        Self { from, end, average_row_bytes: None }
    }

    pub(super) fn next_page(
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

/// The least key after `key`.
fn successor_key(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// A digest of what the rows say of devices, mailboxes, entities and blobs: equal for replicas that have applied
/// the same entries. Leaves out what is written at checkpoints alone.
///
/// # Errors
/// When rows cannot be read.
pub fn digest(rows: &(impl RowsRead + ?Sized)) -> Result<[u8; 32], storage::Error> {
    let mut hasher = blake3::Hasher::new();
    let mailbox_range = (Vec::new(), layout::dedup(0).to_vec());
    for (mut from, end) in
        [mailbox_range, super::entities::shard_wide_range(), layout::blob_range()]
    {
        loop {
            let page = rows.scan(&from, &end, MAX_PAGE_ROWS)?;
            for (key, value) in &page {
                for part in [key, value] {
                    hasher.update(&(part.len() as u64).to_be_bytes());
                    hasher.update(part);
                }
            }
            let Some((last, _)) = page.last() else { break };
            from = successor_key(last);
        }
    }
    Ok(*hasher.finalize().as_bytes())
}
