//! Recovery codes, which let a new phone take over the id of a lost device.

use std::time::Duration;

use heliograph_cluster_api::{ApiKey, RecoveryCode, model::DeviceId};
use http::Method;
use serde_json::json;

use crate::{Client, ClientError, DeviceKey};

impl Client {
    /// Sets the device's recovery code, which the user should keep on paper. Safe to retry.
    ///
    /// If `current_code` is given, it authorizes the change and is revoked immediately. Otherwise
    /// the device key authorizes the change, and the previous code stays valid for 2 weeks.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `recovery_invalid` if `current_code` is not valid.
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

    /// Transfers the id of a lost device to the new `key`. The device's recovery code authorizes
    /// the transfer.
    ///
    /// The server revokes the device's previous credentials and the recovery code. Set a new code
    /// afterward.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `recovery_invalid` if the code is wrong.
    pub async fn recover(
        &self,
        device: &DeviceId,
        key: &DeviceKey,
        code: &RecoveryCode,
    ) -> Result<ApiKey, ClientError> {
        self.register_with(device, key, Some(code)).await
    }
}
