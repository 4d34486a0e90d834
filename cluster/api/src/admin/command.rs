//! What operators may change.

use serde::{Deserialize, Serialize};

use super::NodeNumber;
use crate::{JoinToken, Quota, Setting, model::DeviceId};

/// A change that an operator asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminCommand {
    /// Names a node that may join, and makes its one-use token.
    Invite {
        /// The node: an id that no other node had.
        node: NodeNumber,
        /// Where its peers will reach it, "host:port".
        address: String,
        /// Where it will stand; may be empty.
        zone: String,
    },
    /// The node has lost its disk: it may come back with an empty one, and the token that this
    /// makes.
    Replace {
        /// The node.
        node: NodeNumber,
    },
    /// The node keeps its replicas and leads nothing.
    Drain {
        /// The node.
        node: NodeNumber,
        /// What ends that.
        until: DrainUntil,
    },
    /// The node takes its full part again; also ends a leaving that is under way.
    Undrain {
        /// The node.
        node: NodeNumber,
    },
    /// Clients may do more, or less, from now on.
    Set {
        /// What, and to which value.
        setting: Setting,
    },
    /// A single device may do more, or less, than all others.
    SetQuota {
        /// The device.
        device: DeviceId,
        /// What it has from now on.
        quota: Quota,
    },
    /// The node's replicas move away. Asked again once it holds nothing, the node is forgotten.
    Remove {
        /// The node.
        node: NodeNumber,
    },
    /// What the release of all nodes brings is switched on, for ever: none can go back after that.
    FinishUpgrade,
}

/// What lets a drained node take its full part again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DrainUntil {
    /// Its next start, or [`AdminCommand::Undrain`].
    #[default]
    Restart,
    /// [`AdminCommand::Undrain`] alone.
    Undrain,
}

/// An operator's statement that the wall clock is correct after a jump.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ClockAction {
    /// Moves shards that are behind the wall clock forward, and expires the data whose retention
    /// ended in the skipped time.
    Confirm,
    /// Moves shards that are ahead of the wall clock back. Data keeps its remaining retention.
    Reset,
}

impl ClockAction {
    /// Returns the name that the command line and the admin API use.
    pub fn name(self) -> &'static str {
        match self {
            Self::Confirm => "confirm",
            Self::Reset => "reset",
        }
    }
}

/// What came of an [`AdminCommand`]: a majority of the meta group has it on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminOutcome {
    /// Done, or so already.
    Done,
    /// Begun: status tells how far it is.
    Started,
    /// Done; the node must bring this token. It is shown once.
    Token(JoinToken),
}

impl AdminCommand {
    /// The node it is about, if it is about one.
    pub fn node(&self) -> Option<NodeNumber> {
        match self {
            Self::Invite { node, .. }
            | Self::Replace { node }
            | Self::Drain { node, .. }
            | Self::Undrain { node }
            | Self::Remove { node } => Some(*node),
            Self::Set { .. } | Self::SetQuota { .. } | Self::FinishUpgrade => None,
        }
    }

    /// Its name, for logs.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Invite { .. } => "invite",
            Self::Replace { .. } => "replace",
            Self::Drain { .. } => "drain",
            Self::Undrain { .. } => "undrain",
            Self::Remove { .. } => "remove",
            Self::Set { .. } => "set",
            Self::SetQuota { .. } => "grant",
            Self::FinishUpgrade => "finish-upgrade",
        }
    }
}
