//! State machine of the metadata group.
//!
//! The topology is stored in one row. With hundreds of nodes, it continues in further rows.

use heliograph_cluster_api::{Quota, SecretReplacement};
use heliograph_storage::{Error, GroupId, MAX_VALUE_BYTES, RowsRead, RowsWrite};
use heliograph_transport::NodeId;

use super::{
    MetadataCommand, MetadataOutcome,
    command::{decode_versioned, encode_versioned},
};
use crate::metadata::{
    desired,
    group_ids::{METADATA_GROUP, shard_of},
    group_placement::{Placement, Replica, ReseedError},
    member::{ClusterMember, LOST_TOKEN_HASH, MemberState},
    settings::MAX_DEVICE_QUOTAS,
    topology::Topology,
};
use crate::model::MailboxKey;

/// Key of the first topology row, which holds a version byte followed by MessagePack. Continuation
/// rows append their number (`u8`) to this key.
pub(super) const TOPOLOGY_KEY: &[u8] = b"\xFF\xFFtopology";
pub(super) const TOPOLOGY_VERSION: u8 = 2;
/// Maximum number of replicas per group. Seven tolerate three failures, and more would only slow
/// down writes.
const MAX_REPLICAS: usize = 7;

/// The metadata group's state machine, which keeps the decoded topology in memory.
#[derive(Debug, Default)]
pub struct MetadataStateMachine {
    topology: Option<Topology>,
}

impl MetadataStateMachine {
    /// Loads the state machine from stored rows.
    pub fn load(rows: &impl RowsRead) -> Result<Self, Error> {
        let parts = rows.scan(TOPOLOGY_KEY, &[TOPOLOGY_KEY, &[u8::MAX]].concat(), usize::MAX)?;
        let bytes: Vec<u8> = parts.iter().flat_map(|(_, part)| part.iter().copied()).collect();
        let topology = decode_versioned(TOPOLOGY_VERSION, &bytes);
        if topology.is_none() && !parts.is_empty() {
            let reason = "the topology cannot be decoded";
            return Err(Error::Corruption { path: "rows".into(), offset: 0, reason });
        }
        Ok(Self { topology })
    }

    /// Returns the topology, or `None` before the cluster is bootstrapped.
    pub fn topology(&self) -> Option<&Topology> {
        self.topology.as_ref()
    }

    /// Writes `topology` over the stored topology. This is used when a cluster is restored from a
    /// backup, because the rows still describe the original cluster.
    pub fn overwrite(rows: &mut impl RowsWrite, topology: &Topology) {
        write_topology(rows, topology);
    }

    /// Applies one command. A rejected command leaves the topology unchanged.
    pub fn apply(
        &mut self,
        rows: &mut impl RowsWrite,
        command: MetadataCommand,
    ) -> MetadataOutcome {
        let before = self.topology.clone();
        let result = self.execute(command).and_then(|()| match (&self.topology, &before) {
            (Some(topology), Some(before)) => desired::check_removed_ranges(topology, before),
            _ => Ok(()),
        });
        if let Err(outcome) = result {
            self.topology = before;
            return outcome;
        }
        if let (Some(topology), Some(before)) = (&mut self.topology, &before) {
            desired::follow_members(topology, before);
            topology.update_restore();
        }
        if let Some(topology) = &mut self.topology
            && before.as_ref() != Some(topology)
        {
            topology.version += u64::from(before.is_some());
            write_topology(rows, topology);
        }
        MetadataOutcome::Done
    }

    fn execute(&mut self, command: MetadataCommand) -> Result<(), MetadataOutcome> {
        use MetadataCommand as C;
        let Some(topology) = &mut self.topology else {
            let C::Bootstrap(topology) = command else { return Err(MetadataOutcome::NotFormed) };
            self.topology = Some(*topology);
            return Ok(());
        };
        match command {
            C::Bootstrap(_) => Err(MetadataOutcome::AlreadyFormed),
            C::Invite { node, address, zone, token_hash } => {
                topology.invite(ClusterMember::invited(node, address, zone, token_hash))
            }
            C::Admit { node, incarnation, storage_id, token_hash } => {
                topology.admit(node, incarnation, storage_id, token_hash)
            }
            C::SetTarget { group, target, expected_version } => {
                topology.set_target(group, &target, expected_version)
            }
            C::Settled { group, version } => topology.mark_settled(group, version),
            C::Reseed { node, group, incarnation } => topology.reseed(node, group, incarnation),
            C::Replace { node, token_hash, down } => topology
                .check_replaceable(node, &down)
                .and_then(|()| topology.replace(node, token_hash)),
            C::SetState { node, state, down } => topology.set_state(node, state, &down),
            C::Remove { node } => topology.remove(node),
            C::Recover { removed, groups } => topology.recover(&removed, groups),
            C::Enroll(enrollment) => topology.enroll(enrollment),
            C::SetAddress { node, address } => topology.set_address(node, address),
            C::ActivateFeatures { features } => {
                topology.features |= features;
                Ok(())
            }
            C::Set { settings } => {
                topology.settings.set(&settings);
                topology.settings.check_consistency().map_err(|_| MetadataOutcome::BadSetting)
            }
            C::ReplaceSecrets(replacement) => topology.replace_secrets(replacement),
            C::SetQuota { mailbox, quota } => topology.set_quota(mailbox, quota),
            C::Split { parent, child, step } => topology
                .apply_split_step(parent, child, step)
                .map_err(MetadataOutcome::SplitRejected),
            C::Apply(state) => {
                desired::apply(topology, &state).map_err(|_| MetadataOutcome::BadDesiredState)
            }
            C::StartLeaving { nodes } => desired::start_leaving(topology, &nodes),
            C::FinishLeaving { node } if !desired::is_removable(topology, node) => Ok(()),
            C::FinishLeaving { node } => topology.remove(node),
            C::Restarted { node, boot_id } => {
                let member = topology.member_mut(node)?;
                if member.state == (MemberState::Restarting { boot_id }) {
                    member.state = MemberState::Active;
                }
                Ok(())
            }
        }
    }
}

fn write_topology(rows: &mut impl RowsWrite, topology: &Topology) {
    let bytes = encode_versioned(TOPOLOGY_VERSION, topology);
    let key = |part: u8| {
        [TOPOLOGY_KEY, if part == 0 { &[] } else { std::slice::from_ref(&part) }].concat()
    };
    let parts = bytes.len().div_ceil(MAX_VALUE_BYTES);
    for part in 0..parts {
        let end = bytes.len().min((part + 1) * MAX_VALUE_BYTES);
        let number = u8::try_from(part).expect("the encoded topology is smaller than 16 MB");
        rows.put(&key(number), bytes.slice(part * MAX_VALUE_BYTES..end));
    }
    // A large topology is split across several rows. If the previous topology needed more rows than
    // this one, delete the extra rows.
    let mut stale_keys = (parts..).map_while(|part| u8::try_from(part).ok()).map(key);
    while let Some(key) = stale_keys.next()
        && matches!(rows.get(&key), Ok(Some(_)))
    {
        rows.delete(&key);
    }
}

/// The handlers for metadata commands. A handler that fails may leave the topology partly changed,
/// so the state machine then restores the previous topology.
impl Topology {
    pub(super) fn member_mut(
        &mut self,
        node: NodeId,
    ) -> Result<&mut ClusterMember, MetadataOutcome> {
        let member = self.members.iter_mut().find(|member| member.id == node);
        member.ok_or(MetadataOutcome::UnknownNode(node))
    }

    pub(super) fn check_address_unused(
        &self,
        node: NodeId,
        address: &str,
    ) -> Result<(), MetadataOutcome> {
        let mut others = self.members.iter().filter(|member| member.id != node);
        match others.find(|member| member.address == address) {
            Some(other) => Err(MetadataOutcome::AddressTaken(other.id)),
            None => Ok(()),
        }
    }

    fn invite(&mut self, invited: ClusterMember) -> Result<(), MetadataOutcome> {
        self.check_not_lost(invited.id)?;
        self.check_address_unused(invited.id, &invited.address)?;
        match self.members.iter_mut().find(|member| member.id == invited.id) {
            Some(member) if member.state != MemberState::Invited => {
                return Err(MetadataOutcome::AlreadyMember);
            }
            Some(member) => *member = invited,
            None => self.members.push(invited),
        }
        Ok(())
    }

    pub(super) fn admit(
        &mut self,
        node: NodeId,
        incarnation: u32,
        storage_id: Option<[u8; 16]>,
        token_hash: Option<[u8; 32]>,
    ) -> Result<(), MetadataOutcome> {
        if storage_id.is_some_and(|id| self.was_decommissioned(node, id)) {
            return Err(MetadataOutcome::StorageIdMismatch);
        }
        let member = self.member_mut(node)?;
        if member.incarnation != incarnation {
            return Err(MetadataOutcome::IncarnationMismatch(member.incarnation));
        }
        if member.admitted {
            // A node that has already joined must present the id of the same data directory. This
            // rejects a node that comes back with an empty disk.
            if storage_id != member.storage_id {
                return Err(MetadataOutcome::StorageIdMismatch);
            }
        } else {
            match (member.token_hash, token_hash) {
                (Some(_), None) => return Err(MetadataOutcome::TokenMissing),
                (Some(expected), Some(presented)) if expected != presented => {
                    return Err(MetadataOutcome::TokenMismatch);
                }
                _ => {}
            }
        }
        member.storage_id = storage_id;
        member.token_hash = None;
        member.admitted = true;
        if member.state == MemberState::Invited {
            member.state = MemberState::Active;
        }
        // Every member needs a replica of the metadata group. Add the node as a learner, unless it
        // already has a replica.
        self.metadata.add_learner(node);
        self.extensions.removed.remove(&node);
        self.extensions.first_storage_id = self.extensions.first_storage_id.or(storage_id);
        Ok(())
    }

    fn placement_mut(&mut self, group: GroupId) -> Result<&mut Placement, MetadataOutcome> {
        if group == METADATA_GROUP {
            return Ok(&mut self.metadata);
        }
        let shard = shard_of(group);
        let placement = shard.and_then(|shard| self.shards.get_mut(usize::from(shard.0)));
        placement.ok_or(MetadataOutcome::UnknownGroup(group))
    }

    fn set_target(
        &mut self,
        group: GroupId,
        target: &[NodeId],
        expected_version: u64,
    ) -> Result<(), MetadataOutcome> {
        let placement = self.placement_mut(group)?.clone();
        if placement.version != expected_version {
            return Err(MetadataOutcome::VersionConflict(placement.version));
        }
        let is_duplicate = |(index, node): (usize, &NodeId)| target[..index].contains(node);
        // A cluster may have been created with more than `MAX_REPLICAS` voters in its metadata
        // group. In that case, allow as many nodes as the group has now, so that it can shrink one
        // voter at a time.
        let max = MAX_REPLICAS.max(placement.target.len());
        if !(1..=max).contains(&target.len()) || target.iter().enumerate().any(is_duplicate) {
            return Err(MetadataOutcome::BadTarget);
        }
        for node in target {
            let member = self.member_mut(*node)?;
            if !placement.involves(*node) && !member.can_host_replicas() {
                return Err(MetadataOutcome::NotPlaceable(*node));
            }
        }
        if placement.target_nodes() == target {
            return Ok(());
        }
        match group {
            METADATA_GROUP => self.metadata.retarget_voters(target),
            _ => self.placement_mut(group)?.retarget(target),
        }
        Ok(())
    }

    fn mark_settled(&mut self, group: GroupId, version: u64) -> Result<(), MetadataOutcome> {
        let placement = self.placement_mut(group)?;
        if placement.version != version {
            return Err(MetadataOutcome::VersionConflict(placement.version));
        }
        placement.settle();
        Ok(())
    }

    fn reseed(
        &mut self,
        node: NodeId,
        group: GroupId,
        incarnation: u32,
    ) -> Result<(), MetadataOutcome> {
        let placement = self.placement_mut(group)?;
        match placement.replica_of(node) {
            // The replica has already been replaced by a newer one, so this command is a duplicate.
            Some(replica) if replica.incarnation > incarnation => return Ok(()),
            // A rollback may have made the metadata forget this incarnation. The new replica must
            // get a higher one.
            Some(_) => placement.version = placement.version.max(incarnation.into()),
            None => return Err(MetadataOutcome::NotTargeted),
        }
        reseed_replica(placement, group, node)
    }

    pub(super) fn replace(
        &mut self,
        node: NodeId,
        token_hash: Option<[u8; 32]>,
    ) -> Result<(), MetadataOutcome> {
        self.check_not_lost(node)?;
        let member = self.member_mut(node)?;
        member.token_hash = token_hash;
        if !member.admitted {
            // Only replace the node's join token. The node has not joined with its current disk
            // yet, so it has no replicas that need to be discarded.
            return Ok(());
        }
        member.incarnation += 1;
        member.admitted = false;
        member.storage_id = None;
        for (group, placement) in self.placements_mut() {
            // Unlike a re-seed, this may discard a working replica. The second replica of a growing
            // group may already be a voter, and the group would then lose its quorum.
            if placement.target.len() == 2 && placement.target_nodes().contains(&node) {
                return Err(MetadataOutcome::WouldLoseMajority(group));
            }
            match reseed_replica(placement, group, node) {
                Ok(()) | Err(MetadataOutcome::NotTargeted) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Checks that each group keeps a majority of running voters if `node` discards its replicas.
    fn check_replaceable(&self, node: NodeId, down: &[NodeId]) -> Result<(), MetadataOutcome> {
        // For a node that has not joined with its current disk, only the join token changes.
        if !self.member(node).is_some_and(|member| member.admitted) {
            return Ok(());
        }
        for (group, placement) in self.placements() {
            let voters = placement.voter_nodes();
            let is_lost = |id| down.contains(id) || placement.reseeding.contains(id);
            let remaining = voters.iter().filter(|id| **id != node && !is_lost(id)).count();
            if voters.contains(&node) && remaining <= voters.len() / 2 {
                return Err(MetadataOutcome::WouldLoseMajority(group));
            }
        }
        Ok(())
    }

    /// Returns `true` if `node` is active, and all of the other nodes are out of service or `down`.
    fn is_last_in_service(&self, node: NodeId, down: &[NodeId]) -> bool {
        let admitted = || self.members.iter().filter(|member| member.admitted);
        let active = admitted().filter(|it| it.state == MemberState::Active).map(|it| it.id);
        admitted().count() > 1 && active.filter(|id| *id == node || !down.contains(id)).eq([node])
    }

    /// Changes a member's state. Every drain and removal must use this, so that simultaneous
    /// requests cannot take the last of several nodes out of service.
    pub(super) fn set_state(
        &mut self,
        node: NodeId,
        state: MemberState,
        down: &[NodeId],
    ) -> Result<(), MetadataOutcome> {
        use MemberState::{Active, Draining, Invited, Leaving, Restarting};
        let is_last = self.is_last_in_service(node, down);
        let member = self.member_mut(node)?;
        match (member.state, state) {
            (Invited, _) | (_, Invited) => return Err(MetadataOutcome::BadState),
            // A drain, for example during an upgrade, must not cancel a removal.
            (Leaving, Draining | Restarting { .. }) => {}
            (Leaving, Active) if member.is_barred() => {
                return Err(MetadataOutcome::RemovedByRecovery(node));
            }
            (Active, _) if is_last && state != Active => {
                return Err(MetadataOutcome::LastActiveNode(node));
            }
            _ => member.state = state,
        }
        Ok(())
    }

    fn remove(&mut self, node: NodeId) -> Result<(), MetadataOutcome> {
        self.member_mut(node)?;
        if let Some((group, _)) = self.placements_mut().find(|(_, group)| group.involves(node)) {
            return Err(MetadataOutcome::StillHostsReplica(group));
        }
        self.metadata.remove_learner(node);
        self.record_removal(node);
        self.members.retain(|member| member.id != node);
        Ok(())
    }

    /// Recovers from a loss of quorum: overwrites the voters of the given Raft groups and removes
    /// the lost nodes.
    ///
    /// A lost node that still has replicas assigned to it cannot be removed yet. It is marked as
    /// leaving instead, and can never rejoin with its old disk.
    fn recover(
        &mut self,
        removed: &[NodeId],
        groups: Vec<(GroupId, Vec<Replica>)>,
    ) -> Result<(), MetadataOutcome> {
        for (group, voters) in groups {
            for voter in &voters {
                // The recovery relies on this disk, so its replacement is canceled.
                if let Ok(member) = self.member_mut(voter.node)
                    && !member.is_barred()
                {
                    member.token_hash = None;
                }
            }
            self.placement_mut(group)?.force_voters(voters);
        }
        for node in removed {
            // Prevent the lost node from joining again, by requiring a token that does not exist.
            if let Ok(member) = self.member_mut(*node) {
                member.token_hash = Some(LOST_TOKEN_HASH);
            }
            match self.remove(*node) {
                Ok(()) | Err(MetadataOutcome::UnknownNode(_)) => {}
                Err(_) => {
                    let member = self.member_mut(*node)?;
                    member.state = MemberState::Leaving;
                    member.incarnation += 1;
                    member.admitted = false;
                    member.storage_id = None;
                }
            }
        }
        Ok(())
    }

    fn replace_secrets(&mut self, replacement: SecretReplacement) -> Result<(), MetadataOutcome> {
        let result = self.settings.secrets.replace(replacement);
        result.map_err(|error| MetadataOutcome::WrongSecretVersion(error.0))
    }

    fn set_quota(&mut self, mailbox: MailboxKey, quota: Quota) -> Result<(), MetadataOutcome> {
        let quotas = &mut self.settings.device_quotas;
        if quota.is_empty() {
            quotas.remove(&mailbox);
        } else {
            quotas.insert(mailbox, quota);
        }
        if quotas.len() <= MAX_DEVICE_QUOTAS { Ok(()) } else { Err(MetadataOutcome::TooManyQuotas) }
    }

    fn set_address(&mut self, node: NodeId, address: String) -> Result<(), MetadataOutcome> {
        // The address may still be stored for another member, because two nodes can swap addresses.
        self.member_mut(node)?.address = address;
        Ok(())
    }

    fn placements_mut(&mut self) -> impl Iterator<Item = (GroupId, &mut Placement)> {
        let shards = self.shards.iter_mut().zip(1_u32..);
        let shards = shards.map(|(placement, group)| (GroupId(group), placement));
        std::iter::once((METADATA_GROUP, &mut self.metadata)).chain(shards)
    }
}

fn reseed_replica(
    placement: &mut Placement,
    group: GroupId,
    node: NodeId,
) -> Result<(), MetadataOutcome> {
    match placement.reseed(node) {
        Ok(_) => Ok(()),
        Err(ReseedError::WouldLoseMajority) => Err(MetadataOutcome::WouldLoseMajority(group)),
        Err(ReseedError::NotTargeted) => Err(MetadataOutcome::NotTargeted),
    }
}
