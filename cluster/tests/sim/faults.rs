//! Fault injection for the simulation.

use std::time::Duration;

use rand::{RngExt, rngs::SmallRng};

use crate::world::{World, node_id};

/// A fault to inject, or a recovery from one.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Fault {
    /// Blocks traffic between two nodes in both directions.
    Partition(usize, usize),
    /// Blocks traffic between two nodes in one direction.
    OneWayPartition(usize, usize),
    /// Cuts a node off from all other nodes.
    Isolate(usize),
    /// Removes all network partitions.
    Heal,
    /// Crashes a node, which may lose its unsynced writes.
    Crash(usize),
    /// Blocks all syncs on a node's disk for this duration, or until the node crashes.
    StallDisk(usize, Duration),
    /// Shuts a node down gracefully.
    Stop(usize),
    /// Crashes all nodes at once, then restarts them.
    CrashAll,
    /// Restarts a stopped node with its existing disk.
    Start(usize),
}

impl Fault {
    pub(crate) fn random(nodes: usize, rng: &mut SmallRng) -> Self {
        let node = rng.random_range(0..nodes);
        let other = (node + rng.random_range(1..nodes)) % nodes;
        match rng.random_range(0..20) {
            0..2 => Self::Partition(node, other),
            2..4 => Self::OneWayPartition(node, other),
            4..6 => Self::Isolate(node),
            6..10 => Self::Heal,
            10..12 => Self::Crash(node),
            12 => Self::Stop(node),
            13 => Self::CrashAll,
            _ => Self::Start(node),
        }
    }
}

/// Injects `fault`. A fault that does not apply, such as crashing a stopped node, is ignored.
pub(crate) async fn inject(world: &mut World, fault: Fault) {
    tracing::debug!(?fault, "injecting fault");
    match fault {
        Fault::Partition(a, b) => world.fabric.partition(node_id(a), node_id(b)),
        Fault::OneWayPartition(a, b) => world.fabric.partition_one_way(node_id(a), node_id(b)),
        Fault::Isolate(node) => world.fabric.isolate(node_id(node)),
        Fault::Heal => world.fabric.heal(),
        Fault::Crash(node) => world.crash(node),
        Fault::StallDisk(node, duration) => world.stall_disk(node, duration),
        Fault::Stop(node) => world.stop(node).await,
        Fault::CrashAll => {
            for node in 0..world.node_count() {
                world.crash(node);
            }
            let delay = Duration::from_millis(world.rng.random_range(0..1000));
            tokio::time::sleep(delay).await;
            for node in 0..world.node_count() {
                if !world.is_lost(node) {
                    world.start_node(node).await;
                }
            }
        }
        Fault::Start(node) => {
            if !world.is_up(node) && !world.is_lost(node) {
                world.start_node(node).await;
            }
        }
    }
}
