//! The storage keys of a shard, which are the same in formats 1 and 2.
//!
//! Literal bytes are in hex, sizes are in parentheses, and integers are big-endian:
//!
//! ```text
//! slot(2) 01 mailbox(15) kind rest             row of a mailbox
//! slot(2) 02 key_id(8)                         API key
//! slot(2) 07 kind(2) length(1) name part rest  row of an entity
//! slot(2) 11 rest of an entity row's key       charge for that row
//! ffff kind rest                               row of the whole shard
//! ```

use super::{Result, RowError::Malformed};

const SHARD_WIDE: [u8; 2] = [0xff; 2];
const MAILBOX_ROWS: u8 = 0x01;
const API_KEY: u8 = 0x02;
const ENTITY: u8 = 0x07;
const ENTITY_CHARGE: u8 = 0x11;
const MAILBOX_PREFIX_BYTES: usize = 18;

/// The kinds of a mailbox's rows that the conversion reads.
pub(super) mod mailbox {
    pub(crate) const DEVICE: u8 = 0x10;
    pub(crate) const CHARGE: u8 = 0x11;
    pub(crate) const MAILBOX: u8 = 0x12;
    pub(crate) const MESSAGE: u8 = 0x15;
    pub(crate) const RETAINED: u8 = 0x16;
    pub(crate) const RECEIPT: u8 = 0x17;
}

/// The parts of an entity that the conversion reads.
pub(super) mod part {
    pub(crate) const HEAD: u8 = 0;
    pub(crate) const DATA: u8 = 1;
    pub(crate) const TIMER: u8 = 2;
    pub(crate) const IDEMPOTENCY: u8 = 3;
}

/// The kinds of a shard's own rows that the conversion reads.
pub(super) mod shard {
    pub(crate) const CLOCK: u8 = 0x03;
    pub(crate) const COUNTS: u8 = 0x05;
    pub(crate) const DUE: u8 = 0x06;
    pub(crate) const INBOX: u8 = 0x07;
    pub(crate) const DEAD_LETTER: u8 = 0x08;
    pub(crate) const OUTBOX: u8 = 0x09;
    pub(crate) const BLOB: u8 = 0x0c;
    pub(crate) const USAGE: u8 = 0x12;
    pub(crate) const HEAVY_USAGE: u8 = 0x13;
    pub(crate) const CALENDAR: u8 = 0x20;
    pub(crate) const OWNERSHIP: u8 = 0x21;
}

/// The entity kinds whose rows or messages differ between the formats.
pub(super) mod kind {
    pub(crate) const INDEX: u16 = 0;
    pub(crate) const FILE: u16 = 3;
    pub(crate) const FILE_USAGE: u16 = 4;
    pub(crate) const TAKEOVER_LIST: u16 = 5;
    pub(crate) const USED_CHALLENGE: u16 = 6;
    pub(crate) const CERTIFICATES: u16 = 8;
    pub(crate) const SKELETON: u16 = 15;
    pub(crate) const SENDER_UPLOADS: u16 = 17;
    pub(crate) const SENDER_LIST: u16 = 18;
    pub(crate) const ACCOUNT: u16 = 20;
    pub(crate) const NODE: u16 = 22;
    pub(crate) const OPEN_ORDERS: u16 = 26;
    pub(crate) const WEBHOOK_LIST: u16 = 27;
    pub(crate) const TOTALS: u16 = 28;
    pub(crate) const AUTHOR: u16 = 30;
    pub(crate) const TAG: u16 = 33;
    pub(crate) const MOSAIC_BLOB: u16 = 35;
    pub(crate) const DHT_PUBLICATIONS: u16 = 37;
    pub(crate) const LEASE_LEDGER: u16 = 38;
    pub(crate) const MOSAIC_INBOX: u16 = 39;
    pub(crate) const LAST_BACKUP: u16 = 42;
    pub(crate) const CHANNEL: u16 = 50;
    pub(crate) const GROUP: u16 = 51;
    pub(crate) const KEY_PACKAGES: u16 = 52;
    pub(crate) const DEVICE_LIST: u16 = 53;
    pub(crate) const NOTICE_LIMIT: u16 = 54;

    /// Returns `true` for the kinds of the Mosaic frontend.
    pub(crate) fn is_mosaic(kind: u16) -> bool {
        (AUTHOR..=MOSAIC_INBOX).contains(&kind)
    }

    /// Returns `true` for groups, and for the device lists that told groups about a user's devices.
    /// Format 2 accepts neither without the signatures of users, which format 1 never had.
    pub(crate) fn is_left_out(kind: u16) -> bool {
        matches!(kind, GROUP | DEVICE_LIST | NOTICE_LIMIT)
    }
}

/// A parsed storage key.
pub(super) enum Key<'a> {
    /// A row of the mailbox whose keys start with `prefix`.
    Mailbox {
        prefix: &'a [u8],
        kind: u8,
    },
    /// An API key or a delegation token.
    Credential,
    Entity(EntityKey<'a>),
    /// The charge for the row that [`charged_row`] returns.
    EntityCharge,
    Shard {
        kind: u8,
        rest: &'a [u8],
    },
}

impl<'a> Key<'a> {
    pub(super) fn parse(key: &'a [u8]) -> Result<Self> {
        let ([high, low, kind], rest) = key.split_first_chunk().ok_or(Malformed)?;
        match *kind {
            kind if [*high, *low] == SHARD_WIDE => Ok(Self::Shard { kind, rest }),
            MAILBOX_ROWS => {
                let kind = *key.get(MAILBOX_PREFIX_BYTES).ok_or(Malformed)?;
                Ok(Self::Mailbox { prefix: &key[..MAILBOX_PREFIX_BYTES], kind })
            }
            API_KEY => Ok(Self::Credential),
            ENTITY => EntityKey::parse(key).map(Self::Entity),
            ENTITY_CHARGE => Ok(Self::EntityCharge),
            _ => Err(Malformed),
        }
    }
}

/// The entity that a key starts with.
#[derive(Clone, Copy)]
pub(super) struct Entity<'a> {
    /// The start of all storage keys of the entity.
    pub(super) prefix: &'a [u8],
    pub(super) slot: u16,
    pub(super) kind: u16,
    pub(super) name: &'a [u8],
}

impl<'a> Entity<'a> {
    /// Returns the entity at the start of `key`, and the rest of `key`.
    pub(super) fn split(key: &'a [u8]) -> Result<(Self, &'a [u8])> {
        let [slot_high, slot_low, ENTITY, high, low, length, ref rest @ ..] = *key else {
            return Err(Malformed);
        };
        let (name, rest) = rest.split_at_checked(length.into()).ok_or(Malformed)?;
        let entity = Self {
            prefix: &key[..key.len() - rest.len()],
            slot: u16::from_be_bytes([slot_high, slot_low]),
            kind: u16::from_be_bytes([high, low]),
            name,
        };
        Ok((entity, rest))
    }

    /// Returns the storage key of the row `name` in one [`part`] of the entity.
    pub(super) fn key(&self, part: u8, name: &[u8]) -> Vec<u8> {
        [self.prefix, &[part], name].concat()
    }

    /// Returns the storage key of the data row `name`.
    pub(super) fn row(&self, name: &[u8]) -> Vec<u8> {
        self.key(part::DATA, name)
    }
}

/// The key of one row of an entity.
#[derive(Clone, Copy)]
pub(super) struct EntityKey<'a> {
    pub(super) entity: Entity<'a>,
    pub(super) part: u8,
    pub(super) name: &'a [u8],
}

impl<'a> EntityKey<'a> {
    pub(super) fn parse(key: &'a [u8]) -> Result<Self> {
        let (entity, rest) = Entity::split(key)?;
        let (&part, name) = rest.split_first().ok_or(Malformed)?;
        Ok(Self { entity, part, name })
    }
}

/// Returns the key of one of the shard's own rows.
pub(super) fn shard_row(kind: u8, rest: &[&[u8]]) -> Vec<u8> {
    [&SHARD_WIDE[..], &[kind], &rest.concat()].concat()
}

/// Returns the key of the device that owns the mailbox with this 16-byte id.
pub(super) fn device(mailbox: &[u8]) -> Result<Vec<u8>> {
    let [first, second, ..] = *mailbox else { return Err(Malformed) };
    let slot = u16::from_be_bytes([first, second]) >> 4;
    Ok([&slot.to_be_bytes()[..], &[MAILBOX_ROWS], &mailbox[1..], &[mailbox::DEVICE]].concat())
}

/// Returns the key of the row that the [`Key::EntityCharge`] `charge` pays for.
pub(super) fn charged_row(charge: &[u8]) -> Vec<u8> {
    [&charge[..2], &charge[3..]].concat()
}

/// Returns the key of the charge for the entity's row `row`.
pub(super) fn charge(row: &[u8]) -> Vec<u8> {
    [&row[..2], &[ENTITY_CHARGE], &row[2..]].concat()
}
