//! Commands with which operators change the cluster.

use serde::{Deserialize, Serialize};

use super::NodeNumber;
use crate::{JoinToken, Quota, Setting, model::DeviceId};

/// A change to the cluster, requested by an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminCommand {
    /// Allows a new node to join and creates its single-use join token.
    Invite {
        /// The new node's id. No other node may ever have used it.
        node: NodeNumber,
        /// The `host:port` address at which peers reach the node.
        address: String,
        /// The node's failure domain. May be empty.
        zone: String,
    },
    /// Creates a join token with which a node that lost its disk can rejoin with an empty one.
    Replace {
        /// The node to replace.
        node: NodeNumber,
    },
    /// Moves all leaderships off a node. The node keeps its replicas.
    Drain {
        /// The node to drain.
        node: NodeNumber,
        /// The event that ends the drain.
        until: DrainUntil,
    },
    /// Returns a drained node to full service. Also cancels a removal in progress.
    Undrain {
        /// The node to return to service.
        node: NodeNumber,
    },
    /// Changes a runtime setting.
    Set {
        /// The setting and its new value.
        setting: Setting,
    },
    /// Overrides the default limits for one device.
    SetQuota {
        /// The device that the quota applies to.
        device: DeviceId,
        /// The device's new quota.
        quota: Quota,
    },
    /// Moves all replicas off a node. Repeating the command once the node has no replicas removes
    /// it from the cluster.
    Remove {
        /// The node to remove.
        node: NodeNumber,
    },
    /// Permanently enables the features that all nodes support. Nodes cannot be downgraded
    /// afterward.
    FinishUpgrade,
}

/// The event that ends the drain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DrainUntil {
    /// The drain ends when the node restarts, or on [`AdminCommand::Undrain`].
    #[default]
    Restart,
    /// The drain ends only on [`AdminCommand::Undrain`].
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

/// The result of an [`AdminCommand`] that the metadata group has committed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminOutcome {
    /// The change is complete, or was already in effect.
    Done,
    /// The change has started. The cluster status shows its progress.
    Started,
    /// The change is complete, and the node must present this join token. The token is shown only
    /// once.
    Token(JoinToken),
}

impl AdminCommand {
    /// Returns the node that the command applies to, if any.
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

    /// Returns the command's name for use in logs.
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
