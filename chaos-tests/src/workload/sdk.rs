//! Sends and receives with Heliograph's client library, as an application would.

use std::net::SocketAddr;

use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use heliograph_client::{
    AckItem, AckMode, ApiKey, Client, ClientConfig, ClientError, ClientEvent, OutgoingMessage,
    send_until_accepted,
};
use heliograph_cluster_api::model::{DeviceId, MessageId, Priority};
use serde_json::json;
use tokio::time::{Instant, timeout};

use super::{
    recipient::{ACK_DELAY, IDLE_TIMEOUT, REQUEST_TIMEOUT, Recipient},
    sender::{RETRY_TIMEOUT, Sender},
};
use crate::{
    history::{MessageNumber, Operation, Phase},
    wire::{DeliveredMessage, WireError},
};

fn new_client(node: SocketAddr, key: &str) -> Client {
    let config = ClientConfig { timeout: REQUEST_TIMEOUT, ..ClientConfig::default() };
    let client = Client::new(&format!("http://{node}"), &config);
    client.expect("a socket address forms a valid URL").with_key(ApiKey::from_text(key))
}

impl Sender {
    /// Sends a message with the client library, and retries until the relay accepts it. The first
    /// attempt goes to the node at `node_index`.
    ///
    /// Returns `None` if a node rejects the message because its clock differs from the client's. A
    /// retry would fail too, because the client library does not adjust its timestamps.
    pub(super) async fn send_with_sdk(
        &self,
        node_index: usize,
        message: MessageNumber,
        priority: u8,
    ) -> Option<Phase> {
        let order = (node_index..node_index + self.nodes.len())
            .map(|node_index| self.nodes[node_index % self.nodes.len()]);
        let clients: Vec<Client> =
            order.map(|node| new_client(node, &self.device.api_key)).collect();
        let content = BASE64
            .decode(self.generator.content(message))
            .expect("the generator returns valid Base64");
        let outgoing = OutgoingMessage {
            message_id: MessageId::new(&self.generator.message_id(message))
                .expect("generated ids are valid"),
            priority: Priority::try_from(priority).expect("generated priorities are valid"),
            ..OutgoingMessage::new(
                DeviceId::new(&self.recipient).expect("generated ids are valid"),
                content,
            )
        };
        match send_until_accepted(&clients, &outgoing, Instant::now() + RETRY_TIMEOUT).await {
            Ok(_) => Some(Phase::Ok),
            Err(ClientError::Rejected(rejection)) if rejection.code == "timestamp_skewed" => None,
            Err(error) => {
                if !error.is_retryable() {
                    self.progress.record_rejection(format!("client library send: {error}"));
                }
                // Report the outcome as unknown, because the relay may have accepted an earlier
                // attempt to send this message.
                Some(Phase::Unknown)
            }
        }
    }
}

impl Recipient {
    /// Receives messages with Heliograph's client library, and acknowledges each by its sequence
    /// number.
    pub(super) async fn receive_with_sdk(&self, node: SocketAddr) -> Result<(), WireError> {
        let read_id = self.start_read();
        let connection = new_client(node, &self.device.api_key).connect(AckMode::Explicit).await;
        let (sender, mut events) = connection.map_err(|error| self.record_sdk_error(&error))?;
        let mut unacknowledged: Vec<(AckItem, Option<MessageNumber>)> = Vec::new();
        let mut received = 0;
        while received < self.messages_per_node {
            let read_timeout = if unacknowledged.is_empty() { IDLE_TIMEOUT } else { ACK_DELAY };
            match timeout(read_timeout, events.next()).await {
                Ok(Some(ClientEvent::Message(message))) => {
                    let number = self.generator.parse_id(message.message_id.as_str());
                    unacknowledged.push((message.ack(), number));
                    self.record_delivery(read_id, &to_delivered_message(&message));
                    received += 1;
                }
                Ok(Some(ClientEvent::Skipped { priority, from, to, .. })) => {
                    let (mailbox, priority) = (self.mailbox, priority.level());
                    let skipped = Operation::Skipped { mailbox, read_id, priority, from, to };
                    self.recorder.record(self.process, Phase::Ok, skipped);
                }
                Ok(Some(ClientEvent::Resumed(method))) => self.progress.record_resume(method),
                Ok(Some(ClientEvent::Closed(code))) => return Err(WireError::Closed { code }),
                Ok(Some(_)) => {}
                Ok(None) => return Err(WireError::Closed { code: None }),
                Err(_) if unacknowledged.is_empty() => return Err(WireError::Timeout),
                Err(_) => self.acknowledge_with_sdk(&sender, &mut unacknowledged).await?,
            }
            if unacknowledged.len() >= self.ack_batch_size() {
                self.acknowledge_with_sdk(&sender, &mut unacknowledged).await?;
            }
        }
        Ok(())
    }

    async fn acknowledge_with_sdk(
        &self,
        sender: &heliograph_client::MessageSender,
        unacknowledged: &mut Vec<(AckItem, Option<MessageNumber>)>,
    ) -> Result<(), WireError> {
        let (items, numbers): (Vec<_>, Vec<_>) = std::mem::take(unacknowledged).into_iter().unzip();
        let messages = numbers.into_iter().flatten().collect();
        let operation = Operation::Acknowledge { mailbox: self.mailbox, messages };
        self.recorder.record(self.process, Phase::Invoke, operation);
        sender.acknowledge(&items).await.map_err(|error| self.record_sdk_error(&error))
    }

    fn record_sdk_error(&self, error: &ClientError) -> WireError {
        if !error.is_retryable() && !matches!(error, ClientError::Closed(_)) {
            self.progress.record_rejection(format!("client library read: {error}"));
        }
        WireError::Closed { code: None }
    }
}

/// Converts a client library message to the test client's type, so that both are verified in the
/// same way.
fn to_delivered_message(message: &heliograph_client::ReceivedMessage) -> DeliveredMessage {
    DeliveredMessage {
        message_id: message.message_id.as_str().to_owned(),
        sender_id: message.sender.as_str().to_owned(),
        content: BASE64.encode(&message.content),
        priority: json!(message.priority.level()),
        seq: message.seq,
    }
}
