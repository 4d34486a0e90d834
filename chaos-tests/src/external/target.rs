//! The addresses and credentials of the cluster under test, and clients for them.

use std::{fmt, time::Duration};

use anyhow::{Context as _, Result, ensure};
use heliograph_client::{AdminClient, Client, ClientConfig, ClientError};
use tokio::time::{Instant, sleep};

use crate::workload::ClientOptions;

/// The delay before a setup or cleanup request is retried on all URLs.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// The part of an invitation URL that precedes its secret token.
pub(super) const INVITATION_PATH: &str = "/invited/";

/// The cluster under test.
#[derive(Clone, Default)]
pub struct Target {
    /// The client URL of a load balancer, or of each node. One of them may be an invitation URL.
    pub urls: Vec<String>,
    /// The CA certificates to trust, in PEM format. If empty, the public CAs are trusted.
    pub ca_pem: Vec<u8>,
    /// Access to the admin API, if the operator grants it.
    pub admin: Option<AdminAccess>,
}

/// Access to the admin API of the cluster under test.
#[derive(Clone)]
pub struct AdminAccess {
    /// The admin URL of a load balancer, or of each node.
    pub urls: Vec<String>,
    /// A token with the role `admin`.
    pub token: String,
    /// The CA certificates for the admin URLs, if they differ from those of the client URLs.
    pub ca_pem: Option<Vec<u8>>,
}

/// Leaves out the admin token and the invitation, which are secrets.
impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Target").field("urls", &self.base_urls()).finish_non_exhaustive()
    }
}

impl Target {
    /// Returns the client URLs without an invitation.
    pub(super) fn base_urls(&self) -> Vec<String> {
        let base = |url: &String| {
            let base = url.split_once(INVITATION_PATH).map_or(url.as_str(), |(base, _)| base);
            base.trim_end_matches('/').to_owned()
        };
        self.urls.iter().map(base).collect()
    }

    /// Returns the token of the invitation URL, if there is one.
    pub(super) fn invitation(&self) -> Option<String> {
        let (_, token) = self.urls.iter().find_map(|url| url.split_once(INVITATION_PATH))?;
        Some(token.trim_end_matches('/').to_owned())
    }

    /// Returns a client for each client URL.
    pub(super) fn clients(&self) -> Result<Vec<Client>> {
        self.clients_with("", None)
    }

    /// Returns a client for each client URL, with `path` appended to the URL. The clients expect
    /// the cluster to call itself `gateway_name`.
    pub(super) fn clients_with(
        &self,
        path: &str,
        gateway_name: Option<String>,
    ) -> Result<Vec<Client>> {
        ensure!(!self.urls.is_empty(), "no URL was given. Pass the cluster's URL with --url");
        let config = ClientConfig {
            timeout: ClientOptions::FAULT_TEST.request_timeout,
            gateway_name,
            roots_pem: self.ca_pem.clone(),
            ..ClientConfig::default()
        };
        let client = |url: &String| {
            Client::new(&format!("{url}{path}"), &config)
                .with_context(|| format!("cannot use the URL {url}"))
        };
        self.base_urls().iter().map(client).collect()
    }

    /// Returns a client for each admin URL. The list is empty without admin access.
    pub(super) fn admin_clients(&self) -> Result<Vec<AdminClient>> {
        let Some(admin) = &self.admin else { return Ok(Vec::new()) };
        let roots_pem = admin.ca_pem.as_ref().unwrap_or(&self.ca_pem).clone();
        let config = ClientConfig { roots_pem, ..ClientConfig::default() };
        let client = |url: &String| {
            AdminClient::new(url, &admin.token, &config)
                .with_context(|| format!("cannot use the admin URL {url}"))
        };
        admin.urls.iter().map(client).collect()
    }
}

/// Tries `request` on each client in turn, until it succeeds, fails permanently, or `deadline`
/// passes. Every client gets at least one attempt.
pub(super) async fn retry<C: Clone, T, F: Future<Output = Result<T, ClientError>>>(
    clients: &[C],
    deadline: Instant,
    request: impl Fn(C) -> F,
) -> Result<T, ClientError> {
    loop {
        let mut last_error = ClientError::Timeout;
        for client in clients {
            match request(client.clone()).await {
                Ok(response) => return Ok(response),
                Err(error) if !error.is_retryable() => return Err(error),
                // A node's own response explains more than a later node that is down.
                Err(_)
                    if matches!(
                        last_error,
                        ClientError::Rejected(_) | ClientError::Certificate(_)
                    ) => {}
                Err(error) => last_error = error,
            }
        }
        let delay = last_error.retry_after().unwrap_or(RETRY_DELAY);
        // Waiting does not repair a certificate.
        let is_untrusted = matches!(last_error, ClientError::Certificate(_));
        if is_untrusted || delay >= deadline.saturating_duration_since(Instant::now()) {
            return Err(last_error);
        }
        sleep(delay).await;
    }
}

/// Returns the error code of a rejected request, or an empty string for any other error.
pub(super) fn error_code(error: &ClientError) -> &str {
    match error {
        ClientError::Rejected(rejection) => &rejection.code,
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invitation_token_is_separated_from_urls() {
        let urls = vec!["https://a.example/".into(), "https://b.example/relay/invited/1f/".into()];
        let target = Target { urls, ..Target::default() };
        assert_eq!(target.base_urls(), ["https://a.example", "https://b.example/relay"]);
        assert_eq!(target.invitation().as_deref(), Some("1f"));
        assert!(!format!("{target:?}").contains("1f"));
    }
}
