//! The MLS session of a group, and the decisions when to replace its keys or the whole session.
//!
//! **Invariant:** the roster that this device has applied lists every leaf of the session.
//!
//! **Invariant:** no key encrypts twice. A Welcome must lead to a later session than all earlier
//! ones, and a store or a relay that went back makes the device restart the group before it sends.
//!
//! **Invariant:** a commit of this device takes effect only when the device reads it from the log.

use heliograph_roster::{Digest, Roster};
use serde::{Deserialize, Serialize};

use super::outbox::Batch;
use crate::{
    bytes::{Bytes, random_id},
    device::Device,
    error::Error,
    identity::DeviceKey,
    relay::{CommitRequest, Entry, Page, SendRequest},
    rules::Rule,
    session::{Decrypted, SealedWelcome, Session},
    tracked::Tracked,
};

const DAY_MS: u64 = 24 * 60 * 60 * 1000;
/// A device replaces its keys in an active group at this interval. A thief who copied the keys can
/// read the group until then. A shorter interval costs a group of 256 devices many commits.
const KEY_UPDATE_INTERVAL_MS: u64 = 7 * DAY_MS;
/// A device with nothing to send waits this long between restarts, so that two devices cannot
/// restart in turn without pause.
const RESTART_INTERVAL_MS: u64 = 60 * 1000;
/// Any member can cause a restart, and the restarting device pays for the commit's storage. The
/// wait therefore doubles with each such restart, up to about 6 days.
const MAX_RESTART_DOUBLINGS: u32 = 13;

/// The reason why this device must restart the group before it can follow it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Fault {
    /// This device could not process a commit or a message.
    Diverged,
    /// This device may also lack the keys of its published key packages.
    LostKeys,
}

stored_as_bool! {
    /// The origin of the key in this device's leaf.
    enum LeafKey {
        /// No other group has the key.
        Exclusive = false,
        /// The key comes from a last-resort package, so the device replaces it before it sends.
        Shared = true,
    }
}

stored_as_bool! {
    /// The use of the group since this device replaced its keys.
    enum Traffic {
        /// No member has sent a message. A key update would keep an abandoned group from expiring.
        Idle = false,
        /// A member has sent a message.
        Active = true,
    }
}

/// A commit of this device whose outcome is not known yet.
#[derive(Serialize, Deserialize)]
struct PendingCommit {
    request: CommitRequest,
    /// The session that takes effect if the commit appears in the log.
    next: Session,
}

/// The effect of a commit on this device's session.
pub(super) struct CommitEffect {
    /// Whether this device has a session for the new epoch.
    pub(super) is_followed: bool,
    /// Whether the session may have leaves that it did not have before.
    pub(super) has_new_leaves: bool,
}

/// The reason why this device cannot read a message.
pub(super) enum DecryptError {
    NoSession,
    Rejected,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Stored {
    session: Option<Session>,
    /// The [version](Session::version) of the latest session.
    version: (u64, u64),
    /// The position of the latest commit.
    epoch: u64,
    /// The position of the latest entry of this device that this device remembers.
    last_sent: u64,
    pending: Option<PendingCommit>,
    fault: Option<Fault>,
    restarted_at_ms: u64,
    /// The number of restarts with nothing to send since the last message that was not silent.
    #[serde(default)]
    idle_restarts: u32,
    keys_updated_at_ms: u64,
    #[serde(rename = "has_shared_key")]
    leaf_key: LeafKey,
    #[serde(rename = "has_traffic")]
    traffic: Traffic,
}

/// The keys of one group.
#[derive(Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct KeySchedule {
    pub(super) stored: Tracked<Stored>,
    /// The relay's recovery epoch, once this device has read the log. It is not stored, because the
    /// store may be restored too.
    #[serde(skip)]
    recovery_epoch: Option<u64>,
}

impl KeySchedule {
    pub(crate) fn session(&self) -> Option<&Session> {
        self.stored.session.as_ref()
    }

    pub(super) fn fault(&self) -> Option<Fault> {
        self.stored.fault
    }

    pub(super) fn last_sent(&self) -> u64 {
        self.stored.last_sent
    }

    pub(super) fn pending_commit(&self) -> Option<&CommitRequest> {
        self.stored.pending.as_ref().map(|pending| &pending.request)
    }

    /// Returns `true` if a read since the store was opened has found nothing wrong. A store that
    /// was just opened may be restored, so it encrypts nothing before a read.
    pub(super) fn is_verified(&self) -> bool {
        self.recovery_epoch.is_some() && self.fault().is_none()
    }

    /// Returns `true` if this device may encrypt messages with its session.
    ///
    /// A session from before the relay last went back never qualifies. The lost part of the log may
    /// have used its keys, or have ended it for other members.
    pub(super) fn can_encrypt(&self, group_id: &Digest) -> bool {
        let generation = |session: &Session| session.version(group_id).unwrap_or_default().0;
        self.is_verified() && self.session().map(generation) >= self.recovery_epoch
    }

    pub(super) fn needs_update(&self, now_ms: u64, has_messages: bool) -> bool {
        let is_old = now_ms >= self.stored.keys_updated_at_ms + KEY_UPDATE_INTERVAL_MS;
        match has_messages {
            true => is_old || self.stored.leaf_key == LeafKey::Shared,
            false => is_old && self.stored.traffic == Traffic::Active,
        }
    }

    /// Returns `true` if this device restarts the group now, even with nothing to send.
    pub(super) fn wants_restart(&self, now_ms: u64) -> bool {
        let last_ms = self.stored.restarted_at_ms;
        let doublings = self.stored.idle_restarts.saturating_sub(1).min(MAX_RESTART_DOUBLINGS);
        let is_waiting = (last_ms..last_ms + (RESTART_INTERVAL_MS << doublings)).contains(&now_ms);
        self.fault().is_some() && !is_waiting
    }

    /// Returns the generation for a new MLS group. Members may have had sessions with any
    /// generation below the recovery epoch.
    pub(super) fn next_generation(&self, cursor: u64) -> u64 {
        cursor.max(self.recovery_epoch.unwrap_or_default())
    }

    /// Starts the wait before the next restart, if a fault has caused this one.
    pub(super) fn count_restart(&mut self, now_ms: u64, is_idle: bool) {
        if self.fault().is_some() {
            self.stored.restarted_at_ms = now_ms;
            self.stored.idle_restarts += u32::from(is_idle);
        }
    }

    /// Makes a commit for the roster with this digest the pending commit.
    pub(super) fn propose(&mut self, next: Session, request: CommitRequest, roster: Digest) {
        let Stored { epoch, last_sent, .. } = *self.stored;
        let (id, recovery_epoch) = (random_id(), self.recovery_epoch.unwrap_or_default());
        let request = CommitRequest { id, epoch, roster, last_sent, recovery_epoch, ..request };
        self.stored.pending = Some(PendingCommit { request, next });
    }

    pub(super) fn discard_commit(&mut self) {
        self.stored.pending = None;
    }

    /// Deletes the session of a group that this device has left.
    pub(super) fn delete_session(&mut self) {
        (self.stored.session, self.stored.fault) = (None, None);
    }

    pub(super) fn encrypt(&mut self, key: &DeviceKey, plaintext: &[u8]) -> Result<Bytes, Error> {
        self.stored.session.as_mut().ok_or(Error::NotAMember)?.encrypt(key, plaintext)
    }

    /// Returns the request for messages that were encrypted for the roster with this digest.
    pub(super) fn send_request(&self, batch: Batch, roster: Digest) -> SendRequest {
        let Stored { epoch, last_sent, .. } = *self.stored;
        let Batch { messages, is_silent: silent } = batch;
        let recovery_epoch = self.recovery_epoch.unwrap_or_default();
        SendRequest { epoch, roster, last_sent, recovery_epoch, silent, messages }
    }

    /// Notes that the relay has accepted a message of this device.
    pub(super) fn mark_sent(&mut self, position: u64, is_silent: bool) {
        if !is_silent {
            self.stored.idle_restarts = 0;
        }
        self.stored.last_sent = self.last_sent().max(position);
        self.mark_active();
    }

    /// Notes that a member has sent a valid message.
    pub(super) fn mark_active(&mut self) {
        self.stored.traffic = Traffic::Active;
    }

    pub(super) fn decrypt(&mut self, entry: &Entry) -> Result<Decrypted, DecryptError> {
        let session = self.stored.session.as_mut().ok_or(DecryptError::NoSession);
        let result = session.and_then(|session| {
            session.decrypt(&entry.content, &entry.sender).ok_or(DecryptError::Rejected)
        });
        // After a rejection, either device may be in an MLS group that only a hostile member has.
        result.inspect_err(|_| self.set_fault(Fault::Diverged))
    }

    /// Follows the roster to its next version.
    pub(super) fn apply_roster(&mut self, roster: &Roster) {
        // A removed device knows the session's secrets, and may have damaged the session for a
        // device that is offline. The next sender therefore restarts the group.
        if Rule::EndSessionOnRemoval.is_on() {
            self.stored.session.take_if(|session| !session.has_only_leaves_of(roster));
        }
        self.discard_commit();
    }

    /// Ends the session if this device has missed the commit at the position `epoch`.
    pub(super) fn expect_epoch(&mut self, epoch: u64) {
        if epoch != self.stored.epoch && self.session().is_some() {
            self.stored.session = None;
            self.set_fault(Fault::Diverged);
        }
    }

    /// Notes the position of the latest commit, whether or not it is meant for this device.
    pub(super) fn set_epoch(&mut self, epoch: u64) {
        self.stored.set(|stored| &mut stored.epoch, epoch);
    }

    /// Compares this device's state with the end of the log.
    pub(super) fn reach_end(&mut self, end: &Page) {
        self.expect_epoch(end.epoch);
        self.set_epoch(end.epoch);
        self.recovery_epoch = Some(end.recovery_epoch);
        let is_outdated = |request: &CommitRequest| {
            (request.epoch, request.recovery_epoch) != (end.epoch, end.recovery_epoch)
        };
        if self.pending_commit().is_some_and(is_outdated) {
            self.discard_commit();
        }
        // The store was restored or copied. Its session would encrypt with keys that were used.
        if end.last_sent > self.last_sent() {
            self.stored.last_sent = end.last_sent;
            self.discard_commit();
            if Rule::OwnEntries.is_on() {
                self.set_fault(Fault::LostKeys);
            }
        }
    }

    /// Applies a commit at which `roster` lists this device. Returns `None` if this device has no
    /// session, and the commit does not add it.
    pub(super) fn apply_commit(
        &mut self,
        device: &mut Device,
        roster: &Roster,
        entry: &Entry,
        now_ms: u64,
    ) -> Option<CommitEffect> {
        let (own, stored) = (device.identity().device, &mut *self.stored);
        let is_this_entry =
            |pending: &PendingCommit| entry.sender == own && pending.request.id == entry.id;
        let pending = stored.pending.take().filter(is_this_entry);
        let session = stored.session.take();
        let (next, fault, has_new_leaves) = if let Some(pending) = pending {
            stored.last_sent = stored.last_sent.max(entry.position);
            (stored.keys_updated_at_ms, stored.leaf_key, stored.traffic) =
                (now_ms, LeafKey::Exclusive, Traffic::Idle);
            (Some(pending.next), None, !pending.request.add.is_empty())
        } else if entry.add.contains(&own) {
            let leaves = session.as_ref().map_or(0, Session::leaf_count);
            let next = stored.join(device, roster, entry, now_ms);
            let has_new_leaves = next.as_ref().is_some_and(|next| next.leaf_count() != leaves);
            let fault = next.is_none().then_some(Fault::LostKeys);
            (next, fault, has_new_leaves)
        } else {
            let next = session?.merge(&entry.content, &entry.sender);
            let next = next.filter(|next| may_use(next, roster));
            // A new epoch has new ratchets, but a copy of this device may share its leaf.
            let fault = stored.fault.filter(|fault| *fault == Fault::LostKeys);
            let fault = fault.or(next.is_none().then_some(Fault::Diverged));
            (next, fault, !entry.add.is_empty())
        };
        stored.version =
            next.as_ref().and_then(|next| next.version(&roster.id())).unwrap_or(stored.version);
        (stored.session, stored.fault) = (next, fault);
        Some(CommitEffect { is_followed: stored.session.is_some(), has_new_leaves })
    }

    fn set_fault(&mut self, fault: Fault) {
        self.stored.fault = self.fault().max(Some(fault));
    }
}

impl Stored {
    /// Returns the session to which a commit's Welcome leads, if this device may use it.
    fn join(
        &mut self,
        device: &mut Device,
        roster: &Roster,
        entry: &Entry,
        now_ms: u64,
    ) -> Option<Session> {
        let welcome = SealedWelcome::parse(entry.welcome.as_ref()?)?;
        let package = device.packages().find(&welcome)?;
        let (session, signer) = Session::join(welcome, &package.secrets)?;
        // An earlier session would reuse keys, and accept its old messages again. The limits keep
        // a member from using up all later versions.
        let is_fresh = session.version(&roster.id()).is_some_and(|version| {
            version > self.version && version.0 < entry.position && version.1 <= entry.position
        });
        let is_fresh = is_fresh || !Rule::FreshWelcome.is_on();
        if !is_fresh || signer.device != entry.sender || !may_use(&session, roster) {
            return None;
        }
        self.keys_updated_at_ms = now_ms;
        self.leaf_key = if package.is_last_resort { LeafKey::Shared } else { LeafKey::Exclusive };
        let reference = package.reference.clone();
        device.mark_package_used(&reference, now_ms);
        Some(session)
    }
}

fn may_use(session: &Session, roster: &Roster) -> bool {
    session.has_only_leaves_of(roster) || !Rule::ListedLeaves.is_on()
}
