//! Publishes two kinds of entries in the BitTorrent DHT: the URLs of this cluster, and the list of
//! servers that each of its users has chosen.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt as _, stream};
use heliograph_cluster_api::{
    ClusterServices, Env,
    entities::{Entities, Transaction},
};
use heliograph_mosaic_wire::{
    Bootstrap, BootstrapKind, PublicKey, Record, ResultCode, ServerUsage, format_server_urls,
};
use heliograph_server::{ClientAddr, Rate, RateLimiter};
use tokio::time::{Instant, sleep};

use super::rows::{self, ScheduleResult, publications_entity};
use crate::{
    blocklist::Blocklist,
    config::MosaicConfig,
    connected_client::Client,
    dht::client::{DhtClient, PutResult},
    error::MosaicError,
    identity::ServerIdentity,
    publishing_policy::UserService,
    timeout::ClusterTimeout,
};

/// Interval between checks for due DHT publications while there is no work.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Delay between batches of DHT publications while more may be due.
const BUSY_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of DHT entries published concurrently.
const PUBLISH_BATCH_SIZE: usize = 8;
/// Rate limit, per client IP address, on requests to publish a user's server list in the DHT. It
/// allows a burst of 2 new users, then one new user every 30 minutes.
///
/// The limit is low because each user's entry is republished every hour for a month.
const PUBLISH_RATE: Rate = Rate { per_second: 1, burst: 2 * NEW_USER_COST };
const NEW_USER_COST: u32 = 30 * 60;
/// Number of rate limit tokens that a client uses when it updates an existing DHT entry. Publishing
/// a new entry uses many more.
const UPDATE_COST: u32 = 60;

/// Schedules and publishes DHT entries.
pub(crate) struct DhtPublisher {
    entities: Entities,
    env: Env,
    timeout: ClusterTimeout,
    /// The cluster's public Mosaic URLs, in order of preference.
    urls: Vec<String>,
    publish_limiter: RateLimiter<ClientAddr>,
    identity: Arc<ServerIdentity>,
    dht: Arc<DhtClient>,
    blocklist: Arc<Blocklist>,
    users: Arc<UserService>,
}

impl DhtPublisher {
    pub(crate) fn new(
        cluster: &ClusterServices,
        config: &MosaicConfig,
        identity: &Arc<ServerIdentity>,
        dht: &Arc<DhtClient>,
        blocklist: &Arc<Blocklist>,
        users: &Arc<UserService>,
    ) -> Self {
        Self {
            entities: cluster.entities.clone(),
            env: cluster.env.clone(),
            timeout: ClusterTimeout(config.cluster_timeout),
            urls: config.urls.clone(),
            publish_limiter: RateLimiter::new(),
            identity: Arc::clone(identity),
            dht: Arc::clone(dht),
            blocklist: Arc::clone(blocklist),
            users: Arc::clone(users),
        }
    }

    /// Publishes a user's signed server list in the DHT and schedules it for republication.
    pub(crate) async fn publish_user_servers(
        &self,
        client: &Client,
        request: &Record,
    ) -> Result<ResultCode, MosaicError> {
        let user = request.author();
        if !self.dht.is_enabled() {
            return Ok(ResultCode::PERSISTENT_ERROR);
        }
        if request.signer() != user || !self.users.serves_any(&[user]).await? {
            return Ok(ResultCode::UNAUTHORIZED);
        }
        let bootstrap = Bootstrap::from_payload(user, request.payload());
        let servers = bootstrap.as_ref().map(|bootstrap| ServerUsage::parse_list(&bootstrap.text));
        let (Ok(bootstrap), Ok(Ok(servers))) = (&bootstrap, servers) else {
            return Ok(ResultCode::INVALID);
        };
        let server = self.identity.public_key()?;
        let roles_match = |servers: &ServerUsage| {
            servers.server != server || servers.roles.is_subset(&self.users.roles())
        };
        if !servers.iter().all(roles_match) {
            return Ok(ResultCode::UNAUTHORIZED);
        }
        let is_new = self.load_publication(BootstrapKind::User, user).await?.is_none();
        let cost = if is_new { NEW_USER_COST } else { UPDATE_COST };
        let (client_addr, now) = (&client.addr, Instant::now());
        let status = self.publish_limiter.acquire_many(
            client_addr,
            cost,
            client_addr.scale_rate(PUBLISH_RATE),
            now,
        );
        if status.check().is_err() {
            return Ok(ResultCode::TOO_FAST);
        }
        let schedule = |txn: &mut Transaction<'_>| rows::schedule(txn, bootstrap);
        let idempotency_key = self.entities.new_idempotency_key();
        match self
            .entities
            .transact(&publications_entity(), idempotency_key, self.timeout.deadline(), schedule)
            .await?
        {
            ScheduleResult::Scheduled => {}
            ScheduleResult::Superseded => return Ok(ResultCode::DUPLICATE),
            ScheduleResult::Full => return Ok(ResultCode::TEMPORARY_ERROR),
        }
        // Put the user's server list in the DHT immediately, so that lookups through other servers
        // find it. If this fails, the background task retries later.
        if self.dht.put(bootstrap).await == PutResult::Superseded {
            self.remove_publication(BootstrapKind::User, user, Some(bootstrap.seq)).await?;
            return Ok(ResultCode::DUPLICATE);
        }
        self.dht.lookups.insert(BootstrapKind::User, user, Some(bootstrap.text.clone().into()));
        Ok(ResultCode::ACCEPTED)
    }

    /// Stops publishing a user's server list. Returns `true` if the list was being published.
    pub(crate) async fn unpublish_user_servers(
        &self,
        user: PublicKey,
    ) -> Result<bool, MosaicError> {
        let was_published = self.load_publication(BootstrapKind::User, user).await?.is_some();
        if was_published {
            self.remove_publication(BootstrapKind::User, user, None).await?;
        }
        Ok(was_published)
    }

    /// Returns the DHT entry that the cluster publishes for a key, if any.
    pub(super) async fn load_publication(
        &self,
        kind: BootstrapKind,
        key: PublicKey,
    ) -> Result<Option<Bootstrap>, MosaicError> {
        let load = |txn: &mut Transaction<'_>| rows::load(txn, kind, key);
        Ok(self.entities.read(&publications_entity(), self.timeout.deadline(), load).await?)
    }

    async fn remove_publication(
        &self,
        kind: BootstrapKind,
        key: PublicKey,
        seq: Option<i64>,
    ) -> Result<(), MosaicError> {
        let remove = |txn: &mut Transaction<'_>| rows::remove(txn, kind, &key, seq);
        Ok(self
            .entities
            .transact(
                &publications_entity(),
                self.entities.new_idempotency_key(),
                self.timeout.deadline(),
                remove,
            )
            .await?)
    }

    /// Returns `true` if the DHT is enabled in the configuration.
    pub(crate) fn is_enabled(&self) -> bool {
        self.dht.is_enabled()
    }

    /// Publishes due DHT entries. Never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            let tick = async {
                if !self.urls.is_empty() {
                    self.publish_server_urls().await?;
                }
                self.publish_due().await
            };
            let had_work = tick.await.unwrap_or_else(|error| {
                tracing::debug!(%error, "failed to read or update DHT publication schedule");
                false
            });
            sleep(if had_work { BUSY_POLL_INTERVAL } else { IDLE_POLL_INTERVAL }).await;
        }
    }

    /// Schedules the cluster's URLs for publication in the DHT, if they have changed.
    async fn publish_server_urls(&self) -> Result<(), MosaicError> {
        let keys = self.identity.keys()?;
        let (key, text) = (keys.signing_key.public_key(), format_server_urls(&self.urls));
        let existing = self.load_publication(BootstrapKind::Server, key).await?;
        if existing.as_ref().is_some_and(|existing| existing.text == text) {
            return Ok(());
        }
        // Use the current Unix time as the DHT entry's sequence number, so that the number still
        // increases after an old backup is restored.
        let now = i64::try_from(self.env.clock.wall_ms() / 1000).unwrap_or(i64::MAX);
        let seq = existing.map_or(now, |existing| now.max(existing.seq + 1));
        let bootstrap = Bootstrap::sign(&keys.signing_key, BootstrapKind::Server, seq, text);
        let schedule = |txn: &mut Transaction<'_>| rows::schedule(txn, &bootstrap);
        self.entities
            .transact(
                &publications_entity(),
                self.entities.new_idempotency_key(),
                self.timeout.deadline(),
                schedule,
            )
            .await?;
        Ok(())
    }

    /// Publishes one batch of the DHT entries whose scheduled publication time has been reached.
    /// Returns `true` if there was at least one such entry.
    async fn publish_due(&self) -> Result<bool, MosaicError> {
        if !self
            .entities
            .read(&publications_entity(), self.timeout.deadline(), rows::is_due)
            .await?
        {
            return Ok(false);
        }
        let due = |txn: &mut Transaction<'_>| rows::claim_due(txn, PUBLISH_BATCH_SIZE);
        let due = self
            .entities
            .transact(
                &publications_entity(),
                self.entities.new_idempotency_key(),
                self.timeout.deadline(),
                due,
            )
            .await?;
        let publish = async |(kind, key)| {
            if let Err(error) = self.republish(kind, PublicKey(key)).await {
                tracing::debug!(%error, "failed to republish DHT entry");
            }
        };
        stream::iter(due).for_each_concurrent(PUBLISH_BATCH_SIZE, publish).await;
        Ok(true)
    }

    /// Republishes a key's DHT entry, or removes the entry if it should no longer be published.
    async fn republish(&self, kind: BootstrapKind, key: PublicKey) -> Result<(), MosaicError> {
        let Some(bootstrap) = self.load_publication(kind, key).await? else { return Ok(()) };
        let is_served = kind == BootstrapKind::Server || self.users.serves_any(&[key]).await?;
        let result = match kind {
            BootstrapKind::User if !self.blocklist.wait_until_loaded().await => PutResult::Failed,
            BootstrapKind::User if !is_served || self.blocklist.blocks_user(&key) => {
                PutResult::Superseded
            }
            BootstrapKind::Server if key != self.identity.public_key()? => PutResult::Superseded,
            _ => self.dht.put(&bootstrap).await,
        };
        match result {
            PutResult::Done => {}
            PutResult::Failed => {
                let schedule_retry =
                    |txn: &mut Transaction<'_>| rows::schedule_retry(txn, kind, &key);
                self.entities
                    .transact(
                        &publications_entity(),
                        self.entities.new_idempotency_key(),
                        self.timeout.deadline(),
                        schedule_retry,
                    )
                    .await?;
            }
            // The DHT has a newer version, so stop publishing this one. If the entry lists this
            // cluster's own URLs, the background task recreates it with a higher sequence number.
            PutResult::Superseded => {
                self.remove_publication(kind, key, Some(bootstrap.seq)).await?
            }
        }
        Ok(())
    }
}
