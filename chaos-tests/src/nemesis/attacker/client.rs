//! The attacker's devices and connections, and the count of the responses that it receives.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::{Mutex, PoisonError},
    time::Duration,
};

use anyhow::{Context as _, Result};
use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use ed25519_dalek::{Signer as _, SigningKey};
use futures_util::future::{join_all, try_join};
use hyper::Method;
use serde_json::{Value, json};
use tokio::{sync::Notify, task::yield_now, time::sleep};

use crate::wire::{
    AckMode, ClientEndpoint, Device, RawResponse, RestClient, WireError, WsClient,
    registration::{is_temporary, register_with_retry},
};

/// The timeout of one request. It is long, because the cluster may make an attacker wait.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);
/// The number of the attacker's devices. By default, one address may register 10 at once, and
/// some attacks need the rest.
pub(super) const DEVICES: usize = 8;
/// The delay after an error. Without it, a closed port would keep the attacker's thread busy.
const ERROR_DELAY: Duration = Duration::from_millis(20);
/// The number of different responses in a summary, which must fit a table cell.
const SUMMARY_ENTRIES: usize = 8;

/// A client that ignores all requests to slow down.
#[derive(Debug)]
pub(super) struct HostileClient {
    endpoints: Vec<ClientEndpoint>,
    devices: Vec<Device>,
    /// The key with which each device has signed its registration.
    keys: Vec<SigningKey>,
    responses: Mutex<BTreeMap<String, u64>>,
    effective: Notify,
}

impl HostileClient {
    /// Registers the devices of an attacker at the address `source`.
    pub(super) async fn register(nodes: &[SocketAddr], source: IpAddr) -> Result<Self> {
        let endpoint =
            |node| ClientEndpoint { source: Some(source), ..ClientEndpoint::plain(node) };
        let endpoints: Vec<_> = nodes.iter().copied().map(endpoint).collect();
        let (name, mut devices, mut keys) = (rand::random::<u32>(), Vec::new(), Vec::new());
        for number in 0..DEVICES {
            let (id, secret) = (format!("attacker-{name:08x}-{number}"), rand::random());
            devices.push(register_with_retry(&endpoints, number, id, secret).await?);
            keys.push(SigningKey::from_bytes(&secret));
        }
        Ok(Self { endpoints, devices, keys, responses: Mutex::default(), effective: Notify::new() })
    }

    /// Returns the node that the connection with this number uses.
    pub(super) fn endpoint(&self, connection: usize) -> &ClientEndpoint {
        &self.endpoints[connection % self.endpoints.len()]
    }

    /// Returns the device that the connection with this number uses.
    pub(super) fn device(&self, connection: usize) -> &Device {
        &self.devices[connection % self.devices.len()]
    }

    pub(super) fn devices(&self) -> &[Device] {
        &self.devices
    }

    pub(super) fn key(&self, device: usize) -> &SigningKey {
        &self.keys[device]
    }

    /// Returns a REST client for the connection with this number, authenticated as `device`.
    pub(super) fn rest_client(&self, connection: usize, device: usize) -> RestClient {
        self.endpoint(connection).rest_client(Some(&self.device(device).api_key))
    }

    /// Records that the cluster has done the work that the attack asks for. An attack that only
    /// sends malformed requests never gets this far, so it cannot pass as a test.
    pub(super) fn mark_effective(&self) {
        self.effective.notify_one();
    }

    pub(super) async fn wait_until_effective(&self) {
        self.effective.notified().await;
    }

    /// Counts one response.
    pub(super) fn count(&self, response: impl Into<String>) {
        let mut responses = self.responses.lock().unwrap_or_else(PoisonError::into_inner);
        *responses.entry(response.into()).or_default() += 1;
    }

    /// Lists the most frequent responses with their counts.
    pub(super) fn summary(&self) -> String {
        let responses = self.responses.lock().unwrap_or_else(PoisonError::into_inner);
        let mut responses: Vec<_> = responses.iter().collect();
        responses.sort_by_key(|(_, count)| Reverse(**count));
        let entries = responses.iter().take(SUMMARY_ENTRIES);
        entries
            .map(|(response, count)| format!("{response}: {count}"))
            .collect::<Vec<_>>()
            .join(", ")
    }

    /// Runs `task` concurrently for each connection number, and again whenever it ends. Runs until
    /// the future is dropped.
    pub(super) async fn repeat(&self, connections: usize, task: impl AsyncFn(usize) -> Result<()>) {
        let run = async |connection| {
            loop {
                if let Err(error) = task(connection).await {
                    let label = error.downcast_ref().map(WireError::label);
                    self.count(label.unwrap_or_else(|| error.to_string()));
                    sleep(ERROR_DELAY).await;
                }
            }
        };
        join_all((0..connections).map(run)).await;
    }

    /// Sends a request and counts its response. Returns `true` if the request succeeded.
    pub(super) async fn request(
        &self,
        rest: &mut RestClient,
        method: Method,
        path: &str,
        body: Option<String>,
    ) -> Result<bool> {
        let response = rest.request(method, path, body, TIMEOUT).await?.success();
        self.count(response.as_ref().map_or_else(WireError::label, |_| "succeeded".to_owned()));
        Ok(response.is_ok())
    }

    /// Repeats a request until it succeeds or fails for good, and returns the response's body.
    pub(super) async fn call(
        &self,
        rest: &mut RestClient,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Value, WireError> {
        loop {
            let sent =
                rest.request(method.clone(), path, body.map(Value::to_string), TIMEOUT).await;
            match sent.and_then(RawResponse::success) {
                Ok(response) => {
                    self.count("succeeded");
                    return Ok(response.parse()?.body);
                }
                Err(error) if is_temporary(&error) => self.count(error.label()),
                Err(error) => return Err(error),
            }
            sleep(ERROR_DELAY).await;
        }
    }

    /// Like [`Self::call`], for a POST request.
    pub(super) async fn post(
        &self,
        rest: &mut RestClient,
        path: &str,
        body: &Value,
    ) -> Result<Value, WireError> {
        self.call(rest, Method::POST, path, Some(body)).await
    }

    /// Opens an authenticated WebSocket.
    pub(super) async fn websocket(&self, connection: usize) -> Result<WsClient> {
        let dial = self.endpoint(connection).dial_options(TIMEOUT);
        Ok(WsClient::connect(dial, &self.device(connection).api_key, AckMode::Explicit).await?)
    }

    /// Sends frames on one WebSocket per device, without waiting for responses. `frame` builds each
    /// frame from a random number. Runs until the future is dropped.
    pub(super) async fn flood_frames(&self, frame: impl Fn(u32) -> String) {
        self.repeat(DEVICES, async |connection| {
            let (mut writer, mut reader) = self.websocket(connection).await?.split();
            let write = async {
                loop {
                    writer.feed_text(frame(rand::random())).await?;
                    // Buffered writes do not yield, and would starve the other connections.
                    yield_now().await;
                }
            };
            let read = async {
                loop {
                    let response: Value = serde_json::from_str(&reader.next_text().await?)?;
                    let label = response["code"].as_str().or(response["type"].as_str());
                    self.count(label.context("a frame has no type")?);
                    if label == Some("accepted") {
                        self.mark_effective();
                    }
                }
            };
            let result: Result<((), ())> = try_join(write, read).await;
            result.map(drop)
        })
        .await;
    }

    /// Creates a Meshtastic account with a virtual node, and returns its token.
    pub(super) async fn create_mesh_account(&self, connection: usize) -> Result<String> {
        let mut rest = self.endpoint(connection).rest_client(None);
        let key = SigningKey::from_bytes(&rand::random());
        let public_key = URL_SAFE_NO_PAD.encode(key.verifying_key().as_bytes());
        let path = format!("/api/v1/mesh/auth/challenge?public_key={public_key}");
        let challenge = rest.get_raw(&path, TIMEOUT).await?.success()?.parse()?.body;
        let text = challenge["text"].as_str().context("the challenge has no text")?;
        let proof = json!({"public_key": public_key, "challenge": challenge["challenge"],
            "signature": STANDARD.encode(key.sign(text.as_bytes()).to_bytes())});
        let response = rest.post_raw("/api/v1/mesh/auth/token", proof.to_string(), TIMEOUT).await?;
        let response = response.success()?.parse()?.body;
        let token = response["token"].as_str().context("the response has no token")?;
        rest.set_api_key(token);
        let node_key = STANDARD.encode(key.verifying_key().to_montgomery().as_bytes());
        let node = json!({"public_key": node_key, "name": "Mallory"}).to_string();
        rest.request(Method::PUT, "/api/v1/mesh/account/node", Some(node), TIMEOUT)
            .await?
            .success()?;
        Ok(token.to_owned())
    }
}

/// Builds a message that is valid as a WebSocket frame and as a REST body. `content` is Base64.
///
/// This avoids a JSON serializer, which would limit the attacker's rate in a development build.
pub(super) fn message(recipient: &str, id: u32, content: &str) -> String {
    format!(
        r#"{{"type":"message","recipient_id":"{recipient}","message_id":"m{id}",
            "content":"{content}"}}"#
    )
}

/// Returns random digits that are valid as an id and as Base64.
pub(super) fn random_id() -> String {
    format!("{:032x}", rand::random::<u128>())
}
