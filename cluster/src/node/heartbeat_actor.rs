//! Actor that sends heartbeats, runs the failure detector and starts elections when peers fail.

use std::{collections::BTreeSet, sync::Arc};

use heliograph_storage::GroupId;
use heliograph_transport::{NodeId, PeerEvent};
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::{
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval},
};

use crate::{
    coordination::{drain, election, fail_safe, heartbeat},
    membership::failure_detector::{CHECK_INTERVAL, HEARTBEAT_INTERVAL, LivenessChanges},
    metadata::{MetadataCommand, features, group_ids::METADATA_GROUP},
    metrics,
    node::context::Context,
    raft::node_of,
    rpc::node_wire::Heartbeat,
    shard::handle::Role,
};

/// Number of ticks between leader balancing runs. Balancing is not urgent, and each transfer pauses
/// a group for a few milliseconds.
const LEADER_BALANCE_TICKS: u32 = 10;
/// Number of ticks between free disk space checks (2 s). At 200 MB/s, 400 MB can be written in that
/// time, which the default minimum free space allows for.
const SPACE_CHECK_TICKS: u32 = 4;
/// Messages for the heartbeat actor.
pub(crate) enum HeartbeatMessage {
    /// The heartbeat interval has elapsed.
    Tick,
}

/// Actor that sends node heartbeats. The node actor supervises it.
pub(crate) struct HeartbeatActor;

pub(crate) struct HeartbeatState {
    context: Arc<Context>,
    ticks: u32,
    /// Runs the failure detector in its own task, so that a slow tick cannot delay detection. The
    /// task is aborted when the actor stops.
    _detector_task: JoinSet<()>,
    /// Groups that had no leader at the previous tick.
    leaderless: BTreeSet<GroupId>,
}

impl HeartbeatState {
    /// Campaigns for groups that have been leaderless for two consecutive ticks. Raft alone would
    /// take seconds to repeat an election that failed because of a lost vote.
    fn campaign_for_leaderless_groups(&mut self) {
        let mut leaderless = self.context.all_groups();
        leaderless.retain(|group| group.current_leadership().leader.is_none());
        for group in &leaderless {
            if self.leaderless.contains(&group.id) {
                let campaign =
                    election::campaign_if_leaderless(Arc::clone(&self.context), Arc::clone(group));
                tokio::spawn(campaign);
            }
        }
        self.leaderless = leaderless.iter().map(|group| group.id).collect();
    }
}

impl Actor for HeartbeatActor {
    type Msg = HeartbeatMessage;
    type State = HeartbeatState;
    type Arguments = Arc<Context>;

    async fn pre_start(
        &self,
        myself: ActorRef<HeartbeatMessage>,
        context: Arc<Context>,
    ) -> Result<HeartbeatState, ActorProcessingErr> {
        myself.send_after(HEARTBEAT_INTERVAL, || HeartbeatMessage::Tick);
        let mut detector_task = JoinSet::new();
        detector_task.spawn(run_failure_detector(Arc::clone(&context)));
        Ok(HeartbeatState {
            context,
            ticks: 0,
            _detector_task: detector_task,
            leaderless: BTreeSet::new(),
        })
    }

    async fn handle(
        &self,
        myself: ActorRef<HeartbeatMessage>,
        HeartbeatMessage::Tick: HeartbeatMessage,
        state: &mut HeartbeatState,
    ) -> Result<(), ActorProcessingErr> {
        myself.send_after(HEARTBEAT_INTERVAL, || HeartbeatMessage::Tick);
        fail_safe::check_stores(&state.context);
        if state.ticks.is_multiple_of(SPACE_CHECK_TICKS) {
            fail_safe::check_free_space(&state.context).await;
        }
        if state.context.disk_health.is_low_on_space() {
            drain::transfer_leaderships(&state.context, Instant::now()).await;
        }
        heartbeat::send(&state.context);
        election::retry_transfers(&state.context).await;
        state.campaign_for_leaderless_groups();
        if state.context.is_draining() {
            // A draining node may have won an election since the last tick.
            drain::transfer_leaderships(&state.context, Instant::now()).await;
        }
        state.ticks += 1;
        if state.ticks.is_multiple_of(LEADER_BALANCE_TICKS) {
            election::balance_leaders(&state.context).await;
        }
        enable_initial_features(&state.context).await;
        Ok(())
    }
}

/// Periodically checks for silent peers and handles the resulting liveness changes.
async fn run_failure_detector(context: Arc<Context>) {
    let mut ticker = interval(CHECK_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticker.tick().await;
        let changes = context.detector.lock().tick(Instant::now());
        on_liveness_changes(&context, changes);
    }
}

/// Handles a heartbeat from a peer.
pub(crate) fn on_heartbeat(context: &Arc<Context>, from: NodeId, heartbeat: Heartbeat) {
    let now = Instant::now();
    context.peer_clocks.lock().insert(from, (heartbeat.wall_ms, now));
    if heartbeat.metadata_version > 0 {
        record_metadata_version(context, from, heartbeat.metadata_version);
    }
    for (shard, term) in heartbeat.led_shards {
        context.leaders.update(shard, term, from);
    }
    context.peer_table.on_heartbeat(from, heartbeat.info, now);
    let changes = context.detector.lock().on_heartbeat(from, heartbeat.suspects, now);
    on_liveness_changes(context, changes);
}

/// Records the metadata version that a peer has applied and updates the metadata lag gauge.
fn record_metadata_version(context: &Context, from: NodeId, version: u64) {
    let mut versions = context.peer_metadata_versions.lock();
    versions.insert(from, version);
    let newest = versions.values().copied().max().unwrap_or(0);
    let local = context.topology().map_or(0, |topology| topology.version);
    ::metrics::gauge!(metrics::METADATA_LAG).set(newest.saturating_sub(local) as f64);
}

/// Handles a change in the connection to a peer.
pub(crate) fn on_peer_event(context: &Arc<Context>, event: PeerEvent) {
    match event {
        PeerEvent::Connected(node) => {
            heartbeat::send(context);
            let context = Arc::clone(context);
            tokio::spawn(async move {
                for group in context.all_groups() {
                    let members = group.raft.voter_ids().chain(group.raft.learner_ids());
                    let peer_replicas: Vec<u64> =
                        members.filter(|id| node_of(*id) == node).collect();
                    // Resume replication to the reconnected node without waiting for the backoff.
                    let _ = group.raft.trigger().reset_backoff(peer_replicas).await;
                }
            });
        }
        PeerEvent::Disconnected(node) => {
            tracing::info!(peer = %node, "peer disconnected");
        }
        PeerEvent::TripwireBroken(node) => {
            let changes = context.detector.lock().on_tripwire_broken(node, Instant::now());
            on_liveness_changes(context, changes);
        }
    }
}

/// Announces new suspicions and starts elections for groups whose leader is dead.
fn on_liveness_changes(context: &Arc<Context>, changes: LivenessChanges) {
    if changes.is_empty() {
        return;
    }
    tracing::info!(
        suspected = ?changes.suspected,
        dead = ?changes.dead,
        recovered = ?changes.recovered,
        "peer liveness changed"
    );
    if !changes.suspected.is_empty() {
        ::metrics::counter!(metrics::SUSPICIONS_TOTAL).increment(changes.suspected.len() as u64);
        // Announce the suspicion now instead of in 500 ms, because peers need it to declare the
        // node dead.
        heartbeat::send(context);
    }
    for node in changes.dead {
        for group in context.all_groups() {
            // Include leaderless groups, whose election may have depended on the dead node's vote.
            if group.current_leadership().leader.is_none_or(|leader| leader == node) {
                tokio::spawn(election::replace_leader(Arc::clone(context), group, node));
            }
        }
        let context = Arc::clone(context);
        // Redirect leadership transfers that targeted the dead node.
        tokio::spawn(async move { election::retry_transfers(&context).await });
    }
}

/// Enables the features that all members support, if this node is the metadata leader of a new
/// cluster.
async fn enable_initial_features(context: &Arc<Context>) {
    let (Some(metadata), Some(topology)) = (context.group(METADATA_GROUP), context.topology())
    else {
        return;
    };
    if metadata.current_leadership().role != Role::Leader {
        return;
    }
    let local = context.config.features;
    let features = local
        & features::auto_enabled(&topology, |node| match node == context.local_id() {
            true => local,
            false => context.network.peer_info(node).map_or(0, |info| info.capabilities.features),
        });
    if features == 0 {
        return;
    }
    tracing::info!(features, "enabling features supported by all members");
    let command = MetadataCommand::ActivateFeatures { features };
    if let Err(error) = metadata.propose(command.encode()).await {
        tracing::warn!(%error, "failed to enable features, retrying");
    }
}
