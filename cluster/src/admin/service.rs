//! The node's [`ClusterAdmin`]: asks all nodes and composes what they tell.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use heliograph_contracts::admin::{
    AdminCommand, AdminError, AdminOutcome, BlobPiece, ClockAction, ClusterAdmin, ClusterStatus,
    GroupCopy, GroupCut, GroupStatus, MessageNumber, NodeNumber, Resolution, SalvageAction,
    SalvageReport, Stuck,
};
use heliograph_transport::{BoxFuture, Lane, NodeId};
use tokio::time::Instant;

use super::{
    LEADER_PAUSE,
    ask::ask,
    blob_loss,
    change::change,
    clock,
    compose::{Heard, Known, compose},
    copy, rebalance,
    report::report,
    stuck,
    wire::{self, AdminAnswer, AdminRequest, NodeReport},
};
use crate::{context::Context, delivery::Delivery, integrity, model::ShardId, topology::Topology};

/// How long a node may take to tell how it does. A busy one answers in milliseconds; one that
/// takes longer is shown as not answering.
pub(super) const REPORT_DEADLINE: Duration = Duration::from_secs(2);
/// How long status waits for a group's next leader. Each drain and each node that comes back has leaderships handed
/// over, in milliseconds: that is no outage.
const HAND_OVER: Duration = Duration::from_secs(1);
/// The time that a peer has to compose the status: one handover and one round of reports.
const PEER_STATUS_TIMEOUT: Duration = HAND_OVER.saturating_add(REPORT_DEADLINE);

/// The node's [`ClusterAdmin`].
pub(crate) struct Admin {
    context: Arc<Context>,
    delivery: Arc<Delivery>,
}

impl Admin {
    pub(crate) fn new(context: &Arc<Context>, delivery: &Arc<Delivery>) -> Self {
        Self { context: Arc::clone(context), delivery: Arc::clone(delivery) }
    }

    /// Fetches the status from a peer if this node's disk does not work. Such a node applies no
    /// metadata changes, so its own status would never show a drain or a move completing.
    async fn status_from_peer(&self, deadline: Instant) -> Option<ClusterStatus> {
        let context = &self.context;
        if context.fitness.disk_works() {
            return None;
        }
        let mut peers = context.peers().into_iter().map(|(node, _)| node);
        let peer = peers.find(|node| context.detector.lock().is_live(*node))?;
        let deadline = deadline.min(Instant::now() + PEER_STATUS_TIMEOUT);
        match ask(context, peer, Lane::Urgent, &AdminRequest::Status, deadline).await? {
            AdminAnswer::Status(status) => {
                Some(ClusterStatus { answered_by: context.local().0, ..*status })
            }
            _ => None,
        }
    }

    async fn compose_status(&self, deadline: Instant) -> Result<ClusterStatus, AdminError> {
        let context = &self.context;
        let until = deadline.min(Instant::now() + HAND_OVER);
        loop {
            let topology = context.topology().ok_or(AdminError::NotFormed)?;
            let status = compose(&Known {
                cluster_id: context.config.cluster_id,
                asked: context.local(),
                topology: &topology,
                replicas: context.replicas(&topology),
                heard: hear_all(context, &topology, deadline).await,
            });
            if !status.groups.iter().any(is_between_leaders)
                || Instant::now() + LEADER_PAUSE >= until
            {
                return Ok(status);
            }
            tokio::time::sleep(LEADER_PAUSE).await;
        }
    }
}

/// Whether it has no leader, and voters enough to have one in a moment.
fn is_between_leaders(group: &GroupStatus) -> bool {
    group.leader.is_none() && group.live.len() > group.held.len() / 2
}

impl ClusterAdmin for Admin {
    fn status(&self, deadline: Instant) -> BoxFuture<'_, Result<ClusterStatus, AdminError>> {
        Box::pin(async move {
            match self.status_from_peer(deadline).await {
                Some(status) => Ok(status),
                None => self.compose_status(deadline).await,
            }
        })
    }

    fn change(
        &self,
        command: AdminCommand,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<AdminOutcome, AdminError>> {
        Box::pin(change(&self.context, command, deadline))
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

    fn stuck(&self, deadline: Instant) -> BoxFuture<'_, Result<Stuck, AdminError>> {
        Box::pin(stuck::stuck(&self.context, deadline))
    }

    fn resolve(
        &self,
        message: Option<MessageNumber>,
        how: Resolution,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<u64, AdminError>> {
        Box::pin(stuck::resolve(&self.context, message, how, deadline))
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
        Box::pin(integrity::salvage(&self.context, &self.delivery, node, action, deadline))
    }

    fn cut(&self, deadline: Instant) -> BoxFuture<'_, Result<Vec<GroupCut>, AdminError>> {
        Box::pin(copy::cut(&self.context, deadline))
    }

    fn copy(
        &self,
        cut: GroupCut,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<GroupCopy, AdminError>> {
        Box::pin(copy::copy(&self.context, cut, deadline))
    }

    fn piece(
        &self,
        copy: GroupCopy,
        offset: u64,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Bytes, AdminError>> {
        Box::pin(copy::piece(&self.context, copy, offset, deadline))
    }

    fn blob(
        &self,
        piece: BlobPiece,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Bytes, AdminError>> {
        Box::pin(copy::blob(&self.context, piece, deadline))
    }
}

/// Asks all members at once how they do.
pub(super) async fn hear_all(
    context: &Arc<Context>,
    topology: &Topology,
    deadline: Instant,
) -> BTreeMap<NodeId, Heard> {
    let deadline = deadline.min(Instant::now() + REPORT_DEADLINE);
    let asked = topology.members.iter().map(|member| async move {
        let report = reported(context, member.id, deadline).await;
        let silence = context.detector.lock().silence(member.id, Instant::now());
        (member.id, Heard { report, silence })
    });
    join_all(asked).await.into_iter().collect()
}

/// What `node` tells of itself; none when it does not answer in time.
pub(super) async fn reported(
    context: &Arc<Context>,
    node: NodeId,
    deadline: Instant,
) -> Option<NodeReport> {
    match ask(context, node, Lane::Urgent, &AdminRequest::Report, deadline).await? {
        AdminAnswer::Report(report) => Some(report),
        _ => None,
    }
}

/// Answers a peer; none for what this build does not know.
pub(crate) async fn answer(
    context: Arc<Context>,
    delivery: Arc<Delivery>,
    body: Bytes,
    deadline: Instant,
) -> Option<Bytes> {
    let answer = match wire::decode(&body)? {
        AdminRequest::Status => {
            let status = Admin { context, delivery }.compose_status(deadline).await;
            AdminAnswer::Status(status.ok()?.into())
        }
        request => serve(&context, request, deadline).await?,
    };
    // Peers read answers without an envelope.
    Some(wire::encode(&answer).slice(1..))
}

/// What this node answers, to a peer or to itself; none where it is not known what came of it.
pub(super) async fn serve(
    context: &Arc<Context>,
    request: AdminRequest,
    deadline: Instant,
) -> Option<AdminAnswer> {
    Some(match request {
        AdminRequest::Report => AdminAnswer::Report(report(context).await),
        // Only peers send this request, and `answer` handles it.
        AdminRequest::Status => return None,
        AdminRequest::Rebalance => rebalance::rebalance_here(context),
        AdminRequest::Rest { group } => copy::rest_here(context, group).await,
        AdminRequest::Hold { group } => copy::hold_here(context, group, deadline).await,
        AdminRequest::Freeze { group } => copy::freeze_here(context, group, deadline).await?,
        AdminRequest::Release { group } => copy::release_here(context, group, deadline).await,
        AdminRequest::Copy { cut } => copy::copy_here(context, &cut, deadline).await?,
        AdminRequest::Piece { copy, offset } => copy::piece_here(context, &copy, offset).await,
        AdminRequest::AcceptBlobLoss { shard } => {
            blob_loss::accept_here(context, ShardId(shard), deadline).await?
        }
        AdminRequest::AdjustClock { shard, action } => {
            clock::adjust_here(context, shard, action, deadline).await?
        }
        AdminRequest::Stuck => stuck::stuck_here(context),
        AdminRequest::Resolve { shard, number, how } => {
            stuck::resolve_here(context, shard, number, how, deadline).await?
        }
    })
}
