//! What can go wrong between a client and a gateway.

use std::time::Duration;

use http::{HeaderMap, StatusCode, header};
use serde::Deserialize;

/// A gateway's problem document, or the error frame of a WebSocket.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ApiError {
    /// The HTTP status; 0 for an error frame.
    pub status: u16,
    /// The stable code; the gateway's reference lists them. Empty when the answer came from something in between.
    pub code: String,
    /// What to do about it, for people.
    pub detail: String,
    /// The fields that are not valid, each with what it must be.
    pub fields: Vec<(String, String)>,
    /// How long to wait.
    pub retry_after: Option<Duration>,
    /// The server's time in Unix seconds, where the timestamp was refused.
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
    /// Reads what a gateway said no with.
    pub(crate) fn from_response(status: StatusCode, headers: &HeaderMap, body: &[u8]) -> Self {
        let retry_after = headers
            .get(header::RETRY_AFTER)
            .and_then(|value| value.to_str().ok())
            .and_then(|text| text.parse().ok());
        Self::parse(status.as_u16(), body, retry_after)
    }

    /// Reads a problem document or an error frame; a body that is neither leaves the status.
    pub(crate) fn parse(status: u16, body: &[u8], retry_after: Option<u64>) -> Self {
        let document: ProblemDocument = serde_json::from_slice(body).unwrap_or_default();
        let detail = if document.detail.is_empty() {
            format!("the gateway answered with status {status}")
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

    /// Whether the same request may succeed later, or elsewhere.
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

/// Why a call did not succeed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// The gateway cannot be reached: nothing was sent.
    #[error("cannot reach the gateway")]
    Connect(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The connection broke: it is unknown what the gateway did.
    #[error("the connection to the gateway broke")]
    ConnectionLost,
    /// The time was up: it is unknown what the gateway did.
    #[error("the gateway did not answer in time")]
    Timeout,
    /// The gateway said no.
    #[error("the gateway refused: {0}")]
    Rejected(ApiError),
    /// The gateway closed the WebSocket, with this code.
    #[error("the gateway closed the connection with code {0}")]
    Closed(u16),
    /// The gateway has us sign in the name of another one, where it could register the device then.
    #[error(
        "the gateway calls itself {0}, and may be passing for another one: use its public address, or name it as the gateway you want if you trust this one"
    )]
    GatewayMismatch(String),
    /// The gateway's answer is not what the protocol says.
    #[error("the gateway's answer was not understood")]
    InvalidResponse,
    /// The certificate authorities given for TLS are no PEM certificates.
    #[error("the root certificates are not valid PEM")]
    InvalidRoots,
    /// A call that needs a key, without one.
    #[error("register first: this call needs an API key")]
    MissingApiKey,
    /// The gateway's address.
    #[error(transparent)]
    Endpoint(#[from] super::EndpointError),
}

impl ClientError {
    /// Whether the same request, with the same message id, may succeed later or elsewhere.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Connect(_) | Self::ConnectionLost | Self::Timeout => true,
            Self::Rejected(rejection) => rejection.is_retryable(),
            // Where reconnecting helps; see docs/reference/mosa-http.md.
            Self::Closed(code) => matches!(code, 1006 | 1011 | 1012 | 1013 | 4408),
            Self::InvalidResponse
            | Self::InvalidRoots
            | Self::MissingApiKey
            | Self::GatewayMismatch(_)
            | Self::Endpoint(_) => false,
        }
    }

    /// How long the gateway wants to be left alone.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Rejected(rejection) => rejection.retry_after,
            _ => None,
        }
    }
}
