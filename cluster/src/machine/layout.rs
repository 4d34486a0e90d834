//! Where a shard's rows are: `docs/reference/rows.md`.
//!
//! Every key is slot (u16, big endian) | kind (u8) | what names the row within the kind. All
//! numbers are big endian, so that keys sort as numbers do.

use heliograph_storage::BlobId;

use crate::model::{MailboxKey, Priority, Slot};

/// The slot of rows that belong to the shard as a whole: past the last slot.
const SHARD_WIDE: u16 = u16::MAX;

const DEVICE: u8 = 1;
const KEY: u8 = 2;
const MAILBOX: u8 = 3;
const MESSAGE: u8 = 4;
const GAPS: u8 = 5;
const ID: u8 = 6;
const CONTACT: u8 = 7;
const RECEIPT: u8 = 8;
const RETAINED: u8 = 22;

const EXPIRY: u8 = 1;
const DEDUP: u8 = 2;
const CLOCK: u8 = 3;
const NUMBERS: u8 = 4;
// Those from 5 to 11 are of entities.
const BLOB: u8 = 12;
const RELEASED_BLOB: u8 = 13;
const BOUNDS: u8 = 16;
const ROOMS: u8 = 17;
const TALLY: u8 = 18;
const NOTABLE_TALLY: u8 = 19;
const NEWCOMERS: u8 = 20;
const CALENDAR: u8 = 32;

fn fixed<const N: usize>(parts: &[&[u8]]) -> [u8; N] {
    let mut key = [0; N];
    let mut at = 0;
    for part in parts {
        key[at..at + part.len()].copy_from_slice(part);
        at += part.len();
    }
    assert_eq!(at, N, "the parts make up the key");
    key
}

fn of_mailbox(kind: u8, mailbox: &MailboxKey) -> [u8; 19] {
    fixed(&[&mailbox.slot().0.to_be_bytes(), &[kind], &mailbox.0])
}

/// A device.
pub(super) fn device(mailbox: &MailboxKey) -> [u8; 19] {
    of_mailbox(DEVICE, mailbox)
}

/// The devices of `mailbox`'s slot from that one on: from here to there.
pub(super) fn devices(mailbox: &MailboxKey) -> ([u8; 19], [u8; 20]) {
    let last = fixed(&[&mailbox.slot().0.to_be_bytes(), &[DEVICE], &[0xff; 16], &[0]]);
    (device(mailbox), last)
}

/// The mailboxes of `mailbox`'s slot from that one on: from here to there.
pub(super) fn mailboxes(from: &MailboxKey) -> ([u8; 19], [u8; 20]) {
    let last = fixed(&[&from.slot().0.to_be_bytes(), &[MAILBOX], &[0xff; 16], &[0]]);
    (mailbox(from), last)
}

/// Whose row this is, of a device or a mailbox.
pub(super) fn owner(key: &[u8]) -> Option<MailboxKey> {
    Some(MailboxKey(key.get(3..19)?.try_into().ok()?))
}

/// An API key.
pub(super) fn key(slot: Slot, key_id: u64) -> [u8; 11] {
    fixed(&[&slot.0.to_be_bytes(), &[KEY], &key_id.to_be_bytes()])
}

/// A mailbox.
pub(super) fn mailbox(mailbox: &MailboxKey) -> [u8; 19] {
    of_mailbox(MAILBOX, mailbox)
}

/// Which of the rows that change with a mailbox's messages a key names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MailboxRowKind {
    Mailbox,
    Message((Priority, u64)),
    /// A message's entry of the expiry index, with when it is due.
    Expiry((Priority, u64), u64),
    /// A message's entry of the index of ids, with what it is found by.
    Id((Priority, u64), u64),
}

/// Which mailbox's row of these kinds a key names.
pub(super) fn mailbox_row(key: &[u8]) -> Option<(MailboxKey, MailboxRowKind)> {
    let is_shard_wide = key.starts_with(&SHARD_WIDE.to_be_bytes());
    let mailbox = || key.get(3..19)?.try_into().ok().map(MailboxKey);
    match (is_shard_wide, *key.get(2)?, key.len()) {
        (false, MAILBOX, 19) => Some((mailbox()?, MailboxRowKind::Mailbox)),
        (false, MESSAGE, 28) => Some((mailbox()?, MailboxRowKind::Message(message_place(key)?))),
        (false, ID, 36) => {
            let found_by = u64::from_be_bytes(key.get(19..27)?.try_into().ok()?);
            Some((mailbox()?, MailboxRowKind::Id(id_place(key)?, found_by)))
        }
        (true, EXPIRY, 36) => {
            let (due_ms, mailbox, priority, seq) = expiry_entry(key)?;
            Some((mailbox, MailboxRowKind::Expiry((priority, seq), due_ms)))
        }
        _ => None,
    }
}

/// Which rows of those kinds there may be in a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MailboxRows {
    None,
    /// Mailboxes of one slot.
    Mailboxes,
    /// Messages of one mailbox.
    MessagesOf(MailboxKey),
    /// Entries of one mailbox's index of ids.
    IdsOf(MailboxKey),
    Any,
}

/// What there may be at `from <= key < to`.
pub(super) fn mailbox_rows(from: &[u8], to: &[u8]) -> MailboxRows {
    let (Some(head), Some(end)) = (from.get(..3), to.get(..3)) else { return MailboxRows::Any };
    if head >= &expiry_end()[..] {
        return MailboxRows::None;
    }
    let is_shard_wide = head.starts_with(&SHARD_WIDE.to_be_bytes());
    match head[2] {
        _ if head != end || is_shard_wide => MailboxRows::Any,
        MAILBOX => MailboxRows::Mailboxes,
        MESSAGE | ID => match from.get(3..19) {
            Some(mailbox) if to.get(3..19) == Some(mailbox) => {
                let mailbox = MailboxKey(mailbox.try_into().expect("it is 16 bytes"));
                let is_message = head[2] == MESSAGE;
                if is_message {
                    MailboxRows::MessagesOf(mailbox)
                } else {
                    MailboxRows::IdsOf(mailbox)
                }
            }
            _ => MailboxRows::Any,
        },
        _ => MailboxRows::None,
    }
}

/// A message. The priority is turned round: keys sort in the order of delivery.
pub(super) fn message(mailbox: &MailboxKey, priority: Priority, seq: u64) -> [u8; 28] {
    let lane = 255 - priority.level();
    fixed(&[&of_mailbox(MESSAGE, mailbox), &[lane], &seq.to_be_bytes()])
}

/// The first key after every message of a mailbox.
pub(super) fn messages_end(mailbox: &MailboxKey) -> [u8; 29] {
    fixed(&[&message(mailbox, Priority::Low, u64::MAX), &[0]])
}

/// Returns the key of a retained message. It differs from [`message`] only in the kind.
pub(super) fn retained(mailbox: &MailboxKey, (priority, seq): (Priority, u64)) -> [u8; 28] {
    fixed(&[&of_mailbox(RETAINED, mailbox), &[255 - priority.level()], &seq.to_be_bytes()])
}

/// Returns the first key after the retained messages of one priority.
pub(super) fn retained_end(mailbox: &MailboxKey, priority: Priority) -> [u8; 29] {
    fixed(&[&retained(mailbox, (priority, u64::MAX)), &[0]])
}

/// The place of a message by its key.
pub(super) fn message_place(key: &[u8]) -> Option<(Priority, u64)> {
    let (lane, seq) = key.get(19..28)?.split_first()?;
    place(*lane, seq)
}

/// An entry of a mailbox's index of ids: finds a pending message by the lower half of its fingerprint.
pub(super) fn id(
    mailbox: &MailboxKey,
    fingerprint: u128,
    (priority, seq): (Priority, u64),
) -> [u8; 36] {
    let found_by = found_by(fingerprint).to_be_bytes();
    let lane = 255 - priority.level();
    fixed(&[&of_mailbox(ID, mailbox), &found_by, &[lane], &seq.to_be_bytes()])
}

/// What the index of ids finds a message by.
pub(super) fn found_by(fingerprint: u128) -> u64 {
    fingerprint as u64
}

/// Where the entries of one fingerprint begin and end.
pub(super) fn ids(mailbox: &MailboxKey, fingerprint: u128) -> ([u8; 36], [u8; 37]) {
    let first = id(mailbox, fingerprint, (Priority::Urgent, 0));
    (first, fixed(&[&id(mailbox, fingerprint, (Priority::Low, u64::MAX)), &[0]]))
}

/// The place of a message by its entry in the index of ids.
pub(super) fn id_place(key: &[u8]) -> Option<(Priority, u64)> {
    let (lane, seq) = key.get(27..36)?.split_first()?;
    place(*lane, seq)
}

/// What a mailbox says of a sender, by its fingerprint.
pub(super) fn contact(mailbox: &MailboxKey, sender: u64) -> [u8; 27] {
    fixed(&[&of_mailbox(CONTACT, mailbox), &sender.to_be_bytes()])
}

/// What the sender of a message gets once that left.
pub(super) fn receipt(mailbox: &MailboxKey, (priority, seq): (Priority, u64)) -> [u8; 28] {
    fixed(&[&of_mailbox(RECEIPT, mailbox), &[255 - priority.level()], &seq.to_be_bytes()])
}

/// The skipped ranges of one priority of a mailbox.
pub(super) fn gaps(mailbox: &MailboxKey, priority: Priority) -> [u8; 20] {
    fixed(&[&of_mailbox(GAPS, mailbox), &[255 - priority.level()]])
}

/// An entry of the expiry index.
pub(super) fn expiry(
    expires_ms: u64,
    mailbox: &MailboxKey,
    priority: Priority,
    seq: u64,
) -> [u8; 36] {
    fixed(&[
        &SHARD_WIDE.to_be_bytes(),
        &[EXPIRY],
        &expires_ms.to_be_bytes(),
        &mailbox.0,
        &[255 - priority.level()],
        &seq.to_be_bytes(),
    ])
}

/// The first key of the expiry index at or after `expires_ms`.
pub(super) fn expiry_from(expires_ms: u64) -> [u8; 11] {
    fixed(&[&SHARD_WIDE.to_be_bytes(), &[EXPIRY], &expires_ms.to_be_bytes()])
}

/// The first key after the expiry index.
pub(super) fn expiry_end() -> [u8; 3] {
    fixed(&[&SHARD_WIDE.to_be_bytes(), &[EXPIRY + 1]])
}

/// What an entry of the expiry index names: when, and which message.
pub(super) fn expiry_entry(key: &[u8]) -> Option<(u64, MailboxKey, Priority, u64)> {
    let expires_ms = u64::from_be_bytes(key.get(3..11)?.try_into().ok()?);
    let mailbox = MailboxKey(key.get(11..27)?.try_into().ok()?);
    let (lane, seq) = key.get(27..36)?.split_first()?;
    let (priority, seq) = place(*lane, seq)?;
    Some((expires_ms, mailbox, priority, seq))
}

/// A part of the deduplication table.
pub(super) fn dedup(part: u64) -> [u8; 11] {
    fixed(&[&SHARD_WIDE.to_be_bytes(), &[DEDUP], &part.to_be_bytes()])
}

/// The first key after the deduplication table.
pub(super) fn dedup_end() -> [u8; 3] {
    fixed(&[&SHARD_WIDE.to_be_bytes(), &[DEDUP + 1]])
}

/// Which part of the deduplication table a key names.
pub(super) fn dedup_part(key: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(key.get(3..11)?.try_into().ok()?))
}

/// Shard time and what else counts shard-wide.
pub(super) fn clock() -> [u8; 3] {
    fixed(&[&SHARD_WIDE.to_be_bytes(), &[CLOCK]])
}

/// What may wait in mailboxes.
pub(super) fn bounds() -> [u8; 3] {
    fixed(&[&SHARD_WIDE.to_be_bytes(), &[BOUNDS]])
}

/// Mailboxes with a size of their own.
pub(super) fn rooms() -> [u8; 3] {
    fixed(&[&SHARD_WIDE.to_be_bytes(), &[ROOMS]])
}

/// What waits of a sender. Those who have much stand apart.
pub(super) fn tally(sender: u64, is_notable: bool) -> [u8; 11] {
    let kind = if is_notable { NOTABLE_TALLY } else { TALLY };
    fixed(&[&SHARD_WIDE.to_be_bytes(), &[kind], &sender.to_be_bytes()])
}

/// The tallies of those who have much: from here to there.
pub(super) fn notable_senders() -> (Vec<u8>, [u8; 3]) {
    (tally(0, true).to_vec(), fixed(&[&SHARD_WIDE.to_be_bytes(), &[NOTABLE_TALLY + 1]]))
}

/// What waits of newcomers.
pub(super) fn newcomers() -> [u8; 3] {
    fixed(&[&SHARD_WIDE.to_be_bytes(), &[NEWCOMERS]])
}

/// Whose tally a key names.
pub(super) fn tally_sender(key: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(key.get(3..11)?.try_into().ok()?))
}

/// From where mailboxes are numbered.
pub(super) fn numbers() -> [u8; 3] {
    fixed(&[&SHARD_WIDE.to_be_bytes(), &[NUMBERS]])
}

/// The key of the row that records jumps of the wall clock.
pub(super) fn calendar() -> [u8; 3] {
    fixed(&[&SHARD_WIDE.to_be_bytes(), &[CALENDAR]])
}

/// A blob that the shard holds.
pub(super) fn blob(id: BlobId) -> [u8; 19] {
    fixed(&[&SHARD_WIDE.to_be_bytes(), &[BLOB], &id.0])
}

/// The first key after all blobs.
pub(super) fn blobs_end() -> [u8; 3] {
    fixed(&[&SHARD_WIDE.to_be_bytes(), &[BLOB + 1]])
}

/// Which blob a key names.
pub(super) fn blob_entry(key: &[u8]) -> Option<BlobId> {
    Some(BlobId(key.get(3..)?.try_into().ok()?))
}

/// The name of a blob that was let go.
pub(super) fn released_blob(id: BlobId) -> [u8; 19] {
    fixed(&[&SHARD_WIDE.to_be_bytes(), &[RELEASED_BLOB], &id.0])
}

/// The rows of blobs: from here to there.
pub(super) fn blob_rows() -> (Vec<u8>, Vec<u8>) {
    let end: [u8; 3] = fixed(&[&SHARD_WIDE.to_be_bytes(), &[RELEASED_BLOB + 1]]);
    (blob(BlobId([0; 16])).to_vec(), end.to_vec())
}

/// What a row is about, for those who count rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowKind {
    /// A device.
    Device,
    /// An API key.
    ApiKey,
    /// A message.
    Message,
    /// When a message expires, milliseconds since the Unix epoch.
    Expiry {
        /// When.
        at_ms: u64,
    },
}

/// What the row of this key is about; none for those that nobody counts.
pub fn row_kind(key: &[u8]) -> Option<RowKind> {
    let (slot, rest) = key.split_first_chunk()?;
    match (u16::from_be_bytes(*slot), *rest.first()?) {
        (SHARD_WIDE, EXPIRY) => expiry_entry(key).map(|(at_ms, ..)| RowKind::Expiry { at_ms }),
        (SHARD_WIDE, _) => None,
        (_, DEVICE) => Some(RowKind::Device),
        (_, KEY) => Some(RowKind::ApiKey),
        (_, MESSAGE | RETAINED) => Some(RowKind::Message),
        _ => None,
    }
}

fn place(lane: u8, seq: &[u8]) -> Option<(Priority, u64)> {
    let priority = Priority::try_from(255 - lane).ok()?;
    Some((priority, u64::from_be_bytes(seq.try_into().ok()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAILBOX_KEY: MailboxKey = MailboxKey([0xab; 16]);
    const HASH: &str = "abababababababababababababababab";

    #[test]
    fn keys_keep_their_bytes() {
        // Slot 0xaba: the first 12 bits of the hash.
        assert_eq!(hex(&device(&MAILBOX_KEY)), format!("0aba01{HASH}"));
        assert_eq!(hex(&key(Slot(0x0aba), 7)), "0aba020000000000000007");
        assert_eq!(hex(&mailbox(&MAILBOX_KEY)), format!("0aba03{HASH}"));
        let urgent = message(&MAILBOX_KEY, Priority::Urgent, 258);
        assert_eq!(hex(&urgent), format!("0aba04{HASH}fc0000000000000102"));
        assert_eq!(hex(&gaps(&MAILBOX_KEY, Priority::Low)), format!("0aba05{HASH}ff"));
        let id = id(&MAILBOX_KEY, 1 << 64 | 3, (Priority::Normal, 2));
        assert_eq!(hex(&id), format!("0aba06{HASH}0000000000000003fe0000000000000002"));
        assert_eq!(hex(&contact(&MAILBOX_KEY, 5)), format!("0aba07{HASH}0000000000000005"));
        let receipt = receipt(&MAILBOX_KEY, (Priority::Low, 3));
        assert_eq!(hex(&receipt), format!("0aba08{HASH}ff0000000000000003"));
        let due = expiry(1, &MAILBOX_KEY, Priority::Normal, 2);
        assert_eq!(hex(&due), format!("ffff010000000000000001{HASH}fe0000000000000002"));
        assert_eq!(hex(&dedup(3)), "ffff020000000000000003");
        assert_eq!(hex(&clock()), "ffff03");
        assert_eq!(hex(&numbers()), "ffff04");
        assert_eq!(hex(&calendar()), "ffff20");
        assert_eq!(hex(&bounds()), "ffff10");
        assert_eq!(hex(&rooms()), "ffff11");
        assert_eq!(hex(&newcomers()), "ffff14");
        assert_eq!(hex(&tally(7, false)), "ffff120000000000000007");
        assert_eq!(hex(&tally(7, true)), "ffff130000000000000007");
        let id = BlobId([0xcd; 16]);
        assert_eq!(hex(&blob(id)), format!("ffff0c{}", "cd".repeat(16)));
        assert_eq!(hex(&released_blob(id)), format!("ffff0d{}", "cd".repeat(16)));
        assert_eq!(blob_entry(&blob(id)), Some(id));
    }

    #[test]
    fn rows_that_count_are_told_apart() {
        let due = expiry(9, &MAILBOX_KEY, Priority::Low, 5);
        assert_eq!(row_kind(&due), Some(RowKind::Expiry { at_ms: 9 }));
        assert_eq!(row_kind(&device(&MAILBOX_KEY)), Some(RowKind::Device));
        assert_eq!(row_kind(&key(Slot(1), 7)), Some(RowKind::ApiKey));
        let message = message(&MAILBOX_KEY, Priority::Low, 1);
        assert_eq!(row_kind(&message), Some(RowKind::Message));
        for other in [&mailbox(&MAILBOX_KEY)[..], &dedup(1), &clock(), &numbers(), b"\0", b""] {
            assert_eq!(row_kind(other), None);
        }
    }

    #[test]
    fn rows_that_change_with_messages_are_told_from_others() {
        let place = (Priority::High, 7);
        let row = mailbox(&MAILBOX_KEY);
        let message_key = message(&MAILBOX_KEY, place.0, place.1);
        let due = expiry(9, &MAILBOX_KEY, place.0, place.1);
        for (key, kind) in [
            (&row[..], MailboxRowKind::Mailbox),
            (&message_key, MailboxRowKind::Message(place)),
            (&due, MailboxRowKind::Expiry(place, 9)),
            (&id(&MAILBOX_KEY, 5, place), MailboxRowKind::Id(place, 5)),
        ] {
            assert_eq!(mailbox_row(key), Some((MAILBOX_KEY, kind)));
            assert_eq!(mailbox_row(&key[..key.len() - 1]), None);
            assert_eq!(mailbox_row(&[key, &[0]].concat()), None);
        }
        for other in [
            &device(&MAILBOX_KEY)[..],
            &gaps(&MAILBOX_KEY, Priority::Low),
            &dedup(3),
            &clock(),
            b"\0",
            b"",
        ] {
            assert_eq!(mailbox_row(other), None, "{other:?}");
        }
    }

    #[test]
    fn ranges_say_which_rows_may_be_in_them() {
        let first = message(&MAILBOX_KEY, Priority::Urgent, 0);
        let (gaps, end) = (gaps(&MAILBOX_KEY, Priority::Urgent), messages_end(&MAILBOX_KEY));
        assert_eq!(mailbox_rows(&first, &end), MailboxRows::MessagesOf(MAILBOX_KEY));
        let (from, to) = ids(&MAILBOX_KEY, 5);
        assert_eq!(mailbox_rows(&from, &to), MailboxRows::IdsOf(MAILBOX_KEY));
        let (from, to) = mailboxes(&MAILBOX_KEY);
        assert_eq!(mailbox_rows(&from, &to), MailboxRows::Mailboxes);
        for (from, to) in [
            (&first[..], &message(&MailboxKey([0xac; 16]), Priority::Low, 0)[..]),
            (&first, &gaps),
            (&device(&MAILBOX_KEY), &first),
            (b"", &dedup(0)),
            (&mailbox(&MAILBOX_KEY), &mailbox(&MailboxKey([0xac; 16]))),
            (&expiry_from(0), &expiry_end()),
            (&expiry_from(0), &expiry_from(9)),
        ] {
            assert_eq!(mailbox_rows(from, to), MailboxRows::Any, "{from:?} {to:?}");
        }
        for (from, to) in
            [(&gaps[..], &gaps[..]), (&dedup(0), &dedup_end()), (&clock(), &[0xff; 3])]
        {
            assert_eq!(mailbox_rows(from, to), MailboxRows::None, "{from:?} {to:?}");
        }
    }

    #[test]
    fn keys_sort_in_the_order_of_delivery() {
        let urgent = message(&MAILBOX_KEY, Priority::Urgent, 900);
        let normal = message(&MAILBOX_KEY, Priority::Normal, 1);
        let later = message(&MAILBOX_KEY, Priority::Normal, 256);
        let low = message(&MAILBOX_KEY, Priority::Low, u64::MAX);
        assert!(urgent < normal && normal < later && later < low);
        assert!(low[..] < messages_end(&MAILBOX_KEY)[..]);
    }

    #[test]
    fn places_are_read_back() {
        let key = message(&MAILBOX_KEY, Priority::High, 77);
        assert_eq!(message_place(&key), Some((Priority::High, 77)));
        let due = expiry(9, &MAILBOX_KEY, Priority::Low, 5);
        assert_eq!(expiry_entry(&due), Some((9, MAILBOX_KEY, Priority::Low, 5)));
        assert_eq!(dedup_part(&dedup(12)), Some(12));
        assert_eq!(message_place(&key[..27]), None);
    }

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }
}
