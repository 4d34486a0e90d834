//! Which nodes currently host a Raft group's replicas, and which nodes should host them.

use heliograph_transport::NodeId;
use serde::{Deserialize, Serialize};

/// A node's copy of a Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Replica {
    /// The node that hosts the replica.
    pub node: NodeId,
    /// A number that distinguishes this replica from earlier replicas of the group on the same
    /// node. It is the value of `Placement::version` when the replica was created, or 0 for an
    /// initial replica.
    ///
    /// This number is part of the Raft id. A replica that is discarded and copied again therefore
    /// has a new id, and is never mistaken for the old voter.
    pub incarnation: u32,
}

/// The current and desired replicas of one Raft group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// The desired replicas, with the preferred leader first.
    pub target: Vec<Replica>,
    /// The group's voters at the time when its Raft membership was last reported to match the
    /// desired replicas.
    pub voters: Vec<Replica>,
    /// Replicas that were removed from `target` while a membership change was still unfinished.
    /// They may have become voters in the meantime. They are listed here until the Raft membership
    /// matches `target` again.
    pub abandoned: Vec<Replica>,
    /// Non-voting replicas. Only the metadata group has them, one on every node that is not a
    /// voter.
    pub learners: Vec<Replica>,
    /// The nodes whose replica was discarded and is being copied again from the leader. The list is
    /// cleared once the group's Raft membership matches `target` again.
    pub reseeding: Vec<NodeId>,
    /// A counter that increases each time the desired replicas change. A Raft group without data
    /// may be initialized only while this counter is 0.
    pub version: u64,
}

/// The reason why a replica cannot be discarded and copied again from the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReseedError {
    /// Discarding this replica would leave too few healthy replicas to preserve all committed Raft
    /// entries.
    WouldLoseMajority,
    /// The node is not one of the nodes that should host the Raft group.
    NotTargeted,
}

impl Placement {
    /// Creates the initial placement on `nodes`, of which the first is the preferred leader.
    pub fn initial(nodes: &[NodeId]) -> Self {
        let initial_replica = |node: &NodeId| Replica { node: *node, incarnation: 0 };
        let target: Vec<_> = nodes.iter().map(initial_replica).collect();
        Self { voters: target.clone(), target, ..Self::default() }
    }

    /// Returns the replica of this Raft group that `node` should run, if any.
    pub fn replica_of(&self, node: NodeId) -> Option<Replica> {
        let all =
            self.target.iter().chain(&self.learners).chain(&self.abandoned).chain(&self.voters);
        all.copied().find(|replica| replica.node == node)
    }

    /// Returns the nodes of the current voters, with the preferred leader first.
    pub fn voter_nodes(&self) -> Vec<NodeId> {
        let is_voter = |node: &NodeId| self.voters.iter().any(|voter| voter.node == *node);
        let mut voter_nodes: Vec<_> = nodes(&self.target).filter(is_voter).collect();
        let others: Vec<_> =
            nodes(&self.voters).filter(|node| !voter_nodes.contains(node)).collect();
        voter_nodes.extend(others);
        voter_nodes
    }

    /// Returns the nodes that should host the group, with the preferred leader first.
    pub fn target_nodes(&self) -> Vec<NodeId> {
        nodes(&self.target).collect()
    }

    /// Returns `true` if the group's Raft membership was reported to match the desired replicas, so
    /// that no change is in progress.
    pub fn is_settled(&self) -> bool {
        let sorted = |replicas: &[Replica]| {
            let mut replicas = replicas.to_vec();
            replicas.sort_unstable();
            replicas
        };
        self.abandoned.is_empty()
            && self.reseeding.is_empty()
            && sorted(&self.target) == sorted(&self.voters)
    }

    /// Returns whether `node` is a voter in the last reported membership.
    pub fn is_voter(&self, node: NodeId) -> bool {
        contains_node(&self.voters, node)
    }

    /// Returns `true` if `node` is a voter of the group, should become a voter, or may still be a
    /// voter because of an unfinished earlier membership change.
    pub fn involves(&self, node: NodeId) -> bool {
        [&self.target, &self.voters, &self.abandoned]
            .into_iter()
            .any(|list| contains_node(list, node))
    }

    /// Sets the nodes that should host the group. Existing replicas keep their Raft id. Each new
    /// replica gets an incarnation number that the group has never used, which makes its Raft id
    /// unique.
    pub fn retarget(&mut self, target_nodes: &[NodeId]) {
        self.version += 1;
        let incarnation = self.next_incarnation();
        let replica =
            |node: &NodeId| self.replica_of(*node).unwrap_or(Replica { node: *node, incarnation });
        let target: Vec<_> = target_nodes.iter().map(replica).collect();
        let old = std::mem::replace(&mut self.target, target);
        self.abandoned.extend(old);
        let (target, voters) = (&self.target, &self.voters);
        self.abandoned
            .retain(|entry| !contains_node(target, entry.node) && !voters.contains(entry));
        self.learners.retain(|learner| !contains_node(target, learner.node));
        self.reseeding.retain(|node| contains_node(target, *node));
    }

    /// Sets the nodes that should be voters, like [`Placement::retarget`], but keeps the former
    /// voters as learners. The metadata group needs this because every node must have a replica of
    /// that group.
    pub fn retarget_voters(&mut self, target_nodes: &[NodeId]) {
        self.retarget(target_nodes);
        let leaving = [&self.voters[..], &self.abandoned[..]].concat();
        for replica in leaving {
            if !contains_node(&self.target, replica.node)
                && !contains_node(&self.learners, replica.node)
            {
                self.learners.push(replica);
            }
        }
        self.abandoned.clear();
    }

    /// Adds a learner on `node`, unless the node already has a replica.
    pub fn add_learner(&mut self, node: NodeId) {
        if self.replica_of(node).is_none() {
            self.version += 1;
            self.learners.push(Replica { node, incarnation: self.next_incarnation() });
        }
    }

    /// Replaces the replica on `node` with an empty replica that has a new Raft id. The new replica
    /// then copies its data from the leader.
    pub fn reseed(&mut self, node: NodeId) -> Result<Replica, ReseedError> {
        if !contains_node(&self.target, node) && !contains_node(&self.learners, node) {
            return Err(ReseedError::NotTargeted);
        }
        if self.involves(node) {
            // A membership change may be in progress, so the actual voters may be either
            // `self.voters` or `self.target`. Discard the replica only if both sets still have a
            // majority of healthy replicas without it.
            for config in [&self.voters, &self.target] {
                let is_healthy = |voter: &NodeId| *voter != node && !self.reseeding.contains(voter);
                let healthy = nodes(config).filter(is_healthy).count();
                // A group that grows or shrinks to two voters could otherwise never finish that
                // change. Once the change takes effect, the other voter has every committed entry.
                let is_future_pair = config.len() == 2
                    && (self.voters.len() > 2 || !contains_node(&self.voters, node));
                let needed = if is_future_pair { 1 } else { config.len() / 2 + 1 };
                if contains_node(config, node) && healthy < needed {
                    return Err(ReseedError::WouldLoseMajority);
                }
            }
            self.reseeding.push(node);
        }
        self.version += 1;
        let reseeded = Replica { node, incarnation: self.next_incarnation() };
        for replica in self.target.iter_mut().chain(&mut self.learners) {
            if replica.node == node {
                *replica = reseeded;
            }
        }
        Ok(reseeded)
    }

    /// Records that the group's membership change is complete, so that its voters are now the
    /// desired replicas.
    pub fn settle(&mut self) {
        self.voters.clone_from(&self.target);
        self.abandoned.clear();
        self.reseeding.clear();
    }

    /// Replaces both the current voters and the desired replicas with `voters`, without a Raft
    /// membership change. This is used to recover a group that has lost its quorum.
    pub(crate) fn force_voters(&mut self, voters: Vec<Replica>) {
        // The surviving metadata may be older than the voters.
        let incarnations = voters.iter().map(|voter| u64::from(voter.incarnation));
        self.version = incarnations.fold(self.version, u64::max) + 1;
        self.abandoned.clear();
        self.reseeding.clear();
        self.learners.retain(|learner| !contains_node(&voters, learner.node));
        self.target.clone_from(&voters);
        self.voters = voters;
    }

    /// Removes the learner on `node`, if there is one.
    pub(crate) fn remove_learner(&mut self, node: NodeId) {
        if contains_node(&self.learners, node) {
            self.version += 1;
            self.learners.retain(|learner| learner.node != node);
        }
    }

    fn next_incarnation(&self) -> u32 {
        u32::try_from(self.version).expect("a group's placement changes fewer than 2^32 times")
    }
}

fn nodes(replicas: &[Replica]) -> impl Iterator<Item = NodeId> {
    replicas.iter().map(|replica| replica.node)
}

fn contains_node(replicas: &[Replica], node: NodeId) -> bool {
    nodes(replicas).any(|other| other == node)
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const C: NodeId = NodeId(3);
    const D: NodeId = NodeId(4);
    const E: NodeId = NodeId(5);

    fn replica(node: NodeId, incarnation: u32) -> Replica {
        Replica { node, incarnation }
    }

    #[test]
    fn initial_placement_is_settled() {
        let placement = Placement::initial(&[A, B, C]);
        assert!(placement.is_settled());
        assert_eq!((placement.version, placement.replica_of(B)), (0, Some(replica(B, 0))));
        assert_eq!(placement.voter_nodes(), [A, B, C]);
    }

    #[test]
    fn move_keeps_old_and_new_replica_until_settled() {
        let mut placement = Placement::initial(&[A, B, C]);
        placement.retarget(&[D, B, C]);
        assert_eq!(placement.replica_of(D), Some(replica(D, 1)));
        assert_eq!(placement.replica_of(A), Some(replica(A, 0)));
        assert_eq!(placement.voter_nodes(), [B, C, A]);
        assert!(!placement.is_settled());
        placement.settle();
        assert!(placement.is_settled());
        assert_eq!(placement.replica_of(A), None);
    }

    #[test]
    fn returning_node_gets_new_incarnation() {
        let mut placement = Placement::initial(&[A, B, C]);
        placement.retarget(&[D, B, C]);
        placement.settle();
        placement.retarget(&[A, B, C]);
        assert_eq!(placement.replica_of(A), Some(replica(A, 2)));
        // D is no longer a desired replica, but is still a voter. When D is chosen again, it must
        // keep its existing Raft id.
        placement.retarget(&[D, B, C]);
        assert_eq!(placement.replica_of(D), Some(replica(D, 1)));
    }

    #[test]
    fn abandoned_target_is_tracked_until_settled() {
        let mut placement = Placement::initial(&[A, B, C]);
        placement.retarget(&[D, B, C]);
        placement.retarget(&[E, B, C]);
        assert_eq!(placement.abandoned, [replica(D, 1)]);
        assert!(placement.involves(D));
        placement.retarget(&[A, B, C]);
        assert!(
            !placement.is_settled(),
            "the membership change must not count as complete while any of the three requested \
             node sets may be in effect"
        );
        placement.settle();
        assert!(placement.is_settled());
        assert_eq!((placement.replica_of(D), placement.replica_of(E)), (None, None));
    }

    #[test]
    fn only_minority_can_reseed_concurrently() {
        let mut placement = Placement::initial(&[A, B, C]);
        assert_eq!(placement.reseed(B), Ok(replica(B, 1)));
        assert_eq!(placement.replica_of(B), Some(replica(B, 1)));
        assert_eq!(placement.reseed(C), Err(ReseedError::WouldLoseMajority));
        assert_eq!(
            placement.reseed(B),
            Ok(replica(B, 2)),
            "it should be possible to discard the same replica again while it is still being \
             copied"
        );
        placement.settle();
        assert_eq!(placement.voters, [replica(A, 0), replica(B, 2), replica(C, 0)]);
        assert_eq!(placement.reseed(C), Ok(replica(C, 3)));
        let mut single = Placement::initial(&[A]);
        assert_eq!(single.reseed(A), Err(ReseedError::WouldLoseMajority));
    }

    #[test]
    fn reseed_requires_majority_of_both_voters_and_target() {
        let mut placement = Placement::initial(&[A, B, C]);
        placement.retarget(&[B, C, D]);
        assert_eq!(placement.reseed(A), Err(ReseedError::NotTargeted));
        assert!(placement.reseed(D).is_ok());
        // The membership change to nodes B, C and D may already have taken effect, and D's replica
        // was just discarded. Discarding B's replica must therefore fail, because C would be the
        // only healthy voter.
        assert_eq!(placement.reseed(B), Err(ReseedError::WouldLoseMajority));
    }

    #[test]
    fn only_the_new_replica_of_a_group_that_grows_to_two_voters_can_be_reseeded() {
        let mut placement = Placement::initial(&[A]);
        placement.retarget(&[A, B]);
        assert_eq!(placement.reseed(A), Err(ReseedError::WouldLoseMajority));
        assert!(placement.reseed(B).is_ok());
        placement.settle();
        assert_eq!(placement.reseed(B), Err(ReseedError::WouldLoseMajority));
    }

    #[test]
    fn one_remaining_replica_of_a_group_that_shrinks_to_two_voters_can_be_reseeded() {
        let mut placement = Placement::initial(&[A, B, C]);
        placement.retarget(&[A, B]);
        assert!(placement.reseed(B).is_ok());
        assert_eq!(placement.reseed(A), Err(ReseedError::WouldLoseMajority));
    }

    #[test]
    fn reseeded_replica_leaving_target_keeps_its_incarnation() {
        let mut placement = Placement::initial(&[A, B, C]);
        placement.reseed(B).unwrap();
        placement.retarget(&[A, C, D]);
        assert_eq!(placement.replica_of(B), Some(replica(B, 1)));
        assert_eq!(placement.reseeding, []);
    }

    #[test]
    fn promotion_and_demotion_keep_incarnation() {
        let mut metadata = Placement::initial(&[A, B, C]);
        metadata.add_learner(D);
        assert_eq!(metadata.replica_of(D), Some(replica(D, 1)));
        assert!(metadata.is_settled());
        metadata.retarget_voters(&[D, B, C]);
        assert_eq!(
            (metadata.replica_of(D), metadata.replica_of(A)),
            (Some(replica(D, 1)), Some(replica(A, 0)))
        );
        assert_eq!(metadata.learners, [replica(A, 0)]);
        metadata.settle();
        assert_eq!(metadata.replica_of(A), Some(replica(A, 0)));
        assert_eq!(metadata.reseed(A), Ok(replica(A, 3)));
        assert_eq!(metadata.reseeding, []);
        metadata.remove_learner(A);
        assert_eq!(metadata.replica_of(A), None);
    }
}
