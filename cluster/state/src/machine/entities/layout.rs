//! Storage keys for the rows of entities. An entity is a named set of rows that change together,
//! such as an account. The keys of a shard's other rows are defined in
//! [`crate::machine::rows::layout`].
//!
//! Literal bytes are in hex, sizes are in parentheses, and integers are big-endian:
//!
//! ```text
//! prefix = slot(2) 07 kind(2) key_length(1) key
//!
//! prefix 00                 head
//! prefix 01 row_key         data row
//! prefix 02 name            timer
//! prefix 03 id(16)          idempotency key
//! prefix 04 row_key         blob reference
//!
//! ffff 05                   counters
//! ffff 06 time(8) key       due index of timers and idempotency keys
//! ffff 07 prefix seq(8)     inbox
//! ffff 08 seq(8)            dead letter
//! ffff 09 shard(2) seq(8)   outbox
//! ffff 0a shard(2)          send cursor
//! ffff 0b shard(2)          receive cursor
//! ffff 22                   the splits that the outboxes follow
//! ffff 23 shard(2)          outbox messages inherited from the parent shard
//! ```

use bytes::Bytes;
use heliograph_cluster_api::entities::{
    EntityId, EntityKind, IdempotencyKey, RowRange,
    index::{INDEX_KIND, IndexId},
};

use super::EntityAddress;
use crate::{
    machine::rows::layout::row_name,
    model::{EntityKey, ShardId, Slot},
};

/// The byte in a storage key that marks the row as belonging to an entity. Lower values of this
/// byte mark the rows of mailboxes.
const ENTITY: u8 = 7;

const HEAD: u8 = 0;
const ROW: u8 = 1;
const TIMER: u8 = 2;
const IDEMPOTENCY: u8 = 3;
const BLOB_REF: u8 = 4;

/// The key prefix of rows that belong to the whole shard. It takes the place of the slot (key space
/// partition) number with which other keys start. The next byte of such a key gives the kind of
/// row, and is one of the constants below.
const SHARD_WIDE: [u8; 2] = [0xff; 2];
const COUNTS: u8 = 5;
const DUE: u8 = 6;
const INBOX: u8 = 7;
const DEAD_LETTER: u8 = 8;
const OUTBOX: u8 = 9;
const SEND_CURSOR: u8 = 10;
const RECEIVE_CURSOR: u8 = 11;
const FORKS: u8 = 34;
const INHERITED: u8 = 35;

fn shard_wide(kind: u8, suffix: &[&[u8]]) -> Vec<u8> {
    let mut key = [&SHARD_WIDE[..], &[kind]].concat();
    suffix.iter().for_each(|part| key.extend_from_slice(part));
    key
}

/// Returns the prefix shared by all of an entity's keys.
fn prefix(entity: &EntityAddress) -> Vec<u8> {
    prefixed(entity, &[], &[])
}

fn entity_key(entity: &EntityAddress, tag: u8, suffix: &[u8]) -> Vec<u8> {
    prefixed(entity, &[tag], suffix)
}

fn prefixed(entity: &EntityAddress, tag: &[u8], suffix: &[u8]) -> Vec<u8> {
    let key = entity.id.key.as_str().as_bytes();
    let length = u8::try_from(key.len()).expect("entity keys are at most 128 bytes");
    let (slot, kind) = (entity.slot.0.to_be_bytes(), entity.id.kind.0.to_be_bytes());
    [&slot[..], &[ENTITY], &kind, &[length], key, tag, suffix].concat()
}

/// Splits a storage key into its entity address and the remaining bytes.
fn split_entity_prefix(key: &[u8]) -> Option<(EntityAddress, &[u8])> {
    let (slot, suffix) = key.split_first_chunk()?;
    let (&[ENTITY], suffix) = suffix.split_first_chunk()? else { return None };
    let (kind, suffix) = suffix.split_first_chunk()?;
    let (length, suffix) = suffix.split_first()?;
    let (key, suffix) = suffix.split_at_checked(usize::from(*length))?;
    let key = EntityKey::new(std::str::from_utf8(key).ok()?).ok()?;
    let id = EntityId { kind: EntityKind(u16::from_be_bytes(*kind)), key };
    Some((EntityAddress { slot: Slot(u16::from_be_bytes(*slot)), id }, suffix))
}

/// Returns the storage key of an entity's header row, which holds the entity's version number.
pub(super) fn head(entity: &EntityAddress) -> Vec<u8> {
    entity_key(entity, HEAD, &[])
}

/// Returns the storage key of a data row, which the application stores in `entity` under the name
/// `key`.
pub(super) fn row(entity: &EntityAddress, key: &[u8]) -> Vec<u8> {
    entity_key(entity, ROW, key)
}

/// Returns the start and end storage keys for a range of an entity's application rows.
pub(super) fn row_range(entity: &EntityAddress, range: &RowRange) -> (Vec<u8>, Vec<u8>) {
    (row(entity, &range.from), row(entity, &range.to))
}

/// Converts the storage key of an entity's row back to the application's row key.
pub(super) fn strip_row_prefix(entity: &EntityAddress, key: &Bytes) -> Bytes {
    key.slice(prefix(entity).len() + 1..)
}

/// Returns the range of storage keys that holds the secondary indexes in `slot`.
pub(crate) fn index_range(slot: Slot) -> (Vec<u8>, Vec<u8>) {
    let key = |kind: u16| [&slot.0.to_be_bytes()[..], &[ENTITY], &kind.to_be_bytes()].concat();
    (key(INDEX_KIND.0), key(INDEX_KIND.0 + 1))
}

/// Returns `None` unless the storage key belongs to a secondary index. Otherwise, returns the
/// row's key within the index, which is empty for the index's header row.
pub(super) fn parse_index_row(key: &[u8]) -> Option<&[u8]> {
    let (entity, suffix) = split_entity_prefix(key)?;
    IndexId::parse(&entity.id).and(suffix.get(1..))
}

/// Returns the key of an entity's named timer.
pub(super) fn timer(entity: &EntityAddress, name: &[u8]) -> Vec<u8> {
    entity_key(entity, TIMER, name)
}

/// Returns the key of the row that stores the response for an idempotency key.
pub(super) fn idempotency(entity: &EntityAddress, key: IdempotencyKey) -> Vec<u8> {
    entity_key(entity, IDEMPOTENCY, &key.0)
}

/// Returns the storage key of the row that records which blob (large data stored outside the rows)
/// is attached to the entity's row `key`.
pub(super) fn blob_ref(entity: &EntityAddress, key: &[u8]) -> Vec<u8> {
    entity_key(entity, BLOB_REF, key)
}

/// The type of a shard's row, as an operator would name it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowType {
    /// A row of the engine, with its plural name.
    Builtin(&'static str),
    /// A data row of an entity.
    Entity(EntityKind),
}

/// Returns the type of any row of a shard.
pub fn row_type(key: &[u8]) -> RowType {
    match parse_charged(key) {
        Some((id, ChargedRow::Data(_))) if id.kind != INDEX_KIND => RowType::Entity(id.kind),
        _ => RowType::Builtin(row_name(key).unwrap_or("indexes, counters and queues")),
    }
}

/// A row of an entity that can have a charge.
pub(super) enum ChargedRow {
    Data(Bytes),
    Request(IdempotencyKey),
}

/// Parses the storage key of a data row or an idempotency key.
pub(super) fn parse_charged(key: &[u8]) -> Option<(EntityId, ChargedRow)> {
    let (entity, suffix) = split_entity_prefix(key)?;
    let row = match suffix.split_first()? {
        (&ROW, key) => ChargedRow::Data(Bytes::copy_from_slice(key)),
        (&IDEMPOTENCY, key) => ChargedRow::Request(IdempotencyKey(key.try_into().ok()?)),
        _ => return None,
    };
    Some((entity.id, row))
}

/// What an entry in the index of due times refers to: a timer that will fire, or an idempotency key
/// that will expire.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum DueKind {
    /// A timer, which sends a message to its entity when it fires.
    Timer(EntityAddress),
    /// An idempotency key, which is deleted when it expires.
    IdempotencyKey,
}

/// Returns the storage key of the row that holds a shard's counters for all its entities, such as
/// the number of waiting messages.
pub(super) fn counts() -> Vec<u8> {
    shard_wide(COUNTS, &[])
}

/// Returns the storage key that lists `row` (a timer or an idempotency key) in the index of due
/// times. The index is ordered by the due time `at_ms`.
pub(super) fn due(at_ms: u64, row: &[u8]) -> Vec<u8> {
    shard_wide(DUE, &[&at_ms.to_be_bytes(), row])
}

/// Returns the smallest key in the index of due times (of timers and idempotency keys) whose time
/// is `at_ms`.
pub(super) fn due_from(at_ms: u64) -> Vec<u8> {
    due(at_ms, &[])
}

/// Returns the exclusive end key of the index that lists timers and idempotency keys by their due
/// time.
pub(super) fn due_end() -> Vec<u8> {
    shard_wide(DUE + 1, &[])
}

/// Parses a key from the index of due times. Returns the due time, the key of the row that is due,
/// and whether that row is a timer or an idempotency key.
pub(super) fn parse_due(key: &[u8]) -> Option<(u64, &[u8], DueKind)> {
    let (at_ms, row) = key.get(3..)?.split_first_chunk()?;
    let (entity, suffix) = split_entity_prefix(row)?;
    let kind = match *suffix.first()? {
        TIMER => DueKind::Timer(entity),
        IDEMPOTENCY => DueKind::IdempotencyKey,
        _ => return None,
    };
    Some((u64::from_be_bytes(*at_ms), row, kind))
}

/// Returns the slot of the entity that an entry in the index of due times belongs to.
pub(super) fn parse_due_slot(key: &[u8]) -> Option<Slot> {
    Some(Slot(u16::from_be_bytes(*key.get(11..)?.first_chunk()?)))
}

/// Returns the key of a message in an entity's inbox.
pub(super) fn inbox(entity: &EntityAddress, seq: u64) -> Vec<u8> {
    shard_wide(INBOX, &[&prefix(entity), &seq.to_be_bytes()])
}

/// Returns the first key of the inboxes in `slot`.
pub(super) fn inbox_from(slot: u16) -> Vec<u8> {
    shard_wide(INBOX, &[&slot.to_be_bytes()])
}

/// Returns the first key after the inbox of `entity`.
pub(super) fn inbox_after(entity: &EntityAddress) -> Vec<u8> {
    let mut key = inbox(entity, u64::MAX);
    key.push(0);
    key
}

/// Returns the first key after all inboxes.
pub(super) fn inbox_end() -> Vec<u8> {
    shard_wide(INBOX + 1, &[])
}

/// Parses an inbox key into the entity's address and the message's sequence number.
pub(super) fn parse_inbox(key: &[u8]) -> Option<(EntityAddress, u64)> {
    let (entity, seq) = split_entity_prefix(key.get(3..)?)?;
    Some((entity, u64::from_be_bytes(seq.try_into().ok()?)))
}

/// Returns the key of a dead letter. The key omits the entity, because operators identify dead
/// letters by sequence number.
pub(super) fn dead_letter(seq: u64) -> Vec<u8> {
    shard_wide(DEAD_LETTER, &[&seq.to_be_bytes()])
}

/// Returns the first key after all dead letters.
pub(super) fn dead_letter_end() -> Vec<u8> {
    shard_wide(DEAD_LETTER + 1, &[])
}

/// Parses the sequence number from a dead letter's key.
pub(super) fn parse_dead_letter_seq(key: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(key.get(3..)?.try_into().ok()?))
}

/// Returns the storage key of a message that waits in the outbox to be sent to shard `to`.
pub(super) fn outbox(to: ShardId, seq: u64) -> Vec<u8> {
    shard_wide(OUTBOX, &[&to.0.to_be_bytes(), &seq.to_be_bytes()])
}

/// Parses an outbox key into the destination shard and sequence number.
pub(super) fn parse_outbox(key: &[u8]) -> Option<(ShardId, u64)> {
    let (to, seq) = key.get(3..)?.split_first_chunk()?;
    Some((ShardId(u16::from_be_bytes(*to)), u64::from_be_bytes(seq.try_into().ok()?)))
}

/// Returns the key of the row that stores the last sequence number assigned to a message for shard
/// `to`.
pub(super) fn send_cursor(to: ShardId) -> Vec<u8> {
    shard_wide(SEND_CURSOR, &[&to.0.to_be_bytes()])
}

/// Returns the range of storage keys that holds all send cursors.
pub(super) fn send_cursor_range() -> (Vec<u8>, Vec<u8>) {
    (shard_wide(SEND_CURSOR, &[]), shard_wide(SEND_CURSOR + 1, &[]))
}

/// Parses the destination shard from the key of a send cursor.
pub(super) fn parse_send_cursor(key: &[u8]) -> Option<ShardId> {
    Some(ShardId(u16::from_be_bytes(key.get(3..)?.try_into().ok()?)))
}

/// Returns the key of the row that lists the splits that the outbox follows.
pub(super) fn forks() -> Vec<u8> {
    shard_wide(FORKS, &[])
}

/// Returns the key of the row that records which messages for shard `to` were inherited.
pub(super) fn inherited(to: ShardId) -> Vec<u8> {
    shard_wide(INHERITED, &[&to.0.to_be_bytes()])
}

/// Returns the key of the row that stores the last sequence number received from shard `from`.
pub(super) fn receive_cursor(from: ShardId) -> Vec<u8> {
    shard_wide(RECEIVE_CURSOR, &[&from.0.to_be_bytes()])
}

/// Returns the start and end keys of all shard-wide entity rows.
pub(crate) fn shard_wide_range() -> (Vec<u8>, Vec<u8>) {
    (counts(), shard_wide(RECEIVE_CURSOR + 1, &[]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::rows::layout::{mailboxes_end, overlaps_expiry_index};

    fn address(kind: u16, key: &str) -> EntityAddress {
        EntityAddress { slot: Slot(0x0aba), id: EntityId::new(EntityKind(kind), key).unwrap() }
    }

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    #[test]
    fn key_encoding_is_stable() {
        let entity = address(0x0102, "ab");
        let entity_prefix = "0aba070102026162";
        assert_eq!(hex(&head(&entity)), format!("{entity_prefix}00"));
        assert_eq!(hex(&row(&entity, b"x")), format!("{entity_prefix}0178"));
        assert_eq!(hex(&timer(&entity, b"x")), format!("{entity_prefix}0278"));
        assert_eq!(
            hex(&idempotency(&entity, IdempotencyKey([7; 16]))),
            format!("{entity_prefix}03{}", "07".repeat(16))
        );
        assert_eq!(hex(&blob_ref(&entity, b"x")), format!("{entity_prefix}0478"));
        assert_eq!(hex(&counts()), "ffff05");
        assert_eq!(
            hex(&due(1, &timer(&entity, b"x"))),
            format!("ffff060000000000000001{entity_prefix}0278")
        );
        assert_eq!(hex(&inbox(&entity, 9)), format!("ffff07{entity_prefix}0000000000000009"));
        assert_eq!(hex(&dead_letter(9)), "ffff080000000000000009");
        assert_eq!(hex(&outbox(ShardId(3), 9)), "ffff0900030000000000000009");
        assert_eq!(hex(&send_cursor(ShardId(3))), "ffff0a0003");
        assert_eq!(hex(&receive_cursor(ShardId(3))), "ffff0b0003");
        assert_eq!(hex(&forks()), "ffff22");
        assert_eq!(hex(&inherited(ShardId(3))), "ffff230003");
    }

    #[test]
    fn keys_round_trip() {
        let entity = address(3, "é key");
        assert_eq!(parse_inbox(&inbox(&entity, 7)), Some((entity.clone(), 7)));
        assert_eq!(parse_outbox(&outbox(ShardId(258), 7)), Some((ShardId(258), 7)));
        assert_eq!(parse_dead_letter_seq(&dead_letter(7)), Some(7));
        let timer = timer(&entity, b"name");
        let entry = due(5, &timer);
        assert_eq!(parse_due(&entry), Some((5, &timer[..], DueKind::Timer(entity.clone()))));
        let idempotency_row = idempotency(&entity, IdempotencyKey([1; 16]));
        assert_eq!(
            parse_due(&due(5, &idempotency_row)),
            Some((5, &idempotency_row[..], DueKind::IdempotencyKey))
        );
        for len in 0..entry.len() - b"name".len() {
            assert_eq!(parse_due(&entry[..len]), None);
        }
    }

    /// The key ranges of an entity must not include mailbox rows. Otherwise, reading an entity
    /// would have to scan the messages that are cached in memory.
    #[test]
    fn entity_ranges_contain_no_mailbox_rows() {
        for entity in [address(1, "a"), address(0x0aba, &"a".repeat(40))] {
            let (from, to) = row_range(&entity, &RowRange::all());
            assert!(mailboxes_end(entity.slot)[..] <= from[..] && from[..2] == to[..2]);
            assert!(!overlaps_expiry_index(&inbox(&entity, 0), &inbox_end()));
        }
    }

    #[test]
    fn entities_with_shared_key_prefix_do_not_overlap() {
        // The key "a" is a prefix of the key "ab", but the rows of the two entities must be in
        // separate key ranges.
        let (short, long) = (address(1, "a"), address(1, "ab"));
        let (from, to) = row_range(&short, &RowRange::all());
        for other in [row(&long, b""), head(&long), head(&short), timer(&short, b"")] {
            assert!(other < from || other >= to);
        }
        assert!(from <= row(&short, b"") && row(&short, &[0xff; 255]) < to);
        assert!(inbox(&short, u64::MAX) < inbox_after(&short));
        assert!(inbox_after(&short) <= inbox(&long, 0) || inbox(&long, 0) < inbox(&short, 0));
    }
}
