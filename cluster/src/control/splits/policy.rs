//! Decides when a shard is split automatically. This module performs no I/O.

use std::time::Duration;

use tokio::time::Instant;

use crate::{metadata::topology::Topology, model::ShardId};

/// Snapshot size above which a shard is split. Blobs do not count. A replica of this size is copied
/// to another node in about a minute.
const MAX_SHARD_BYTES: u64 = 4 * 1024 * 1024 * 1024;
/// Sustained rate above which a shard is split. A shard applies its commands on one thread, which
/// this rate keeps about half busy.
const MAX_COMMANDS_PER_SECOND: u64 = 20_000;
/// Period over which a shard's command rate is averaged. A split cannot be undone, so a short burst
/// must not cause one.
const RATE_WINDOW: Duration = Duration::from_secs(5 * 60);
/// Number of shards per node above which load causes no further splits. More shards would only
/// share the same CPUs. The limit also bounds the splits that a single busy mailbox can cause.
const MAX_BUSY_SHARDS_PER_NODE: usize = 4;

/// The measurements of a shard that the policy needs.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ShardSample {
    /// The index of the last applied log entry.
    pub(super) applied_index: u64,
    /// The number of commands that the replica has applied since it was opened.
    pub(super) applied_commands: u64,
    /// The index of the last log entry in the current snapshot.
    pub(super) snapshot_index: u64,
    /// The size of the current snapshot.
    pub(super) snapshot_bytes: u64,
}

/// The action that the policy recommends for a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Advice {
    Keep,
    /// Write a snapshot, to learn the shard's current size.
    Measure,
    /// Split the shard. Contains the reason, for logs.
    Split(&'static str),
}

/// The observations of one shard since this node became its leader, or since its last split.
#[derive(Debug)]
pub(super) struct ShardWatch {
    /// The applied index when the observations began. An older snapshot may still contain rows that
    /// a split has removed.
    first_index: u64,
    has_requested_snapshot: bool,
    /// The start of the current `RATE_WINDOW`, and the number of applied commands at that time.
    window: (Instant, u64),
    /// The average number of commands per second in the last complete window.
    rate: u64,
}

impl ShardWatch {
    pub(super) fn new(sample: ShardSample, now: Instant) -> Self {
        let window = (now, sample.applied_commands);
        Self { first_index: sample.applied_index, has_requested_snapshot: false, window, rate: 0 }
    }

    /// Records a sample of `shard` and returns the recommended action.
    pub(super) fn advise(
        &mut self,
        is_automatic: bool,
        (topology, shard): (&Topology, ShardId),
        sample: ShardSample,
        now: Instant,
    ) -> Advice {
        let elapsed = now.saturating_duration_since(self.window.0);
        if elapsed >= RATE_WINDOW {
            self.rate = sample.applied_commands.saturating_sub(self.window.1) / elapsed.as_secs();
            self.window = (now, sample.applied_commands);
        }
        if !is_automatic || topology.check_splittable(shard).is_err() {
            return Advice::Keep;
        }
        let nodes = topology.members.iter().filter(|member| member.can_host_replicas()).count();
        let width = |shard| topology.slots(shard).len();
        if nodes > topology.shards.len() && topology.shards().map(width).max() == Some(width(shard))
        {
            return Advice::Split("the cluster has more nodes than shards");
        }
        if self.rate > MAX_COMMANDS_PER_SECOND
            && topology.shards.len() < nodes * MAX_BUSY_SHARDS_PER_NODE
        {
            return Advice::Split("the shard is too busy");
        }
        if sample.snapshot_bytes <= MAX_SHARD_BYTES {
            Advice::Keep
        } else if sample.snapshot_index >= self.first_index {
            Advice::Split("the shard is too large")
        } else if std::mem::replace(&mut self.has_requested_snapshot, true) {
            Advice::Keep
        } else {
            Advice::Measure
        }
    }
}

#[cfg(test)]
mod tests {
    use heliograph_transport::NodeId;

    use super::*;
    use crate::{
        SUPPORTED_FEATURES,
        metadata::{group_placement::Placement, member::ClusterMember, settings::ClusterSettings},
    };

    const SHARD: ShardId = ShardId(0);

    fn topology(nodes: u16, shards: usize) -> Topology {
        let member = |id| ClusterMember::initial(NodeId(id), format!("node-{id}:1"), String::new());
        let placement = Placement::initial(&[NodeId(1)]);
        Topology {
            version: 1,
            members: (1..=nodes).map(|id| ClusterMember { admitted: true, ..member(id) }).collect(),
            metadata: placement.clone(),
            shards: vec![placement; shards],
            settings: ClusterSettings::default(),
            features: SUPPORTED_FEATURES,
            extensions: Default::default(),
        }
    }

    /// Returns the advice for a shard that was first sampled empty, `elapsed` earlier.
    fn advice(topology: &Topology, sample: ShardSample, elapsed: Duration) -> Advice {
        let start = Instant::now();
        let mut watch = ShardWatch::new(ShardSample::default(), start);
        watch.advise(true, (topology, SHARD), sample, start + elapsed)
    }

    #[test]
    fn shard_is_split_only_while_nodes_outnumber_shards() {
        let advice = |topology| advice(&topology, ShardSample::default(), Duration::ZERO);
        assert!(matches!(advice(topology(5, 4)), Advice::Split(_)));
        assert_eq!(advice(topology(4, 4)), Advice::Keep);
    }

    #[test]
    fn only_sustained_load_causes_a_split_and_only_up_to_a_limit() {
        let commands = 2 * MAX_COMMANDS_PER_SECOND * RATE_WINDOW.as_secs();
        let busy = ShardSample { applied_commands: commands, ..ShardSample::default() };
        assert_eq!(advice(&topology(3, 3), busy, RATE_WINDOW / 2), Advice::Keep);
        assert!(matches!(advice(&topology(3, 3), busy, RATE_WINDOW), Advice::Split(_)));
        assert_eq!(advice(&topology(3, 3), busy, RATE_WINDOW * 3), Advice::Keep);
        assert_eq!(advice(&topology(3, 12), busy, RATE_WINDOW), Advice::Keep);
    }

    #[test]
    fn large_shard_is_split_only_on_a_recent_snapshot() {
        let (topology, now) = (topology(3, 3), Instant::now());
        let old = ShardSample {
            applied_index: 10,
            snapshot_index: 5,
            snapshot_bytes: MAX_SHARD_BYTES + 1,
            ..ShardSample::default()
        };
        let mut watch = ShardWatch::new(old, now);
        let mut advise = |sample| watch.advise(true, (&topology, SHARD), sample, now);
        assert_eq!([advise(old), advise(old)], [Advice::Measure, Advice::Keep]);
        assert!(matches!(advise(ShardSample { snapshot_index: 10, ..old }), Advice::Split(_)));
    }
}
