//! A group's parts, their record in the store, and the changes that concern several parts.

use std::collections::BTreeMap;

use heliograph_roster::Digest;
use serde::{Deserialize, Serialize};

use super::{
    chain::Chain,
    inbox::{Inbox, Reading},
    key_schedule::KeySchedule,
    membership::Membership,
    outbox::{Outbox, Unsent},
    review::Review,
};
use crate::{
    bytes::Bytes,
    device::Device,
    error::{EndReason, Error},
    event::EventKind,
    host::Host,
    relay::Relay,
    tracked::{SaveState, Tracked},
};

const CHAIN_PREFIX: &str = "roster-";
const STATE_PREFIX: &str = "group-";

/// A group on this device. The stored fields of all parts form one map, which is one record.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Group {
    #[serde(flatten)]
    pub(crate) membership: Membership,
    #[serde(flatten)]
    pub(super) review: Review,
    #[serde(flatten)]
    pub(crate) keys: KeySchedule,
    #[serde(flatten)]
    pub(crate) outbox: Outbox,
    #[serde(flatten)]
    pub(crate) inbox: Inbox,
    /// The time at which the latest operation found the group busy, if it did.
    #[serde(skip)]
    pub(super) busy_at_ms: Option<u64>,
}

impl Group {
    /// Returns a group of which this device knows only the id. It is stored with its first record.
    pub(crate) fn new(id: Digest) -> Self {
        let mut group = Self::default();
        group.membership.chain.without_write().id = id;
        group
    }

    /// Loads all groups from the records that are not the device's own.
    pub(crate) fn open_all(
        device: &Device,
        records: &BTreeMap<String, Bytes>,
    ) -> Result<BTreeMap<Digest, Self>, Error> {
        let mut groups = BTreeMap::new();
        for (name, bytes) in records {
            let has_chain = |suffix| records.contains_key(&format!("{CHAIN_PREFIX}{suffix}"));
            if name.strip_prefix(STATE_PREFIX).is_some_and(has_chain) {
                continue;
            }
            let chain: Tracked<Chain> = device.codec.decode_later(name, bytes)?;
            let name = record_name(STATE_PREFIX, &chain.id);
            let state = records.get(&name).map(|bytes| device.codec.decode_later(&name, bytes));
            let mut group: Self = state.transpose()?.unwrap_or_default();
            // A store that was copied file by file can have a chain that is older than the state.
            if group.membership.applied_length() > chain.len() {
                return Err(Error::RecordCorrupt { name });
            }
            group.membership.chain = chain;
            groups.insert(group.id(), group);
        }
        Ok(groups)
    }

    /// Stores the changes of the device and the group.
    pub(crate) async fn save(
        &mut self,
        host: &mut impl Host,
        device: &mut Device,
    ) -> Result<(), Error> {
        // Each record depends only on the records that are written before it.
        device.save(host).await?;
        let id = self.id();
        let name = || record_name(CHAIN_PREFIX, &id);
        device.codec.save(host, name, &mut self.membership.chain).await?;
        if self.has_changes() && self.chain().len() > 0 {
            device.codec.write(host, record_name(STATE_PREFIX, &id), self).await?;
            self.save_states().into_iter().for_each(|state| *state = SaveState::Saved);
        }
        Ok(())
    }

    /// Deletes the group's records.
    pub(crate) async fn delete(&self, host: &mut impl Host) -> Result<(), Error> {
        if self.chain().len() > 0 {
            host.write(record_name(STATE_PREFIX, &self.id()), None).await?;
            host.write(record_name(CHAIN_PREFIX, &self.id()), None).await?;
        }
        Ok(())
    }

    /// Acknowledges the log up to the cursor, if the cursor is stored. One record holds the cursor
    /// and the events, and the cursor never goes back, so this device needs no earlier message.
    pub(crate) async fn acknowledge_log(&mut self, host: &mut impl Host) -> Result<(), Error> {
        // The host retries for a long time, so a failure must not be repeated in each operation.
        (self.inbox.read, self.outbox.sent) = Default::default();
        if !self.has_changes()
            && let Some(position) = self.inbox.unacknowledged_position()
        {
            match Relay(host).acknowledge(&self.id(), position).await {
                Err(error) if error.is_retryable() => return Err(error),
                _ => self.inbox.mark_acknowledged(!self.membership.needs_sync()),
            }
        }
        Ok(())
    }

    pub(crate) fn id(&self) -> Digest {
        self.chain().id
    }

    pub(crate) fn chain(&self) -> &Chain {
        &self.membership.chain
    }

    /// Returns `true` if the user can no longer accept the group, and the app has all its events.
    pub(crate) fn is_obsolete(&self) -> bool {
        self.membership.is_lapsed() && self.inbox.is_empty()
    }

    pub(super) fn emit(&mut self, kind: EventKind) {
        self.inbox.emit(self.id(), kind);
    }

    /// Queues a message of the app, unless it repeats a message that is queued or delivered.
    pub(crate) fn queue(&mut self, id: &str, message: Unsent) -> Result<(), Error> {
        self.membership.check_active()?;
        if self.outbox.is_duplicate(id, &message)? {
            return Ok(());
        }
        self.review.check()?;
        self.outbox.queue(id, message)
    }

    /// Forgets the unsent message that the relay has accepted under this id, if there is one.
    pub(super) fn mark_accepted(&mut self, sealed_id: &str, position: u64) {
        if let Some(message) = self.outbox.mark_accepted(sealed_id, position) {
            self.keys.mark_sent(position, message.is_silent);
        }
    }

    /// Gives up the pending commit and all unsent messages.
    pub(super) fn stop_sending(&mut self, error: &Error) {
        self.keys.discard_commit();
        for id in self.outbox.fail_all() {
            self.emit(EventKind::SendFailed { id, reason: error.code().to_owned() });
        }
    }

    /// Tells the app if this device's relation to the group has changed.
    pub(super) fn update_status(&mut self, device: &Device) {
        let Some(event) = self.membership.update_status(device) else { return };
        if let Err(error) = self.membership.check_active() {
            self.stop_sending(&error);
            self.inbox.set_reading(Reading::Following);
            // Only signed records delete keys. The relay's word may be wrong for a while.
            if self.membership.end_reason().is_none() && !self.membership.is_refused() {
                self.keys.delete_session();
            }
        }
        self.emit(event);
    }

    pub(super) fn end(&mut self, device: &Device, reason: EndReason) {
        self.membership.set_end_reason(Some(reason));
        self.update_status(device);
    }

    /// Starts a review if the chain has a record that needs one.
    pub(super) fn examine_chain(&mut self, device: &Device) {
        let Self { membership, review, .. } = self;
        if membership.check_active().is_ok()
            && review.examine_chain(device, &membership.chain.grants, membership.applied_length())
        {
            self.announce_review();
        }
    }

    /// Stops all sending for a review that has just started, and tells the app.
    pub(super) fn announce_review(&mut self) {
        self.stop_sending(&Error::ReviewRequired);
        self.emit(EventKind::ReviewRequired);
    }

    /// Ends a review, because the app has confirmed the latest roster.
    pub(crate) fn confirm(&mut self, device: &Device) {
        self.review.confirm(device, &self.membership.chain.grants);
    }

    fn has_changes(&mut self) -> bool {
        self.save_states().into_iter().any(|state| *state == SaveState::Changed)
    }

    fn save_states(&mut self) -> [&mut SaveState; 5] {
        // The pattern is exhaustive, so that a new part cannot be forgotten.
        let Self { membership, review, keys, outbox, inbox, busy_at_ms: _ } = self;
        [
            membership.stored.save_state(),
            review.stored.save_state(),
            keys.stored.save_state(),
            outbox.stored.save_state(),
            inbox.stored.save_state(),
        ]
    }
}

/// Returns the name of one of a group's records. Ids differ in case, but some file names do not.
fn record_name(prefix: &str, id: &Digest) -> String {
    format!("{prefix}{}", hex::encode(&id.0[..24]))
}
