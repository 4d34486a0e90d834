//! Read-only functions over a shard's rows.
//!
//! Each reads little more than it returns: rows are scanned in pages sized by what was found so
//! far.

use std::{cmp::Reverse, collections::VecDeque, sync::Arc};

use bytes::Bytes;
use heliograph_contracts::{Accepts, ContactState};
use heliograph_storage::{self as storage, RowsRead};

use super::{
    Found, LaneRead, LinkRow, MailboxCounts, devices, layout, mailboxes,
    rows::{self, DeviceRow, KeyRow, MailboxRow, MessageRow},
    senders,
};
use crate::model::{Blob, DeviceId, MailboxKey, Message, MessageId, Priority, Slot};

/// Rows of the first page: unread, a row may have 64 KiB, so a page has half a MiB at most.
const FIRST_PAGE: usize = 8;
/// Rows of the largest page.
const PAGE_MAX: usize = 128;

/// Pending messages in the order of delivery (highest priority first, then the oldest) after
/// `after`: at most `limit`, at most `bytes_max` bytes of rows and blobs but at least one message. What is
/// due at `now_ms` is hidden. Retained messages are included.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn mailbox_pending(
    rows: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
    after: Option<(Priority, u64)>,
    limit: usize,
    bytes_max: usize,
    now_ms: u64,
) -> Result<Vec<Arc<Message>>, storage::Error> {
    let (priority, seq) = after.unwrap_or((Priority::Urgent, 0));
    let scan = |before: &[u8], end: &[u8]| Scan::new(Pages::new(after_key(before), end.to_vec()));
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
            scan.refill(rows, limit - found.len(), bytes_max.saturating_sub(bytes))?;
        }
        let next = scans.iter_mut().filter_map(|scan| Some((scan.next_position()?, scan)));
        let next = next.min_by_key(|(position, _)| *position);
        let Some((key, value)) = next.and_then(|(_, scan)| scan.rows.pop_front()) else { break };
        let (place, row) = decode(&key, &value)?;
        if row.expires_ms <= now_ms {
            continue;
        }
        if !found.is_empty() && bytes + row.bytes(&value) > bytes_max {
            break;
        }
        bytes += row.bytes(&value);
        found.push(row.message(place, &value)?);
    }
    Ok(found)
}

/// A scan of message rows that can be merged with another one.
struct Scan {
    pages: Pages,
    rows: VecDeque<(Bytes, Bytes)>,
    is_exhausted: bool,
}

impl Scan {
    fn new(pages: Pages) -> Self {
        Self { pages, rows: VecDeque::new(), is_exhausted: false }
    }

    /// Reads the next page if the current one is used up.
    fn refill(
        &mut self,
        source: &(impl RowsRead + ?Sized),
        limit: usize,
        bytes_max: usize,
    ) -> Result<(), storage::Error> {
        if self.rows.is_empty() && !self.is_exhausted {
            let page = self.pages.read(source, limit, bytes_max)?;
            (self.rows, self.is_exhausted) = (page.rows.into(), page.last);
        }
        Ok(())
    }

    /// Returns a value that sorts the next row in delivery order, or `None` at the end. A corrupt
    /// key sorts first, so that the caller decodes it and reports the error.
    fn next_position(&self) -> Option<Option<(Reverse<Priority>, u64)>> {
        let (key, _) = self.rows.front()?;
        Some(layout::message_place(key).map(|(priority, seq)| (Reverse(priority), seq)))
    }
}

/// What there is to tell of one priority from number `from` on: at most `limit` messages, at most
/// `bytes_max` bytes of rows and blobs but at least one message. Due messages are shown: they are pending
/// until they are expired.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn read_lane(
    rows: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
    priority: Priority,
    from: u64,
    limit: usize,
    bytes_max: usize,
) -> Result<LaneRead, storage::Error> {
    let row = mailboxes::read(rows, mailbox)?;
    let lane = row.lanes[usize::from(priority.level())];
    let tail = (lane.last_seq + 1).max(from);
    let mut items: Vec<Arc<Message>> = Vec::new();
    let first = layout::message(mailbox, priority, from).to_vec();
    let mut pages = Pages::new(first, layout::message(mailbox, priority, tail).to_vec());
    let mut bytes = 0;
    let mut end = if lane.count == 0 { Some(tail) } else { None };
    while end.is_none() {
        let page = pages.read(rows, limit.max(1) - items.len(), bytes_max.saturating_sub(bytes))?;
        for (key, value) in &page.rows {
            let (place, row) = decode(key, value)?;
            if !items.is_empty() && bytes + row.bytes(value) > bytes_max {
                end = Some(place.1);
                break;
            }
            bytes += row.bytes(value);
            items.push(row.message(place, value)?);
        }
        if end.is_none() && page.last {
            end = Some(tail);
        } else if end.is_none() && items.len() >= limit.max(1) {
            end = items.last().map(|item| item.seq + 1);
        }
    }
    let end = end.unwrap_or(tail);
    let gaps = match lane.gaps {
        0 => Vec::new(),
        _ => mailboxes::read_gaps(rows, mailbox, priority)?.within(from, end),
    };
    Ok(LaneRead { from, end, items, gaps })
}

/// What a mailbox holds.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn mailbox_counts(
    rows: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
) -> Result<MailboxCounts, storage::Error> {
    Ok(mailboxes::read(rows, mailbox)?.counts())
}

/// The number of the oldest pending message of a priority.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn first_pending(
    rows: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
    priority: Priority,
) -> Result<Option<u64>, storage::Error> {
    let from = layout::message(mailbox, priority, 0);
    let end = layout::message(mailbox, priority, u64::MAX);
    let found = rows.scan(&from, &end, 1)?;
    let place = |key: &[u8]| layout::message_place(key).ok_or(rows::damage("message key"));
    found.first().map(|(key, _)| place(key).map(|(_, seq)| seq)).transpose()
}

/// Messages with one id that a search by id looks at. Two devices that use the same id by accident are plausible; so many
/// need as many devices that mean it, and then those behind them are acknowledged once they are offered again.
const COPIES_MAX: usize = 64;

/// The pending messages to which their senders gave this id, in the order of acceptance. `fingerprint` is that of
/// recipient and id (see `Enqueue`).
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn find_by_id(
    rows: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
    fingerprint: u128,
) -> Result<Vec<Found>, storage::Error> {
    find_indexed(rows, mailbox, fingerprint, |row| row.fingerprint == fingerprint)
}

/// The pending copies of messages for linked devices that have this mark: see [`MessageId::mark`].
///
/// # Errors
/// When rows cannot be read or are damaged.
///
/// [`MessageId::mark`]: crate::model::MessageId::mark
pub fn find_by_mark(
    rows: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
    mark: u64,
) -> Result<Vec<Found>, storage::Error> {
    find_indexed(rows, mailbox, mark.into(), |_| true)
}

fn find_indexed(
    rows: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
    found_by: u128,
    is_it: impl Fn(&MessageRow<'_>) -> bool,
) -> Result<Vec<Found>, storage::Error> {
    let (from, to) = layout::ids(mailbox, found_by);
    let mut found = Vec::new();
    for (key, _) in rows.scan(&from, &to, COPIES_MAX)? {
        let place = layout::id_place(&key).ok_or(rows::damage("id key"))?;
        let stored = message_value(rows, mailbox, place)?;
        let (value, is_retained) = stored.ok_or(rows::damage("id entry without a message"))?;
        let row: MessageRow<'_> = rows::decode(&value)?;
        if is_it(&row) {
            found.push((row.ordinal, row.found(place, is_retained)?));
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
    super::linked::links(rows, mailbox)
}

/// Returns the pending or retained message with this sequence number.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn find(
    rows: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
    priority: Priority,
    seq: u64,
) -> Result<Option<Found>, storage::Error> {
    let place = (priority, seq);
    let Some((value, is_retained)) = message_value(rows, mailbox, place)? else { return Ok(None) };
    rows::decode::<MessageRow<'_>>(&value)?.found(place, is_retained).map(Some)
}

/// Returns the row of a pending or retained message, and whether the message is retained.
fn message_value(
    rows: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
    place: (Priority, u64),
) -> Result<Option<(Bytes, bool)>, storage::Error> {
    if let Some(value) = rows.get(&layout::message(mailbox, place.0, place.1))? {
        return Ok(Some((value, false)));
    }
    Ok(rows.get(&layout::retained(mailbox, place))?.map(|value| (value, true)))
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

pub use super::senders::Welcome;

/// How a mailbox receives a sender, by its fingerprint.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn welcome(
    rows: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
    sender: u64,
) -> Result<Welcome, storage::Error> {
    let row = mailboxes::read(rows, mailbox)?;
    senders::welcome(rows, mailbox, row.senders.as_deref(), sender)
}

/// From whom a mailbox takes messages in general.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn accepts(
    rows: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
) -> Result<Accepts, storage::Error> {
    let row = mailboxes::read(rows, mailbox)?;
    Ok(row.senders.map(|senders| senders.accepts).unwrap_or_default())
}

/// The same, and what it says of another device, by its fingerprint as a sender.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn contact(
    rows: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
    of: u64,
) -> Result<(Accepts, Option<ContactState>), storage::Error> {
    Ok((accepts(rows, mailbox)?, senders::said(rows, mailbox, of)?))
}

/// Whether something waits for a mailbox whose device wants to be woken for it.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn wakes(
    rows: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
) -> Result<bool, storage::Error> {
    Ok(is_asleep(&mailboxes::read(rows, mailbox)?))
}

/// Whether a mailbox's device wants to be woken when something waits.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn is_woken(
    rows: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
) -> Result<bool, storage::Error> {
    Ok(mailboxes::read(rows, mailbox)?.senders.is_some_and(|senders| senders.wakes))
}

fn is_asleep(row: &MailboxRow) -> bool {
    row.pending() > 0 && row.senders.as_ref().is_some_and(|senders| senders.wakes)
}

/// All such mailboxes of a slot.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn asleep(
    rows: &(impl RowsRead + ?Sized),
    slot: Slot,
) -> Result<Vec<MailboxKey>, storage::Error> {
    mailboxes_where(rows, slot, is_asleep)
}

/// The mailboxes of a slot in which messages of a sender wait. Those that came before senders had shares do not count.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn with_messages_of(
    rows: &(impl RowsRead + ?Sized),
    slot: Slot,
    sender: &DeviceId,
) -> Result<Vec<MailboxKey>, storage::Error> {
    let hash = senders::hash(sender.as_str());
    let has_some = |row: &MailboxRow| {
        row.senders.as_ref().is_some_and(|senders| senders.has_messages_of(hash))
    };
    mailboxes_where(rows, slot, has_some)
}

fn mailboxes_where(
    rows: &(impl RowsRead + ?Sized),
    slot: Slot,
    is_wanted: impl Fn(&MailboxRow) -> bool,
) -> Result<Vec<MailboxKey>, storage::Error> {
    let (first, last) = layout::mailboxes(&slot.first_mailbox());
    let (mut first, mut found) = (first.to_vec(), Vec::new());
    loop {
        let page = rows.scan(&first, &last, PAGE_MAX)?;
        for (key, value) in &page {
            let mailbox = layout::owner(key).ok_or(rows::damage("mailbox key"))?;
            found.extend(is_wanted(&rows::decode(value)?).then_some(mailbox));
        }
        match page.last() {
            Some((key, _)) if page.len() == PAGE_MAX => first = after_key(key),
            _ => return Ok(found),
        }
    }
}

/// Registered devices of `from`'s slot from that mailbox on, at most `limit`.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn devices(
    rows: &(impl RowsRead + ?Sized),
    from: &MailboxKey,
    limit: usize,
) -> Result<Vec<(MailboxKey, DeviceRow)>, storage::Error> {
    let (first, last) = layout::devices(from);
    let read = |(key, value): (Bytes, Bytes)| {
        let mailbox = layout::owner(&key).ok_or(rows::damage("device key"))?;
        Ok((mailbox, rows::decode(&value)?))
    };
    rows.scan(&first, &last, limit)?.into_iter().map(read).collect()
}

/// An API key, by what its text tells.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn key(
    rows: &(impl RowsRead + ?Sized),
    slot: Slot,
    key_id: u64,
) -> Result<Option<KeyRow>, storage::Error> {
    rows.get(&layout::key(slot, key_id))?.map(|value| rows::decode(&value)).transpose()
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
pub(crate) fn stored_message(
    key: &[u8],
    value: &Bytes,
) -> Result<Option<StoredMessage>, storage::Error> {
    if layout::row_kind(key) != Some(layout::RowKind::Message) {
        return Ok(None);
    }
    let mailbox = layout::owner(key).ok_or(rows::damage("message key"))?;
    let ((priority, _), row) = decode(key, value)?;
    let message_id = MessageId::new(row.message_id).map_err(|_| rows::damage("message id"))?;
    if message_id.mark() == Some(layout::found_by(row.fingerprint)) {
        return Ok(None);
    }
    Ok(Some(StoredMessage {
        mailbox,
        priority,
        sender: DeviceId::new(row.sender).map_err(|_| rows::damage("sender"))?,
        message_id,
        fingerprint: row.fingerprint,
        expires_ms: row.expires_ms,
        content: value.slice_ref(row.content),
        blob: row.blob,
    }))
}

fn decode<'a>(
    key: &[u8],
    value: &'a Bytes,
) -> Result<((Priority, u64), MessageRow<'a>), storage::Error> {
    let place = layout::message_place(key).ok_or(rows::damage("message key"))?;
    Ok((place, rows::decode(value)?))
}

/// A scan in pages, sized so that little is read in vain.
pub(super) struct Pages {
    from: Vec<u8>,
    end: Vec<u8>,
    /// Bytes of a row, by the last page.
    average: Option<usize>,
}

pub(super) struct Page {
    pub(super) rows: Vec<(Bytes, Bytes)>,
    pub(super) last: bool,
}

impl Pages {
    /// The rows at `from <= key < end`.
    pub(super) fn new(from: Vec<u8>, end: Vec<u8>) -> Self {
        Self { from, end, average: None }
    }

    pub(super) fn read(
        &mut self,
        source: &(impl RowsRead + ?Sized),
        limit: usize,
        bytes_max: usize,
    ) -> Result<Page, storage::Error> {
        let by_bytes = self.average.map_or(FIRST_PAGE, |average| bytes_max / average.max(1));
        let asked = by_bytes.clamp(1, PAGE_MAX).min(limit);
        let rows = source.scan(&self.from, &self.end, asked)?;
        let last = rows.len() < asked || asked == 0;
        if let Some((key, _)) = rows.last() {
            self.from = after_key(key);
            let bytes: usize = rows.iter().map(|(_, value)| value.len()).sum();
            self.average = Some(bytes / rows.len());
        }
        Ok(Page { rows, last })
    }
}

/// The least key after `key`.
fn after_key(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// A digest of what the rows say of devices, mailboxes, entities and blobs: equal for replicas that have applied
/// the same entries. Leaves out what is written at checkpoints alone.
///
/// # Errors
/// When rows cannot be read.
pub fn digest(rows: &(impl RowsRead + ?Sized)) -> Result<[u8; 32], storage::Error> {
    let mut hasher = blake3::Hasher::new();
    let of_mailboxes = (Vec::new(), layout::dedup(0).to_vec());
    for (mut from, end) in [of_mailboxes, super::entities::shard_rows(), layout::blob_rows()] {
        loop {
            let page = rows.scan(&from, &end, PAGE_MAX)?;
            for (key, value) in &page {
                for part in [key, value] {
                    hasher.update(&(part.len() as u64).to_be_bytes());
                    hasher.update(part);
                }
            }
            let Some((last, _)) = page.last() else { break };
            from = after_key(last);
        }
    }
    Ok(*hasher.finalize().as_bytes())
}
