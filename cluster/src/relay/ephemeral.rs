//! Live frames: never stored, sent straight to the nodes that hold the recipient's connections.
//!
//! The shard's leader knows those nodes; the sender's node asks for the first frame and again when
//! its knowledge is a second old, or when a node says that the recipient has gone. Frames are lost
//! under pressure.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use heliograph_cluster_api::{EphemeralFrame, EphemeralOutcome, Feature, RelayError};
use heliograph_transport::NodeId;
use parking_lot::Mutex;
use tokio::{sync::OnceCell, time::Instant};

use super::{
    fingerprint,
    router::{RequestClass, ShardRouter},
    session::manager::SessionManager,
    wire::{RelayNotice, RelayRequest, RelayResponse},
};
use crate::{metrics, model::MailboxKey};

/// How long a device's nodes are believed. A call then asks its leader once a second, not fifty
/// times; a device that moves misses a second at most.
const LOCATION_TTL: Duration = Duration::from_secs(1);
/// How long it is believed that a device has no connection.
const OFFLINE_TTL: Duration = Duration::from_millis(250);
/// Recipients remembered; past it all are forgotten, which costs each one question.
const MAX_CACHED_RECIPIENTS: usize = 65_536;

/// Where a recipient is for a sender.
struct RecipientLocation {
    nodes: Vec<NodeId>,
    /// Whether the sender may know that there are none.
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

/// See the module.
pub(crate) struct EphemeralRouter {
    router: Arc<ShardRouter>,
    sessions: Arc<SessionManager>,
    /// By recipient, and the sender's fingerprint: not everybody gets through.
    cache: Mutex<BTreeMap<(MailboxKey, u64), Arc<LocationEntry>>>,
}

impl EphemeralRouter {
    pub(crate) fn new(router: Arc<ShardRouter>, sessions: Arc<SessionManager>) -> Self {
        Self { router, sessions, cache: Mutex::default() }
    }

    /// Forwards a frame to the recipient's connections.
    pub(crate) async fn forward(
        &self,
        frame: EphemeralFrame,
        deadline: Instant,
    ) -> Result<EphemeralOutcome, RelayError> {
        let topology = self.router.topology()?;
        let mailbox = topology.key_hasher().mailbox(&frame.recipient);
        let shard = topology.shard_of(mailbox.slot());
        let sender = fingerprint::hash_sender(&frame.sender, &topology.settings.secret_key);
        let entry = self.cache_entry((mailbox, sender));
        // Frames that come while the leader is asked wait for the same answer.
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

    /// A peer sends a frame for connections of this node.
    pub(crate) fn on_frame(&self, from: NodeId, mailbox: MailboxKey, payload: &Bytes) {
        if self.sessions.push_ephemeral(&mailbox, payload) {
            return;
        }
        if let Ok(topology) = self.router.topology() {
            let shard = topology.shard_of(mailbox.slot());
            self.router.notify(from, shard, &RelayNotice::RecipientOffline { mailbox });
        }
    }

    /// What was believed of a recipient is wrong.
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
        let request = match self.router.topology()?.has_feature(Feature::SenderControls) {
            true => RelayRequest::LocateFor { mailbox, sender },
            false => RelayRequest::Locate { mailbox },
        };
        match self.router.call(&mailbox, RequestClass::Normal, &request, deadline).await?.response {
            RelayResponse::Nodes(nodes) => {
                Ok(RecipientLocation { nodes, is_presence_visible: true })
            }
            RelayResponse::Located { nodes, is_presence_visible } => {
                Ok(RecipientLocation { nodes, is_presence_visible })
            }
            _ => Err(RelayError::Unavailable),
        }
    }
}
