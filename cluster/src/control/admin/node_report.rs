//! Builds this node's report for the cluster status.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use heliograph_transport::NodeId;
use openraft::async_runtime::WatchReceiver as _;
use tokio::time::Instant;

use super::{
    controller_handle::ControllerHandle,
    report::{GroupReport, NodeReport, median},
};
use crate::{
    control::coordination::disk_watchdog,
    health::NodeHealth,
    process::Process,
    replication::{
        membership::Membership,
        raft::{RaftGroup, node_of},
        readiness::{Readiness, monitor},
        replicas::Replicas,
    },
};

/// A peer is reported as silent after six missed heartbeats.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(3);

/// The reason shown in the cluster status for a node that is low on disk space. The node still
/// serves clients, so `/readyz` does not report this condition to load balancers.
const LOW_DISK_REASON: &str =
    "low on disk space: the node accepts no new messages and leads no groups";

/// One node's report and heartbeat state, as seen by the node that builds the status.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeObservation {
    /// The node's report, or `None` if the node did not respond.
    pub(crate) report: Option<NodeReport>,
    /// Time since the node's last heartbeat, or `None` if no heartbeat was ever received.
    pub(crate) silence: Option<Duration>,
}

component! {
    /// Builds the reports of this node.
    pub(crate) struct NodeReporter {
        process: Arc<Process>,
        membership: Arc<Membership>,
        replicas: Arc<Replicas>,
        pub(super) health: Arc<NodeHealth>,
        readiness: Arc<Readiness>,
        controller: Arc<ControllerHandle>,
    }
}

impl NodeReporter {
    /// Collects the state of this node and its replicas into a report.
    pub(crate) async fn build_node_report(&self) -> NodeReport {
        let host = &self.process.config.host;
        let version = host.version().to_owned();
        let certificates = host.certificates();
        let (disk, sync_pending) = futures_util::future::join(
            disk_watchdog::disk_usage(&self.process, &self.health),
            disk_watchdog::is_sync_pending(&self.replicas, &self.health),
        )
        .await;
        monitor::clear_stale_alarm(&self.membership, &self.health);
        let groups = self.replicas.all_groups();
        let groups = groups.iter().map(|group| group_report(group, &self.replicas)).collect();
        let low_disk = self.health.disk.is_low_on_space().then_some(LOW_DISK_REASON);
        let not_ready_reason = self.readiness.not_ready_reason().or(low_disk).map(str::to_owned);
        let progress = *self.controller.progress.lock();
        let zone_waits = self.controller.zone_waits.lock().clone();
        let corrupt_groups = self.replicas.corrupt.lock().keys().map(|group| group.0).collect();
        let (boot_id, features) = (self.process.boot_id, self.process.config.features);
        NodeReport {
            version,
            boot_id,
            not_ready_reason,
            disk,
            features,
            certificates,
            traffic: Some(self.process.traffic.report()),
            groups,
            progress,
            zone_waits,
            corrupt_groups,
            alarms: self.health.alarms.list(self.membership.local_id().0),
            disk_failed: !self.replicas.is_storage_healthy(),
            sync_pending,
            silent_peers: self.peers_silent_for(SILENCE_TIMEOUT, Duration::MAX),
            lost_peers: self.peers_silent_for(
                self.process.config.replace_after,
                self.process.started_at.elapsed(),
            ),
            round_trips_us: self.zone_round_trips_us(),
        }
    }

    /// Returns the median round-trip time to each other zone, in microseconds. Silent peers are left
    /// out, because a connection keeps its last measurement until it times out.
    pub(super) fn zone_round_trips_us(&self) -> BTreeMap<String, u64> {
        let Some(topology) = self.membership.topology() else { return BTreeMap::new() };
        let local = topology.member(self.membership.local_id());
        let Some(local) = local.filter(|it| !it.zone.is_empty()) else { return BTreeMap::new() };
        let silent = self.peers_silent_for(SILENCE_TIMEOUT, Duration::MAX);
        let mut times = BTreeMap::<_, Vec<_>>::new();
        for peer in &topology.members {
            if !peer.zone.is_empty()
                && peer.zone != local.zone
                && !silent.contains(&peer.id)
                && let Some(time) = self.membership.network.round_trip_time(peer.id)
            {
                let micros = u64::try_from(time.smoothed.as_micros()).unwrap_or(u64::MAX);
                times.entry(&peer.zone).or_default().push(micros);
            }
        }
        times.into_iter().filter_map(|(zone, times)| Some((zone.clone(), median(times)?))).collect()
    }

    /// Returns the members that have sent no heartbeat for longer than `timeout`. A member that has
    /// never sent one counts as silent for `default`.
    fn peers_silent_for(&self, timeout: Duration, default: Duration) -> Vec<NodeId> {
        let Some(topology) = self.membership.topology() else { return Vec::new() };
        let (detector, now) = (self.membership.detector.lock(), Instant::now());
        let is_silent = |node: &NodeId| {
            *node != self.membership.local_id()
                && detector.silent_for(*node, now).unwrap_or(default) > timeout
        };
        topology.members.iter().map(|member| member.id).filter(is_silent).collect()
    }
}

fn group_report(group: &RaftGroup, replicas: &Replicas) -> GroupReport {
    let leadership = group.current_leadership();
    let is_active_leader = group.leased_term().is_some();
    let is_catching_up = !group.has_applied_backlog();
    let backlog = is_active_leader.then(|| replicas.backlog(group)).flatten();
    let (voter_sets, lagging) = (voter_sets(group), group.lagging_voters());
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
        lagging,
        backlog,
        voter_sets,
    }
}

/// Returns the sets of voters that a new leader of the group may need. Until a membership is
/// committed, other replicas may still use the previous membership.
fn voter_sets(group: &RaftGroup) -> Vec<Vec<NodeId>> {
    let metrics = group.raft.server_metrics();
    let metrics = metrics.borrow_watched();
    let memberships = [&metrics.committed_membership_config, &metrics.membership_config];
    let sets = memberships.into_iter().flat_map(|it| it.membership().get_joint_config());
    let mut sets: Vec<Vec<_>> =
        sets.map(|set| set.iter().copied().map(node_of).collect()).collect();
    sets.retain(|set| !set.is_empty());
    sets.dedup();
    sets
}
