//! Validates an operator's command and proposes it to the metadata group.

use std::sync::Arc;

use heliograph_cluster_api::admin::{AdminCommand, AdminError, AdminOutcome, DrainUntil};
use heliograph_transport::NodeId;
use tokio::time::Instant;

use super::{
    LEADER_RETRY_BACKOFF,
    meta_command::{CommandInputs, to_meta_command},
    service::{REPORT_TIMEOUT, fetch_report, observe_members},
    upgrade,
};
use crate::{
    coordination::metadata_client::{self, ProposeResult},
    metadata::{
        MetadataOutcome, features::Feature, member::MemberState, settings, topology::Topology,
    },
    node::context::Context,
};

/// Maximum length of a node address: a DNS name, a colon and a port.
const MAX_ADDRESS_BYTES: usize = 253 + 6;
/// Maximum length of a zone name, which is a short label chosen by the operator.
const MAX_ZONE_BYTES: usize = 64;

/// Validates `command`, proposes it to the metadata group and returns the outcome.
pub(super) async fn execute_command(
    context: &Arc<Context>,
    command: AdminCommand,
    deadline: Instant,
) -> Result<AdminOutcome, AdminError> {
    validate_command(&command)?;
    let topology = context.topology().ok_or(AdminError::NotBootstrapped)?;
    if let AdminCommand::Set { setting } = &command {
        let mut settings = topology.settings.clone();
        settings.set(setting.clone());
        settings.validate().map_err(AdminError::Setting)?;
        if !topology.supports(setting) {
            return Err(AdminError::SettingUnsupported);
        }
    }
    if let AdminCommand::SetQuota { quota, .. } = &command {
        settings::validate_quota(quota).map_err(AdminError::Setting)?;
        if !topology.has_feature(Feature::RuntimeSettings) {
            return Err(AdminError::SettingUnsupported);
        }
    }
    let mut inputs = CommandInputs::default();
    let is_leaving = |node| {
        topology.member(NodeId(node)).is_some_and(|member| member.state == MemberState::Leaving)
    };
    match command {
        // A leaving node already leads no groups. Draining it during an upgrade must not cancel its
        // removal.
        AdminCommand::Drain { node, .. } if is_leaving(node) => return Ok(AdminOutcome::Done),
        AdminCommand::Drain { node, until: DrainUntil::Restart } => {
            inputs.boot_id = fetch_boot_id(context, &topology, NodeId(node), deadline).await?;
        }
        AdminCommand::FinishUpgrade => {
            let observations = observe_members(context, &topology, deadline).await;
            inputs.features = upgrade::features_to_activate(&topology, &observations)?;
        }
        _ => {}
    }
    let entropy = context.env.entropy.as_ref();
    let (command, outcome) = to_meta_command(command, &topology, inputs, entropy);
    loop {
        match metadata_client::propose(context, &command, deadline).await {
            ProposeResult::Applied(MetadataOutcome::Done) => return Ok(outcome),
            ProposeResult::Applied(rejection) => return Err(to_admin_error(rejection)),
            ProposeResult::NotApplied if Instant::now() + LEADER_RETRY_BACKOFF < deadline => {
                tokio::time::sleep(LEADER_RETRY_BACKOFF).await;
            }
            ProposeResult::NotApplied => return Err(AdminError::NoLeader),
            ProposeResult::Unknown => return Err(AdminError::OutcomeUnknown),
        }
    }
}

/// Returns the boot id of `node`, a random number that identifies its current process.
async fn fetch_boot_id(
    context: &Arc<Context>,
    topology: &Topology,
    node: NodeId,
    deadline: Instant,
) -> Result<u64, AdminError> {
    if node == context.local_id() {
        return Ok(context.boot_id);
    }
    let member = topology.member(node).ok_or(AdminError::UnknownNode(node.0))?;
    if !member.admitted {
        return Err(AdminError::NotJoined);
    }
    let deadline = deadline.min(Instant::now() + REPORT_TIMEOUT);
    let report = fetch_report(context, node, deadline).await;
    report.map(|report| report.boot_id).ok_or(AdminError::NodeUnreachable(node.0))
}

fn validate_command(command: &AdminCommand) -> Result<(), AdminError> {
    let AdminCommand::Invite { node, address, zone } = command else { return Ok(()) };
    let host_and_port = address
        .rsplit_once(':')
        .filter(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0));
    if *node == 0 {
        return Err(AdminError::NodeIdZero);
    }
    if host_and_port.is_none()
        || address.len() > MAX_ADDRESS_BYTES
        || !address.bytes().all(|byte| byte.is_ascii_graphic())
    {
        return Err(AdminError::InvalidAddress);
    }
    if zone.len() > MAX_ZONE_BYTES || zone.chars().any(char::is_control) {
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
        O::BadState => AdminError::NotJoined,
        // Settings were validated before the proposal, so only the limit on quota overrides can
        // fail here.
        O::BadSetting => AdminError::TooManyQuotas,
        _ => AdminError::Conflict,
    }
}
