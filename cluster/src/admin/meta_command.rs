//! Translates operators' commands into commands for the metadata group.

use heliograph_cluster_api::{
    Entropy, JoinToken,
    admin::{AdminCommand, AdminOutcome, DrainUntil},
};
use heliograph_transport::NodeId;

use crate::metadata::{MetadataCommand, member::MemberState, topology::Topology};

/// Values that must be fetched from other nodes before a metadata command can be built.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CommandInputs {
    /// The node's current boot id. Used for a drain that lasts until the node restarts.
    pub(super) boot_id: u64,
    /// The features that all members support. Used to finish an upgrade.
    pub(super) features: u64,
}

/// Returns the metadata command for an admin command, and the outcome to report if it succeeds.
pub(super) fn to_meta_command(
    command: AdminCommand,
    topology: &Topology,
    CommandInputs { boot_id, features }: CommandInputs,
    entropy: &dyn Entropy,
) -> (MetadataCommand, AdminOutcome) {
    let state = |node, state| MetadataCommand::SetState { node: NodeId(node), state };
    match command {
        AdminCommand::Invite { node, address, zone } => {
            let token = JoinToken::new(entropy);
            let hash = Some(token.hash());
            let command =
                MetadataCommand::Invite { node: NodeId(node), address, zone, token_hash: hash };
            (command, AdminOutcome::Token(token))
        }
        AdminCommand::Replace { node } => {
            let token = JoinToken::new(entropy);
            let command =
                MetadataCommand::Replace { node: NodeId(node), token_hash: Some(token.hash()) };
            (command, AdminOutcome::Token(token))
        }
        AdminCommand::Drain { node, until } => {
            let drain_state = match until {
                DrainUntil::Restart => MemberState::Restarting { boot_id },
                DrainUntil::Undrain => MemberState::Draining,
            };
            (state(node, drain_state), AdminOutcome::Done)
        }
        AdminCommand::Set { setting } => (MetadataCommand::Set { setting }, AdminOutcome::Done),
        AdminCommand::SetQuota { device, quota } => {
            let mailbox = topology.key_hasher().mailbox(&device);
            (MetadataCommand::SetQuota { mailbox, quota }, AdminOutcome::Done)
        }
        AdminCommand::FinishUpgrade => {
            (MetadataCommand::ActivateFeatures { features }, AdminOutcome::Done)
        }
        AdminCommand::Undrain { node } => (state(node, MemberState::Active), AdminOutcome::Done),
        AdminCommand::Remove { node } if can_deregister(topology, NodeId(node)) => {
            (MetadataCommand::Remove { node: NodeId(node) }, AdminOutcome::Done)
        }
        AdminCommand::Remove { node } => (state(node, MemberState::Leaving), AdminOutcome::Started),
    }
}

/// Returns `true` if the node is leaving or only invited and has no replicas, so that its member
/// entry can be removed.
fn can_deregister(topology: &Topology, node: NodeId) -> bool {
    let Some(member) = topology.member(node) else { return false };
    let mut groups = std::iter::once(&topology.metadata).chain(&topology.shards);
    let has_no_replicas = groups.all(|group| !group.involves(node));
    has_no_replicas && matches!(member.state, MemberState::Leaving | MemberState::Invited)
}
