//! Admin API requests that list and replace the cluster's secrets.

use heliograph_admin_wire::{ChangeResponse, ReplaceSecretsRequest, SecretList};
use http::Method;

use crate::{AdminClient, ClientError};

impl AdminClient {
    /// Lists the versions of the cluster's secrets.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The call is safe to retry.
    pub async fn secrets(&self) -> Result<SecretList, ClientError> {
        self.client.get("/admin/v1/secrets").await
    }

    /// Replaces cluster secrets with new random keys.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The call is safe to retry.
    pub async fn replace_secrets(
        &self,
        request: &ReplaceSecretsRequest,
    ) -> Result<ChangeResponse, ClientError> {
        self.client.send_json(Method::POST, "/admin/v1/secrets/replace", request).await
    }
}
