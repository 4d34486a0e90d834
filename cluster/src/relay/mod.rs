//! Carries messages between frontends and mailboxes.
//!
//! Every node plays two roles:
//!
//! - For its client connections, it implements the frontends' [`api`], runs their [`session`]s, and
//!   sends their requests to shard leaders through the [`router`].
//! - For the shards that it leads, it runs the [`leader`] side, which owns the mailbox actors and
//!   grants leases to other nodes.
//!
//! The two roles exchange [`wire`] messages, either over the network or by a direct call on the
//! same node.

mod api;
mod api_keys;
mod call_signals;
mod contact_cache;
pub(crate) mod enqueue;
mod ephemeral;
pub(crate) mod fingerprint;
mod held_leases;
mod large_content;
pub(crate) mod leader;
mod replay;
pub(crate) mod router;
mod session;
pub(crate) mod traces;
pub(crate) mod wire;

use std::{
    ops::Range,
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use heliograph_cluster_api::{Accepted, CloseReason, Relay, RelayError};
use heliograph_transport::{BoxFuture, NodeId, PeerEvent};
use tokio::time::Instant;

use self::{
    api::{
        RelayHandle, auth::AuthApi, contacts::ContactsApi, device_admin::DeviceAdminApi,
        messaging::MessagingApi, node_info::NodeInfoApi, tickets::TicketVerifier,
    },
    call_signals::CallSignals,
    ephemeral::EphemeralRouter,
    large_content::LargeContent,
    leader::{
        dispatch_signal::DispatchSignal,
        led_shards::LedShards,
        notifier::{NoticeSink, Notifier},
        request_dispatch::ShardService,
    },
    router::ShardRouter,
    session::manager::SessionManager,
    traces::MessageTracer,
    wire::RelayNotice,
};
use crate::{
    blobs::ClusterBlobs,
    health::NodeHealth,
    machine::{Effect, MessageCounts, queries::StoredMessage},
    membership::Membership,
    model::ShardId,
    process::Process,
    raft::{Leadership, ShardObserver},
    readiness::Readiness,
    replicas::Replicas,
    rpc::peer_client::PeerClient,
};

/// A node's message relay. Serves requests from peers, and from frontends through
/// [`RelayService::relay`].
pub(crate) struct RelayService {
    pub(crate) shards: Arc<LedShards>,
    pub(crate) router: Arc<ShardRouter>,
    service: Arc<ShardService>,
    large_content: Arc<LargeContent>,
    sessions: Arc<SessionManager>,
    ephemeral: Arc<EphemeralRouter>,
    handle: Arc<RelayHandle>,
}

impl std::fmt::Debug for RelayService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RelayService")
    }
}

impl RelayService {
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
        let (local, env, tasks) = (membership.local_id(), &process.env, &process.tasks);
        let shards = Arc::new(LedShards {
            replicas: Arc::clone(&replicas.shards),
            leaders: Arc::clone(&membership.leaders),
            topology: membership.topology.subscribe(),
        });
        let peers = PeerClient::new(Arc::clone(&membership.network));
        let notifier = Arc::new(Notifier::new(local, peers));
        let service = ShardService::new(&shards, &notifier, env.clone());
        let router = Arc::new(ShardRouter::new(&service, membership, env.clone()));
        let large_content = Arc::new(LargeContent::new(&router, blobs, &service.sender_quotas));
        let tracer = MessageTracer::new(process, membership);
        let boot_id = env.random_u64();
        let sessions =
            Arc::new(SessionManager::new(&router, &large_content, &tracer, process, boot_id));
        let sink: Weak<SessionManager> = Arc::downgrade(&sessions);
        notifier.set_local_sink(sink);
        let ephemeral =
            Arc::new(EphemeralRouter::new(Arc::clone(&router), Arc::clone(&sessions.index)));
        service.spawn_tasks(tasks, health);
        sessions.spawn_tasks(membership);
        let handle = Arc::new(RelayHandle {
            auth: AuthApi {
                router: Arc::clone(&router),
                leases: Arc::clone(&sessions.leases),
                keys: Arc::clone(&sessions.keys),
                process: Arc::clone(process),
                membership: Arc::clone(membership),
                tickets: TicketVerifier::new(local, process.boot_id),
                boot_id,
            },
            messaging: MessagingApi {
                router: Arc::clone(&router),
                large_content: Arc::clone(&large_content),
                sessions: Arc::clone(&sessions),
                quotas: Arc::clone(&service.sender_quotas),
                tracer,
                membership: Arc::clone(membership),
                env: env.clone(),
            },
            contacts: ContactsApi { router: Arc::clone(&router) },
            device_admin: DeviceAdminApi { router: Arc::clone(&router) },
            node_info: NodeInfoApi {
                process: Arc::clone(process),
                membership: Arc::clone(membership),
                replicas: Arc::clone(replicas),
                health: Arc::clone(health),
                readiness: Arc::clone(readiness),
            },
            ephemeral: Arc::clone(&ephemeral),
            call_signals: CallSignals::new(&router, tasks),
            calls: Arc::clone(&service.calls),
            push_triggers: Arc::clone(&service.push_triggers),
            quotas: Arc::clone(&service.sender_quotas),
        });
        Arc::new(Self { shards, router, service, large_content, sessions, ephemeral, handle })
    }

    /// Returns the [`Relay`] implementation for frontends.
    pub(crate) fn relay(&self) -> Arc<dyn Relay> {
        Arc::clone(&self.handle) as Arc<dyn Relay>
    }

    /// Returns the number of client connections that are subscribed to a mailbox.
    pub(crate) fn session_count(&self) -> usize {
        self.sessions.index.count()
    }

    /// Returns the signal that reports shards with pending entity messages.
    pub(crate) fn dispatch_signal(&self) -> Arc<DispatchSignal> {
        Arc::clone(&self.service.dispatch_signal)
    }

    /// Returns whether a message that was found in a saved copy of a diverged replica is still in
    /// its mailbox, or was recently removed from it.
    pub(crate) async fn contains_message(
        &self,
        message: &StoredMessage,
        deadline: Instant,
    ) -> Result<bool, RelayError> {
        replay::contains_message(&self.router, message, deadline).await
    }

    /// Starts a new epoch in the shards that may lack changes of a diverged replica of `shard`.
    pub(crate) async fn start_epoch(
        &self,
        shard: ShardId,
        wall_ms: u64,
        deadline: Instant,
    ) -> Result<(), RelayError> {
        replay::start_epoch(&self.router, shard, wall_ms, deadline).await
    }

    /// Puts a recovered message back into its mailbox. The message comes from a saved copy of a
    /// replica whose data differed from the majority.
    pub(crate) async fn replay(
        &self,
        message: StoredMessage,
        ttl_ms: u64,
        deadline: Instant,
    ) -> Result<Accepted, RelayError> {
        replay::replay(&self.router, &self.large_content, message, ttl_ms, deadline).await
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

    /// Stops all mailbox actors.
    pub(crate) fn stop(&self) {
        self.service.stop();
    }

    /// Handles a peer's request, given without its service tag. Returns `None` if this build cannot
    /// decode the request.
    pub(crate) fn handle_request(
        self: Arc<Self>,
        from: NodeId,
        request: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Option<Bytes>> {
        Box::pin(async move {
            let (route, request) = wire::decode_request(&request)?;
            let response = self.service.handle_routed(from, route, request, deadline).await;
            Some(wire::encode_response(&response))
        })
    }

    /// Handles a peer's one-way notice, given without its service tag.
    pub(crate) fn on_notice(&self, from: NodeId, payload: Bytes) {
        match wire::decode(&payload) {
            Some(RelayNotice::Orphaned { session_id }) => {
                self.service.on_orphaned(from, session_id)
            }
            Some(RelayNotice::Ephemeral { mailbox, payload }) => {
                self.ephemeral.on_frame(from, mailbox, &payload);
            }
            Some(RelayNotice::RecipientOffline { mailbox }) => self.ephemeral.invalidate(&mailbox),
            Some(RelayNotice::SenderUsage(report)) => {
                self.service.sender_quotas.on_usage_report(report)
            }
            Some(notice) => self.sessions.on_notice(from, notice),
            None => {
                tracing::warn!(peer = %from, "ignoring relay notice that this version cannot decode")
            }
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

impl ShardObserver for RelayService {
    fn on_applied(&self, shard: ShardId, term: u64, effects: Vec<Effect>) {
        self.service.on_applied(shard, term, effects);
    }

    fn on_messages_counted(&self, counts: MessageCounts) {
        self.sessions.traffic.record_applied(counts);
    }

    fn on_split(&self, shard: ShardId, slots: Range<u16>) {
        self.service.on_split(shard, slots);
    }

    fn on_leadership_change(&self, shard: ShardId, leadership: &Leadership) {
        self.service.on_leadership_change(shard, leadership);
    }
}
