//! Implements [`ClusterAdmin`] and handles admin RPCs from peers.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use heliograph_cluster_api::admin::{
    AdminCommand, AdminError, AdminOutcome, BackupSnapshot, BlobChunkRef, ClockAction,
    ClusterAdmin, ClusterStatus, DeadLetterAction, DeadLetterId, GroupStatus, NodeNumber,
    PendingIssues, PendingSnapshot, SalvageAction, SalvageReport,
};
use heliograph_transport::{BoxFuture, Lane, NodeId};
use tokio::time::Instant;

use super::{
    LEADER_RETRY_BACKOFF, backup, blob_loss,
    client::call_node,
    clock, dead_letters,
    execute::execute_command,
    node_report::build_node_report,
    rebalance,
    status::{NodeObservation, StatusInputs, build_status},
    wire::{self, AdminRequest, AdminResponse, NodeReport},
};
use crate::{
    integrity, metadata::topology::Topology, model::ShardId, node::context::Context,
    relay::RelayService,
};

/// Maximum time to wait for a node's report. Even a busy node responds within milliseconds, so a
/// slower node is shown as not responding.
pub(super) const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time that a status request waits for a leaderless group to get a new leader. Drains and
/// restarts transfer leadership within milliseconds, which should not be reported as an outage.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time for a peer to build the cluster status: one leadership transfer and one round of
/// reports.
const PEER_STATUS_TIMEOUT: Duration = LEADER_TRANSFER_TIMEOUT.saturating_add(REPORT_TIMEOUT);

/// The node's implementation of [`ClusterAdmin`].
pub(crate) struct AdminService {
    context: Arc<Context>,
    relay: Arc<RelayService>,
}

impl AdminService {
    pub(crate) fn new(context: &Arc<Context>, relay: &Arc<RelayService>) -> Self {
        Self { context: Arc::clone(context), relay: Arc::clone(relay) }
    }

    /// Fetches the status from a peer if this node's disk does not work. Such a node applies no
    /// metadata changes, so its own status would never show a drain or a move completing.
    async fn status_from_peer(&self, deadline: Instant) -> Option<ClusterStatus> {
        let context = &self.context;
        if context.disk_health.is_operational() {
            return None;
        }
        let mut peers = context.peers().into_iter().map(|(node, _)| node);
        let peer = peers.find(|node| context.detector.lock().is_live(*node))?;
        let deadline = deadline.min(Instant::now() + PEER_STATUS_TIMEOUT);
        match call_node(context, peer, Lane::Urgent, &AdminRequest::Status, deadline).await? {
            AdminResponse::Status(status) => {
                Some(ClusterStatus { reported_by: context.local_id().0, ..*status })
            }
            _ => None,
        }
    }

    async fn collect_status(&self, deadline: Instant) -> Result<ClusterStatus, AdminError> {
        let context = &self.context;
        let retry_deadline = deadline.min(Instant::now() + LEADER_TRANSFER_TIMEOUT);
        loop {
            let topology = context.topology().ok_or(AdminError::NotBootstrapped)?;
            let status = build_status(&StatusInputs {
                cluster_id: context.config.cluster_id,
                local_node: context.local_id(),
                topology: &topology,
                replicas: context.replication_factor(&topology),
                observations: observe_members(context, &topology, deadline).await,
            });
            if !status.groups.iter().any(is_between_leaders)
                || Instant::now() + LEADER_RETRY_BACKOFF >= retry_deadline
            {
                return Ok(status);
            }
            tokio::time::sleep(LEADER_RETRY_BACKOFF).await;
        }
    }
}

/// Returns `true` if the group has no leader but enough live voters to elect one soon.
fn is_between_leaders(group: &GroupStatus) -> bool {
    group.leader.is_none() && group.live.len() > group.voters.len() / 2
}

impl ClusterAdmin for AdminService {
    fn status(&self, deadline: Instant) -> BoxFuture<'_, Result<ClusterStatus, AdminError>> {
        Box::pin(async move {
            match self.status_from_peer(deadline).await {
                Some(status) => Ok(status),
                None => self.collect_status(deadline).await,
            }
        })
    }

    fn execute(
        &self,
        command: AdminCommand,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<AdminOutcome, AdminError>> {
        Box::pin(execute_command(&self.context, command, deadline))
    }

    fn rebalance(&self, deadline: Instant) -> BoxFuture<'_, Result<(), AdminError>> {
        Box::pin(rebalance::rebalance(&self.context, deadline))
    }

    fn adjust_clock(
        &self,
        action: ClockAction,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<u64, AdminError>> {
        Box::pin(clock::adjust(&self.context, action, deadline))
    }

    fn pending_issues(
        &self,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<PendingIssues, AdminError>> {
        Box::pin(dead_letters::pending_issues(&self.context, deadline))
    }

    fn resolve_dead_letters(
        &self,
        message: Option<DeadLetterId>,
        action: DeadLetterAction,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<u64, AdminError>> {
        Box::pin(dead_letters::resolve(&self.context, message, action, deadline))
    }

    fn accept_blob_loss(&self, deadline: Instant) -> BoxFuture<'_, Result<u64, AdminError>> {
        Box::pin(blob_loss::accept(&self.context, deadline))
    }

    fn salvage(
        &self,
        node: NodeNumber,
        action: SalvageAction,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<SalvageReport, AdminError>> {
        Box::pin(integrity::salvage(&self.context, &self.relay, node, action, deadline))
    }

    fn start_backup(
        &self,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Vec<PendingSnapshot>, AdminError>> {
        Box::pin(backup::start_backup(&self.context, deadline))
    }

    fn wait_for_snapshot(
        &self,
        cut: PendingSnapshot,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<BackupSnapshot, AdminError>> {
        Box::pin(backup::wait_for_snapshot(&self.context, cut, deadline))
    }

    fn read_snapshot_chunk(
        &self,
        snapshot: BackupSnapshot,
        offset: u64,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Bytes, AdminError>> {
        Box::pin(backup::read_snapshot_chunk(&self.context, snapshot, offset, deadline))
    }

    fn read_blob_chunk(
        &self,
        chunk: BlobChunkRef,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Bytes, AdminError>> {
        Box::pin(backup::read_blob_chunk(&self.context, chunk, deadline))
    }
}

/// Fetches the reports of all members concurrently.
pub(super) async fn observe_members(
    context: &Arc<Context>,
    topology: &Topology,
    deadline: Instant,
) -> BTreeMap<NodeId, NodeObservation> {
    let deadline = deadline.min(Instant::now() + REPORT_TIMEOUT);
    let calls = topology.members.iter().map(|member| async move {
        let report = fetch_report(context, member.id, deadline).await;
        let silence = context.detector.lock().silent_for(member.id, Instant::now());
        (member.id, NodeObservation { report, silence })
    });
    join_all(calls).await.into_iter().collect()
}

/// Fetches the report of `node`. Returns `None` if the node does not respond in time.
pub(super) async fn fetch_report(
    context: &Arc<Context>,
    node: NodeId,
    deadline: Instant,
) -> Option<NodeReport> {
    match call_node(context, node, Lane::Urgent, &AdminRequest::Report, deadline).await? {
        AdminResponse::Report(report) => Some(report),
        _ => None,
    }
}

/// Handles an admin RPC from a peer. Returns `None` if the request cannot be decoded or fails.
pub(crate) async fn handle_rpc(
    context: Arc<Context>,
    relay: Arc<RelayService>,
    body: Bytes,
    deadline: Instant,
) -> Option<Bytes> {
    let response = match wire::decode(&body)? {
        AdminRequest::Status => {
            let status = AdminService { context, relay }.collect_status(deadline).await;
            AdminResponse::Status(status.ok()?.into())
        }
        request => handle_request(&context, request, deadline).await?,
    };
    // Responses have no service tag, so strip the first byte.
    Some(wire::encode(&response).slice(1..))
}

/// Handles an admin request from a peer or from this node. Returns `None` if the outcome is
/// unknown.
pub(super) async fn handle_request(
    context: &Arc<Context>,
    request: AdminRequest,
    deadline: Instant,
) -> Option<AdminResponse> {
    Some(match request {
        AdminRequest::Report => AdminResponse::Report(build_node_report(context).await),
        // Only peers send `Status`, and `handle_rpc` handles it.
        AdminRequest::Status => return None,
        AdminRequest::Rebalance => rebalance::rebalance_local(context),
        AdminRequest::WaitUntilIdle { group } => {
            backup::wait_until_idle_local(context, group).await
        }
        AdminRequest::PauseOutbox { group } => {
            backup::pause_outbox_local(context, group, deadline).await
        }
        AdminRequest::Freeze { group } => backup::freeze_local(context, group, deadline).await?,
        AdminRequest::ResumeOutbox { group } => {
            backup::resume_outbox_local(context, group, deadline).await
        }
        AdminRequest::WaitForSnapshot { cut } => {
            backup::wait_for_snapshot_local(context, &cut, deadline).await?
        }
        AdminRequest::ReadChunk { snapshot, offset } => {
            backup::read_snapshot_chunk_local(context, &snapshot, offset).await
        }
        AdminRequest::AcceptBlobLoss { shard } => {
            blob_loss::accept_local(context, ShardId(shard), deadline).await?
        }
        AdminRequest::AdjustClock { shard, action } => {
            clock::adjust_local(context, shard, action, deadline).await?
        }
        AdminRequest::ListPendingIssues => dead_letters::pending_issues_local(context),
        AdminRequest::Resolve { shard, number, action } => {
            dead_letters::resolve_local(context, shard, number, action, deadline).await?
        }
    })
}
