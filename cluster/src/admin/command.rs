//! What the registry is told for its operators.

use heliograph_contracts::{
    Entropy, JoinToken,
    admin::{AdminCommand, AdminOutcome, DrainEnd},
};
use heliograph_transport::NodeId;

use crate::{member::MemberState, meta::MetaCommand, topology::Topology};

/// What nodes had to be asked for a command.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Learned {
    /// For a drain until a restart: the process of the node that runs now.
    pub(super) boot: u64,
    /// For the end of an upgrade: what all members know.
    pub(super) features: u64,
}

/// What the meta group is told for it, and what the operator is told when that is done.
pub(super) fn prepare(
    command: AdminCommand,
    topology: &Topology,
    Learned { boot, features }: Learned,
    entropy: &dyn Entropy,
) -> (MetaCommand, AdminOutcome) {
    let state = |node, state| MetaCommand::SetState { node: NodeId(node), state };
    match command {
        AdminCommand::Invite { node, address, zone } => {
            let token = JoinToken::new(entropy);
            let hash = Some(token.hash());
            let command = MetaCommand::Invite { node: NodeId(node), address, zone, token: hash };
            (command, AdminOutcome::Token(token))
        }
        AdminCommand::Replace { node } => {
            let token = JoinToken::new(entropy);
            let command = MetaCommand::Replace { node: NodeId(node), token: Some(token.hash()) };
            (command, AdminOutcome::Token(token))
        }
        AdminCommand::Drain { node, until } => {
            let drained = match until {
                DrainEnd::Restart => MemberState::Restarting { boot },
                DrainEnd::Undrain => MemberState::Draining,
            };
            (state(node, drained), AdminOutcome::Done)
        }
        AdminCommand::Set { setting } => (MetaCommand::Set { setting }, AdminOutcome::Done),
        AdminCommand::Grant { device, quota } => {
            let mailbox = topology.key_hasher().mailbox(&device);
            (MetaCommand::Grant { mailbox, quota }, AdminOutcome::Done)
        }
        AdminCommand::FinishUpgrade => {
            (MetaCommand::ActivateFeatures { features }, AdminOutcome::Done)
        }
        AdminCommand::Undrain { node } => (state(node, MemberState::Active), AdminOutcome::Done),
        AdminCommand::Remove { node } if has_left(topology, NodeId(node)) => {
            (MetaCommand::Remove { node: NodeId(node) }, AdminOutcome::Done)
        }
        AdminCommand::Remove { node } => (state(node, MemberState::Leaving), AdminOutcome::Begun),
    }
}

/// Whether nothing is left of a node but its entry in the registry.
fn has_left(topology: &Topology, node: NodeId) -> bool {
    let Some(member) = topology.member(node) else { return false };
    let mut groups = std::iter::once(&topology.meta).chain(&topology.shards);
    let is_free = groups.all(|group| !group.is_on(node));
    is_free && matches!(member.state, MemberState::Leaving | MemberState::Invited)
}
