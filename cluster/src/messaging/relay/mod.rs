//! Implements [`heliograph_cluster_api::Relay`] for this node's frontends.
//!
//! Each of the five traits has its own file. Their methods turn a frontend's call into requests
//! from `devices`, `messages` or `calls`, and send those through the router. This file creates the
//! parts of the relay, and passes notices to them.

mod auth;
mod contacts;
mod device_admin;
mod messaging;
mod node_info;

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use heliograph_cluster_api::{CloseReason, RelayError};
use heliograph_transport::{BoxFuture, NodeId, PeerEvent};

use crate::{
    health::NodeHealth,
    messaging::{
        calls::{ephemeral::EphemeralRouter, signaling::CallSignals},
        devices::tickets::TicketVerifier,
        leader::{
            Leader,
            led_shards::LedShards,
            notifier::{KeyEvent, NoticeSink, Notifier, RelayNotice},
        },
        messages::{large_content::LargeContent, traces::MessageTracer},
        routing::ShardRouter,
        sessions::manager::SessionManager,
    },
    model::MailboxKey,
    process::Process,
    replication::{
        blobs::ClusterBlobs, membership::Membership, readiness::Readiness, replicas::Replicas,
    },
};

/// The result of a frontend's call to the relay.
type RelayFuture<'a, T> = BoxFuture<'a, Result<T, RelayError>>;

/// A node's message relay.
pub(crate) struct ClusterRelay {
    process: Arc<Process>,
    membership: Arc<Membership>,
    replicas: Arc<Replicas>,
    health: Arc<NodeHealth>,
    readiness: Arc<Readiness>,
    pub(crate) leader: Arc<Leader>,
    pub(crate) router: Arc<ShardRouter>,
    pub(crate) large_content: Arc<LargeContent>,
    pub(crate) sessions: Arc<SessionManager>,
    tracer: Arc<MessageTracer>,
    tickets: TicketVerifier,
    ephemeral: EphemeralRouter,
    call_signals: CallSignals,
}

impl ClusterRelay {
    /// Starts the relay's background tasks. Must be called within a Tokio runtime, before any shard
    /// starts.
    pub(crate) fn start(
        process: &Arc<Process>,
        membership: &Arc<Membership>,
        replicas: &Arc<Replicas>,
        health: &Arc<NodeHealth>,
        readiness: &Arc<Readiness>,
        blobs: &Arc<ClusterBlobs>,
    ) -> Arc<Self> {
        let Process { env, tasks, traffic, .. } = &**process;
        let shards = LedShards {
            replicas: Arc::clone(&replicas.shards),
            leaders: Arc::clone(&membership.leaders),
            topology: membership.topology.subscribe(),
        };
        let notifier = Notifier::new(Arc::clone(&membership.network));
        let leader = Leader::new(shards, notifier, env, traffic);
        let router = ShardRouter::new(&leader, membership, env);
        let large_content = LargeContent::new(&router, blobs, &leader.quotas);
        let tracer = MessageTracer::new(process, membership);
        let boot_id = &env.random_u64();
        let relay = Arc::new(Self {
            process: Arc::clone(process),
            membership: Arc::clone(membership),
            replicas: Arc::clone(replicas),
            health: Arc::clone(health),
            readiness: Arc::clone(readiness),
            sessions: SessionManager::new(
                &router,
                &large_content,
                &tracer,
                traffic,
                tasks,
                boot_id,
            ),
            tickets: TicketVerifier::new(membership.local_id(), process.boot_id),
            ephemeral: EphemeralRouter::new(Arc::clone(&router)),
            call_signals: CallSignals::unshared(&router, tasks),
            leader,
            router,
            large_content,
            tracer,
        });
        let sink: Weak<Self> = Arc::downgrade(&relay);
        relay.leader.notifier.set_local_sink(sink);
        relay.leader.spawn_tasks(tasks, health);
        relay.sessions.spawn_tasks(membership);
        relay
    }

    /// Closes all remaining connections before shutdown, then waits up to `timeout` for their last
    /// acknowledgements to be committed.
    pub(crate) async fn drain(&self, timeout: Duration) {
        self.sessions.index.close_all(CloseReason::NodeRestarting);
        if !self.sessions.flush_acks(timeout).await {
            tracing::info!(
                "drain timed out before all acknowledgements were committed, so the affected \
                 messages will be redelivered"
            );
        }
    }

    /// Handles a peer connection event. Losing a peer invalidates the leases that the peer granted.
    pub(crate) fn on_peer_event(&self, event: PeerEvent) {
        match event {
            PeerEvent::Disconnected(node) | PeerEvent::TripwireBroken(node) => {
                self.sessions.leases.on_peer_lost(node);
            }
            PeerEvent::Connected(_) => {}
        }
    }
}

impl NoticeSink for ClusterRelay {
    fn on_notice(&self, from: NodeId, notice: RelayNotice) {
        let Self { leader, sessions, ephemeral, .. } = self;
        match notice {
            RelayNotice::Deliver(delivery) => sessions.on_delivery(from, delivery),
            RelayNotice::Unsubscribed { subscriptions } => {
                for (session_id, generation) in subscriptions {
                    sessions.on_unsubscribed(session_id, generation);
                }
            }
            RelayNotice::Evicted { session_id, generation } => {
                sessions.on_evicted(session_id, generation)
            }
            RelayNotice::Signal { session_id, payload } => sessions.on_signal(session_id, payload),
            RelayNotice::Ephemeral { mailbox, payload } => {
                if !sessions.index.push_ephemeral(&mailbox, &payload) {
                    ephemeral.report_offline(from, mailbox);
                }
            }
            RelayNotice::RecipientOffline { mailbox } => ephemeral.invalidate(&mailbox),
            RelayNotice::Orphaned { session_id } => leader.mailboxes.on_orphaned(from, session_id),
            RelayNotice::SenderUsage(report) => leader.quotas.on_usage_report(report),
        }
    }

    fn on_key_event(&self, mailbox: &MailboxKey, event: KeyEvent) {
        self.sessions.on_key_event(mailbox, event);
    }
}
