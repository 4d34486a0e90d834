//! Brings an operator's change to the meta leader.

use std::sync::Arc;

use heliograph_contracts::admin::{AdminCommand, AdminError, AdminOutcome, DrainEnd};
use heliograph_transport::NodeId;
use tokio::time::Instant;

use super::{
    LEADER_PAUSE,
    command::{Learned, prepare},
    service::{REPORT_DEADLINE, hear_all, reported},
    upgrade,
};
use crate::{
    context::Context,
    features::Feature,
    member::MemberState,
    meta::MetaOutcome,
    registry::{self, Told},
    shape,
    topology::Topology,
};

/// The longest address: a DNS name, a colon, a port.
const ADDRESS_BYTES_MAX: usize = 253 + 6;
/// The longest zone: a word of the operator's.
const ZONE_BYTES_MAX: usize = 64;

/// Brings `command` to the meta leader and answers what came of it.
pub(super) async fn change(
    context: &Arc<Context>,
    command: AdminCommand,
    deadline: Instant,
) -> Result<AdminOutcome, AdminError> {
    check(&command)?;
    let topology = context.topology().ok_or(AdminError::NotFormed)?;
    if let AdminCommand::Set { setting } = &command {
        let mut settings = topology.settings.clone();
        settings.set(setting.clone());
        settings.check().map_err(AdminError::Setting)?;
        if !topology.supports(setting) {
            return Err(AdminError::OldNodes);
        }
    }
    if let AdminCommand::Grant { quota, .. } = &command {
        shape::check(quota).map_err(AdminError::Setting)?;
        if !topology.has(Feature::Shaping) {
            return Err(AdminError::OldNodes);
        }
    }
    let mut learned = Learned::default();
    let is_leaving = |node| {
        topology.member(NodeId(node)).is_some_and(|member| member.state == MemberState::Leaving)
    };
    match command {
        // It leads nothing already, and an upgrade is not to call its removal off.
        AdminCommand::Drain { node, .. } if is_leaving(node) => return Ok(AdminOutcome::Done),
        AdminCommand::Drain { node, until: DrainEnd::Restart } => {
            learned.boot = running(context, &topology, NodeId(node), deadline).await?;
        }
        AdminCommand::FinishUpgrade => {
            let heard = hear_all(context, &topology, deadline).await;
            learned.features = upgrade::finish(&topology, &heard)?;
        }
        _ => {}
    }
    let entropy = context.surroundings.entropy.as_ref();
    let (command, outcome) = prepare(command, &topology, learned, entropy);
    loop {
        match registry::tell(context, &command, deadline).await {
            Told::Applied(MetaOutcome::Done) => return Ok(outcome),
            Told::Applied(refused) => return Err(refusal(refused)),
            Told::NotDone if Instant::now() + LEADER_PAUSE < deadline => {
                tokio::time::sleep(LEADER_PAUSE).await;
            }
            Told::NotDone => return Err(AdminError::NoLeader),
            Told::Unknown => return Err(AdminError::Unknown),
        }
    }
}

/// The process of `node` that runs now, by its random number.
async fn running(
    context: &Arc<Context>,
    topology: &Topology,
    node: NodeId,
    deadline: Instant,
) -> Result<u64, AdminError> {
    if node == context.local() {
        return Ok(context.boot);
    }
    let member = topology.member(node).ok_or(AdminError::UnknownNode(node.0))?;
    if !member.admitted {
        return Err(AdminError::NotJoined);
    }
    let deadline = deadline.min(Instant::now() + REPORT_DEADLINE);
    let report = reported(context, node, deadline).await;
    report.map(|report| report.boot).ok_or(AdminError::Silent(node.0))
}

fn check(command: &AdminCommand) -> Result<(), AdminError> {
    let AdminCommand::Invite { node, address, zone } = command else { return Ok(()) };
    let host_and_port = address
        .rsplit_once(':')
        .filter(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0));
    if *node == 0 {
        return Err(AdminError::NodeIdZero);
    }
    if host_and_port.is_none()
        || address.len() > ADDRESS_BYTES_MAX
        || !address.bytes().all(|byte| byte.is_ascii_graphic())
    {
        return Err(AdminError::Address);
    }
    if zone.len() > ZONE_BYTES_MAX || zone.chars().any(char::is_control) {
        return Err(AdminError::Zone);
    }
    Ok(())
}

fn refusal(outcome: MetaOutcome) -> AdminError {
    use MetaOutcome as O;
    match outcome {
        O::NotFormed => AdminError::NotFormed,
        O::UnknownNode(node) => AdminError::UnknownNode(node.0),
        O::AlreadyMember => AdminError::AlreadyMember,
        O::AddressTaken(node) => AdminError::AddressTaken(node.0),
        O::WouldLoseMajority(group) => AdminError::WouldLoseMajority(group.0),
        O::StillHolds(group) => AdminError::StillHolds(group.0),
        O::BadState => AdminError::NotJoined,
        // What else a setting could be was looked at before.
        O::BadSetting => AdminError::QuotasFull,
        _ => AdminError::Conflict,
    }
}
