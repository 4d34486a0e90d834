//! DHT lookups on behalf of clients that cannot reach the DHT themselves.

use bytes::Bytes;
use heliograph_mosaic_wire::{BootstrapKind, PublicKey, ResultCode, format_server_urls};

use crate::{connected_client::Client, dht::publish::DhtPublisher, error::MosaicError};

/// Cost of one DHT lookup for a client's rate limit, as a number of ordinary reads. The cost is
/// high because a lookup contacts dozens of remote DHT nodes.
const LOOKUP_COST: usize = 500;

/// Looks up a key's bootstrap text in the DHT. Returns the result code if there is no text.
pub(crate) async fn find_bootstrap(
    publisher: &DhtPublisher,
    client: &Client,
    kind: BootstrapKind,
    key: PublicKey,
) -> Result<Bytes, ResultCode> {
    let DhtPublisher { stores, urls, dht, .. } = publisher;
    if !dht.is_enabled() {
        return Err(ResultCode::PERSISTENT_ERROR);
    }
    if kind == BootstrapKind::Server && stores.identity.public_key() == Ok(key) && !urls.is_empty()
    {
        return Ok(format_server_urls(urls).into());
    }
    // Return the cached DHT result, unless the client is looking up its own key. Such a client
    // is probably about to update its DHT entry, so it needs the latest version of the entry.
    if let Some(cached) = dht.lookups.get(kind, key)
        && client.key.get() != Some(&key)
    {
        return cached.ok_or(ResultCode::NOT_FOUND);
    }
    let permit = dht.lookups.permits.try_acquire();
    if permit.is_err() || client.reader(stores).charge_reads(LOOKUP_COST).is_err() {
        return Err(ResultCode::TOO_FAST);
    }
    let remote = dht.get(kind, &key).await.map_err(MosaicError::from)?;
    // Also consider this cluster's own copy of the entry. The DHT may have dropped the entry,
    // or may not have received it yet.
    let local = publisher.load_publication(kind, key).await?;
    let local = local.map(|local| (local.seq, Bytes::from(local.text)));
    let latest = remote.into_iter().chain(local).max_by_key(|(seq, _)| *seq);
    let latest = latest.map(|(_, text)| text);
    dht.lookups.insert(kind, key, latest.clone());
    latest.ok_or(ResultCode::NOT_FOUND)
}
