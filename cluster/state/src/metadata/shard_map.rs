//! The shard map, which assigns slots to shards, and the metadata commands that split a shard.
//!
//! A cluster starts with shards of nearly equal size. A split gives the upper half of a shard's
//! slots to a new shard, which gets the next free id. The number of shards therefore also serves as
//! the version of the map. `docs/design/replication.md#shard-splits` describes the procedure.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::topology::{PendingSplit, ShardOrigin, Topology};
use crate::{
    machine::{OutboxFork, Split},
    model::{SLOT_COUNT, ShardId, Slot},
};

/// Maximum number of shards. Each one is a Raft group with its own heartbeats and memtable, and 256
/// are enough to keep 100 nodes evenly loaded.
pub const MAX_SHARDS: u16 = 256;

/// One step of a split. Every step is idempotent. Append new variants at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SplitStep {
    /// Makes the parent's replicas prepare their copies.
    Begin,
    /// Adds the child to the shard map, with the same placement as the parent.
    Commit {
        /// The version of the parent's placement whose replicas are all prepared.
        placement_version: u64,
    },
    /// Abandons a split that is not committed yet.
    Cancel,
    /// Reports that a majority of the child's replicas has the child's data.
    Finish,
    /// Commits a split that the parent has already logged, whatever state the metadata is in. Only
    /// the offline quorum recovery writes this step.
    Force,
}

/// The reason why a step of a split was rejected. Append new variants at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SplitRejection {
    /// The parent does not exist.
    UnknownShard,
    /// Another split is in progress, or has happened since the step was planned.
    Conflict,
    /// The parent's replicas are moving or being re-seeded.
    Moving,
    /// The cluster has [`MAX_SHARDS`] shards, or the parent owns only one slot.
    Limit,
}

impl Topology {
    /// Returns the number of shards, which is also the version of the shard map.
    pub fn shard_count(&self) -> u16 {
        u16::try_from(self.shards.len()).expect("a cluster has at most 256 shards")
    }

    /// Returns the shard that owns `slot`, which is one of the 4,096 partitions of the key space.
    pub fn shard_of(&self, slot: Slot) -> ShardId {
        let initial = u32::from(slot.0) * u32::from(self.initial_shards()) / u32::from(SLOT_COUNT);
        let initial = ShardId(u16::try_from(initial).expect("the slot is below SLOT_COUNT"));
        self.origins().fold(initial, |owner, (child, origin)| {
            if origin.parent == owner && slot >= origin.first_slot { child } else { owner }
        })
    }

    /// Returns the first slot that `shard` owns. A split does not change it.
    pub fn first_slot(&self, shard: ShardId) -> Slot {
        if let Some(origin) = self.origin(shard) {
            return origin.first_slot;
        }
        let slot = u32::from(shard.0) * u32::from(SLOT_COUNT);
        let slot = slot.div_ceil(u32::from(self.initial_shards()));
        Slot(u16::try_from(slot).unwrap_or(SLOT_COUNT))
    }

    /// Returns the range of slots that `shard` owns.
    pub fn slots(&self, shard: ShardId) -> Range<u16> {
        let start = self.first_slot(shard).0;
        let starts = self.shards().map(|other| self.first_slot(other).0);
        start..starts.filter(|other| *other > start).min().unwrap_or(SLOT_COUNT)
    }

    /// Returns the shard from which `shard` was split off, or `None` for an initial shard.
    pub fn parent_of(&self, shard: ShardId) -> Option<ShardId> {
        self.origin(shard).map(|origin| origin.parent)
    }

    /// Returns the log command of the split that created `child`, or `None` for an initial shard.
    pub fn split_of(&self, child: ShardId) -> Option<Split> {
        let ShardOrigin { parent, first_slot: child_first_slot } = *self.origin(child)?;
        // Later splits may have divided the child, so consider only the older shards.
        let starts = (0..child.0).map(|older| self.first_slot(ShardId(older)).0);
        Some(Split {
            parent,
            child,
            first_slot: self.first_slot(parent),
            child_first_slot,
            end_slot: starts.filter(|it| *it > child_first_slot.0).min().unwrap_or(SLOT_COUNT),
            hasher: self.key_hasher(),
        })
    }

    /// Returns the initial shard from which `shard` descends, which may be `shard` itself.
    pub fn original_shard(&self, shard: ShardId) -> ShardId {
        self.parent_of(shard).map_or(shard, |parent| self.original_shard(parent))
    }

    /// Returns the shard that a command in slot `from` names as the destination of a message for
    /// slot `to`. This is the initial shard of `to`, or `None` if `from` has the same initial
    /// shard. The result never changes, and the sending shard applies the later splits to it.
    pub fn destination(&self, from: Slot, to: Slot) -> Option<ShardId> {
        let [from, to] = [from, to].map(|slot| self.original_shard(self.shard_of(slot)));
        (from != to).then_some(to)
    }

    /// Returns the slots of `shard`, or `None` if it never took part in a split. The shard's state
    /// machine reports the same value once it has applied the splits in this map.
    pub fn split_slots(&self, shard: ShardId) -> Option<Range<u16>> {
        let is_split = self.origin(shard).is_some() || self.has_split_since(shard, 0);
        is_split.then(|| self.slots(shard))
    }

    /// Returns the splits of `to` and of its new children that are not among a sender's `forks`,
    /// oldest first. The sender's outbox for `to` also holds the messages for those children.
    pub fn pending_forks(&self, to: ShardId, forks: &[OutboxFork]) -> Vec<OutboxFork> {
        let mut pending: Vec<OutboxFork> = Vec::new();
        for (child, &ShardOrigin { parent, first_slot }) in self.origins() {
            if (parent == to || pending.iter().any(|fork| fork.child == parent))
                && forks.iter().all(|fork| fork.child != child)
            {
                pending.push(OutboxFork { parent, child, child_first_slot: first_slot });
            }
        }
        pending
    }

    /// Returns `true` if `shard` has lost slots since the cluster had `shard_count` shards.
    pub fn has_split_since(&self, shard: ShardId, shard_count: u16) -> bool {
        self.origins().any(|(child, origin)| child.0 >= shard_count && origin.parent == shard)
    }

    /// Returns the split that is in progress, if there is one.
    pub fn splitting(&self) -> Option<&PendingSplit> {
        self.extensions.pending_split.as_ref()
    }

    /// Returns `true` if `shard` is the child of the split that is in progress. Such a shard may
    /// have neither replicas nor a leader yet.
    pub fn is_being_created(&self, shard: ShardId) -> bool {
        self.splitting().is_some_and(|split| split.child == shard)
    }

    /// Checks whether a split of `shard` can begin now.
    ///
    /// # Errors
    /// Returns the reason why it cannot.
    pub fn check_splittable(&self, shard: ShardId) -> Result<(), SplitRejection> {
        let placement = self.placement(shard).ok_or(SplitRejection::UnknownShard)?;
        if self.shard_count() >= MAX_SHARDS || self.slots(shard).len() < 2 {
            Err(SplitRejection::Limit)
        } else if self.splitting().is_some() {
            Err(SplitRejection::Conflict)
        } else if !placement.is_settled() {
            Err(SplitRejection::Moving)
        } else {
            Ok(())
        }
    }

    /// Applies one step of the split of `parent` that creates `child`.
    ///
    /// # Errors
    /// Returns the reason why the step is not possible in the current state.
    pub fn apply_split_step(
        &mut self,
        parent: ShardId,
        child: ShardId,
        step: SplitStep,
    ) -> Result<(), SplitRejection> {
        let preparing = PendingSplit { parent, child, is_committed: false };
        let committed = PendingSplit { is_committed: true, ..preparing };
        let pending = self.extensions.pending_split;
        let was_committed = self.parent_of(child) == Some(parent);
        self.extensions.pending_split = match step {
            SplitStep::Begin | SplitStep::Commit { .. } | SplitStep::Force if was_committed => {
                pending
            }
            SplitStep::Begin if pending == Some(preparing) => pending,
            SplitStep::Begin if child.0 == self.shard_count() => {
                self.check_splittable(parent)?;
                Some(preparing)
            }
            SplitStep::Commit { placement_version } if pending == Some(preparing) => {
                let placement = self.placement(parent).ok_or(SplitRejection::UnknownShard)?;
                if placement.version != placement_version || !placement.is_settled() {
                    return Err(SplitRejection::Moving);
                }
                self.add_child(parent)?;
                Some(committed)
            }
            SplitStep::Force if child.0 == self.shard_count() && child.0 < MAX_SHARDS => {
                self.add_child(parent)?;
                Some(committed)
            }
            SplitStep::Begin | SplitStep::Commit { .. } | SplitStep::Force => {
                return Err(SplitRejection::Conflict);
            }
            SplitStep::Cancel => pending.filter(|pending| *pending != preparing),
            SplitStep::Finish => pending.filter(|pending| *pending != committed),
        };
        Ok(())
    }

    fn add_child(&mut self, parent: ShardId) -> Result<(), SplitRejection> {
        let mut placement = self.placement(parent).ok_or(SplitRejection::UnknownShard)?.clone();
        // With version 0, a replica without data would initialize the child as an empty group.
        placement.version += 1;
        let slots = self.slots(parent);
        let first_slot = Slot(slots.start.midpoint(slots.end));
        self.extensions.shard_origins.push(ShardOrigin { parent, first_slot });
        self.shards.push(placement);
        Ok(())
    }

    /// Returns the number of shards with which the cluster was created.
    fn initial_shards(&self) -> u16 {
        let splits = u16::try_from(self.extensions.shard_origins.len());
        self.shard_count() - splits.expect("each split adds one of at most 256 shards")
    }

    fn origin(&self, shard: ShardId) -> Option<&ShardOrigin> {
        let index = shard.0.checked_sub(self.initial_shards())?;
        self.extensions.shard_origins.get(usize::from(index))
    }

    /// Returns each shard that a split has created, in the order of the splits.
    fn origins(&self) -> impl Iterator<Item = (ShardId, &ShardOrigin)> {
        (self.initial_shards()..).map(ShardId).zip(&self.extensions.shard_origins)
    }
}

#[cfg(test)]
mod tests {
    use heliograph_transport::NodeId;

    use super::*;
    use crate::metadata::{group_placement::Placement, settings::ClusterSettings};

    const COMMIT: SplitStep = SplitStep::Commit { placement_version: 0 };

    fn topology(shards: usize) -> Topology {
        let placement = Placement::initial(&[1, 2, 3].map(NodeId));
        Topology {
            version: 1,
            members: Vec::new(),
            metadata: placement.clone(),
            shards: vec![placement; shards],
            settings: ClusterSettings::default(),
            features: 0,
            extensions: Default::default(),
        }
    }

    fn split(topology: &mut Topology, parent: ShardId) -> Result<(), SplitRejection> {
        let child = ShardId(topology.shard_count());
        let placement_version = topology.placement(parent).unwrap().version;
        [SplitStep::Begin, SplitStep::Commit { placement_version }, SplitStep::Finish]
            .into_iter()
            .try_for_each(|step| topology.apply_split_step(parent, child, step))
    }

    #[test]
    fn every_slot_has_one_owner_after_each_split() {
        let mut topology = topology(3);
        let mut ends = Vec::new();
        for parent in [1, 3, 1, 0, 4, 2, 8, 3].map(ShardId) {
            let (before, count) = (topology.slots(parent), topology.shard_count());
            split(&mut topology, parent).unwrap();
            let (lower, upper) = (topology.slots(parent), topology.slots(ShardId(count)));
            assert_eq!(
                (lower.start, lower.end, upper.end),
                (before.start, upper.start, before.end)
            );
            assert!(lower.len().abs_diff(upper.len()) <= 1);
            for shard in topology.shards() {
                assert!(topology.slots(shard).all(|slot| topology.shard_of(Slot(slot)) == shard));
                assert_eq!(topology.has_split_since(shard, count), shard == parent);
            }
            let owned: usize = topology.shards().map(|shard| topology.slots(shard).len()).sum();
            assert_eq!(owned, usize::from(SLOT_COUNT));
            ends.push(before.end);
            let splits = topology.shards().filter_map(|shard| topology.split_of(shard));
            assert_eq!(Vec::from_iter(splits.map(|split| split.end_slot)), ends);
        }
    }

    #[test]
    fn repeated_and_late_steps_have_no_effect() {
        let (mut topology, parent, child) = (topology(2), ShardId(1), ShardId(2));
        for step in [SplitStep::Begin, SplitStep::Finish, SplitStep::Begin, COMMIT, COMMIT] {
            topology.apply_split_step(parent, child, step).unwrap();
        }
        topology.apply_split_step(parent, child, SplitStep::Cancel).unwrap();
        assert!(topology.is_being_created(child), "a committed split must not be canceled");
        for step in [SplitStep::Finish, SplitStep::Begin, COMMIT] {
            topology.apply_split_step(parent, child, step).unwrap();
        }
        assert_eq!((topology.shard_count(), topology.splitting()), (3, None));
        assert_ne!(topology.placement(child).unwrap().version, 0);
    }

    #[test]
    fn split_is_not_committed_after_cancel_or_placement_change() {
        let (mut topology, parent, child) = (topology(1), ShardId(0), ShardId(1));
        topology.apply_split_step(parent, child, SplitStep::Begin).unwrap();
        topology.shards[0].reseed(NodeId(2)).unwrap();
        assert_eq!(topology.apply_split_step(parent, child, COMMIT), Err(SplitRejection::Moving));
        topology.apply_split_step(parent, child, SplitStep::Cancel).unwrap();
        assert_eq!(topology.apply_split_step(parent, child, COMMIT), Err(SplitRejection::Conflict));
        assert_eq!(topology.shard_count(), 1);
    }

    #[test]
    fn split_stops_at_the_limits() {
        assert_eq!(split(&mut topology(256), ShardId(0)), Err(SplitRejection::Limit));
        let mut narrow = topology(1);
        (0..12).for_each(|_| split(&mut narrow, ShardId(0)).unwrap());
        assert_eq!(split(&mut narrow, ShardId(0)), Err(SplitRejection::Limit));
    }
}
