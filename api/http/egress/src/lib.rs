//! Outbound HTTP client with protection against server-side request forgery (SSRF).
//!
//! Nodes use it for all of their HTTP requests, such as those to push services, billing servers,
//! webhooks and certificate authorities. Some URLs come from untrusted users, who could otherwise
//! make a node call internal services. The client connects only to the resolved addresses that
//! [`EgressPolicy`] has checked, and it never follows redirects.
//!
//! # Example
//!
//! A user supplies the URL of an internal service. The client rejects it and sends nothing.
//!
//! ```
//! use std::time::Duration;
//!
//! use heliograph_egress::{EgressClient, EgressPolicy, RequestError, RequestLimits};
//! use http::Request;
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! // The allowlist is empty, so only public addresses may be called.
//! let client = EgressClient::new(EgressPolicy::new(|_| false));
//! assert!(client.is_allowed(&"https://hooks.example.org/events".parse()?));
//!
//! let request = Request::post("https://127.0.0.1:9000/admin").body("event".into())?;
//! let limits = RequestLimits { timeout: Duration::from_secs(10), max_body_bytes: 4096 };
//! assert!(matches!(client.send(request, limits).await, Err(RequestError::Forbidden)));
//! # Ok(())
//! # }
//! ```

mod policy;
mod trust;

use std::{fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{Request, Response, Uri};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::TokioExecutor,
};
use rustls::{
    RootCertStore,
    crypto::ring::default_provider,
    pki_types::{CertificateDer, pem::PemObject as _},
};
use tokio::sync::Semaphore;

pub use policy::EgressPolicy;
pub use trust::{CertificateError, set_private_roots, trusted_roots};

/// Maximum time to wait for a TCP connection to open.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum concurrent requests per node to URLs from untrusted users. This allows hundreds of
/// requests per second to responsive endpoints. Hanging endpoints delay only other untrusted
/// requests.
const MAX_UNTRUSTED_REQUESTS: usize = 32;
static UNTRUSTED_PERMITS: Semaphore = Semaphore::const_new(MAX_UNTRUSTED_REQUESTS);
/// Maximum concurrent requests from one node to services that the operator depends on, such as the
/// billing server. Requests to URLs from untrusted users have a separate limit.
const MAX_TRUSTED_REQUESTS: usize = 8;
static TRUSTED_PERMITS: Semaphore = Semaphore::const_new(MAX_TRUSTED_REQUESTS);
/// Maximum concurrent requests from one node to the major push services, which get most of a
/// node's requests.
const MAX_PUSH_REQUESTS: usize = 64;
static PUSH_PERMITS: Semaphore = Semaphore::const_new(MAX_PUSH_REQUESTS);

const PRIVATE_CA_ADVICE: &str = "; to trust a private CA, add it to the system's trust store, or \
    set `outbound.ca-file` (environment variable HELIOGRAPH_OUTBOUND__CA_FILE) to its PEM file";

/// Returns the maximum number of sockets that outbound requests can hold. Each request counts
/// twice: its connection, and a DNS lookup that may outlive the request. Requests to the major push
/// services count once, because a user cannot delay their DNS lookups.
pub const fn max_file_descriptors() -> usize {
    2 * (MAX_UNTRUSTED_REQUESTS + MAX_TRUSTED_REQUESTS) + MAX_PUSH_REQUESTS
}

/// The reason that an outbound request got no response.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// The egress policy forbids the URL. Nothing was sent.
    #[error("the egress policy does not allow this address")]
    Forbidden,
    /// The server is unreachable, or its response is malformed or too large.
    #[error("request failed ({0})")]
    Transport(String),
    /// The request timed out. The server may have processed it.
    #[error("request timed out")]
    Timeout,
    /// The server's TLS certificate was rejected. Nothing was sent.
    #[error("{}{}", .0, .0.if_untrusted(PRIVATE_CA_ADVICE))]
    Certificate(CertificateError),
}

/// Time and size limits for one outbound request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestLimits {
    /// Maximum time until the last byte of the response, including the wait for a concurrency
    /// permit.
    pub timeout: Duration,
    /// Maximum size of the response body, in bytes.
    pub max_body_bytes: usize,
}

/// HTTP client that enforces an [`EgressPolicy`]. Clones share the underlying client.
#[derive(Clone)]
pub struct EgressClient {
    client: Client<HttpsConnector<HttpConnector<EgressPolicy>>, Full<Bytes>>,
    policy: EgressPolicy,
    permits: &'static Semaphore,
}

impl fmt::Debug for EgressClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("EgressClient")
    }
}

impl EgressClient {
    /// Creates an HTTP client that calls only the addresses that `policy` allows. It verifies
    /// servers with the [`trusted_roots`].
    pub fn new(policy: EgressPolicy) -> Self {
        Self::with_roots(policy, trusted_roots())
    }

    /// Like [`new`](Self::new), but verifies servers with the CA certificates in `roots`.
    pub fn with_roots(policy: EgressPolicy, roots: RootCertStore) -> Self {
        let mut http = HttpConnector::new_with_resolver(policy.clone());
        http.set_connect_timeout(Some(CONNECT_TIMEOUT));
        // Disable Happy Eyeballs so that a request holds only one socket at a time.
        http.set_happy_eyeballs_timeout(None);
        let connector = with_tls(http, roots);
        // Disable pooling, or an attacker who supplies many hosts could accumulate idle
        // connections.
        let client =
            Client::builder(TokioExecutor::new()).pool_max_idle_per_host(0).build(connector);
        let permits = if policy.is_trusted { &TRUSTED_PERMITS } else { &UNTRUSTED_PERMITS };
        Self { client, policy, permits }
    }

    /// Makes this client use the concurrency limit that is reserved for the operator's own
    /// services. Requests to URLs from untrusted users then cannot delay this client's requests.
    #[must_use]
    pub fn with_trusted_permits(self) -> Self {
        Self { permits: &TRUSTED_PERMITS, ..self }
    }

    /// Makes this client use the concurrency limit that is reserved for the major push services.
    /// Use the client only for hosts that a user cannot make hang.
    #[must_use]
    pub fn with_push_permits(self) -> Self {
        Self { permits: &PUSH_PERMITS, ..self }
    }

    /// Returns `true` if the policy allows the URI, as far as can be checked without a DNS lookup.
    pub fn is_allowed(&self, uri: &Uri) -> bool {
        self.policy.allows_uri(uri)
    }

    /// Sends a request without retries. Waits for a permit if the node is at its concurrency limit.
    ///
    /// # Errors
    /// Returns [`RequestError::Forbidden`] if the policy rejects the URI, in which case nothing was
    /// sent. After [`RequestError::Transport`] or [`RequestError::Timeout`], the server may have
    /// processed the request.
    pub async fn send(
        &self,
        request: Request<Full<Bytes>>,
        limits: RequestLimits,
    ) -> Result<Response<Bytes>, RequestError> {
        if !self.is_allowed(request.uri()) {
            return Err(RequestError::Forbidden);
        }
        let exchange = tokio::time::timeout(limits.timeout, async {
            let _permit = self.permits.acquire().await.expect("the semaphore is never closed");
            let uri = request.uri().clone();
            let response = self.client.request(request).await;
            let response = response.map_err(|error| self.request_error(&uri, &error))?;
            let (head, body) = response.into_parts();
            let body = Limited::new(body, limits.max_body_bytes).collect().await;
            let body = body.map_err(|error| RequestError::Transport(error.to_string()))?;
            Ok(Response::from_parts(head, body.to_bytes()))
        });
        exchange.await.unwrap_or(Err(RequestError::Timeout))
    }

    fn request_error(&self, uri: &Uri, error: &(dyn std::error::Error + 'static)) -> RequestError {
        let Some(error) = CertificateError::find(error).map(RequestError::Certificate) else {
            return RequestError::Transport(root_cause(error));
        };
        trust::warn(uri.host().filter(|_| self.policy.is_trusted), &error);
        error
    }
}

/// Describes the innermost cause of an error, such as `Connection refused`. Omits the details after
/// a colon, because they can contain the host name of a user's endpoint.
fn root_cause(mut error: &dyn std::error::Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string().split(':').next().unwrap_or_default().to_owned()
}

/// Adds TLS for `https` URLs to a TCP connector. Servers are verified with `roots`.
///
/// This is the basis of every HTTP client in Heliograph. It enforces no policy, so code that runs on
/// a node uses [`EgressClient`] instead.
pub fn with_tls<R>(
    mut http: HttpConnector<R>,
    roots: RootCertStore,
) -> HttpsConnector<HttpConnector<R>> {
    let tls = rustls::ClientConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions()
        .expect("the ring provider supports the default TLS versions")
        .with_root_certificates(roots)
        .with_no_client_auth();
    http.enforce_http(false);
    http.set_nodelay(true);
    HttpsConnectorBuilder::new()
        .with_tls_config(tls)
        .https_or_http()
        .enable_http1()
        .wrap_connector(http)
}

/// Parses CA certificates in PEM format. Returns `None` if one of them is invalid.
pub fn parse_roots(pem: &[u8]) -> Option<RootCertStore> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(pem) {
        roots.add(certificate.ok()?).ok()?;
    }
    Some(roots)
}

#[cfg(test)]
mod tests {
    use tokio::{net::TcpListener, task::JoinSet, time::timeout};

    use super::*;

    #[tokio::test]
    async fn failed_connection_reports_its_cause() {
        let request = Request::get("http://127.0.0.1:1/").body(Full::default()).unwrap();
        let limits = RequestLimits { timeout: Duration::from_secs(60), max_body_bytes: 0 };
        let client = EgressClient::new(EgressPolicy::new(|_| true));
        let error = client.send(request, limits).await.unwrap_err();
        assert!(error.to_string().contains("Connection refused"), "{error}");
    }

    #[tokio::test]
    async fn hanging_untrusted_requests_are_capped_and_spare_trusted_permits() {
        let endpoint = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/", endpoint.local_addr().unwrap());
        let limits = RequestLimits { timeout: Duration::from_secs(60), max_body_bytes: 0 };
        let send = |client: EgressClient| {
            let request = Request::get(&url).body(Full::default()).unwrap();
            async move { client.send(request, limits).await }
        };
        let untrusted = EgressClient::new(EgressPolicy::new(|_| true));
        let trusted = untrusted.clone().with_trusted_permits();
        let mut requests = JoinSet::new();
        (0..2 * MAX_UNTRUSTED_REQUESTS).for_each(|_| drop(requests.spawn(send(untrusted.clone()))));
        let mut hanging = Vec::new();
        for _ in 0..MAX_UNTRUSTED_REQUESTS {
            hanging.push(endpoint.accept().await.unwrap());
        }
        let next = || timeout(Duration::from_millis(50), endpoint.accept());
        assert!(next().await.is_err(), "requests over the concurrency limit should wait");
        let short_limits = RequestLimits { timeout: Duration::from_millis(10), ..limits };
        let result =
            untrusted.send(Request::get(&url).body(Full::default()).unwrap(), short_limits);
        let result = timeout(Duration::from_secs(10), result)
            .await
            .expect("the timeout should include the wait for a permit");
        assert!(matches!(result, Err(RequestError::Timeout)));
        requests.spawn(send(trusted));
        endpoint.accept().await.expect("the trusted request should connect");
        requests.spawn(send(untrusted.clone().with_push_permits()));
        endpoint.accept().await.expect("the push request should connect");
        drop(hanging);
        endpoint.accept().await.expect("a waiting request should connect once a permit is free");
    }
}
