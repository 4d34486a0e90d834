//! Builds this node's report for the cluster status.

use std::time::Duration;

use heliograph_transport::NodeId;
use openraft::async_runtime::WatchReceiver as _;
use tokio::time::Instant;

use super::wire::{GroupReport, NodeReport};
use crate::{
    coordination::disk_watchdog, node::context::Context, raft::RaftGroup, readiness::monitor,
};

/// A peer is reported as silent after six missed heartbeats.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(3);

/// The reason shown in the cluster status for a node that is low on disk space. The node still
/// serves clients, so `/readyz` does not report this condition to load balancers.
const LOW_DISK_REASON: &str =
    "low on disk space: the node accepts no new messages and leads no groups";

/// Collects the state of this node and its replicas into a report.
pub(crate) async fn build_node_report(context: &Context) -> NodeReport {
    let host = &context.config.host;
    let version = host.version().to_owned();
    let certificates = host.certificates();
    let (disk, sync_pending) = futures_util::future::join(
        disk_watchdog::disk_usage(context),
        disk_watchdog::is_sync_pending(context),
    )
    .await;
    monitor::clear_stale_alarm(context);
    let groups = context.all_groups().iter().map(|group| group_report(group)).collect();
    let low_disk = context.disk_health.is_low_on_space().then_some(LOW_DISK_REASON);
    let not_ready_reason = context.not_ready_reason().or(low_disk).map(str::to_owned);
    let progress = context.controller.progress();
    let corrupt_groups = context.corrupt_replicas.lock().keys().map(|group| group.0).collect();
    let (boot_id, features) = (context.boot_id, context.config.features);
    NodeReport {
        version,
        boot_id,
        not_ready_reason,
        disk,
        features,
        certificates,
        groups,
        progress,
        corrupt_groups,
        alarms: context.alarms.list(context.local_id().0),
        disk_failed: !context.is_storage_healthy(),
        sync_pending,
        silent_peers: silent_peers(context),
    }
}

fn silent_peers(context: &Context) -> Vec<NodeId> {
    let Some(topology) = context.topology() else { return Vec::new() };
    let (detector, now) = (context.detector.lock(), Instant::now());
    let is_silent = |node: &NodeId| {
        *node != context.local_id()
            && detector.silent_for(*node, now).is_none_or(|silence| silence > SILENCE_TIMEOUT)
    };
    topology.members.iter().map(|member| member.id).filter(is_silent).collect()
}

fn group_report(group: &RaftGroup) -> GroupReport {
    let leadership = group.current_leadership();
    let is_active_leader = group.leased_term().is_some();
    let is_catching_up = !group.has_caught_up();
    let metrics = group.raft.data_metrics();
    let metrics = metrics.borrow_watched();
    let voters: Vec<u64> = group.raft.voter_ids().collect();
    let replication = metrics.replication.iter().flatten();
    let (voters, learners) = replication
        .map(|(id, matched)| (*id, matched.as_ref().map(|log_id| log_id.index)))
        .partition(|(id, _)| voters.contains(id));
    GroupReport {
        group: group.id.0,
        term: leadership.term,
        leader: leadership.leader.filter(|leader| *leader != NodeId(0)),
        is_active_leader,
        commit_index: metrics.local_committed.as_ref().map(|log_id| log_id.index),
        last_log_index: metrics.last_log.as_ref().map(|log_id| log_id.index),
        learners,
        voters,
        is_catching_up,
    }
}
