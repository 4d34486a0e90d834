//! Deterministic simulation tests.
//!
//! Up to seven nodes run in one single-threaded runtime with paused time, a simulated network and
//! simulated disks. A seed determines the whole run and is printed on failure.
//!
//! Set `SIM_SEEDS=500..1000` to run other seeds, and `SIM_LOG=heliograph_cluster=debug` to show the
//! nodes' logs.

#![allow(clippy::unwrap_used, reason = "a panic is the intended way to fail a test")]

mod bank;
mod checker;
mod clients;
mod clocks;
mod desired;
mod epoch;
mod faults;
mod health;
mod joining;
mod leader_zones;
mod lifecycle;
mod quorum_recovery;
mod regions;
mod restore;
mod rollback;
mod seeds;
mod sim_node;
mod spare_follower;
mod splits;
mod world;
mod zone_outage;
mod zone_status;

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use heliograph_cluster::{NodeFailure, SUPPORTED_FEATURES};
use heliograph_cluster_api::{Feature, admin::AdminCommand};
use seeds::seeds_or;
use tracing_subscriber::{
    Layer as _, filter::Targets, layer::SubscriberExt as _, util::SubscriberInitExt as _,
};
use world::{Release, World};

/// The seed of the one simulation with random faults that `cargo test` runs by default.
const SHORT_RUN_SEED: u64 = 5;

/// The other default seeds, chosen from about the first 100 for their coverage.
///
/// Every pair of log events that occurs together in any of those seeds also occurs in seed 5, 46,
/// 72 or 102. The nightly CI job runs more than 1,000 seeds.
const SEEDS: [u64; 11] = [13, 20, 25, 32, 46, 50, 61, 72, 85, 97, 102];

/// Seeds for the determinism test, which runs each one twice in this process and once in a child
/// process.
const REPEATED_SEEDS: [u64; 1] = [1000];

/// A log timestamp that shows the simulated time since the scenario started.
struct SimulatedTime;

thread_local! {
    /// The start time of the scenario on this thread. A thread runs one scenario at a time.
    static START_TIME: std::cell::Cell<Option<tokio::time::Instant>> = const { std::cell::Cell::new(None) };
}

impl tracing_subscriber::fmt::time::FormatTime for SimulatedTime {
    fn format_time(
        &self,
        writer: &mut tracing_subscriber::fmt::format::Writer<'_>,
    ) -> std::fmt::Result {
        match START_TIME.get() {
            Some(start) => write!(writer, "{:9.3}", start.elapsed().as_secs_f64()),
            None => Ok(()),
        }
    }
}

/// Enables the nodes' log output if `SIM_LOG` is set.
fn init_logging() {
    if let Ok(filter) = std::env::var("SIM_LOG") {
        let filter: Targets = filter.parse().expect("SIM_LOG should be a valid tracing filter");
        let layer = tracing_subscriber::fmt::layer().with_timer(SimulatedTime);
        // Ignore the error if an earlier scenario in this process already installed the subscriber.
        let _ = tracing_subscriber::registry().with(layer.with_filter(filter)).try_init();
    }
}

/// Runs `scenario` with `seed` in a new runtime.
fn simulate<F: Future<Output = T>, T>(seed: u64, scenario: impl FnOnce(u64) -> F) -> T {
    init_logging();
    sim_node::runtime(seed).block_on(async {
        START_TIME.set(Some(tokio::time::Instant::now()));
        let outcome = scenario(seed).await;
        START_TIME.set(None);
        outcome
    })
}

/// Runs the seeds in parallel on all CPUs and prints any seed that fails.
fn for_each_seed(seeds: impl IntoIterator<Item = u64>, run: impl Fn(u64) + Sync) {
    let seeds = parking_lot::Mutex::new(seeds.into_iter().collect::<VecDeque<_>>());
    let workers = std::thread::available_parallelism().map_or(2, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..workers {
            scope.spawn(|| {
                loop {
                    let next = seeds.lock().pop_front();
                    let Some(seed) = next else { return };
                    let result =
                        std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| run(seed)));
                    if let Err(panic) = result {
                        eprintln!(
                            "seed {seed} failed, reproduce it with SIM_SEEDS={seed}..{}",
                            seed + 1
                        );
                        std::panic::resume_unwind(panic);
                    }
                }
            });
        }
    });
}

/// Injects random faults under traffic, and checks the guarantees afterward.
fn check_guarantees_under_random_faults(seed: u64) {
    simulate(seed, |seed| async move {
        let mut world = World::start(seed).await;
        world.run_with_faults(Duration::from_secs(10)).await;
        world.heal_and_settle().await;
        world.check().await;
        world.assert_no_reseeds();
    });
}

#[test]
fn sim_guarantees_hold_in_one_short_run_with_random_faults() {
    for_each_seed([SHORT_RUN_SEED], check_guarantees_under_random_faults);
}

#[test]
#[ignore = "slow"]
fn sim_accepted_messages_survive_partitions_and_crashes() {
    for_each_seed(seeds_or(SEEDS), check_guarantees_under_random_faults);
}

#[test]
#[ignore = "slow"]
fn sim_deleted_blobs_are_repaired_during_partitions_and_crashes() {
    for_each_seed(seeds_or(0..3), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            world.store_unread_blobs().await;
            let stored = world.blob_ids();
            world.delete_blobs_for(Duration::from_secs(8));
            world.run_with_faults(Duration::from_secs(8)).await;
            world.heal_and_settle().await;
            world.check().await;
            world.check_blobs_repaired(&stored).await;
        });
    });
}

/// Runs the simulation with `seed` and returns a hash of its history.
fn run_and_hash_history(seed: u64) -> u64 {
    simulate(seed, |seed| async move {
        let mut world = World::start(seed).await;
        world.run_with_faults(Duration::from_secs(10)).await;
        world.heal_and_settle().await;
        world.check().await;
        world.history_hash()
    })
}

/// The environment variable that passes a seed to the child process of the determinism test.
const HISTORY_SEED_ENV: &str = "SIM_HISTORY_OF";

#[test]
#[ignore = "slow"]
fn sim_same_seed_gives_same_history() {
    if let Ok(seed) = std::env::var(HISTORY_SEED_ENV) {
        println!("history {:016x}", run_and_hash_history(seed.parse().unwrap()));
        return;
    }
    for_each_seed(seeds_or(REPEATED_SEEDS), |seed| {
        let first = run_and_hash_history(seed);
        assert_eq!(
            run_and_hash_history(seed),
            first,
            "seed {seed}: two runs in one process should have the same history"
        );
        let exe = std::env::current_exe().unwrap();
        let output = std::process::Command::new(exe)
            .args(["--ignored", "--exact", "sim_same_seed_gives_same_history", "--nocapture"])
            .env(HISTORY_SEED_ENV, seed.to_string())
            .output()
            .unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        let expected = format!("history {first:016x}");
        assert!(
            stdout.contains(&expected),
            "seed {seed}: expected {expected} from the child process, got {stdout}"
        );
    });
}

#[test]
#[ignore = "slow"]
fn sim_shards_of_crashed_leader_fail_over_within_one_second() {
    for_each_seed(0..10, |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            world.wait_until_balanced().await;
            for index in 0..world::NODES {
                world.crash(index);
                let gap = world.wait_for_leaders().await;
                assert!(
                    gap < Duration::from_secs(1),
                    "seed {seed}: failover should take under 1 s, took {gap:?}"
                );
                world.start_node(index).await;
                world.wait_until_ready().await;
                world.wait_until_balanced().await;
            }
        });
    });
}

/// A vote then takes longer than the heartbeat interval, at which leaderless groups campaign.
#[test]
fn sim_leaders_are_elected_although_every_sync_is_slow() {
    for_each_seed(0..2, |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            world.wait_until_balanced().await;
            let is_done = |world: &World| {
                (1..world::NODES).map(|index| world.leader_count(index)).sum::<usize>()
                    >= usize::from(world.shard_count())
            };
            world.crash(0);
            let start = tokio::time::Instant::now();
            while !is_done(&world) {
                assert!(start.elapsed() < Duration::from_secs(20), "seed {seed}: no leader");
                for index in 1..world::NODES {
                    world.stall_disk(index, Duration::from_millis(600));
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        });
    });
}

/// Two nodes must never deliver from the same mailbox at once. An isolated leader must lose its
/// lease before its successor gains one, even if it still considers itself the leader.
#[test]
#[ignore = "slow"]
fn sim_isolated_leader_loses_lease_before_successor_gains_it() {
    for_each_seed(0..10, |seed| {
        simulate(seed, |seed| async move {
            let world = World::start(seed).await;
            world.wait_until_balanced().await;
            world.fabric.isolate(world::node_id(0));
            world.check_leases_exclusive(Duration::from_secs(8)).await;
            // Wait until the other nodes have elected new leaders. This confirms that the check for
            // overlapping leader leases ran during a real failover.
            world.wait_for_leaders().await;
            world.check_one_leader_per_term();
        });
    });
}

#[test]
#[ignore = "slow"]
fn sim_cluster_recovers_from_crash_of_all_nodes() {
    for_each_seed(0..10, |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            for index in 0..world::NODES {
                world.crash(index);
            }
            for index in 0..world::NODES {
                world.start_node(index).await;
            }
            let gap = world.wait_for_leaders().await;
            // The 3 s limit allows for two quick elections. First the metadata group (the Raft
            // group that lists the shards) elects a leader, and then the shards do. If the nodes
            // waited for Raft's election timeout, each step would take 2 to 4 s.
            assert!(
                gap < Duration::from_secs(3),
                "seed {seed}: electing leaders should take under 3 s, took {gap:?}"
            );
            world.wait_until_ready().await;
        });
    });
}

/// Checks that clients get only retryable errors after all nodes have restarted. Just after a
/// restart, a node may not yet have applied writes that it confirmed to clients before the restart.
#[test]
#[ignore = "slow"]
fn sim_restarted_cluster_returns_no_permanent_errors() {
    for_each_seed(seeds_or(0..5), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            for index in 0..world::NODES {
                world.crash(index);
            }
            for index in 0..world::NODES {
                world.start_node(index).await;
            }
            world.run(Duration::from_secs(3)).await;
            world.heal_and_settle().await;
            world.check().await;
        });
    });
}

#[test]
#[ignore = "slow"]
fn sim_mixed_release_cluster_activates_features_after_finished_upgrade() {
    // The random seed selects which node runs the older software release. With three seeds, each of
    // the three nodes is selected once.
    for_each_seed(seeds_or(0..3), |seed| {
        simulate(seed, |seed| async move {
            let older = (seed % 3) as usize;
            let mut world = World::start_with_old_nodes(seed, BTreeSet::from([older])).await;
            world.run_with_faults(Duration::from_secs(8)).await;
            world.heal_and_settle().await;
            world.check().await;
            assert_eq!(
                world.features(),
                [SUPPORTED_FEATURES & !Feature::Format3.bit(); 3],
                "seed {seed}: new features should stay disabled while a node runs the older release"
            );
            world.crash(older);
            world.set_release(older, Release::Current);
            world.start_node(older).await;
            world.wait_until_ready().await;
            let deadline = tokio::time::Instant::now() + Duration::from_secs(10);
            let admin = world.running_node(older).admin();
            admin.execute(AdminCommand::FinishUpgrade, deadline).await.unwrap();
            world.wait_for_features().await;
            // Downgrade one node to the previous release. The node must stop with an error, because
            // that release lacks features that the cluster has already enabled.
            world.crash(older);
            world.set_release(older, Release::Previous);
            world.start_node(older).await;
            let failure = world.wait_for_failure(older).await;
            let missing = Feature::Format3.bit();
            assert_eq!(failure, NodeFailure::FeaturesMissing { missing });
        });
    });
}
