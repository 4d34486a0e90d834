//! The device records that this device knows, of its own user and of the users in its groups.
//!
//! Records come from the relay and from the rosters. A removal that was learned in one place
//! therefore applies to all groups, even if the relay hides it afterward.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use heliograph_roster::{DeviceRecord, Digest, Key, UserDevices};
use serde::{Deserialize, Serialize};

use crate::{error::Error, host::Host, relay::Relay, tracked::Tracked};

/// The time for which a user's records count as current. A removal that does not reach a group's
/// roster at once takes effect this much later. Without this time, each message in a full group
/// would cost 256 lookups.
const FRESH_MS: u64 = 60 * 1000;
/// Strangers choose how many invitations a device gets, and each inviter can have 80 kB of records.
/// This many invitations and this many inviters are remembered.
const MAX_PAST_INVITATIONS: usize = 256;
/// The relay's limit for the users in one lookup.
const MAX_LOOKUP_USERS: usize = 32;

/// An invitation that was declined or withdrawn. The relay must not be able to repeat it with an
/// older roster.
#[derive(Serialize, Deserialize)]
pub(crate) struct PastInvitation {
    pub(crate) id: Digest,
    /// The length and the head of the roster.
    pub(crate) length: usize,
    pub(crate) head: Digest,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Stored {
    users: BTreeMap<Key, UserDevices>,
    /// The latest invitations, oldest first.
    invitations: VecDeque<PastInvitation>,
    /// The latest users that have invited this device's user, oldest first. Their records are kept.
    inviters: VecDeque<Key>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Directory {
    pub(crate) stored: Tracked<Stored>,
    #[serde(skip)]
    pub(crate) own_user: Option<Key>,
    #[serde(skip)]
    fetched_at_ms: BTreeMap<Key, u64>,
}

impl Directory {
    pub(crate) fn records(&self, user: &Key) -> impl Iterator<Item = &DeviceRecord> + use<'_> {
        self.stored.users.get(user).into_iter().flat_map(UserDevices::iter)
    }

    /// Returns the additions of the user's devices that were not removed.
    pub(crate) fn current(&self, user: &Key) -> impl Iterator<Item = &DeviceRecord> + use<'_> {
        self.records(user).filter(|record| !record.is_removal())
    }

    pub(crate) fn removal(&self, user: &Key, device: &Key) -> Option<&DeviceRecord> {
        self.stored.users.get(user)?.get(device).filter(|record| record.is_removal())
    }

    pub(crate) fn insert(&mut self, record: DeviceRecord) {
        // Only a user who has signed more devices than the relay allows can fill its own set.
        self.stored
            .update(|it| it.users.entry(record.user()).or_default().insert(record) == Ok(true));
    }

    /// Forgets all users except these and the past inviters.
    pub(crate) fn retain(&mut self, mut users: BTreeSet<Key>) {
        users.extend(&self.stored.inviters);
        self.stored
            .update(|it| it.users.extract_if(.., |user, _| !users.contains(user)).count() > 0);
        self.fetched_at_ms.retain(|user, _| users.contains(user));
    }

    pub(crate) fn remember(&mut self, invitation: PastInvitation) {
        let invitations = &mut self.stored.invitations;
        invitations.push_back(invitation);
        invitations.drain(..invitations.len().saturating_sub(MAX_PAST_INVITATIONS));
    }

    pub(crate) fn remember_inviter(&mut self, user: Key) {
        let inviters = &mut self.stored.inviters;
        inviters.retain(|other| *other != user);
        inviters.push_back(user);
        inviters.drain(..inviters.len().saturating_sub(MAX_PAST_INVITATIONS));
    }

    pub(crate) fn past_invitation(&self, id: &Digest) -> Option<&PastInvitation> {
        self.stored.invitations.iter().rfind(|invitation| invitation.id == *id)
    }

    /// Makes the next [`refresh`](Self::refresh) fetch this user's records.
    pub(crate) fn invalidate(&mut self, user: &Key) {
        self.fetched_at_ms.remove(user);
    }

    /// Fetches the records of these users unless they are current, and uploads the records that the
    /// relay has lost. Of other users, it uploads only the removals of devices that the relay has,
    /// because any member can invent records, whose storage this device would pay for.
    pub(crate) async fn refresh(
        &mut self,
        host: &mut impl Host,
        users: BTreeSet<Key>,
    ) -> Result<(), Error> {
        let now_ms = host.now_ms();
        let is_fresh = |user: &Key| {
            self.fetched_at_ms.get(user).is_some_and(|at| (*at..at + FRESH_MS).contains(&now_ms))
        };
        let users: Vec<_> = users.into_iter().filter(|user| !is_fresh(user)).collect();
        for users in users.chunks(MAX_LOOKUP_USERS) {
            let unknown = UserDevices::default();
            let digest =
                |user: &Key| (*user, self.stored.users.get(user).unwrap_or(&unknown).digest());
            let known: Vec<_> = users.iter().map(digest).collect();
            for changed in Relay(host).look_up_users(&known).await? {
                if !users.contains(&changed.user) {
                    return Err(Error::InvalidResponse);
                }
                let mut on_relay = UserDevices::default();
                for bytes in &changed.records {
                    let record = DeviceRecord::decode(bytes).ok();
                    let record = record.filter(|record| record.user() == changed.user);
                    let record = record.ok_or(Error::InvalidResponse)?;
                    on_relay.insert(record.clone()).map_err(|_| Error::InvalidResponse)?;
                    self.insert(record);
                }
                let is_lost = |record: &&DeviceRecord| {
                    on_relay.lacks(record)
                        && (self.own_user == Some(changed.user)
                            || on_relay.get(&record.key()).is_some())
                };
                let lost: Vec<_> = self.records(&changed.user).filter(is_lost).cloned().collect();
                if !lost.is_empty() {
                    match Relay(host).put_devices(&changed.user, &lost).await {
                        // A banned user or a full quota must not stop this device's groups.
                        Err(error) if error.class().is_outage() => return Err(error),
                        _ => {}
                    }
                }
            }
            self.fetched_at_ms.extend(users.iter().map(|user| (*user, now_ms)));
        }
        Ok(())
    }
}
