//! The state of a group within a transaction, and the steps that the transactions share.

use std::time::Duration;

use bytes::Bytes;
use heliograph_cluster_api::{
    entities::{RowRange, Transaction, TxnError},
    model::{DeviceId, MessageId},
};
use heliograph_server::Problem;

use super::rows::{
    self, EntryRow, ExpiryRow, FORMER_MEMBERS_KEY, FormerMembersRow, HEAD_KEY, HeadRow,
    MEMBERS_KEY, MembersRow, NOTICES_KEY, NoticesRow, Object, PositionRow, SWEEP_TIMER, SentNotice,
    Timer, UsageRow,
};
use crate::{
    codes,
    notices::{Notice, send_expiring_notice},
};

/// Maximum bytes that one sender may have in one group's log. This holds 400 of the largest
/// commits, or 250,000 short messages.
pub(super) const MAX_SENDER_BYTES: u64 = 256 << 20;
/// Size of a log from which the group accepts no new members, and each sender is limited to
/// [`RESERVED_BYTES`]. Only 16 senders together can reach it.
pub(super) const MAX_GROUP_BYTES: u64 = 4 << 30;
/// Bytes that a member may store however full the log is, so that others cannot silence it.
const RESERVED_BYTES: u64 = 8 << 20;
/// Bytes that each entry or file counts in addition to its content, for its ids and index rows.
pub(super) const OVERHEAD_BYTES: u64 = 768;
/// Age at which a notice is sent again, in case a full mailbox dropped it or the device lost it.
pub(super) const NOTICE_REPEAT_MS: u64 = 24 * 60 * 60 * 1000;
/// The latest date at which a log starts, in microseconds (the year 2112). With a clock that is far
/// ahead, positions would otherwise exceed 2^53.
const MAX_START_MICROS: u64 = 1 << 52;

/// Reason for rejecting a request to a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum GroupError {
    #[error("the group does not exist")]
    NotFound,
    #[error("the device is not a member of the group")]
    NotAMember,
    #[error("the request is not for the current epoch")]
    StaleEpoch,
    #[error("the group would have too many members")]
    Full,
    #[error("the log has no room for the sender")]
    QuotaExceeded,
    /// A device in `add` left the group after the invitations were checked. A retry is safe.
    #[error("the membership changed during the request")]
    MembershipChanged,
    #[error(transparent)]
    Txn(#[from] TxnError),
}

impl From<GroupError> for Problem {
    fn from(error: GroupError) -> Self {
        match error {
            GroupError::NotFound => codes::GROUP_NOT_FOUND.into(),
            GroupError::NotAMember => codes::NOT_A_MEMBER.into(),
            GroupError::StaleEpoch => codes::STALE_EPOCH.into(),
            GroupError::Full => codes::GROUP_FULL.into(),
            GroupError::QuotaExceeded => Self::from(codes::SENDER_FULL).detail(
                "The group's log has no room for this request. Retry after older entries have \
                 expired. Commits that only remove members are still accepted.",
            ),
            GroupError::MembershipChanged => codes::UNAVAILABLE.into(),
            GroupError::Txn(error) => error.into(),
        }
    }
}

/// The times for which new entries and their ids are kept.
#[derive(Clone, Copy, Debug)]
pub(super) struct Retention {
    pub(super) ttl: Duration,
    pub(super) dedup_window: Duration,
}

/// The rows that one request has added to the log.
#[derive(Debug, Default)]
pub(super) struct Stored {
    pub(super) keys: Vec<Bytes>,
    pub(super) id_keys: Vec<Bytes>,
    pub(super) cost: u64,
}

/// The positions that a device may read.
#[derive(Clone, Copy, Debug)]
pub(super) struct Access {
    pub(super) start: u64,
    /// Position of the commit that removed the device, or `None` for a current member.
    pub(super) removed_at: Option<u64>,
}

/// A group's head, members and notices. Changes take effect with [`Group::save`].
#[derive(Clone, Debug)]
pub(super) struct Group {
    pub(super) head: HeadRow,
    pub(super) members: MembersRow,
    pub(super) notices: NoticesRow,
}

impl Group {
    /// Reads the group. The rows of `also` are fetched in the same round trip.
    pub(super) fn load(
        txn: &mut Transaction<'_>,
        also: impl IntoIterator<Item = RowRange>,
    ) -> Result<Option<Self>, TxnError> {
        txn.prefetch([rows::state_range()].into_iter().chain(also))?;
        let Some(head) = txn.get(HEAD_KEY)? else { return Ok(None) };
        let members = txn.get(MEMBERS_KEY)?.unwrap_or_default();
        Ok(Some(Self { head, members, notices: txn.get(NOTICES_KEY)?.unwrap_or_default() }))
    }

    /// Returns a group without members and entries.
    pub(super) fn new(creator: &DeviceId) -> Self {
        let head = HeadRow {
            epoch: 0,
            position: 0,
            last_sender: creator.clone(),
            other_position: 0,
            last_entry_ms: 0,
            stored_bytes: 0,
            next_expiry: 0,
        };
        Self { head, members: MembersRow::default(), notices: NoticesRow::default() }
    }

    /// Writes the rows that differ from `before`.
    pub(super) fn save(&self, txn: &mut Transaction<'_>, before: &Self) {
        if self.head != before.head {
            txn.put(HEAD_KEY, &self.head);
        }
        if self.members != before.members {
            txn.put(MEMBERS_KEY, &self.members);
        }
        if self.notices != before.notices {
            txn.put(NOTICES_KEY, &self.notices);
        }
    }

    /// Returns the index of a current member in `members` and `notices`.
    pub(super) fn find(&self, device: &DeviceId) -> Option<usize> {
        self.members.0.iter().position(|member| member.device == *device)
    }

    pub(super) fn require_member(&self, device: &DeviceId) -> Result<usize, GroupError> {
        self.find(device).ok_or(GroupError::NotAMember)
    }

    /// Checks that `sender` may append to the log in `epoch`.
    pub(super) fn require_epoch(&self, sender: &DeviceId, epoch: u64) -> Result<(), GroupError> {
        self.require_member(sender)?;
        if epoch == self.head.epoch { Ok(()) } else { Err(GroupError::StaleEpoch) }
    }

    /// Returns the positions that a current or former member may read.
    pub(super) fn access(
        &self,
        txn: &mut Transaction<'_>,
        device: &DeviceId,
    ) -> Result<Access, GroupError> {
        if let Some(index) = self.find(device) {
            return Ok(Access { start: self.members.0[index].start, removed_at: None });
        }
        let FormerMembersRow(former) = txn.get(FORMER_MEMBERS_KEY)?.unwrap_or_default();
        let hash = rows::device_hash(device);
        let found = former.iter().find(|former| former.device == hash);
        let found = found.ok_or(GroupError::NotAMember)?;
        Ok(Access { start: found.start, removed_at: Some(found.end) })
    }

    /// Removes a device from the members. Returns its start position if it was a member.
    pub(super) fn remove_member(&mut self, device: &DeviceId) -> Option<u64> {
        let index = self.find(device)?;
        self.notices.0.remove(index);
        Some(self.members.0.remove(index).start)
    }

    /// Checks that `sender` may store `cost` more bytes.
    pub(super) fn check_quota(
        &self,
        txn: &mut Transaction<'_>,
        sender: &DeviceId,
        cost: u64,
    ) -> Result<(), GroupError> {
        let UsageRow(used) = txn.get(rows::usage_key(sender))?.unwrap_or_default();
        let is_full = self.head.stored_bytes + cost > MAX_GROUP_BYTES;
        let limit = if is_full { RESERVED_BYTES } else { MAX_SENDER_BYTES };
        if used + cost <= limit { Ok(()) } else { Err(GroupError::QuotaExceeded) }
    }

    /// Advances the head to a new entry, and records the entry's id. The caller must write the
    /// returned row at [`rows::entry_key`].
    pub(super) fn append(
        &mut self,
        txn: &mut Transaction<'_>,
        (sender, id): (&DeviceId, &MessageId),
        (body, is_commit): (Object, bool),
        stored: &mut Stored,
    ) -> Result<EntryRow, TxnError> {
        let head = &mut self.head;
        let (previous, epoch) = (head.position, head.epoch);
        // A group that expired and is created again must not repeat its positions.
        let last = match previous {
            0 => txn.latest_date()?.saturating_mul(1000).min(MAX_START_MICROS),
            _ => previous,
        };
        let position = txn.epoch()?.next_seq(last);
        if head.last_sender != *sender {
            (head.last_sender, head.other_position) = (sender.clone(), previous);
        }
        (head.position, head.last_entry_ms) = (position, txn.shard_time()?);
        if is_commit {
            head.epoch = position;
        }
        let id_key = rows::id_key(sender, id, is_commit);
        txn.put(&id_key, &PositionRow(position));
        stored.id_keys.push(id_key);
        stored.keys.push(rows::entry_key(position));
        stored.cost += body.bytes() + OVERHEAD_BYTES;
        let (sender, id) = (sender.clone(), id.clone());
        Ok(EntryRow { position, previous, epoch, sender, id, is_commit, body })
    }

    /// Counts the rows of a request toward the quotas, and schedules their deletion.
    pub(super) fn record(
        &mut self,
        txn: &mut Transaction<'_>,
        sender: &DeviceId,
        Stored { keys, id_keys, cost }: Stored,
        retention: Retention,
    ) -> Result<(), TxnError> {
        let (usage_key, now_ms) = (rows::usage_key(sender), txn.shard_time()?);
        let UsageRow(used) = txn.get(&usage_key)?.unwrap_or_default();
        txn.put(&usage_key, &UsageRow(used + cost));
        let [expires_ms, dedup_until_ms] =
            [retention.ttl, retention.dedup_window].map(|time| now_ms + time.as_millis() as u64);
        let row = ExpiryRow { expires_ms, keys, dedup_until_ms, id_keys, usage_key, cost };
        txn.put(rows::expiry_key(self.head.next_expiry), &row);
        if self.head.stored_bytes == 0 {
            txn.set_timer(SWEEP_TIMER, retention.ttl, &Timer::Sweep);
        }
        self.head.next_expiry += 1;
        self.head.stored_bytes += cost;
        Ok(())
    }

    /// Tells the members other than the latest entry's sender that the log has grown, unless they
    /// have a recent outstanding notice. Returns the number of notices.
    pub(super) fn notify_members(&mut self, txn: &mut Transaction<'_>) -> Result<u32, TxnError> {
        let (now_ms, mut count) = (txn.shard_time()?, 0);
        for index in 0..self.members.0.len() {
            let is_due =
                self.notices.0[index].is_none_or(|sent| sent.sent_ms + NOTICE_REPEAT_MS <= now_ms);
            if is_due && self.members.0[index].device != self.head.last_sender {
                // A reminder lasts only until the next one, or reminders would fill the mailbox of
                // a device that stays offline.
                let ttl = self.notices.0[index].map(|_| Duration::from_millis(NOTICE_REPEAT_MS));
                self.notify_member(txn, index, ttl)?;
                count += 1;
            }
        }
        Ok(count)
    }

    /// Sends a notice to one member, and records it as outstanding.
    pub(super) fn notify_member(
        &mut self,
        txn: &mut Transaction<'_>,
        index: usize,
        ttl: Option<Duration>,
    ) -> Result<(), TxnError> {
        let (position, sent_ms) = (self.head.position, txn.shard_time()?);
        self.notices.0[index] = Some(SentNotice { position, sent_ms });
        self.notify(txn, &self.members.0[index].device, ttl);
        Ok(())
    }

    /// Sends a notice to any device, without recording it.
    pub(super) fn notify(
        &self,
        txn: &mut Transaction<'_>,
        device: &DeviceId,
        ttl: Option<Duration>,
    ) {
        let notice = Notice::Group { group_id: txn.entity().key.as_str().to_owned() };
        send_expiring_notice(txn, (device, &self.head.last_sender), &notice, ttl);
    }
}
