//! The tasks that sample this node's traffic and update the gauges for backlog and replication.
//!
//! Each of those gauges covers only the groups that this node leads, and is computed again at every
//! sample. A shard is therefore reported by one node, and a former leader stops reporting it. The
//! gauges for duplicate detection cover all of the node's replicas.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use heliograph_cluster_api::admin::Backlog;
use openraft::async_runtime::WatchReceiver as _;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use super::components::Components;
use crate::{
    metadata::{
        group_ids::{METADATA_GROUP, shard_of},
        topology::Topology,
    },
    replication::{
        membership::Membership,
        raft::{RaftGroup, node_of},
        replicas::Replicas,
    },
    runtime::spawn_blocking,
    telemetry::{metrics, traffic::SAMPLE_INTERVAL},
};

/// A shard is under-replicated if a voter has lacked an entry for this long. Replication normally
/// takes milliseconds.
const MAX_HEALTHY_LAG: Duration = Duration::from_secs(10);
/// Maximum number of log positions that are remembered per group, which is one hour of samples.
const MAX_LAG_SAMPLES: usize = 3600;
/// Mailboxes per shard and second that are read to count the backlog after a replica starts.
const INITIAL_SCAN_MAILBOXES: usize = 65_536;
/// Mailboxes per shard and second that are read to find the oldest message. This search can go on
/// for as long as old messages leave, and each mailbox may need a disk read. At this rate, it takes
/// about 1% of a CPU core per shard.
const UPDATE_SCAN_MAILBOXES: usize = 256;

/// The times at which a leader's log had reached certain indexes. They convert a follower's
/// position to a lag in seconds.
#[derive(Debug, Default)]
struct LogTimes(VecDeque<(u64, Instant)>);

impl LogTimes {
    /// Records the leader's last index, and forgets the entries that all followers have.
    fn update(&mut self, last_index: u64, slowest_index: u64, now: Instant) {
        let is_new = self.0.back().is_none_or(|(index, _)| *index < last_index);
        if is_new && self.0.len() < MAX_LAG_SAMPLES {
            self.0.push_back((last_index, now));
        }
        self.0.retain(|(index, _)| *index > slowest_index);
    }

    /// Returns for how long a follower whose log ends at `matched_index` has lacked an entry.
    fn lag(&self, matched_index: u64, now: Instant) -> Duration {
        let first_missing = self.0.iter().find(|(index, _)| *index > matched_index);
        first_missing.map_or(Duration::ZERO, |(_, since)| now - *since)
    }
}

/// The state of replication in one group or in several.
#[derive(Debug, Default, PartialEq, Eq)]
struct Replication {
    lag_entries: u64,
    lag: Duration,
    under_replicated: u32,
}

impl Replication {
    /// Evaluates one group. `matched` has the last replicated index of each available voter,
    /// including the leader.
    fn of_group(
        last_index: u64,
        matched: &[u64],
        wanted_voters: usize,
        times: &mut LogTimes,
        now: Instant,
    ) -> Self {
        let slowest = matched.iter().copied().min().unwrap_or(last_index);
        times.update(last_index, slowest, now);
        let current = matched.iter().filter(|index| times.lag(**index, now) < MAX_HEALTHY_LAG);
        Self {
            lag_entries: last_index.saturating_sub(slowest),
            lag: times.lag(slowest, now),
            under_replicated: (current.count() < wanted_voters).into(),
        }
    }

    fn merge(self, other: Self) -> Self {
        Self {
            lag_entries: self.lag_entries.max(other.lag_entries),
            lag: self.lag.max(other.lag),
            under_replicated: self.under_replicated + other.under_replicated,
        }
    }
}

/// Samples the traffic and updates the gauges once per second. Never returns.
pub(super) async fn run(node: Arc<Components>) {
    let mut ticker = interval(SAMPLE_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut log_times = BTreeMap::new();
    loop {
        ticker.tick().await;
        node.process.traffic.sample(node.relay.sessions.index.count());
        let Some(topology) = node.membership.topology() else { continue };
        let (mut backlog, mut replication) = (Backlog::default(), Replication::default());
        let mut previous_times = std::mem::take(&mut log_times);
        for group in node.replicas.all_groups() {
            if group.id == METADATA_GROUP || group.leased_term().is_none() {
                continue;
            }
            backlog = backlog.merge(node.replicas.backlog(&group).unwrap_or_default());
            let mut times: LogTimes = previous_times.remove(&group.id).unwrap_or_default();
            let (last_index, matched) = voter_progress(&group, &node.membership, &topology);
            let (wanted, now) = (topology.settings.replicas.into(), Instant::now());
            let state = Replication::of_group(last_index, &matched, wanted, &mut times, now);
            replication = replication.merge(state);
            log_times.insert(group.id, times);
        }
        ::metrics::gauge!(metrics::WAITING_MESSAGES).set(backlog.messages as f64);
        ::metrics::gauge!(metrics::WAITING_BYTES).set(backlog.bytes as f64);
        ::metrics::gauge!(metrics::OLDEST_WAITING_SECONDS).set(backlog.oldest_age_seconds as f64);
        ::metrics::gauge!(metrics::REPLICA_LAG_ENTRIES).set(replication.lag_entries as f64);
        ::metrics::gauge!(metrics::REPLICA_LAG_SECONDS).set(replication.lag);
        ::metrics::gauge!(metrics::UNDER_REPLICATED_SHARDS).set(replication.under_replicated);
        update_dedup_gauges(&node.replicas, &topology);
    }
}

fn update_dedup_gauges(replicas: &Replicas, topology: &Topology) {
    let mut window = Duration::from_millis(topology.settings.shard_config.dedup_window_ms);
    let mut entries = 0;
    for group in replicas.all_groups() {
        let shard = shard_of(group.id).and_then(|shard| replicas.shards.get(shard));
        if let Some(usage) = shard.and_then(|shard| group.state.dedup_usage(shard.now_ms())) {
            (entries, window) = (entries + usage.0, window.min(usage.1));
        }
    }
    ::metrics::gauge!(metrics::DEDUP_ENTRIES).set(entries as f64);
    ::metrics::gauge!(metrics::DEDUP_WINDOW_SECONDS).set(window);
}

/// Returns the leader's last log index, and the last replicated index of each voter that is live,
/// has responded to this leader, and is not being re-seeded.
fn voter_progress(
    group: &RaftGroup,
    membership: &Membership,
    topology: &Topology,
) -> (u64, Vec<u64>) {
    let placement = topology.placement_of(group.id);
    let is_available = |id: &u64| {
        let node = node_of(*id);
        let is_live = membership.is_live(node);
        is_live && placement.is_none_or(|placement| !placement.reseeding.contains(&node))
    };
    let voters: Vec<u64> = group.raft.voter_ids().filter(is_available).collect();
    let metrics = group.raft.data_metrics();
    let metrics = metrics.borrow_watched();
    let last_index = metrics.last_log.as_ref().map_or(0, |log_id| log_id.index);
    let matched = |id: &u64| Some(metrics.replication.as_ref()?.get(id)?.as_ref()?.index);
    (last_index, voters.iter().filter_map(matched).collect())
}

/// Keeps the backlog of all local replicas up to date. Followers take part, so that a new leader
/// knows its backlog at once. Never returns.
pub(super) async fn scan_backlogs(replicas: Arc<Replicas>) {
    loop {
        sleep(SAMPLE_INTERVAL).await;
        for group in replicas.all_groups() {
            if !group.state.needs_backlog_scan() || !replicas.is_storage_healthy() {
                continue;
            }
            let max_mailboxes = match group.state.backlog() {
                None => INITIAL_SCAN_MAILBOXES,
                Some(_) => UPDATE_SCAN_MAILBOXES,
            };
            let state = Arc::clone(&group.state);
            // The scrubber reports and repairs unreadable rows.
            if let Err(error) = spawn_blocking(move || state.scan_backlog(max_mailboxes)).await {
                tracing::debug!(group = group.id.0, %error, "failed to count waiting messages");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_is_time_since_oldest_missing_entry_and_ends_when_follower_catches_up() {
        let (mut times, start) = (LogTimes::default(), Instant::now());
        let mut sample = |second: u64, last: u64, follower: u64| {
            let now = start + Duration::from_secs(second);
            let state = Replication::of_group(last, &[last, last, follower], 3, &mut times, now);
            (state.lag_entries, state.lag.as_secs(), state.under_replicated)
        };
        assert_eq!(sample(0, 100, 100), (0, 0, 0));
        assert_eq!(sample(60, 110, 109), (1, 0, 0), "idle time is not lag");
        assert_eq!(sample(65, 120, 109), (11, 5, 0));
        assert_eq!(sample(70, 130, 109), (21, 10, 1));
        assert_eq!(sample(71, 130, 115), (15, 6, 0));
        assert_eq!(sample(72, 130, 130), (0, 0, 0));
    }

    #[test]
    fn shard_with_unavailable_voter_is_under_replicated_without_lag() {
        let state = Replication::of_group(7, &[7, 7], 3, &mut LogTimes::default(), Instant::now());
        assert_eq!(state, Replication { under_replicated: 1, ..Replication::default() });
    }
}
