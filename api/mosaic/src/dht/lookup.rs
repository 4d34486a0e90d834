//! Looking into the DHT for clients that cannot.

use std::{collections::HashMap, time::Duration};

use bytes::Bytes;
use heliograph_mosaic_wire::{BootstrapKind, PublicKey, ResultCode, format_server_urls};
use parking_lot::Mutex;
use tokio::{sync::Semaphore, time::Instant};

use crate::{net::connection::Client, records::store::MosaicError, state::MosaicState};

/// Looking for something costs its source as much as so many looks at the cluster: dozens of strangers are asked.
const LOOKUP_COST: usize = 500;
/// How long what was found is given out, …
const CACHE_TTL: Duration = Duration::from_secs(30 * 60);
/// … and that there is nothing.
const NEGATIVE_CACHE_TTL: Duration = Duration::from_secs(60);
/// What is remembered.
const MAX_CACHE_ENTRIES: usize = 10_000;
/// Lookups at a time.
const MAX_CONCURRENT_LOOKUPS: usize = 64;

/// What was found, and until when that counts.
type CacheEntries = HashMap<(BootstrapKind, PublicKey), (Instant, Option<Bytes>)>;

/// What clients have looked for.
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
    /// Remembers what was found.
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
    /// Looks for somebody's text; answers why there is none, with no text.
    pub(crate) async fn handle_dht_lookup(
        &self,
        client: &Client,
        about: BootstrapKind,
        key: PublicKey,
    ) -> (ResultCode, Bytes) {
        let result = self.find_bootstrap(client, about, key).await.unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot look into the DHT");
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
        // Whoever asks for themselves is about to change it.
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
        // What the cluster tells may be there no more, or not yet.
        let local = self.load_publication(about, key).await?;
        let local = local.map(|local| (local.seq, Bytes::from(local.text)));
        let latest = remote.into_iter().chain(local).max_by_key(|(seq, _)| *seq);
        let latest = latest.map(|(_, text)| text);
        self.dht.lookups.insert(about, key, latest.clone());
        Ok(Ok(latest))
    }
}
