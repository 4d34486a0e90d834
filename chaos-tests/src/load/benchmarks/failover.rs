//! `kill -9` of leaders' nodes under a steady load: how long until their mailboxes accept again, and
//! whether anybody is given up who lives.
//!
//! Senders and recipients are those of the fault tests ([`crate::workload`]): they keep their pace,
//! move to another node when theirs is gone, and write down what they see, so that the same run
//! also tells whether anything was lost. Which mailbox a node leads is the cluster's secret; so all
//! of them are looked at, enough that every shard has one, and the last to accept again counts.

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

/// Mailboxes: three for each of 16 shards on average, more where there are fewer.
const MAILBOXES: u32 = 48;
/// Senders of each: one waits at times for a node that is gone.
const SENDERS_PER_MAILBOX: u32 = 2;
/// Messages after which a client moves to the next node.
const MESSAGES_PER_NODE: u32 = 200;
/// How long traffic is looked at after a kill before the node is started again.
const OBSERVATION_WINDOW: Duration = Duration::from_secs(4);
/// What the run fails for.
const MAX_DOWNTIME: Duration = Duration::from_secs(30);
/// Answers that were on their way when their leader died come within this; they say nothing.
const IN_FLIGHT_GRACE_PERIOD: Duration = Duration::from_millis(30);

/// What to measure.
#[derive(Clone, Copy, Debug)]
pub struct Params {
    /// How many kills, the nodes in turn.
    pub kills: u32,
    /// Messages a second, of all senders together.
    pub rate: u32,
    /// How long nothing happens before each kill; elections in it are false ones.
    pub steady_period: Duration,
}

impl Params {
    /// What the bars are measured with.
    pub const DEFAULT: Self =
        Self { kills: 20, rate: 1_500, steady_period: Duration::from_secs(5) };
}

/// What followed one kill.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Failover {
    /// Which node.
    pub node: u16,
    /// How many groups it led.
    pub led: u32,
    /// Milliseconds from the kill until the last mailbox had accepted a message again.
    pub again_ms: f64,
    /// Mailboxes that accepted nothing before the node was started again.
    pub never: usize,
}

/// What came of it.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct FailoverReport {
    /// Shards.
    pub shards: u16,
    /// Messages a second that were asked for.
    pub rate: u32,
    /// Messages accepted, none of which was lost.
    pub accepted: u64,
    /// The median of the kills.
    pub again_p50_ms: f64,
    /// The worst of them.
    pub again_max_ms: f64,
    /// How long nobody was dead or coming back.
    pub calm_seconds: f64,
    /// Who led in that time.
    pub calm: LeadershipChanges,
    /// The kills.
    pub kills: Vec<Failover>,
}

/// Runs it.
///
/// # Errors
/// When a node does not come back, or a message was lost.
pub async fn run(spec: &ClusterSpec, params: Params) -> Result<FailoverReport> {
    ensure!(params.kills > 0 && params.rate > 0, "nothing is killed, or nothing sent");
    let config = WorkloadConfig {
        mailboxes: MAILBOXES,
        senders: SENDERS_PER_MAILBOX,
        send_interval: Duration::from_secs(1) * MAILBOXES * SENDERS_PER_MAILBOX / params.rate,
        messages_per_node: MESSAGES_PER_NODE,
        ..WorkloadConfig::light()
    };
    let mut scenario = Scenario::start(spec.to_options("load-kill"), config).await?;
    scenario.workload.start_recipients();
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
    // It would hide in the figures.
    let unrecovered = failovers.iter().find(|kill| kill.never > 0);
    ensure!(unrecovered.is_none(), "mailboxes accepted nothing more: {unrecovered:?}");
    let recovery_ms = || failovers.iter().map(|kill| kill.again_ms);
    Ok(FailoverReport {
        shards: spec.shards,
        rate: params.rate,
        accepted: report.accepted,
        again_p50_ms: median(recovery_ms()),
        again_max_ms: recovery_ms().fold(0.0, f64::max),
        calm_seconds: (params.steady_period * params.kills).as_secs_f64(),
        calm: steady_changes,
        kills: failovers,
    })
}

/// What followed each kill of a history.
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
    for (i, (at, fault, hit)) in faults.iter().enumerate() {
        let Fault::Kill { nodes } = fault else { continue };
        let until = faults.get(i + 1).map_or(Duration::MAX, |(at, ..)| *at);
        let recovery = recovery_times(history, *at, until);
        let slowest = recovery.values().flatten().max().copied().unwrap_or_default();
        failovers.push(Failover {
            node: nodes.first().copied().unwrap_or_default(),
            led: hit.iter().map(|hit| hit.leader_count).sum(),
            again_ms: slowest.as_secs_f64() * 1000.0,
            never: recovery.values().filter(|recovery| recovery.is_none()).count(),
        });
    }
    failovers
}

/// For each mailbox that had accepted messages before `at`, how long after it the first one more was
/// accepted; where none was before `until`, nothing.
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
        let [kill] = find_failovers(&writer.build())[..] else { panic!("one kill") };
        assert!((360.0..420.0).contains(&kill.again_ms), "{kill:?}");
        assert_eq!((kill.node, kill.never), (2, 0));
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
        let [kill] = find_failovers(&writer.build())[..] else { panic!("one kill") };
        assert_eq!(kill.never, 1);
    }

    #[test]
    fn in_flight_response_does_not_count_as_recovery() {
        let mut writer = HistoryBuilder::default();
        writer.send_ok(A, 1, 1).send(Phase::Invoke, A, 1, 2).fault(kill_fault(1));
        writer.send(Phase::Ok, A, 1, 2).wait(500 * MS).send_ok(A, 1, 3);
        let [kill] = find_failovers(&writer.build())[..] else { panic!("one kill") };
        assert!(kill.again_ms >= 500.0, "{kill:?}");
    }
}
