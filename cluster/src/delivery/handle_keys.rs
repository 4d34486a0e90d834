//! Devices and their API keys, as front doors of this node ask for them.

use heliograph_contracts::{ApiKey, Principal, Proof, Registration, RelayError};
use tokio::time::Instant;

use super::{
    handle::ClusterHandle,
    keys::{Kept, KeyParts},
    links::Grant,
    router::Kind,
    wire::{KeyRecord, RelayAnswer, RelayRequest, SenderRecord},
};
use crate::{
    features::Feature,
    machine::{Outcome, Register, Release, Rotate, Rules},
    metrics,
    model::{DeviceId, MailboxKey, Slot},
};

/// How often a key's id may be taken by another device of the slot: with 64 random bits once is
/// too often already.
const KEY_ID_ATTEMPTS: usize = 3;
/// How often a revocation may come between the question for a key and the answer.
const AUTHENTICATE_ATTEMPTS: usize = 8;

impl ClusterHandle {
    pub(super) async fn register_device(
        &self,
        request: Registration,
        deadline: Instant,
    ) -> Result<ApiKey, RelayError> {
        let device = self.registration(request)?;
        let mailbox = device.mailbox;
        let register = |key_id, key_hash| {
            RelayRequest::Register(Register { key_id, key_hash, ..device.clone() })
        };
        self.give_key(&mailbox, register, deadline).await
    }

    /// What the shard of a device that registers is asked, but for the API key's id and hash.
    pub(super) fn registration(&self, request: Registration) -> Result<Register, RelayError> {
        let topology = self.router.topology()?;
        let mailbox = topology.key_hasher().mailbox(&request.device);
        let rules = match (topology.has(Feature::FirstUse), request.proof) {
            (false, _) => Rules::Former,
            (true, Proof::ApiKey) => Rules::WithKey,
            (true, _) => Rules::FirstUse,
        };
        Ok(Register {
            mailbox,
            device: request.device,
            public_key: request.public_key,
            signed: request.proof.is_signed(),
            key_id: 0,
            key_hash: [0; 32],
            rules,
            clears: request.proof == Proof::Signature && topology.has(Feature::NewOwners),
        })
    }

    /// Has a device get another API key, by a request that names the key's id and hash.
    pub(super) async fn give_key(
        &self,
        mailbox: &MailboxKey,
        request: impl Fn(u64, [u8; 32]) -> RelayRequest,
        deadline: Instant,
    ) -> Result<ApiKey, RelayError> {
        let topology = self.router.topology()?;
        for _ in 0..KEY_ID_ATTEMPTS {
            let key = KeyParts::fresh(mailbox.slot(), &self.context.surroundings);
            let request = request(key.key_id, key.hash(&topology.settings.secret_key));
            match self.router.ask(mailbox, Kind::Prompt, &request, deadline).await?.answer {
                RelayAnswer::Done(Outcome::Registered | Outcome::Recovered { .. }) => {
                    return Ok(key.text());
                }
                RelayAnswer::Done(Outcome::RecoveryInvalid) => {
                    return Err(RelayError::RecoveryInvalid);
                }
                RelayAnswer::Done(Outcome::DeviceTaken) => return Err(RelayError::DeviceTaken),
                RelayAnswer::Done(Outcome::Banned) => return Err(RelayError::Banned),
                RelayAnswer::Done(Outcome::KeyIdTaken) => {}
                _ => return Err(RelayError::Unavailable),
            }
        }
        Err(RelayError::Unavailable)
    }

    pub(super) async fn rotate_key(
        &self,
        principal: Principal,
        deadline: Instant,
    ) -> Result<ApiKey, RelayError> {
        let mailbox = self.knowing_senders()?.key_hasher().mailbox(&principal.device);
        let rotate = |key_id, key_hash| {
            let before = principal.key_id;
            RelayRequest::Rotate(Box::new(Rotate { mailbox, before, key_id, key_hash }))
        };
        self.give_key(&mailbox, rotate, deadline).await.map_err(|error| match error {
            // The key ended a moment ago.
            RelayError::DeviceTaken => RelayError::Unauthenticated,
            error => error,
        })
    }

    pub(super) async fn release_device(
        &self,
        device: DeviceId,
        (public_key, since_ms): ([u8; 32], u64),
        deadline: Instant,
    ) -> Result<bool, RelayError> {
        let topology = self.router.topology()?;
        if !topology.has(Feature::FirstUse) {
            return Err(RelayError::Unavailable);
        }
        let mailbox = topology.key_hasher().mailbox(&device);
        let clears = topology.has(Feature::NewOwners);
        let release =
            RelayRequest::Release(Release { mailbox, device, public_key, since_ms, clears });
        match self.router.ask(&mailbox, Kind::Prompt, &release, deadline).await?.answer {
            RelayAnswer::Done(Outcome::KeysRevoked { .. }) => Ok(false),
            RelayAnswer::Done(Outcome::Registered) => Ok(true),
            RelayAnswer::Done(Outcome::DeviceTaken) => Err(RelayError::DeviceTaken),
            RelayAnswer::Done(Outcome::Banned) => Err(RelayError::Banned),
            _ => Err(RelayError::Unavailable),
        }
    }

    pub(super) async fn check_key(
        &self,
        key: KeyParts,
        deadline: Instant,
    ) -> Result<Principal, RelayError> {
        let topology = self.router.topology()?;
        let record = self.find_key(key.slot, key.key_id, deadline).await?;
        if !key.is(&record, &topology.settings.secret_key) {
            return Err(RelayError::Unauthenticated);
        }
        let SenderRecord { registered_ms, notes_contacts } = record.sender.unwrap_or_default();
        let (device, key_id) = (record.device, key.key_id);
        Ok(Principal { device, key_id, registered_ms, notes_contacts })
    }

    /// What the shard keeps of a key, from the cache or from the shard.
    pub(super) async fn find_key(
        &self,
        slot: Slot,
        key_id: u64,
        deadline: Instant,
    ) -> Result<KeyRecord, RelayError> {
        let topology = self.router.topology()?;
        let keys = &self.sessions.keys;
        if let Some((record, shard, grant)) = keys.get(slot, key_id)
            && self.sessions.counts(shard, grant)
        {
            ::metrics::counter!(metrics::KEY_HITS_TOTAL).increment(1);
            return Ok(record);
        }
        ::metrics::counter!(metrics::KEY_MISSES_TOTAL).increment(1);
        let shard = topology.shard_of(slot);
        for _ in 0..AUTHENTICATE_ATTEMPTS {
            let revocations = keys.revocations(slot);
            let boot = self.sessions.boot();
            let request = RelayRequest::Authenticate { boot, slot, key_id };
            let routed = self.router.ask_shard(shard, Kind::Prompt, &request, deadline).await?;
            let RelayAnswer::Key { lease, term, key: record } = routed.answer else {
                return Err(RelayError::Unavailable);
            };
            let Some(record) = record else { return Err(RelayError::Unauthenticated) };
            let Some(lease) = lease else { return Ok(record) };
            let grant = Grant { node: routed.node, lease, term };
            if !self.sessions.granted(shard, grant, routed.asked) {
                continue;
            }
            let counts = |shard, grant| self.sessions.counts(shard, grant);
            let under = (shard, grant);
            let kept = keys.keep((slot, key_id), record.clone(), under, revocations, counts);
            if kept == Kept::Yes {
                return Ok(record);
            }
        }
        Err(RelayError::Unavailable)
    }

    pub(super) async fn revoke_keys(
        &self,
        device: DeviceId,
        key_id: Option<u64>,
        deadline: Instant,
    ) -> Result<(), RelayError> {
        let mailbox = self.router.topology()?.key_hasher().mailbox(&device);
        let request = RelayRequest::Revoke { mailbox, key_id };
        match self.router.ask(&mailbox, Kind::Prompt, &request, deadline).await?.answer {
            RelayAnswer::Revoked => Ok(()),
            _ => Err(RelayError::Unavailable),
        }
    }
}
