//! The networking and storage with which the group logic runs.

use std::{sync::Arc, time::Duration};

use heliograph_cluster_api::{AckItem, ApiKey, model::DeviceId};
use heliograph_mls::{Bytes, Host, HostError, Request};
use http::{HeaderValue, Method, header};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::store::DirectoryStore;
use crate::{
    Client, ClientError, ContactLink, DeviceEncryptionKey, DeviceKey, MailboxCursor, Nodes,
    ReceivedMessage, RelayUrl, files::transfer_time, retry_with_failover,
};

/// The default time for one request with all its retries. A leader election takes up to 4 s.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// A device and the nodes of its relay. Clones share the API key.
///
/// Requests are retried with failover. The device registers itself if the nodes have no API key,
/// or if the relay rejects the API key.
#[derive(Clone, Debug)]
pub struct RelayDevice {
    nodes: Arc<Mutex<Nodes>>,
    id: DeviceId,
    pub(super) key: DeviceKey,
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

    pub(super) async fn acknowledge(&self, items: &[AckItem]) -> Result<u32, ClientError> {
        self.call(Duration::ZERO, |client| async move { client.acknowledge(items).await }).await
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

/// The [`Host`] that sends requests as a [`RelayDevice`] and writes to a [`DirectoryStore`].
#[derive(Debug)]
pub struct RelayHost {
    device: RelayDevice,
    store: DirectoryStore,
}

impl RelayHost {
    /// Combines a device with its store.
    pub fn new(device: RelayDevice, store: DirectoryStore) -> Self {
        Self { device, store }
    }
}

impl Host for RelayHost {
    async fn request(&mut self, request: Request) -> Result<Vec<u8>, HostError> {
        let bytes = match (&request.body, request.range) {
            (Some(body), _) => body.to_string().len() as u64,
            (None, Some([first, last])) => last.saturating_sub(first),
            (None, None) => 0,
        };
        let (request, time) = (&request, transfer_time(bytes));
        // A transfer may be slow, but an unreachable relay must not be retried for that long.
        let extra_time = time.min(self.device.timeout * 3);
        let send = |client| async move { send(&client, request, time).await };
        Ok(self.device.call(extra_time, send).await?)
    }

    async fn write(&mut self, name: String, record: Option<Bytes>) -> Result<(), HostError> {
        self.store.write(name, record).await
    }

    fn now_ms(&self) -> u64 {
        self.device.nodes.lock().clients()[0].clock.wall_ms()
    }
}

async fn send(
    client: &Client,
    Request { method, path, body, range }: &Request,
    transfer_time: Duration,
) -> Result<Vec<u8>, ClientError> {
    client.key.as_ref().ok_or(ClientError::MissingApiKey)?;
    let method = Method::from_bytes(method.as_bytes()).expect("the group logic uses valid methods");
    let mut request = client.build_request(method, path, body.as_ref())?;
    if let Some([first, last]) = range {
        let range = HeaderValue::from_str(&format!("bytes={first}-{last}"));
        let range = range.expect("a numeric range is a valid header value");
        request.headers_mut().insert(header::RANGE, range);
    }
    Ok(client.execute(request, client.timeout + transfer_time).await?.into())
}

impl From<ClientError> for HostError {
    fn from(error: ClientError) -> Self {
        let status = match &error {
            ClientError::Rejected(rejection) => Some(rejection.status),
            _ => None,
        };
        Self { code: error.code().to_owned(), message: error.to_string(), status }
    }
}
