//! Recovery codes, which let a new phone take over a device id and its mailbox without an operator.
//!
//! `PUT /api/v1/auth/recovery` sets the code, and `POST /api/v1/auth/register` accepts it.

use std::sync::Arc;

use axum::extract::State;
use heliograph_cluster_api::{
    ApiKey, Auth, ClusterServices, RecoveryCode, RecoveryProof, Registration, RelayError,
};
use heliograph_mosa_wire::{auth::NewRecoveryCode, devices::DeviceChanged};
use heliograph_server::{ClientContext, FieldError, Json, Problem};
use tokio::time::Instant;

use crate::{
    auth::{
        code_attempts::CodeAttemptLimiter,
        key_proof::{KeyVerifier, parse_proof},
    },
    codes,
    config::MosaConfig,
    device_cleanup::DeviceCleanup,
    request_checks::{AuthorizedBody, BodyProblems, HeaderProblems, KeyProblems, Timestamp},
    timeout::RequestTimeout,
    wire::fields::{JsonObject, field_error, missing_field, validated},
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
    key_verifier: Arc<KeyVerifier>,
    code_attempts: Arc<CodeAttemptLimiter>,
    cleanup: Arc<DeviceCleanup>,
}

impl RecoveryService {
    pub(crate) fn new(
        cluster: &ClusterServices,
        config: &MosaConfig,
        key_verifier: &Arc<KeyVerifier>,
        code_attempts: &Arc<CodeAttemptLimiter>,
        cleanup: &Arc<DeviceCleanup>,
    ) -> Self {
        Self {
            relay: cluster.relay.clone(),
            timeout: RequestTimeout(config.request_timeout),
            key_verifier: Arc::clone(key_verifier),
            code_attempts: Arc::clone(code_attempts),
            cleanup: Arc::clone(cleanup),
        }
    }

    /// Registers a new phone under an existing device id, using that device's recovery code as
    /// proof.
    pub(crate) async fn recover_device(
        &self,
        client: &ClientContext,
        code: &RecoveryCode,
        registration: Registration,
        deadline: Instant,
    ) -> Result<ApiKey, Problem> {
        self.code_attempts.check(client, &registration.device)?;
        let device = registration.device.clone();
        self.cleanup.users.check_recoverable(&device).await?;
        let key = self.relay.recover_device(registration, code, deadline).await?;
        self.cleanup.after_takeover(&device, deadline).await?;
        Ok(key)
    }
}

/// Set the recovery code with which another phone can take over the device id.
///
/// Authorize the change with the current recovery code, which is then revoked, or with a signed
/// challenge. After a signed challenge, the previous code stays valid for 2 weeks. A device that
/// belongs to a user has no recovery code.
#[utoipa::path(
    put, path = "/api/v1/auth/recovery", tag = "MOSA", security(("key" = [])),
    params(Timestamp),
    request_body = NewRecoveryCode,
    responses(
        (status = 200, body = DeviceChanged, description = "The new recovery code is in effect"),
        HeaderProblems, KeyProblems, BodyProblems, codes::SIGNATURE_INVALID,
        codes::RECOVERY_INVALID, codes::RECOVERY_FULL,
    ),
)]
pub(crate) async fn set_recovery_code(
    State(service): State<Arc<RecoveryService>>,
    client: ClientContext,
    AuthorizedBody(caller, body): AuthorizedBody,
) -> Result<Json<DeviceChanged>, Problem> {
    let object = JsonObject::parse(&body)?;
    let request = validated!(NewRecoveryCode {
        new_code: parse_recovery_code(&object, "new_code")
            .and_then(|new_code| new_code.ok_or(missing_field("new_code"))),
        recovery_code: parse_recovery_code(&object, "recovery_code"),
        public_key: object.text("public_key"),
        proof: parse_proof(&object),
    })?;
    let device = caller.device;
    service.cleanup.users.check_recoverable(&device).await?;
    let proof = match request.recovery_code {
        Some(current_code) => {
            service.code_attempts.check(&client, &device)?;
            RecoveryProof::Code(current_code)
        }
        None => {
            let public_key = request.public_key.ok_or_else(|| vec![missing_field("public_key")])?;
            let verified =
                service.key_verifier.verify_key_ownership(&device, &public_key, &request.proof);
            RecoveryProof::PublicKey(verified.await?)
        }
    };
    let deadline = service.timeout.deadline();
    match service.relay.set_recovery_code(&device, &request.new_code, &proof, deadline).await {
        // The challenge was signed with a key other than the device's registered key.
        Err(RelayError::DeviceTaken) => Err(codes::SIGNATURE_INVALID.into()),
        Err(error) => Err(error.into()),
        Ok(()) => Ok(Json(DeviceChanged { success: true, device_id: device })),
    }
}
