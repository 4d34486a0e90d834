//! DHT lookups on behalf of clients that cannot reach the DHT themselves.

use std::sync::Arc;

use bytes::Bytes;
use heliograph_mosaic_wire::{BootstrapKind, PublicKey, ResultCode, format_server_urls};

use crate::{
    config::MosaicConfig,
    connected_client::Client,
    dht::{client::DhtClient, publish::DhtPublisher},
    error::MosaicError,
    identity::ServerIdentity,
    limits::read::ReadLimiter,
};

/// Cost of one DHT lookup for a client's rate limit, as a number of ordinary reads. The cost is
/// high because a lookup contacts dozens of remote DHT nodes.
const LOOKUP_COST: usize = 500;

/// Handles clients' DHT lookups.
pub(crate) struct DhtLookup {
    /// The cluster's public Mosaic URLs, in order of preference.
    urls: Vec<String>,
    identity: Arc<ServerIdentity>,
    dht: Arc<DhtClient>,
    read_limiter: Arc<ReadLimiter>,
    publisher: Arc<DhtPublisher>,
}

impl DhtLookup {
    pub(crate) fn new(
        config: &MosaicConfig,
        identity: &Arc<ServerIdentity>,
        dht: &Arc<DhtClient>,
        read_limiter: &Arc<ReadLimiter>,
        publisher: &Arc<DhtPublisher>,
    ) -> Self {
        Self {
            urls: config.urls.clone(),
            identity: Arc::clone(identity),
            dht: Arc::clone(dht),
            read_limiter: Arc::clone(read_limiter),
            publisher: Arc::clone(publisher),
        }
    }

    /// Looks up a key's bootstrap text in the DHT. Returns the result code and the text, which is
    /// empty on failure.
    pub(crate) async fn handle_dht_lookup(
        &self,
        client: &Client,
        kind: BootstrapKind,
        key: PublicKey,
    ) -> (ResultCode, Bytes) {
        let result = self.find_bootstrap(client, kind, key).await.unwrap_or_else(|error| {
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
        kind: BootstrapKind,
        key: PublicKey,
    ) -> Result<Result<Option<Bytes>, ResultCode>, MosaicError> {
        if !self.dht.is_enabled() {
            return Ok(Err(ResultCode::PERSISTENT_ERROR));
        }
        if kind == BootstrapKind::Server
            && self.identity.public_key() == Ok(key)
            && !self.urls.is_empty()
        {
            return Ok(Ok(Some(format_server_urls(&self.urls).into())));
        }
        // Return the cached DHT result, unless the client is looking up its own key. Such a client
        // is probably about to update its DHT entry, so it needs the latest version of the entry.
        if let Some(cached) = self.dht.lookups.get(kind, key)
            && client.key.get() != Some(&key)
        {
            return Ok(Ok(cached));
        }
        let permit = self.dht.lookups.permits.try_acquire();
        if permit.is_err() || self.read_limiter.charge_reads(&client.addr, LOOKUP_COST).is_err() {
            return Ok(Err(ResultCode::TOO_FAST));
        }
        let remote = self.dht.get(kind, &key).await?;
        // Also consider this cluster's own copy of the entry. The DHT may have dropped the entry,
        // or may not have received it yet.
        let local = self.publisher.load_publication(kind, key).await?;
        let local = local.map(|local| (local.seq, Bytes::from(local.text)));
        let latest = remote.into_iter().chain(local).max_by_key(|(seq, _)| *seq);
        let latest = latest.map(|(_, text)| text);
        self.dht.lookups.insert(kind, key, latest.clone());
        Ok(Ok(latest))
    }
}
