//! Admin API requests that list and replace the cluster's secrets.

use std::time::Duration;

use heliograph_admin_wire::{ChangeResponse, ReplaceSecretsRequest, SecretList};
use http::Method;

use crate::{AdminClient, ClientError, rest::parse};

impl AdminClient {
    /// Lists the versions of the cluster's secrets.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The call is safe to retry.
    pub async fn secrets(&self) -> Result<SecretList, ClientError> {
        let path = "/admin/v1/secrets";
        parse(&self.client.call_authenticated(Method::GET, path, None, Duration::ZERO).await?)
    }

    /// Replaces cluster secrets with new random keys.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The call is safe to retry.
    pub async fn replace_secrets(
        &self,
        request: &ReplaceSecretsRequest,
    ) -> Result<ChangeResponse, ClientError> {
        let path = "/admin/v1/secrets/replace";
        parse(&self.call_json(Method::POST, path, request, Duration::ZERO).await?)
    }
}
