//! Handler for `POST /api/v1/auth/register`.

use std::sync::Arc;

use axum::extract::State;
use heliograph_cluster_api::{
    ApiKey, ClusterServices, DeviceInfo, Env, Registration, RegistrationPolicy, RegistrationProof,
    Relay, RelayError,
    entities::{Entities, EntityId, Transaction},
    model::DeviceId,
    storage::StorageOwner,
};
use heliograph_mosa_wire::{
    auth::{Registered, RegistrationRequest},
    key_packages::Opaque,
};
use heliograph_roster::{DeviceRecord, Key};
use heliograph_server::{ClientContext, FieldError, Json, Problem, RequestBody, bearer_token};
use http::Method;
use tokio::time::Instant;
use unicode_normalization::is_nfc;
use unicode_security::{GeneralSecurityProfile as _, general_security_profile::IdentifierType};

use crate::{
    auth::{
        confusables::{self, ConfusableCheck, ConfusableIds},
        invitations::{invitation_for_token, redeem, undo_redemption},
        key_proof::{KeyVerifier, parse_proof, parse_public_key, public_key_text},
        recovery_codes::{self, RecoveryService},
        registration_limit::RegistrationLimiter,
        takeover_requests::TakeoverService,
    },
    codes,
    config::MosaConfig,
    groups::GroupService,
    request_checks::{Authorizer, BodyProblems, HeaderProblems, LastParam, Timestamp},
    timeout::RequestTimeout,
    users::UserService,
    wire::fields::{JsonObject, POLICY_PATH_SEGMENT, field_error, missing_field, validated},
    wire::{opaque, signed::invalid_record},
};

/// Maximum size of a registration body, kept small because the request is unauthenticated. A
/// typical body is 500 bytes. The limit is high enough that a 10 kB id gets a specific field error.
const MAX_REGISTRATION_BYTES: usize = 16 * 1024;
/// Minimum time for which a newly registered device keeps its id, even if it never uses an API key.
/// `Auth::register` reserves the id for one week. This value is one hour shorter, to allow for
/// clock skew.
const UNUSED_ID_RESERVATION_MS: u64 = (7 * 24 - 1) * 60 * 60 * 1000;

/// The fields with which a request can pass the policy that requires an invitation.
struct Admission {
    invite: Option<String>,
    device_record: Option<Opaque>,
    guest_proof: Option<Opaque>,
}

/// Registers devices according to the registration policy.
pub(crate) struct RegistrationService {
    relay: Arc<dyn Relay>,
    entities: Entities,
    env: Env,
    timeout: RequestTimeout,
    confusables: ConfusableIds,
    limiter: RegistrationLimiter,
    authorizer: Arc<Authorizer>,
    key_verifier: Arc<KeyVerifier>,
    recovery: Arc<RecoveryService>,
    takeovers: Arc<TakeoverService>,
    users: Arc<UserService>,
    groups: Arc<GroupService>,
}

impl RegistrationService {
    pub(crate) fn new(
        cluster: &ClusterServices,
        config: &MosaConfig,
        authorizer: &Arc<Authorizer>,
        key_verifier: &Arc<KeyVerifier>,
        recovery: &Arc<RecoveryService>,
        takeovers: &Arc<TakeoverService>,
        (users, groups): (&Arc<UserService>, &Arc<GroupService>),
    ) -> Self {
        Self {
            relay: Arc::clone(&cluster.relay),
            entities: cluster.entities.clone(),
            env: cluster.env.clone(),
            timeout: RequestTimeout(config.request_timeout),
            confusables: ConfusableIds::new(cluster),
            limiter: RegistrationLimiter::new(cluster),
            authorizer: Arc::clone(authorizer),
            key_verifier: Arc::clone(key_verifier),
            recovery: Arc::clone(recovery),
            takeovers: Arc::clone(takeovers),
            users: Arc::clone(users),
            groups: Arc::clone(groups),
        }
    }

    /// Returns how the request proves ownership of the device: by signature, by API key, both or
    /// neither.
    async fn registration_proof(
        &self,
        api_key: Option<ApiKey>,
        request: &RegistrationRequest,
        timestamp: &str,
        deadline: Instant,
    ) -> Result<RegistrationProof, Problem> {
        // Look up the API key before verifying the signature. Verification uses up the single-use
        // challenge, which would be wasted if the lookup failed afterward.
        let RegistrationRequest { device_id, public_key, proof, .. } = request;
        let has_api_key = self.has_valid_api_key(api_key, device_id, deadline).await?;
        let is_signed =
            self.key_verifier.verify_signature(device_id, public_key, proof, timestamp).await?;
        Ok(match (is_signed, has_api_key) {
            (true, true) => RegistrationProof::Both,
            (true, false) => RegistrationProof::Signature,
            (false, true) => RegistrationProof::ApiKey,
            (false, false) => RegistrationProof::None,
        })
    }

    async fn has_valid_api_key(
        &self,
        api_key: Option<ApiKey>,
        device: &DeviceId,
        deadline: Instant,
    ) -> Result<bool, Problem> {
        let Some(key) = api_key else { return Ok(false) };
        match self.relay.authenticate(&key, deadline).await {
            Ok(principal) => Ok(principal.device == *device),
            Err(RelayError::Unauthenticated) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    async fn register_device(
        &self,
        client: &ClientContext,
        registration: Registration,
        confusable_check: Option<ConfusableCheck>,
        deadline: Instant,
    ) -> Result<ApiKey, Problem> {
        let owner = StorageOwner::device(registration.network, &registration.device);
        if let Some(confusable_check) = confusable_check
            && !self
                .confusables
                .reserve_skeletons((&registration.device, Some(owner)), confusable_check, deadline)
                .await?
        {
            return Err(confusables::confusable_id_error());
        }
        let attempt = registration.clone();
        match self.relay.register(registration, deadline).await {
            Err(RelayError::DeviceTaken) => {
                Err(self.takeovers.reject_taken_id(client, &attempt, deadline).await)
            }
            registered => Ok(registered?),
        }
    }

    /// Returns `true` if the device id has an owner.
    async fn is_registered(&self, device: &DeviceId, deadline: Instant) -> Result<bool, Problem> {
        let info = self.relay.device(device, deadline).await?;
        Ok(info.is_some_and(|info| is_id_reserved(&info, self.env.clock.wall_ms())))
    }

    /// Issues a new API key if the request proves that it comes from a registered device. Such a
    /// request needs no invitation.
    async fn sign_in(
        &self,
        registration: &Registration,
        deadline: Instant,
    ) -> Result<Option<ApiKey>, Problem> {
        if registration.proof == RegistrationProof::None
            || !self.is_registered(&registration.device, deadline).await?
        {
            return Ok(None);
        }
        match self.relay.register(registration.clone(), deadline).await {
            Err(RelayError::DeviceTaken) => Ok(None),
            registered => Ok(Some(registered?)),
        }
    }

    /// Registers a device under the policy that requires an invitation or a device record.
    async fn register_by_invitation(
        &self,
        client: &ClientContext,
        admission: Admission,
        registration: Registration,
        check: Option<ConfusableCheck>,
        deadline: Instant,
    ) -> Result<ApiKey, Problem> {
        if let Some(key) = self.sign_in(&registration, deadline).await? {
            return Ok(key);
        }
        match (admission.invite, admission.device_record) {
            (Some(token), _) => {
                let invitation = invitation_for_token(&token);
                self.register_invited(client, &invitation, registration, check, deadline).await
            }
            (None, Some(Opaque(record))) => {
                let proofs = (&record[..], admission.guest_proof);
                self.register_linked(client, proofs, registration, check, deadline).await
            }
            (None, None) => Err(codes::INVITATION_INVALID.into()),
        }
    }

    /// Registers another device of a user, or the first device of a guest.
    async fn register_linked(
        &self,
        client: &ClientContext,
        (record, guest_proof): (&[u8], Option<Opaque>),
        registration: Registration,
        confusable_check: Option<ConfusableCheck>,
        deadline: Instant,
    ) -> Result<ApiKey, Problem> {
        let record = DeviceRecord::decode(record).map_err(invalid_record)?;
        let Registration { device, public_key, proof, .. } = &registration;
        // Records are public, so only a signature shows that the record's device is registering.
        let is_own = record.key().0 == *public_key && record.id() == device.as_str();
        if !is_own || !proof.is_signed() || record.is_removal() {
            return Err(codes::INVITATION_INVALID.into());
        }
        // Binding the id must not affect its owner.
        if self.is_registered(device, deadline).await? {
            return Err(codes::DEVICE_TAKEN.into());
        }
        if !self.users.is_known(&record.user()).await? {
            let Opaque(proof) = guest_proof.ok_or(codes::INVITATION_INVALID)?;
            let host = self.groups.link_creator(&proof, &record.key()).await?;
            self.users.add_guest(host, record.user()).await?;
        }
        self.users.admit(device, &record).await?;
        self.register_device(client, registration, confusable_check, deadline).await
    }

    async fn register_invited(
        &self,
        client: &ClientContext,
        invitation: &EntityId,
        registration: Registration,
        confusable_check: Option<ConfusableCheck>,
        deadline: Instant,
    ) -> Result<ApiKey, Problem> {
        let (device, key) = (registration.device.clone(), registration.public_key);
        let op = |txn: &mut Transaction<'_>| redeem(txn, &device, &key);
        self.entities
            .transact(invitation, self.entities.new_idempotency_key(), deadline, op)
            .await?;
        let registered =
            self.register_device(client, registration, confusable_check, deadline).await;
        let id_taken_codes = [codes::DEVICE_TAKEN, confusables::confusable_id_error().code()];
        if registered.as_ref().is_err_and(|problem| id_taken_codes.contains(&problem.code())) {
            let op = |txn: &mut Transaction<'_>| undo_redemption(txn, &device, &key);
            let (idempotency_key, deadline) =
                (self.entities.new_idempotency_key(), self.timeout.deadline());
            // Ignore an error from undoing the use of the invitation, because the client must get
            // the registration error anyway. After such an error, this device still counts toward
            // the invitation's device limit.
            let _ = self.entities.transact(invitation, idempotency_key, deadline, op).await;
        }
        registered
    }
}

/// Register a device, or issue a new API key to an existing device.
///
/// An existing device proves its identity with a signature or with one of its API keys. A new phone
/// with a different key pair can take over the device id with the recovery code. Without that code,
/// the `device_taken` problem has a `release_code` with which an operator can approve the takeover.
#[utoipa::path(
    post, path = "/api/v1/auth/register", tag = "MOSA",
    params(Timestamp),
    request_body = RegistrationRequest,
    responses(
        (status = 200, body = Registered, description = "The new API key"),
        HeaderProblems, BodyProblems, codes::SIGNATURE_INVALID, codes::REGISTRATION_CLOSED,
        codes::INVITATION_INVALID, codes::GUESTS_FULL, codes::RECOVERY_INVALID,
        codes::DEVICE_BANNED, codes::DEVICE_TAKEN, codes::INVALID_RECORD, codes::DEVICE_REMOVED,
        codes::DEVICES_FULL, codes::FORBIDDEN, codes::RATE_LIMITED, codes::REGISTRATIONS_MAX,
        codes::UNAVAILABLE, codes::STORAGE_FAILED, codes::NO_SPACE, codes::NETWORK_FULL,
    ),
)]
pub(crate) async fn register(
    State(service): State<Arc<RegistrationService>>,
    client: ClientContext,
    LastParam(invite): LastParam,
    body: RequestBody,
) -> Result<Json<Registered>, Problem> {
    let headers = body.headers();
    let timestamp = service
        .authorizer
        .check_headers(&Method::POST, headers, MAX_REGISTRATION_BYTES)?
        .to_owned();
    let api_key = bearer_token(headers).ok();
    let invite = invite.or_else(|| Some(headers.get("x-mosa-invite")?.to_str().ok()?.to_owned()));
    let settings = service.relay.settings();
    service.limiter.check_request_rate(&client)?;
    let body = body.bytes(MAX_REGISTRATION_BYTES).await?;
    let request = parse_registration(&JsonObject::parse(&body)?)?;
    let deadline = service.timeout.deadline();
    // When registration is closed, reject new device ids. Skip this check if the request has a
    // recovery code, because only an already registered device can have such a code.
    if settings.registration == RegistrationPolicy::Closed
        && request.recovery_code.is_none()
        && !service.is_registered(&request.device_id, deadline).await?
    {
        return Err(codes::REGISTRATION_CLOSED.into());
    }
    let secrets_version = service.entities.secrets()?.version();
    let proof = service.registration_proof(api_key, &request, &timestamp, deadline).await?;
    if proof == RegistrationProof::None && settings.registration == RegistrationPolicy::Signed {
        return Err(match request.proof.signature {
            Some(_) => codes::SIGNATURE_INVALID.into(),
            None => vec![missing_field("signature")].into(),
        });
    }
    let confusable_check = match &request.recovery_code {
        None => service.confusables.check_confusable(&request.device_id, deadline).await?,
        Some(_) => None,
    };
    let (device, public_key) = (request.device_id, parse_public_key(&request.public_key)?.id());
    service.users.check_registration(&device, Key(public_key)).await?;
    let network = service.entities.network_id(client.addr().network())?;
    let registration = Registration { device: device.clone(), public_key, proof, network };
    let key = match (&request.recovery_code, settings.registration) {
        (Some(recovery_code), _) => {
            service.recovery.recover_device(&client, recovery_code, registration, deadline).await?
        }
        (None, RegistrationPolicy::Invite) => {
            let RegistrationRequest { device_record, guest_proof, .. } = request;
            let invite = invite.or(request.invite);
            let admission = Admission { invite, device_record, guest_proof };
            service
                .register_by_invitation(
                    &client,
                    admission,
                    registration,
                    confusable_check,
                    deadline,
                )
                .await?
        }
        _ => {
            // Only a new device id is checked for look-alikes.
            if confusable_check.is_some() {
                service.limiter.count_new_device(&client, &settings, deadline).await?;
            }
            service.register_device(&client, registration, confusable_check, deadline).await?
        }
    };
    // A proof that relied on a replaced secret must not yield a key that is valid under the new one.
    if service.entities.secrets()?.version() != secrets_version {
        return Err(RelayError::Unavailable.into());
    }
    let api_key = key.expose().to_owned();
    Ok(Json(Registered { success: true, device_id: Some(device), api_key }))
}

/// Returns `true` if the device id is still reserved for the public key that is stored with it.
///
/// The reservation expires only if the device has received API keys and has never used them. An id
/// that an operator has imported or reassigned has no API key yet, so it stays reserved.
fn is_id_reserved(info: &DeviceInfo, now_ms: u64) -> bool {
    let can_expire = info.is_unused && info.api_keys > 0;
    !can_expire || now_ms.saturating_sub(info.registered_ms) < UNUSED_ID_RESERVATION_MS
}

/// Rejects device ids that are reserved, contain invisible characters, are not in NFC, or are the
/// path segments `.` and `..`.
fn validate_device_id(device: DeviceId) -> Result<DeviceId, FieldError> {
    let id = device.as_str();
    let is_invisible = |character: char| {
        let kind = character.identifier_type();
        matches!(character, '\u{2800}' | '\u{2028}'..='\u{202e}')
            || !character.is_ascii()
                && matches!(
                    kind,
                    Some(IdentifierType::Default_Ignorable | IdentifierType::Deprecated)
                )
    };
    if id == POLICY_PATH_SEGMENT {
        return Err(field_error(
            "device_id",
            "invalid",
            "is a reserved word: choose a different id",
        ));
    }
    if matches!(id, "." | "..") || id.trim() != id || id.chars().any(is_invisible) || !is_nfc(id) {
        let detail = "must be in Unicode NFC form, without invisible characters or leading or trailing \
             whitespace";
        return Err(field_error("device_id", "invalid", detail));
    }
    Ok(device)
}

pub(crate) fn parse_registration(object: &JsonObject<'_>) -> Result<RegistrationRequest, Problem> {
    Ok(validated!(RegistrationRequest {
        device_id: object.device_id("device_id").and_then(validate_device_id),
        public_key: public_key_text(object),
        proof: parse_proof(object),
        // An `invite` of the wrong type counts as absent, because most gateways do not need one.
        invite: Ok::<_, FieldError>(object.text("invite").unwrap_or_default()),
        device_record: opaque::parse_optional(object, "device_record"),
        guest_proof: opaque::parse_optional(object, "guest_proof"),
        recovery_code: recovery_codes::parse_recovery_code(object, "recovery_code"),
    })?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unused_id_reservation_expires_after_one_week() {
        const WEEK_MS: u64 = 7 * 24 * 60 * 60 * 1000;
        let device_info = |is_unused, api_keys| DeviceInfo {
            device: DeviceId::new("alice").unwrap(),
            pseudonym: String::new(),
            registered_ms: 0,
            api_keys,
            is_unused,
            is_banned: false,
            is_connected: false,
            is_push_enabled: false,
            messages: 0,
            bytes: 0,
            network: None,
            proven_key: None,
        };
        assert!(!is_id_reserved(&device_info(true, 1), WEEK_MS));
        assert!(
            is_id_reserved(&device_info(true, 1), WEEK_MS / 2),
            "the device id should stay reserved, so that a client that lost the registration \
             response can retry"
        );
        assert!(
            is_id_reserved(&device_info(true, 0), WEEK_MS)
                && is_id_reserved(&device_info(false, 1), WEEK_MS)
        );
    }
}
