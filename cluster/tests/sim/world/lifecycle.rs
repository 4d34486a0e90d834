//! Membership operations and disk faults in the simulated cluster.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use heliograph_cluster::{Placement, Topology, model::ShardId};
use heliograph_cluster_api::admin::{AdminCommand, AdminError, AdminOutcome, ClusterAdmin};
use heliograph_storage::{GroupId, LogStore as _};
use heliograph_testkit::eventually;
use tokio::time::Instant;

use super::{Disk, REPLICAS, SETTLE_TIMEOUT, SimNode, World, node_id};

impl World {
    pub(super) fn admin(&self) -> Arc<dyn ClusterAdmin> {
        self.running
            .iter()
            .flatten()
            .next()
            .expect("at least one node should be running")
            .node
            .admin()
    }

    /// Returns the newest topology that any running node has.
    pub(crate) fn topology(&self) -> Arc<Topology> {
        let topologies =
            self.running.iter().flatten().filter_map(|running| running.node.topology());
        topologies
            .max_by_key(|topology| topology.version)
            .expect("at least one node should be running")
    }

    /// Executes an admin command and retries it after temporary errors, as an operator would.
    pub(crate) async fn run_admin_command(&self, command: AdminCommand) -> AdminOutcome {
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        eventually("the command succeeds", SETTLE_TIMEOUT, async || {
            let result = self.admin().execute(command.clone(), deadline).await;
            if let Err(error) = &result {
                let is_transient = error.is_retryable() || *error == AdminError::Conflict;
                assert!(is_transient, "seed {}: {error}", self.seed);
            }
            result
        })
        .await
    }

    async fn issue_join_token(&mut self, index: usize, command: AdminCommand) {
        let AdminOutcome::Token(token) = self.run_admin_command(command).await else {
            panic!("seed {}: the command should return a join token", self.seed)
        };
        self.join_tokens.insert(index, token);
    }

    /// Invites a new node, starts it with its join token, and returns its index.
    pub(crate) async fn add_node(&mut self) -> usize {
        let index = self.node_count();
        let address = format!("node-{index}:1");
        let invite = AdminCommand::Invite { node: node_id(index).0, address, zone: String::new() };
        self.issue_join_token(index, invite).await;
        self.disks.push(Disk::empty());
        self.running.push(None);
        self.relays.borrow_mut().push(None);
        self.entity_clients.borrow_mut().push(None);
        self.start_node(index).await;
        self.wait_until_ready().await;
        index
    }

    /// Starts to remove a node from the cluster, which moves all of its replicas to other nodes.
    pub(crate) async fn start_removal(&mut self, index: usize) {
        self.leaving.insert(index);
        self.run_admin_command(AdminCommand::Remove { node: node_id(index).0 }).await;
    }

    /// Returns `true` if the node holds a replica of any Raft group, or if a replica is planned to
    /// move to the node.
    pub(crate) fn has_replicas(&self, index: usize) -> bool {
        let topology = self.topology();
        topology
            .shards
            .iter()
            .chain([&topology.metadata])
            .any(|group| group.involves(node_id(index)))
    }

    /// Waits until the node has no replicas, removes it from the cluster, and stops it.
    pub(crate) async fn finish_removal(&mut self, index: usize) {
        eventually("the node is removed", SETTLE_TIMEOUT, async || {
            let topology = self.topology();
            if topology.member(node_id(index)).is_none() {
                return Ok(());
            }
            self.run_admin_command(AdminCommand::Remove { node: node_id(index).0 }).await;
            Err(topology)
        })
        .await;
        self.kill_permanently(index);
    }

    /// Waits until the topology shows all replicas of every Raft group on running nodes in
    /// different zones.
    pub(crate) async fn wait_until_replicated(&self) {
        eventually("every shard is fully replicated", SETTLE_TIMEOUT * 3, async || {
            let topology = self.topology();
            let under_replicated =
                topology.shards.iter().position(|placement| !self.is_fully_replicated(placement));
            let is_done = under_replicated.is_none() && topology.metadata.is_settled();
            if is_done { Ok(()) } else { Err((under_replicated, topology)) }
        })
        .await;
    }

    fn zone(&self, index: usize) -> &str {
        self.spec.zones.get(index).copied().unwrap_or_default()
    }

    fn is_fully_replicated(&self, placement: &Placement) -> bool {
        let indexes = || placement.voters.iter().map(|replica| usize::from(replica.node.0) - 1);
        let zones: BTreeSet<&str> = indexes().map(|index| self.zone(index)).collect();
        let remaining = (0..self.node_count()).filter(|index| !self.is_lost(*index));
        let remaining_zones: BTreeSet<&str> = remaining.map(|index| self.zone(index)).collect();
        placement.is_settled()
            && placement.voters.len() == REPLICAS
            && indexes().all(|index| self.is_up(index))
            && zones.len() == remaining_zones.len().min(REPLICAS)
    }

    /// Waits until the node's original replica of `shard` has been removed, or replaced by a new
    /// copy from the leader.
    pub(crate) async fn wait_for_reseed(&self, shard: ShardId, index: usize) {
        let is_original = || {
            let replica = self.topology().replica_of(node_id(index), shard);
            replica.is_some_and(|replica| replica.incarnation == 0)
        };
        eventually("the replica is re-seeded", SETTLE_TIMEOUT, async || !is_original()).await;
    }

    /// Shuts a node down gracefully, as on SIGTERM.
    pub(crate) async fn stop(&mut self, index: usize) {
        let Some(running) = self.running[index].take() else { return };
        self.relays.borrow_mut()[index] = None;
        self.entity_clients.borrow_mut()[index] = None;
        let stopping = running.stop(Duration::from_secs(1));
        tokio::time::timeout(SETTLE_TIMEOUT, stopping)
            .await
            .expect("the node should stop before the timeout");
        self.fabric.crash(node_id(index));
    }

    /// Asserts that no replica was discarded and copied again from its leader. If the disks had no
    /// faults, that would mean that a node wrongly considered a replica corrupt.
    pub(crate) fn assert_no_reseeds(&self) {
        let topology = self.topology();
        for placement in topology.shards.iter().chain([&topology.metadata]) {
            let reseeded = placement.voters.iter().find(|replica| replica.incarnation > 0);
            assert_eq!(reseeded, None, "seed {}: {placement:?}", self.seed);
        }
    }

    /// Replaces the disk of a stopped node with an empty one.
    pub(crate) fn wipe_disk(&mut self, index: usize) {
        assert!(!self.is_up(index));
        self.disks[index] = Disk::empty();
    }

    /// Runs the admin command that lets a node rejoin the cluster after it has lost its disk.
    /// Stores the resulting join token, which the node uses at its next start.
    pub(crate) async fn replace_node(&mut self, index: usize) {
        self.issue_join_token(index, AdminCommand::Replace { node: node_id(index).0 }).await;
    }

    /// Corrupts the end of a stopped node's log. The node detects this at its next start.
    pub(crate) fn corrupt_log_tail(&self, index: usize) {
        assert!(!self.is_up(index));
        self.disks[index].log.corrupt_tail();
    }

    /// Returns the ids of the storage keys on a node's disk.
    pub(crate) fn storage_key_ids(&self, index: usize) -> Vec<u32> {
        self.disks[index].keys.files().into_keys().collect()
    }

    /// Makes a running node detect corruption in its log.
    pub(crate) fn inject_log_corruption(&self, index: usize) {
        let running = self.running[index].as_ref().expect("the node should be running");
        running.disk.log.inject_corruption();
    }

    /// Removes the last `entries` of a shard's log from a stopped node, without leaving any sign of
    /// corruption.
    pub(crate) fn truncate_log_silently(&self, index: usize, shard: ShardId, entries: u64) {
        assert!(!self.is_up(index));
        let (log, group) = (self.disks[index].open_log(), GroupId(u32::from(shard.0) + 1));
        let last = log.group(group).last.expect("the shard's log should not be empty").index;
        let last_retained = Some(last.saturating_sub(entries));
        log.truncate_after(group, last_retained, Box::new(|result| result.unwrap()));
        log.sync();
    }

    /// Asserts for `duration` that no shard has a leader and no running node is ready.
    pub(crate) async fn assert_unavailable_for(&self, duration: Duration) {
        let end = Instant::now() + duration;
        while Instant::now() < end {
            let leaders =
                (0..self.node_count()).map(|index| self.leader_count(index)).sum::<usize>();
            assert_eq!(leaders, 0, "seed {}: no shard should have a leader", self.seed);
            let ready = |running: &&SimNode| running.node.not_ready_reason().is_none();
            assert_eq!(
                self.running.iter().flatten().filter(ready).count(),
                0,
                "seed {}",
                self.seed
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Gives a stopped node a replica of `shard` with incarnation 0. The replica has voted in the
    /// first term, but has applied no entries.
    pub(crate) fn add_empty_replica(&self, index: usize, shard: ShardId) {
        assert!(!self.is_up(index));
        let (term, candidate, is_committed, incarnation) = (1, node_id(index).0, false, 0);
        let applied_history: &[()] = &[];
        let record = (((term, candidate), is_committed), incarnation, applied_history);
        let record = rmp_serde::to_vec(&record).unwrap().into();
        let log = self.disks[index].open_log();
        log.save_vote(GroupId(u32::from(shard.0) + 1), record, Box::new(|result| result.unwrap()));
        log.sync();
    }

    /// Deletes a shard's log from a stopped node.
    pub(crate) fn delete_shard_log(&self, index: usize, shard: ShardId) {
        assert!(!self.is_up(index));
        let log = self.disks[index].open_log();
        log.drop_group(GroupId(u32::from(shard.0) + 1), Box::new(|result| result.unwrap()));
        log.sync();
    }
}
