//! Validates an operator's command and proposes it to the metadata group.

use std::time::Duration;

use heliograph_cluster_api::{
    JoinToken, SecretReplacement, WrongSecretVersion,
    admin::{AdminCommand, AdminError, AdminOutcome, DrainUntil, ScopeError, is_zone_name},
};
use heliograph_transport::NodeId;
use tokio::time::Instant;

use super::{
    LEADER_RETRY_BACKOFF,
    client::{AdminClient, REPORT_TIMEOUT},
    feature_activation,
    report::NodeReport,
};
use crate::{
    control::coordination::metadata_client::{MetadataClient, ProposeResult},
    metadata::{
        MetadataCommand, MetadataOutcome,
        member::MemberState,
        shard_map::{SplitRejection, SplitStep},
        topology::Topology,
    },
    model::ShardId,
    process::Process,
    replication::membership::Membership,
};

/// Maximum length of a node address: a DNS name, a colon and a port.
const MAX_ADDRESS_BYTES: usize = 253 + 6;
/// Time to wait until all nodes confirm new secrets. A running node needs a few heartbeats.
const SECRETS_CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between checks for those confirmations, which is shorter than that of heartbeats.
const SECRETS_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Validates `command`, proposes it to the metadata group and returns the outcome.
pub(super) async fn execute_command(
    process: &Process,
    client: &AdminClient,
    metadata: &MetadataClient,
    command: AdminCommand,
    deadline: Instant,
) -> Result<AdminOutcome, AdminError> {
    validate_command(&command)?;
    let topology = client.topology()?;
    let is_leaving = |node| {
        topology.member(NodeId(node)).is_some_and(|member| member.state == MemberState::Leaving)
    };
    match command {
        AdminCommand::Set { ref settings } => {
            topology.settings.validate_changes(settings).map_err(AdminError::Setting)?;
        }
        AdminCommand::SetQuota { ref quota, .. } => {
            quota.validate().map_err(AdminError::Setting)?
        }
        // A node that is being removed from the cluster already leads no groups, so there is
        // nothing to drain, even if it is unreachable.
        AdminCommand::Drain { node, .. } if is_leaving(node) => return Ok(AdminOutcome::Done),
        AdminCommand::Replace { node } => {
            check_not_diverged(client, NodeId(node), deadline).await?
        }
        AdminCommand::Remove { node } if can_deregister(&topology, NodeId(node)) => {
            check_not_diverged(client, NodeId(node), deadline).await?;
        }
        AdminCommand::Remove { node } if !is_leaving(node) => {
            check_removal(client, &topology, NodeId(node), deadline).await?;
        }
        _ => {}
    }
    let (proposal, outcome) =
        to_metadata_command(process, client, &topology, command.clone(), deadline).await?;
    propose(metadata, &proposal, deadline).await?;
    Ok(match command {
        AdminCommand::ReplaceSecrets { version, .. } => {
            wait_for_secrets(&client.membership, version, deadline).await
        }
        _ => outcome,
    })
}

/// Waits until every node has applied `version` of the secrets. Returns [`AdminOutcome::Started`]
/// if a node does not confirm that in time.
async fn wait_for_secrets(
    membership: &Membership,
    version: u32,
    deadline: Instant,
) -> AdminOutcome {
    let deadline = deadline.min(Instant::now() + SECRETS_CONFIRM_TIMEOUT);
    let version_of = |node| match node == membership.local_id() {
        true => membership.secrets_version(),
        false => membership.peer_secrets.version_of(node),
    };
    while Instant::now() < deadline {
        if let Some(topology) = membership.topology()
            && topology.members.iter().all(|it| !it.admitted || version_of(it.id) >= version)
        {
            return AdminOutcome::Done;
        }
        tokio::time::sleep(SECRETS_POLL_INTERVAL).await;
    }
    AdminOutcome::Started
}

/// Proposes `command` to the metadata group, and retries while the group has no leader.
pub(super) async fn propose(
    metadata: &MetadataClient,
    command: &MetadataCommand,
    deadline: Instant,
) -> Result<(), AdminError> {
    loop {
        match metadata.propose(command, deadline).await {
            ProposeResult::Applied(MetadataOutcome::Done) => return Ok(()),
            ProposeResult::Applied(rejection) => return Err(to_admin_error(rejection)),
            ProposeResult::NotApplied if Instant::now() + LEADER_RETRY_BACKOFF < deadline => {
                tokio::time::sleep(LEADER_RETRY_BACKOFF).await;
            }
            ProposeResult::NotApplied => return Err(AdminError::NoLeader),
            ProposeResult::Unknown => return Err(AdminError::OutcomeUnknown),
        }
    }
}

/// Checks that `node` reports no diverged replica. Every command that gives up a node's data must
/// call this. A node that is down passes, because its disk may be lost.
pub(super) async fn check_not_diverged(
    client: &AdminClient,
    node: NodeId,
    deadline: Instant,
) -> Result<(), AdminError> {
    let report = client.fetch_report(node, deadline.min(Instant::now() + REPORT_TIMEOUT)).await;
    match report.is_some_and(|it| it.has_diverged_replica()) {
        true => Err(AdminError::HasDivergedReplica(node.0)),
        false => Ok(()),
    }
}

/// Checks that a node reports no lost blob, whose files may be on a volume that it has not mounted.
/// A node that is down has no report, and passes.
fn check_no_lost_blobs(report: Option<&NodeReport>) -> Result<(), AdminError> {
    report.and_then(|it| it.lost_blobs().next()).map(AdminError::BlobLost).map_or(Ok(()), Err)
}

/// Checks that the replicas of `node` can move to other nodes.
///
/// A node stops serving clients when its removal starts, so a removal that cannot finish would only
/// take the node out of service.
async fn check_removal(
    client: &AdminClient,
    topology: &Topology,
    node: NodeId,
    deadline: Instant,
) -> Result<(), AdminError> {
    if topology.placements().all(|(_, placement)| !placement.involves(node)) {
        return Ok(());
    }
    let observations = client.observe_members(topology, deadline).await;
    let report = |id: &NodeId| observations.get(id)?.report.as_ref();
    check_no_lost_blobs(report(&node))?;
    let works = |id: &NodeId| report(id).is_some_and(|report| !report.disk_failed);
    for (group, placement) in topology.placements().filter(|(_, it)| it.involves(node)) {
        let voters = placement.voter_nodes();
        if voters.iter().filter(|voter| works(voter)).count() <= voters.len() / 2 {
            return Err(AdminError::GroupWithoutLeader(group.0));
        }
    }
    // Read the topology again, because another removal may have started just before this one.
    let topology = client.topology()?;
    // A node that is drained for a restart returns to service by itself.
    let staying = topology.members.iter().filter(|member| {
        let is_restarting = matches!(member.state, MemberState::Restarting { .. });
        member.id != node && (member.can_host_replicas() || is_restarting)
    });
    let remaining = staying.filter(|member| works(&member.id)).count();
    let replicas = topology.settings.replicas;
    match remaining < usize::from(replicas) {
        true => Err(AdminError::TooFewNodes { remaining, replicas }),
        false => Ok(()),
    }
}

/// Returns the boot id of `node`, a random number that identifies its current process.
async fn fetch_boot_id(
    process: &Process,
    client: &AdminClient,
    topology: &Topology,
    node: NodeId,
    deadline: Instant,
) -> Result<u64, AdminError> {
    if node == client.membership.local_id() {
        return Ok(process.boot_id);
    }
    let member = topology.member(node).ok_or(AdminError::UnknownNode(node.0))?;
    if !member.admitted {
        return Err(AdminError::NotJoined);
    }
    let deadline = deadline.min(Instant::now() + REPORT_TIMEOUT);
    let report = client.fetch_report(node, deadline).await;
    report.map(|report| report.boot_id).ok_or(AdminError::NodeUnreachable(node.0))
}

pub(super) fn validate_command(command: &AdminCommand) -> Result<(), AdminError> {
    let AdminCommand::Invite { node, address, zone } = command else { return Ok(()) };
    let host_and_port = address
        .rsplit_once(':')
        .filter(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0))
        // Without brackets, the last group of an IPv6 address would be taken for the port.
        .filter(|(host, _)| !host.contains(':') || address.parse::<std::net::SocketAddr>().is_ok());
    if *node == 0 {
        return Err(AdminError::NodeIdZero);
    }
    if host_and_port.is_none()
        || address.len() > MAX_ADDRESS_BYTES
        || !address.bytes().all(|byte| byte.is_ascii_graphic())
    {
        return Err(AdminError::InvalidAddress);
    }
    if !is_zone_name(zone) {
        return Err(AdminError::InvalidZone);
    }
    Ok(())
}

fn to_admin_error(outcome: MetadataOutcome) -> AdminError {
    use MetadataOutcome as O;
    match outcome {
        O::NotFormed => AdminError::NotBootstrapped,
        O::UnknownNode(node) => AdminError::UnknownNode(node.0),
        O::AlreadyMember => AdminError::AlreadyMember,
        O::AddressTaken(node) => AdminError::AddressTaken(node.0),
        O::WouldLoseMajority(group) => AdminError::WouldLoseQuorum(group.0),
        O::StillHostsReplica(group) => AdminError::StillHasReplica(group.0),
        O::RemovedByRecovery(node) => AdminError::RemovedByRecovery(node.0),
        O::RangeRemoved(range) => AdminError::DesiredState(ScopeError::Removed(range).into()),
        O::WrongSecretVersion(next) => AdminError::SecretVersion(WrongSecretVersion(next)),
        O::LastActiveNode(node) => AdminError::LastActiveNode(node.0),
        O::BadState => AdminError::NotJoined,
        O::TooManyQuotas => AdminError::TooManyQuotas,
        O::SplitRejected(rejection) => AdminError::CannotSplit(match rejection {
            SplitRejection::UnknownShard => {
                "it does not exist: check the cluster status for valid shard numbers"
            }
            SplitRejection::Conflict => "another split is in progress: retry when it has finished",
            SplitRejection::Moving => "its replicas are moving: retry when the move has finished",
            SplitRejection::Limit => "the cluster has 256 shards, or the shard has only one slot",
        }),
        // This node validated the command, so another change must have come first.
        O::BadSetting
        | O::BadDesiredState
        | O::AlreadyFormed
        | O::UnknownGroup(_)
        | O::NotAdmitted(_)
        | O::IncarnationMismatch(_)
        | O::VersionConflict(_)
        | O::BadTarget
        | O::NotPlaceable(_)
        | O::NotTargeted
        | O::NotWanted => AdminError::Conflict,
        // No admin command fails with these outcomes.
        O::Done | O::TokenMissing | O::TokenMismatch | O::StorageIdMismatch => AdminError::Conflict,
    }
}

/// Returns the metadata command for an admin command, and the outcome to report if it succeeds.
async fn to_metadata_command(
    process: &Process,
    client: &AdminClient,
    topology: &Topology,
    command: AdminCommand,
    deadline: Instant,
) -> Result<(MetadataCommand, AdminOutcome), AdminError> {
    let (env, entropy) = (&process.env, process.env.entropy.as_ref());
    let members = topology.members.iter().map(|member| member.id);
    let down = members.filter(|id| !client.membership.is_live(*id)).collect();
    let state = |node, state| MetadataCommand::SetState { node: NodeId(node), state, down };
    Ok(match command {
        AdminCommand::Invite { node, address, zone } => {
            let token = JoinToken::new(entropy);
            let hash = Some(token.hash());
            let command =
                MetadataCommand::Invite { node: NodeId(node), address, zone, token_hash: hash };
            (command, AdminOutcome::Token(token))
        }
        AdminCommand::Replace { node } => {
            let (node, token) = (NodeId(node), JoinToken::new(entropy));
            let mut observations = client.observe_members(topology, deadline).await;
            check_no_lost_blobs(observations.get(&node).and_then(|it| it.report.as_ref()))?;
            observations.retain(|_, it| !it.report.as_ref().is_some_and(NodeReport::is_intact));
            if !observations.contains_key(&node) && topology.member(node).is_some() {
                return Err(AdminError::NodeRunning(node.0));
            }
            let down = observations.into_keys().collect();
            let command = MetadataCommand::Replace { node, token_hash: Some(token.hash()), down };
            (command, AdminOutcome::Token(token))
        }
        AdminCommand::Drain { node, until: DrainUntil::Restart } => {
            let boot_id = fetch_boot_id(process, client, topology, NodeId(node), deadline).await?;
            (state(node, MemberState::Restarting { boot_id }), AdminOutcome::Done)
        }
        AdminCommand::Drain { node, until: DrainUntil::Undrain } => {
            (state(node, MemberState::Draining), AdminOutcome::Done)
        }
        AdminCommand::Set { settings } => (MetadataCommand::Set { settings }, AdminOutcome::Done),
        AdminCommand::ReplaceSecrets { names, version } => {
            let new = SecretReplacement::generate(&names, version, env.clock.wall_ms(), entropy);
            (MetadataCommand::ReplaceSecrets(new), AdminOutcome::Done)
        }
        AdminCommand::SetQuota { device, quota } => {
            let mailbox = topology.key_hasher().mailbox(&device);
            (MetadataCommand::SetQuota { mailbox, quota }, AdminOutcome::Done)
        }
        AdminCommand::FinishUpgrade => {
            let observations = client.observe_members(topology, deadline).await;
            let features = feature_activation::features_to_activate(topology, &observations)?;
            (MetadataCommand::ActivateFeatures { features }, AdminOutcome::Done)
        }
        AdminCommand::Split { shard } => {
            let (parent, child) = (ShardId(shard), ShardId(topology.shard_count()));
            let command = MetadataCommand::Split { parent, child, step: SplitStep::Begin };
            (command, AdminOutcome::Started)
        }
        AdminCommand::Init { .. } => unreachable!("the admin service handles this command"),
        AdminCommand::Undrain { node } => (state(node, MemberState::Active), AdminOutcome::Done),
        AdminCommand::Remove { node } if can_deregister(topology, NodeId(node)) => {
            (MetadataCommand::Remove { node: NodeId(node) }, AdminOutcome::Done)
        }
        AdminCommand::Remove { node } => (state(node, MemberState::Leaving), AdminOutcome::Started),
    })
}

/// Returns `true` if the node can be deleted from the member list at once. The node must have no
/// replicas, and its state must be `Leaving` or `Invited`.
fn can_deregister(topology: &Topology, node: NodeId) -> bool {
    let Some(member) = topology.member(node) else { return false };
    let has_no_replicas = topology.placements().all(|(_, group)| !group.involves(node));
    has_no_replicas && matches!(member.state, MemberState::Leaving | MemberState::Invited)
}
