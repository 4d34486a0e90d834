//! Where the rows of entities are: `docs/reference/rows.md`. Beside those of [`super::super::layout`].
//!
//! All that an entity has stands together, under its slot: slot | 7 | kind | length of the key | key, and
//! then a byte that says what the row is.

use bytes::Bytes;
use heliograph_contracts::entities::{EntityId, EntityKind, Once, Want};

use super::EntityPlace;
use crate::model::{EntityKey, ShardId, Slot};

/// Kind of the rows under a slot; those below are a mailbox's.
const ENTITY: u8 = 7;

const HEAD: u8 = 0;
const ROW: u8 = 1;
const TIMER: u8 = 2;
const ONCE: u8 = 3;
const HELD: u8 = 4;

/// The slot of rows that belong to the shard as a whole, and their kinds.
const SHARD_WIDE: [u8; 2] = [0xff; 2];
const COUNTS: u8 = 5;
const DUE: u8 = 6;
const INBOX: u8 = 7;
const ASIDE: u8 = 8;
const OUTBOX: u8 = 9;
const SENT: u8 = 10;
const TAKEN: u8 = 11;

fn join(parts: &[&[u8]]) -> Vec<u8> {
    parts.concat()
}

fn shard_wide(kind: u8, rest: &[&[u8]]) -> Vec<u8> {
    let mut key = join(&[&SHARD_WIDE, &[kind]]);
    rest.iter().for_each(|part| key.extend_from_slice(part));
    key
}

/// What all keys of an entity begin with.
fn prefix(entity: &EntityPlace) -> Vec<u8> {
    prefixed(entity, &[], &[])
}

fn of_entity(entity: &EntityPlace, what: u8, rest: &[u8]) -> Vec<u8> {
    prefixed(entity, &[what], rest)
}

fn prefixed(entity: &EntityPlace, what: &[u8], rest: &[u8]) -> Vec<u8> {
    let key = entity.id.key.as_str().as_bytes();
    let length = u8::try_from(key.len()).expect("keys of entities are at most 128 bytes");
    let (slot, kind) = (entity.slot.0.to_be_bytes(), entity.id.kind.0.to_be_bytes());
    join(&[&slot, &[ENTITY], &kind, &[length], key, what, rest])
}

/// Splits a key that begins as an entity's do.
fn split(key: &[u8]) -> Option<(EntityPlace, &[u8])> {
    let (slot, rest) = key.split_first_chunk()?;
    let (&[ENTITY], rest) = rest.split_first_chunk()? else { return None };
    let (kind, rest) = rest.split_first_chunk()?;
    let (length, rest) = rest.split_first()?;
    let (key, rest) = rest.split_at_checked(usize::from(*length))?;
    let key = EntityKey::new(std::str::from_utf8(key).ok()?).ok()?;
    let id = EntityId { kind: EntityKind(u16::from_be_bytes(*kind)), key };
    Some((EntityPlace { slot: Slot(u16::from_be_bytes(*slot)), id }, rest))
}

/// What says which version an entity has.
pub(super) fn head(entity: &EntityPlace) -> Vec<u8> {
    of_entity(entity, HEAD, &[])
}

/// A row of a domain.
pub(super) fn row(entity: &EntityPlace, key: &[u8]) -> Vec<u8> {
    of_entity(entity, ROW, key)
}

/// The rows of a domain that are wanted: from here to there.
pub(super) fn rows(entity: &EntityPlace, want: &Want) -> (Vec<u8>, Vec<u8>) {
    (row(entity, &want.from), row(entity, &want.to))
}

/// The key that the domain gave a row of `entity`.
pub(super) fn row_key(entity: &EntityPlace, key: &Bytes) -> Bytes {
    key.slice(prefix(entity).len() + 1..)
}

/// A timer.
pub(super) fn timer(entity: &EntityPlace, name: &[u8]) -> Vec<u8> {
    of_entity(entity, TIMER, name)
}

/// Something that was done once.
pub(super) fn once(entity: &EntityPlace, once: Once) -> Vec<u8> {
    of_entity(entity, ONCE, &once.0)
}

/// The blob that a row of a domain holds.
pub(super) fn held(entity: &EntityPlace, key: &[u8]) -> Vec<u8> {
    of_entity(entity, HELD, key)
}

/// What is to be done with a row once its time has come.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum DueRow {
    /// A timer: its entity is told.
    Timer(EntityPlace),
    /// Something that was done once: it is forgotten.
    Once,
}

/// What shard-wide numbers there are.
pub(super) fn counts() -> Vec<u8> {
    shard_wide(COUNTS, &[])
}

/// The entry of a row in the order of what is due.
pub(super) fn due(at_ms: u64, row: &[u8]) -> Vec<u8> {
    shard_wide(DUE, &[&at_ms.to_be_bytes(), row])
}

/// The first entry of what is due at or after `at_ms`.
pub(super) fn due_from(at_ms: u64) -> Vec<u8> {
    due(at_ms, &[])
}

/// The first key after all that will be due.
pub(super) fn due_end() -> Vec<u8> {
    shard_wide(DUE + 1, &[])
}

/// When an entry is due, which row it names, and what that is.
pub(super) fn due_entry(key: &[u8]) -> Option<(u64, &[u8], DueRow)> {
    let (at_ms, row) = key.get(3..)?.split_first_chunk()?;
    let (entity, rest) = split(row)?;
    let what = match *rest.first()? {
        TIMER => DueRow::Timer(entity),
        ONCE => DueRow::Once,
        _ => return None,
    };
    Some((u64::from_be_bytes(*at_ms), row, what))
}

/// A message that waits to be received.
pub(super) fn inbox(entity: &EntityPlace, number: u64) -> Vec<u8> {
    shard_wide(INBOX, &[&prefix(entity), &number.to_be_bytes()])
}

/// The first key of the messages that wait, of all entities.
pub(super) fn inbox_start() -> Vec<u8> {
    shard_wide(INBOX, &[])
}

/// The first key after the messages that wait for `entity`.
pub(super) fn inbox_after(entity: &EntityPlace) -> Vec<u8> {
    let mut key = inbox(entity, u64::MAX);
    key.push(0);
    key
}

/// The first key after all messages that wait.
pub(super) fn inbox_end() -> Vec<u8> {
    shard_wide(INBOX + 1, &[])
}

/// Whose message it is that waits, and its number.
pub(super) fn inbox_entry(key: &[u8]) -> Option<(EntityPlace, u64)> {
    let (entity, number) = split(key.get(3..)?)?;
    Some((entity, u64::from_be_bytes(number.try_into().ok()?)))
}

/// A message that was set aside, by its number alone: operators know no more of it.
pub(super) fn aside(number: u64) -> Vec<u8> {
    shard_wide(ASIDE, &[&number.to_be_bytes()])
}

/// The first key after all messages that were set aside.
pub(super) fn aside_end() -> Vec<u8> {
    shard_wide(ASIDE + 1, &[])
}

/// The number of a message that was set aside.
pub(super) fn aside_number(key: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(key.get(3..)?.try_into().ok()?))
}

/// A message for another shard.
pub(super) fn outbox(to: ShardId, number: u64) -> Vec<u8> {
    shard_wide(OUTBOX, &[&to.0.to_be_bytes(), &number.to_be_bytes()])
}

/// The first key after all messages for other shards.
pub(super) fn outbox_end() -> Vec<u8> {
    shard_wide(OUTBOX + 1, &[])
}

/// Which shard a message is for, and its number.
pub(super) fn outbox_entry(key: &[u8]) -> Option<(ShardId, u64)> {
    let (to, number) = key.get(3..)?.split_first_chunk()?;
    Some((ShardId(u16::from_be_bytes(*to)), u64::from_be_bytes(number.try_into().ok()?)))
}

/// The last number given to a message for another shard.
pub(super) fn sent(to: ShardId) -> Vec<u8> {
    shard_wide(SENT, &[&to.0.to_be_bytes()])
}

/// The last number taken in from another shard.
pub(super) fn taken(from: ShardId) -> Vec<u8> {
    shard_wide(TAKEN, &[&from.0.to_be_bytes()])
}

/// The shard-wide rows of entities: from here to there.
pub(in crate::machine) fn shard_rows() -> (Vec<u8>, Vec<u8>) {
    (counts(), shard_wide(TAKEN + 1, &[]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::layout::{MailboxRows, mailbox_rows};

    fn place(kind: u16, key: &str) -> EntityPlace {
        EntityPlace { slot: Slot(0x0aba), id: EntityId::new(EntityKind(kind), key).unwrap() }
    }

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    #[test]
    fn keys_keep_their_bytes() {
        let entity = place(0x0102, "ab");
        let own = "0aba070102026162";
        assert_eq!(hex(&head(&entity)), format!("{own}00"));
        assert_eq!(hex(&row(&entity, b"x")), format!("{own}0178"));
        assert_eq!(hex(&timer(&entity, b"x")), format!("{own}0278"));
        assert_eq!(hex(&once(&entity, Once([7; 16]))), format!("{own}03{}", "07".repeat(16)));
        assert_eq!(hex(&held(&entity, b"x")), format!("{own}0478"));
        assert_eq!(hex(&counts()), "ffff05");
        assert_eq!(hex(&due(1, &timer(&entity, b"x"))), format!("ffff060000000000000001{own}0278"));
        assert_eq!(hex(&inbox(&entity, 9)), format!("ffff07{own}0000000000000009"));
        assert_eq!(hex(&aside(9)), "ffff080000000000000009");
        assert_eq!(hex(&outbox(ShardId(3), 9)), "ffff0900030000000000000009");
        assert_eq!(hex(&sent(ShardId(3))), "ffff0a0003");
        assert_eq!(hex(&taken(ShardId(3))), "ffff0b0003");
    }

    #[test]
    fn entries_are_read_back() {
        let entity = place(3, "é key");
        assert_eq!(inbox_entry(&inbox(&entity, 7)), Some((entity.clone(), 7)));
        assert_eq!(outbox_entry(&outbox(ShardId(258), 7)), Some((ShardId(258), 7)));
        assert_eq!(aside_number(&aside(7)), Some(7));
        let timer = timer(&entity, b"name");
        let entry = due(5, &timer);
        assert_eq!(due_entry(&entry), Some((5, &timer[..], DueRow::Timer(entity.clone()))));
        let once = once(&entity, Once([1; 16]));
        assert_eq!(due_entry(&due(5, &once)), Some((5, &once[..], DueRow::Once)));
        for cut in 0..entry.len() - b"name".len() {
            assert_eq!(due_entry(&entry[..cut]), None);
        }
    }

    /// Who reads an entity looks at no message that waits to be written.
    #[test]
    fn no_row_of_an_entity_is_a_mailboxs() {
        for entity in [place(1, "a"), place(0x0aba, &"a".repeat(40))] {
            let (from, to) = rows(&entity, &Want::all());
            assert_eq!(mailbox_rows(&from, &to), MailboxRows::None);
            assert_eq!(mailbox_rows(&inbox(&entity, 0), &inbox_end()), MailboxRows::None);
        }
    }

    #[test]
    fn an_entity_stands_by_itself() {
        // One key begins as the other does.
        let (short, long) = (place(1, "a"), place(1, "ab"));
        let (from, to) = rows(&short, &Want::all());
        for other in [row(&long, b""), head(&long), head(&short), timer(&short, b"")] {
            assert!(other < from || other >= to);
        }
        assert!(from <= row(&short, b"") && row(&short, &[0xff; 255]) < to);
        assert!(inbox(&short, u64::MAX) < inbox_after(&short));
        assert!(inbox_after(&short) <= inbox(&long, 0) || inbox(&long, 0) < inbox(&short, 0));
    }
}
