//! Error types of the client.

use std::time::Duration;

use http::{HeaderMap, StatusCode, header};
use serde::Deserialize;

/// An error reported by a gateway, in an HTTP problem document or a WebSocket error frame.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ApiError {
    /// The HTTP status code, or 0 for a WebSocket error frame.
    pub status: u16,
    /// The stable error code from the API reference. Empty if the response came from a proxy.
    pub code: String,
    /// A human-readable description of the error and its remedy.
    pub detail: String,
    /// The invalid request fields, as pairs of field name and requirement.
    pub fields: Vec<(String, String)>,
    /// Time to wait before retrying the request.
    pub retry_after: Option<Duration>,
    /// The server's time in Unix seconds. Set if the request's timestamp was rejected.
    pub server_time: Option<u64>,
}

impl std::fmt::Display for ApiError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} ({})", self.detail, self.code)?;
        for (field, detail) in &self.fields {
            write!(f, "; {field} {detail}")?;
        }
        Ok(())
    }
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct ProblemDocument {
    code: String,
    detail: String,
    errors: Vec<ProblemField>,
    server_time: Option<u64>,
    retry_after: Option<u64>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct ProblemField {
    field: String,
    detail: String,
}

impl ApiError {
    /// Parses an HTTP error response, including its `Retry-After` header.
    pub(crate) fn from_response(status: StatusCode, headers: &HeaderMap, body: &[u8]) -> Self {
        let retry_after = headers
            .get(header::RETRY_AFTER)
            .and_then(|value| value.to_str().ok())
            .and_then(|text| text.parse().ok());
        Self::parse(status.as_u16(), body, retry_after)
    }

    /// Parses a problem document or an error frame. For any other body, reports only the status
    /// code.
    pub(crate) fn parse(status: u16, body: &[u8], retry_after: Option<u64>) -> Self {
        let document: ProblemDocument = serde_json::from_slice(body).unwrap_or_default();
        let detail = if document.detail.is_empty() {
            format!("the gateway returned HTTP status {status}")
        } else {
            document.detail
        };
        let fields = document.errors.into_iter().map(|error| (error.field, error.detail));
        Self {
            status,
            code: document.code,
            detail,
            fields: fields.collect(),
            retry_after: retry_after.or(document.retry_after).map(Duration::from_secs),
            server_time: document.server_time,
        }
    }

    /// Returns `true` if the same request may succeed later or on another node.
    pub fn is_retryable(&self) -> bool {
        let by_code = matches!(
            self.code.as_str(),
            "rate_limited"
                | "mailbox_full"
                | "overloaded"
                | "unavailable"
                | "storage_failed"
                | "connection_limit"
                | "no_space"
                | "not_ready"
                | "internal"
                | "request_timeout"
        );
        by_code || matches!(self.status, 408 | 429 | 500..=599)
    }
}

/// Error returned by client requests.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// The connection could not be opened. The request was not sent.
    #[error("cannot reach the gateway")]
    Connect(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The connection was lost. The gateway may have processed the request.
    #[error("lost the connection to the gateway")]
    ConnectionLost,
    /// The request timed out. The gateway may have processed the request.
    #[error("the request to the gateway timed out")]
    Timeout,
    /// The gateway rejected the request.
    #[error("the gateway rejected the request: {0}")]
    Rejected(ApiError),
    /// The gateway closed the WebSocket with the given close code.
    #[error("the gateway closed the connection with code {0}")]
    Closed(u16),
    /// The challenge names a different gateway. Signing it could let this gateway register the
    /// device there.
    #[error(
        "the gateway identifies itself as {0}, which does not match its URL, so it may be \
         impersonating another gateway; use its public URL, or set this as the expected gateway \
         name if you trust it"
    )]
    GatewayMismatch(String),
    /// The gateway's response does not follow the protocol.
    #[error("the gateway sent an invalid response")]
    InvalidResponse,
    /// The configured root certificates are not valid PEM.
    #[error("the root certificates are not valid PEM")]
    InvalidRoots,
    /// The request requires an API key, but the client has none.
    #[error("this request requires an API key; register the device first")]
    MissingApiKey,
    /// The gateway URL is invalid.
    #[error(transparent)]
    Endpoint(#[from] super::EndpointError),
}

impl ClientError {
    /// Returns `true` if the same request, with the same message id, may succeed later or on
    /// another node.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Connect(_) | Self::ConnectionLost | Self::Timeout => true,
            Self::Rejected(rejection) => rejection.is_retryable(),
            // After these WebSocket close codes, a new connection can succeed.
            // `docs/reference/mosa-http.md` describes the codes.
            Self::Closed(code) => matches!(code, 1006 | 1011 | 1012 | 1013 | 4408),
            Self::InvalidResponse
            | Self::InvalidRoots
            | Self::MissingApiKey
            | Self::GatewayMismatch(_)
            | Self::Endpoint(_) => false,
        }
    }

    /// Returns the retry delay that the gateway requested, if any.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Rejected(rejection) => rejection.retry_after,
            _ => None,
        }
    }
}
