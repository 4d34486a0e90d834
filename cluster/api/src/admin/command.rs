//! Commands with which operators change the cluster.

use serde::{Deserialize, Serialize};
use strum::IntoStaticStr;
use utoipa::ToSchema;

use super::{DesiredState, NodeNumber};
use crate::{JoinToken, Quota, SecretName, SettingValues, model::DeviceId};

/// A change to the cluster, requested by an operator.
#[derive(Clone, Debug, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum AdminCommand {
    /// Allows a new node to join and creates its single-use join token.
    Invite {
        /// The new node's id, which no member may have.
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
    /// Transfers the leadership of every Raft group that a node leads to other nodes. The node
    /// keeps its replicas.
    Drain {
        /// The node to drain.
        node: NodeNumber,
        /// The event after which the drained node may lead Raft groups again.
        until: DrainUntil,
    },
    /// Lets a drained node lead Raft groups again. Also cancels the node's removal, if one is in
    /// progress.
    Undrain {
        /// The drained node that may lead Raft groups again.
        node: NodeNumber,
    },
    /// Changes cluster settings.
    Set {
        /// The new values. Other settings keep their values.
        settings: SettingValues,
    },
    /// Replaces cluster secrets with new random keys. The outcome is [`AdminOutcome::Started`] if a
    /// node has not confirmed the new keys yet.
    ReplaceSecrets {
        /// The secrets to replace.
        names: Vec<SecretName>,
        /// The version of the new keys. See [`crate::Secrets::replace`].
        version: u32,
    },
    /// Sets a quota for one device, which replaces the cluster's default limits for that device.
    #[strum(serialize = "grant")]
    SetQuota {
        /// The device that the quota applies to.
        device: DeviceId,
        /// The device's new quota.
        quota: Quota,
    },
    /// Moves all replicas from a node to other nodes. When the node has no replicas left, run the
    /// command again to remove the node from the cluster.
    Remove {
        /// The node to remove.
        node: NodeNumber,
    },
    /// Permanently enables the new formats and behaviors that all nodes support. Afterward, nodes
    /// cannot be downgraded to the previous release.
    FinishUpgrade,
    /// Starts to move the upper half of a shard's data to a new shard.
    Split {
        /// The number of the shard to split.
        shard: u16,
    },
    /// Creates the cluster from nodes that have seed addresses and empty disks. Repeat the command
    /// until its outcome is [`AdminOutcome::Done`], which means that the cluster exists.
    Init {
        /// The initial nodes, and optionally their zones, the replica count and the settings.
        initial: DesiredState,
    },
}

/// Determines when a node's drain ends. A drained node may not lead Raft groups until then.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum DrainUntil {
    /// The node stays drained until it restarts, or until an operator sends
    /// [`AdminCommand::Undrain`].
    #[default]
    Restart,
    /// The node stays drained, even after a restart, until an operator sends
    /// [`AdminCommand::Undrain`].
    Undrain,
}

/// An operator's statement that the wall clock is correct after a jump.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, IntoStaticStr)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum ClockAction {
    /// Advances the date of each shard that is behind the wall clock.
    Confirm,
    /// Moves the date backward on each shard whose date is later than the wall clock.
    Reset,
}

impl ClockAction {
    /// Returns the name that the command line and the admin API use.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The result of an [`AdminCommand`] that the metadata group has committed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminOutcome {
    /// The change that the operator requested is complete, or was already in effect.
    Done,
    /// The change has started. The cluster status shows its progress.
    Started,
    /// The invite or replace command is complete. The node must present this token when it joins
    /// the cluster. The token is shown only once.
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
            Self::Set { .. }
            | Self::ReplaceSecrets { .. }
            | Self::SetQuota { .. }
            | Self::Split { .. }
            | Self::Init { .. }
            | Self::FinishUpgrade => None,
        }
    }

    /// Returns the command's name for use in logs.
    pub fn name(&self) -> &'static str {
        self.into()
    }
}
