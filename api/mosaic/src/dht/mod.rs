//! Publishes and looks up users' server lists and servers' URLs in the BitTorrent DHT (BEP 44).
//!
//! - `publish`: publishes the cluster's URLs and its users' server lists. One node republishes each
//!   entry every hour.
//! - `rows`: stores the published entries and their schedule.
//! - `lookup`: queries the DHT for clients that cannot reach it themselves.

mod lookup;
mod publish;
mod rows;

use std::{io, net::SocketAddrV4, time::Duration};

use bytes::Bytes;
use heliograph_mosaic_wire::{Bootstrap, BootstrapKind, PublicKey};
use heliograph_server::{ClientAddr, RateLimiter};
use mainline::{
    Dht as Node, MutableItem, RequestFilter, RequestSpecific, ServerSettings,
    async_dht::AsyncDht,
    errors::{ConcurrencyError, PutMutableError},
};
use tokio::{sync::OnceCell, time::timeout};

use self::lookup::LookupCache;
pub(crate) use self::{publish::spawn_publisher, rows::DHT_PUBLICATIONS};

/// Timeout for one DHT get or put.
const DHT_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of attempts to join the DHT before an error is returned.
const MAX_BOOTSTRAP_ATTEMPTS: usize = 3;

/// A node's client for the BitTorrent DHT.
pub(crate) struct DhtClient {
    /// Bootstrap nodes of the BitTorrent DHT, as `host:port`. An empty list disables the DHT.
    bootstrap_nodes: Vec<String>,
    node: OnceCell<AsyncDht>,
    lookups: LookupCache,
    /// Per-address rate limit on requests to publish in the DHT.
    publish_limiter: RateLimiter<ClientAddr>,
}

/// The outcome of a DHT put.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PutResult {
    Done,
    Failed,
    /// The DHT already has an entry with a higher sequence number.
    Superseded,
}

impl DhtClient {
    pub(crate) fn new(bootstrap_nodes: &[String]) -> Self {
        Self {
            bootstrap_nodes: bootstrap_nodes.to_vec(),
            node: OnceCell::new(),
            lookups: LookupCache::default(),
            publish_limiter: RateLimiter::new(),
        }
    }

    /// Returns `true` if any DHT bootstrap nodes are configured.
    fn is_enabled(&self) -> bool {
        !self.bootstrap_nodes.is_empty()
    }

    async fn node(&self) -> io::Result<&AsyncDht> {
        let connect = async || {
            for _ in 0..MAX_BOOTSTRAP_ATTEMPTS {
                let bootstrap_nodes = self.bootstrap_nodes.clone();
                let connect = move || {
                    let filter = Box::new(DenyAllRequests);
                    let settings = ServerSettings { filter, ..Default::default() };
                    Node::builder().bootstrap(&bootstrap_nodes).server_settings(settings).build()
                };
                // Building the DHT node blocks on DNS resolution.
                let node =
                    tokio::task::spawn_blocking(connect).await.map_err(io::Error::other)??;
                let node = node.as_async();
                // A DHT node that failed to bootstrap never recovers. The next attempt builds a new
                // node, which resolves the addresses again.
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
    async fn get(&self, about: BootstrapKind, key: &PublicKey) -> io::Result<Option<(i64, Bytes)>> {
        let get = async {
            let salt = Some(about.salt().as_bytes());
            io::Result::Ok(self.node().await?.get_mutable_most_recent(&key.0, salt).await)
        };
        let item = timeout(DHT_TIMEOUT, get).await??;
        Ok(item.map(|item| (item.seq(), Bytes::copy_from_slice(item.value()))))
    }

    async fn put(&self, bootstrap: &Bootstrap) -> PutResult {
        let Bootstrap { kind, key, seq, text, signature } = bootstrap;
        let salt = Some(kind.salt().as_bytes());
        let item =
            MutableItem::new_signed_unchecked(key.0, *signature, text.as_bytes(), *seq, salt);
        let put = async {
            match self.node().await {
                Ok(node) => node.put_mutable(item, None).await.map(Some),
                Err(_) => Ok(None),
            }
        };
        match timeout(DHT_TIMEOUT, put).await {
            Ok(Ok(Some(_))) => PutResult::Done,
            Ok(Err(PutMutableError::Concurrency(ConcurrencyError::NotMostRecent))) => {
                PutResult::Superseded
            }
            Ok(_) | Err(_) => PutResult::Failed,
        }
    }
}

/// A filter that rejects all incoming DHT requests, so that the relay stores no data for other DHT
/// nodes.
#[derive(Clone, Debug)]
struct DenyAllRequests;

impl RequestFilter for DenyAllRequests {
    fn allow_request(&self, _: &RequestSpecific, _: SocketAddrV4) -> bool {
        false
    }
}
