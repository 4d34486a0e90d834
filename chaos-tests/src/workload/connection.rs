//! A test device, and its connection to one node at a time.

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use heliograph_client::{Client, ClientError, MessageSender};
use tokio::time::{Instant, sleep};

use super::generator::MessageGenerator;
use crate::{
    history::{MailboxNumber, Operation, Phase},
    recorder::Recorder,
    wire::{ClientEndpoint, RestClient, SendSocket, WireError},
};

/// The longest delay after a failure. A longer `Retry-After` delay would hide the recovery.
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// The behavior that all clients of a run share.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClientOptions {
    /// The timeout of one attempt, after which the client tries the next node.
    pub(crate) request_timeout: Duration,
    /// The time after which a sender gives up on a message. It must be shorter than the cluster's
    /// deduplication window, or a retry could store the message twice.
    pub(crate) retry_timeout: Duration,
    /// The longest pause after a request has failed on all nodes.
    pub(crate) backoff: Duration,
    /// A recipient switches to the next node if its WebSocket is silent for this long.
    pub(crate) idle_timeout: Duration,
    /// The time for which a node holds a poll of an empty mailbox.
    pub(crate) poll_wait: Duration,
    /// The number of messages after which a client switches to the next node.
    pub(crate) messages_per_node: u32,
    /// The time at which messages expire, or `None` for the cluster's default.
    pub(crate) expiry: Option<Expiry>,
}

/// The time at which a message expires.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Expiry {
    /// Each message has this time to live.
    After(Duration),
    /// All messages expire within about 1 s after this time.
    At(Instant),
}

impl Expiry {
    /// Returns the time to live of a message that is sent now, in seconds.
    pub(super) fn ttl_seconds(self) -> u64 {
        match self {
            Self::After(ttl) => ttl.as_secs(),
            Self::At(time) => (time - Instant::now()).as_secs() + 1,
        }
    }
}

impl ClientOptions {
    /// Clients that expect faults. The request timeout is longer than an election after a network
    /// partition, which takes 2 to 4 s. The idle timeout is that of an unmodified MOSA client.
    pub(crate) const FAULT_TEST: Self = Self {
        request_timeout: Duration::from_secs(5),
        retry_timeout: Duration::from_secs(60),
        backoff: Duration::from_millis(100),
        idle_timeout: Duration::from_secs(10),
        poll_wait: Duration::from_secs(2),
        messages_per_node: u32::MAX,
        expiry: None,
    };
    /// Clients that keep their connections, and wait for an overloaded cluster.
    pub(crate) const BENCHMARK: Self = Self {
        request_timeout: Duration::from_secs(30),
        idle_timeout: Duration::MAX,
        poll_wait: Duration::from_secs(30),
        ..Self::FAULT_TEST
    };
}

/// The state that all devices of a run share.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) generator: MessageGenerator,
    pub(super) options: ClientOptions,
    pub(super) recorder: Recorder,
    /// The number of failures without a response from the relay.
    pub(super) disconnects: AtomicU64,
    pub(super) resumed_by_ticket: AtomicU64,
    /// The number of deliveries of messages that earlier runs left in the mailboxes.
    pub(super) inherited: AtomicU64,
}

/// A node or load balancer, and the client with which a device reaches it.
#[derive(Clone, Debug)]
pub(crate) enum Node {
    /// The clients in [`crate::wire`], which share no code with the server.
    Wire(ClientEndpoint),
    /// Heliograph's client library, with the device's API key.
    Sdk(Box<Client>),
}

/// A registered device that can send, receive or both.
#[derive(Debug)]
pub(crate) struct TestDevice {
    pub(super) shared: Arc<Shared>,
    /// The number from which the device's id and the numbers of its messages are derived.
    pub(super) number: u32,
    pub(super) api_key: String,
    pub(super) nodes: Arc<[Node]>,
    pub(super) sent_count: AtomicU32,
    pub(super) read_count: AtomicU64,
    /// Whether a task of a population reads the mailbox. The checker needs one reader at a time.
    pub(super) has_reader: AtomicBool,
    /// The latest WebSocket on which the device receives.
    pub(super) inbox: Mutex<Inbox>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Inbox {
    pub(super) connected_at: Option<Instant>,
    /// The sending half, while a WebSocket of the client library is open.
    pub(super) sender: Option<MessageSender>,
}

impl TestDevice {
    pub(crate) fn mailbox(&self) -> MailboxNumber {
        MailboxNumber(self.number)
    }

    pub(super) fn id(&self) -> String {
        self.shared.generator.device_id(self.number)
    }

    /// Returns the client number in the history, where 0 stands for the fault injector.
    pub(super) fn process(&self) -> u32 {
        self.number + 1
    }

    pub(super) fn record(&self, phase: Phase, operation: Operation) {
        self.shared.recorder.record(self.process(), phase, operation);
    }

    pub(super) fn inbox(&self) -> std::sync::MutexGuard<'_, Inbox> {
        self.inbox.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the time at which the device last opened a WebSocket to receive.
    pub(crate) fn connected_at(&self) -> Option<Instant> {
        self.inbox().connected_at
    }
}

/// A failed request.
#[derive(Debug, thiserror::Error)]
#[error("{label}")]
pub(crate) struct Failure {
    pub(super) kind: FailureKind,
    /// The relay's error code, or `None` if the relay did not respond.
    pub(super) code: Option<String>,
    /// A short text under which equal failures are counted.
    pub(super) label: String,
    retry_after: Option<Duration>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FailureKind {
    /// The request definitely had no effect, but a retry may succeed.
    Retryable,
    /// The request may or may not have taken effect.
    Indeterminate,
    /// The WebSocket that a sender shares with its recipient has closed, so the outcome is unknown.
    /// The recipient records the failure, unless it closed the WebSocket itself.
    Interrupted,
    /// The request was permanently rejected.
    Rejected,
}

impl From<WireError> for Failure {
    fn from(error: WireError) -> Self {
        let (kind, code) = match &error {
            WireError::UnexpectedResponse { status, body } => {
                let code = body["code"].as_str().unwrap_or_default();
                let kind = match (status, code) {
                    (429, _)
                    | (_, "mailbox_full" | "rate_limited")
                    | (_, "overloaded" | "not_ready" | "connection_limit") => {
                        FailureKind::Retryable
                    }
                    (500.., _) | (_, "unavailable") => FailureKind::Indeterminate,
                    _ => FailureKind::Rejected,
                };
                (kind, Some(code.to_owned()))
            }
            WireError::NotConnected(_) => (FailureKind::Retryable, None),
            _ => (FailureKind::Indeterminate, None),
        };
        let label = if kind == FailureKind::Rejected { error.to_string() } else { error.label() };
        Self { kind, code, label, retry_after: None }
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        let (kind, code) = match &error {
            // The library has adjusted its timestamp once, but the node's clock has jumped again.
            ClientError::Rejected(rejection) if rejection.code == "timestamp_skewed" => {
                (FailureKind::Retryable, Some(rejection.code.clone()))
            }
            ClientError::Rejected(rejection) => match rejection.is_retryable() {
                true => (FailureKind::Indeterminate, Some(rejection.code.clone())),
                false => (FailureKind::Rejected, Some(rejection.code.clone())),
            },
            _ => (FailureKind::Indeterminate, None),
        };
        Self { kind, code, label: describe(&error), retry_after: error.retry_after() }
    }
}

/// Describes an error of the client library and its root cause in one line.
pub(crate) fn describe(error: &ClientError) -> String {
    if let ClientError::Rejected(rejection) = error {
        return match rejection.code.as_str() {
            "" => format!("HTTP status {}", rejection.status),
            code => format!("{} ({code})", rejection.detail),
        };
    }
    let causes = std::iter::successors(std::error::Error::source(error), |cause| cause.source());
    causes.last().map_or_else(|| error.to_string(), |cause| format!("{error}: {cause}"))
}

/// The connection of one sending or receiving task to its current node. It connects on demand.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(super) device: Arc<TestDevice>,
    node_index: usize,
    /// The value of `node_index` before the first failover.
    home_index: usize,
    /// The number of failures since the last pause or success.
    pub(super) failures: usize,
    rest: Option<RestClient>,
    /// The WebSocket for sending. Clones of a connection share it.
    pub(super) socket: Arc<tokio::sync::Mutex<Option<Arc<SendSocket>>>>,
}

/// The client for HTTP requests to the current node.
pub(super) enum Http<'a> {
    Wire(&'a mut RestClient),
    Sdk(&'a Client),
}

impl Clone for Connection {
    fn clone(&self) -> Self {
        Self { socket: self.socket.clone(), ..Self::with_first_node(&self.device, self.home_index) }
    }
}

impl Connection {
    /// Creates a connection. The first node depends on the device, to spread the devices evenly.
    pub(crate) fn new(device: &Arc<TestDevice>) -> Self {
        Self::with_first_node(device, device.number as usize)
    }

    /// Creates a connection whose first node has the given index, modulo the number of nodes.
    pub(super) fn with_first_node(device: &Arc<TestDevice>, node_index: usize) -> Self {
        let (device, socket) = (device.clone(), Arc::default());
        Self { device, node_index, home_index: node_index, failures: 0, rest: None, socket }
    }

    /// Makes later REST requests for another device, and keeps the TCP connection. Both devices
    /// must have the same nodes.
    pub(super) fn act_as(&mut self, device: &Arc<TestDevice>) {
        self.device = device.clone();
        if let Some(rest) = &mut self.rest {
            rest.set_api_key(&device.api_key);
        }
    }

    /// Directs later REST requests to the first node again, if the connection has failed over.
    pub(super) fn return_home(&mut self) {
        if !(self.node_index - self.home_index).is_multiple_of(self.device.nodes.len()) {
            (self.node_index, self.rest) = (self.home_index, None);
        }
    }

    pub(super) fn node(&self) -> &Node {
        &self.device.nodes[self.node_index % self.device.nodes.len()]
    }

    pub(super) fn http(&mut self) -> Http<'_> {
        let TestDevice { nodes, api_key, .. } = &*self.device;
        match &nodes[self.node_index % nodes.len()] {
            Node::Wire(endpoint) => {
                Http::Wire(self.rest.get_or_insert_with(|| endpoint.rest_client(Some(api_key))))
            }
            Node::Sdk(client) => Http::Sdk(client),
        }
    }

    /// Requests the gateway's status, as the stock MOSA app does at the start of each session.
    pub(crate) async fn get_status(&mut self) -> Result<(), Failure> {
        let timeout = self.device.shared.options.request_timeout;
        match self.http() {
            Http::Wire(rest) => {
                drop(rest.get_raw("/api/v1/gateway/status", timeout).await?.success()?)
            }
            Http::Sdk(client) => drop(client.status().await?),
        }
        Ok(())
    }

    /// Disconnects, and directs later requests to the next node.
    pub(super) async fn switch_node(&mut self) {
        self.node_index += 1;
        self.rest = None;
        *self.socket.lock().await = None;
    }

    /// Moves to the next node after a failure. Like a load balancer, this skips failed nodes
    /// without a delay. It pauses after each round through all nodes.
    pub(super) async fn fail_over(&mut self, failure: &Failure) {
        let (shared, node_count) = (self.device.shared.clone(), self.device.nodes.len());
        shared.disconnects.fetch_add(failure.code.is_none().into(), Ordering::Relaxed);
        if node_count > 1 || failure.code.is_none() {
            self.switch_node().await;
        }
        self.failures += 1;
        if failure.kind == FailureKind::Rejected {
            self.device.record(Phase::Ok, Operation::Rejected { error: failure.label.clone() });
            sleep(MAX_BACKOFF).await;
        } else if self.failures >= node_count {
            self.failures = 0;
            let backoff = shared.options.backoff.mul_f64(rand::random_range(0.5..1.0));
            sleep(failure.retry_after.unwrap_or_default().min(MAX_BACKOFF).max(backoff)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn ttl_shrinks_only_toward_common_expiry_time() {
        let ttl = Duration::from_secs(10);
        let expiries = [Expiry::After(ttl), Expiry::At(Instant::now() + ttl)];
        sleep(Duration::from_millis(3_500)).await;
        assert_eq!(expiries.map(Expiry::ttl_seconds), [10, 7]);
        sleep(ttl).await;
        assert_eq!(expiries.map(Expiry::ttl_seconds), [10, 1]);
    }

    #[test]
    fn failure_is_definite_only_if_request_had_no_effect() {
        use FailureKind::{Indeterminate, Rejected, Retryable};
        for (status, code, kind) in [
            (429, "rate_limited", Retryable),
            (503, "not_ready", Retryable),
            (0, "mailbox_full", Retryable),
            (0, "unavailable", Indeterminate),
            (502, "", Indeterminate),
            (0, "internal", Rejected),
            (401, "token_invalid", Rejected),
        ] {
            let error = WireError::UnexpectedResponse { status, body: json!({"code": code}) };
            assert_eq!(Failure::from(error).kind, kind, "{status} {code}");
        }
        assert_eq!(Failure::from(WireError::Timeout).kind, Indeterminate);
        assert_eq!(Failure::from(ClientError::ConnectionLost).kind, Indeterminate);
    }
}
