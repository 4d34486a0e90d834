//! Forwards ephemeral frames: live data, such as call audio, that is never stored.
//!
//! A frame goes directly to the nodes to which the recipient is connected. The sender's node gets
//! the list of those nodes from the shard's leader and caches it. The list is refreshed after 1 s,
//! or when a node reports that the recipient has disconnected. Frames may be dropped under load.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use heliograph_cluster_api::{EphemeralFrame, EphemeralOutcome, RelayError};
use heliograph_transport::NodeId;
use parking_lot::Mutex;
use tokio::{sync::OnceCell, time::Instant};

use super::{
    fingerprint,
    router::{RequestClass, ShardRouter},
    session::index::SessionIndex,
    wire::{RelayNotice, RelayRequest, RelayResponse},
};
use crate::{metrics, model::MailboxKey};

/// Time for which a recipient's location is cached. A voice call then queries the leader once per
/// second instead of 50 times. A device that moves to another node misses at most 1 s of frames.
const LOCATION_TTL: Duration = Duration::from_secs(1);
/// Time for which a recipient is cached as offline.
const OFFLINE_TTL: Duration = Duration::from_millis(250);
/// Capacity of the location cache. A full cache is cleared, which costs one extra lookup per
/// recipient.
const MAX_CACHED_RECIPIENTS: usize = 65_536;

/// The nodes through which a given sender can reach a recipient.
struct RecipientLocation {
    nodes: Vec<NodeId>,
    /// Whether the sender is allowed to learn that the recipient is offline.
    is_presence_visible: bool,
}

struct LocationEntry {
    requested_at: Instant,
    location: OnceCell<RecipientLocation>,
}

impl LocationEntry {
    fn is_fresh(&self, now: Instant) -> bool {
        let ttl = match self.location.get() {
            Some(location) if location.nodes.is_empty() => OFFLINE_TTL,
            _ => LOCATION_TTL,
        };
        self.requested_at + ttl > now
    }
}

/// Forwards frames of live data, such as call audio, to the nodes to which the recipient is
/// connected. The frames are never stored.
pub(crate) struct EphemeralRouter {
    router: Arc<ShardRouter>,
    sessions: Arc<SessionIndex>,
    /// Cache of the nodes to which each recipient is connected. The key also includes a hash of the
    /// sender's id, because a recipient may block some senders.
    cache: Mutex<BTreeMap<(MailboxKey, u64), Arc<LocationEntry>>>,
}

impl EphemeralRouter {
    pub(crate) fn new(router: Arc<ShardRouter>, sessions: Arc<SessionIndex>) -> Self {
        Self { router, sessions, cache: Mutex::default() }
    }

    /// Forwards a frame of live data, such as call audio, to the recipient's connections.
    pub(crate) async fn forward(
        &self,
        frame: EphemeralFrame,
        deadline: Instant,
    ) -> Result<EphemeralOutcome, RelayError> {
        let topology = self.router.topology()?;
        let mailbox = topology.key_hasher().mailbox(&frame.recipient);
        let shard = topology.shard_of(mailbox.slot());
        let sender = fingerprint::hash_sender(&frame.sender, &topology.settings.digest_key);
        let entry = self.cache_entry((mailbox, sender));
        // Concurrent frames with the same recipient and sender share one request for the nodes to
        // which the recipient is connected.
        let location = entry.location.get_or_try_init(|| self.locate((mailbox, sender), deadline));
        let location = tokio::time::timeout_at(deadline, location)
            .await
            .unwrap_or(Err(RelayError::Unavailable))
            .inspect_err(|_| self.invalidate(&mailbox))?;
        let mut outcome = if location.is_presence_visible {
            EphemeralOutcome::Unavailable
        } else {
            EphemeralOutcome::Undisclosed
        };
        for node in &location.nodes {
            let is_forwarded = if *node == self.router.local() {
                self.sessions.push_ephemeral(&mailbox, &frame.payload)
            } else {
                let payload = frame.payload.clone();
                self.router.notify(*node, shard, &RelayNotice::Ephemeral { mailbox, payload })
            };
            if is_forwarded {
                ::metrics::counter!(metrics::EPHEMERAL_FORWARDED_TOTAL).increment(1);
                outcome = EphemeralOutcome::Forwarded;
            } else {
                ::metrics::counter!(metrics::EPHEMERAL_DROPPED_TOTAL).increment(1);
                self.invalidate(&mailbox);
            }
        }
        Ok(outcome)
    }

    /// Pushes a frame of live data from another node to the recipient's connections on this node.
    /// If there are no such connections, notifies the other node.
    pub(crate) fn on_frame(&self, from: NodeId, mailbox: MailboxKey, payload: &Bytes) {
        if self.sessions.push_ephemeral(&mailbox, payload) {
            return;
        }
        if let Ok(topology) = self.router.topology() {
            let shard = topology.shard_of(mailbox.slot());
            self.router.notify(from, shard, &RelayNotice::RecipientOffline { mailbox });
        }
    }

    /// Removes all cached locations of a recipient.
    pub(crate) fn invalidate(&self, mailbox: &MailboxKey) {
        let mut cache = self.cache.lock();
        let keys: Vec<_> =
            cache.range((*mailbox, 0)..=(*mailbox, u64::MAX)).map(|(key, _)| *key).collect();
        for key in keys {
            cache.remove(&key);
        }
    }

    fn cache_entry(&self, key: (MailboxKey, u64)) -> Arc<LocationEntry> {
        let now = Instant::now();
        let mut cache = self.cache.lock();
        if let Some(cached) = cache.get(&key)
            && cached.is_fresh(now)
        {
            return Arc::clone(cached);
        }
        if cache.len() >= MAX_CACHED_RECIPIENTS {
            cache.clear();
        }
        let entry = Arc::new(LocationEntry { requested_at: now, location: OnceCell::new() });
        cache.insert(key, Arc::clone(&entry));
        entry
    }

    async fn locate(
        &self,
        (mailbox, sender): (MailboxKey, u64),
        deadline: Instant,
    ) -> Result<RecipientLocation, RelayError> {
        let request = RelayRequest::LocateFor { mailbox, sender };
        match self.router.call(&mailbox, RequestClass::Normal, &request, deadline).await?.response {
            RelayResponse::Located { nodes, is_presence_visible } => {
                Ok(RecipientLocation { nodes, is_presence_visible })
            }
            _ => Err(RelayError::Unavailable),
        }
    }
}
