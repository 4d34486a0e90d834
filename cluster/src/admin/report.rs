//! What this node tells of itself.

use std::time::Duration;

use heliograph_transport::NodeId;
use openraft::async_runtime::WatchReceiver as _;
use tokio::time::Instant;

use super::wire::{GroupReport, NodeReport};
use crate::{context::Context, disk_watchdog, health_monitor, raft::RaftGroup};

/// A peer is reported as silent after six missed heartbeats.
const SILENCE_MAX: Duration = Duration::from_secs(3);

/// What a node without space says of itself. Its clients are served through it: load balancers
/// (`/readyz`) are told nothing of it, operators are.
const SHORT: &str = "short of disk space: it takes no new messages and leads nothing";

/// Looks at this node.
pub(crate) async fn report(context: &Context) -> NodeReport {
    let host = &context.config.host;
    let version = host.version().to_owned();
    let certificates = host.certificates();
    let (disk, sync_pending) = futures_util::future::join(
        disk_watchdog::disk_use(context),
        disk_watchdog::is_sync_pending(context),
    )
    .await;
    health_monitor::clear_stale_alarm(context);
    let groups = context.all_groups().iter().map(|group| group_report(group)).collect();
    let lacks = context.fitness.is_short().then_some(SHORT);
    let not_ready = context.not_ready_reason().or(lacks).map(str::to_owned);
    let progress = context.controller.progress();
    let damaged = context.damaged.lock().keys().map(|group| group.0).collect();
    let (boot, features) = (context.boot, context.config.features);
    NodeReport {
        version,
        boot,
        not_ready,
        disk,
        features,
        certificates,
        groups,
        progress,
        damaged,
        alarms: context.alarms.list(context.local().0),
        disk_failed: !context.storage_is_sound(),
        sync_pending,
        silent_peers: silent_peers(context),
    }
}

fn silent_peers(context: &Context) -> Vec<NodeId> {
    let Some(topology) = context.topology() else { return Vec::new() };
    let (detector, now) = (context.detector.lock(), Instant::now());
    let is_silent = |node: &NodeId| {
        *node != context.local()
            && detector.silence(*node, now).is_none_or(|silence| silence > SILENCE_MAX)
    };
    topology.members.iter().map(|member| member.id).filter(is_silent).collect()
}

fn group_report(group: &RaftGroup) -> GroupReport {
    let leadership = group.leads();
    let acts = group.acting_term().is_some();
    let is_catching_up = !group.has_caught_up();
    let metrics = group.raft.data_metrics();
    let metrics = metrics.borrow_watched();
    let voters: Vec<u64> = group.raft.voter_ids().collect();
    let replication = metrics.replication.iter().flatten();
    let (voters, learners) = replication
        .map(|(id, matching)| (*id, matching.as_ref().map(|log_id| log_id.index)))
        .partition(|(id, _)| voters.contains(id));
    GroupReport {
        group: group.id.0,
        term: leadership.term,
        leader: leadership.leader.filter(|leader| *leader != NodeId(0)),
        acts,
        committed: metrics.local_committed.as_ref().map(|log_id| log_id.index),
        last: metrics.last_log.as_ref().map(|log_id| log_id.index),
        learners,
        voters,
        is_catching_up,
    }
}
