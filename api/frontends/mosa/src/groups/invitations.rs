//! Decides whether a device may create a group, and which of the added devices get notices.
//!
//! A mailbox accepts every notice, so these checks are its only protection from strangers. They never
//! reject a record, because the records of a restored group must fit again.

use std::{collections::BTreeSet, sync::Arc};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use heliograph_cluster_api::{
    AcceptPolicy, ClusterServices, ContactState, Principal, Relay, model::DeviceId,
};
use heliograph_roster::Key;
use heliograph_server::{Problem, Rate, RateLimiter};
use tokio::time::Instant;

use super::roster::Recipient;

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
    limiter: RateLimiter<Limited>,
}

impl Invitations {
    pub(super) fn new(cluster: &ClusterServices) -> Self {
        Self { relay: Arc::clone(&cluster.relay), limiter: RateLimiter::new() }
    }

    /// Counts the creation of a group toward the creator's limit.
    pub(super) fn admit_creation(&self, creator: &DeviceId) -> Result<(), Problem> {
        let (key, cost) = (Limited::Creator(creator.clone()), CREATIONS.interval_seconds);
        self.limiter.acquire_many(&key, cost, CREATIONS.rate(), Instant::now()).check()
    }

    /// Returns the keys of the devices that get notices.
    pub(super) async fn reachable(
        &self,
        inviter: &Principal,
        devices: &[Recipient],
        deadline: Instant,
    ) -> Result<BTreeSet<Key>, Problem> {
        let checks = devices.iter().map(|device| async move {
            self.is_reachable(inviter, device, deadline).await.map(|yes| yes.then_some(device.key))
        });
        let checks: Vec<_> = checks.collect();
        let keys: Vec<_> = stream::iter(checks).buffered(CONCURRENCY).try_collect().await?;
        Ok(keys.into_iter().flatten().collect())
    }

    async fn is_reachable(
        &self,
        inviter: &Principal,
        device: &Recipient,
        deadline: Instant,
    ) -> Result<bool, Problem> {
        // A record can state any id, so the id must be registered with the record's key.
        let info = self.relay.device(&device.id, deadline).await?;
        let Some(info) = info.filter(|info| info.proven_key == Some(device.key.0)) else {
            return Ok(false);
        };
        if device.has_accepted {
            return Ok(true);
        }
        match self.relay.contact(&device.id, &inviter.device, deadline).await? {
            (_, Some(ContactState::Approved)) => return Ok(true),
            (AcceptPolicy::Everyone, None) => {}
            _ => return Ok(false),
        }
        let capacity = self.relay.quota(&device.id).mailbox_messages;
        let has_room =
            info.messages <= capacity.unwrap_or(self.relay.settings().mailbox_messages) / 2;
        let (key, cost) = (
            Limited::Invitation(inviter.network.0, device.id.clone()),
            INVITATIONS.interval_seconds,
        );
        Ok(has_room
            && self
                .limiter
                .acquire_many(&key, cost, INVITATIONS.rate(), Instant::now())
                .check()
                .is_ok())
    }
}
