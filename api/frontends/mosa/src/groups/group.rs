//! The state of a group within a transaction, and the steps that the transactions share.

use std::time::Duration;

use bytes::Bytes;
use heliograph_cluster_api::{
    entities::{RowRange, Transaction, TxnError},
    model::{DeviceId, MessageId},
};
use heliograph_roster::{Digest, Key};
use heliograph_server::Problem;

use super::rows::{
    self, End, EntryRow, ExpiryRow, FORMER_MEMBERS_KEY, FormerMembersRow, HEAD_KEY, HeadRow,
    MEMBERS_KEY, Member, MembersRow, NOTICES_KEY, NoticesRow, Object, PositionRow, SWEEP_TIMER,
    SentNotice, Timer, UsageRow,
};
use crate::{
    codes,
    notices::{Notice, send_expiring_notice},
    wire::signed::invalid_record,
};

/// Maximum bytes that one user may have in one group's log. This holds 400 of the largest
/// commits, or 250,000 short messages.
pub(super) const MAX_SENDER_BYTES: u64 = 256 << 20;
/// Size of a log from which the group accepts no new members, and each user is limited to
/// [`RESERVED_BYTES`]. Only 16 users together can reach it.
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
    #[error("the roster has another record at this index")]
    StaleRoster,
    #[error(transparent)]
    InvalidRecord(heliograph_roster::Error),
    #[error("a new record was not signed by the caller")]
    ForeignRecord,
    #[error("the founding record is not recent")]
    Expired,
    #[error("the log has no room for the sender")]
    QuotaExceeded,
    #[error(transparent)]
    Txn(#[from] TxnError),
}

impl From<GroupError> for Problem {
    fn from(error: GroupError) -> Self {
        match error {
            GroupError::NotFound => codes::GROUP_NOT_FOUND.into(),
            GroupError::NotAMember => codes::NOT_A_MEMBER.into(),
            GroupError::StaleEpoch => codes::STALE_EPOCH.into(),
            GroupError::StaleRoster => codes::STALE_ROSTER.into(),
            GroupError::InvalidRecord(error) => invalid_record(error),
            GroupError::ForeignRecord => Self::from(codes::INVALID_RECORD).detail(
                "A record without a valid receipt must be signed by the calling device, with its \
                 own user and device id.",
            ),
            GroupError::Expired => codes::GROUP_EXPIRED.into(),
            GroupError::QuotaExceeded => Self::from(codes::SENDER_FULL).detail(
                "The group's log has no room for this request. Retry after older entries have \
                 expired. Members can still be removed.",
            ),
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
    pub(super) end: End,
    /// The index of a current member in `members` and `notices`.
    pub(super) index: Option<usize>,
}

/// The state for which a device has encrypted a commit or messages.
#[derive(Clone, Copy, Debug)]
pub(super) struct Expected {
    pub(super) epoch: u64,
    pub(super) roster: Digest,
    pub(super) last_sent: Option<u64>,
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
            roster_length: 0,
            roster_head: Digest::default(),
            other_progress: 0,
            used_ms: 0,
            sweep_ms: u64::MAX,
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
    pub(super) fn find(&self, key: &Key) -> Option<usize> {
        self.members.0.iter().position(|member| member.key == *key)
    }

    /// Returns the index of the caller. A removed device can register its key under another id, so
    /// the id must match too.
    pub(super) fn require_member(&self, id: &DeviceId, key: &Key) -> Result<usize, GroupError> {
        self.find(key)
            .filter(|index| self.members.0[*index].device == *id)
            .ok_or(GroupError::NotAMember)
    }

    /// Checks that the sender is a member, and knows the group's current state.
    pub(super) fn require_current(
        &self,
        txn: &mut Transaction<'_>,
        (id, key): (&DeviceId, &Key),
        expected: Expected,
    ) -> Result<Member, GroupError> {
        let member = &self.members.0[self.require_member(id, key)?];
        let stored = txn.get(rows::last_sent_key(key))?.map_or(0, |PositionRow(position)| position);
        // A device whose store was restored does not remember its latest entries, and would reuse
        // their keys.
        let is_current = (expected.epoch, expected.roster)
            == (self.head.epoch, self.head.roster_head)
            && expected.last_sent.is_none_or(|last_sent| last_sent >= stored);
        if is_current { Ok(member.clone()) } else { Err(GroupError::StaleEpoch) }
    }

    /// Returns the positions that a current or former member may read.
    pub(super) fn access(
        &self,
        txn: &mut Transaction<'_>,
        id: &DeviceId,
        key: &Key,
    ) -> Result<Access, GroupError> {
        if let Ok(index) = self.require_member(id, key) {
            return Ok(Access {
                start: self.members.0[index].start,
                end: self.head.end(),
                index: Some(index),
            });
        }
        let FormerMembersRow(former) = txn.get(FORMER_MEMBERS_KEY)?.unwrap_or_default();
        let hash = rows::device_hash(id, key);
        let found =
            former.iter().find(|former| former.device == hash).ok_or(GroupError::NotAMember)?;
        Ok(Access { start: found.start, end: found.end, index: None })
    }

    /// Checks that `user` may store `cost` more bytes.
    pub(super) fn check_quota(
        &self,
        txn: &mut Transaction<'_>,
        user: &Key,
        cost: u64,
    ) -> Result<(), GroupError> {
        let UsageRow(used) = txn.get(rows::usage_key(user))?.unwrap_or_default();
        let is_full = self.head.stored_bytes + cost > MAX_GROUP_BYTES;
        let limit = if is_full { RESERVED_BYTES } else { MAX_SENDER_BYTES };
        if used + cost <= limit { Ok(()) } else { Err(GroupError::QuotaExceeded) }
    }

    /// Records that `sender` is about to add an entry or records.
    pub(super) fn advance(
        &mut self,
        txn: &mut Transaction<'_>,
        sender: &DeviceId,
    ) -> Result<(), TxnError> {
        let head = &mut self.head;
        if head.last_sender != *sender {
            (head.last_sender, head.other_progress) = (sender.clone(), head.end().progress());
        }
        head.used_ms = txn.shard_time()?;
        Ok(())
    }

    /// Makes sure that a sweep runs within `delay_ms`.
    pub(super) fn schedule_sweep(
        &mut self,
        txn: &mut Transaction<'_>,
        delay_ms: u64,
    ) -> Result<(), TxnError> {
        let due_ms = txn.shard_time()? + delay_ms;
        if due_ms < self.head.sweep_ms {
            self.head.sweep_ms = due_ms;
            txn.set_timer(SWEEP_TIMER, Duration::from_millis(delay_ms), &Timer::Sweep);
        }
        Ok(())
    }

    /// Advances the head to a new entry, and records the entry's id. The caller must write the
    /// returned row at [`rows::entry_key`].
    pub(super) fn append(
        &mut self,
        txn: &mut Transaction<'_>,
        (sender, id): (&Member, &MessageId),
        (body, is_commit): (Object, bool),
        stored: &mut Stored,
    ) -> Result<EntryRow, TxnError> {
        self.advance(txn, &sender.device)?;
        let head = &mut self.head;
        let (previous, epoch) = (head.position, head.epoch);
        // A group that a restore has lost, and that is created again, must not repeat its positions.
        let last = match previous {
            0 => txn.latest_date()?.saturating_mul(1000).min(MAX_START_MICROS),
            _ => previous,
        };
        let position = txn.epoch()?.next_seq(last);
        head.position = position;
        txn.put(rows::last_sent_key(&sender.key), &PositionRow(position));
        if is_commit {
            head.epoch = position;
        }
        let id_key = rows::id_key(&sender.key, id, is_commit);
        txn.put(&id_key, &PositionRow(position));
        stored.id_keys.push(id_key);
        stored.keys.push(rows::entry_key(position));
        stored.cost += body.bytes() + OVERHEAD_BYTES;
        let (sender, id, roster_length) = (sender.key, id.clone(), head.roster_length);
        Ok(EntryRow { position, previous, epoch, roster_length, sender, id, is_commit, body })
    }

    /// Counts the rows of a request toward the quotas, and schedules their deletion.
    pub(super) fn record(
        &mut self,
        txn: &mut Transaction<'_>,
        user: &Key,
        Stored { keys, id_keys, cost }: Stored,
        retention: Retention,
    ) -> Result<(), TxnError> {
        let (usage_key, now_ms) = (rows::usage_key(user), txn.shard_time()?);
        let UsageRow(used) = txn.get(&usage_key)?.unwrap_or_default();
        txn.put(&usage_key, &UsageRow(used + cost));
        let [expires_ms, dedup_until_ms] =
            [retention.ttl, retention.dedup_window].map(|time| now_ms + time.as_millis() as u64);
        let row = ExpiryRow { expires_ms, keys, dedup_until_ms, id_keys, usage_key, cost };
        txn.put(rows::expiry_key(expires_ms, self.head.next_expiry), &row);
        self.schedule_sweep(txn, expires_ms - now_ms)?;
        self.head.next_expiry += 1;
        self.head.stored_bytes += cost;
        Ok(())
    }

    /// Tells the members other than the latest sender that the group has grown, unless they are only
    /// invited or have a recent outstanding notice. Returns the number of notices.
    pub(super) fn notify_members(&mut self, txn: &mut Transaction<'_>) -> Result<u32, TxnError> {
        let (now_ms, mut count) = (txn.shard_time()?, 0);
        for index in 0..self.members.0.len() {
            let is_due =
                self.notices.0[index].is_none_or(|sent| sent.sent_ms + NOTICE_REPEAT_MS <= now_ms);
            let member = &self.members.0[index];
            if is_due
                && member.has_accepted
                && member.gets_notices
                && member.device != self.head.last_sender
            {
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
        let (progress, sent_ms) = (self.head.end().progress(), txn.shard_time()?);
        self.notices.0[index] = Some(SentNotice { progress, sent_ms });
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
