//! Who somebody's servers are, and where a server is: the DHT of BitTorrent says so (BEP 44).
//!
//! - `tell`: the cluster tells its own place there, and for its users which servers they have, each hour by one node.
//! - `rows`: what is told, and when next.
//! - `look`: it looks there for clients that cannot.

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

/// How long telling or looking may take.
const DHT_TIMEOUT: Duration = Duration::from_secs(30);
/// How often it tries to get in before somebody hears that it cannot.
const MAX_BOOTSTRAP_ATTEMPTS: usize = 3;

/// The node's way into the DHT.
pub(crate) struct DhtClient {
    /// Through whom it gets in; it stays out where there is nobody.
    bootstrap_nodes: Vec<String>,
    node: OnceCell<AsyncDht>,
    lookups: LookupCache,
    /// What strangers have it tell.
    publish_limiter: RateLimiter<ClientAddr>,
}

/// What became of a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PutResult {
    Done,
    Failed,
    /// There is a newer one.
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

    /// Whether it is to be used at all.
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
                // It looks for addresses, and waits for them.
                let node =
                    tokio::task::spawn_blocking(connect).await.map_err(io::Error::other)??;
                let node = node.as_async();
                // Whoever knew nobody at first never will: the next one looks for the addresses again.
                if node.bootstrapped().await {
                    return Ok(node);
                }
            }
            Err(io::ErrorKind::HostUnreachable.into())
        };
        self.node.get_or_try_init(connect).await
    }

    /// The latest text, with its number; an error where nobody can be asked.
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

/// Answers nobody: the relay is no place for what others keep in the DHT.
#[derive(Clone, Debug)]
struct DenyAllRequests;

impl RequestFilter for DenyAllRequests {
    fn allow_request(&self, _: &RequestSpecific, _: SocketAddrV4) -> bool {
        false
    }
}
