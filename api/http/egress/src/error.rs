//! The reasons that an outbound request fails.

use std::error::Error;

use http::StatusCode;

use crate::{dependency::Dependency, trust::CertificateError};

const PRIVATE_CA_ADVICE: &str = "; to trust a private CA, add it to the system's trust store, or \
    set `outbound.ca-file` (environment variable HELIOGRAPH_OUTBOUND__CA_FILE) to its PEM file";

/// The reason that an outbound request failed. No message contains any part of the request's URL.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// The egress policy forbids the URL. Nothing was sent.
    #[error("the egress policy does not allow this address")]
    Forbidden,
    /// The URL or a header is malformed. Nothing was sent.
    #[error("the URL or a header of the request is malformed")]
    InvalidRequest,
    /// The server is unreachable, or its response is malformed or too large.
    #[error("request failed ({0})")]
    Transport(String),
    /// The request timed out. The server may have processed it.
    #[error("request timed out")]
    Timeout,
    /// The server's TLS certificate was rejected. Nothing was sent.
    #[error("{}{}", .0, .0.if_untrusted(PRIVATE_CA_ADVICE))]
    Certificate(CertificateError),
    /// The proxy cannot be used for any request. Nothing was sent.
    #[error(transparent)]
    Proxy(ProxyError),
    /// The response has an unexpected status.
    #[error("the server responded with status {}{}", .0, redirect_note(.0))]
    Status(StatusCode),
    /// The response reports success, but its body is not what the caller expects.
    #[error("the body of the response does not have the expected format")]
    InvalidResponse,
}

/// A failure of the proxy itself, which no user's URL can cause. No message contains credentials.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProxyError {
    /// The named setting or environment variable does not contain the URL of an HTTP proxy.
    #[error("{0} must be the URL of an HTTP proxy, such as http://proxy.example.org:3128")]
    InvalidUrl(&'static str),
    /// The setting contains credentials, which belong in a file.
    #[error(
        "`outbound.proxy` must not contain credentials; move them to \
         `outbound.proxy-credentials-file`"
    )]
    CredentialsInUrl,
    /// The credentials file has the wrong format.
    #[error("`outbound.proxy-credentials-file` must contain one line of the form USER:PASSWORD")]
    InvalidCredentials,
    /// The connection to the proxy failed.
    #[error("cannot connect to the proxy ({0})")]
    Unreachable(String),
    /// The proxy responded with status 407.
    #[error("the proxy requires a valid user name and password")]
    Unauthorized,
}

impl RequestError {
    /// Returns what the operator should check after this error of a request to `dependency`.
    pub fn advice(&self, dependency: Dependency) -> &'static str {
        match self {
            Self::Proxy(_) => "check `outbound.proxy`, or else HTTPS_PROXY and HTTP_PROXY",
            _ => dependency.advice(),
        }
    }

    /// Classifies an error of the HTTP client.
    pub(crate) fn from_client(error: &(dyn Error + 'static)) -> Self {
        let mut causes = std::iter::successors(Some(error), |&error| error.source());
        if let Some(error) = causes.find_map(|cause| cause.downcast_ref::<ProxyError>()) {
            return Self::Proxy(error.clone());
        }
        CertificateError::find(error)
            .map_or_else(|| Self::Transport(root_cause(error)), Self::Certificate)
    }
}

impl ProxyError {
    /// Describes a failed connection to the proxy.
    pub(crate) fn unreachable(error: &(dyn Error + 'static)) -> Self {
        let certificate = CertificateError::find(error).map(RequestError::Certificate);
        Self::Unreachable(certificate.map_or_else(|| root_cause(error), |it| it.to_string()))
    }
}

fn redirect_note(status: &StatusCode) -> &'static str {
    if status.is_redirection() { ", and redirects are not followed" } else { "" }
}

/// Describes the innermost cause of an error, such as `Connection refused`. Omits the details after
/// a colon, because they can contain the host name of a user's endpoint.
fn root_cause(mut error: &dyn Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string().split(':').next().unwrap_or_default().to_owned()
}
