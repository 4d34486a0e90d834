//! Device registration, and API key verification, rotation and revocation, for this node's
//! frontends.

use heliograph_cluster_api::{ApiKey, Principal, Registration, RegistrationProof, RelayError};
use tokio::time::Instant;

use super::api_keys::{CacheInsertResult, KeyParts};
use crate::{
    machine::{Outcome, Register, RegistrationRules, ReleaseDevice, RotateKey},
    metadata::features::Feature,
    metrics,
    model::{DeviceId, MailboxKey, Slot},
    relay::{
        handle::RelayHandle,
        router::RequestClass,
        session::held_leases::Grant,
        wire::{KeyRecord, RelayRequest, RelayResponse, SenderRecord},
    },
};

/// Number of attempts to generate a key id that is unused in the slot. Ids have 64 random bits, so
/// even one collision is very unlikely.
const MAX_KEY_ID_ATTEMPTS: usize = 3;
/// Number of attempts to look up an API key when concurrent revocations invalidate the result.
const MAX_AUTHENTICATE_ATTEMPTS: usize = 8;

impl RelayHandle {
    pub(crate) async fn register_device(
        &self,
        request: Registration,
        deadline: Instant,
    ) -> Result<ApiKey, RelayError> {
        let command = self.build_register_command(request)?;
        let mailbox = command.mailbox;
        let register = |key_id, key_hash| {
            RelayRequest::Register(Register { key_id, key_hash, ..command.clone() })
        };
        self.issue_key(&mailbox, register, deadline).await
    }

    /// Builds the `Register` command for a device. The caller fills in the API key's id and hash.
    pub(crate) fn build_register_command(
        &self,
        request: Registration,
    ) -> Result<Register, RelayError> {
        let topology = self.router.topology()?;
        let mailbox = topology.key_hasher().mailbox(&request.device);
        let policy = match (topology.has_feature(Feature::ReregisterUntilFirstUse), request.proof) {
            (false, _) => RegistrationRules::Legacy,
            (true, RegistrationProof::ApiKey) => RegistrationRules::WithApiKey,
            (true, _) => RegistrationRules::FirstUse,
        };
        Ok(Register {
            mailbox,
            device: request.device,
            public_key: request.public_key,
            signed: request.proof.is_signed(),
            key_id: 0,
            key_hash: [0; 32],
            policy,
            clears_contacts: request.proof == RegistrationProof::Signature
                && topology.has_feature(Feature::OwnerChangeReset),
        })
    }

    /// Generates an API key and stores it on the device's shard. `request` builds the request from
    /// the key's id and hash.
    pub(crate) async fn issue_key(
        &self,
        mailbox: &MailboxKey,
        request: impl Fn(u64, [u8; 32]) -> RelayRequest,
        deadline: Instant,
    ) -> Result<ApiKey, RelayError> {
        let topology = self.router.topology()?;
        for _ in 0..MAX_KEY_ID_ATTEMPTS {
            let key = KeyParts::generate(mailbox.slot(), &self.context.process.env);
            let request = request(key.key_id, key.hash(&topology.settings.secret_key));
            match self
                .router
                .call(mailbox, RequestClass::Normal, &request, deadline)
                .await?
                .response
            {
                RelayResponse::Done(Outcome::Registered | Outcome::Recovered { .. }) => {
                    return Ok(key.to_api_key());
                }
                RelayResponse::Done(Outcome::RecoveryInvalid) => {
                    return Err(RelayError::InvalidRecoveryCode);
                }
                RelayResponse::Done(Outcome::DeviceTaken) => return Err(RelayError::DeviceTaken),
                RelayResponse::Done(Outcome::Banned) => return Err(RelayError::Banned),
                RelayResponse::Done(Outcome::KeyIdTaken) => {}
                _ => return Err(RelayError::Unavailable),
            }
        }
        Err(RelayError::Unavailable)
    }

    pub(crate) async fn request_key_rotation(
        &self,
        principal: Principal,
        deadline: Instant,
    ) -> Result<ApiKey, RelayError> {
        let mailbox = self.require_senders_feature()?.key_hasher().mailbox(&principal.device);
        let rotate = |key_id, key_hash| {
            let old_key_id = principal.key_id;
            RelayRequest::Rotate(Box::new(RotateKey { mailbox, old_key_id, key_id, key_hash }))
        };
        self.issue_key(&mailbox, rotate, deadline).await.map_err(|error| match error {
            // The old key was revoked after the client authenticated.
            RelayError::DeviceTaken => RelayError::Unauthenticated,
            error => error,
        })
    }

    pub(crate) async fn request_reassignment(
        &self,
        device: DeviceId,
        (public_key, requested_ms): ([u8; 32], u64),
        deadline: Instant,
    ) -> Result<bool, RelayError> {
        let topology = self.router.topology()?;
        if !topology.has_feature(Feature::ReregisterUntilFirstUse) {
            return Err(RelayError::Unavailable);
        }
        let mailbox = topology.key_hasher().mailbox(&device);
        let clears_contacts = topology.has_feature(Feature::OwnerChangeReset);
        let release = RelayRequest::Release(ReleaseDevice {
            mailbox,
            device,
            public_key,
            requested_ms,
            clears_contacts,
        });
        match self.router.call(&mailbox, RequestClass::Normal, &release, deadline).await?.response {
            RelayResponse::Done(Outcome::KeysRevoked { .. }) => Ok(false),
            RelayResponse::Done(Outcome::Registered) => Ok(true),
            RelayResponse::Done(Outcome::DeviceTaken) => Err(RelayError::DeviceTaken),
            RelayResponse::Done(Outcome::Banned) => Err(RelayError::Banned),
            _ => Err(RelayError::Unavailable),
        }
    }

    pub(crate) async fn verify_key(
        &self,
        key: KeyParts,
        deadline: Instant,
    ) -> Result<Principal, RelayError> {
        let topology = self.router.topology()?;
        let record = self.find_key(key.slot, key.key_id, deadline).await?;
        if !key.matches(&record, &topology.settings.secret_key) {
            return Err(RelayError::Unauthenticated);
        }
        let SenderRecord { registered_ms, auto_approves_contacts } =
            record.sender.unwrap_or_default();
        let (device, key_id) = (record.device, key.key_id);
        Ok(Principal { device, key_id, registered_ms, auto_approves_contacts })
    }

    /// Returns an API key's record from the cache, or fetches it from the shard's leader.
    pub(crate) async fn find_key(
        &self,
        slot: Slot,
        key_id: u64,
        deadline: Instant,
    ) -> Result<KeyRecord, RelayError> {
        let topology = self.router.topology()?;
        let keys = &self.sessions.keys;
        if let Some((record, shard, grant)) = keys.get(slot, key_id)
            && self.sessions.is_grant_valid(shard, grant)
        {
            ::metrics::counter!(metrics::KEY_HITS_TOTAL).increment(1);
            return Ok(record);
        }
        ::metrics::counter!(metrics::KEY_MISSES_TOTAL).increment(1);
        let shard = topology.shard_of(slot);
        for _ in 0..MAX_AUTHENTICATE_ATTEMPTS {
            let epoch = keys.revocation_epoch(slot);
            let boot_id = self.sessions.boot_id();
            let request = RelayRequest::Authenticate { boot_id, slot, key_id };
            let routed =
                self.router.call_shard(shard, RequestClass::Normal, &request, deadline).await?;
            let RelayResponse::Key { lease, term, key: record } = routed.response else {
                return Err(RelayError::Unavailable);
            };
            let Some(record) = record else { return Err(RelayError::Unauthenticated) };
            let Some(lease) = lease else { return Ok(record) };
            let grant = Grant { node: routed.node, lease, term };
            if !self.sessions.on_granted(shard, grant, routed.sent_at) {
                continue;
            }
            let is_grant_valid = |shard, grant| self.sessions.is_grant_valid(shard, grant);
            let shard_grant = (shard, grant);
            let result =
                keys.insert((slot, key_id), record.clone(), shard_grant, epoch, is_grant_valid);
            if result == CacheInsertResult::Valid {
                return Ok(record);
            }
        }
        Err(RelayError::Unavailable)
    }

    pub(crate) async fn request_key_revocation(
        &self,
        device: DeviceId,
        key_id: Option<u64>,
        deadline: Instant,
    ) -> Result<(), RelayError> {
        let mailbox = self.router.topology()?.key_hasher().mailbox(&device);
        let request = RelayRequest::Revoke { mailbox, key_id };
        match self.router.call(&mailbox, RequestClass::Normal, &request, deadline).await?.response {
            RelayResponse::Revoked => Ok(()),
            _ => Err(RelayError::Unavailable),
        }
    }
}
