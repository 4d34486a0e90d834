//! DHT lookups on behalf of clients that cannot reach the DHT themselves.

use std::{collections::HashMap, time::Duration};

use bytes::Bytes;
use heliograph_mosaic_wire::{BootstrapKind, PublicKey, ResultCode, format_server_urls};
use parking_lot::Mutex;
use tokio::{sync::Semaphore, time::Instant};

use crate::{net::connection::Client, records::store::MosaicError, state::MosaicState};

/// The rate limit cost of one DHT lookup, in cluster reads. A lookup contacts dozens of remote
/// nodes.
const LOOKUP_COST: usize = 500;
/// Time for which a successful DHT lookup is cached.
const CACHE_TTL: Duration = Duration::from_secs(30 * 60);
/// Time for which a DHT lookup that found nothing is cached.
const NEGATIVE_CACHE_TTL: Duration = Duration::from_secs(60);
/// Maximum number of cached DHT lookups.
const MAX_CACHE_ENTRIES: usize = 10_000;
/// Maximum number of concurrent DHT lookups.
const MAX_CONCURRENT_LOOKUPS: usize = 64;

/// Cached DHT lookup results with their expiry times.
type CacheEntries = HashMap<(BootstrapKind, PublicKey), (Instant, Option<Bytes>)>;

/// The cache and concurrency limit for clients' DHT lookups.
pub(super) struct LookupCache {
    entries: Mutex<CacheEntries>,
    permits: Semaphore,
}

impl Default for LookupCache {
    fn default() -> Self {
        Self { entries: Mutex::default(), permits: Semaphore::new(MAX_CONCURRENT_LOOKUPS) }
    }
}

impl LookupCache {
    /// Caches a lookup result, unless the cache is full.
    pub(super) fn insert(&self, about: BootstrapKind, key: PublicKey, value: Option<Bytes>) {
        let now = Instant::now();
        let expires_at = now + if value.is_some() { CACHE_TTL } else { NEGATIVE_CACHE_TTL };
        let mut entries = self.entries.lock();
        if entries.len() >= MAX_CACHE_ENTRIES {
            entries.retain(|_, (expires_at, _)| now < *expires_at);
        }
        if entries.len() < MAX_CACHE_ENTRIES {
            entries.insert((about, key), (expires_at, value));
        }
    }

    fn get(&self, about: BootstrapKind, key: PublicKey) -> Option<Option<Bytes>> {
        let entries = self.entries.lock();
        let (expires_at, value) = entries.get(&(about, key))?;
        (Instant::now() < *expires_at).then(|| value.clone())
    }
}

impl MosaicState {
    /// Looks up a key's bootstrap text in the DHT. Returns the result code and the text, which is
    /// empty on failure.
    pub(crate) async fn handle_dht_lookup(
        &self,
        client: &Client,
        about: BootstrapKind,
        key: PublicKey,
    ) -> (ResultCode, Bytes) {
        let result = self.find_bootstrap(client, about, key).await.unwrap_or_else(|error| {
            tracing::debug!(%error, "DHT lookup failed");
            Err(ResultCode::TEMPORARY_ERROR)
        });
        match result {
            Ok(Some(text)) => (ResultCode::SUCCESS, text),
            Ok(None) => (ResultCode::NOT_FOUND, Bytes::new()),
            Err(outcome) => (outcome, Bytes::new()),
        }
    }

    async fn find_bootstrap(
        &self,
        client: &Client,
        about: BootstrapKind,
        key: PublicKey,
    ) -> Result<Result<Option<Bytes>, ResultCode>, MosaicError> {
        if !self.dht.is_enabled() {
            return Ok(Err(ResultCode::PERSISTENT_ERROR));
        }
        if about == BootstrapKind::Server
            && self.identity.public_key() == Some(key)
            && !self.urls.is_empty()
        {
            return Ok(Ok(Some(format_server_urls(&self.urls).into())));
        }
        // Bypass the cache when a client looks up its own key, because the client is probably about
        // to update that entry.
        if let Some(cached) = self.dht.lookups.get(about, key)
            && client.key.get() != Some(&key)
        {
            return Ok(Ok(cached));
        }
        let permit = self.dht.lookups.permits.try_acquire();
        if permit.is_err() || self.charge_reads(&client.addr, LOOKUP_COST).is_err() {
            return Ok(Err(ResultCode::TOO_FAST));
        }
        let remote = self.dht.get(about, &key).await?;
        // An entry that this cluster publishes may have expired from the DHT, or may not have
        // reached it yet.
        let local = self.load_publication(about, key).await?;
        let local = local.map(|local| (local.seq, Bytes::from(local.text)));
        let latest = remote.into_iter().chain(local).max_by_key(|(seq, _)| *seq);
        let latest = latest.map(|(_, text)| text);
        self.dht.lookups.insert(about, key, latest.clone());
        Ok(Ok(latest))
    }
}
