//! Decides whether a node starts, keeps or deletes its replica of a Raft group. This module
//! performs no I/O.
//!
//! A node's copy of the metadata may be older than a replica on its disk, and must not cause that
//! replica to be deleted. Two numbers reveal this case. A group's *placement version* increases
//! each time its replicas are reassigned. A replica's *incarnation* is the placement version at
//! which it was created. Metadata whose placement version is lower than the incarnation is older
//! than the replica.

use crate::metadata::group_placement::Replica;

/// The desired and actual state of this node's replica of one group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LocalReplicaState {
    /// The replica of the group that this node should have according to the cluster metadata, if
    /// any.
    pub(crate) desired: Option<Replica>,
    /// A counter that increases each time the group's replicas are reassigned to nodes. This is its
    /// value in this node's copy of the metadata.
    pub(crate) placement_version: u64,
    /// Whether this node's copy of the cluster metadata is up to date. While it is out of date, the
    /// node neither creates nor deletes replicas.
    pub(crate) is_metadata_current: bool,
    /// The incarnation (generation number) of the group's replica that is running on this node, if
    /// any.
    pub(crate) running: Option<u32>,
    /// The incarnation (generation number) of the group's replica that is stored on this node's
    /// disk, if any.
    pub(crate) stored: Option<u32>,
    /// Whether the group's replica on this node's disk is corrupt.
    pub(crate) is_corrupt: bool,
}

/// The action that brings this node's replica of a group closer to what the cluster metadata
/// specifies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplicaAction {
    /// Neither start nor stop the local replica for now.
    Wait,
    /// Start the local replica with this incarnation (generation number). The replica uses its
    /// stored data if there is any, and otherwise starts empty.
    Start(u32),
    /// Stop the local replica and delete its data from this node's disk.
    Drop,
}

impl LocalReplicaState {
    /// Returns the action that moves the local replica toward its desired state.
    pub(crate) fn next_action(&self) -> ReplicaAction {
        let desired = self.desired.map(|replica| replica.incarnation);
        match self.running.or(self.stored) {
            None => match desired {
                Some(desired) if self.is_metadata_current => ReplicaAction::Start(desired),
                _ => ReplicaAction::Wait,
            },
            Some(stored) if desired == Some(stored) => match self.running {
                None if !self.is_corrupt => ReplicaAction::Start(stored),
                _ => ReplicaAction::Wait,
            },
            Some(stored) => {
                let is_known = self.placement_version >= u64::from(stored);
                let is_replaced = desired.is_none_or(|desired| desired > stored);
                match self.is_metadata_current && is_known && is_replaced {
                    true => ReplicaAction::Drop,
                    false => ReplicaAction::Wait,
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use heliograph_transport::NodeId;

    use super::*;

    fn with_metadata(desired: Option<u32>, placement_version: u64) -> LocalReplicaState {
        let replica = |incarnation| Replica { node: NodeId(1), incarnation };
        LocalReplicaState {
            desired: desired.map(replica),
            placement_version,
            is_metadata_current: true,
            ..Default::default()
        }
    }

    #[test]
    fn new_replica_starts_only_on_current_metadata() {
        assert_eq!(with_metadata(Some(3), 3).next_action(), ReplicaAction::Start(3));
        assert_eq!(
            LocalReplicaState { is_metadata_current: false, ..with_metadata(Some(3), 3) }
                .next_action(),
            ReplicaAction::Wait
        );
        assert_eq!(with_metadata(None, 3).next_action(), ReplicaAction::Wait);
    }

    #[test]
    fn stored_replica_starts_even_on_stale_metadata() {
        let stale = LocalReplicaState {
            is_metadata_current: false,
            stored: Some(3),
            ..with_metadata(Some(3), 3)
        };
        assert_eq!(stale.next_action(), ReplicaAction::Start(3));
        assert_eq!(
            LocalReplicaState { running: Some(3), ..stale }.next_action(),
            ReplicaAction::Wait
        );
        assert_eq!(
            LocalReplicaState { is_corrupt: true, ..stale }.next_action(),
            ReplicaAction::Wait
        );
    }

    #[test]
    fn replica_is_dropped_only_by_up_to_date_metadata() {
        let removed =
            LocalReplicaState { running: Some(3), stored: Some(3), ..with_metadata(None, 4) };
        assert_eq!(removed.next_action(), ReplicaAction::Drop);
        assert_eq!(
            LocalReplicaState { placement_version: 2, ..removed }.next_action(),
            ReplicaAction::Wait
        );
        assert_eq!(
            LocalReplicaState { is_metadata_current: false, ..removed }.next_action(),
            ReplicaAction::Wait
        );
        assert_eq!(
            LocalReplicaState { running: None, ..removed }.next_action(),
            ReplicaAction::Drop,
            "a removed replica must also be dropped after a restart"
        );
    }

    #[test]
    fn reseed_drops_old_data_before_starting() {
        let reseeded =
            LocalReplicaState { stored: Some(3), is_corrupt: true, ..with_metadata(Some(5), 5) };
        assert_eq!(reseeded.next_action(), ReplicaAction::Drop);
        assert_eq!(
            LocalReplicaState { stored: None, is_corrupt: false, ..reseeded }.next_action(),
            ReplicaAction::Start(5)
        );
        // The disk holds incarnation 5 of the replica, but outdated metadata still lists
        // incarnation 3. The node must not delete the replica.
        let stale = LocalReplicaState { stored: Some(5), ..with_metadata(Some(3), 4) };
        assert_eq!(stale.next_action(), ReplicaAction::Wait);
    }
}
