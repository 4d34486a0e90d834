//! Requests that a node sends out: push services, billing, webhooks, issuers of keys. Some addresses are named by
//! strangers, who could have a node call anything that it reaches: what [`EgressPolicy`] allows is connected to, under the
//! address that was looked at, and no redirect is followed.

mod policy;

use std::{fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{Request, Response, Uri};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::TokioExecutor,
};
use rustls::{RootCertStore, crypto::ring::default_provider};
use tokio::sync::Semaphore;

pub use policy::EgressPolicy;

/// How long a connection may take to open.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Calls of a node at a time where strangers may have named the address: hundreds a second, where endpoints answer.
/// Those that hang have each other wait …
const MAX_UNTRUSTED_REQUESTS: usize = 64;
static UNTRUSTED_PERMITS: Semaphore = Semaphore::const_new(MAX_UNTRUSTED_REQUESTS);
/// … and not what the operator needs, such as the server where plans are paid.
const MAX_TRUSTED_REQUESTS: usize = 8;
static TRUSTED_PERMITS: Semaphore = Semaphore::const_new(MAX_TRUSTED_REQUESTS);

/// How many sockets the calls of a node have open at most: one each, and a look-up that nobody waits for any more.
pub const fn max_file_descriptors() -> usize {
    2 * (MAX_UNTRUSTED_REQUESTS + MAX_TRUSTED_REQUESTS)
}

/// Why there is no answer.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// It must not be called: nothing was sent.
    #[error("this address must not be called")]
    Forbidden,
    /// It cannot be reached, says nonsense, or too much.
    #[error("it cannot be reached ({0})")]
    Transport(String),
    /// It took too long: what was asked for may be done.
    #[error("it did not answer in time")]
    Timeout,
}

/// How much an answer may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestLimits {
    /// Until the last byte has come, its turn included.
    pub timeout: Duration,
    /// Bytes of its body.
    pub max_body_bytes: usize,
}

/// Sends requests out. Cloning shares it.
#[derive(Clone)]
pub struct EgressClient {
    client: Client<HttpsConnector<HttpConnector<EgressPolicy>>, Full<Bytes>>,
    policy: EgressPolicy,
    permits: &'static Semaphore,
}

impl fmt::Debug for EgressClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Outgoing")
    }
}

impl EgressClient {
    /// One that calls where it `may`. Certificates are those that browsers take.
    pub fn new(policy: EgressPolicy) -> Self {
        let mut roots = RootCertStore::empty();
        roots.extend(webpki_roots::TLS_SERVER_ROOTS.iter().cloned());
        let tls = rustls::ClientConfig::builder_with_provider(Arc::new(default_provider()))
            .with_safe_default_protocol_versions()
            .expect("ring speaks TLS")
            .with_root_certificates(roots)
            .with_no_client_auth();
        let mut http = HttpConnector::new_with_resolver(policy.clone());
        http.enforce_http(false);
        http.set_connect_timeout(Some(CONNECT_TIMEOUT));
        // One socket at a time.
        http.set_happy_eyeballs_timeout(None);
        let https = HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http();
        let connector = https.enable_http1().wrap_connector(http);
        // Whoever names hosts could collect connections that stay open.
        let client =
            Client::builder(TokioExecutor::new()).pool_max_idle_per_host(0).build(connector);
        let permits = if policy.is_trusted { &TRUSTED_PERMITS } else { &UNTRUSTED_PERMITS };
        Self { client, policy, permits }
    }

    /// The same for what the operator needs: no address that strangers name has it wait.
    #[must_use]
    pub fn with_trusted_permits(self) -> Self {
        Self { permits: &TRUSTED_PERMITS, ..self }
    }

    /// Whether it may call there, as far as it can be seen without asking for the name.
    pub fn is_allowed(&self, uri: &Uri) -> bool {
        self.policy.allows_uri(uri)
    }

    /// Sends a request, once. While as many are under way as a node may have it waits for its turn.
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn send(
        &self,
        request: Request<Full<Bytes>>,
        limits: RequestLimits,
    ) -> Result<Response<Bytes>, RequestError> {
        if !self.is_allowed(request.uri()) {
            return Err(RequestError::Forbidden);
        }
        let exchange = tokio::time::timeout(limits.timeout, async {
            let _permit = self.permits.acquire().await.expect("never closed");
            let response = self.client.request(request).await;
            let response = response.map_err(|error| RequestError::Transport(error.to_string()))?;
            let (head, body) = response.into_parts();
            let body = Limited::new(body, limits.max_body_bytes).collect().await;
            let body = body.map_err(|error| RequestError::Transport(error.to_string()))?;
            Ok(Response::from_parts(head, body.to_bytes()))
        });
        exchange.await.unwrap_or(Err(RequestError::Timeout))
    }
}

#[cfg(test)]
mod tests {
    use tokio::{net::TcpListener, task::JoinSet, time::timeout};

    use super::*;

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
        assert!(next().await.is_err(), "the others wait");
        let short_limits = RequestLimits { timeout: Duration::from_millis(10), ..limits };
        let result =
            untrusted.send(Request::get(&url).body(Full::default()).unwrap(), short_limits);
        let result = timeout(Duration::from_secs(10), result).await.expect("nobody waits longer");
        assert!(matches!(result, Err(RequestError::Timeout)));
        requests.spawn(send(trusted));
        endpoint.accept().await.expect("the operator's own server is called");
        drop(hanging);
        endpoint.accept().await.expect("it is their turn");
    }
}
