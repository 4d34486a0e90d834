//! Recovery codes of the relay in memory.

use std::future::ready;

use super::{
    ApiKey, BoxFuture, CloseReason, DeviceId, Env, InMemoryRelay, Instant, Push, Registration,
    Relay as _, RelayError, State,
};
use crate::{RecoveryCode, RecoveryProof, SetCodeError};

fn hash(code: &RecoveryCode) -> [u8; 32] {
    *blake3::hash(code.digits().as_bytes()).as_bytes()
}

impl InMemoryRelay {
    pub(super) fn set_code(
        &self,
        device: &DeviceId,
        code: &RecoveryCode,
        proof: &RecoveryProof,
    ) -> Result<(), RelayError> {
        let now_ms = Env::system().clock.wall_ms();
        let mut state = self.state.lock();
        let presented = match proof {
            RecoveryProof::Code(presented) => Some(hash(presented)),
            RecoveryProof::PublicKey(key) if state.devices.get(device) != Some(key) => {
                return Err(RelayError::DeviceTaken);
            }
            RecoveryProof::PublicKey(_) => None,
        };
        let codes = state.recovery_codes.entry(device.clone()).or_default();
        codes.set(&hash(code), presented.as_ref(), now_ms).map_err(|error| match error {
            SetCodeError::Unknown => RelayError::InvalidRecoveryCode,
            SetCodeError::TooMany => RelayError::TooManyRecoveryCodes,
        })
    }

    pub(super) fn redeem_recovery_code(
        &self,
        request: Registration,
        code: &RecoveryCode,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<ApiKey, RelayError>> {
        if self.state.lock().devices.get(&request.device) == Some(&request.public_key) {
            return Box::pin(async move {
                self.register(request, deadline).await.map_err(|error| match error {
                    RelayError::DeviceTaken => RelayError::InvalidRecoveryCode,
                    error => error,
                })
            });
        }
        Box::pin(ready(
            self.take_injected_error()
                .and_then(|()| self.state.lock().redeem_recovery_code(request, code)),
        ))
    }
}

impl State {
    fn redeem_recovery_code(
        &mut self,
        Registration { device, public_key, proof }: Registration,
        code: &RecoveryCode,
    ) -> Result<ApiKey, RelayError> {
        if self.banned.contains(&device) {
            return Err(RelayError::Banned);
        }
        let now_ms = Env::system().clock.wall_ms();
        let codes = self.recovery_codes.get_mut(&device);
        if !codes.is_some_and(|codes| codes.redeem(&hash(code), now_ms)) {
            return Err(RelayError::InvalidRecoveryCode);
        }
        self.keys.retain(|_, principal| principal.device != device);
        for session in self.active_sessions(device.as_str()) {
            let _ = session.sink.push(Push::Close(CloseReason::KeyRevoked));
        }
        if let Some(mailbox) = self.mailboxes.get_mut(&device) {
            mailbox.is_push_enabled = false;
        }
        self.unproven.remove(&device);
        self.unused.remove(&device);
        if !proof.is_signed() {
            self.unproven.insert(device.clone());
            self.unused.insert(device.clone());
        }
        self.links.remove(&device);
        self.devices.insert(device.clone(), public_key);
        Ok(self.issue_key(&device))
    }
}
