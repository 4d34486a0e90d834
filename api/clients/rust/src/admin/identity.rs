//! Admin API requests that manage named tokens and console sessions.

use std::time::Duration;

use heliograph_admin_wire::{
    Caller, CountOutcome, CreatedToken, TokenInfo, TokenList, TokenRequest,
};
use http::Method;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::{AdminClient, ClientError, rest::parse};

const TOKENS_PATH: &str = "/admin/v1/tokens";

impl AdminClient {
    /// Returns the name and the role of this client's token.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The call is safe to retry.
    pub async fn whoami(&self) -> Result<Caller, ClientError> {
        let path = "/admin/v1/whoami";
        parse(&self.client.call_authenticated(Method::GET, path, None, Duration::ZERO).await?)
    }

    /// Creates a named token. Its secret cannot be fetched again.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. After
    /// [`ClientError::ConnectionLost`] or [`ClientError::Timeout`], the token may exist. Revoke it
    /// before retrying.
    pub async fn create_token(&self, request: &TokenRequest) -> Result<CreatedToken, ClientError> {
        parse(&self.call_json(Method::POST, TOKENS_PATH, request, Duration::ZERO).await?)
    }

    /// Lists the named tokens, without their secrets.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The call is safe to retry.
    pub async fn tokens(&self) -> Result<Vec<TokenInfo>, ClientError> {
        let response =
            self.client.call_authenticated(Method::GET, TOKENS_PATH, None, Duration::ZERO).await?;
        parse(&response).map(|TokenList { tokens }| tokens)
    }

    /// Revokes a named token.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. A repeated call fails with the
    /// code `not_found`.
    pub async fn revoke_token(&self, name: &str) -> Result<(), ClientError> {
        let path = format!("{TOKENS_PATH}/{}", utf8_percent_encode(name, NON_ALPHANUMERIC));
        self.client.call_authenticated(Method::DELETE, &path, None, Duration::ZERO).await.map(drop)
    }

    /// Revokes all named tokens, and returns their number.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The call is safe to retry.
    pub async fn revoke_all_tokens(&self) -> Result<u64, ClientError> {
        let call =
            self.client.call_authenticated(Method::DELETE, TOKENS_PATH, None, Duration::ZERO);
        parse(&call.await?).map(|CountOutcome { count, .. }| count)
    }

    /// Ends all console sessions, and returns their number.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The call is safe to retry.
    pub async fn end_sessions(&self) -> Result<u64, ClientError> {
        let path = "/admin/v1/sessions";
        let response =
            self.client.call_authenticated(Method::DELETE, path, None, Duration::ZERO).await?;
        parse(&response).map(|CountOutcome { count, .. }| count)
    }
}
