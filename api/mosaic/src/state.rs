//! What all connections share.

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
/// Shards that are asked for one key at the cost of a page.
pub(crate) const SHARD_LOOKUPS_PER_READ: usize = 8;

/// The Mosaic server of one node.
pub(crate) struct MosaicState {
    /// Some have a million records.
    pub(crate) entities: Entities,
    pub(crate) blobs: Arc<dyn BlobService>,
    pub(crate) relay: Arc<dyn Relay>,
    pub(crate) env: Env,
    pub(crate) identity: Arc<ServerIdentity>,
    /// What the server is to its users, …
    pub(crate) roles: BTreeSet<ServerRole>,
    /// … and who they are.
    pub(crate) user_policy: UserPolicy,
    pub(crate) inbox_policy: InboxPolicy,
    pub(crate) storage: StorageLimits,
    pub(crate) verifier: Verifier,
    /// What strangers submit.
    pub(crate) record_limiter: RateLimiter<ClientAddr>,
    /// What those say of their keys whose server this is not.
    pub(crate) schedule_limiter: RateLimiter<ClientAddr>,
    /// What it takes.
    pub(crate) volume_limiter: RateLimiter<ClientAddr>,
    /// What they ask for.
    work_limiter: RateLimiter<ClientAddr>,
    /// The budget for the tasks that connections spawn.
    pub(crate) cpu: CpuBudget,
    /// What they follow.
    pub(crate) watch_quota: Arc<WatchQuota>,
    /// What nobody gets.
    pub(crate) blocklist: Blocklist,
    /// How clients reach the cluster.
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

    /// Takes so many looks at the cluster from the allowance of who asks.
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

    /// When the cluster must have done a step that begins now.
    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.cluster_timeout
    }

    pub(crate) fn now(&self) -> Timestamp {
        timestamp_from_ms(self.env.clock.wall_ms())
    }

    /// The key of the cluster.
    pub(crate) async fn server_key(&self) -> Result<PublicKey, ChangeError<TxnError>> {
        self.identity.load_or_create(&self.entities, &self.env, self.deadline()).await
    }
}
