//! Device registration, API keys, recovery codes and resume tickets.

use heliograph_cluster_api::{
    ApiKey, Auth, Principal, RecoveryCode, RecoveryProof, Registration, RegistrationProof,
    RelayError, ResumeHint, ResumeTicket, RevokeScope, Secret, SecretName, Secrets,
};
use tokio::time::Instant;

use super::{ClusterRelay, RelayFuture};
use crate::{
    machine::{
        RecoveryProofHash, Register, ReleaseDevice, RotateKey, SetRecoveryCode, typed::NewKeyStatus,
    },
    messaging::{
        devices::{
            api_keys::{CachedKey, KeyParts},
            credentials::{
                Authenticate, CheckDelegation, KeyRecord, LeasedKey, RevokeDelegations, RevokeKeys,
                SenderRecord,
            },
            registration::Recover,
            tickets::{self, Bearer, TICKET_TTL},
        },
        leader::granted_leases::Grant,
        routing::{Reply, ShardRequest},
        sessions::manager::SessionManager,
    },
    model::{DeviceId, MailboxKey, Slot},
    telemetry::metrics,
};

/// Number of attempts to generate an API key id that no other key in the same hash slot has. Ids
/// have 64 random bits, so even one collision is very unlikely.
const MAX_KEY_ID_ATTEMPTS: usize = 3;

/// Maximum number of attempts to look up an API key. A lookup is repeated if one of the device's
/// keys was revoked while the lookup was running.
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

/// Converts the error of a request in which an API key issues another key. `DeviceTaken`
/// then means that the key was revoked after the client authenticated with it.
fn caller_key_error(error: RelayError) -> RelayError {
    match error {
        RelayError::DeviceTaken => RelayError::Unauthenticated,
        error => error,
    }
}

impl Auth for ClusterRelay {
    fn register(&self, request: Registration, deadline: Instant) -> RelayFuture<'_, ApiKey> {
        Box::pin(async move {
            let command = self.build_register_command(request)?;
            let register = |key_id, key_hash| Register { key_id, key_hash, ..command.clone() };
            let secret = self.secret(SecretName::ApiKeys)?;
            let key = self.issue_key(&command.mailbox, &secret, register, deadline).await?;
            Ok(key.to_api_key())
        })
    }

    fn reassign_device(
        &self,
        device: &DeviceId,
        public_key: [u8; 32],
        since_ms: u64,
        deadline: Instant,
    ) -> RelayFuture<'_, ()> {
        let device = device.clone();
        Box::pin(async move {
            let (mailbox, requested_ms) = (self.router.mailbox(&device)?, since_ms.max(1));
            let request = ReleaseDevice { mailbox, device, public_key, requested_ms };
            self.router.call(&request, deadline).await?.map(drop)
        })
    }

    fn reserve_device(
        &self,
        device: &DeviceId,
        public_key: [u8; 32],
        deadline: Instant,
    ) -> RelayFuture<'_, bool> {
        let device = device.clone();
        Box::pin(async move {
            let mailbox = self.router.mailbox(&device)?;
            let request = ReleaseDevice { mailbox, device, public_key, requested_ms: 0 };
            self.router.call(&request, deadline).await?
        })
    }

    fn recover_device(
        &self,
        request: Registration,
        code: &RecoveryCode,
        deadline: Instant,
    ) -> RelayFuture<'_, ApiKey> {
        let code = code.clone();
        Box::pin(async move {
            let secret = self.secret(SecretName::ApiKeys)?;
            let command = self.build_register_command(request)?;
            let mailbox = command.mailbox;
            let code = hash_code(&code, &mailbox, &self.secret(SecretName::RecoveryCodes)?);
            let recover = |key_id, key_hash| {
                let register = Register { key_id, key_hash, ..command.clone() };
                Recover { code, register }
            };
            Ok(self.issue_key(&mailbox, &secret, recover, deadline).await?.to_api_key())
        })
    }

    fn set_recovery_code(
        &self,
        device: &DeviceId,
        code: &RecoveryCode,
        proof: &RecoveryProof,
        deadline: Instant,
    ) -> RelayFuture<'_, ()> {
        let (mailbox, code, proof) = (self.router.mailbox(device), code.clone(), proof.clone());
        Box::pin(async move {
            let mailbox = mailbox?;
            let secret = self.secret(SecretName::RecoveryCodes)?;
            let hash_code = |code: &RecoveryCode| hash_code(code, &mailbox, &secret);
            let proof = match proof {
                RecoveryProof::Code(current) => RecoveryProofHash::Code(hash_code(&current)),
                RecoveryProof::PublicKey(key) => RecoveryProofHash::PublicKey(key),
            };
            let set = SetRecoveryCode { mailbox, code: hash_code(&code), proof };
            self.router.call(&set, deadline).await?
        })
    }

    fn authenticate(&self, key: &ApiKey, deadline: Instant) -> RelayFuture<'_, Principal> {
        match KeyParts::parse(key) {
            Some(key) => Box::pin(self.verify_key(key, deadline)),
            None => Box::pin(std::future::ready(Err(RelayError::Unauthenticated))),
        }
    }

    /// Returns the URL of another node to which a client can reconnect, and a single-use ticket
    /// that authenticates the client there.
    ///
    /// Returns `None` if the chosen node has no URL of its own, for example behind a load balancer.
    /// The ticket is valid on only one node, so the client must be able to reach exactly that node.
    fn resume_hint(&self, principal: &Principal) -> Option<ResumeHint> {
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

    fn redeem_ticket(&self, ticket: &ResumeTicket) -> Result<Principal, RelayError> {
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
        let sender = SenderRecord { auto_approves_contacts: true, network, ..Default::default() };
        Ok(sender.into_principal(device, key_id, secret_version))
    }

    fn verify_principal(
        &self,
        principal: &Principal,
        deadline: Instant,
    ) -> RelayFuture<'_, Principal> {
        let principal = principal.clone();
        Box::pin(async move {
            let mailbox = self.router.mailbox(&principal.device)?;
            let record = self.find_key(mailbox.slot(), principal.key_id, deadline).await?;
            self.secret_of(&principal)?;
            if record.device != principal.device {
                return Err(RelayError::Unauthenticated);
            }
            Ok(record.sender.into_principal(
                record.device,
                principal.key_id,
                principal.secret_version,
            ))
        })
    }

    fn rotate_key(&self, principal: &Principal, deadline: Instant) -> RelayFuture<'_, ApiKey> {
        let principal = principal.clone();
        Box::pin(async move {
            let (mailbox, old_key_id) = (self.router.mailbox(&principal.device)?, principal.key_id);
            let rotate = |key_id, key_hash| RotateKey { mailbox, old_key_id, key_id, key_hash };
            let secret = self.secret_of(&principal)?;
            let key = self.issue_key(&mailbox, &secret, rotate, deadline).await;
            Ok(key.map_err(caller_key_error)?.to_api_key())
        })
    }

    fn authenticate_delegation(
        &self,
        device: &DeviceId,
        public_key: [u8; 32],
        issued_ms: u64,
        deadline: Instant,
    ) -> RelayFuture<'_, Principal> {
        let device = device.clone();
        Box::pin(async move {
            let mailbox = self.router.mailbox(&device)?;
            let request = CheckDelegation { mailbox, public_key, issued_ms };
            let found = self.router.call(&request, deadline).await?;
            let (key_id, sender) = found.ok_or(RelayError::Unauthenticated)?;
            Ok(sender.into_principal(device, key_id, self.secret(SecretName::ApiKeys)?.version))
        })
    }

    fn revoke_delegations(
        &self,
        device: &DeviceId,
        until_ms: u64,
        deadline: Instant,
    ) -> RelayFuture<'_, ()> {
        let mailbox = self.router.mailbox(device);
        Box::pin(async move {
            self.router.call(&RevokeDelegations { mailbox: mailbox?, until_ms }, deadline).await
        })
    }

    fn revoke_keys(
        &self,
        principal: &Principal,
        scope: RevokeScope,
        deadline: Instant,
    ) -> RelayFuture<'_, ()> {
        let key_id = match scope {
            RevokeScope::ThisKey => Some(principal.key_id),
            RevokeScope::AllKeys => None,
        };
        let mailbox = self.router.mailbox(&principal.device);
        Box::pin(async move {
            self.router.call(&RevokeKeys { mailbox: mailbox?, key_id }, deadline).await
        })
    }
}

impl ClusterRelay {
    fn secret(&self, name: SecretName) -> Result<Secret, RelayError> {
        Ok(self.membership.secrets().ok_or(RelayError::Unavailable)?.get(name).clone())
    }

    /// Returns the secret of API keys, or fails if it was replaced after `principal` authenticated.
    fn secret_of(&self, principal: &Principal) -> Result<Secret, RelayError> {
        let secret = self.secret(SecretName::ApiKeys)?;
        let is_current = secret.version == principal.secret_version;
        is_current.then_some(secret).ok_or(RelayError::Unauthenticated)
    }

    /// Builds the `Register` command for a device. The caller fills in the API key's id and hash.
    fn build_register_command(&self, request: Registration) -> Result<Register, RelayError> {
        let mailbox = self.router.mailbox(&request.device)?;
        let proving_key_id = match request.proof {
            RegistrationProof::ApiKey(key_id) => Some(key_id),
            _ => None,
        };
        Ok(Register {
            mailbox,
            device: request.device,
            public_key: request.public_key,
            signed: request.proof.is_signed(),
            network: Some(request.network),
            key_id: 0,
            key_hash: [0; 32],
            proving_key_id,
            clears_contacts: request.proof == RegistrationProof::Signature,
        })
    }

    /// Generates an API key and stores it on the device's shard. `request` builds the request from
    /// the key's id and hash.
    async fn issue_key<R: ShardRequest<Response = Result<NewKeyStatus, RelayError>>>(
        &self,
        mailbox: &MailboxKey,
        secret: &Secret,
        request: impl Fn(u64, [u8; 32]) -> R,
        deadline: Instant,
    ) -> Result<KeyParts, RelayError> {
        for _ in 0..MAX_KEY_ID_ATTEMPTS {
            let key = KeyParts::generate(mailbox.slot(), &self.process.env);
            let request = request(key.key_id, key.hash(secret.key()));
            match self.router.call(&request, deadline).await?? {
                NewKeyStatus::Stored => return Ok(key),
                NewKeyStatus::IdTaken => {}
            }
        }
        Err(RelayError::Unavailable)
    }

    async fn verify_key(&self, key: KeyParts, deadline: Instant) -> Result<Principal, RelayError> {
        let record = self.find_key(key.slot, key.key_id, deadline).await?;
        let secret = self.secret(SecretName::ApiKeys)?;
        if !key.matches(&record, secret.key()) {
            return Err(RelayError::Unauthenticated);
        }
        Ok(record.sender.into_principal(record.device, key.key_id, secret.version))
    }

    /// Returns an API key's record from the cache, or fetches it from the shard's leader.
    async fn find_key(
        &self,
        slot: Slot,
        key_id: u64,
        deadline: Instant,
    ) -> Result<KeyRecord, RelayError> {
        let topology = self.router.topology()?;
        let SessionManager { keys, leases, boot_id, .. } = &*self.sessions;
        let is_leased = |cached: &CachedKey| {
            cached.shard == topology.shard_of(slot)
                && leases.is_grant_valid(cached.shard, cached.grant)
        };
        if let Some(cached) = keys.get_if(&(slot, key_id), is_leased) {
            return Ok(cached.record);
        }
        for _ in 0..MAX_AUTHENTICATE_ATTEMPTS {
            let version = keys.version();
            let request = Authenticate { boot_id: *boot_id, slot, key_id };
            let Reply { response, shard, node, sent_at, .. } =
                self.router.send(&request, None, deadline).await?;
            let LeasedKey { record, lease, term } = response.ok_or(RelayError::Unauthenticated)?;
            let grant = Grant { node, lease, term };
            let cached = CachedKey { record: record.clone(), shard, grant };
            if leases.on_granted(shard, grant, sent_at)
                && keys.insert((slot, key_id), cached, version)
            {
                return Ok(record);
            }
        }
        Err(RelayError::Unavailable)
    }
}
