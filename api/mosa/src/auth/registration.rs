//! Handlers for `POST /api/v1/auth/register`, `/rotate` and `/revoke`.

use std::borrow::Cow;

use heliograph_cluster_api::{
    ApiKey, DeviceInfo, Registration, RegistrationPolicy, RegistrationProof, RelayError,
    RevokeScope,
    entities::{EntityId, Transaction},
    model::DeviceId,
};
use heliograph_server::{FieldError, HttpResponse, Problem, RequestContext, json_response};
use http::StatusCode;
use serde_json::json;
use tokio::time::Instant;
use unicode_normalization::is_nfc;
use unicode_security::{GeneralSecurityProfile as _, general_security_profile::IdentifierType};

use crate::{
    auth::{
        confusables::{self, ConfusableCheck},
        invitations::{presented_invitation, redeem, undo_redemption},
        public_key::{self, PublicKey},
        recovery_codes,
    },
    codes,
    devices::contacts,
    gateway::Gateway,
    wire::fields::{FieldErrors, JsonObject, field_error, missing_field},
};

/// Maximum size of a registration body, kept small because the request is unauthenticated. A
/// typical body is 500 bytes. The limit is high enough that a 10 kB id gets a specific field error.
const MAX_REGISTRATION_BYTES: usize = 16 * 1024;
/// Time for which an id with only unused API keys is guaranteed to stay reserved. `Relay::register`
/// reserves it for one week, and one hour is subtracted for clock skew.
const UNUSED_ID_RESERVATION_MS: u64 = (7 * 24 - 1) * 60 * 60 * 1000;

impl Gateway {
    pub(crate) async fn register(&self, ctx: &mut RequestContext) -> Result<HttpResponse, Problem> {
        let timestamp = self.check_headers(ctx, MAX_REGISTRATION_BYTES)?.to_owned();
        let policy = self.relay.client_policy();
        self.check_registration_rate(ctx)?;
        let body = ctx.body(MAX_REGISTRATION_BYTES).await?;
        let object = JsonObject::parse(&body)?;
        let request = parse_registration(&object)?;
        let recovery_code = recovery_codes::parse_recovery_code(&object, "recovery_code")
            .map_err(|error| vec![error])?;
        let deadline = self.deadline();
        // A device with a recovery code has registered before, so it is allowed even if
        // registration is closed.
        if policy.registration == RegistrationPolicy::Closed && recovery_code.is_none() {
            let info = self.relay.device(&request.device, deadline).await?;
            if !info.is_some_and(|info| is_id_reserved(&info, self.now_ms())) {
                return Err(codes::REGISTRATION_CLOSED.into());
            }
        }
        let proof = self.registration_proof(ctx, &request, &timestamp, deadline).await?;
        if proof == RegistrationProof::None && policy.registration == RegistrationPolicy::Signed {
            return Err(match request.signature {
                Some(_) => codes::SIGNATURE_INVALID.into(),
                None => vec![missing_field("signature")].into(),
            });
        }
        let confusable_check = match &recovery_code {
            None => self.check_confusable(&request.device, deadline).await?,
            Some(_) => None,
        };
        let (device, public_key) = (request.device, request.public_key.id());
        let registration = Registration { device: device.clone(), public_key, proof };
        let key = match (&recovery_code, policy.registration) {
            (Some(recovery_code), _) => {
                self.recover_device(ctx, recovery_code, registration, deadline).await?
            }
            (None, RegistrationPolicy::Invite) => {
                let invitation =
                    presented_invitation(ctx, &object).ok_or(codes::INVITATION_INVALID)?;
                self.register_invited(ctx, &invitation, registration, confusable_check, deadline)
                    .await?
            }
            _ => {
                self.check_registration_limit(ctx, &device, &policy, deadline).await?;
                self.register_device(ctx, registration, confusable_check, deadline).await?
            }
        };
        let body = json!({
            "success": true,
            "device_id": device.as_str(),
            "api_key": key.expose(),
        });
        Ok(json_response(StatusCode::OK, &body))
    }

    /// Returns how the request proves ownership of the device: by signature, by API key, both or
    /// neither.
    async fn registration_proof(
        &self,
        ctx: &RequestContext,
        request: &RegisterRequest,
        timestamp: &str,
        deadline: Instant,
    ) -> Result<RegistrationProof, Problem> {
        // Check the API key first, so that a failed lookup does not consume the challenge.
        let has_api_key = self.has_valid_api_key(ctx, &request.device, deadline).await?;
        Ok(match (self.verify_signature(request, timestamp).await?, has_api_key) {
            (true, true) => RegistrationProof::Both,
            (true, false) => RegistrationProof::Signature,
            (false, true) => RegistrationProof::ApiKey,
            (false, false) => RegistrationProof::None,
        })
    }

    async fn has_valid_api_key(
        &self,
        ctx: &RequestContext,
        device: &DeviceId,
        deadline: Instant,
    ) -> Result<bool, Problem> {
        let Ok(key) = ctx.bearer_token() else { return Ok(false) };
        match self.relay.authenticate(&key, deadline).await {
            Ok(principal) => Ok(principal.device == *device),
            Err(RelayError::Unauthenticated) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Verifies the challenge response in a request body, and returns the id of the public key that
    /// it proves.
    pub(crate) async fn verify_key_ownership(
        &self,
        device: &DeviceId,
        object: &JsonObject<'_>,
    ) -> Result<[u8; 32], Problem> {
        let request = parse_key_proof(Ok(device.clone()), object)?;
        let present = [
            ("signature", request.signature.is_some()),
            ("challenge", request.challenge.is_some()),
        ];
        let missing: Vec<_> = present
            .into_iter()
            .filter(|(_, present)| !present)
            .map(|(name, _)| missing_field(name))
            .collect();
        if request.decrypted_challenge.is_none() && !missing.is_empty() {
            return Err(missing.into());
        }
        match self.verify_signature(&request, "").await? {
            true => Ok(request.public_key.id()),
            false => Err(codes::SIGNATURE_INVALID.into()),
        }
    }

    async fn verify_signature(
        &self,
        request: &RegisterRequest,
        timestamp: &str,
    ) -> Result<bool, Problem> {
        let RegisterRequest {
            device,
            public_key,
            public_key_text,
            signature,
            challenge,
            decrypted_challenge,
        } = request;
        if let (Some(decrypted_challenge), PublicKey::Raw(key)) = (decrypted_challenge, public_key)
        {
            self.verify_decrypted_challenge(device, key, decrypted_challenge).await?;
            return Ok(true);
        }
        let Some(signature) = signature else { return Ok(false) };
        if let Some(challenge) = challenge {
            // A client that requested a challenge knows what to sign, so an invalid signature is an
            // error.
            let text =
                self.validate_challenge(device, challenge)?.ok_or(codes::SIGNATURE_INVALID)?;
            if !public_key.verify(&text, signature) {
                return Err(codes::SIGNATURE_INVALID.into());
            }
            self.consume_challenge(challenge).await?;
            return Ok(true);
        }
        // Some clients sign an undocumented text. If no configured template matches, the request is
        // treated as unsigned.
        Ok(self.config.signature_texts.iter().any(|text| {
            let text = text
                .replace("{device_id}", device.as_str())
                .replace("{public_key}", public_key_text)
                .replace("{timestamp}", timestamp);
            public_key.verify(&text, signature)
        }))
    }

    async fn register_device(
        &self,
        ctx: &RequestContext,
        registration: Registration,
        confusable_check: Option<ConfusableCheck>,
        deadline: Instant,
    ) -> Result<ApiKey, Problem> {
        if let Some(confusable_check) = confusable_check
            && !self.reserve_skeletons(&registration.device, confusable_check, deadline).await?
        {
            return Err(confusables::confusable_id_error());
        }
        let attempt = registration.clone();
        match self.relay.register(registration, deadline).await {
            Err(RelayError::DeviceTaken) => {
                Err(self.reject_taken_id(ctx, &attempt, deadline).await)
            }
            registered => Ok(registered?),
        }
    }

    async fn register_invited(
        &self,
        ctx: &RequestContext,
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
        let registered = self.register_device(ctx, registration, confusable_check, deadline).await;
        let id_taken_codes = [codes::DEVICE_TAKEN, confusables::confusable_id_error().code()];
        if registered.as_ref().is_err_and(|problem| id_taken_codes.contains(&problem.code())) {
            let op = |txn: &mut Transaction<'_>| undo_redemption(txn, &device, &key);
            let (idempotency_key, deadline) =
                (self.entities.new_idempotency_key(), self.deadline());
            // If the undo fails, the invitation slot stays used. The client gets the same error
            // either way.
            let _ = self.entities.transact(invitation, idempotency_key, deadline, op).await;
        }
        registered
    }

    pub(crate) async fn rotate_key(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let principal = self.authorize(ctx).await?;
        let key = self.relay.rotate_key(&principal, self.deadline()).await?;
        let device = principal.device.as_str();
        let body = json!({ "success": true, "device_id": device, "api_key": key.expose() });
        Ok(json_response(StatusCode::OK, &body))
    }

    pub(crate) async fn revoke_keys(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let (principal, scope) = if ctx.has_body() {
            let (principal, body) = self.authorize_body(ctx).await?;
            (principal, parse_scope(&JsonObject::parse(&body)?)?)
        } else {
            (self.authorize(ctx).await?, RevokeScope::AllKeys)
        };
        self.relay.revoke_keys(&principal, scope, self.deadline()).await?;
        if scope == RevokeScope::AllKeys {
            // A thief with a stolen API key may have set their own push endpoint. Removing it is
            // best effort, since the keys are already revoked.
            let _ = self.disable_push(&principal.device).await;
        }
        let revoked = match scope {
            RevokeScope::ThisKey => "key",
            RevokeScope::AllKeys => "all",
        };
        Ok(json_response(StatusCode::OK, &json!({ "success": true, "revoked": revoked })))
    }
}

struct RegisterRequest {
    device: DeviceId,
    public_key: PublicKey,
    /// The public key exactly as the client sent it.
    public_key_text: String,
    signature: Option<Vec<u8>>,
    /// The challenge that was signed, if the client requested one.
    challenge: Option<String>,
    /// The plaintext of an encrypted challenge, sent by clients whose key cannot sign.
    decrypted_challenge: Option<String>,
}

/// Returns `true` if the id is still bound to its public key. An imported or released id has no API
/// key yet, and its reservation never expires.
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
    if id == contacts::POLICY_PATH_SEGMENT {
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

fn parse_registration(object: &JsonObject<'_>) -> Result<RegisterRequest, Problem> {
    parse_key_proof(object.device_id("device_id").and_then(validate_device_id), object)
}

fn parse_key_proof(
    device: Result<DeviceId, FieldError>,
    object: &JsonObject<'_>,
) -> Result<RegisterRequest, Problem> {
    let mut errors = FieldErrors::default();
    let device = errors.check(device);
    let public_key = errors.check(parse_public_key(object));
    let signature = errors.check(parse_signature(object));
    let challenge = errors.check(object.string("challenge"));
    let decrypted_challenge = errors.check(object.string("opened"));
    errors.finish()?;
    let (Some(device), Some((public_key, public_key_text)), Some(signature)) =
        (device, public_key, signature)
    else {
        unreachable!("`errors.finish()` fails if any field is missing or invalid")
    };
    let text = |text: Option<Option<Cow<'_, str>>>| text.flatten().map(Into::into);
    let (challenge, decrypted_challenge) = (text(challenge), text(decrypted_challenge));
    Ok(RegisterRequest {
        device,
        public_key,
        public_key_text,
        signature,
        challenge,
        decrypted_challenge,
    })
}

/// Fuzz target that parses the object as a registration request and as a revocation request.
#[cfg(any(test, fuzzing))]
pub(crate) fn fuzz(object: &JsonObject<'_>) {
    let _ = parse_registration(object);
    let _ = parse_scope(object);
}

fn parse_public_key(object: &JsonObject<'_>) -> Result<(PublicKey, String), FieldError> {
    let name = "public_key";
    let text = object.required_string(name)?;
    let key = PublicKey::parse(&text)
        .ok_or_else(|| field_error(name, "invalid", public_key::INVALID_KEY_DETAIL))?;
    Ok((key, text.into()))
}

fn parse_signature(object: &JsonObject<'_>) -> Result<Option<Vec<u8>>, FieldError> {
    let name = "signature";
    let Some(text) = object.string(name)? else { return Ok(None) };
    let invalid = || field_error(name, "invalid", "must be a signature in Base64 or hex");
    public_key::decode_hex_or_base64(&text).map(Some).ok_or_else(invalid)
}

fn parse_scope(object: &JsonObject<'_>) -> Result<RevokeScope, Problem> {
    let scope = object.string("scope").map_err(|error| vec![error])?;
    match scope.as_deref() {
        None | Some("all") => Ok(RevokeScope::AllKeys),
        Some("key") => Ok(RevokeScope::ThisKey),
        Some(_) => Err(vec![field_error("scope", "unknown_value", "must be key or all")].into()),
    }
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
        };
        assert!(!is_id_reserved(&device_info(true, 1), WEEK_MS));
        assert!(
            is_id_reserved(&device_info(true, 1), WEEK_MS / 2),
            "the id should stay reserved so that the client can retry after a lost response"
        );
        assert!(
            is_id_reserved(&device_info(true, 0), WEEK_MS)
                && is_id_reserved(&device_info(false, 1), WEEK_MS)
        );
    }
}
