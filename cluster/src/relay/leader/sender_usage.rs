//! What waits of each sender in the whole cluster, as far as it is much: leaders tell each other. Pure.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::{machine::UsageTotals, model::ShardId};

/// Senders that a leader tells of for one shard, those who have most: 50 KiB.
pub(crate) const MAX_REPORTED_SENDERS: usize = 2_048;
/// What has not changed is told again this often, since notices may be lost.
const RESEND_INTERVAL: Duration = Duration::from_secs(5);
/// What nobody tells of any more counts so long: its shard has no leader, and takes nothing.
const REPORT_TTL: Duration = Duration::from_secs(60);

/// What the leader of a shard tells.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ShardUsageReport {
    pub(crate) shard: ShardId,
    /// Its term: a later leader knows better.
    pub(crate) term: u64,
    /// By the hashes of their ids.
    pub(crate) senders: Vec<(u64, UsageTotals)>,
    /// Mebibytes that wait of those who had registered within a day when they sent.
    pub(crate) new_device_mib: u64,
}

impl ShardUsageReport {
    fn is_empty(&self) -> bool {
        self.senders.is_empty() && self.new_device_mib == 0
    }
}

struct ReportEntry {
    report: ShardUsageReport,
    updated_at: Instant,
    /// When it was last told to others, where this node leads the shard.
    broadcast_at: Option<Instant>,
}

/// How much one sender may have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SenderLimit {
    pub(crate) messages: u32,
    pub(crate) bytes: u64,
}

impl SenderLimit {
    /// 0 bounds nothing.
    pub(crate) fn new(messages: u32, bytes: u64) -> Self {
        let messages = if messages == 0 { u32::MAX } else { messages };
        Self { messages, bytes: if bytes == 0 { u64::MAX } else { bytes } }
    }

    /// Whether who has this has all that is allowed.
    pub(crate) fn is_reached(self, usage: UsageTotals) -> bool {
        usage.messages >= self.messages || usage.bytes >= self.bytes
    }

    /// The lesser of both.
    pub(crate) fn min(self, other: Self) -> Self {
        Self { messages: self.messages.min(other.messages), bytes: self.bytes.min(other.bytes) }
    }
}

/// See the module.
#[derive(Default)]
pub(crate) struct ClusterSenderUsage(BTreeMap<ShardId, ReportEntry>);

impl ClusterSenderUsage {
    /// Takes what another leader tells.
    pub(crate) fn record_remote(&mut self, report: ShardUsageReport, now: Instant) {
        if self.0.get(&report.shard).is_none_or(|existing| existing.report.term <= report.term) {
            self.0
                .insert(report.shard, ReportEntry { report, updated_at: now, broadcast_at: None });
        }
    }

    /// Takes what this node has counted of a shard that it leads; answers whether the others have to know.
    pub(crate) fn record_local(&mut self, report: &ShardUsageReport, now: Instant) -> bool {
        let previous = self.0.get(&report.shard);
        if previous.is_some_and(|existing| existing.report.term > report.term) {
            return false;
        }
        let had_usage = previous.is_some_and(|existing| !existing.report.is_empty());
        let should_broadcast = match previous.and_then(|existing| {
            existing.broadcast_at.map(|broadcast_at| (broadcast_at, &existing.report))
        }) {
            Some((broadcast_at, existing)) => {
                existing != report || !report.is_empty() && now >= broadcast_at + RESEND_INTERVAL
            }
            // It leads since a moment ago: what the leader before it told may still count.
            None => had_usage || !report.is_empty(),
        };
        let broadcast_at = match previous.and_then(|existing| existing.broadcast_at) {
            Some(broadcast_at) if !should_broadcast => broadcast_at,
            _ => now,
        };
        let entry = ReportEntry {
            report: report.clone(),
            updated_at: now,
            broadcast_at: Some(broadcast_at),
        };
        self.0.insert(report.shard, entry);
        should_broadcast
    }

    /// Bytes that wait of newcomers.
    pub(crate) fn new_device_bytes(&self) -> u64 {
        self.0.values().map(|entry| entry.report.new_device_mib << 20).sum()
    }

    /// Those who have used up what `least` allows, which is the least that anybody is allowed.
    pub(crate) fn heavy_senders(
        &mut self,
        min_limit: SenderLimit,
        now: Instant,
    ) -> HashMap<u64, UsageTotals> {
        self.0.retain(|_, entry| now < entry.updated_at + REPORT_TTL);
        let mut totals: HashMap<u64, UsageTotals> = HashMap::new();
        for (sender, usage) in self.0.values().flat_map(|entry| &entry.report.senders) {
            let total = totals.entry(*sender).or_default();
            *total = total.saturating_add(*usage);
        }
        totals.retain(|_, usage| min_limit.is_reached(*usage));
        totals
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(shard: u16, term: u64, senders: &[(u64, u32)]) -> ShardUsageReport {
        let usage = |(sender, messages): &(u64, u32)| {
            (*sender, UsageTotals { messages: *messages, bytes: 1 })
        };
        ShardUsageReport {
            shard: ShardId(shard),
            term,
            senders: senders.iter().map(usage).collect(),
            new_device_mib: 0,
        }
    }

    fn over_limit(usage: &mut ClusterSenderUsage, now: Instant) -> Vec<u64> {
        let mut over_limit: Vec<_> =
            usage.heavy_senders(SenderLimit::new(100, 0), now).into_keys().collect();
        over_limit.sort_unstable();
        over_limit
    }

    #[test]
    fn usage_is_summed_once_per_shard() {
        let (mut usage, now) = (ClusterSenderUsage::default(), Instant::now());
        usage.record_remote(report(1, 1, &[(7, 60), (8, 60)]), now);
        assert!(usage.record_local(&report(2, 1, &[(7, 60)]), now));
        assert_eq!(over_limit(&mut usage, now), [7]);
        // A new leader tells the same of its shard: it does not count twice.
        usage.record_remote(report(1, 2, &[(7, 60), (8, 60)]), now);
        assert_eq!(over_limit(&mut usage, now), [7]);
        usage.record_remote(report(1, 1, &[(8, 500)]), now);
        assert_eq!(over_limit(&mut usage, now), [7], "it was overtaken");
        usage.record_remote(report(1, 2, &[]), now);
        assert!(over_limit(&mut usage, now).is_empty());
        usage.record_remote(report(3, 1, &[(9, 100)]), now);
        assert_eq!(over_limit(&mut usage, now), [9]);
        assert!(over_limit(&mut usage, now + REPORT_TTL).is_empty());
    }

    #[test]
    fn report_is_broadcast_only_on_change_or_resend_interval() {
        let (mut usage, now) = (ClusterSenderUsage::default(), Instant::now());
        assert!(!usage.record_local(&report(1, 1, &[]), now));
        assert!(!usage.record_local(&report(1, 1, &[]), now + 10 * RESEND_INTERVAL));
        assert!(usage.record_local(&report(1, 1, &[(7, 60)]), now));
        assert!(!usage.record_local(&report(1, 1, &[(7, 60)]), now));
        assert!(
            usage.record_local(&report(1, 1, &[(7, 60)]), now + RESEND_INTERVAL),
            "a notice may be lost"
        );
        assert!(usage.record_local(&report(1, 1, &[]), now + RESEND_INTERVAL));
        assert!(!usage.record_local(&report(1, 1, &[]), now + 3 * RESEND_INTERVAL));
        // Whoever comes to lead says so where the leader before it told of somebody.
        usage.record_remote(report(2, 4, &[(7, 60)]), now);
        assert!(usage.record_local(&report(2, 5, &[]), now));
        assert!(!usage.record_local(&report(2, 5, &[]), now));
    }
}
