//! Recovery codes: `PUT /api/v1/auth/recovery` sets one, `register` takes one. With it a new phone has a device's id, and
//! what waits for it, without the operator.

use heliograph_cluster_api::{
    ApiKey, RecoveryCode, RecoveryProof, Registration, RelayError, model::DeviceId,
};
use heliograph_server::{FieldError, HttpResponse, Problem, Rate, RequestContext, json_response};
use http::StatusCode;
use serde_json::json;
use tokio::time::Instant;

use crate::{
    codes,
    gateway::Gateway,
    wire::fields::{FieldErrors, JsonObject, field_error, missing_field},
};

/// Codes of one device that one address may try. Nobody guesses 128 bits; this keeps what is tried in vain cheap, and
/// who tries from elsewhere keeps nobody from their own id.
const CODE_ATTEMPT_RATE: Rate = Rate { per_second: 1, burst: 10 };

/// A code that somebody typed in, if there is one.
pub(crate) fn parse_recovery_code(
    object: &JsonObject<'_>,
    name: &'static str,
) -> Result<Option<RecoveryCode>, FieldError> {
    let Some(text) = object.string(name)? else { return Ok(None) };
    let detail = "must be at least 32 hexadecimal digits that were drawn at random";
    RecoveryCode::from_text(&text).map(Some).ok_or_else(|| field_error(name, "invalid", detail))
}

impl Gateway {
    /// `PUT auth/recovery`: another code counts from now on.
    pub(crate) async fn set_recovery_code(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let (principal, body) = self.authorize_body(ctx).await?;
        let device = principal.device;
        let object = JsonObject::parse(&body)?;
        let mut errors = FieldErrors::default();
        let new_code = parse_recovery_code(&object, "new_code")
            .and_then(|new_code| new_code.ok_or(missing_field("new_code")));
        let (new_code, current_code) =
            (errors.check(new_code), errors.check(parse_recovery_code(&object, "recovery_code")));
        errors.finish()?;
        let (Some(new_code), Some(current_code)) = (new_code, current_code) else {
            unreachable!("a missing value has noted an error")
        };
        let proof = match current_code {
            Some(current_code) => {
                self.check_code_attempt_rate(ctx, &device)?;
                RecoveryProof::Code(current_code)
            }
            None => RecoveryProof::PublicKey(self.verify_key_ownership(&device, &object).await?),
        };
        match self.relay.set_recovery_code(&device, &new_code, &proof, self.deadline()).await {
            // By a key that is not the device's.
            Err(RelayError::DeviceTaken) => Err(codes::SIGNATURE_INVALID.into()),
            result => {
                result?;
                let body = json!({ "success": true, "device_id": device.as_str() });
                Ok(json_response(StatusCode::OK, &body))
            }
        }
    }

    /// Registers a phone that shows the code of the device whose id it wants.
    pub(crate) async fn recover_device(
        &self,
        ctx: &RequestContext,
        code: &RecoveryCode,
        registration: Registration,
        deadline: Instant,
    ) -> Result<ApiKey, Problem> {
        self.check_code_attempt_rate(ctx, &registration.device)?;
        Ok(self.relay.recover_device(registration, code, deadline).await?)
    }

    pub(crate) fn check_code_attempt_rate(
        &self,
        ctx: &RequestContext,
        device: &DeviceId,
    ) -> Result<(), Problem> {
        let Some(client_addr) = ctx.client_addr() else { return Ok(()) };
        self.code_attempt_limiter
            .acquire(&(device.clone(), client_addr), CODE_ATTEMPT_RATE, Instant::now())
            .check()
    }
}
