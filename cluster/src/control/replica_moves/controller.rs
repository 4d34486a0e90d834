//! The placement controller, which decides where replicas should be.
//!
//! The controller runs on every node but acts only while that node holds the metadata leader's
//! lease. It writes the decisions of the `placement` planner as targets to the metadata group. Each
//! group's leader then moves its replicas to the target.
//!
//! Each write carries the placement version that it was planned for. If two nodes both act as
//! leader, one of the writes is rejected.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use heliograph_cluster_api::admin::RebalanceProgress;
use heliograph_storage::GroupId;
use heliograph_transport::NodeId;
use tokio::time::{Instant, sleep, timeout};

use super::desired_state::{self, Decommissioner};
use crate::{
    control::admin::{ControllerHandle, VoterChange, VoterCheck},
    metadata::{
        MetadataCommand, MetadataOutcome,
        group_ids::{METADATA_GROUP, group_of},
        topology::Topology,
    },
    placement::{
        self, ClusterView, NodeLiveness, PlacementStatus, PlacementStep, PlannerLimits, ZoneOutages,
    },
    process::Process,
    replication::{
        membership::Membership,
        raft::{EntryResponse, RaftGroup},
        replicas::Replicas,
    },
    runtime::spawn_blocking,
    telemetry::metrics,
};

/// Interval at which the placement controller plans replica moves, while no move is in progress.
const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the placement controller plans replica moves while other moves are in
/// progress. It is the longest pause between two moves. Planning for 4,096 groups takes about 20
/// ms.
const MOVING_TICK_INTERVAL: Duration = Duration::from_millis(200);
/// Time for which no node may change its status before replicas are moved to balance the load.
/// Several restarts or joins in a row then cause only one round of balancing.
const STABILIZATION_DELAY: Duration = Duration::from_secs(10);
/// Timeout for committing a group's new list of replica nodes to the metadata group. After a
/// timeout, the controller plans again on its next run.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

component! {
    /// The task that decides which nodes should hold each group's replicas.
    pub(crate) struct Controller {
        process: Arc<Process>,
        membership: Arc<Membership>,
        replicas: Arc<Replicas>,
        controller: Arc<ControllerHandle>,
        voter_check: Arc<VoterCheck>,
    } state {
        /// Start time of the controller. Nodes that never sent a heartbeat count as silent since
        /// then.
        started_at: Instant = Instant::now(),
        zone_outages: ZoneOutages =
            ZoneOutages::new(process.config.replace_after, process.config.replace_zone_after),
        leader_state: Option<LeaderState>,
    }
}

/// The state that the placement controller keeps only while this node leads the metadata group.
struct LeaderState {
    term: u64,
    /// The status of each node for replica placement, and whether the node is live. `stable_since`
    /// is the time at which this list last changed.
    node_statuses: Vec<(NodeId, PlacementStatus, bool)>,
    stable_since: Instant,
    /// The groups whose replicas were moving between nodes when the controller last ran.
    moving: BTreeSet<GroupId>,
    completed: u32,
    /// Whether an operator has requested that replicas are rebalanced across the nodes immediately.
    rebalance_requested: bool,
    /// Lets the controller skip planning while nothing has changed. Set when the planner finds no
    /// replica to move. Holds the topology version at that time, and whether moves for load
    /// balancing were allowed.
    idle_at: Option<(u64, bool)>,
    decommissioner: Decommissioner,
}

impl Controller {
    /// Periodically checks whether any replicas should move. Never returns.
    pub(crate) async fn run(mut self) {
        sleep(TICK_INTERVAL).await;
        loop {
            self.tick().await;
            let is_moving = self.membership.topology().is_some_and(|topology| topology.is_moving());
            sleep(if is_moving { MOVING_TICK_INTERVAL } else { TICK_INTERVAL }).await;
        }
    }

    async fn tick(&mut self) {
        let metadata = self.replicas.group(METADATA_GROUP);
        let term = metadata.as_ref().and_then(|metadata| metadata.leased_term());
        // Followers observe too, so that they know the outages when they become leader.
        let observed = self.membership.topology().map(|it| (self.observe_nodes(&it), it));
        let (Some(metadata), Some(term), Some((liveness, topology))) = (metadata, term, observed)
        else {
            self.leader_state = None;
            *self.controller.progress.lock() = None;
            ::metrics::gauge!(metrics::GROUPS_MOVING).set(0.0);
            ::metrics::gauge!(metrics::NODES_LOST).set(0.0);
            desired_state::publish_metrics(None);
            return;
        };
        desired_state::publish_metrics(Some(&topology));
        let (replace_after, replicas) =
            (self.process.config.replace_after, topology.settings.replicas);
        let is_awaited = |node: NodeId| self.zone_outages.waits().contains_key(&node);
        let view = placement::observe(&topology, &liveness, replace_after, replicas, is_awaited);
        self.check_ended_waits().await;
        let now = Instant::now();
        if self.leader_state.as_ref().is_none_or(|leader_state| leader_state.term != term) {
            tracing::info!(term, "placement controller is now active on this node");
            self.leader_state = Some(LeaderState::new(term, now));
        }
        let Some(leader_state) = &mut self.leader_state else { return };
        leader_state.rebalance_requested |=
            self.controller.is_rebalance_requested.swap(false, Ordering::Relaxed);
        leader_state.update(&view, now);
        let decommissioner = &mut leader_state.decommissioner;
        if decommissioner.run_once(&metadata, &self.voter_check, &topology, &view).await {
            return;
        }
        let limits = leader_state.limits(now);
        if leader_state.idle_at == Some((topology.version, limits.max_balancing > 0)) {
            leader_state.rebalance_requested = false;
            return;
        }
        let awaits_third_node = desired_state::awaits_third_node(&topology, &view);
        let (mut steps, remaining) = plan_steps(view, limits).await;
        let moving = leader_state.moving.len();
        leader_state.idle_at = None;
        if steps.is_empty() && moving == 0 {
            leader_state.idle_at = Some((topology.version, limits.max_balancing > 0));
            leader_state.rebalance_requested &= remaining > 0;
        }
        steps.retain(|step| !(awaits_third_node && desired_state::adds_second_voter(step)));
        let steps = safe_steps(&self.voter_check, &topology, steps).await;
        let started = propose_steps(&self.process, &metadata, term, &topology, steps).await;
        leader_state.publish(&self.controller, started, remaining);
    }

    /// Returns the liveness of all members, and updates the record of zone outages with it.
    fn observe_nodes(&mut self, topology: &Topology) -> BTreeMap<NodeId, NodeLiveness> {
        let now = Instant::now();
        let uptime = now.saturating_duration_since(self.started_at);
        let detector = self.membership.detector.lock();
        let liveness = topology.members.iter().map(|member| {
            let liveness = match member.id == self.membership.local_id() {
                true => NodeLiveness { silent_for: Duration::ZERO, is_live: true },
                false => NodeLiveness {
                    silent_for: detector.silent_for(member.id, now).unwrap_or(uptime),
                    is_live: detector.is_live(member.id)
                        && !self.membership.peer_table.is_low_on_space(member.id),
                },
            };
            (member.id, liveness)
        });
        let liveness = liveness.collect();
        drop(detector);
        self.zone_outages.update(topology, &liveness, uptime);
        self.controller.zone_waits.lock().clone_from(self.zone_outages.waits());
        liveness
    }

    /// Asks the other nodes whether they hear the nodes whose wait for their zone has ended. This
    /// node cannot distinguish a lost zone from a lost link to that zone.
    async fn check_ended_waits(&mut self) {
        let ended = self.zone_outages.waits().iter().filter(|(_, wait)| wait.is_zero());
        let ended = Vec::from_iter(ended.map(|(node, _)| *node));
        if ended.is_empty() {
            return;
        }
        let Some(silent) = self.voter_check.silent_for_all_peers().await else { return };
        let uptime = self.started_at.elapsed();
        for node in ended {
            self.zone_outages.record_peer_check(node, !silent.contains(&node), uptime);
        }
    }
}

impl LeaderState {
    fn new(term: u64, now: Instant) -> Self {
        Self {
            term,
            node_statuses: Vec::new(),
            stable_since: now,
            moving: BTreeSet::new(),
            completed: 0,
            rebalance_requested: false,
            idle_at: None,
            decommissioner: Decommissioner::default(),
        }
    }

    /// Records which nodes have changed their status and which replica moves have completed since
    /// the controller last ran.
    fn update(&mut self, view: &ClusterView, now: Instant) {
        let node_statuses: Vec<_> =
            view.nodes.iter().map(|node| (node.id, node.status, node.is_live)).collect();
        if node_statuses != self.node_statuses {
            let nodes_with = |status| {
                let nodes = view.nodes.iter().filter(move |node| node.status == status);
                nodes.map(|node| node.id.0).collect::<Vec<_>>()
            };
            let (lost, leaving) =
                (nodes_with(PlacementStatus::Lost), nodes_with(PlacementStatus::Leaving));
            let awaited = nodes_with(PlacementStatus::Awaited);
            tracing::info!(
                ?lost,
                ?awaited,
                ?leaving,
                "the status of some nodes changed, replica placement will be checked again"
            );
            ::metrics::gauge!(metrics::NODES_LOST).set((lost.len() + awaited.len()) as f64);
            self.node_statuses = node_statuses;
            self.stable_since = now;
            self.idle_at = None;
        }
        let unsettled = view.groups.iter().filter(|group| !group.is_settled);
        let moving: BTreeSet<GroupId> = unsettled.map(|group| group.group).collect();
        let completed = self.moving.difference(&moving).count();
        self.completed += u32::try_from(completed).unwrap_or(u32::MAX);
        self.moving = moving;
    }

    fn limits(&self, now: Instant) -> PlannerLimits {
        let is_stable = now.saturating_duration_since(self.stable_since) >= STABILIZATION_DELAY;
        match (self.rebalance_requested, is_stable) {
            (true, _) => PlannerLimits::REBALANCE,
            (false, true) => PlannerLimits::BACKGROUND,
            (false, false) => PlannerLimits::REPAIRS_ONLY,
        }
    }

    fn publish(&mut self, handle: &ControllerHandle, started: usize, remaining: usize) {
        let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        let progress = RebalanceProgress {
            in_progress: count(self.moving.len() + started),
            done: self.completed,
            remaining: count(remaining.saturating_sub(started)),
        };
        ::metrics::gauge!(metrics::GROUPS_MOVING).set(f64::from(progress.in_progress));
        if progress.is_idle() {
            self.completed = 0;
        }
        *handle.progress.lock() = Some(progress);
    }
}

/// Plans which replicas to move next. Returns the planned steps, and the total number of moves that
/// remain, including those steps.
async fn plan_steps(view: ClusterView, limits: PlannerLimits) -> (Vec<PlacementStep>, usize) {
    spawn_blocking(move || {
        let steps = placement::plan(&view, limits);
        (steps, placement::count_remaining_moves(&view))
    })
    .await
}

/// Returns the planned replica moves that are safe to start now. A move is unsafe if it would leave
/// its group without a healthy majority. The planner proposes such a move again later.
async fn safe_steps(
    voter_check: &VoterCheck,
    topology: &Topology,
    mut steps: Vec<PlacementStep>,
) -> Vec<PlacementStep> {
    // Moving a shard would cancel its split. The split is canceled anyway if a replica fails.
    if let Some(split) = topology.splitting() {
        steps.retain(|step| ![split.parent, split.child].map(group_of).contains(&step.group));
    }
    let mut changes = Vec::new();
    for step in &steps {
        let placement = topology.placement_of(step.group);
        let placement = placement.expect("the steps were planned for this topology");
        changes.push(VoterChange { group: step.group, placement, next: &step.target });
    }
    let results = voter_check.check(&changes).await;
    steps.into_iter().zip(results).filter_map(|(step, is_safe)| is_safe.then_some(step)).collect()
}

/// Starts the planned replica moves, by proposing each group's new replica nodes to the metadata
/// group. Stops early if this node loses the metadata leader's lease. Returns the number of moves
/// started.
async fn propose_steps(
    process: &Process,
    metadata: &RaftGroup,
    term: u64,
    topology: &Topology,
    steps: Vec<PlacementStep>,
) -> usize {
    let mut started = 0;
    for step in steps {
        let Some(placement) = topology.placement_of(step.group) else { continue };
        if metadata.leased_term() != Some(term) || process.stopping.is_cancelled() {
            break;
        }
        let command = MetadataCommand::SetTarget {
            group: step.group,
            target: step.target.clone(),
            expected_version: placement.version,
        };
        let result = timeout(WRITE_TIMEOUT, metadata.propose(command.encode())).await;
        match result {
            Ok(Ok(EntryResponse::Meta(MetadataOutcome::Done))) => {
                tracing::info!(
                    group = step.group.0,
                    target = ?step.target.iter().map(|node| node.0).collect::<Vec<_>>(),
                    reason = ?step.reason,
                    "placement target changed"
                );
                let reason = step.reason.name();
                ::metrics::counter!(metrics::PLACEMENT_CHANGES_TOTAL, "reason" => reason)
                    .increment(1);
                started += usize::from(step.reason.moves_replicas());
            }
            Ok(Ok(EntryResponse::Meta(MetadataOutcome::VersionConflict(changes)))) => {
                tracing::info!(
                    group = step.group.0,
                    changes,
                    "replica placement changed concurrently, discarding the planned replica move"
                );
                break;
            }
            Ok(Ok(result)) => {
                tracing::warn!(
                    group = step.group.0,
                    ?result,
                    "metadata group rejected placement target"
                );
            }
            // The proposal failed or its outcome is unknown, so stop here. The controller's next
            // run plans again from the current metadata.
            Ok(_) | Err(_) => break,
        }
    }
    started
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::{GroupView, NodeView};

    const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    /// Returns the planner's view of a cluster with two groups. The groups listed in `unsettled`
    /// have a replica move in progress.
    fn view(status: PlacementStatus, unsettled: &[u32]) -> ClusterView {
        let node = |id: NodeId| NodeView { id, zone: String::new(), status, is_live: true };
        let group = |group: u32| GroupView {
            group: GroupId(group),
            desired_replicas: 3,
            weight: 1,
            target: NODES.to_vec(),
            voters: NODES.to_vec(),
            joining: Vec::new(),
            is_settled: !unsettled.contains(&group),
        };
        ClusterView {
            nodes: NODES.map(node).to_vec(),
            groups: (0..2).map(group).collect(),
            ..ClusterView::default()
        }
    }

    #[test]
    fn balancing_waits_for_stable_nodes_unless_requested() {
        let started = Instant::now();
        let mut leader_state = LeaderState::new(1, started);
        leader_state.update(&view(PlacementStatus::Available, &[]), started);
        assert_eq!(leader_state.limits(started).max_balancing, 0);
        let stable_at = started + STABILIZATION_DELAY;
        leader_state.update(&view(PlacementStatus::Available, &[]), stable_at);
        assert_eq!(
            leader_state.limits(stable_at).max_balancing,
            PlannerLimits::BACKGROUND.max_balancing
        );
        leader_state.update(&view(PlacementStatus::Cordoned, &[]), stable_at);
        assert_eq!(leader_state.limits(stable_at).max_balancing, 0);
        leader_state.rebalance_requested = true;
        assert_eq!(
            leader_state.limits(stable_at).max_balancing,
            PlannerLimits::REBALANCE.max_balancing
        );
    }

    #[test]
    fn progress_accumulates_until_cluster_is_idle() {
        let now = Instant::now();
        let handle = ControllerHandle::default();
        let mut leader_state = LeaderState::new(1, now);
        assert_eq!(*handle.progress.lock(), None);
        leader_state.update(&view(PlacementStatus::Available, &[]), now);
        leader_state.publish(&handle, 1, 3);
        let progress = handle.progress.lock().unwrap();
        assert_eq!((progress.in_progress, progress.done, progress.remaining), (1, 0, 2));
        leader_state.update(&view(PlacementStatus::Available, &[1]), now);
        leader_state.publish(&handle, 0, 2);
        leader_state.update(&view(PlacementStatus::Available, &[]), now);
        leader_state.publish(&handle, 0, 2);
        let progress = handle.progress.lock().unwrap();
        assert_eq!((progress.in_progress, progress.done, progress.remaining), (0, 1, 2));
        leader_state.publish(&handle, 0, 0);
        assert!(handle.progress.lock().unwrap().is_idle());
        assert_eq!(leader_state.completed, 0);
    }
}
