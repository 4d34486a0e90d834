//! A web user of the Meshtastic gateway that retries requests on any available node.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context as _, Result};
use heliograph_client::{ApiError, Client, ClientConfig, ClientError, MeshUser};
use hyper::Method;
use serde_json::Value;
use tokio::{
    sync::OnceCell,
    time::{Instant, sleep},
};

/// The timeout of one request. When a user sends a message, the relay can wait up to 3 s to learn
/// whether the message was queued for the radio or rejected.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);
/// The total time for which a web user retries a failed request before returning an error.
const RETRY_TIMEOUT: Duration = Duration::from_secs(90);
/// The backoff between attempts, unless the server requests another delay.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);

/// A Meshtastic web user, identified by a secret, whose requests fail over between nodes.
#[derive(Debug)]
pub struct WebUser {
    name: String,
    secret: [u8; 16],
    /// A client for each node, with a session that is created on first use.
    sessions: Vec<(Client, OnceCell<MeshUser>)>,
}

/// Returns the API error if `error` is a rejection that should not be retried.
pub fn terminal_error(error: &ClientError) -> Option<&ApiError> {
    let ClientError::Rejected(api_error) = error else { return None };
    let is_full = ["node_rate_limited", "node_queue_full"].contains(&api_error.code.as_str());
    // The error `node_unknown` means that the radio is unknown. Treat it as retryable, because a
    // gateway may not have received a packet from that radio yet.
    let is_terminal = is_full || !api_error.is_retryable() && api_error.code != "node_unknown";
    is_terminal.then_some(api_error)
}

impl WebUser {
    /// Creates a user who has not signed in to any node yet.
    ///
    /// # Errors
    /// Returns an error if a client cannot be created for one of the addresses.
    pub fn new(name: String, secret: [u8; 16], nodes: &[SocketAddr]) -> Result<Self> {
        let config = ClientConfig { timeout: REQUEST_TIMEOUT, ..ClientConfig::default() };
        let session =
            |node| Ok((Client::new(&format!("http://{node}"), &config)?, OnceCell::new()));
        let sessions = nodes.iter().map(session).collect::<Result<_>>()?;
        Ok(Self { name, secret, sessions })
    }

    /// Returns the user's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Runs `request` against each node in turn, starting at `first_node`, until it succeeds.
    ///
    /// # Errors
    /// Returns an error on a [`terminal_error`], or if no attempt succeeds within 90 s.
    pub async fn with_retry<T>(
        &self,
        first_node: usize,
        request: impl AsyncFn(&MeshUser) -> Result<T, ClientError>,
    ) -> Result<T> {
        let mut retry = RetryState::new(self, first_node);
        loop {
            let response = async { request(retry.session().await?).await };
            let response = response.await;
            if let Some(response) = retry.handle_result(response).await? {
                return Ok(response);
            }
        }
    }

    /// Calls the gateway API at `path`, with the same retries as [`Self::with_retry`]. This method
    /// can be used in spawned tasks.
    ///
    /// # Errors
    /// Returns an error on a [`terminal_error`], or if no attempt succeeds within 90 s.
    pub async fn call(
        &self,
        first_node: usize,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Value> {
        let mut retry = RetryState::new(self, first_node);
        loop {
            let response =
                async { retry.session().await?.call(method.clone(), path, body, None).await };
            let response = response.await;
            if let Some(response) = retry.handle_result(response).await? {
                return Ok(response);
            }
        }
    }

    /// Sends a GET request to the gateway API, with retries.
    ///
    /// # Errors
    /// Returns an error on a [`terminal_error`], or if no attempt succeeds within 90 s.
    pub async fn get(&self, path: &str) -> Result<Value> {
        self.call(0, Method::GET, path, None).await
    }
}

/// The state of a web user's request across retries: the cluster node to try next, and the
/// deadline.
struct RetryState<'a> {
    user: &'a WebUser,
    node_index: usize,
    deadline: Instant,
}

impl<'a> RetryState<'a> {
    fn new(user: &'a WebUser, first_node: usize) -> Self {
        Self { user, node_index: first_node, deadline: Instant::now() + RETRY_TIMEOUT }
    }

    /// Returns the user's session on the current node, signing in if needed.
    async fn session(&self) -> Result<&'a MeshUser, ClientError> {
        let WebUser { name, secret, sessions } = self.user;
        let (client, session) = &sessions[self.node_index % sessions.len()];
        session.get_or_try_init(|| MeshUser::sign_in(client.clone(), secret, name)).await
    }

    /// Handles the result of one attempt to send a request. If the attempt succeeded, returns the
    /// response. If it failed with a retryable error, waits for the backoff, selects the next
    /// cluster node and returns `None`.
    async fn handle_result<T>(&mut self, response: Result<T, ClientError>) -> Result<Option<T>> {
        let error = match response {
            Ok(response) => return Ok(Some(response)),
            Err(error) if terminal_error(&error).is_some() => return Err(error.into()),
            Err(error) => error,
        };
        let backoff = error.retry_after().unwrap_or(RETRY_BACKOFF);
        if Instant::now() + backoff > self.deadline {
            return Err(error).with_context(|| {
                format!("user {} ran out of time retrying a request", self.user.name)
            });
        }
        self.node_index += 1;
        sleep(backoff).await;
        Ok(None)
    }
}
