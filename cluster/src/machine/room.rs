//! How much may wait in a mailbox, and of whom.

use super::{Bounds, Limits, Origin, Shares, rows::MailboxRow, senders::Welcome};

/// How long a message waits for an id that nobody registered: a day.
const UNREGISTERED_TTL_MS: u64 = 24 * 60 * 60 * 1000;

/// What may wait in a mailbox.
#[derive(Clone, Copy, Debug)]
pub(super) struct Room {
    pub(super) messages: u32,
    pub(super) bytes: u64,
    pub(super) ttl_ms: u64,
    /// How much of it may be filled by whom.
    pub(super) shares: Shares,
    /// Whether the mailbox has a registered device, which can approve senders.
    pub(super) has_owner: bool,
}

impl Room {
    /// That of a device.
    pub(super) fn of_device(bounds: &Bounds, limits: &Limits) -> Self {
        Self {
            messages: bounds.mailbox_messages_max,
            bytes: bounds.mailbox_bytes_max,
            ttl_ms: limits.ttl_max_ms,
            shares: bounds.shares,
            has_owner: true,
        }
    }

    /// The same with messages and bytes of its own, where it has some.
    pub(super) fn or_own(self, own: Option<(u32, u64)>) -> Self {
        own.map_or(self, |(messages, bytes)| Self { messages, bytes, ..self })
    }

    /// That of an id that nobody registered: enough for who is about to.
    ///
    /// `has_shares` is false until the feature `UnregisteredShares` is enabled.
    pub(super) fn of_nobody(bounds: &Bounds, has_shares: bool) -> Self {
        Self {
            messages: bounds.unregistered_messages_max,
            bytes: bounds.unregistered_bytes_max,
            ttl_ms: UNREGISTERED_TTL_MS,
            shares: if has_shares { bounds.shares } else { Shares::ALL },
            has_owner: false,
        }
    }

    /// Takes a message into its sender's share; `None` where the mailbox has no room for it. Answers whether it counts as
    /// one of a newcomer.
    pub(super) fn takes(
        &self,
        row: &mut MailboxRow,
        (sender, origin, bytes): (u64, Origin, u64),
        welcome: Welcome,
    ) -> Option<bool> {
        let is_counted = origin.is_counted();
        let room = match is_counted && self.has_owner && !welcome.is_approved {
            true => self.for_strangers(),
            false => *self,
        };
        if row.pending() >= room.messages || row.bytes + bytes > room.bytes {
            return None;
        }
        if !is_counted {
            return Some(false);
        }
        let (asked, max) = ((sender, origin, bytes), (room.messages, room.bytes));
        let senders = row.senders.get_or_insert_default();
        let has_room = senders.has_room(asked, welcome.is_approved, max, room.shares);
        has_room.then(|| senders.add(sender, origin, bytes))
    }

    /// A tenth is for those whom the device approved, unless one sender may fill all.
    fn for_strangers(self) -> Self {
        match self.shares.sender {
            100.. => self,
            _ => Self {
                messages: self.messages - self.messages / 10,
                bytes: self.bytes - self.bytes / 10,
                ..self
            },
        }
    }
}
