//! Recovery codes, which let a new phone take over the id of a lost device.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_cluster_api::{ApiKey, RecoveryCode, model::DeviceId};
use heliograph_mosa_wire::auth::{NewRecoveryCode, OwnershipProof};
use http::Method;
use serde::de::IgnoredAny;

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
        let mut request = NewRecoveryCode {
            new_code: code.clone(),
            recovery_code: current_code.cloned(),
            public_key: None,
            proof: OwnershipProof::default(),
        };
        if current_code.is_none() {
            request.public_key = Some(STANDARD.encode(key.public_key()));
            request.proof = self.ownership_proof(device, key).await?;
        }
        self.send_json::<IgnoredAny>(Method::PUT, "/api/v1/auth/recovery", &request).await?;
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
        let mut request = self.signed_registration(device, key).await?;
        request.recovery_code = Some(code.clone());
        self.post_registration(&request).await
    }
}
