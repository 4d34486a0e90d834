//! A client for the BitTorrent DHT, with a cache of recent lookups.

use std::{io, net::SocketAddrV4, sync::Arc, time::Duration};

use bytes::Bytes;
use heliograph_cache::{Cache, TableSpec};
use heliograph_mosaic_wire::{Bootstrap, BootstrapKind, PublicKey};
use mainline::{
    Dht, MutableItem, RequestFilter, RequestSpecific, ServerSettings,
    async_dht::AsyncDht,
    errors::{ConcurrencyError, PutMutableError},
};
use tokio::{
    sync::{Mutex, OnceCell, Semaphore},
    time::{Instant, timeout},
};

/// Time for which a successful DHT lookup is cached.
const CACHE_TTL: Duration = Duration::from_secs(30 * 60);
/// Time for which a DHT lookup that found nothing is cached.
const NEGATIVE_CACHE_TTL: Duration = Duration::from_secs(60);
/// The cache of DHT lookup results. An entry's text has at most 1,000 bytes, and usually lists a
/// few servers. With 8 GiB of memory, the cache holds about 40,000 results.
const LOOKUPS: TableSpec =
    TableSpec { name: "mosaic_dht_lookups", memory_divisor: 512, entry_bytes: 400 };
/// The memory that a cached result uses in addition to its text.
const ENTRY_OVERHEAD_BYTES: usize = 150;
/// Maximum number of concurrent DHT lookups.
const MAX_CONCURRENT_LOOKUPS: usize = 64;
/// Timeout for one DHT get or put.
const DHT_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of attempts to join the DHT before an error is returned.
const MAX_BOOTSTRAP_ATTEMPTS: usize = 3;

/// A node's client for the BitTorrent DHT.
#[derive(Default)]
pub(crate) struct DhtClient {
    /// Bootstrap nodes of the BitTorrent DHT, as `host:port`. An empty list disables the DHT.
    bootstrap_nodes: Vec<String>,
    node: OnceCell<AsyncDht>,
    /// Held by the thread that builds the node, which continues if the caller stops waiting.
    build_lock: Arc<Mutex<()>>,
    pub(super) lookups: LookupCache,
}

/// The outcome of a DHT put.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PutResult {
    Done,
    Failed,
    /// The DHT already has an entry with a higher sequence number.
    Superseded,
}

impl DhtClient {
    pub(crate) fn new(bootstrap_nodes: &[String]) -> Self {
        Self { bootstrap_nodes: bootstrap_nodes.to_vec(), ..Self::default() }
    }

    /// Returns `true` if any DHT bootstrap nodes are configured.
    pub(crate) fn is_enabled(&self) -> bool {
        !self.bootstrap_nodes.is_empty()
    }

    async fn node(&self) -> io::Result<&AsyncDht> {
        let connect = async || {
            for _ in 0..MAX_BOOTSTRAP_ATTEMPTS {
                let bootstrap_nodes = self.bootstrap_nodes.clone();
                let guard = Arc::clone(&self.build_lock).lock_owned().await;
                let connect = move || {
                    let _guard = guard;
                    let filter = Box::new(DenyAllRequests);
                    let settings = ServerSettings { filter, ..Default::default() };
                    Dht::builder().bootstrap(&bootstrap_nodes).server_settings(settings).build()
                };
                // Building the DHT node blocks on DNS resolution.
                let node =
                    tokio::task::spawn_blocking(connect).await.map_err(io::Error::other)??;
                let node = node.as_async();
                // Keep this DHT client only if it has joined the DHT, because a client that failed
                // to join never recovers. The next attempt builds a new client, which resolves the
                // bootstrap addresses in DNS again.
                if node.bootstrapped().await {
                    return Ok(node);
                }
            }
            Err(io::ErrorKind::HostUnreachable.into())
        };
        self.node.get_or_try_init(connect).await
    }

    /// Returns the sequence number and text of the latest DHT entry for a key. Fails if the DHT is
    /// unreachable.
    pub(super) async fn get(
        &self,
        kind: BootstrapKind,
        key: &PublicKey,
    ) -> io::Result<Option<(i64, Bytes)>> {
        let get = async {
            let salt = Some(kind.salt().as_bytes());
            io::Result::Ok(self.node().await?.get_mutable_most_recent(&key.0, salt).await)
        };
        let item = timeout(DHT_TIMEOUT, get).await??;
        Ok(item.map(|item| (item.seq(), Bytes::copy_from_slice(item.value()))))
    }

    pub(super) async fn put(&self, bootstrap: &Bootstrap) -> PutResult {
        let Bootstrap { kind, key, seq, text, signature } = bootstrap;
        let salt = Some(kind.salt().as_bytes());
        let item =
            MutableItem::new_signed_unchecked(key.0, *signature, text.as_bytes(), *seq, salt);
        let put = async {
            let node = self.node().await.ok()?;
            Some(node.put_mutable(item, None).await)
        };
        match timeout(DHT_TIMEOUT, put).await {
            Ok(Some(Ok(_))) => PutResult::Done,
            Ok(Some(Err(PutMutableError::Concurrency(ConcurrencyError::NotMostRecent)))) => {
                PutResult::Superseded
            }
            Ok(_) | Err(_) => PutResult::Failed,
        }
    }
}

/// Rejects all requests from other nodes of the BitTorrent DHT, so that the relay stores no data
/// for them.
#[derive(Clone, Debug)]
struct DenyAllRequests;

impl RequestFilter for DenyAllRequests {
    fn allow_request(&self, _: &RequestSpecific, _: SocketAddrV4) -> bool {
        false
    }
}

/// Cached DHT lookup results with their expiry times.
type CacheEntries = Cache<(BootstrapKind, PublicKey), (Instant, Option<Bytes>)>;

/// The cache and concurrency limit for clients' DHT lookups.
pub(super) struct LookupCache {
    entries: CacheEntries,
    pub(super) permits: Semaphore,
}

impl Default for LookupCache {
    fn default() -> Self {
        let entries = CacheEntries::weighted(LOOKUPS, |_, (_, text)| {
            ENTRY_OVERHEAD_BYTES + text.as_ref().map_or(0, Bytes::len)
        });
        Self { entries, permits: Semaphore::new(MAX_CONCURRENT_LOOKUPS) }
    }
}

impl LookupCache {
    pub(super) fn insert(&self, kind: BootstrapKind, key: PublicKey, value: Option<Bytes>) {
        let ttl = if value.is_some() { CACHE_TTL } else { NEGATIVE_CACHE_TTL };
        self.entries.insert((kind, key), (Instant::now() + ttl, value));
    }

    pub(super) fn get(&self, kind: BootstrapKind, key: PublicKey) -> Option<Option<Bytes>> {
        let entry =
            self.entries.get_if(&(kind, key), |(expires_at, _)| Instant::now() < *expires_at);
        entry.map(|(_, value)| value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `mainline` parses datagrams of up to 2,048 bytes recursively, with no limit on the depth.
    #[tokio::test]
    async fn deeply_nested_datagram_does_not_overflow_the_stack() {
        let network = mainline::Testnet::builder(2).build().unwrap();
        let client = DhtClient::new(&network.bootstrap);
        let port = client.node().await.unwrap().info().await.local_addr().port();
        let datagram = [b"d1:x".as_slice(), &[b'l'; 2044]].concat();
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.send_to(&datagram, ("127.0.0.1", port)).unwrap();
        // The lookup's responses arrive after that datagram.
        assert_eq!(client.get(BootstrapKind::User, &PublicKey([1; 32])).await.unwrap(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn full_cache_stores_new_results_until_they_expire() {
        let (cache, kind) = (LookupCache::default(), BootstrapKind::User);
        let key = |number: usize| PublicKey(*blake3::hash(&number.to_le_bytes()).as_bytes());
        let text = Some(Bytes::from(vec![0; LOOKUPS.entry_bytes - ENTRY_OVERHEAD_BYTES]));
        let last = 4 * LOOKUPS.capacity();
        (1..=last).for_each(|number| cache.insert(kind, key(number), text.clone()));
        assert_eq!(cache.entries.len(), LOOKUPS.capacity());
        assert_eq!(cache.get(kind, key(last)), Some(text));
        cache.insert(kind, key(0), None);
        assert_eq!(cache.get(kind, key(0)), Some(None));
        tokio::time::advance(NEGATIVE_CACHE_TTL).await;
        assert_eq!(cache.get(kind, key(0)), None);
    }
}
