//! Setting and redeeming recovery codes, on both the requesting node and the shard's leader.

use futures_util::future::try_join_all;
use heliograph_cluster_api::{ApiKey, RecoveryCode, RecoveryProof, Registration, RelayError};
use tokio::time::Instant;

use crate::{
    machine::{Command, Outcome, RecoveryCommand, RecoveryProofHash, Register, SetRecoveryCode},
    model::{DeviceId, MailboxKey},
    relay::{
        handle::RelayHandle,
        leader::{
            grants::{KeyEvent, wait_for_previous_leases},
            service::ShardService,
        },
        router::RequestClass,
        wire::{LeaderError, RelayRequest, RelayResponse},
    },
};

/// Returns the hash that the shard stores for a recovery code: BLAKE3 keyed with the cluster's
/// secret key and salted with the mailbox key.
fn hash_code(code: &RecoveryCode, mailbox: &MailboxKey, secret_key: &[u8; 32]) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new_keyed(secret_key);
    hasher.update(b"heliograph recovery code v1");
    hasher.update(&mailbox.0);
    hasher.update(code.digits().as_bytes());
    *hasher.finalize().as_bytes()
}

impl RelayHandle {
    pub(crate) async fn redeem_recovery_code(
        &self,
        request: Registration,
        code: RecoveryCode,
        deadline: Instant,
    ) -> Result<ApiKey, RelayError> {
        let topology = self.require_senders_feature()?;
        let command = self.build_register_command(request)?;
        let mailbox = command.mailbox;
        let code = hash_code(&code, &mailbox, &topology.settings.secret_key);
        let recover = |key_id, key_hash| {
            let register = Register { key_id, key_hash, ..command.clone() };
            RelayRequest::Recovery(RecoveryCommand::Redeem { code, register }.into())
        };
        self.issue_key(&mailbox, recover, deadline).await
    }

    pub(crate) async fn store_recovery_code(
        &self,
        device: DeviceId,
        code: RecoveryCode,
        proof: RecoveryProof,
        deadline: Instant,
    ) -> Result<(), RelayError> {
        let topology = self.require_senders_feature()?;
        let mailbox = topology.key_hasher().mailbox(&device);
        let hash_code =
            |code: &RecoveryCode| hash_code(code, &mailbox, &topology.settings.secret_key);
        let proof = match proof {
            RecoveryProof::Code(current) => RecoveryProofHash::Code(hash_code(&current)),
            RecoveryProof::PublicKey(key) => RecoveryProofHash::PublicKey(key),
        };
        let set = SetRecoveryCode { mailbox, code: hash_code(&code), proof };
        let request = RelayRequest::Recovery(RecoveryCommand::Set(set).into());
        match self.router.call(&mailbox, RequestClass::Normal, &request, deadline).await?.response {
            RelayResponse::Done(Outcome::RecoverySet) => Ok(()),
            RelayResponse::Done(Outcome::RecoveryInvalid) => Err(RelayError::InvalidRecoveryCode),
            RelayResponse::Done(Outcome::TooManyRecoveryCodes) => {
                Err(RelayError::TooManyRecoveryCodes)
            }
            RelayResponse::Done(Outcome::DeviceTaken) => Err(RelayError::DeviceTaken),
            RelayResponse::Done(Outcome::Banned) => Err(RelayError::Banned),
            _ => Err(RelayError::Unavailable),
        }
    }
}

impl ShardService {
    pub(crate) async fn handle_recovery(
        &self,
        command: Box<RecoveryCommand>,
        deadline: Instant,
    ) -> Result<RelayResponse, LeaderError> {
        let mailbox = command.mailbox();
        let (shard, fence) = self.require_slot_leader(mailbox.slot())?;
        let leader_since = self.enter_term(fence);
        let outcome = self.propose_to(&shard, Command::Recovery(command), deadline).await?;
        if let Outcome::Recovered { key_ids } = &outcome {
            // Revoke the old keys by id, so that a delayed request cannot close connections that
            // use the new key.
            let notifications = key_ids.iter().map(|key_id| {
                self.notify_key_holders(mailbox, KeyEvent::Revoked(Some(*key_id)), deadline)
            });
            try_join_all(notifications).await?;
            wait_for_previous_leases(leader_since, deadline).await?;
        }
        Ok(RelayResponse::Done(outcome))
    }
}
