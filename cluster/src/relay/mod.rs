//! Carries messages between frontends and mailboxes.
//!
//! Every node plays two roles:
//!
//! - For its client connections, it runs the [`router::ShardRouter`], the
//!   [`session::manager::SessionManager`], the API key cache and the
//!   [`ephemeral::EphemeralRouter`].
//! - For the shards that it leads, it runs the [`leader::service::ShardService`], which owns the
//!   mailbox actors and the [`leader::granted_leases::GrantedLeases`].
//!
//! The two roles exchange [`wire`] messages, either over the network or by a direct call on the
//! same node.

mod devices;
mod ephemeral;
pub(crate) mod fingerprint;
mod handle;
mod large_content;
pub(crate) mod leader;
mod pull;
mod replay;
pub(crate) mod router;
mod sender_queries;
pub(crate) mod session;
pub(crate) mod traces;
pub(crate) mod wire;

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use ephemeral::EphemeralRouter;
use handle::RelayHandle;
use heliograph_cluster_api::{Accepted, CloseReason, Relay, RelayError, entities::Entities};
use heliograph_transport::{BoxFuture, NodeId, PeerEvent};
use leader::service::{NoticeSink, ShardService, ShardServiceDeps};
use router::ShardRouter;
use session::{
    manager::{SessionManager, SessionManagerDeps},
    tickets::TicketVerifier,
};
use tokio::time::Instant;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use wire::{RelayNotice, RelayRequest};

use crate::{
    entities::{ClusterEntityBackend, OutboxDispatcher, WatchClient},
    machine::{Effect, queries::StoredMessage},
    model::ShardId,
    node::context::Context,
    raft::{Leadership, ShardObserver},
    rpc::peer_client::PeerClient,
};

/// A node's message relay. Serves requests from peers, and from frontends through
/// [`RelayService::relay`].
pub(crate) struct RelayService {
    service: Arc<ShardService>,
    sessions: Arc<SessionManager>,
    ephemeral: Arc<EphemeralRouter>,
    handle: Arc<RelayHandle>,
    entities: Entities,
    tasks: TaskTracker,
    shutdown: CancellationToken,
}

impl std::fmt::Debug for RelayService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Delivery")
    }
}

impl RelayService {
    /// Starts the relay's background tasks. Must be called within a Tokio runtime, before any shard
    /// starts.
    pub(crate) fn start(context: &Arc<Context>) -> Arc<Self> {
        let env = context.process.env.clone();
        let service = ShardService::new(ShardServiceDeps {
            local: context.membership.local_id(),
            shards: Arc::clone(&context.replicas.shards),
            leaders: Arc::clone(&context.membership.leaders),
            topology: context.membership.topology.subscribe(),
            peers: PeerClient::new(Arc::clone(&context.membership.network)),
            env: env.clone(),
        });
        let (tasks, shutdown) = (TaskTracker::new(), CancellationToken::new());
        let router = Arc::new(ShardRouter::new(Arc::clone(&service), Arc::clone(context)));
        let sessions = SessionManager::new(SessionManagerDeps {
            router: Arc::clone(&router),
            tasks: tasks.clone(),
            shutdown: shutdown.clone(),
            boot_id: env.random_u64(),
        });
        let sink: Weak<SessionManager> = Arc::downgrade(&sessions);
        service.set_local_sink(sink);
        let ephemeral = Arc::new(EphemeralRouter::new(Arc::clone(&router), Arc::clone(&sessions)));
        sessions.spawn(Arc::clone(&service).run_lease_sweeper());
        sessions.spawn(Arc::clone(&service).run_revocation_notifier());
        sessions.spawn(Arc::clone(&service).run_quota_sync());
        sessions.spawn(Arc::clone(&service).run_usage_exchange(Arc::clone(context)));
        sessions.spawn(SessionManager::run_lease_renewal(Arc::downgrade(&sessions)));
        let leaders = Arc::clone(&context.membership.leaders);
        sessions.spawn(SessionManager::watch_leaders(Arc::downgrade(&sessions), leaders));
        let watches = WatchClient::new(Arc::clone(&router), Arc::clone(&sessions));
        let backend = ClusterEntityBackend { router: Arc::clone(&router), env, watches };
        let entities = Entities::new(Arc::new(backend));
        let dispatcher = OutboxDispatcher {
            service: Arc::clone(&service),
            router: Arc::clone(&router),
            entities: entities.clone(),
            handlers: context.process.config.entity_handlers.clone(),
            backup_barrier: Arc::clone(&context.backup_barrier),
        };
        sessions.spawn(dispatcher.run());
        sessions.spawn(crate::entities::report_gauges(Arc::clone(context)));
        let handle = Arc::new(RelayHandle {
            router,
            sessions: Arc::clone(&sessions),
            ephemeral: Arc::clone(&ephemeral),
            tickets: TicketVerifier::new(context.membership.local_id(), context.process.boot_id),
            context: Arc::clone(context),
        });
        Arc::new(Self { service, sessions, ephemeral, handle, entities, tasks, shutdown })
    }

    /// Returns the [`Relay`] implementation for frontends.
    pub(crate) fn relay(&self) -> Arc<dyn Relay> {
        Arc::clone(&self.handle) as Arc<dyn Relay>
    }

    /// Returns the handle for reading and changing the cluster's entities.
    pub(crate) fn entities(&self) -> Entities {
        self.entities.clone()
    }

    /// Returns whether a salvaged message waits in its mailbox or has recently left it.
    pub(crate) async fn contains_message(
        &self,
        message: &StoredMessage,
        deadline: Instant,
    ) -> Result<bool, RelayError> {
        replay::contains_message(&self.handle.router, message, deadline).await
    }

    /// Stores a salvaged message again.
    pub(crate) async fn replay(
        &self,
        message: StoredMessage,
        ttl_ms: u64,
        deadline: Instant,
    ) -> Result<Accepted, RelayError> {
        replay::replay(&self.handle.router, message, ttl_ms, deadline).await
    }

    /// Closes all remaining connections before shutdown, then waits up to `timeout` for their last
    /// acknowledgements to be committed.
    pub(crate) async fn drain(&self, timeout: Duration) {
        self.sessions.close_all(CloseReason::NodeRestarting);
        if !self.sessions.flush_acks(timeout).await {
            tracing::info!(
                "drain timed out with unconfirmed acknowledgements, their messages will be \
                 redelivered"
            );
        }
    }

    /// Stops all relay tasks and mailbox actors.
    pub(crate) async fn stop(&self) {
        self.shutdown.cancel();
        self.service.stop();
        self.tasks.close();
        self.tasks.wait().await;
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
            let request: RelayRequest = wire::decode(&request)?;
            let response = self.service.handle(from, request, deadline).await;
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
            Some(RelayNotice::SenderUsage(report)) => self.service.on_usage_report(report),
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
                self.sessions.on_peer_lost(node);
            }
            PeerEvent::Connected(_) => {}
        }
    }
}

impl ShardObserver for RelayService {
    fn on_applied(&self, shard: ShardId, term: u64, effects: Vec<Effect>) {
        self.service.on_applied(shard, term, effects);
    }

    fn on_leadership_change(&self, shard: ShardId, leadership: &Leadership) {
        self.service.on_leadership_change(shard, leadership);
    }
}
