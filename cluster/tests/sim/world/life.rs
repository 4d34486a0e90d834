//! What operators do to the simulated cluster's members, and what comes of it.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use heliograph_cluster::{Placement, Topology, model::ShardId};
use heliograph_contracts::admin::{AdminCommand, AdminError, AdminOutcome, ClusterAdmin};
use heliograph_storage::{GroupId, LogStore as _, MemoryLog};
use tokio::time::Instant;

use super::{Live, PATIENCE, REPLICAS, World, disk, node_id};

impl World {
    pub(super) fn admin(&self) -> Arc<dyn ClusterAdmin> {
        self.live.iter().flatten().next().expect("a node is up").node.admin()
    }

    /// The newest registry that a living node has.
    fn topology(&self) -> Arc<Topology> {
        let known = self.live.iter().flatten().filter_map(|live| live.node.topology());
        known.max_by_key(|topology| topology.version).expect("a node is up")
    }

    /// Does what an operator would: asks again where the answer says so.
    async fn operate(&self, command: AdminCommand) -> AdminOutcome {
        let deadline = Instant::now() + PATIENCE;
        loop {
            match self.admin().change(command.clone(), deadline).await {
                Ok(outcome) => return outcome,
                Err(error) if error.is_retryable() || error == AdminError::Conflict => {
                    assert!(Instant::now() < deadline, "seed {}: {error}", self.seed);
                    tokio::time::sleep(Duration::from_millis(200)).await;
                }
                Err(error) => panic!("seed {}: {error}", self.seed),
            }
        }
    }

    async fn give_token(&mut self, index: usize, command: AdminCommand) {
        let AdminOutcome::Token(token) = self.operate(command).await else {
            panic!("seed {}: no token", self.seed)
        };
        self.tokens.insert(index, token);
    }

    /// Invites one more node and starts it with its token; answers its index.
    pub(crate) async fn grow(&mut self) -> usize {
        let index = self.nodes();
        let address = format!("node-{index}:1");
        let invite = AdminCommand::Invite { node: node_id(index).0, address, zone: String::new() };
        self.give_token(index, invite).await;
        self.disks.push(disk());
        self.live.push(None);
        self.relays.borrow_mut().push(None);
        self.doors.borrow_mut().push(None);
        self.boot(index).await;
        self.all_ready().await;
        index
    }

    /// Asks the node's replicas away.
    pub(crate) async fn send_away(&mut self, index: usize) {
        self.leaving.insert(index);
        self.operate(AdminCommand::Remove { node: node_id(index).0 }).await;
    }

    /// Whether the node has a part in some group, or is to have one.
    pub(crate) fn holds_something(&self, index: usize) -> bool {
        let topology = self.topology();
        topology.shards.iter().chain([&topology.meta]).any(|group| group.is_on(node_id(index)))
    }

    /// Waits until the node holds nothing, and has the registry forget it; its process ends.
    pub(crate) async fn forget(&mut self, index: usize) {
        let deadline = Instant::now() + PATIENCE;
        while self.topology().member(node_id(index)).is_some() {
            assert!(Instant::now() < deadline, "seed {}: {:?}", self.seed, self.topology());
            self.operate(AdminCommand::Remove { node: node_id(index).0 }).await;
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        self.lose(index);
    }

    /// Waits until every group has all its replicas on nodes that are up, in different zones, and
    /// the registry knows that.
    pub(crate) async fn whole_again(&self) {
        let deadline = Instant::now() + PATIENCE * 3;
        loop {
            let topology = self.topology();
            let broken = topology.shards.iter().position(|placement| !self.is_whole(placement));
            if broken.is_none() && topology.meta.is_settled() {
                return;
            }
            assert!(
                Instant::now() < deadline,
                "seed {}: shard {broken:?} is not whole: {topology:?}",
                self.seed,
            );
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }

    fn zone(&self, index: usize) -> &str {
        self.shape.zones.get(index).copied().unwrap_or_default()
    }

    fn is_whole(&self, placement: &Placement) -> bool {
        let places = || placement.held.iter().map(|replica| usize::from(replica.node.0) - 1);
        let zones: BTreeSet<&str> = places().map(|place| self.zone(place)).collect();
        let left = (0..self.nodes()).filter(|place| !self.is_lost(*place));
        let zones_left: BTreeSet<&str> = left.map(|place| self.zone(place)).collect();
        placement.is_settled()
            && placement.held.len() == REPLICAS
            && places().all(|place| self.is_up(place))
            && zones.len() == zones_left.len().min(REPLICAS)
    }

    /// Waits until the node's replica of `shard` is another one than it was formed with.
    pub(crate) async fn renewed(&self, shard: ShardId, index: usize) {
        let deadline = Instant::now() + PATIENCE;
        let is_first = || {
            let replica = self.topology().replica_of(node_id(index), shard);
            replica.is_some_and(|replica| replica.incarnation == 0)
        };
        while is_first() {
            assert!(Instant::now() < deadline, "seed {}: it does not begin anew", self.seed);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Ends the node as SIGTERM does.
    pub(crate) async fn stop(&mut self, index: usize) {
        let Some(live) = self.live[index].take() else { return };
        self.relays.borrow_mut()[index] = None;
        self.doors.borrow_mut()[index] = None;
        let stopping = live.node.shutdown(Duration::from_secs(1));
        tokio::time::timeout(PATIENCE, stopping).await.expect("a node stops in time");
        live.syncing.abort();
        self.fabric.crash(node_id(index));
    }

    /// The disks were sound: no replica was taken for a damaged one and began anew.
    pub(crate) fn check_nobody_began_anew(&self) {
        let topology = self.topology();
        for placement in topology.shards.iter().chain([&topology.meta]) {
            let anew = placement.held.iter().find(|replica| replica.incarnation > 0);
            assert_eq!(anew, None, "seed {}: {placement:?}", self.seed);
        }
    }

    /// Takes the node's disk away; it must be down.
    pub(crate) fn lose_disk(&mut self, index: usize) {
        assert!(!self.is_up(index));
        self.disks[index] = disk();
    }

    /// Tells the registry that the node's disk is lost; it comes back with the token.
    pub(crate) async fn replace(&mut self, index: usize) {
        self.give_token(index, AdminCommand::Replace { node: node_id(index).0 }).await;
    }

    /// The end of the node's log is lost, and a start finds that; the node must be down.
    pub(crate) fn lose_end_of_log(&self, index: usize) {
        assert!(!self.is_up(index));
        self.disks[index].log.lose_end();
    }

    /// The log of the running node turns out to be damaged.
    pub(crate) fn find_damage(&self, index: usize) {
        self.live[index].as_ref().expect("the node is up").log.find_damage();
    }

    /// The last entries that the node's log holds of a shard are lost, and nothing tells; the node must be
    /// down.
    pub(crate) fn lose_entries_of(&self, index: usize, shard: ShardId, entries: u64) {
        assert!(!self.is_up(index));
        let (log, group) = (self.log_of(index), GroupId(u32::from(shard.0) + 1));
        let last = log.group(group).last.expect("it holds some").index;
        let upto = Some(last.saturating_sub(entries));
        log.truncate_after(group, upto, Box::new(|result| result.unwrap()));
        log.sync();
    }

    fn log_of(&self, index: usize) -> MemoryLog {
        MemoryLog::new(Arc::clone(&self.disks[index].log), Box::new(|| ()))
    }

    /// For `span` no shard has a leader, and every node that is up says that it does not serve.
    pub(crate) async fn waits(&self, span: Duration) {
        let end = Instant::now() + span;
        while Instant::now() < end {
            let led = (0..self.nodes()).map(|index| self.led_by(index)).sum::<usize>();
            assert_eq!(led, 0, "seed {}: somebody leads", self.seed);
            let ready = |live: &&Live| live.node.not_ready_reason().is_none();
            assert_eq!(self.live.iter().flatten().filter(ready).count(), 0, "seed {}", self.seed);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Takes what the node's log holds of a shard away; it must be down.
    pub(crate) fn lose_log_of(&self, index: usize, shard: ShardId) {
        assert!(!self.is_up(index));
        let log = self.log_of(index);
        log.drop_group(GroupId(u32::from(shard.0) + 1), Box::new(|result| result.unwrap()));
        log.sync();
    }
}
