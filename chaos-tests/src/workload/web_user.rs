//! A web user of a mesh, at any node that answers.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context as _, Result};
use heliograph_client::{ApiError, Client, ClientConfig, ClientError, MeshUser};
use hyper::Method;
use serde_json::Value;
use tokio::{
    sync::OnceCell,
    time::{Instant, sleep},
};

/// How long a call may take. The answer to a message waits for its radio's node for three seconds.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);
/// Until somebody gives up, whatever happens meanwhile.
const RETRY_TIMEOUT: Duration = Duration::from_secs(90);
/// Between two tries.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);

/// See the module. Whoever has the secret is the user.
#[derive(Debug)]
pub struct WebUser {
    name: String,
    secret: [u8; 16],
    /// At each node, once it was there.
    sessions: Vec<(Client, OnceCell<MeshUser>)>,
}

/// What somebody was refused with, where there is no use in asking once more.
pub fn terminal_error(error: &ClientError) -> Option<&ApiError> {
    let ClientError::Rejected(api_error) = error else { return None };
    let is_full = ["node_rate_limited", "node_queue_full"].contains(&api_error.code.as_str());
    // Gateways hear radios in their time.
    let is_terminal = is_full || !api_error.is_retryable() && api_error.code != "node_unknown";
    is_terminal.then_some(api_error)
}

impl WebUser {
    /// Somebody who was nowhere yet.
    ///
    /// # Errors
    /// When an address is none.
    pub fn new(name: String, secret: [u8; 16], nodes: &[SocketAddr]) -> Result<Self> {
        let config = ClientConfig { timeout: REQUEST_TIMEOUT, ..ClientConfig::default() };
        let session =
            |node| Ok((Client::new(&format!("http://{node}"), &config)?, OnceCell::new()));
        let sessions = nodes.iter().map(session).collect::<Result<_>>()?;
        Ok(Self { name, secret, sessions })
    }

    /// How it calls itself.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Asks one node after the other, from this one on, until one has answered.
    ///
    /// # Errors
    /// A [`terminal_error`], or when nobody answers for long.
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

    /// Asks for what the gateway's reference has at this path, as [`Self::with_retry`] does: in any task.
    ///
    /// # Errors
    /// As [`Self::with_retry`].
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

    /// Reads what is there.
    ///
    /// # Errors
    /// As [`Self::with_retry`].
    pub async fn get(&self, path: &str) -> Result<Value> {
        self.call(0, Method::GET, path, None).await
    }
}

/// A question that is asked until somebody answers.
struct RetryState<'a> {
    user: &'a WebUser,
    node_index: usize,
    deadline: Instant,
}

impl<'a> RetryState<'a> {
    fn new(user: &'a WebUser, first_node: usize) -> Self {
        Self { user, node_index: first_node, deadline: Instant::now() + RETRY_TIMEOUT }
    }

    /// The user, signed in at the node whose turn it is.
    async fn session(&self) -> Result<&'a MeshUser, ClientError> {
        let WebUser { name, secret, sessions } = self.user;
        let (client, session) = &sessions[self.node_index % sessions.len()];
        session.get_or_try_init(|| MeshUser::sign_in(client.clone(), secret, name)).await
    }

    /// The answer, where there is one; else it is the next node's turn after a while.
    async fn handle_result<T>(&mut self, response: Result<T, ClientError>) -> Result<Option<T>> {
        let error = match response {
            Ok(response) => return Ok(Some(response)),
            Err(error) if terminal_error(&error).is_some() => return Err(error.into()),
            Err(error) => error,
        };
        let backoff = error.retry_after().unwrap_or(RETRY_BACKOFF);
        if Instant::now() + backoff > self.deadline {
            return Err(error).with_context(|| format!("{} gives up", self.user.name));
        }
        self.node_index += 1;
        sleep(backoff).await;
        Ok(None)
    }
}
