//! Decides whether a device may create a group, and whom it may add.
//!
//! A mailbox accepts every notice, so these checks are its only protection from strangers.

use std::{collections::BTreeSet, sync::Arc};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use heliograph_cluster_api::{
    AcceptPolicy, ClusterServices, ContactState, Principal, Relay, entities::Entities,
    model::DeviceId,
};
use heliograph_server::{Problem, Rate, RateLimiter};
use tokio::time::Instant;

use super::group::Group;
use crate::{codes, key_packages::has_key_packages};

/// Number of devices that are checked concurrently.
const CONCURRENCY: usize = 32;
/// A network may invite one device 256 times at once, and then once per hour. The burst lets a new
/// device join the groups of its user.
const INVITATIONS: SlowRate = SlowRate { interval_seconds: 60 * 60, burst: 256 };
/// A device may create 1,000 groups at once, and then one per minute. The burst lets an app create
/// all of its groups again after the relay was restored.
const CREATIONS: SlowRate = SlowRate { interval_seconds: 60, burst: 1000 };

/// A rate of less than one event per second. Each event counts as `interval_seconds` requests.
struct SlowRate {
    interval_seconds: u32,
    burst: u32,
}

impl SlowRate {
    fn rate(&self) -> Rate {
        Rate { per_second: 1, burst: self.burst * self.interval_seconds }
    }
}

/// The key of a rate limit.
#[derive(Hash)]
enum Limited {
    Creator(DeviceId),
    /// The inviter's network, and the invited device.
    Invitation(u64, DeviceId),
}

/// Checks and counts invitations and new groups.
pub(super) struct Invitations {
    relay: Arc<dyn Relay>,
    entities: Entities,
    limiter: RateLimiter<Limited>,
}

impl Invitations {
    pub(super) fn new(cluster: &ClusterServices) -> Self {
        let (relay, entities) = (Arc::clone(&cluster.relay), cluster.entities.clone());
        Self { relay, entities, limiter: RateLimiter::new() }
    }

    /// Counts the creation of a group toward the creator's limit.
    pub(super) fn admit_creation(&self, creator: &DeviceId) -> Result<(), Problem> {
        let (key, cost) = (Limited::Creator(creator.clone()), CREATIONS.interval_seconds);
        self.limiter.acquire_many(&key, cost, CREATIONS.rate(), Instant::now()).check()
    }

    /// Returns the devices of `add` that `inviter` may invite. Fails if any other device of `add`
    /// is not a member yet.
    pub(super) async fn check(
        &self,
        inviter: &Principal,
        group: &Group,
        add: &[DeviceId],
        deadline: Instant,
    ) -> Result<BTreeSet<DeviceId>, Problem> {
        let mut checks = Vec::new();
        for device in add.iter().filter(|device| **device != inviter.device) {
            let is_member = group.find(device).is_some();
            checks.push(async move {
                match self.find_refusal(inviter, device, is_member, deadline).await? {
                    None => Ok(Some(device.clone())),
                    Some(_) if is_member => Ok(None),
                    Some(refusal) => Err(refusal.extension("device", device.as_str())),
                }
            });
        }
        let invited: Vec<_> = stream::iter(checks).buffered(CONCURRENCY).try_collect().await?;
        Ok(invited.into_iter().flatten().collect())
    }

    /// Counts the invitations of an accepted commit. A commit that lost its race counts nothing.
    pub(super) fn count(&self, inviter: &Principal, invited: BTreeSet<DeviceId>) {
        let (cost, rate, now) = (INVITATIONS.interval_seconds, INVITATIONS.rate(), Instant::now());
        for device in invited {
            // An approved inviter may exceed the limit, which must not run up a debt.
            self.limiter.acquire_many(
                &Limited::Invitation(inviter.network.0, device),
                cost,
                rate,
                now,
            );
        }
    }

    /// Returns the reason why `inviter` may not invite `device`, if there is one.
    async fn find_refusal(
        &self,
        inviter: &Principal,
        device: &DeviceId,
        is_member: bool,
        deadline: Instant,
    ) -> Result<Option<Problem>, Problem> {
        let is_approved = match self.relay.contact(device, &inviter.device, deadline).await? {
            (_, Some(ContactState::Approved)) => true,
            (AcceptPolicy::Everyone, None) => false,
            _ => return Ok(Some(codes::NOT_ACCEPTED.into())),
        };
        let info = self.relay.device(device, deadline).await?.filter(|info| !info.is_banned);
        let Some(info) = info else { return Ok(Some(codes::NO_KEY_PACKAGE.into())) };
        if !is_member && !has_key_packages(&self.entities, device, deadline).await? {
            return Ok(Some(codes::NO_KEY_PACKAGE.into()));
        }
        if is_approved {
            return Ok(None);
        }
        let capacity = self.relay.quota(device).mailbox_messages;
        if info.messages > capacity.unwrap_or(self.relay.settings().mailbox_messages) / 2 {
            return Ok(Some(codes::MAILBOX_FULL.into()));
        }
        let key = Limited::Invitation(inviter.network.0, device.clone());
        let cost = INVITATIONS.interval_seconds;
        let is_allowed = self.limiter.would_allow(&key, cost, INVITATIONS.rate(), Instant::now());
        Ok((!is_allowed).then(|| {
            let detail = "Your network has added this device to too many groups. Retry later, or \
                          ask the device to approve you as a contact.";
            Problem::from(codes::RATE_LIMITED).detail(detail).retry_after(cost)
        }))
    }
}
