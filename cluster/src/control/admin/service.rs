//! Implements [`ClusterAdmin`].

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use heliograph_cluster_api::admin::{
    AdminCommand, AdminError, AdminOutcome, ApplyReport, BackupSnapshot, BlobChunkRef, ClockAction,
    ClusterAdmin, ClusterStatus, DeadLetterAction, DeadLetterId, DesiredState, DivergedPart,
    NodeAdmission, NodeNumber, PendingIssues, PendingSnapshot, RaftGroupStatus, SalvageAction,
    SalvageReport,
};
use heliograph_transport::{BoxFuture, Lane};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{
    LEADER_RETRY_BACKOFF,
    admission::Admission,
    backup,
    client::{AdminClient, REPORT_TIMEOUT},
    dead_letters, desired,
    execute::execute_command,
    leader_operations,
    status::{StatusInputs, build_status},
};
use crate::{
    control::coordination::{cluster_init::initialize, metadata_client::MetadataClient},
    health::NodeHealth,
    process::Process,
    recovery::integrity::{
        Salvager,
        salvage::{ReadDiverged, Salvage},
    },
    replication::blobs::BlobReader,
    rpc::{Call, Encoded, Request},
};

/// Maximum time that a status request waits for a leaderless group to get a new leader. Drains and
/// restarts transfer leadership within milliseconds, which should not be reported as an outage.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time that a peer needs to build the cluster status. The peer may wait for one leadership
/// transfer, and then collects a report from every node.
const PEER_STATUS_TIMEOUT: Duration = LEADER_TRANSFER_TIMEOUT.saturating_add(REPORT_TIMEOUT);

type AdminFuture<'a, T> = BoxFuture<'a, Result<T, AdminError>>;

/// Asks a peer to build the status of the whole cluster.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct GetClusterStatus;

impl Request for GetClusterStatus {
    const NAME: &str = "GetClusterStatus";
    type Handler = AdminService;
    type Response = ClusterStatus;

    async fn handle(self, service: &AdminService, call: Call) -> Option<ClusterStatus> {
        service.collect_status(call.deadline).await.ok()
    }
}

component! {
    /// The node's implementation of [`ClusterAdmin`].
    pub(crate) struct AdminService {
        process: Arc<Process>,
        health: Arc<NodeHealth>,
        client: Arc<AdminClient>,
        admission: Arc<Admission>,
        metadata: Arc<MetadataClient>,
        blobs: Arc<BlobReader>,
        salvager: Arc<Salvager>,
    }
}

impl AdminService {
    /// Fetches the cluster status from a peer if this node's disk has failed or stalled.
    ///
    /// Without a working disk, this node cannot apply metadata changes. If this node built the
    /// status itself, the status would never show that a drain or a replica move has completed.
    async fn status_from_peer(&self, deadline: Instant) -> Option<ClusterStatus> {
        let membership = &self.client.membership;
        if self.health.disk.is_operational() {
            return None;
        }
        let mut peers = membership.peers().into_iter().map(|(node, _)| node);
        let peer = peers.find(|node| membership.is_live_peer(*node))?;
        let deadline = deadline.min(Instant::now() + PEER_STATUS_TIMEOUT);
        let request = Encoded::new(&GetClusterStatus);
        let status = request.send(&*membership.network, peer, Lane::Urgent, deadline).await.ok()?;
        Some(ClusterStatus { reported_by: membership.local_id().0, ..status })
    }

    async fn collect_status(&self, deadline: Instant) -> Result<ClusterStatus, AdminError> {
        let membership = &self.client.membership;
        // The metadata of a removed node no longer describes the cluster.
        if membership.wait_reason().is_some() {
            return Err(AdminError::NotBootstrapped);
        }
        let retry_deadline = deadline.min(Instant::now() + LEADER_TRANSFER_TIMEOUT);
        loop {
            let topology = membership.topology().ok_or(AdminError::NotBootstrapped)?;
            let status = build_status(&StatusInputs {
                cluster_id: self.process.config.cluster_id,
                local_node: membership.local_id(),
                topology: &topology,
                replicas: topology.settings.replicas,
                observations: self.client.observe_members(&topology, deadline).await,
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

/// Returns `true` if the Raft group has no leader but a majority of its voters is live, so that a
/// leader can be elected soon.
fn is_between_leaders(group: &RaftGroupStatus) -> bool {
    group.leader.is_none() && group.live.len() > group.voters.len() / 2
}

impl ClusterAdmin for AdminService {
    fn status(&self, deadline: Instant) -> AdminFuture<'_, ClusterStatus> {
        Box::pin(async move {
            match self.status_from_peer(deadline).await {
                Some(status) => Ok(status),
                None => self.collect_status(deadline).await,
            }
        })
    }

    fn next_admission(&self) -> BoxFuture<'_, NodeAdmission> {
        Box::pin(self.admission.next_unaudited())
    }

    fn execute(&self, command: AdminCommand, deadline: Instant) -> AdminFuture<'_, AdminOutcome> {
        if let AdminCommand::Init { initial } = command {
            return Box::pin(initialize(&self.process, &self.client.membership, initial));
        }
        Box::pin(execute_command(&self.process, &self.client, &self.metadata, command, deadline))
    }

    fn apply(
        &self,
        state: DesiredState,
        dry_run: bool,
        deadline: Instant,
    ) -> AdminFuture<'_, ApplyReport> {
        Box::pin(desired::apply(&self.client, &self.metadata, state, dry_run, deadline))
    }

    fn rebalance(&self, deadline: Instant) -> AdminFuture<'_, ()> {
        Box::pin(leader_operations::rebalance(&self.client, deadline))
    }

    fn adjust_clock(&self, action: ClockAction, deadline: Instant) -> AdminFuture<'_, u64> {
        Box::pin(leader_operations::adjust_clock(&self.client, action, deadline))
    }

    fn pending_issues(&self, deadline: Instant) -> AdminFuture<'_, PendingIssues> {
        Box::pin(dead_letters::pending_issues(&self.client, deadline))
    }

    fn resolve_dead_letters(
        &self,
        message: Option<DeadLetterId>,
        action: DeadLetterAction,
        deadline: Instant,
    ) -> AdminFuture<'_, u64> {
        Box::pin(dead_letters::resolve(&self.client, message, action, deadline))
    }

    fn accept_blob_loss(
        &self,
        confirm_plan: Option<String>,
        deadline: Instant,
    ) -> AdminFuture<'_, u64> {
        Box::pin(leader_operations::accept_blob_loss(&self.client, confirm_plan, deadline))
    }

    fn salvage(
        &self,
        node: NodeNumber,
        action: SalvageAction,
        confirm_plan: Option<String>,
        deadline: Instant,
    ) -> AdminFuture<'_, SalvageReport> {
        Box::pin(self.salvager.call(node, Lane::Urgent, Salvage { action, confirm_plan }, deadline))
    }

    fn read_diverged(
        &self,
        node: NodeNumber,
        part: DivergedPart,
        deadline: Instant,
    ) -> AdminFuture<'_, Bytes> {
        Box::pin(self.salvager.call(node, Lane::Bulk, ReadDiverged(part), deadline))
    }

    fn start_backup(&self, deadline: Instant) -> AdminFuture<'_, Vec<PendingSnapshot>> {
        Box::pin(backup::start_backup(&self.client, deadline))
    }

    fn wait_for_snapshot(
        &self,
        cut: PendingSnapshot,
        deadline: Instant,
    ) -> AdminFuture<'_, BackupSnapshot> {
        Box::pin(backup::wait_for_snapshot(&self.client, cut, deadline))
    }

    fn read_snapshot_chunk(
        &self,
        snapshot: BackupSnapshot,
        offset: u64,
        deadline: Instant,
    ) -> AdminFuture<'_, Bytes> {
        Box::pin(backup::read_snapshot_chunk(&self.client, snapshot, offset, deadline))
    }

    fn read_blob_chunk(&self, chunk: BlobChunkRef, deadline: Instant) -> AdminFuture<'_, Bytes> {
        Box::pin(backup::read_blob_chunk(&self.client, &self.blobs, chunk, deadline))
    }
}
