//! Decides whether a node that asks for admission may join. Performs no I/O.

use heliograph_transport::NodeId;

use super::voter_health::{Reports, unhealthy_voters};
use crate::{
    metadata::{
        features,
        member::{ClusterMember, MemberState},
        topology::Topology,
    },
    rpc::join::{Applicant, DiskContent, WaitReason},
};

/// The decision about an applicant that follows from the topology alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// The applicant is a member, or can become one with its join token.
    Connect,
    /// The applicant becomes a member.
    Enroll,
    /// The applicant replaces a member's lost disk, if [`check_replacement`] allows that.
    Replace,
    /// The applicant erases its data, and then asks again.
    Erase,
    Wait(WaitReason),
}

pub(super) fn decide(topology: &Topology, node: NodeId, applicant: &Applicant) -> Decision {
    if features::missing(applicant.features, topology) != 0 {
        return Decision::Wait(WaitReason::OlderRelease);
    }
    if let DiskContent::Restored(backup) = applicant.disk {
        return match topology.extensions.restore.is_some_and(|restore| restore.backup == backup) {
            true => Decision::Erase,
            false => Decision::Wait(WaitReason::OtherBackup),
        };
    }
    let (member, is_empty) = (topology.member(node), applicant.disk == DiskContent::Empty);
    let is_own_disk = member.is_some_and(|member| match member.admitted {
        true => member.storage_id == Some(applicant.storage_id),
        // An initial member has not joined yet.
        false => member.token_hash.is_none(),
    });
    if is_own_disk {
        return Decision::Connect;
    }
    let is_invited = member.is_some_and(|member| !member.admitted && !member.is_barred());
    let (may_enroll, has_token) = (topology.may_enroll(node), is_invited && applicant.has_token);
    if !is_empty {
        let is_expendable = topology.was_decommissioned(node, applicant.storage_id)
            || applicant.disk == DiskContent::Decommissioned;
        return match member {
            Some(member) if member.state != MemberState::Invited && !member.is_barred() => {
                Decision::Wait(WaitReason::Superseded)
            }
            _ if !may_enroll && !has_token => Decision::Wait(WaitReason::Removed),
            _ if applicant.disk == DiskContent::Quarantined => {
                Decision::Wait(WaitReason::QuarantinedData)
            }
            _ if is_expendable => Decision::Erase,
            _ => Decision::Wait(WaitReason::UnknownData),
        };
    }
    match () {
        () if may_enroll && member.is_some() && !is_invited => Decision::Replace,
        () if may_enroll => Decision::Enroll,
        () if has_token => Decision::Connect,
        () if is_invited => Decision::Wait(WaitReason::TokenRequired),
        () => Decision::Wait(WaitReason::NotWanted),
    }
}

/// Checks that the member `node` is gone, and that every group has a healthy majority without it.
pub(super) fn check_replacement(
    topology: &Topology,
    node: NodeId,
    applicant: &Applicant,
    reports: &Reports<'_>,
) -> Result<(), WaitReason> {
    if reports.get(&node).is_some_and(|report| report.boot_id != applicant.boot_id) {
        return Err(WaitReason::DuplicateId);
    }
    // The member may be cut off from this node only, so every other node must have lost it too.
    let is_heard = reports.values().any(|report| !report.silent_peers.contains(&node));
    if is_heard || !applicant.has_waited {
        return Err(WaitReason::DiskLost);
    }
    for (group, placement) in topology.placements().filter(|(_, it)| it.involves(node)) {
        let unhealthy = unhealthy_voters(reports, group, placement);
        let voters = placement.voters.iter().map(|voter| voter.node);
        let healthy = voters.filter(|voter| *voter != node && !unhealthy.contains_key(voter));
        if healthy.count() <= placement.voters.len() / 2 {
            // A group with an active leader has a majority, even if its voters are busy or behind.
            let mut replicas = reports.values().flat_map(|report| &report.groups);
            return Err(match replicas.any(|it| it.group == group.0 && it.is_active_leader) {
                true => WaitReason::DiskLost,
                false => WaitReason::DiskLostWithoutMajority,
            });
        }
    }
    // The members measure this time, because any holder of the node's certificate can apply. After
    // a quorum recovery, an operator has already declared the disk lost.
    let is_lost = reports.values().all(|report| report.lost_peers.contains(&node))
        || topology.member(node).is_some_and(ClusterMember::is_barred);
    if is_lost { Ok(()) } else { Err(WaitReason::DiskLost) }
}
