//! Forwards ephemeral frames: live data, such as call audio, that is never stored.
//!
//! A frame goes directly to the nodes to which the recipient is connected. The sender's node gets
//! the list of those nodes from the shard's leader and caches it. The list is refreshed after 1 s,
//! or when a node reports that the recipient has disconnected. Frames may be dropped under load.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use heliograph_cache::TableSpec;
use heliograph_cluster_api::{
    EphemeralFrame, EphemeralOutcome, RelayError,
    work::{self, Work},
};
use heliograph_transport::NodeId;
use serde::{Deserialize, Serialize};
use tokio::{sync::OnceCell, time::Instant};

use crate::{
    machine::queries,
    messaging::{
        devices::cache::DeviceCache,
        leader::{Leader, led_shards::LeaderResult, notifier::RelayNotice},
        mailbox::fingerprint,
        routing::{ShardRequest, ShardRouter, Target},
    },
    model::MailboxKey,
    rpc::Call,
    telemetry::metrics,
};

/// Time for which a recipient's location is cached. A voice call then queries the leader once per
/// second instead of 50 times. A device that moves to another node misses at most 1 s of frames.
const LOCATION_TTL: Duration = Duration::from_secs(1);
/// Time for which a recipient is cached as offline.
const OFFLINE_TTL: Duration = Duration::from_millis(250);
/// Size of the location cache. Only the entries of calls in progress are useful.
const LOCATION_CACHE: TableSpec =
    TableSpec { name: "call_locations", memory_divisor: 1024, entry_bytes: 224 };

/// Finds the nodes that hold a device's connections.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct LocateRecipient {
    pub(crate) mailbox: MailboxKey,
    /// Keyed hash of the sender's device id.
    pub(crate) sender: u64,
}

/// The nodes through which a given sender can reach a recipient.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct RecipientLocation {
    /// Empty if the recipient does not accept the sender.
    pub(crate) nodes: Vec<NodeId>,
    /// Whether the sender is allowed to learn that the recipient is offline.
    pub(crate) is_presence_visible: bool,
}

impl ShardRequest for LocateRecipient {
    const NAME: &str = "LocateRecipient";
    type Response = RecipientLocation;

    fn target(&self) -> Target {
        Target::Slot(self.mailbox.slot())
    }

    async fn handle(self, leader: &Leader, _: Call) -> LeaderResult<Self::Response> {
        let Self { mailbox, sender } = self;
        let access = leader
            .shards
            .read(mailbox.slot(), |rows| queries::sender_access(rows, &mailbox, sender))?;
        let nodes = match access.is_accepted {
            true => leader.leases.lock().subscribed_nodes(&mailbox).into_iter().collect(),
            false => Vec::new(),
        };
        Ok(RecipientLocation { nodes, is_presence_visible: access.is_approved })
    }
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
    /// Cache of the nodes to which each recipient is connected. The key also includes a hash of the
    /// sender's id, because a recipient may block some senders.
    cache: DeviceCache<(MailboxKey, u64), Arc<LocationEntry>>,
}

impl EphemeralRouter {
    pub(crate) fn new(router: Arc<ShardRouter>) -> Self {
        Self { router, cache: DeviceCache::new(LOCATION_CACHE, |(mailbox, _), _| *mailbox) }
    }

    /// Forwards a frame of live data, such as call audio, to the recipient's connections.
    /// `push_locally` pushes it to those on this node, and returns whether there are any.
    pub(crate) async fn forward(
        &self,
        frame: EphemeralFrame,
        push_locally: impl Fn(&MailboxKey, &Bytes) -> bool,
        deadline: Instant,
    ) -> Result<EphemeralOutcome, RelayError> {
        work::charge(Work::call(frame.payload.len()));
        let topology = self.router.topology()?;
        let mailbox = topology.key_hasher().mailbox(&frame.recipient);
        let shard = topology.shard_of(mailbox.slot());
        let sender = fingerprint::hash_sender(&frame.sender, &topology.settings.digest_key);
        let entry = self.cache_entry((mailbox, sender));
        // Concurrent frames with the same recipient and sender share one request for the nodes to
        // which the recipient is connected.
        let request = LocateRecipient { mailbox, sender };
        let location = entry.location.get_or_try_init(|| self.router.call(&request, deadline));
        let location = tokio::time::timeout_at(deadline, location)
            .await
            .unwrap_or(Err(RelayError::Unavailable))
            .inspect_err(|_| self.invalidate(&mailbox))?;
        let mut outcome = if location.is_presence_visible {
            EphemeralOutcome::Unavailable
        } else {
            EphemeralOutcome::Undisclosed
        };
        let notifier = &self.router.local_leader.notifier;
        for node in &location.nodes {
            let is_forwarded = if *node == notifier.local {
                push_locally(&mailbox, &frame.payload)
            } else {
                let payload = frame.payload.clone();
                notifier.notify(*node, shard, RelayNotice::Ephemeral { mailbox, payload })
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

    /// Informs node `to` that the recipient of its frame has no connection on this node.
    pub(crate) fn report_offline(&self, to: NodeId, mailbox: MailboxKey) {
        let Leader { shards, notifier, .. } = &*self.router.local_leader;
        if let Ok(shard) = shards.shard_of(mailbox.slot()) {
            notifier.notify(to, shard, RelayNotice::RecipientOffline { mailbox });
        }
    }

    /// Removes all cached locations of a recipient.
    pub(crate) fn invalidate(&self, mailbox: &MailboxKey) {
        self.cache.invalidate(mailbox);
    }

    fn cache_entry(&self, key: (MailboxKey, u64)) -> Arc<LocationEntry> {
        let now = Instant::now();
        self.cache.get_if(&key, |cached| cached.is_fresh(now)).unwrap_or_else(|| {
            let entry = Arc::new(LocationEntry { requested_at: now, location: OnceCell::new() });
            self.cache.insert(key, Arc::clone(&entry), self.cache.version());
            entry
        })
    }
}
