//! Devices get recovery codes, and phones take devices over by them: see [`heliograph_contracts::RecoveryCodes`], which
//! is a part of the device's row. So whatever ends the device ends them.

use heliograph_contracts::SetCodeError;
use heliograph_storage::{self as storage, RowsWrite};
use serde::{Deserialize, Serialize};

use super::{
    Outcome, Register, ShardConfig, devices, layout,
    rows::{DeviceRow, OwnershipProof},
    target::ApplyContext,
};
use crate::model::MailboxKey;

/// See [`super::Command::Recovery`]. Codes are named by their hashes under the cluster's key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum RecoveryCommand {
    /// A device gets another code.
    Set(SetRecoveryCode),
    /// A phone takes a device over by a code.
    #[serde(rename = "Use")]
    Redeem {
        /// The code.
        #[serde(with = "serde_bytes")]
        code: [u8; 32],
        /// The phone.
        register: Register,
    },
}

/// See [`RecoveryCommand::Set`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetRecoveryCode {
    /// The device's mailbox.
    pub mailbox: MailboxKey,
    /// The new code.
    #[serde(with = "serde_bytes")]
    pub code: [u8; 32],
    /// By what right.
    pub proof: RecoveryProofHash,
}

/// See [`heliograph_contracts::RecoveryProof`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecoveryProofHash {
    /// A code that counts.
    Code(#[serde(with = "serde_bytes")] [u8; 32]),
    /// A signature by the device's public key, which has been checked before.
    PublicKey(#[serde(with = "serde_bytes")] [u8; 32]),
}

impl RecoveryCommand {
    /// The device's mailbox.
    pub fn mailbox(&self) -> MailboxKey {
        match self {
            Self::Set(set) => set.mailbox,
            Self::Redeem { register, .. } => register.mailbox,
        }
    }
}

/// See `Command::Recovery`. Repeating it changes nothing.
pub(super) fn apply<R: RowsWrite + ?Sized>(
    ctx: &mut ApplyContext<'_, R>,
    command: &RecoveryCommand,
    config: &ShardConfig,
    now_ms: u64,
) -> Result<Outcome, storage::Error> {
    let Some(device) = devices::read(ctx.rows, &command.mailbox())? else {
        return Ok(Outcome::RecoveryInvalid);
    };
    if device.ownership == OwnershipProof::Banned {
        return Ok(Outcome::Banned);
    }
    match command {
        RecoveryCommand::Set(set) => Ok(self::set(ctx, set, device, now_ms)),
        RecoveryCommand::Redeem { register, .. } if device.public_key == register.public_key => {
            // The answer was lost, or no code was needed. The rules are those for whoever registers again.
            Ok(match devices::register(ctx, register, config, now_ms)? {
                Outcome::DeviceTaken => Outcome::RecoveryInvalid,
                outcome => outcome,
            })
        }
        RecoveryCommand::Redeem { code, register } => {
            take_over(ctx, code, register, device, now_ms)
        }
    }
}

fn set<R: RowsWrite + ?Sized>(
    ctx: &mut ApplyContext<'_, R>,
    set: &SetRecoveryCode,
    mut device: DeviceRow,
    now_ms: u64,
) -> Outcome {
    let presented_code = match &set.proof {
        RecoveryProofHash::Code(code) => Some(code),
        RecoveryProofHash::PublicKey(key) if *key != device.public_key => {
            return Outcome::DeviceTaken;
        }
        RecoveryProofHash::PublicKey(_) => None,
    };
    match device.recovery.set(&set.code, presented_code, now_ms) {
        Ok(()) => {
            devices::write(ctx.rows, &set.mailbox, &device);
            Outcome::RecoverySet
        }
        Err(SetCodeError::Unknown) => Outcome::RecoveryInvalid,
        Err(SetCodeError::TooMany) => Outcome::TooManyRecoveryCodes,
    }
}

fn take_over<R: RowsWrite + ?Sized>(
    ctx: &mut ApplyContext<'_, R>,
    code: &[u8; 32],
    register: &Register,
    device: DeviceRow,
    now_ms: u64,
) -> Result<Outcome, storage::Error> {
    if ctx.rows.get(&layout::api_key(register.mailbox.slot(), register.key_id))?.is_some() {
        return Ok(Outcome::KeyIdTaken);
    }
    let DeviceRow { key_ids, mut recovery, .. } = device;
    if !recovery.redeem(code, now_ms) {
        return Ok(Outcome::RecoveryInvalid);
    }
    devices::delete_keys(ctx, &register.mailbox, &key_ids);
    // It woke the old phone.
    let mailbox = ctx.mailboxes.get_mut(ctx.rows, &register.mailbox)?;
    if let Some(senders) = &mut mailbox.row.senders {
        senders.push_enabled = false;
    }
    let mut device = DeviceRow { recovery, ..devices::new_device_row(register, now_ms) };
    devices::issue_key(ctx, register, &mut device);
    Ok(Outcome::Recovered { key_ids })
}

#[cfg(test)]
#[path = "recovery_test.rs"]
mod tests;
