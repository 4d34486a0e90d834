//! A simulated cluster in the regions `a`, `b` and `c`, and probes that measure how long sends
//! stall.

use std::{cell::RefCell, collections::BTreeMap, rc::Rc, time::Duration};

use futures_util::future::{join, join_all};
use heliograph_cluster::model::ShardId;
use heliograph_cluster_api::{Principal, admin::DesiredState, model::Priority};
use heliograph_testkit::{eventually, secs};
use heliograph_transport::Distance;
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use tokio::time::{Instant, sleep};

use super::{ClusterSpec, MAILBOXES, SETTLE_TIMEOUT, World, node_id};
use crate::clients;

/// Pause between two sends of one probe. A stall that starts during the pause appears shorter by
/// up to this time, so every measurement starts at the moment of its fault.
const PROBE_INTERVAL: Duration = Duration::from_millis(700);
/// Time in which a client must receive the messages that wait in its mailbox.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(3);

/// A mailbox to which the probes send. Each shard has one.
#[derive(Clone)]
pub(super) struct ProbeMailbox {
    number: usize,
    principal: Principal,
}

impl World {
    /// Starts a cluster whose zones are `distances` apart, and waits until its leaders are in
    /// place.
    pub(crate) async fn start_in_regions(
        seed: u64,
        spec: ClusterSpec,
        distances: [(&str, &str, Distance); 3],
        leader_zones: &[&str],
    ) -> Self {
        let mut world = Self::new(seed, spec, [7; 16]);
        for (one, other, distance) in distances {
            world.fabric.set_distance(one, other, distance);
        }
        for index in 0..world.node_count() {
            world.start_node(index).await;
        }
        world.wait_until_ready().await;
        world.register_devices().await;
        world.register_probe_mailboxes().await;
        world.set_leader_zones(0, leader_zones).await;
        // The planner starts to work 10 s after the last node has joined.
        sleep(secs(12)).await;
        world.wait_for_preferred_leaders(SETTLE_TIMEOUT).await;
        eventually("the placement stops changing", SETTLE_TIMEOUT, async || {
            let version = world.topology().version;
            // Leaders are balanced every 5 s.
            sleep(secs(6)).await;
            world.topology().version == version
        })
        .await;
        world
    }

    async fn register_probe_mailboxes(&mut self) {
        let (topology, relay) = (self.topology(), self.node(0).relay());
        for shard in topology.shards() {
            let is_in_shard = |number: &usize| {
                let mailbox = topology.key_hasher().mailbox(&clients::device(*number));
                topology.shard_of(mailbox.slot()) == shard
            };
            let number = (MAILBOXES..1000).find(is_in_shard).unwrap();
            let principal = clients::register(relay.as_ref(), number).await;
            self.probe_mailboxes.push(ProbeMailbox { number, principal });
        }
    }

    /// Sets the preferred leader zones through the node with this index, in one attempt.
    pub(crate) async fn set_leader_zones(&self, index: usize, zones: &[&str]) {
        let leader_zones = Some(zones.iter().map(|zone| (*zone).to_owned()).collect());
        let desired = DesiredState { leader_zones, ..DesiredState::default() };
        self.try_apply(index, &desired).await.unwrap();
    }

    /// Waits until each shard is led by its preferred leader, in the most preferred zone.
    pub(crate) async fn wait_for_preferred_leaders(&self, timeout: Duration) {
        eventually("each shard has its preferred leader", timeout, async || {
            let topology = self.topology();
            let is_in_place = |shard: ShardId| {
                let preferred = usize::from(topology.preferred_leader(shard).unwrap().0) - 1;
                let zone = self.spec.zones[preferred];
                let replica = self.node(preferred).shards().get(shard);
                replica.is_some_and(|replica| replica.fence().is_some())
                    && topology.leader_zones().first().is_none_or(|first| first == zone)
            };
            !topology.is_moving() && topology.shards().all(is_in_place)
        })
        .await;
    }

    /// Returns the indexes of the nodes in `region`, and those of all other nodes.
    pub(crate) fn split_at_region(&self, region: &str) -> (Vec<usize>, Vec<usize>) {
        (0..self.node_count()).partition(|index| self.spec.zones[*index] == region)
    }

    /// Blocks all traffic between two groups of nodes.
    pub(crate) fn cut_between(&self, one: &[usize], other: &[usize]) {
        for from in one {
            for to in other {
                self.fabric.partition(node_id(*from), node_id(*to));
            }
        }
    }

    /// Returns the region and the term of each shard's newest leader.
    pub(crate) fn shard_leaders(&self) -> Vec<(&'static str, u64)> {
        let newest = |shard| {
            let replicas = self.replicas(shard);
            let views = replicas.iter().map(|replica| *replica.leadership().borrow());
            let leaders = views.filter_map(|view| Some((view.term, view.leader?)));
            let (term, leader) = leaders.max().expect("the shard should have a leader");
            (self.spec.zones[usize::from(leader.0) - 1], term)
        };
        self.topology().shards().map(newest).collect()
    }

    /// Returns the region and the term of the metadata group's leader, as the given node reports
    /// them.
    pub(crate) async fn metadata_leader(&self, index: usize) -> (&'static str, u64) {
        let status = self.status(index).await;
        let leader = status.groups[0].leader.expect("the metadata group should have a leader");
        (self.spec.zones[usize::from(leader) - 1], status.groups[0].term)
    }

    /// Sends messages to every shard through each of `nodes` for `duration`, and returns the
    /// longest time that a message took to be accepted. Meanwhile, checks that no two leaders of a
    /// shard hold a lease at once.
    pub(crate) async fn longest_stall(&self, nodes: &[usize], duration: Duration) -> Duration {
        let end = Instant::now() + duration;
        let probes = nodes.iter().flat_map(|index| {
            self.probe_mailboxes.iter().map(move |mailbox| self.probe(*index, mailbox.number, end))
        });
        let (stalls, ()) = join(join_all(probes), self.check_leases_exclusive(duration)).await;
        self.check_one_leader_per_term();
        stalls.into_iter().max().unwrap()
    }

    async fn probe(&self, index: usize, mailbox: usize, end: Instant) -> Duration {
        let (relay, mut longest) = (self.node(index).relay(), Duration::ZERO);
        while Instant::now() < end {
            let started_at = Instant::now();
            let id = format!("probe{index}at{}", self.origin.elapsed().as_millis());
            let priority = Priority::try_from(1_u8).unwrap();
            self.checker.borrow_mut().record_attempt(mailbox, &id);
            let message = clients::message(&format!("probe-{index}"), mailbox, &id, priority);
            let result = relay.send(message, started_at + secs(20)).await;
            let accepted = result.unwrap_or_else(|error| {
                panic!("seed {}: node {index} should accept {id}: {error}", self.seed)
            });
            self.checker.borrow_mut().record_accepted(mailbox, &id, (priority, accepted.seq));
            longest = longest.max(started_at.elapsed());
            sleep(PROBE_INTERVAL.min(end.saturating_duration_since(Instant::now()))).await;
        }
        longest
    }

    /// Checks that clients of the node with this index receive all messages of the probes.
    pub(crate) async fn receive_probes(&mut self, index: usize) {
        let end = Instant::now() + RECEIVE_TIMEOUT;
        let relays = Rc::new(RefCell::new(vec![Some(self.node(index).relay())]));
        let subscribe = |ProbeMailbox { number, principal }| {
            let rng = SmallRng::seed_from_u64(self.rng.random());
            let (relays, checker) = (Rc::clone(&relays), Rc::clone(&self.checker));
            clients::run_subscriber(number, principal, relays, checker, rng, end)
        };
        join_all(self.probe_mailboxes.clone().into_iter().map(subscribe)).await;
        let checker = self.checker.borrow();
        let numbers = self.probe_mailboxes.iter().map(|mailbox| mailbox.number);
        let missing: BTreeMap<_, _> = numbers.map(|it| (it, checker.outstanding_in(it))).collect();
        assert!(
            missing.values().all(|count| *count == 0),
            "seed {}: node {index} should deliver all messages, missing by mailbox: {missing:?}",
            self.seed
        );
    }
}
