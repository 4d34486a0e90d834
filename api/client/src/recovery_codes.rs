//! Recovery codes: by one a new phone takes over the id of a device that is lost.

use std::time::Duration;

use heliograph_cluster_api::{ApiKey, RecoveryCode, model::DeviceId};
use http::Method;
use serde_json::json;

use crate::{Client, ClientError, DeviceKey};

impl Client {
    /// Sets the device's recovery code; to be kept on paper. By right of `shown`, the one that counts, which ends; else
    /// of the device's key, and the one before counts for two more weeks. Safe to repeat.
    ///
    /// # Errors
    /// As all calls; `recovery_invalid` when `shown` does not count.
    pub async fn set_recovery_code(
        &self,
        (device, key): (&DeviceId, &DeviceKey),
        code: &RecoveryCode,
        current_code: Option<&RecoveryCode>,
    ) -> Result<(), ClientError> {
        let mut body = match current_code {
            Some(current_code) => json!({ "recovery_code": current_code.expose() }),
            None => self.ownership_proof(device, key).await?,
        };
        body["new_code"] = code.expose().into();
        self.call_authenticated(Method::PUT, "/api/v1/auth/recovery", Some(&body), Duration::ZERO)
            .await?;
        Ok(())
    }

    /// Registers a phone by the recovery code of the device whose id it takes over. `key` is its own, a fresh one. All
    /// that the device had before ends, and so does the code: the phone needs another one.
    ///
    /// # Errors
    /// As all calls; `recovery_invalid` when the code does not fit.
    pub async fn recover(
        &self,
        device: &DeviceId,
        key: &DeviceKey,
        code: &RecoveryCode,
    ) -> Result<ApiKey, ClientError> {
        self.register_with(device, key, Some(code)).await
    }
}
