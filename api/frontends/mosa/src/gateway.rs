//! The cluster handles, the configuration and the node-local state that all handlers share.

use std::sync::Arc;

use heliograph_cache::{Cache, TableSpec};
use heliograph_cluster_api::{
    ClusterServices, Env, Relay,
    entities::{ChangeError, Entities, EntityId, Transaction},
    model::DeviceId,
};
use heliograph_roster::Key;
use heliograph_server::{ClientAddr, DrainController, FrontendContext, RateLimiter, RequestOrigin};
use parking_lot::Mutex;
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::Instant;

use crate::{bandwidth::DeviceBandwidth, config::MosaConfig, public_urls::PublicUrls};

/// With 8 GiB of memory, the cache holds about 100,000 devices.
const BOUND_DEVICES: TableSpec =
    TableSpec { name: "bound_devices", memory_divisor: 512, entry_bytes: 160 };
/// With 8 GiB of memory, the cache holds about 60,000 memberships.
const GROUP_MEMBERS: TableSpec =
    TableSpec { name: "group_members", memory_divisor: 512, entry_bytes: 280 };

/// The state of the MOSA frontend on one node.
pub(crate) struct Gateway {
    pub(crate) config: MosaConfig,
    pub(crate) cluster: ClusterServices,
    pub(crate) relay: Arc<dyn Relay>,
    pub(crate) entities: Entities,
    /// A client that fetches only the rows that a transaction reads. A group's log, a user's
    /// backups (768 KiB) and a device's key packages (400 KiB) are large, and most requests need
    /// only a few of their rows.
    pub(crate) large_entities: Entities,
    pub(crate) env: Env,
    pub(crate) drain: Arc<DrainController>,
    pub(crate) bandwidth: Arc<DeviceBandwidth>,
    /// Rate limiter for the requests of each device. The flag marks the frames that gateways send
    /// for the device. They count separately, so that a gateway cannot delay its own revocation.
    pub(crate) requests: RateLimiter<(DeviceId, bool)>,
    /// Rate limiter for the registration requests of each IP address.
    pub(crate) registrations: RateLimiter<ClientAddr>,
    /// Rate limiter for the takeover requests of each IP address.
    pub(crate) takeovers: RateLimiter<ClientAddr>,
    /// Rate limiter for attempts to enter a recovery code.
    pub(crate) code_attempts: RateLimiter<(DeviceId, ClientAddr)>,
    /// Rate limiter for the backups that each device uploads.
    pub(crate) backups: RateLimiter<DeviceId>,
    /// The user of each API key, by device and key id.
    pub(crate) bound_devices: Cache<(DeviceId, u64), Key>,
    /// The devices that were members of a group at their last operation. An entry only admits a
    /// device to the group's queue, and the transaction checks the membership again.
    pub(crate) group_members: Cache<(EntityId, DeviceId, Key, Key), ()>,
    /// The most recently computed public URLs, cached because most clients get the same ones.
    latest_urls: Mutex<Arc<PublicUrls>>,
}

impl Gateway {
    pub(crate) fn new(config: MosaConfig, context: &FrontendContext) -> Self {
        let cluster = &context.cluster;
        Self {
            config,
            cluster: cluster.clone(),
            relay: Arc::clone(&cluster.relay),
            entities: cluster.entities.clone(),
            large_entities: cluster.entities.for_large_entities(),
            env: cluster.env.clone(),
            drain: Arc::clone(&context.drain),
            bandwidth: Arc::new(DeviceBandwidth::new(Arc::clone(&cluster.relay))),
            requests: RateLimiter::new(),
            registrations: RateLimiter::new(),
            takeovers: RateLimiter::new(),
            code_attempts: RateLimiter::new(),
            backups: RateLimiter::new(),
            bound_devices: Cache::new(BOUND_DEVICES),
            group_members: Cache::new(GROUP_MEMBERS),
            latest_urls: Mutex::default(),
        }
    }

    /// Returns the deadline for a request to the cluster that starts now.
    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.config.request_timeout
    }

    /// Returns the time of the wall clock in milliseconds since the Unix epoch.
    pub(crate) fn now_ms(&self) -> u64 {
        self.env.clock.wall_ms()
    }

    /// Runs a transaction under a new idempotency key.
    pub(crate) fn transact<T: Serialize + DeserializeOwned, E>(
        &self,
        entity: &EntityId,
        deadline: Instant,
        body: impl FnMut(&mut Transaction<'_>) -> Result<T, E>,
    ) -> impl Future<Output = Result<T, ChangeError<E>>> {
        self.entities.transact(entity, self.entities.new_idempotency_key(), deadline, body)
    }

    /// Returns the public URLs to advertise to a client that connected through `origin`.
    pub(crate) fn public_urls(&self, origin: &RequestOrigin) -> Arc<PublicUrls> {
        let urls = PublicUrls::new(&self.config, origin);
        let mut cached = self.latest_urls.lock();
        if **cached != urls {
            *cached = Arc::new(urls);
        }
        Arc::clone(&cached)
    }
}
