//! How much may wait in a mailbox, and of whom.

use crate::machine::{
    MessageOrigin, SenderShares, ShardConfig, ShardQuotas, mailbox::senders::SenderAccess,
    rows::MailboxRow,
};

/// How long a message waits for an id that nobody registered: a day.
const UNREGISTERED_TTL_MS: u64 = 24 * 60 * 60 * 1000;

/// What may wait in a mailbox.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MailboxQuota {
    pub(crate) max_messages: u32,
    pub(crate) max_bytes: u64,
    pub(crate) max_ttl_ms: u64,
    /// How much of it may be filled by whom.
    pub(crate) shares: SenderShares,
    /// Whether the mailbox has a registered device, which can approve senders.
    pub(crate) has_owner: bool,
}

impl MailboxQuota {
    /// That of a device.
    pub(crate) fn for_registered(quotas: &ShardQuotas, config: &ShardConfig) -> Self {
        Self {
            max_messages: quotas.max_mailbox_messages,
            max_bytes: quotas.max_mailbox_bytes,
            max_ttl_ms: config.max_ttl_ms,
            shares: quotas.shares,
            has_owner: true,
        }
    }

    /// The same with messages and bytes of its own, where it has some.
    pub(crate) fn with_override(self, quota_override: Option<(u32, u64)>) -> Self {
        quota_override.map_or(self, |(max_messages, max_bytes)| Self {
            max_messages,
            max_bytes,
            ..self
        })
    }

    /// That of an id that nobody registered: enough for who is about to.
    ///
    /// `has_shares` is false until the feature `UnregisteredShares` is enabled.
    pub(crate) fn for_unregistered(quotas: &ShardQuotas, has_shares: bool) -> Self {
        Self {
            max_messages: quotas.max_unregistered_messages,
            max_bytes: quotas.max_unregistered_bytes,
            max_ttl_ms: UNREGISTERED_TTL_MS,
            shares: if has_shares { quotas.shares } else { SenderShares::UNLIMITED },
            has_owner: false,
        }
    }

    /// Takes a message into its sender's share; `None` where the mailbox has no room for it. Answers whether it counts as
    /// one of a newcomer.
    pub(crate) fn try_reserve(
        &self,
        row: &mut MailboxRow,
        (sender, origin, bytes): (u64, MessageOrigin, u64),
        access: SenderAccess,
    ) -> Option<bool> {
        let is_counted = origin.counts_toward_sender_quota();
        let quota = match is_counted && self.has_owner && !access.is_approved {
            true => self.for_unapproved_senders(),
            false => *self,
        };
        if row.pending_count() >= quota.max_messages || row.bytes + bytes > quota.max_bytes {
            return None;
        }
        if !is_counted {
            return Some(false);
        }
        let (request, limits) = ((sender, origin, bytes), (quota.max_messages, quota.max_bytes));
        let senders = row.senders.get_or_insert_default();
        let has_capacity = senders.has_capacity(request, access.is_approved, limits, quota.shares);
        has_capacity.then(|| senders.add(sender, origin, bytes))
    }

    /// A tenth is for those whom the device approved, unless one sender may fill all.
    fn for_unapproved_senders(self) -> Self {
        match self.shares.sender_percent {
            100.. => self,
            _ => Self {
                max_messages: self.max_messages - self.max_messages / 10,
                max_bytes: self.max_bytes - self.max_bytes / 10,
                ..self
            },
        }
    }
}
