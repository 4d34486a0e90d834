//! Tests for the pauses between the requests to a follower that a busy shard does not need.

use std::{ops::Range, time::Duration};

use heliograph_cluster::model::ShardId;
use tokio::time::{Instant, sleep};

use crate::{
    for_each_seed,
    seeds::seeds_or,
    sim_node::node_id,
    simulate,
    world::{MAILBOXES, World},
};

/// The pause that the leader makes.
const PAUSE: Duration = Duration::from_millis(25);

/// The shard of the first mailbox, and the nodes of its replicas.
struct Roles {
    shard: ShardId,
    leader: usize,
    successor: usize,
    spare: usize,
}

/// Starts a cluster on a network whose delays vary, but stay far below the pause.
async fn start(seed: u64) -> (World, Roles) {
    let world = World::start(seed).await;
    world.wait_until_balanced().await;
    world.fabric.reconfigure(|config| {
        (config.spike_probability, config.loss_probability) = (0.0, 0.0);
    });
    let shard = world.shard_of_first_mailbox();
    let leader = world.leader_of(shard);
    let nodes = world.topology().placement(shard).unwrap().target_nodes();
    let followers = nodes.iter().map(|node| usize::from(node.0) - 1).filter(|it| *it != leader);
    let [successor, spare] = followers.collect::<Vec<_>>().try_into().unwrap();
    (world, Roles { shard, leader, successor, spare })
}

/// Sends messages to the first mailbox, one at a time. Returns the latency of each.
async fn send(world: &World, roles: &Roles, numbers: Range<usize>) -> Vec<Duration> {
    let mut latencies = Vec::new();
    for number in numbers {
        let started_at = Instant::now();
        world.try_send(roles.leader, number * MAILBOXES).await.unwrap();
        latencies.push(started_at.elapsed());
    }
    latencies
}

/// Checks that few messages took as long as a pause. The simulated disks have rare slow syncs.
fn assert_not_delayed(latencies: &[Duration]) {
    let slow = latencies.iter().filter(|latency| **latency >= PAUSE / 2).count();
    assert!(slow <= latencies.len() / 4, "{latencies:?}");
}

#[test]
fn sim_spare_follower_gets_several_entries_per_request_and_catches_up() {
    for_each_seed(seeds_or(0..3), |seed| {
        simulate(seed, |seed| async move {
            let (world, roles) = start(seed).await;
            let applied =
                |index| world.node(index).shards().get(roles.shard).unwrap().applied_index();
            // Each request carries a new commit index, so the applied index counts the requests.
            let (mut of_successor, mut of_spare) = (Vec::new(), Vec::new());
            for number in 0..100 {
                send(&world, &roles, number..number + 1).await;
                of_successor.push(applied(roles.successor));
                of_spare.push(applied(roles.spare));
            }
            of_successor.dedup();
            of_spare.dedup();
            let requests = (of_successor.len(), of_spare.len());
            assert!(requests.1 * 3 < requests.0 * 2, "{requests:?}");
            sleep(PAUSE * 8).await;
            assert_eq!(applied(roles.spare), applied(roles.leader));
        });
    });
}

#[test]
fn sim_pauses_end_when_the_successor_stops_responding() {
    for_each_seed(seeds_or(0..6), |seed| {
        simulate(seed, |seed| async move {
            let (world, roles) = start(seed).await;
            assert_not_delayed(&send(&world, &roles, 0..40).await);
            world.fabric.isolate(node_id(roles.successor));
            let latencies = send(&world, &roles, 40..80).await;
            // The failure detector needs 1.5 s, so the leader must not depend on it.
            assert!(latencies[0] < 4 * PAUSE, "{latencies:?}");
            assert_not_delayed(&latencies);
        });
    });
}

#[test]
fn sim_busy_shard_loses_no_message_while_its_spare_follower_is_behind() {
    for_each_seed(seeds_or(0..6), |seed| {
        simulate(seed, |seed| async move {
            let (mut world, roles) = start(seed).await;
            send(&world, &roles, 0..40).await;
            world.crash(roles.leader);
            world.wait_for_leaders().await;
            let expected: Vec<_> = (0..40).map(|number| number * MAILBOXES).collect();
            assert_eq!(world.receive_all(roles.spare).await, expected);
        });
    });
}
