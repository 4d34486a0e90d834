//! Keeps this node's client sessions subscribed to their mailboxes at a shard's leader.
//!
//! One task per shard sends the subscribe requests, and reports written and acknowledged messages
//! in batches. The task subscribes the sessions again when the lease from the leader becomes
//! invalid.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use heliograph_cluster_api::CloseReason;
use heliograph_tasks::Supervisor;
use tokio::time::{Instant, timeout_at};

use super::{
    index::SessionIndex,
    lease_keeper::LeaseKeeper,
    shard_sessions::{RESUBSCRIBE_BACKOFF, SessionEntry, ShardSessions, UpdateBatch},
    subscriptions::{Subscribe, SubscribeEntry, SubscribeResult, Subscribed, UpdateSessions},
};
use crate::{
    messaging::{
        leader::{granted_leases::Grant, led_shards::Route},
        routing::{Reply, Routed, ShardRequest, ShardRouter},
    },
    rpc,
    telemetry::metrics,
};

/// Time per shard of the cluster between two reports of written and acknowledged messages to one
/// leader. A report costs about as much as a message, so a node sends only about 50 per second
/// in total, until [`MAX_UPDATE_INTERVAL`] is reached.
///
/// A report is sent at once if 25% of a client's flow control window is used. Delivery therefore
/// waits for the interval only if a message needs more than the other 75%.
const UPDATE_INTERVAL_PER_SHARD: Duration = Duration::from_millis(20);
/// Maximum interval between two reports. It delays receipts, and a device gets the messages of this
/// time again if its node fails.
const MAX_UPDATE_INTERVAL: Duration = Duration::from_millis(250);
/// Time for which the same subscribe request is retried. After that, a new request is built from
/// the current state of the sessions.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a request that reports written and acknowledged messages to the leader. After a
/// timeout, the sessions in that request subscribe again.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(3);

/// The task that sends one shard's subscribe and update requests to its leader.
pub(super) struct ShardSubscriber {
    pub(super) sessions: Arc<ShardSessions>,
    pub(super) router: Arc<ShardRouter>,
    pub(super) index: Arc<SessionIndex>,
    pub(super) leases: Arc<LeaseKeeper>,
    pub(super) tasks: Supervisor,
    pub(super) boot_id: u64,
    /// The instant from which all shards of the node count the interval. Their reports are
    /// therefore sent together, and share packets and system calls.
    pub(super) epoch: Instant,
}

impl ShardSubscriber {
    /// Sends the sessions' subscribe requests and delivery reports to the shard's leader. Runs
    /// until the future is dropped.
    pub(super) async fn run(self: Arc<Self>) {
        loop {
            let has_updates = self.sessions.has_updates();
            if has_updates {
                // Send the report in both cases: when it is due, and when it cannot wait.
                let _ = timeout_at(self.next_update_time(), self.sessions.hurried()).await;
                self.spawn_update();
            }
            let entries = self.sessions.next_subscribe_batch();
            if !entries.is_empty() {
                self.subscribe(entries).await;
            } else if !has_updates {
                self.sessions.changed().await;
            }
        }
    }

    fn next_update_time(&self) -> Instant {
        let shards = self.router.topology().map_or(1, |topology| topology.shard_count());
        let interval = MAX_UPDATE_INTERVAL.min(UPDATE_INTERVAL_PER_SHARD * shards.max(1).into());
        let now = Instant::now();
        let phase = (now - self.epoch).as_nanos() % interval.as_nanos();
        now + interval - Duration::from_nanos(phase as u64)
    }

    async fn subscribe(&self, entries: Vec<(Arc<SessionEntry>, SubscribeEntry)>) {
        let (sessions, entries): (Vec<_>, Vec<_>) = entries.into_iter().unzip();
        let generations: Vec<_> = entries.iter().map(|entry| entry.generation).collect();
        ::metrics::counter!(metrics::SUBSCRIPTIONS_TOTAL).increment(sessions.len() as u64);
        let request = Subscribe { boot_id: self.boot_id, shard: self.sessions.shard, entries };
        let deadline = Instant::now() + SUBSCRIBE_TIMEOUT;
        let Ok(Reply { response, node, sent_at, .. }) =
            self.router.send(&request, None, deadline).await
        else {
            // The subscribe request failed. The sessions are still marked as unsubscribed, so the
            // next loop iteration tries again.
            tokio::time::sleep(RESUBSCRIBE_BACKOFF).await;
            return;
        };
        let Subscribed { lease, term, results } = response;
        let grant = Grant { node, lease, term };
        if !self.leases.on_granted(self.sessions.shard, grant, sent_at) {
            return;
        }
        self.sessions.set_grant(grant);
        let mut any_rejected = false;
        for ((session, generation), result) in sessions.iter().zip(generations).zip(results) {
            match result {
                SubscribeResult::Subscribed | SubscribeResult::SubscribedAutoApproving => {
                    let auto_approves = result == SubscribeResult::SubscribedAutoApproving;
                    session.auto_approves_contacts.store(auto_approves, Ordering::Relaxed);
                    self.sessions.on_subscribed(session, generation);
                }
                SubscribeResult::Revoked => self.index.close(session, CloseReason::KeyRevoked),
                SubscribeResult::Rejected => any_rejected = true,
            }
        }
        if any_rejected {
            tokio::time::sleep(RESUBSCRIBE_BACKOFF).await;
        }
    }

    fn spawn_update(self: &Arc<Self>) {
        let Some(batch) = self.sessions.take_updates() else { return };
        let subscriber = Arc::clone(self);
        self.tasks
            .spawn_critical("session-updates", async move { subscriber.send_updates(batch).await });
    }

    async fn send_updates(&self, batch: UpdateBatch) {
        let shard = self.sessions.shard;
        let entries = batch.updates.iter().map(|(_, update)| update.clone()).collect();
        let shard_count = self.router.topology().map_or(0, |topology| topology.shard_count());
        let update = UpdateSessions { shard, entries, closed: batch.closed.clone() };
        // Only the leader that granted the lease knows these subscriptions, so do not reroute.
        let request = Routed(Route { shard, shard_count }, update);
        let deadline = Instant::now() + UPDATE_TIMEOUT;
        match self.router.call_node((batch.grant.node, shard), request, deadline).await {
            Ok(Ok(results)) if results.len() == batch.updates.len() => {
                self.sessions.on_updated(batch.updates, results).await;
            }
            Ok(Ok(_)) => {
                rpc::report_protocol_error(UpdateSessions::NAME, "wrong number of results");
                self.sessions.on_update_failed(batch).await;
            }
            Ok(Err(_)) | Err(_) => self.sessions.on_update_failed(batch).await,
        }
    }
}
