//! Starts and completes the splits of the shards that this node leads.
//!
//! Each decision depends only on the metadata, the shard's state and the replicas' progress, so a
//! new leader can continue an unfinished split.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use heliograph_cluster_api::admin::AlarmKind;
use heliograph_transport::{Lane, NodeId};
use tokio::time::{Instant, sleep, timeout};

use super::{
    forker::{ForkProgress, Forker, GetForkProgress},
    policy::{Advice, ShardSample, ShardWatch},
};
use crate::{
    control::coordination::metadata_client::{MetadataClient, ProposeResult},
    health::NodeHealth,
    machine::Command,
    metadata::{
        MetadataCommand, MetadataOutcome,
        group_ids::group_of,
        shard_map::SplitStep,
        topology::{PendingSplit, Topology},
    },
    model::ShardId,
    placement::down_zones,
    process::Process,
    replication::{
        blobs::BlobServer,
        membership::Membership,
        raft::{RaftGroup, encode_split},
        replicas::Replicas,
    },
    rpc,
};

/// Interval at which the leader checks whether its shards should be split.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the leader continues a split or the cleanup after a split.
const ACTIVE_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout for one proposal or request. The next round tries again.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Time after which a split is canceled if a replica has not prepared its copy. At 10 MiB/s, this
/// is enough to rewrite a shard of the default maximum size three times.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// Time for which a replica may be silent before the preparation of a split is canceled. Preparing
/// a large shard takes minutes, which a busy node or a brief network fault must not waste.
const MAX_REPLICA_SILENCE: Duration = Duration::from_secs(15);
/// Time for which a split waits for the last replicas of the child, once a majority is running. A
/// replica that misses the split gets the child's data over the network.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(5);
/// Time from the child's election to the end of the split. Within two heartbeats, all nodes learn
/// the child's leader. Until then, they must not report a shard without a leader.
const ANNOUNCE_DELAY: Duration = Duration::from_secs(1);
/// Time for which this node starts no automatic split after it has canceled a split.
const CANCEL_BACKOFF: Duration = Duration::from_secs(30);
/// Maximum number of rows that one cleanup command deletes. This keeps applying it under 10 ms.
const CLEANUP_BATCH_ROWS: u32 = 1024;

component! {
    /// The task that splits the shards that this node leads.
    pub(crate) struct SplitCoordinator {
        process: Arc<Process>,
        membership: Arc<Membership>,
        replicas: Arc<Replicas>,
        health: Arc<NodeHealth>,
        metadata: Arc<MetadataClient>,
        forker: Arc<Forker>,
        blob_server: Arc<BlobServer>,
    } state {
        watches: BTreeMap<ShardId, ShardWatch>,
        /// The split that this node is coordinating, and the time since which it is in that state.
        current: Option<(PendingSplit, Instant)>,
        /// The earliest time for the next automatic split.
        next_split_at: Instant = Instant::now(),
    }
}

impl SplitCoordinator {
    /// Runs the coordinator. Never returns.
    pub(crate) async fn run(mut self) {
        let mut changes = self.membership.topology.subscribe();
        loop {
            changes.borrow_and_update();
            let is_active = match self.membership.topology() {
                Some(topology) => self.tick(&topology).await,
                None => false,
            };
            // Start the next round after a change of the topology or after the interval.
            let interval = if is_active { ACTIVE_INTERVAL } else { IDLE_INTERVAL };
            let _ = timeout(interval, changes.changed()).await;
        }
    }

    /// Performs the next step for each shard that this node leads. Returns `true` if more steps
    /// follow.
    async fn tick(&mut self, topology: &Topology) -> bool {
        let split = topology.splitting().copied();
        self.current.take_if(|(current, _)| Some(*current) != split);
        let mut is_active = split.is_some();
        for shard in topology.shards() {
            let group = self.replicas.group(group_of(shard));
            let Some(group) = group.filter(|group| group.leased_term().is_some()) else {
                self.watches.remove(&shard);
                continue;
            };
            let split = split.filter(|split| shard == split.parent || shard == split.child);
            if split.is_some() || group.state.needs_cleanup() {
                self.watches.remove(&shard);
            }
            // The parent keeps the child's rows until the split has finished, because they are
            // only then known to be on a majority of the child's replicas. The local metadata may
            // not show the split at all yet.
            let is_finished = split.is_none_or(|split| !split.is_committed)
                && group.state.owned_slots() == topology.split_slots(shard);
            if is_finished && group.state.needs_cleanup() {
                is_active = true;
                self.propose(shard, Command::CleanUpSplit { limit: CLEANUP_BATCH_ROWS }).await;
            } else if let Some(split) = split {
                if shard == split.parent {
                    self.continue_split(topology, split, &group).await;
                }
            } else {
                self.split_if_advised(topology, shard, &group).await;
            }
        }
        is_active
    }

    async fn split_if_advised(&mut self, topology: &Topology, shard: ShardId, group: &RaftGroup) {
        let (sample, now) = (sample(group), Instant::now());
        let watch = self.watches.entry(shard).or_insert_with(|| ShardWatch::new(sample, now));
        match watch.advise(self.process.config.splits_automatically, (topology, shard), sample, now)
        {
            Advice::Measure => group.trigger_snapshot().await,
            Advice::Split(reason)
                if now >= self.next_split_at && self.is_sound(topology, shard, Duration::ZERO) =>
            {
                let child = ShardId(topology.shard_count());
                let split = PendingSplit { parent: shard, child, is_committed: false };
                if self.propose_step(split, SplitStep::Begin).await {
                    tracing::info!(shard = shard.0, reason, "splitting shard automatically");
                }
            }
            Advice::Split(_) | Advice::Keep => {}
        }
    }

    /// Returns `true` if the shard's replicas are not moving, all participants are live and have
    /// disk space, and no blob is lost. A suspected node counts as live until it has been silent
    /// for `max_silence`.
    fn is_sound(&self, topology: &Topology, shard: ShardId, max_silence: Duration) -> bool {
        let is_live = |node: NodeId| {
            let detector = self.membership.detector.lock();
            let silence = detector.silent_for(node, Instant::now());
            detector.is_live(node) || silence.is_some_and(|silence| silence < max_silence)
        };
        let is_usable = |node: &NodeId| {
            *node == self.membership.local_id()
                || !self.membership.peer_table.is_low_on_space(*node) && is_live(*node)
        };
        topology.placement(shard).is_some_and(|placement| placement.is_settled())
            && !self.health.alarms.is_active(AlarmKind::BlobsLost)
            && self.participants(topology, shard).iter().all(is_usable)
    }

    /// Returns the nodes that must prepare a split of `shard`.
    ///
    /// These are all of its replicas, except a minority in a zone that stays down. Such replicas are
    /// not replaced for a long time. They catch up like a replica that crashed during the split.
    fn participants(&self, topology: &Topology, shard: ShardId) -> Vec<NodeId> {
        let (detector, now) = (self.membership.detector.lock(), Instant::now());
        let down = down_zones(topology, |node| {
            node == self.membership.local_id() || detector.is_live(node)
        });
        let is_awaited = |node: &NodeId| {
            let silence = detector.silent_for(*node, now);
            let silence = silence.unwrap_or_else(|| self.process.started_at.elapsed());
            silence >= self.process.config.replace_after
                && topology.member(*node).is_some_and(|it| down.contains(it.zone.as_str()))
        };
        let replicas = topology.replicas(shard);
        let present = Vec::from_iter(replicas.iter().copied().filter(|node| !is_awaited(node)));
        if present.len() * 2 > replicas.len() { present } else { replicas }
    }

    async fn continue_split(
        &mut self,
        topology: &Topology,
        split: PendingSplit,
        parent: &Arc<RaftGroup>,
    ) {
        let elapsed = self.current.get_or_insert_with(|| (split, Instant::now())).1.elapsed();
        if !split.is_committed {
            self.commit_if_prepared(topology, split, parent, elapsed).await;
        } else if parent.state.owns(topology.first_slot(split.child)) {
            self.divide_slots(topology, split, parent).await;
        } else {
            self.finish_if_running(topology, split, elapsed).await;
        }
    }

    async fn commit_if_prepared(
        &mut self,
        topology: &Topology,
        split: PendingSplit,
        parent: &Arc<RaftGroup>,
        elapsed: Duration,
    ) {
        if !self.is_sound(topology, split.parent, MAX_REPLICA_SILENCE) || elapsed > PREPARE_TIMEOUT
        {
            self.next_split_at = Instant::now() + CANCEL_BACKOFF;
            if self.propose_step(split, SplitStep::Cancel).await {
                tracing::warn!(
                    shard = split.parent.0,
                    "shard split canceled, because a replica is down, moving, low on disk space, too slow or has lost blobs"
                );
            }
            return;
        }
        let Some(placement) = topology.placement(split.parent) else { return };
        let progress =
            self.collect_progress(split, self.participants(topology, split.parent)).await;
        // The child cannot take over files that are absent now, such as those on an unmounted
        // volume. If they returned later, the parent would delete them as garbage.
        if progress.iter().all(|progress| *progress == ForkProgress::Prepared)
            && self.blob_server.repairer.has_every_blob(parent).await
        {
            let commit = SplitStep::Commit { placement_version: placement.version };
            if self.propose_step(split, commit).await {
                // Writes to the moving slots wait until all nodes have the new shard map. Followers
                // apply an entry when they receive the next one, so send another one at once.
                let (metadata, command) = (Arc::clone(&self.metadata), step_command(split, commit));
                self.process.tasks.spawn("announce-split", async move {
                    metadata.propose(&command, Instant::now() + REQUEST_TIMEOUT).await
                });
            }
        }
    }

    /// Proposes the parent's `Split` entry.
    async fn divide_slots(&self, topology: &Topology, split: PendingSplit, parent: &RaftGroup) {
        let Some(entry) = topology.split_of(split.child).map(encode_split) else { return };
        // Bypass the shard actor, because the command must be alone in its entry.
        if matches!(timeout(REQUEST_TIMEOUT, parent.propose(entry)).await, Ok(Ok(_))) {
            // Make the followers apply the split at once, because the child needs their votes.
            self.propose(split.parent, Command::Expire { limit: 0 }).await;
        }
    }

    async fn finish_if_running(&self, topology: &Topology, split: PendingSplit, elapsed: Duration) {
        let progress = self.collect_progress(split, topology.replicas(split.child)).await;
        let running = progress.iter().filter(|it| **it == ForkProgress::Running).count();
        let needed =
            if elapsed > STRAGGLER_TIMEOUT { progress.len() / 2 + 1 } else { progress.len() };
        let Some(child) = self.replicas.group(group_of(split.child)) else { return };
        // A replica that misses the split deletes its copies of the child's blobs afterward, so the
        // child's own replicas must have them first.
        if running < needed || !self.blob_server.is_complete_on_majority(&child).await {
            return;
        }
        sleep(ANNOUNCE_DELAY).await;
        if self.propose_step(split, SplitStep::Finish).await {
            tracing::info!(parent = split.parent.0, child = split.child.0, "shard split finished");
        }
    }

    async fn collect_progress(&self, split: PendingSplit, nodes: Vec<NodeId>) -> Vec<ForkProgress> {
        let request = GetForkProgress { parent: split.parent, child: split.child };
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        let calls = nodes.into_iter().map(|node| async move {
            let (network, to) = (&*self.membership.network, (node, Lane::Urgent));
            let progress = rpc::call(network, &*self.forker, to, request, deadline).await;
            progress.unwrap_or(ForkProgress::Pending)
        });
        join_all(calls).await
    }

    /// Proposes a step to the metadata group. Returns `true` if the step has taken effect.
    async fn propose_step(&self, split: PendingSplit, step: SplitStep) -> bool {
        let (command, deadline) = (step_command(split, step), Instant::now() + REQUEST_TIMEOUT);
        let result = timeout(REQUEST_TIMEOUT, self.metadata.propose(&command, deadline)).await;
        result == Ok(ProposeResult::Applied(MetadataOutcome::Done))
    }

    async fn propose(&self, shard: ShardId, command: Command) {
        let Some(handle) = self.replicas.shards.get(shard) else { return };
        // Ignore a failure, because the next round proposes the command again if it is needed.
        let _ = handle.propose(command, Instant::now() + REQUEST_TIMEOUT).await;
    }
}

fn step_command(
    PendingSplit { parent, child, .. }: PendingSplit,
    step: SplitStep,
) -> MetadataCommand {
    MetadataCommand::Split { parent, child, step }
}

fn sample(group: &RaftGroup) -> ShardSample {
    ShardSample {
        applied_index: group.state.applied().index(),
        applied_commands: group.state.applied_commands(),
        snapshot_index: group.state.snapshot_index(),
        snapshot_bytes: group.state.snapshot_bytes(),
    }
}
