//! Admin API requests that manage named tokens and console sessions.

use heliograph_admin_wire::{Caller, CreatedToken, TokenInfo, TokenList, TokenRequest};
use http::Method;

use super::parse_count;
use crate::{AdminClient, ClientError, rest::escape};

const TOKENS_PATH: &str = "/admin/v1/tokens";

impl AdminClient {
    /// Returns the name and the role of this client's token.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The call is safe to retry.
    pub async fn whoami(&self) -> Result<Caller, ClientError> {
        self.client.get("/admin/v1/whoami").await
    }

    /// Creates a named token. Its secret cannot be fetched again.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. After
    /// [`ClientError::ConnectionLost`] or [`ClientError::Timeout`], the token may exist. Revoke it
    /// before retrying.
    pub async fn create_token(&self, request: &TokenRequest) -> Result<CreatedToken, ClientError> {
        self.client.send_json(Method::POST, TOKENS_PATH, request).await
    }

    /// Lists the named tokens, without their secrets.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The call is safe to retry.
    pub async fn tokens(&self) -> Result<Vec<TokenInfo>, ClientError> {
        self.client.get(TOKENS_PATH).await.map(|TokenList { tokens }| tokens)
    }

    /// Revokes a named token.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. A repeated call fails with the
    /// code `not_found`.
    pub async fn revoke_token(&self, name: &str) -> Result<(), ClientError> {
        let path = format!("{TOKENS_PATH}/{}", escape(name));
        self.client.send_empty(Method::DELETE, &path).await.map(drop)
    }

    /// Revokes all named tokens, and returns their number.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The call is safe to retry.
    pub async fn revoke_all_tokens(&self) -> Result<u64, ClientError> {
        parse_count(&self.client.send_empty(Method::DELETE, TOKENS_PATH).await?)
    }

    /// Ends all console sessions, and returns their number.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The call is safe to retry.
    pub async fn end_sessions(&self) -> Result<u64, ClientError> {
        parse_count(&self.client.send_empty(Method::DELETE, "/admin/v1/sessions").await?)
    }
}
