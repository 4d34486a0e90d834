//! Recovery codes of the relay in memory.

use std::future::ready;

use super::{
    ApiKey, BoxFuture, CloseReason, DeviceId, InMemoryRelay, Instant, Push, Registration,
    Relay as _, RelayError, State, Surroundings,
};
use crate::{CodeRefused, RecoveryCode, RecoveryRight};

fn hash(code: &RecoveryCode) -> [u8; 32] {
    *blake3::hash(code.digits().as_bytes()).as_bytes()
}

impl InMemoryRelay {
    pub(super) fn set_code(
        &self,
        device: &DeviceId,
        code: &RecoveryCode,
        right: &RecoveryRight,
    ) -> Result<(), RelayError> {
        let now_ms = Surroundings::system().clock.wall_ms();
        let mut state = self.state.lock();
        let shown = match right {
            RecoveryRight::Code(shown) => Some(hash(shown)),
            RecoveryRight::PublicKey(key) if state.devices.get(device) != Some(key) => {
                return Err(RelayError::DeviceTaken);
            }
            RecoveryRight::PublicKey(_) => None,
        };
        let codes = state.codes.entry(device.clone()).or_default();
        codes.set(&hash(code), shown.as_ref(), now_ms).map_err(|refused| match refused {
            CodeRefused::Unknown => RelayError::RecoveryInvalid,
            CodeRefused::TooMany => RelayError::RecoveryFull,
        })
    }

    pub(super) fn take_over(
        &self,
        request: Registration,
        code: &RecoveryCode,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<ApiKey, RelayError>> {
        if self.state.lock().devices.get(&request.device) == Some(&request.public_key) {
            return Box::pin(async move {
                self.register(request, deadline).await.map_err(|error| match error {
                    RelayError::DeviceTaken => RelayError::RecoveryInvalid,
                    error => error,
                })
            });
        }
        Box::pin(ready(self.fault().and_then(|()| self.state.lock().take_over(request, code))))
    }
}

impl State {
    fn take_over(
        &mut self,
        Registration { device, public_key, proof }: Registration,
        code: &RecoveryCode,
    ) -> Result<ApiKey, RelayError> {
        if self.banned.contains(&device) {
            return Err(RelayError::Banned);
        }
        let now_ms = Surroundings::system().clock.wall_ms();
        let codes = self.codes.get_mut(&device);
        if !codes.is_some_and(|codes| codes.take(&hash(code), now_ms)) {
            return Err(RelayError::RecoveryInvalid);
        }
        self.keys.retain(|_, who| who.device != device);
        for session in self.live(device.as_str()) {
            let _ = session.sink.push(Push::Close(CloseReason::KeyRevoked));
        }
        if let Some(mailbox) = self.mailboxes.get_mut(&device) {
            mailbox.wakes = false;
        }
        self.unproven.remove(&device);
        self.fresh.remove(&device);
        if !proof.is_signed() {
            self.unproven.insert(device.clone());
            self.fresh.insert(device.clone());
        }
        self.links.remove(&device);
        self.devices.insert(device.clone(), public_key);
        Ok(self.issue(&device))
    }
}
