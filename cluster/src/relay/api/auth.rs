//! Device registration, API keys, recovery codes and resume tickets.

use std::{sync::Arc, time::Duration};

use heliograph_cluster_api::{
    ApiKey, DelegationToken, Principal, RecoveryCode, RecoveryProof, Registration,
    RegistrationProof, RelayError, ResumeHint, ResumeTicket, Secret, SecretName, Secrets,
};
use tokio::time::Instant;

use super::tickets::{self, Bearer, TICKET_TTL, TicketVerifier};
use crate::{
    machine::{
        CommandOutcome, Delegate, RecoveryCommand, RecoveryProofHash, Register, RegistrationRules,
        ReleaseDevice, RotateKey, SetRecoveryCode,
    },
    membership::Membership,
    metrics,
    model::{DeviceId, MailboxKey, Slot},
    process::Process,
    relay::{
        api_keys::{CacheInsertResult, KeyCache, KeyParts},
        held_leases::Grant,
        router::{RequestClass, ShardRouter},
        session::lease_keeper::LeaseKeeper,
        wire::{KeyRecord, RelayRequest, RelayResponse, SenderRecord},
    },
};

/// Number of attempts to generate an API key id that no other key in the same hash slot has. Ids
/// have 64 random bits, so even one collision is very unlikely.
const MAX_KEY_ID_ATTEMPTS: usize = 3;

/// Maximum number of attempts to look up an API key. A lookup is repeated if a key was revoked
/// while the lookup was running.
const MAX_AUTHENTICATE_ATTEMPTS: usize = 8;

/// Returns the hash that the shard stores for a recovery code: BLAKE3 keyed with the cluster
/// secret `recovery-codes` and salted with the mailbox key.
fn hash_code(code: &RecoveryCode, mailbox: &MailboxKey, secret: &Secret) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new_keyed(secret.key());
    hasher.update(b"heliograph recovery code v1");
    hasher.update(&mailbox.0);
    hasher.update(code.digits().as_bytes());
    *hasher.finalize().as_bytes()
}

/// Returns the key of resume tickets. A ticket stands in for an API key, so replacing either of the
/// two secrets invalidates it.
fn ticket_key(secrets: &Secrets) -> [u8; 32] {
    let [challenges, api_keys] = [SecretName::Challenges, SecretName::ApiKeys];
    blake3::keyed_hash(secrets.get(challenges).key(), secrets.get(api_keys).key()).into()
}

/// Converts the error of a request in which an API key issues another credential. `DeviceTaken`
/// then means that the key was revoked after the client authenticated with it.
fn caller_key_error(error: RelayError) -> RelayError {
    match error {
        RelayError::DeviceTaken => RelayError::Unauthenticated,
        error => error,
    }
}

/// The implementation of [`heliograph_cluster_api::Auth`].
pub(crate) struct AuthApi {
    pub(crate) router: Arc<ShardRouter>,
    pub(crate) leases: Arc<LeaseKeeper>,
    pub(crate) keys: Arc<KeyCache>,
    pub(crate) process: Arc<Process>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) tickets: TicketVerifier,
    /// Random id of this process. Shard leaders use it to tell this process's leases from those of
    /// an earlier process on the same node.
    pub(crate) boot_id: u64,
}

impl AuthApi {
    fn secret(&self, name: SecretName) -> Result<Secret, RelayError> {
        Ok(self.membership.secrets().ok_or(RelayError::Unavailable)?.get(name).clone())
    }

    /// Returns the secret of API keys, or fails if it was replaced after `principal` authenticated.
    fn secret_of(&self, principal: &Principal) -> Result<Secret, RelayError> {
        let secret = self.secret(SecretName::ApiKeys)?;
        let is_current = secret.version == principal.secret_version;
        is_current.then_some(secret).ok_or(RelayError::Unauthenticated)
    }

    pub(super) async fn register_device(
        &self,
        request: Registration,
        deadline: Instant,
    ) -> Result<ApiKey, RelayError> {
        let command = self.build_register_command(request)?;
        let mailbox = command.mailbox;
        let register = |key_id, key_hash| {
            RelayRequest::Register(Register { key_id, key_hash, ..command.clone() })
        };
        let secret = self.secret(SecretName::ApiKeys)?;
        Ok(self.issue_key(&mailbox, &secret, None, register, deadline).await?.to_api_key())
    }

    /// Builds the `Register` command for a device. The caller fills in the API key's id and hash.
    fn build_register_command(&self, request: Registration) -> Result<Register, RelayError> {
        let topology = self.router.topology()?;
        let mailbox = topology.key_hasher().mailbox(&request.device);
        let policy = match request.proof {
            RegistrationProof::ApiKey => RegistrationRules::WithApiKey,
            _ => RegistrationRules::FirstUse,
        };
        Ok(Register {
            mailbox,
            device: request.device,
            public_key: request.public_key,
            signed: request.proof.is_signed(),
            network: Some(request.network),
            key_id: 0,
            key_hash: [0; 32],
            policy,
            clears_contacts: request.proof == RegistrationProof::Signature,
        })
    }

    /// Generates an API key and stores it on the device's shard. `request` builds the request from
    /// the key's id and hash. With `expires_ms`, the key is a delegation token.
    async fn issue_key(
        &self,
        mailbox: &MailboxKey,
        secret: &Secret,
        expires_ms: Option<u64>,
        request: impl Fn(u64, [u8; 32]) -> RelayRequest,
        deadline: Instant,
    ) -> Result<KeyParts, RelayError> {
        for _ in 0..MAX_KEY_ID_ATTEMPTS {
            let key = KeyParts::generate(mailbox.slot(), expires_ms, &self.process.env);
            let request = request(key.key_id, key.hash(secret.key()));
            match self
                .router
                .call(mailbox, RequestClass::Normal, &request, deadline)
                .await?
                .response
            {
                RelayResponse::Done(
                    CommandOutcome::Registered | CommandOutcome::Recovered { .. },
                ) => {
                    return Ok(key);
                }
                RelayResponse::Done(CommandOutcome::RecoveryInvalid) => {
                    return Err(RelayError::InvalidRecoveryCode);
                }
                RelayResponse::Done(CommandOutcome::DeviceTaken) => {
                    return Err(RelayError::DeviceTaken);
                }
                RelayResponse::Done(CommandOutcome::Banned) => return Err(RelayError::Banned),
                RelayResponse::Done(CommandOutcome::NetworkQuotaExceeded) => {
                    return Err(RelayError::NetworkQuotaExceeded);
                }
                RelayResponse::Done(CommandOutcome::KeyIdTaken) => {}
                _ => return Err(RelayError::Unavailable),
            }
        }
        Err(RelayError::Unavailable)
    }

    pub(super) async fn request_key_rotation(
        &self,
        principal: Principal,
        deadline: Instant,
    ) -> Result<ApiKey, RelayError> {
        let mailbox = self.router.topology()?.key_hasher().mailbox(&principal.device);
        let rotate = |key_id, key_hash| {
            let old_key_id = principal.key_id;
            RelayRequest::Rotate(Box::new(RotateKey { mailbox, old_key_id, key_id, key_hash }))
        };
        let secret = self.secret_of(&principal)?;
        let key = self.issue_key(&mailbox, &secret, None, rotate, deadline).await;
        Ok(key.map_err(caller_key_error)?.to_api_key())
    }

    pub(super) async fn issue_delegation(
        &self,
        principal: Principal,
        expires_ms: u64,
        deadline: Instant,
    ) -> Result<(u64, DelegationToken), RelayError> {
        let mailbox = self.router.topology()?.key_hasher().mailbox(&principal.device);
        let delegate = |key_id, key_hash| {
            let issuer = principal.key_id;
            RelayRequest::Delegate(Box::new(Delegate { mailbox, issuer, key_id, key_hash }))
        };
        let secret = self.secret_of(&principal)?;
        let token = self.issue_key(&mailbox, &secret, Some(expires_ms), delegate, deadline).await;
        token.map(|token| (token.key_id, token.to_token())).map_err(caller_key_error)
    }

    pub(super) async fn verify_delegation(
        &self,
        token: KeyParts,
        deadline: Instant,
    ) -> Result<(Principal, Duration), RelayError> {
        let expires_ms = token.expires_ms.ok_or(RelayError::Unauthenticated)?;
        let principal = self.verify_key(token, deadline).await?;
        match expires_ms.saturating_sub(self.process.env.clock.wall_ms()) {
            0 => Err(RelayError::Unauthenticated),
            remaining_ms => Ok((principal, Duration::from_millis(remaining_ms))),
        }
    }

    pub(super) async fn request_reassignment(
        &self,
        device: DeviceId,
        (public_key, requested_ms): ([u8; 32], u64),
        deadline: Instant,
    ) -> Result<bool, RelayError> {
        let topology = self.router.topology()?;
        let mailbox = topology.key_hasher().mailbox(&device);
        let release =
            RelayRequest::Release(ReleaseDevice { mailbox, device, public_key, requested_ms });
        match self.router.call(&mailbox, RequestClass::Normal, &release, deadline).await?.response {
            RelayResponse::Done(CommandOutcome::KeysRevoked { .. }) => Ok(false),
            RelayResponse::Done(CommandOutcome::Registered) => Ok(true),
            RelayResponse::Done(CommandOutcome::DeviceTaken) => Err(RelayError::DeviceTaken),
            RelayResponse::Done(CommandOutcome::Banned) => Err(RelayError::Banned),
            _ => Err(RelayError::Unavailable),
        }
    }

    pub(super) async fn verify_key(
        &self,
        key: KeyParts,
        deadline: Instant,
    ) -> Result<Principal, RelayError> {
        let record = self.find_key(key.slot, key.key_id, deadline).await?;
        let secret = self.secret(SecretName::ApiKeys)?;
        if !key.matches(&record, secret.key()) {
            return Err(RelayError::Unauthenticated);
        }
        let SenderRecord { registered_ms, auto_approves_contacts, network } = record.sender;
        let (device, key_id, secret_version) = (record.device, key.key_id, secret.version);
        Ok(Principal {
            device,
            key_id,
            secret_version,
            registered_ms,
            auto_approves_contacts,
            network,
        })
    }

    /// Returns an API key's record from the cache, or fetches it from the shard's leader.
    async fn find_key(
        &self,
        slot: Slot,
        key_id: u64,
        deadline: Instant,
    ) -> Result<KeyRecord, RelayError> {
        let topology = self.router.topology()?;
        let keys = &self.keys;
        if let Some((record, shard, grant)) = keys.get(slot, key_id)
            && shard == topology.shard_of(slot)
            && self.leases.is_grant_valid(shard, grant)
        {
            ::metrics::counter!(metrics::KEY_HITS_TOTAL).increment(1);
            return Ok(record);
        }
        ::metrics::counter!(metrics::KEY_MISSES_TOTAL).increment(1);
        for _ in 0..MAX_AUTHENTICATE_ATTEMPTS {
            let epoch = keys.revocation_epoch(slot);
            let boot_id = self.boot_id;
            let request = RelayRequest::Authenticate { boot_id, slot, key_id };
            let routed =
                self.router.call_slot(slot, RequestClass::Normal, &request, deadline).await?;
            let shard = routed.shard;
            let RelayResponse::Key { lease, term, key: record } = routed.response else {
                return Err(RelayError::Unavailable);
            };
            let Some(record) = record else { return Err(RelayError::Unauthenticated) };
            let Some(lease) = lease else { return Ok(record) };
            let grant = Grant { node: routed.node, lease, term };
            if !self.leases.on_granted(shard, grant, routed.sent_at) {
                continue;
            }
            let is_grant_valid = |shard, grant| self.leases.is_grant_valid(shard, grant);
            let shard_grant = (shard, grant);
            let result =
                keys.insert((slot, key_id), record.clone(), shard_grant, epoch, is_grant_valid);
            if result == CacheInsertResult::Valid {
                return Ok(record);
            }
        }
        Err(RelayError::Unavailable)
    }

    pub(super) async fn request_key_revocation(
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

    pub(super) async fn redeem_recovery_code(
        &self,
        request: Registration,
        code: RecoveryCode,
        deadline: Instant,
    ) -> Result<ApiKey, RelayError> {
        let secret = self.secret(SecretName::ApiKeys)?;
        let command = self.build_register_command(request)?;
        let mailbox = command.mailbox;
        let code = hash_code(&code, &mailbox, &self.secret(SecretName::RecoveryCodes)?);
        let recover = |key_id, key_hash| {
            let register = Register { key_id, key_hash, ..command.clone() };
            RelayRequest::Recovery(RecoveryCommand::Redeem { code, register }.into())
        };
        Ok(self.issue_key(&mailbox, &secret, None, recover, deadline).await?.to_api_key())
    }

    pub(super) async fn store_recovery_code(
        &self,
        device: DeviceId,
        code: RecoveryCode,
        proof: RecoveryProof,
        deadline: Instant,
    ) -> Result<(), RelayError> {
        let topology = self.router.topology()?;
        let mailbox = topology.key_hasher().mailbox(&device);
        let secret = self.secret(SecretName::RecoveryCodes)?;
        let hash_code = |code: &RecoveryCode| hash_code(code, &mailbox, &secret);
        let proof = match proof {
            RecoveryProof::Code(current) => RecoveryProofHash::Code(hash_code(&current)),
            RecoveryProof::PublicKey(key) => RecoveryProofHash::PublicKey(key),
        };
        let set = SetRecoveryCode { mailbox, code: hash_code(&code), proof };
        let request = RelayRequest::Recovery(RecoveryCommand::Set(set).into());
        match self.router.call(&mailbox, RequestClass::Normal, &request, deadline).await?.response {
            RelayResponse::Done(CommandOutcome::RecoverySet) => Ok(()),
            RelayResponse::Done(CommandOutcome::RecoveryInvalid) => {
                Err(RelayError::InvalidRecoveryCode)
            }
            RelayResponse::Done(CommandOutcome::TooManyRecoveryCodes) => {
                Err(RelayError::TooManyRecoveryCodes)
            }
            RelayResponse::Done(CommandOutcome::DeviceTaken) => Err(RelayError::DeviceTaken),
            RelayResponse::Done(CommandOutcome::Banned) => Err(RelayError::Banned),
            _ => Err(RelayError::Unavailable),
        }
    }

    /// Returns the URL of another node to which a client can reconnect, and a single-use ticket
    /// that authenticates the client there.
    ///
    /// Returns `None` if the chosen node has no URL of its own, for example behind a load balancer.
    /// The ticket is valid on only one node, so the client must be able to reach exactly that node.
    pub(super) fn issue_resume_hint(&self, principal: &Principal) -> Option<ResumeHint> {
        let secrets = self.membership.secrets()?;
        if secrets.get(SecretName::ApiKeys).version != principal.secret_version {
            return None;
        }
        let target = self.membership.peer_table.next_redirect_target(Instant::now())?;
        let url = target
            .url
            .clone()
            .filter(|url| Some(url) != self.process.config.client_url.as_ref())?;
        let mut nonce = [0; 16];
        self.process.env.entropy.fill(&mut nonce);
        let bearer = Bearer {
            device: principal.device.clone(),
            key_id: principal.key_id,
            network: principal.network,
        };
        let ticket = tickets::issue(&ticket_key(&secrets), &target, &bearer, nonce);
        ::metrics::counter!(metrics::TICKETS_ISSUED_TOTAL).increment(1);
        Some(ResumeHint { url, ticket, expires_in: TICKET_TTL })
    }

    pub(super) fn authenticate_ticket(
        &self,
        ticket: &ResumeTicket,
    ) -> Result<Principal, RelayError> {
        let secrets = self.membership.secrets().ok_or(RelayError::Unavailable)?;
        let secret_version = secrets.get(SecretName::ApiKeys).version;
        let bearer = self.tickets.redeem(&ticket_key(&secrets), ticket, self.process.uptime_ms());
        let outcome = if bearer.is_some() { "accepted" } else { "rejected" };
        ::metrics::counter!(metrics::TICKETS_TOTAL, "outcome" => outcome).increment(1);
        let Bearer { device, key_id, network } = bearer.ok_or(RelayError::Unauthenticated)?;
        // A resume ticket contains neither the device's registration time nor its accept policy, so
        // use defaults for both. The limits for new devices do not apply until the device
        // reconnects. The recipients of its messages are approved as contacts until the mailbox
        // subscription reports the real policy.
        Ok(Principal {
            device,
            key_id,
            secret_version,
            registered_ms: 0,
            auto_approves_contacts: true,
            network,
        })
    }

    pub(super) async fn confirm_key(
        &self,
        principal: Principal,
        deadline: Instant,
    ) -> Result<(), RelayError> {
        let mailbox = self.router.topology()?.key_hasher().mailbox(&principal.device);
        let record = self.find_key(mailbox.slot(), principal.key_id, deadline).await?;
        self.secret_of(&principal)?;
        if record.device == principal.device { Ok(()) } else { Err(RelayError::Unauthenticated) }
    }
}
