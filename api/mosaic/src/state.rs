//! State shared by all Mosaic connections on a node.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use heliograph_cluster_api::{
    Cluster, Env, Relay,
    blobs::BlobService,
    entities::{ChangeError, Entities, TxnError},
};
use heliograph_mosaic_wire::{PublicKey, ServerRole, Timestamp};
use heliograph_server::{ClientAddr, CpuBudget, Rate, RateLimiter};
use tokio::time::Instant;

use crate::{
    config::{InboxPolicy, MosaicConfig, StorageLimits, UserPolicy},
    dht::DhtClient,
    identity::ServerIdentity,
    moderation::Blocklist,
    records::{
        rows::{AUTHOR, timestamp_from_ms},
        store::MosaicError,
    },
    requests::watch_quota::WatchQuota,
    verifier::Verifier,
};

/// The cost of one read of a page of records, in work units. One unit is roughly the CPU time that
/// reading 1 KiB from a shard takes.
pub(crate) const WORK_PER_READ: u32 = 64;
/// The work that one address may cause: 100 reads per second, and 5,000 in a burst.
const WORK_RATE: Rate = Rate { per_second: 100 * WORK_PER_READ, burst: 5_000 * WORK_PER_READ };
/// Bytes read from a shard per work unit.
const BYTES_PER_WORK: usize = 1024;
/// Number of single-key shard lookups that cost as much as reading one page of records.
pub(crate) const SHARD_LOOKUPS_PER_READ: usize = 8;

/// The shared state of one node's Mosaic server.
pub(crate) struct MosaicState {
    /// The entity client, configured for large entities because an author can have a million
    /// records.
    pub(crate) entities: Entities,
    pub(crate) blobs: Arc<dyn BlobService>,
    pub(crate) relay: Arc<dyn Relay>,
    pub(crate) env: Env,
    pub(crate) identity: Arc<ServerIdentity>,
    /// The Mosaic roles (outbox, inbox, encryption) that this server performs for its users.
    pub(crate) roles: BTreeSet<ServerRole>,
    /// The policy that selects which users this server stores data for.
    pub(crate) user_policy: UserPolicy,
    pub(crate) inbox_policy: InboxPolicy,
    pub(crate) storage: StorageLimits,
    pub(crate) verifier: Verifier,
    /// Per-address rate limit on submitted records.
    pub(crate) record_limiter: RateLimiter<ClientAddr>,
    /// Per-address rate limit on key schedules that would otherwise be rejected.
    pub(crate) schedule_limiter: RateLimiter<ClientAddr>,
    /// Per-address rate limit on the size of submitted records and blobs.
    pub(crate) volume_limiter: RateLimiter<ClientAddr>,
    /// Per-address rate limit on the work that reads cause.
    work_limiter: RateLimiter<ClientAddr>,
    /// The CPU budget for the tasks that connections spawn.
    pub(crate) cpu: CpuBudget,
    /// Limits on the number of entities that subscriptions watch.
    pub(crate) watch_quota: Arc<WatchQuota>,
    /// The users, records and blobs that operators have hidden.
    pub(crate) blocklist: Blocklist,
    /// The cluster's public Mosaic URLs, in order of preference.
    pub(crate) urls: Vec<String>,
    pub(crate) dht: DhtClient,
    cluster_timeout: Duration,
}

impl MosaicState {
    pub(crate) fn new(
        config: &MosaicConfig,
        identity: Arc<ServerIdentity>,
        cluster: Cluster,
        cpu: CpuBudget,
    ) -> Self {
        Self {
            entities: cluster.entities.for_large_entities(),
            blobs: cluster.blobs,
            relay: cluster.relay,
            env: cluster.env,
            identity,
            roles: config.roles.clone(),
            user_policy: config.users,
            inbox_policy: config.inbox,
            storage: config.storage,
            verifier: Verifier::new(),
            record_limiter: RateLimiter::new(),
            schedule_limiter: RateLimiter::new(),
            volume_limiter: RateLimiter::new(),
            work_limiter: RateLimiter::new(),
            cpu,
            watch_quota: Arc::default(),
            blocklist: Blocklist::default(),
            urls: config.urls.clone(),
            dht: DhtClient::new(&config.dht_bootstrap_nodes),
            cluster_timeout: config.cluster_timeout,
        }
    }

    /// Charges `reads` cluster reads against the client address's rate limit.
    pub(crate) fn charge_reads(
        &self,
        client_addr: &ClientAddr,
        reads: usize,
    ) -> Result<(), MosaicError> {
        self.charge_work(client_addr, reads.saturating_mul(WORK_PER_READ as usize))
    }

    /// Charges for work before it is done.
    ///
    /// Fails with [`MosaicError::RateLimited`] if the address cannot afford the work.
    pub(crate) fn charge_work(
        &self,
        client_addr: &ClientAddr,
        work: usize,
    ) -> Result<(), MosaicError> {
        let work = u32::try_from(work).unwrap_or(u32::MAX);
        let status = self.work_limiter.acquire_many(
            client_addr,
            work,
            client_addr.scale_rate(WORK_RATE),
            Instant::now(),
        );
        status.check().map_err(|_| MosaicError::RateLimited)
    }

    /// Charges for bytes that were read. Their number is not known in advance, so this may put the
    /// address in debt, which makes its next read fail.
    pub(crate) fn charge_bytes(&self, client_addr: &ClientAddr, bytes: usize) {
        let work = u32::try_from(bytes / BYTES_PER_WORK).unwrap_or(u32::MAX);
        if work > 0 {
            self.work_limiter.overdraw(
                client_addr,
                work,
                client_addr.scale_rate(WORK_RATE),
                Instant::now(),
            );
        }
    }

    /// Charges for looking up one key in the indexes of all shards.
    pub(crate) fn charge_index_lookup(&self, client_addr: &ClientAddr) -> Result<(), MosaicError> {
        self.charge_reads(
            client_addr,
            self.entities.indexes(AUTHOR)?.len().div_ceil(SHARD_LOOKUPS_PER_READ),
        )
    }

    /// Returns the deadline for a cluster operation that starts now.
    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.cluster_timeout
    }

    pub(crate) fn now(&self) -> Timestamp {
        timestamp_from_ms(self.env.clock.wall_ms())
    }

    /// Returns the cluster's Mosaic public key, loading or generating it on first use.
    pub(crate) async fn server_key(&self) -> Result<PublicKey, ChangeError<TxnError>> {
        self.identity.load_or_create(&self.entities, &self.env, self.deadline()).await
    }
}
