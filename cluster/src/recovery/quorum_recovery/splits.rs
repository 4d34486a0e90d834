//! Reconciles the shard splits that the survivors have seen.
//!
//! A split involves three logs: those of the metadata group, the parent and the child. Each log
//! replicates on its own, so the survivors can be at a different stage of the split in each. The
//! recovery always moves the groups that lag forward, because a committed split cannot be undone.

use std::{collections::BTreeMap, io, ops::Range, sync::Arc};

use crate::{
    Stores, Topology,
    machine::Split,
    metadata::{group_ids::group_of, shard_map::SplitStep},
    model::{ShardId, Slot},
    recovery::integrity::replay::{OnSplit, open_stopped_shard, replay},
    replication::{raft::GroupLog, replicas::drop_group},
    runtime::spawn_blocking,
};

/// The splits that one replica has seen. The default describes a replica that has seen none.
#[derive(Clone, Debug, Default)]
pub(super) struct SplitProgress {
    /// The replica's slots at its checkpoint, or `None` before its first split.
    at_checkpoint: Option<Range<u16>>,
    /// The replica's slots at the end of its log, or `None` before its first split.
    at_end: Option<Range<u16>>,
    /// The shards that the log splits off after the checkpoint.
    children: Vec<ShardId>,
}

impl SplitProgress {
    /// Reads the progress of the stopped replica of `shard`.
    pub(super) async fn read(
        stores: &Stores,
        topology: &Topology,
        shard: ShardId,
    ) -> io::Result<Self> {
        let state = open_stopped_shard(stores, topology, shard).await?;
        let (at_checkpoint, mut children) = (state.owned_slots(), Vec::new());
        replay(&state, |split| {
            children.extend((split.parent == shard).then_some(split.child));
            OnSplit::Apply
        })
        .await?;
        Ok(Self { at_checkpoint, at_end: state.owned_slots(), children })
    }

    /// Returns `true` if the replica's checkpoint precedes `split`, so that it can still be forked.
    pub(super) fn can_fork(&self, split: &Split) -> bool {
        contains(self.at_checkpoint.as_ref(), split.child_first_slot)
    }

    /// Returns the splits of `shard` that the replica's log lacks, oldest first.
    pub(super) fn missing_splits(&self, topology: &Topology, shard: ShardId) -> Vec<Split> {
        let is_missing = |split: &Split| match split.child == shard {
            true => self.first_slot() != Some(split.child_first_slot),
            false => split.parent == shard && self.owns(split.child_first_slot),
        };
        topology.shards().filter_map(|child| topology.split_of(child)).filter(is_missing).collect()
    }

    fn owns(&self, slot: Slot) -> bool {
        contains(self.at_end.as_ref(), slot)
    }

    fn first_slot(&self) -> Option<Slot> {
        self.at_end.as_ref().map(|slots| Slot(slots.start))
    }
}

fn contains(slots: Option<&Range<u16>>, slot: Slot) -> bool {
    slots.is_none_or(|slots| slots.contains(&slot.0))
}

/// Adds to `topology` the splits that it lacks although their parents have logged them. Returns the
/// parent and the child of each added split.
///
/// A child alone is no evidence of a split, because it may come from a history that the cluster has
/// abandoned. Its node quarantines such a child.
///
/// # Errors
/// Returns the id of a child that no survivor has, although its parent has given slots to it.
pub(super) fn add_unknown_splits(
    topology: &mut Topology,
    progress: &BTreeMap<ShardId, SplitProgress>,
) -> Result<Vec<(ShardId, ShardId)>, ShardId> {
    let mut added = Vec::new();
    loop {
        let child = ShardId(topology.shard_count());
        let has_lost_slots = |shard: &ShardId| {
            let last_slot = Slot(topology.slots(*shard).end - 1);
            progress.get(shard).is_some_and(|it| !it.owns(last_slot))
        };
        let parents = Vec::from_iter(topology.shards().filter(has_lost_slots));
        if parents.is_empty() {
            return Ok(added);
        }
        let first_slot = progress.get(&child).and_then(SplitProgress::first_slot);
        let is_parent = |shard: &ShardId| {
            progress[shard].children.contains(&child)
                || first_slot.is_some_and(|slot| topology.shard_of(slot) == *shard)
        };
        let parent = parents.into_iter().find(is_parent).ok_or(child)?;
        // This step fails at the maximum number of shards, which bounds the loop.
        topology.apply_split_step(parent, child, SplitStep::Force).map_err(|_| child)?;
        added.push((parent, child));
    }
}

/// Copies the stopped parent's state just before `split` to the child's group. The copy stays an
/// incomplete fork until the caller writes a vote to its log.
pub(super) async fn fork(stores: &Stores, topology: &Topology, split: &Split) -> io::Result<()> {
    let (from, to) = (group_of(split.parent), group_of(split.child));
    drop_group(stores, to).await.map_err(io::Error::other)?;
    let parent = open_stopped_shard(stores, topology, split.parent).await?;
    replay(&parent, |it| if it.child == split.child { OnSplit::Stop } else { OnSplit::Apply })
        .await?;
    let (meta, snapshot) = parent.write_snapshot().await?;
    let position = meta.last_log_id.ok_or_else(|| io::Error::other("the parent's log is empty"))?;
    // Write the log first, because it marks the other data as part of an incomplete fork.
    let log = GroupLog::new(Arc::clone(&stores.log), to, parent.log().incarnation());
    log.purge_up_to(&position).await.map_err(io::Error::other)?;
    let Stores { snapshots, blobs, .. } = stores.clone();
    let copied = spawn_blocking(move || {
        snapshots.copy(&snapshot, to)?;
        let mut chunks = Vec::new();
        blobs.for_each_chunk(from, &mut |blob, index| chunks.push((blob, index)))?;
        blobs.link(from, to, &chunks)
    });
    copied.await.map(drop).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use heliograph_transport::NodeId;

    use super::*;
    use crate::metadata::{group_placement::Placement, settings::ClusterSettings};

    /// Adds the unknown splits to a topology with one shard. Each replica is given by its shard and
    /// the slots at its checkpoint.
    fn unknown_splits(replicas: &[(u16, Range<u16>)]) -> Result<Vec<(u16, u16)>, u16> {
        let placement = Placement::initial(&[NodeId(1)]);
        let mut topology = Topology {
            version: 1,
            members: Vec::new(),
            metadata: placement.clone(),
            shards: vec![placement],
            settings: ClusterSettings::default(),
            features: 0,
            extensions: Default::default(),
        };
        let progress = replicas.iter().map(|(shard, slots)| {
            let (at_checkpoint, at_end) = (Some(slots.clone()), Some(slots.clone()));
            (ShardId(*shard), SplitProgress { at_checkpoint, at_end, children: Vec::new() })
        });
        let added = add_unknown_splits(&mut topology, &progress.collect()).map_err(|it| it.0)?;
        Ok(added.into_iter().map(|(parent, child)| (parent.0, child.0)).collect())
    }

    #[test]
    fn several_unknown_splits_are_added_in_order() {
        let replicas = [(0, 0..1024), (1, 2048..3072), (2, 3072..4096), (3, 1024..2048)];
        assert_eq!(unknown_splits(&replicas), Ok(vec![(0, 1), (1, 2), (0, 3)]));
    }

    #[test]
    fn child_does_not_take_slots_from_parent_that_was_not_split() {
        assert_eq!(unknown_splits(&[(0, 0..4096), (1, 2048..4096)]), Ok(vec![]));
    }

    #[test]
    fn parent_that_gave_slots_to_lost_child_is_reported() {
        assert_eq!(unknown_splits(&[(0, 0..2048)]), Err(1));
    }
}
