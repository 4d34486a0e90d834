//! What all connections share.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use heliograph_contracts::{
    Cluster, Relay, Surroundings,
    blobs::Blobs,
    entities::{ChangeError, Entities, Stop},
};
use heliograph_mosaic_wire::{PublicKey, Role, Timestamp};
use heliograph_server::{CpuBudget, Rate, RateLimiter, Source};
use tokio::time::Instant;

use crate::{
    config::{Config, Inbox, StorageLimits, Users},
    dht::Dht,
    hidden::Hidden,
    identity::Identity,
    records::{
        rows::{AUTHOR, timestamp},
        store::Failed,
    },
    verifier::Verifier,
    watching::Watching,
};

/// The cost of one read of a page of records, in work units. One unit is roughly the CPU time that
/// reading 1 KiB from a shard takes.
pub(crate) const READ_WORK: u32 = 64;
/// The work that one address may cause: 100 reads per second, and 5,000 in a burst.
const WORK: Rate = Rate { per_second: 100 * READ_WORK, burst: 5_000 * READ_WORK };
/// Bytes read from a shard per work unit.
const BYTES_PER_WORK: usize = 1024;
/// Shards that are asked for one key at the cost of a page.
pub(crate) const SHARDS_A_LOOK: usize = 8;

/// The Mosaic server of one node.
pub(crate) struct Desk {
    /// Some have a million records.
    pub(crate) entities: Entities,
    pub(crate) blobs: Arc<dyn Blobs>,
    pub(crate) relay: Arc<dyn Relay>,
    pub(crate) surroundings: Surroundings,
    pub(crate) identity: Arc<Identity>,
    /// What the server is to its users, …
    pub(crate) roles: BTreeSet<Role>,
    /// … and who they are.
    pub(crate) users: Users,
    pub(crate) inbox: Inbox,
    pub(crate) storage: StorageLimits,
    pub(crate) verifier: Verifier,
    /// What strangers submit.
    pub(crate) submissions: RateLimiter<Source>,
    /// What those say of their keys whose server this is not.
    pub(crate) schedules: RateLimiter<Source>,
    /// What it takes.
    pub(crate) volume: RateLimiter<Source>,
    /// What they ask for.
    work: RateLimiter<Source>,
    /// The budget for the tasks that connections spawn.
    pub(crate) cpu: CpuBudget,
    /// What they follow.
    pub(crate) watching: Arc<Watching>,
    /// What nobody gets.
    pub(crate) hidden: Hidden,
    /// How clients reach the cluster.
    pub(crate) urls: Vec<String>,
    pub(crate) dht: Dht,
    step_timeout: Duration,
}

impl Desk {
    pub(crate) fn new(
        config: &Config,
        identity: Arc<Identity>,
        cluster: Cluster,
        cpu: CpuBudget,
    ) -> Self {
        Self {
            entities: cluster.entities.large(),
            blobs: cluster.blobs,
            relay: cluster.relay,
            surroundings: cluster.surroundings,
            identity,
            roles: config.roles.clone(),
            users: config.users,
            inbox: config.inbox,
            storage: config.storage,
            verifier: Verifier::new(),
            submissions: RateLimiter::new(),
            schedules: RateLimiter::new(),
            volume: RateLimiter::new(),
            work: RateLimiter::new(),
            cpu,
            watching: Arc::default(),
            hidden: Hidden::default(),
            urls: config.urls.clone(),
            dht: Dht::new(&config.dht),
            step_timeout: config.step_timeout,
        }
    }

    /// Takes so many looks at the cluster from the allowance of who asks.
    pub(crate) fn charge(&self, asker: &Source, looks: usize) -> Result<(), Failed> {
        self.charge_work(asker, looks.saturating_mul(READ_WORK as usize))
    }

    /// Charges for work before it is done.
    ///
    /// Fails with [`Failed::TooFast`] if the address cannot afford the work.
    pub(crate) fn charge_work(&self, source: &Source, work: usize) -> Result<(), Failed> {
        let work = u32::try_from(work).unwrap_or(u32::MAX);
        let allowance = self.work.take_some(source, work, source.rate(WORK), Instant::now());
        allowance.check().map_err(|_| Failed::TooFast)
    }

    /// Charges for bytes that were read. Their number is not known in advance, so this may put the
    /// address in debt, which makes its next read fail.
    pub(crate) fn charge_bytes(&self, source: &Source, bytes: usize) {
        let work = u32::try_from(bytes / BYTES_PER_WORK).unwrap_or(u32::MAX);
        if work > 0 {
            self.work.overdraw(source, work, source.rate(WORK), Instant::now());
        }
    }

    /// Charges for looking up one key in the indexes of all shards.
    pub(crate) fn charge_search(&self, asker: &Source) -> Result<(), Failed> {
        self.charge(asker, self.entities.indexes(AUTHOR)?.len().div_ceil(SHARDS_A_LOOK))
    }

    /// When the cluster must have done a step that begins now.
    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.step_timeout
    }

    pub(crate) fn now(&self) -> Timestamp {
        timestamp(self.surroundings.clock.wall_ms())
    }

    /// The key of the cluster.
    pub(crate) async fn key(&self) -> Result<PublicKey, ChangeError<Stop>> {
        self.identity.find(&self.entities, &self.surroundings, self.deadline()).await
    }
}
