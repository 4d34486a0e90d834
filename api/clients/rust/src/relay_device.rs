//! A device that registers itself, and retries its requests on all nodes of its relay.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use heliograph_cluster_api::{AckItem, ApiKey, model::DeviceId};
use http::{HeaderValue, Method, header};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::time::Instant;

use crate::{
    Client, ClientError, ContactLink, DeviceEncryptionKey, DeviceKey, MailboxCursor, Nodes,
    ReceivedMessage, RelayUrl, files::transfer_time, retry_with_failover,
};

/// The default time for one request with all its retries. A leader election takes up to 4 s.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// The error codes of quotas that can stay full for days.
const QUOTA_CODES: [&str; 2] = ["network_quota_exceeded", "sender_quota_exceeded"];

/// A device and the nodes of its relay. Clones share the API key.
///
/// Requests are retried with failover. The device registers itself if the nodes have no API key,
/// or if the relay rejects the API key.
#[derive(Clone, Debug)]
pub struct RelayDevice {
    nodes: Arc<Mutex<Nodes>>,
    id: DeviceId,
    key: DeviceKey,
    timeout: Duration,
}

impl RelayDevice {
    /// Returns the device `id`, which owns `key`.
    pub fn new(nodes: Nodes, id: DeviceId, key: DeviceKey) -> Self {
        Self { nodes: Arc::new(Mutex::new(nodes)), id, key, timeout: DEFAULT_TIMEOUT }
    }

    /// Sets the time for one request with all its retries. The default is 30 s.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Returns the current API key, which the application should save for its next start.
    pub fn api_key(&self) -> Option<ApiKey> {
        self.nodes.lock().clients()[0].key.clone()
    }

    /// Returns the device's id.
    pub fn id(&self) -> &DeviceId {
        &self.id
    }

    /// Returns the device's private key.
    pub fn key(&self) -> &DeviceKey {
        &self.key
    }

    /// Returns the time of the clients' clock, in Unix milliseconds.
    pub fn now_ms(&self) -> u64 {
        self.nodes.lock().clients()[0].clock.wall_ms()
    }

    /// Returns the contact link of this device.
    ///
    /// # Errors
    /// Returns [`ClientError::Endpoint`] if the first node's URL is too long for a link.
    pub fn link(&self) -> Result<ContactLink, ClientError> {
        let relay = RelayUrl::of(self.nodes.lock().clients()[0].endpoint())?;
        let contact = DeviceEncryptionKey::new(self.id.clone(), &self.key).contact();
        Ok(ContactLink { contact, relay })
    }

    /// Returns the mailbox entries after `cursor`, like [`Client::receive_after`].
    ///
    /// # Errors
    /// Returns the first non-retryable error, or the last error if the timeout passes.
    pub async fn receive_after(
        &self,
        cursor: &MailboxCursor,
        wait: Duration,
    ) -> Result<Vec<ReceivedMessage>, ClientError> {
        let id = &self.id;
        self.call(wait, |client| async move { client.receive_after(id, cursor, wait).await }).await
    }

    /// Acknowledges mailbox entries, like [`Client::acknowledge`].
    ///
    /// # Errors
    /// Returns the first non-retryable error, or the last error if the timeout passes.
    pub async fn acknowledge(&self, items: &[AckItem]) -> Result<u32, ClientError> {
        self.call(Duration::ZERO, |client| async move { client.acknowledge(items).await }).await
    }

    /// Sends an authenticated request that is safe to repeat, and returns the response body.
    /// `range` holds the first and the last byte to download.
    ///
    /// # Errors
    /// Returns the first non-retryable or quota error, or the last error at the timeout.
    pub async fn request(
        &self,
        method: &Method,
        path: &str,
        body: Option<&Value>,
        range: Option<[u64; 2]>,
    ) -> Result<Bytes, ClientError> {
        let time = transfer_time(match (body, range) {
            (Some(body), _) => body.to_string().len() as u64,
            (None, Some([first, last])) => last.saturating_sub(first),
            (None, None) => 0,
        });
        let send = |client: Client| async move {
            client.key.as_ref().ok_or(ClientError::MissingApiKey)?;
            let mut request = client.build_request(method.clone(), path, body)?;
            if let Some([first, last]) = range {
                let range = HeaderValue::from_str(&format!("bytes={first}-{last}"));
                let range = range.expect("a numeric range is a valid header value");
                request.headers_mut().insert(header::RANGE, range);
            }
            match client.execute(request, client.timeout + time).await {
                // Retries would delay the caller's next requests, which may need no storage.
                Err(error) if QUOTA_CODES.contains(&error.code()) => Ok(Err(error)),
                other => other.map(Ok),
            }
        };
        // A transfer may be slow, but an unreachable relay must not be retried for that long.
        self.call(time.min(self.timeout * 3), send).await?
    }

    /// Sends a request that may take `extra_time` longer than usual.
    async fn call<T, F>(
        &self,
        extra_time: Duration,
        request: impl Fn(Client) -> F,
    ) -> Result<T, ClientError>
    where
        F: Future<Output = Result<T, ClientError>>,
    {
        let deadline = Instant::now() + self.timeout + extra_time;
        let nodes = self.nodes.lock().clone();
        match retry_with_failover(&nodes, deadline, |client| request(client.clone())).await {
            Err(ClientError::MissingApiKey) => {}
            Err(error) if error.is_unauthenticated() => {}
            result => return result,
        }
        let register = |client| Client::register(client, &self.id, &self.key);
        let nodes = nodes.with_key(&retry_with_failover(&nodes, deadline, register).await?);
        *self.nodes.lock() = nodes.clone();
        retry_with_failover(&nodes, deadline, |client| request(client.clone())).await
    }
}
