//! Recovery codes: `PUT /api/v1/auth/recovery` sets one, `register` takes one. With it a new phone has a device's id, and
//! what waits for it, without the operator.

use heliograph_contracts::{
    ApiKey, RecoveryCode, RecoveryRight, Registration, RelayError, model::DeviceId,
};
use heliograph_server::{Answer, Call, FieldError, Problem, Rate, answer_json};
use http::StatusCode;
use serde_json::json;
use tokio::time::Instant;

use crate::{
    codes,
    fields::{Gather, Object, field, missing},
    gateway::Gateway,
};

/// Codes of one device that one address may try. Nobody guesses 128 bits; this keeps what is tried in vain cheap, and
/// who tries from elsewhere keeps nobody from their own id.
const GUESSES: Rate = Rate { per_second: 1, burst: 10 };

/// A code that somebody typed in, if there is one.
pub(crate) fn code(
    object: &Object<'_>,
    name: &'static str,
) -> Result<Option<RecoveryCode>, FieldError> {
    let Some(text) = object.text(name)? else { return Ok(None) };
    let wrong = "must be at least 32 hexadecimal digits that were drawn at random";
    RecoveryCode::from_text(&text).map(Some).ok_or_else(|| field(name, "invalid", wrong))
}

impl Gateway {
    /// `PUT auth/recovery`: another code counts from now on.
    pub(crate) async fn set_recovery(&self, call: &mut Call) -> Result<Answer, Problem> {
        let (principal, body) = self.authorize_body(call).await?;
        let device = principal.device;
        let object = Object::parse(&body)?;
        let mut errors = Gather::default();
        let new = code(&object, "new_code").and_then(|new| new.ok_or(missing("new_code")));
        let (new, shown) = (errors.take(new), errors.take(code(&object, "recovery_code")));
        errors.finish()?;
        let (Some(new), Some(shown)) = (new, shown) else {
            unreachable!("a missing value has noted an error")
        };
        let right = match shown {
            Some(shown) => {
                self.take_guess(call, &device)?;
                RecoveryRight::Code(shown)
            }
            None => RecoveryRight::PublicKey(self.proven_key(&device, &object).await?),
        };
        match self.relay.set_recovery_code(&device, &new, &right, self.deadline()).await {
            // By a key that is not the device's.
            Err(RelayError::DeviceTaken) => Err(codes::SIGNATURE_INVALID.into()),
            set => {
                set?;
                let body = json!({ "success": true, "device_id": device.as_str() });
                Ok(answer_json(StatusCode::OK, &body))
            }
        }
    }

    /// Registers a phone that shows the code of the device whose id it wants.
    pub(crate) async fn recover(
        &self,
        call: &Call,
        code: &RecoveryCode,
        registration: Registration,
        deadline: Instant,
    ) -> Result<ApiKey, Problem> {
        self.take_guess(call, &registration.device)?;
        Ok(self.relay.recover(registration, code, deadline).await?)
    }

    pub(crate) fn take_guess(&self, call: &Call, device: &DeviceId) -> Result<(), Problem> {
        let Some(source) = call.source() else { return Ok(()) };
        self.guesses.take(&(device.clone(), source), GUESSES, Instant::now()).check()
    }
}
