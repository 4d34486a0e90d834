//! Raft commands for recovery codes.

use serde::{Deserialize, Serialize};

use crate::{machine::Register, model::MailboxKey};

/// A recovery code operation, applied by [`crate::machine::Command::Recovery`]. Codes are
/// identified by their hashes, keyed with the cluster key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum RecoveryCommand {
    /// Sets a new recovery code for a device.
    Set(SetRecoveryCode),
    /// Redeems a recovery code to move a device to a new phone.
    Redeem {
        /// The hash of the recovery code.
        #[serde(with = "serde_bytes")]
        code: [u8; 32],
        /// The request that registers the device on the new phone.
        register: Register,
    },
}

/// Arguments of [`RecoveryCommand::Set`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetRecoveryCode {
    /// The device's mailbox.
    pub mailbox: MailboxKey,
    /// The hash of the new recovery code.
    #[serde(with = "serde_bytes")]
    pub code: [u8; 32],
    /// Proof that the client may set a recovery code.
    pub proof: RecoveryProofHash,
}

/// A [`heliograph_cluster_api::RecoveryProof`] as it is stored in the Raft log. The log contains
/// only the hash of a recovery code, never the code itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecoveryProofHash {
    /// The hash of a valid recovery code.
    Code(#[serde(with = "serde_bytes")] [u8; 32]),
    /// The device's public key. Its signature is verified before the command is proposed.
    PublicKey(#[serde(with = "serde_bytes")] [u8; 32]),
}

impl RecoveryCommand {
    /// Returns the mailbox of the affected device.
    pub fn mailbox(&self) -> MailboxKey {
        match self {
            Self::Set(set) => set.mailbox,
            Self::Redeem { register, .. } => register.mailbox,
        }
    }
}
