//! Handles the admin requests that concern this node or a group that it leads.

use std::sync::Arc;

use heliograph_cluster_api::admin::{ClockAction, DeadLetter, DeadLetterAction};
use heliograph_storage::{BlobId, Error as StorageError, RowsRead};
use tokio::time::{Instant, timeout_at};

use super::{
    controller_handle::ControllerHandle,
    node_report::NodeReporter,
    snapshots::BackupSnapshots,
    wire::{AdminRequest, AdminResponse, NodePendingIssues},
};
use crate::{
    blobs::BlobRepairer,
    machine::{
        ClockCommand, Command, CommandOutcome, EntityCommand, EntityOutcome, entities::queries,
    },
    membership::Membership,
    metadata::group_ids::{METADATA_GROUP, group_of},
    model::ShardId,
    process::Process,
    replicas::Replicas,
    shard::{handle::ShardHandle, time::WallClocks},
};

/// Maximum number of lost blobs per shard that one plan covers. Their list takes about 300 KB. The
/// next plan covers any further blobs.
const MAX_LOST_BLOBS_LISTED: usize = 16_384;

/// Maximum number of dead-lettered messages that one node lists in its report of pending issues
/// (about 300 KB). The report only counts any further messages.
const MAX_REPORTED_MESSAGES: usize = 1_000;

/// Maximum number of dead letters resolved by one command. Applying a full batch takes each replica
/// a few milliseconds.
const MAX_RESOLVE_BATCH_SIZE: usize = 256;

/// Carries out admin requests on this node.
pub(crate) struct AdminHandler {
    process: Arc<Process>,
    membership: Arc<Membership>,
    replicas: Arc<Replicas>,
    reporter: Arc<NodeReporter>,
    snapshots: Arc<BackupSnapshots>,
    repairer: Arc<BlobRepairer>,
    controller: Arc<ControllerHandle>,
}

impl AdminHandler {
    pub(crate) fn new(
        process: &Arc<Process>,
        membership: &Arc<Membership>,
        replicas: &Arc<Replicas>,
        reporter: &Arc<NodeReporter>,
        snapshots: &Arc<BackupSnapshots>,
        repairer: &Arc<BlobRepairer>,
        controller: &Arc<ControllerHandle>,
    ) -> Arc<Self> {
        Arc::new(Self {
            process: Arc::clone(process),
            membership: Arc::clone(membership),
            replicas: Arc::clone(replicas),
            reporter: Arc::clone(reporter),
            snapshots: Arc::clone(snapshots),
            repairer: Arc::clone(repairer),
            controller: Arc::clone(controller),
        })
    }

    /// Handles an admin request from a peer or from this node. Returns `None` if it is unknown
    /// whether the request took effect.
    pub(super) async fn handle_request(
        &self,
        request: AdminRequest,
        deadline: Instant,
    ) -> Option<AdminResponse> {
        Some(match request {
            AdminRequest::Report => {
                AdminResponse::Report(self.reporter.build_node_report().await.into())
            }
            // A `Status` request never reaches this function. Only peers send it, and
            // `AdminService::handle_rpc` responds to it directly.
            AdminRequest::Status => return None,
            AdminRequest::ShardCount => self.shard_count(),
            AdminRequest::Rebalance => self.rebalance(),
            AdminRequest::WaitUntilIdle { group } => self.snapshots.wait_until_idle(group).await,
            AdminRequest::PauseOutbox { group } => {
                self.snapshots.pause_outbox(group, deadline).await
            }
            AdminRequest::Freeze { group } => self.snapshots.freeze(group, deadline).await?,
            AdminRequest::ResumeOutbox { group } => {
                self.snapshots.resume_outbox(group, deadline).await
            }
            AdminRequest::WaitForSnapshot { cut } => {
                self.snapshots.wait_for_snapshot(&cut, deadline).await?
            }
            AdminRequest::ReadChunk { snapshot, offset } => {
                self.snapshots.read_snapshot_chunk(&snapshot, offset).await
            }
            AdminRequest::ListLostBlobs { shard } => {
                timeout_at(deadline, self.list_lost_blobs(ShardId(shard))).await.ok()??
            }
            AdminRequest::AcceptBlobLoss { shard, blobs } => {
                self.accept_blob_loss(ShardId(shard), &blobs, deadline).await?
            }
            AdminRequest::AdjustClock { shard, action } => {
                self.adjust_clock(shard, action, deadline).await?
            }
            AdminRequest::ListPendingIssues => self.pending_issues(),
            AdminRequest::Resolve { shard, number, action } => {
                self.resolve_dead_letters(shard, number, action, deadline).await?
            }
        })
    }

    /// Returns the number of shards if this node leads the metadata group.
    fn shard_count(&self) -> AdminResponse {
        let term = self.replicas.group(METADATA_GROUP).and_then(|meta| meta.leased_term());
        let Some(topology) = term.and(self.membership.topology()) else {
            return AdminResponse::NotLeader;
        };
        let is_stable = topology.splitting().is_none_or(|split| !split.is_committed);
        AdminResponse::ShardCount(is_stable.then_some(topology.shard_count()))
    }

    /// Starts a rebalance if this node leads the metadata group.
    fn rebalance(&self) -> AdminResponse {
        match self.replicas.group(METADATA_GROUP).and_then(|meta| meta.leased_term()) {
            Some(_) => {
                self.controller.rebalance();
                AdminResponse::Started
            }
            None => AdminResponse::NotLeader,
        }
    }

    /// Lists the blobs that are missing from every replica of a shard that this node leads.
    async fn list_lost_blobs(&self, shard: ShardId) -> Option<AdminResponse> {
        let group = self.replicas.group(group_of(shard)).filter(|it| it.leased_term().is_some());
        let Some(group) = group else { return Some(AdminResponse::NotLeader) };
        self.repairer.list_lost(&group, MAX_LOST_BLOBS_LISTED).await.map(AdminResponse::LostBlobs)
    }

    /// Marks those of `blobs` that are still missing from every replica as permanently lost. This
    /// node must lead the shard.
    async fn accept_blob_loss(
        &self,
        shard: ShardId,
        blobs: &[BlobId],
        deadline: Instant,
    ) -> Option<AdminResponse> {
        let handle = self.replicas.shards.get(shard).filter(|shard| shard.fence().is_some());
        let Some((handle, group)) = handle.zip(self.replicas.group(group_of(shard))) else {
            return Some(AdminResponse::NotLeader);
        };
        let lost = timeout_at(deadline, self.repairer.confirm_lost(&group, blobs)).await;
        let count = match lost.ok().flatten() {
            None => None,
            Some(lost) if lost.is_empty() => Some(0),
            Some(lost) => match handle.propose(Command::WriteOffBlobs(lost), deadline).await {
                Ok(CommandOutcome::BlobsWrittenOff(count)) => Some(count.into()),
                _ => return None,
            },
        };
        Some(AdminResponse::BlobLossAccepted(count))
    }

    /// Proposes a command that confirms or resets the date of a shard that this node leads. Returns
    /// `None` if it is unknown whether the command was applied.
    async fn adjust_clock(
        &self,
        shard: u16,
        action: ClockAction,
        deadline: Instant,
    ) -> Option<AdminResponse> {
        let shard =
            self.replicas.shards.get(ShardId(shard)).filter(|shard| shard.fence().is_some());
        let Some(shard) = shard else { return Some(AdminResponse::NotLeader) };
        let Some(wall_ms) = WallClocks::read(&self.process, &self.membership).majority_ms() else {
            return Some(AdminResponse::ClocksDisagree);
        };
        let command =
            Command::Clock(ClockCommand { wall_ms, action: Some(action), downtime: None });
        match shard.propose(command, deadline).await {
            Ok(CommandOutcome::ClockAdjusted(is_adjusted)) => {
                Some(AdminResponse::ClockAdjusted(is_adjusted))
            }
            _ => None,
        }
    }

    /// Reports the dead letters of the shards that this node leads, and whether its disk is low on
    /// space.
    fn pending_issues(&self) -> AdminResponse {
        let is_low_on_space = self.reporter.is_low_on_space();
        let mut report = NodePendingIssues { is_low_on_space, ..NodePendingIssues::default() };
        for shard in self.replicas.shards.all().iter().filter(|shard| shard.fence().is_some()) {
            match read_dead_letters(shard, MAX_REPORTED_MESSAGES - report.dead_letters.len()) {
                Ok((messages, total)) => {
                    report.omitted += total.saturating_sub(messages.len() as u64);
                    report.dead_letters.extend(messages);
                    report.shards.push(shard.id().0);
                }
                Err(error) => {
                    tracing::error!(shard = shard.id().0, %error, "failed to read dead letters");
                }
            }
        }
        AdminResponse::PendingIssues(report)
    }

    /// Applies `action` to one or all dead letters of a shard that this node leads.
    async fn resolve_dead_letters(
        &self,
        shard: u16,
        number: Option<u64>,
        action: DeadLetterAction,
        deadline: Instant,
    ) -> Option<AdminResponse> {
        let shard =
            self.replicas.shards.get(ShardId(shard)).filter(|shard| shard.fence().is_some());
        let Some(shard) = shard else { return Some(AdminResponse::NotLeader) };
        let (mut count, mut next) = (0, 0);
        loop {
            let seqs: Vec<u64> = match number {
                Some(number) => vec![number],
                None => {
                    let page = |rows: &dyn RowsRead| {
                        queries::list_dead_letters(rows, shard.id(), next, MAX_RESOLVE_BATCH_SIZE)
                    };
                    shard.read(page).ok()?.iter().map(|message| message.id.number).collect()
                }
            };
            let Some(last) = seqs.last().copied() else { break };
            let command = EntityCommand::ResolveDeadLetters { seqs, resolution: action };
            let outcome =
                shard.propose(Command::Entities(Box::new(command)), deadline).await.ok()?;
            if let CommandOutcome::Entities(EntityOutcome::Resolved { count: resolved }) = outcome {
                count += u64::from(resolved);
            }
            // Continue after the last dead letter of this batch, so that a retried message that
            // fails again is not retried a second time.
            next = last.saturating_add(1);
            if number.is_some() {
                break;
            }
        }
        Some(AdminResponse::Resolved(count))
    }
}

/// Returns a shard's first `limit` dead letters and the total number of its dead letters.
fn read_dead_letters(
    shard: &ShardHandle,
    limit: usize,
) -> Result<(Vec<DeadLetter>, u64), StorageError> {
    let calendar = shard.calendar();
    shard.read(|rows| {
        let total = queries::counts(rows)?.dead_letters.iter().sum();
        let mut messages = queries::list_dead_letters(rows, shard.id(), 0, limit)?;
        for message in &mut messages {
            message.since_ms = calendar.to_date_ms(message.since_ms);
        }
        Ok((messages, total))
    })
}
