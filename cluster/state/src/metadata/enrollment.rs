//! Admission of nodes without a join token, and the record of removed nodes.

use heliograph_transport::NodeId;

use super::{
    command::{Enrollment, MetadataOutcome},
    member::{ClusterMember, MemberState, Removal},
    topology::Topology,
};

impl Topology {
    /// Admits a node with an empty disk: either a wanted node that is not a member, or a member that
    /// has lost its disk. The caller has checked which nodes are running.
    pub(super) fn enroll(&mut self, enrollment: Enrollment) -> Result<(), MetadataOutcome> {
        let Enrollment { node, address, zone, storage_id, replaces } = enrollment;
        let member = self.member(node).cloned();
        let current = member.as_ref().and_then(|member| member.storage_id);
        if current == Some(storage_id) {
            return Ok(());
        }
        if current != replaces {
            return Err(MetadataOutcome::StorageIdMismatch);
        }
        if !self.may_enroll(node) {
            return Err(MetadataOutcome::NotWanted);
        }
        self.check_address_unused(node, &address)?;
        match member {
            None => {
                self.members.push(ClusterMember::invited(node, String::new(), String::new(), None))
            }
            Some(member) if member.admitted || member.is_barred() => self.discard_replicas(node)?,
            Some(_) => {}
        }
        let member = self.member_mut(node)?;
        if member.state == MemberState::Leaving {
            member.state = MemberState::Active;
        }
        (member.address, member.token_hash) = (address, None);
        if !zone.is_empty() {
            member.zone = zone;
        }
        let incarnation = member.incarnation;
        self.admit(node, incarnation, Some(storage_id), None)
    }

    /// Returns `true` if `node` may be admitted with an empty disk and without a join token. A
    /// member that loses its disk needs no list of wanted nodes for that.
    ///
    /// A member that quorum recovery has declared lost counts as leaving, but its replicas may have
    /// no other node to move to. It therefore rejoins without being removed first.
    pub fn may_enroll(&self, node: NodeId) -> bool {
        let member = self.member(node);
        let is_admitted = member.is_some_and(|member| member.admitted);
        member.is_none_or(|member| member.state != MemberState::Leaving || member.is_barred())
            && self.wants_node(node).unwrap_or(is_admitted)
    }

    /// Gives every replica of `node` a new Raft id.
    fn discard_replicas(&mut self, node: NodeId) -> Result<(), MetadataOutcome> {
        // A replica that is moving away cannot get a new Raft id. The empty disk would run it under
        // the old id, and could vote twice in one term.
        let moving_away = self.placements().find(|(_, placement)| {
            placement.involves(node) && !placement.target_nodes().contains(&node)
        });
        if let Some((group, _)) = moving_away {
            return Err(MetadataOutcome::StillHostsReplica(group));
        }
        let member = self.member_mut(node)?;
        (member.admitted, member.token_hash) = (true, None);
        self.replace(node, None)
    }

    /// Remembers why the member `node` is being removed.
    pub(super) fn record_removal(&mut self, node: NodeId) {
        let removal = match self.member(node) {
            Some(member) if member.is_barred() => Removal::Lost,
            Some(ClusterMember { storage_id: Some(id), .. }) => Removal::Decommissioned(*id),
            _ => return,
        };
        self.extensions.removed.insert(node, removal);
    }

    /// Fails if quorum recovery has declared `node` lost. A join token cannot bring such a node
    /// back, because a token does not prove that the node's disk is empty.
    pub(super) fn check_not_lost(&self, node: NodeId) -> Result<(), MetadataOutcome> {
        let is_lost = self.extensions.removed.get(&node) == Some(&Removal::Lost)
            || self.member(node).is_some_and(ClusterMember::is_barred);
        match is_lost {
            true => Err(MetadataOutcome::RemovedByRecovery(node)),
            false => Ok(()),
        }
    }

    /// Returns `true` if `node` was decommissioned with the data directory `storage_id`.
    pub fn was_decommissioned(&self, node: NodeId, storage_id: [u8; 16]) -> bool {
        self.extensions.removed.get(&node) == Some(&Removal::Decommissioned(storage_id))
    }
}
