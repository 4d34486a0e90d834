//! The member `reason` of a problem document, which tells programs why a request was refused.
//!
//! Many refusals share the code `conflict`. The console selects its sentence by the reason, because
//! `detail` is written for callers of the API and may change.

use heliograph_cluster_api::admin::AdminError;
use heliograph_server::Problem;
use strum::{IntoStaticStr, VariantNames};

/// Every value of the member `reason`. The console needs a sentence for each one.
pub const PROBLEM_REASONS: &[&str] = Reason::VARIANTS;

/// The cause of a refusal. Each field becomes a member of the problem document.
#[derive(Clone, Copy, Debug, IntoStaticStr, VariantNames)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum Reason {
    NotBootstrapped,
    NoMetadataLeader,
    GroupWithoutLeader { group: u32 },
    WouldLoseQuorum { group: u32 },
    StillHasReplica { group: u32 },
    BlobUnavailable { group: u32 },
    BlobLost { group: u32 },
    UnknownNode { node: u16 },
    RemovedByRecovery { node: u16 },
    LastActiveNode { node: u16 },
    HasDivergedReplica { node: u16 },
    NodeUnreachable { node: u16 },
    OlderRelease { node: u16 },
    UnknownRelease { node: u16 },
    NotJoined,
    TooFewNodes { remaining: usize, replicas: u8 },
    UnknownDeadLetter,
    ClocksDisagree,
    TokenNameTaken,
    TooManyTokens,
    CredentialRevoked,
    CredentialExpired,
    CredentialUnverified,
}

impl Reason {
    /// Returns the reason for an error that one of the console's requests can cause.
    pub(crate) fn of(error: &AdminError) -> Option<Self> {
        Some(match *error {
            AdminError::NotBootstrapped => Self::NotBootstrapped,
            AdminError::NoLeader => Self::NoMetadataLeader,
            AdminError::GroupWithoutLeader(group) => Self::GroupWithoutLeader { group },
            AdminError::WouldLoseQuorum(group) => Self::WouldLoseQuorum { group },
            AdminError::StillHasReplica(group) => Self::StillHasReplica { group },
            AdminError::BlobUnavailable(group) => Self::BlobUnavailable { group },
            AdminError::BlobLost(group) => Self::BlobLost { group },
            AdminError::UnknownNode(node) => Self::UnknownNode { node },
            AdminError::RemovedByRecovery(node) => Self::RemovedByRecovery { node },
            AdminError::LastActiveNode(node) => Self::LastActiveNode { node },
            AdminError::HasDivergedReplica(node) => Self::HasDivergedReplica { node },
            AdminError::NodeUnreachable(node) => Self::NodeUnreachable { node },
            AdminError::OlderRelease(node) => Self::OlderRelease { node },
            AdminError::UnknownRelease(node) => Self::UnknownRelease { node },
            AdminError::NotJoined => Self::NotJoined,
            AdminError::TooFewNodes { remaining, replicas } => {
                Self::TooFewNodes { remaining, replicas }
            }
            AdminError::UnknownDeadLetter(_) => Self::UnknownDeadLetter,
            AdminError::ClocksDisagree => Self::ClocksDisagree,
            _ => return None,
        })
    }

    /// Adds this reason and its values to `problem`.
    pub(crate) fn add_to(self, problem: Problem) -> Problem {
        let problem = problem.extension("reason", <&str>::from(self));
        match self {
            Self::GroupWithoutLeader { group }
            | Self::WouldLoseQuorum { group }
            | Self::StillHasReplica { group }
            | Self::BlobUnavailable { group }
            | Self::BlobLost { group } => problem.extension("group", group),
            Self::UnknownNode { node }
            | Self::RemovedByRecovery { node }
            | Self::LastActiveNode { node }
            | Self::HasDivergedReplica { node }
            | Self::NodeUnreachable { node }
            | Self::OlderRelease { node }
            | Self::UnknownRelease { node } => problem.extension("node", node),
            Self::TooFewNodes { remaining, replicas } => {
                problem.extension("remaining", remaining).extension("replicas", replicas)
            }
            _ => problem,
        }
    }
}
