//! The recovery guides in `docs/guides` and `docs/runbooks`, as lists of an operator's actions.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::text;

/// The ids of the nodes before and after each guide. The guides' examples also have three nodes.
pub const GUIDE_NODES: [u16; 3] = [1, 2, 3];
/// The id of the node that temporarily replaces a removed node.
const SUCCESSOR: u16 = 4;

/// A guide, together with the incident that makes an operator open it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Guide {
    /// The first node has lost its disk (`lost-node.md`).
    LostNode,
    /// Only the first node has survived, and its data is a few seconds old (`lost-quorum.md`).
    LostQuorum,
    /// The cluster is lost, and the first node restores a backup (`backup.md`).
    RestoreBackup,
    /// An old disk was put back, and only the first node still has some accepted messages
    /// (`docs/runbooks/replication.md#replica-diverged`).
    Salvage,
    /// The first node is removed, and is later added again (`scaling.md`).
    RemoveNode,
    /// The first node is a single server, and grows into a cluster (`one-server.md`).
    GrowOneServer,
}

/// One step of a guide.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Action {
    /// Stops a node if it is running.
    Stop(u16),
    /// Starts a node unless it is running.
    Start(u16),
    /// Stops a node and deletes the content of its data directory.
    EmptyDisk(u16),
    /// Runs `cluster replace`, and notes the join token.
    Replace(u16),
    /// Gives a node the last join token that was printed for it.
    InstallToken(u16),
    /// Runs `cluster recover` on a node's data directory, and notes the plan id.
    PlanRecovery(u16),
    /// Runs `cluster recover` with the last plan id that was noted for the node.
    ConfirmRecovery(u16),
    /// Runs `init-tls` for the restored cluster, and installs the new files.
    InitTls,
    /// Runs `restore` on a node.
    Restore(u16),
    /// Runs `cluster salvage`.
    Salvage(u16),
    /// Runs `cluster salvage --discard`, and notes the plan id if the command asks for one.
    Discard(u16),
    /// Runs `cluster salvage --discard` with the last plan id that was noted for the node.
    ConfirmDiscard(u16),
    /// Runs `cluster apply --wait` with these nodes and 3 replicas.
    Apply(Vec<u16>),
    /// Replaces `cluster.members` with `cluster.seeds` in a node's configuration.
    UseSeeds(u16),
}

impl Guide {
    /// Returns the name of the guide, as used in histories and profiles.
    pub fn name(self) -> &'static str {
        match self {
            Self::LostNode => "lost-node",
            Self::LostQuorum => "lost-quorum",
            Self::RestoreBackup => "restore-backup",
            Self::Salvage => "salvage",
            Self::RemoveNode => "remove-node",
            Self::GrowOneServer => "grow-one-server",
        }
    }

    /// Returns the steps in the documented order. `nodes` is a permutation of [`GUIDE_NODES`].
    pub fn steps(self, nodes: [u16; 3]) -> Vec<Action> {
        use Action::{
            Apply, ConfirmDiscard, ConfirmRecovery, Discard, EmptyDisk, InitTls, InstallToken,
            PlanRecovery, Replace, Restore, Salvage, Start, Stop, UseSeeds,
        };
        let [a, b, c] = nodes;
        let apply_all = Apply(GUIDE_NODES.to_vec());
        match self {
            Self::LostNode => vec![EmptyDisk(a), Replace(a), InstallToken(a), Stop(a), Start(a)],
            Self::LostQuorum => vec![
                Stop(a),
                PlanRecovery(a),
                ConfirmRecovery(a),
                Start(a),
                Start(b),
                Start(c),
                apply_all,
            ],
            // The second restore is a habit from other systems, where each node is restored.
            Self::RestoreBackup => [Stop(a), Stop(b), Stop(c), InitTls]
                .into_iter()
                .chain(nodes.map(EmptyDisk))
                .chain([Restore(a), Restore(b)])
                .chain(nodes.map(Start))
                .collect(),
            Self::Salvage => vec![Salvage(a), Discard(a), ConfirmDiscard(a)],
            Self::RemoveNode => vec![
                Start(SUCCESSOR),
                Apply(vec![b, c, SUCCESSOR]),
                Stop(a),
                EmptyDisk(a),
                Start(a),
                apply_all,
                Stop(SUCCESSOR),
            ],
            // The guide ends with the loss of the first server's disk.
            Self::GrowOneServer => {
                vec![Start(b), Start(c), apply_all, UseSeeds(a), EmptyDisk(a), Start(a)]
            }
        }
    }
}

impl Action {
    /// Returns `true` if the action only runs a `heliograph` command, which an operator can find in
    /// the shell's history during a later incident.
    pub fn is_command(&self) -> bool {
        !matches!(
            self,
            Self::Stop(_)
                | Self::Start(_)
                | Self::EmptyDisk(_)
                | Self::InstallToken(_)
                | Self::UseSeeds(_)
        )
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stop(node) => write!(f, "stop node {node}"),
            Self::Start(node) => write!(f, "start node {node}"),
            Self::EmptyDisk(node) => write!(f, "empty the disk of node {node}"),
            Self::Replace(node) => write!(f, "replace node {node}"),
            Self::InstallToken(node) => write!(f, "install the join token on node {node}"),
            Self::PlanRecovery(node) => write!(f, "plan a recovery from node {node}"),
            Self::ConfirmRecovery(node) => write!(f, "confirm the recovery from node {node}"),
            Self::InitTls => write!(f, "create new certificates"),
            Self::Restore(node) => write!(f, "restore the backup on node {node}"),
            Self::Salvage(node) => write!(f, "salvage the messages of node {node}"),
            Self::Discard(node) => write!(f, "discard the diverged data of node {node}"),
            Self::ConfirmDiscard(node) => write!(f, "confirm the discard on node {node}"),
            Self::Apply(nodes) => write!(f, "apply a desired state with {}", text::nodes(nodes)),
            Self::UseSeeds(node) => write!(f, "configure seeds on node {node}"),
        }
    }
}
