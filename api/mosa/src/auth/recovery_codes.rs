//! Recovery codes, which let a new phone take over a device id and its mailbox without an operator.
//!
//! `PUT /api/v1/auth/recovery` sets the code, and `POST /api/v1/auth/register` accepts it.

use std::sync::Arc;

use heliograph_cluster_api::{
    ApiKey, Auth, Cluster, RecoveryCode, RecoveryProof, Registration, RelayError,
};
use heliograph_server::{FieldError, HttpResponse, Problem, RequestContext, json_response};
use http::StatusCode;
use serde_json::json;
use tokio::time::Instant;

use crate::{
    auth::{code_attempts::CodeAttemptLimiter, key_proof::KeyVerifier},
    codes,
    config::MosaConfig,
    request_checks::Authorizer,
    timeout::RequestTimeout,
    wire::fields::{FieldErrors, JsonObject, field_error, missing_field},
};

/// Parses an optional recovery code from the JSON field `name`.
pub(crate) fn parse_recovery_code(
    object: &JsonObject<'_>,
    name: &'static str,
) -> Result<Option<RecoveryCode>, FieldError> {
    let Some(text) = object.string(name)? else { return Ok(None) };
    let detail = "must be at least 32 random hexadecimal digits";
    RecoveryCode::from_text(&text).map(Some).ok_or_else(|| field_error(name, "invalid", detail))
}

/// Sets recovery codes and recovers devices with them.
pub(crate) struct RecoveryService {
    relay: Arc<dyn Auth>,
    timeout: RequestTimeout,
    authorizer: Arc<Authorizer>,
    key_verifier: Arc<KeyVerifier>,
    code_attempts: Arc<CodeAttemptLimiter>,
}

impl RecoveryService {
    pub(crate) fn new(
        cluster: &Cluster,
        config: &MosaConfig,
        authorizer: &Arc<Authorizer>,
        key_verifier: &Arc<KeyVerifier>,
        code_attempts: &Arc<CodeAttemptLimiter>,
    ) -> Self {
        Self {
            relay: cluster.relay.clone(),
            timeout: RequestTimeout(config.request_timeout),
            authorizer: Arc::clone(authorizer),
            key_verifier: Arc::clone(key_verifier),
            code_attempts: Arc::clone(code_attempts),
        }
    }

    /// Handles `PUT auth/recovery`: sets or replaces the device's recovery code.
    pub(crate) async fn set_recovery_code(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let (principal, body) = self.authorizer.authorize_body(ctx).await?;
        let device = principal.device;
        let object = JsonObject::parse(&body)?;
        let mut errors = FieldErrors::default();
        let new_code = parse_recovery_code(&object, "new_code")
            .and_then(|new_code| new_code.ok_or(missing_field("new_code")));
        let (new_code, current_code) =
            (errors.check(new_code), errors.check(parse_recovery_code(&object, "recovery_code")));
        errors.finish()?;
        let (Some(new_code), Some(current_code)) = (new_code, current_code) else {
            unreachable!("`errors.finish()` fails if any field is missing or invalid")
        };
        let proof = match current_code {
            Some(current_code) => {
                self.code_attempts.check(ctx, &device)?;
                RecoveryProof::Code(current_code)
            }
            None => RecoveryProof::PublicKey(
                self.key_verifier.verify_key_ownership(&device, &object).await?,
            ),
        };
        match self
            .relay
            .set_recovery_code(&device, &new_code, &proof, self.timeout.deadline())
            .await
        {
            // The challenge was signed with a key other than the device's registered key.
            Err(RelayError::DeviceTaken) => Err(codes::SIGNATURE_INVALID.into()),
            result => {
                result?;
                let body = json!({ "success": true, "device_id": device.as_str() });
                Ok(json_response(StatusCode::OK, &body))
            }
        }
    }

    /// Registers a new phone under an existing device id, using that device's recovery code as
    /// proof.
    pub(crate) async fn recover_device(
        &self,
        ctx: &RequestContext,
        code: &RecoveryCode,
        registration: Registration,
        deadline: Instant,
    ) -> Result<ApiKey, Problem> {
        self.code_attempts.check(ctx, &registration.device)?;
        Ok(self.relay.recover_device(registration, code, deadline).await?)
    }
}
