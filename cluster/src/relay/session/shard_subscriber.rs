//! Keeps this node's sessions on one shard subscribed at the shard's leader.
//!
//! One task per shard subscribes the sessions and reports written and acknowledged messages in
//! batches. The task resubscribes the sessions when the leader's grant becomes invalid.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use heliograph_cluster_api::{CloseReason, Feature};
use tokio::time::Instant;

use super::{
    index::SessionIndex,
    lease_keeper::LeaseKeeper,
    shard_sessions::{RESUBSCRIBE_BACKOFF, SessionEntry, ShardSessions, UpdateBatch},
};
use crate::{
    metrics,
    relay::{
        held_leases::Grant,
        router::{RequestClass, RoutedResponse, ShardRouter},
        tasks::Tasks,
        wire::{RelayRequest, RelayResponse, SubscribeEntry, SubscribeResult},
    },
};

/// Time to wait for more writes and acknowledgements before sending an update, so that they are
/// batched.
const UPDATE_LINGER: Duration = Duration::from_millis(5);
/// Time for which a subscribe request is retried before it is rebuilt from the current session
/// state.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for an update request. After a timeout, the update's sessions resubscribe.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(3);

/// The task that sends one shard's subscribe and update requests to its leader.
pub(super) struct ShardSubscriber {
    pub(super) sessions: Arc<ShardSessions>,
    pub(super) router: Arc<ShardRouter>,
    pub(super) index: Arc<SessionIndex>,
    pub(super) leases: Arc<LeaseKeeper>,
    pub(super) tasks: Tasks,
    pub(super) boot_id: u64,
}

impl ShardSubscriber {
    /// Sends subscribe and update requests until the future is dropped.
    pub(super) async fn run(self: Arc<Self>) {
        loop {
            let has_updates = self.sessions.has_updates();
            if has_updates {
                tokio::time::sleep(UPDATE_LINGER).await;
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

    async fn subscribe(&self, entries: Vec<(Arc<SessionEntry>, SubscribeEntry)>) {
        let (sessions, entries): (Vec<_>, Vec<_>) = entries.into_iter().unzip();
        let generations: Vec<_> = entries.iter().map(|entry| entry.generation).collect();
        ::metrics::counter!(metrics::SUBSCRIPTIONS_TOTAL).increment(sessions.len() as u64);
        let request =
            RelayRequest::Subscribe { boot_id: self.boot_id, shard: self.sessions.shard, entries };
        let deadline = Instant::now() + SUBSCRIBE_TIMEOUT;
        let routed = self
            .router
            .call_shard(self.sessions.shard, RequestClass::Internal, &request, deadline)
            .await;
        let Ok(RoutedResponse {
            response: RelayResponse::Subscribed { lease, term, results },
            node,
            sent_at,
        }) = routed
        else {
            // The sessions stay detached, so the next iteration retries them.
            tokio::time::sleep(RESUBSCRIBE_BACKOFF).await;
            return;
        };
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
        let can_retain = || self.router.has_feature(Feature::RetainedMessages);
        let Some(batch) = self.sessions.take_updates(can_retain) else { return };
        let subscriber = Arc::clone(self);
        self.tasks.spawn(async move { subscriber.send_updates(batch).await });
    }

    async fn send_updates(&self, batch: UpdateBatch) {
        let shard = self.sessions.shard;
        let entries = batch.updates.iter().map(|(_, update)| update.clone()).collect();
        let request = RelayRequest::Update { shard, entries, closed: batch.closed.clone() };
        let deadline = Instant::now() + UPDATE_TIMEOUT;
        match self.router.call_node(batch.grant.node, shard, request, deadline).await {
            Ok(RelayResponse::Updated(results)) if results.len() == batch.updates.len() => {
                self.sessions.on_updated(batch.updates, results).await;
            }
            _ => self.sessions.on_update_failed(batch).await,
        }
    }
}
