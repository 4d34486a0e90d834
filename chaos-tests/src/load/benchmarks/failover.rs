//! Failover benchmark. It kills nodes under steady load and measures the recovery time. It also
//! counts unnecessary Raft elections between the kills.
//!
//! The benchmark uses the same clients as the fault tests ([`crate::workload`]). These clients send
//! at a fixed rate and fail over to other nodes. They also record their operations, so the
//! benchmark can check for lost messages.
//!
//! Clients cannot see which node leads a mailbox's shard. The benchmark therefore uses enough
//! mailboxes to cover every shard, and reports the time of the mailbox that recovers last.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::{Result, ensure};
use serde::Serialize;

use crate::{
    checker::Expectation,
    history::{Fault, History, MailboxNumber, Operation, Phase},
    load::{
        leadership::{LeadershipChanges, LeadershipSnapshot},
        report::median,
        target::{ClusterSpec, STABLE_TIMEOUT},
    },
    scenario::Scenario,
    workload::WorkloadConfig,
};

/// The number of mailboxes in the failover benchmark. In a cluster with 16 shards, each shard gets
/// 3 mailboxes on average.
const MAILBOXES: u32 = 48;
/// The number of senders per mailbox. With two, one sender can continue while the other waits for a
/// response from a killed node.
const SENDERS_PER_MAILBOX: u32 = 2;
/// The number of messages after which a client switches to the next node.
const MESSAGES_PER_NODE: u32 = 200;
/// The time for which the benchmark observes traffic after it kills a node. It then restarts the
/// node.
const OBSERVATION_WINDOW: Duration = Duration::from_secs(4);
/// The downtime above which the run fails.
const MAX_DOWNTIME: Duration = Duration::from_secs(30);
/// The benchmark ignores responses that arrive within this time after it kills a node. The old
/// leader may have sent those responses before it died, so they do not show a recovery.
const IN_FLIGHT_GRACE_PERIOD: Duration = Duration::from_millis(30);

/// The parameters of the failover benchmark.
#[derive(Clone, Copy, Debug)]
pub struct Params {
    /// The number of kills, rotating through the nodes.
    pub kills: u32,
    /// The total send rate, in messages per second.
    pub rate: u32,
    /// The time for which traffic runs without faults before each kill of a node. All nodes are
    /// alive during this time, so any Raft election in it is unnecessary.
    pub steady_period: Duration,
}

impl Params {
    /// The default parameters.
    pub const DEFAULT: Self =
        Self { kills: 20, rate: 1_500, steady_period: Duration::from_secs(5) };
}

/// Measurements of how the cluster recovered after one node was killed.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Failover {
    /// The id of the killed node.
    pub node: u16,
    /// The number of groups that the node led.
    pub groups_led: u32,
    /// The time in milliseconds from killing the node until every mailbox had accepted a message
    /// again.
    pub recovery_ms: f64,
    /// The number of mailboxes that did not recover: they accepted no message between the kill and
    /// the restart of the node.
    pub unrecovered_mailboxes: usize,
}

/// The results of the failover benchmark.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct FailoverReport {
    /// The number of shards.
    pub shards: u16,
    /// The requested send rate, in messages per second.
    pub rate: u32,
    /// The number of accepted messages, all of which were delivered.
    pub accepted: u64,
    /// The median failover time, in milliseconds.
    pub recovery_p50_ms: f64,
    /// The longest failover time, in milliseconds.
    pub recovery_max_ms: f64,
    /// The total duration of the fault-free periods, in seconds.
    pub steady_seconds: f64,
    /// Leadership changes during the fault-free periods.
    pub steady_leadership: LeadershipChanges,
    /// The failover measurements for each time that a node was killed.
    pub kills: Vec<Failover>,
}

/// Runs the failover benchmark on a new cluster.
///
/// # Errors
/// Returns an error if a node or mailbox does not recover, or if a message is lost.
pub async fn run(spec: &ClusterSpec, params: Params) -> Result<FailoverReport> {
    ensure!(
        params.kills > 0 && params.rate > 0,
        "the number of kills and the rate must be positive"
    );
    let config = WorkloadConfig {
        mailboxes: MAILBOXES,
        senders: SENDERS_PER_MAILBOX,
        send_interval: Duration::from_secs(1) * MAILBOXES * SENDERS_PER_MAILBOX / params.rate,
        messages_per_node: MESSAGES_PER_NODE,
        ..WorkloadConfig::light()
    };
    let mut scenario = Scenario::start(spec.to_options("load-kill"), config).await?;
    scenario.workload.driver.start_recipients();
    let ids = scenario.cluster.ids();
    let mut steady_changes = LeadershipChanges { elections: 0, terms: Some(0) };
    for kill in 1..=params.kills {
        scenario.cluster.wait_healthy(STABLE_TIMEOUT).await?;
        let (nodes, endpoints) = (scenario.cluster.nodes().to_vec(), scenario.cluster.endpoints());
        let before = LeadershipSnapshot::capture(&nodes, &endpoints).await?;
        scenario.run_traffic(params.steady_period).await?;
        steady_changes = steady_changes
            .merge(before.changes_until(&LeadershipSnapshot::capture(&nodes, &endpoints).await?));
        let node = ids[kill as usize % ids.len()];
        eprintln!("kill {kill} of {}: node {node}", params.kills);
        scenario.inject(Fault::Kill { nodes: vec![node] }).await?;
        scenario.run_traffic(OBSERVATION_WINDOW).await?;
        scenario.inject(Fault::Restart { nodes: vec![node] }).await?;
    }
    let recorder = scenario.recorder.clone();
    let expectation = Expectation {
        nodes: usize::from(spec.nodes),
        ..Expectation::three_nodes(OBSERVATION_WINDOW, MAX_DOWNTIME)
    };
    let (verdict, report) = scenario.finish(&expectation).await?;
    ensure!(verdict.passed() && report.missing == 0, "{verdict}");
    let failovers = find_failovers(&recorder.history());
    // Fail the benchmark if a mailbox never accepted a message after a kill. The reported failover
    // times would not reveal such a mailbox.
    let unrecovered = failovers.iter().find(|kill| kill.unrecovered_mailboxes > 0);
    ensure!(unrecovered.is_none(), "some mailboxes did not recover after a kill: {unrecovered:?}");
    let recovery_ms = || failovers.iter().map(|kill| kill.recovery_ms);
    Ok(FailoverReport {
        shards: spec.shards,
        rate: params.rate,
        accepted: report.accepted,
        recovery_p50_ms: median(recovery_ms()),
        recovery_max_ms: recovery_ms().fold(0.0, f64::max),
        steady_seconds: (params.steady_period * params.kills).as_secs_f64(),
        steady_leadership: steady_changes,
        kills: failovers,
    })
}

/// Finds each kill of a node in a history, and measures how long the cluster took to recover from
/// it.
fn find_failovers(history: &History) -> Vec<Failover> {
    let faults: Vec<_> = history
        .events
        .iter()
        .filter_map(|event| match (&event.operation, event.phase) {
            (Operation::Fault { fault, targets, .. }, Phase::Invoke) => {
                Some((event.at, fault, targets))
            }
            _ => None,
        })
        .collect();
    let mut failovers = Vec::new();
    for (i, (at, fault, targets)) in faults.iter().enumerate() {
        let Fault::Kill { nodes } = fault else { continue };
        let until = faults.get(i + 1).map_or(Duration::MAX, |(at, ..)| *at);
        let recovery = recovery_times(history, *at, until);
        let slowest = recovery.values().flatten().max().copied().unwrap_or_default();
        failovers.push(Failover {
            node: nodes.first().copied().unwrap_or_default(),
            groups_led: targets.iter().map(|target| target.leader_count).sum(),
            recovery_ms: slowest.as_secs_f64() * 1000.0,
            unrecovered_mailboxes: recovery.values().filter(|recovery| recovery.is_none()).count(),
        });
    }
    failovers
}

/// Returns the time from `killed_at` until each previously active mailbox accepted a message again.
/// The time is `None` if the mailbox accepted nothing before `until`.
fn recovery_times(
    history: &History,
    killed_at: Duration,
    until: Duration,
) -> BTreeMap<MailboxNumber, Option<Duration>> {
    let mut active = BTreeSet::new();
    let mut recovered = BTreeMap::new();
    for event in history.events.iter().filter(|event| event.phase == Phase::Ok) {
        let Operation::Send { mailbox, .. } = event.operation else { continue };
        if event.at < killed_at {
            active.insert(mailbox);
        } else if event.at >= killed_at + IN_FLIGHT_GRACE_PERIOD && event.at < until {
            recovered.entry(mailbox).or_insert(event.at - killed_at);
        }
    }
    active.into_iter().map(|mailbox| (mailbox, recovered.get(&mailbox).copied())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::test_histories::{A, B, HistoryBuilder};

    const MS: Duration = Duration::from_millis(1);

    fn kill_fault(node: u16) -> Fault {
        Fault::Kill { nodes: vec![node] }
    }

    #[test]
    fn failover_time_is_that_of_slowest_mailbox() {
        let mut writer = HistoryBuilder::default();
        writer.send_ok(A, 1, 1).send_ok(B, 1, 2).fault(kill_fault(2));
        writer.wait(60 * MS).send_ok(A, 1, 3).wait(300 * MS).send_ok(B, 1, 4);
        writer.fault(Fault::Restart { nodes: vec![2] }).wait(900 * MS).send_ok(A, 1, 5);
        let [kill] = find_failovers(&writer.build())[..] else {
            panic!("expected exactly one failover")
        };
        assert!((360.0..420.0).contains(&kill.recovery_ms), "{kill:?}");
        assert_eq!((kill.node, kill.unrecovered_mailboxes), (2, 0));
    }

    #[test]
    fn mailbox_that_never_recovers_is_reported() {
        let mut writer = HistoryBuilder::default();
        writer
            .send_ok(A, 1, 1)
            .send_ok(B, 1, 2)
            .fault(kill_fault(1))
            .wait(60 * MS)
            .send_ok(A, 1, 3);
        let [kill] = find_failovers(&writer.build())[..] else {
            panic!("expected exactly one failover")
        };
        assert_eq!(kill.unrecovered_mailboxes, 1);
    }

    #[test]
    fn in_flight_response_does_not_count_as_recovery() {
        let mut writer = HistoryBuilder::default();
        writer.send_ok(A, 1, 1).send(Phase::Invoke, A, 1, 2).fault(kill_fault(1));
        writer.send(Phase::Ok, A, 1, 2).wait(500 * MS).send_ok(A, 1, 3);
        let [kill] = find_failovers(&writer.build())[..] else {
            panic!("expected exactly one failover")
        };
        assert!(kill.recovery_ms >= 500.0, "{kill:?}");
    }
}
