//! Renews the leases from shard leaders that keep this node's mailbox subscriptions and cached API
//! keys valid. If a lease is lost, subscribes the affected sessions again.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use heliograph_tasks::Supervisor;
use heliograph_transport::NodeId;
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{
    held_leases::{HeldLeases, Renewal},
    index::SessionIndex,
    shard_sessions::ShardSessions,
};
use crate::{
    LeaderTable, RaftRole,
    messaging::{
        leader::{
            Leader,
            granted_leases::{Grant, LEASE_TTL},
            led_shards::Route,
        },
        routing::ShardRouter,
    },
    model::ShardId,
    rpc::{Call, Request},
    telemetry::metrics,
};

/// Interval at which this node renews its leases with shard leaders. A lease is renewed about 3
/// times within its duration.
pub(super) const LEASE_RENEW_INTERVAL: Duration = Duration::from_millis(300);

/// Renews the lease that keeps the requesting node's mailbox subscriptions and cached API keys
/// valid. One lease covers all shards of a leader, so the request is addressed to a node.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct RenewLease {
    pub(crate) lease: u64,
    /// The number of shards that the requesting node knows.
    pub(crate) shard_count: u16,
    /// The shards for which the leader granted the lease, each with the leader's Raft term at that
    /// time.
    pub(crate) shards: Vec<(ShardId, u64)>,
    /// The connections that have received messages since the last renewal. Each pair is a session
    /// id and the number of the last delivery (batch of messages) that the session received.
    pub(crate) received: Vec<(u64, u64)>,
}

/// The response to [`RenewLease`].
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum RenewResult {
    /// The lease was extended by [`LEASE_TTL`].
    Renewed {
        /// The shards that the lease no longer covers, because the leader's term for them has
        /// ended. A split also ends the cover, because the child's leader does not know the lease.
        lost_shards: Vec<ShardId>,
        /// The shards whose leader has not reached a majority lately, so that another leader may
        /// have revoked keys. Their subscriptions are extended, but their cached keys are not.
        doubtful_shards: Vec<ShardId>,
        /// The sessions that have missed a delivery. Each pair is a session id and the number of
        /// the last delivery that should have arrived.
        lagging: Vec<(u64, u64)>,
    },
    /// The lease has expired, so its subscriptions and cached API keys are invalid.
    UnknownLease,
}

impl Request for RenewLease {
    const NAME: &str = "RenewLease";
    const HAS_FIELD_NAMES: bool = false;
    type Handler = Leader;
    type Response = RenewResult;

    async fn handle(self, leader: &Leader, call: Call) -> Option<RenewResult> {
        let Self { lease, shard_count, shards, received } = self;
        let lagging = leader.leases.lock().renew(call.from, lease, &received, Instant::now());
        let Some(lagging) = lagging else { return Some(RenewResult::UnknownLease) };
        let is_lost = |&(shard, term): &(ShardId, u64)| {
            leader.shards.replicas.get(shard).is_none_or(|handle| {
                let leadership = *handle.leadership().borrow();
                leadership.term != term
                    || leadership.role != RaftRole::Leader
                    || !leader.shards.is_current(Route { shard, shard_count })
            })
        };
        let ids = shards.iter().map(|(shard, _)| *shard);
        let doubtful_shards = ids.filter(|id| leader.shards.require_leader(*id).is_err()).collect();
        let lost_shards = shards.into_iter().filter(is_lost).map(|(shard, _)| shard).collect();
        Some(RenewResult::Renewed { lost_shards, doubtful_shards, lagging })
    }
}

component! {
    /// Renews the leases that this node holds from shard leaders ([`HeldLeases`]), and resubscribes
    /// sessions whose lease is lost.
    pub(crate) struct LeaseKeeper {
        router: Arc<ShardRouter>,
        tasks: Supervisor,
    } state {
        shards: RwLock<BTreeMap<ShardId, Arc<ShardSessions>>>,
        leases: Mutex<HeldLeases>,
        /// Nodes to which a renewal request is in flight.
        renewing: Mutex<BTreeSet<NodeId>>,
    }
}

impl LeaseKeeper {
    /// Returns this node's client sessions whose mailboxes are on `shard`. On the first call for a
    /// shard, creates the `ShardSessions` and passes it to `on_created`.
    pub(super) fn shard_sessions(
        &self,
        shard: ShardId,
        on_created: impl FnOnce(Arc<ShardSessions>),
    ) -> Arc<ShardSessions> {
        if let Some(sessions) = self.shards.read().get(&shard) {
            return Arc::clone(sessions);
        }
        let mut shards = self.shards.write();
        let sessions = shards.entry(shard).or_insert_with(|| {
            let sessions = Arc::new(ShardSessions::new(shard));
            on_created(Arc::clone(&sessions));
            sessions
        });
        Arc::clone(sessions)
    }

    /// Records a lease that the shard's leader has granted, and resubscribes the sessions whose
    /// earlier lease is now invalid. Returns `false` if `grant` is outdated.
    pub(crate) fn on_granted(&self, shard: ShardId, grant: Grant, sent_at: Instant) -> bool {
        let invalidated = self.leases.lock().on_granted(shard, grant, sent_at);
        let Some(invalidated) = invalidated else { return false };
        for shard in invalidated {
            let sessions = self.shards.read().get(&shard).cloned();
            if let Some(sessions) = sessions
                && sessions.grant() != Some(grant)
            {
                sessions.detach_all();
            }
        }
        true
    }

    /// Returns `true` if this node still holds the lease in `grant` for the shard: the lease has
    /// not expired, and the shard's Raft term is unchanged.
    pub(crate) fn is_grant_valid(&self, shard: ShardId, grant: Grant) -> bool {
        self.leases.lock().is_valid(shard, grant, Instant::now())
    }

    /// Called when the connection to `node` is lost. Discards the lease that `node` granted as a
    /// shard leader, and resubscribes the affected sessions.
    pub(crate) fn on_peer_lost(&self, node: NodeId) {
        let invalidated = self.leases.lock().on_node_lost(node);
        self.detach(invalidated);
    }

    /// Periodically renews this node's leases with shard leaders. Also retries closing the
    /// connections whose queue was full. Runs until the future is dropped.
    pub(crate) async fn run_lease_renewal(self: Arc<Self>, index: Arc<SessionIndex>) {
        let mut ticks = tokio::time::interval(LEASE_RENEW_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            index.retry_closes();
            for (shard, sessions) in self.shards.read().iter() {
                let is_valid = sessions.grant().is_some_and(|g| self.is_grant_valid(*shard, g));
                let misses = sessions.lease_misses.load(Ordering::Relaxed).saturating_add(1);
                sessions.lease_misses.store(if is_valid { 0 } else { misses }, Ordering::Relaxed);
            }
            let due = self.leases.lock().renewals();
            for Renewal { node, lease, shards } in due {
                if self.renewing.lock().insert(node) {
                    let keeper = Arc::clone(&self);
                    self.tasks.spawn_critical("renew-lease", async move {
                        keeper.renew_lease(node, lease, shards).await;
                        keeper.renewing.lock().remove(&node);
                    });
                }
            }
        }
    }

    /// Resubscribes a shard's sessions whenever its leader changes, until the future is dropped.
    pub(crate) async fn watch_leaders(self: Arc<Self>, leaders: Arc<LeaderTable>) {
        let mut changes = leaders.changes();
        while changes.changed().await.is_ok() {
            let shards: Vec<_> = self.shards.read().keys().copied().collect();
            let mut invalidated = Vec::new();
            for shard in shards {
                if let Some((node, term)) = leaders.leader(shard)
                    && self.leases.lock().on_leader_changed(shard, node, term)
                {
                    invalidated.push(shard);
                }
            }
            self.detach(invalidated);
        }
    }

    async fn renew_lease(&self, node: NodeId, lease: u64, shards: Vec<(ShardId, u64)>) {
        let Some((shard, _)) = shards.first().copied() else { return };
        let shard_sessions: Vec<_> = self
            .shards
            .read()
            .values()
            .filter(|sessions| sessions.grant().is_some_and(|grant| grant.node == node))
            .cloned()
            .collect();
        let received: Vec<_> =
            shard_sessions.iter().map(|sessions| sessions.take_received()).collect();
        let sent_at = Instant::now();
        let shard_count = self.router.topology().map_or(0, |topology| topology.shard_count());
        let request = RenewLease { lease, shard_count, shards, received: received.concat() };
        match self.router.call_node((node, shard), request, sent_at + LEASE_TTL).await {
            Ok(RenewResult::Renewed { lost_shards, doubtful_shards, lagging }) => {
                self.leases.lock().on_renewed(node, lease, &lost_shards, &doubtful_shards, sent_at);
                self.detach(lost_shards);
                if !lagging.is_empty() {
                    ::metrics::counter!(metrics::DELIVERY_GAPS_TOTAL)
                        .increment(lagging.len() as u64);
                    shard_sessions.iter().for_each(|sessions| sessions.detach_lagging(&lagging));
                }
            }
            Ok(RenewResult::UnknownLease) => {
                let invalidated = self.leases.lock().on_unknown_lease(node, lease);
                self.detach(invalidated);
            }
            Err(_) => {
                for (sessions, received) in shard_sessions.iter().zip(received) {
                    sessions.restore_received(&received);
                }
            }
        }
    }

    fn detach(&self, shards: Vec<ShardId>) {
        for shard in shards {
            let sessions = self.shards.read().get(&shard).cloned();
            if let Some(sessions) = sessions {
                sessions.detach_all();
            }
        }
    }
}
