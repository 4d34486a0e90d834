//! A WebSocket to a gateway, as an application sees it: what it sends and what comes.

mod connection;
pub(crate) mod event;
mod reconnect;
mod resume_state;
mod shared;

use std::{
    collections::HashMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use heliograph_cluster_api::{AckItem, model::DeviceId};
use serde_json::{Map, Value, json};
use tokio::{
    sync::{mpsc, oneshot},
    time::timeout,
};

use crate::{
    AckMode, AuthMethod, Client, ClientError, ClientEvent, OutgoingMessage, SendReceipt,
    types::{ack_frame, auth_frame},
    websocket::{
        connection::Connection,
        reconnect::Reconnector,
        shared::{PendingSend, Shared},
    },
};

/// Frames waiting for the socket; then senders wait.
const SEND_QUEUE_CAPACITY: usize = 256;
/// Events waiting for the application; then the socket is not read on.
const EVENT_QUEUE_CAPACITY: usize = 1_024;

/// What kind of live frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EphemeralKind {
    /// `audio_stream`.
    Audio,
    /// `video_signal`.
    Video,
}

/// Sends over a WebSocket. The connection ends when the last clone is dropped. When its node goes
/// away it goes on at another one: letters on their way are sent again, which changes nothing for
/// those that had arrived.
#[derive(Clone)]
pub struct MessageSender {
    commands: mpsc::Sender<Vec<u8>>,
    shared: Arc<Shared>,
    timeout: Duration,
}

impl std::fmt::Debug for MessageSender {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Sender")
    }
}

impl MessageSender {
    /// Sends a letter; answers once it is accepted. Several may be on their way at once. Events
    /// must be read meanwhile.
    ///
    /// # Errors
    /// As [`Client::send`].
    pub async fn send(&self, message: &OutgoingMessage) -> Result<SendReceipt, ClientError> {
        let (responder, response) = oneshot::channel();
        let id = message.message_id.as_str().to_owned();
        let mut frame = message.to_json();
        frame["type"] = Value::from("message");
        let frame = frame.to_string().into_bytes();
        let seq = self.shared.next_seq.fetch_add(1, Ordering::Relaxed);
        let pending = PendingSend { seq, frame: frame.clone(), responder };
        self.shared
            .pending
            .lock()
            .as_mut()
            .ok_or(ClientError::ConnectionLost)?
            .insert(id.clone(), pending);
        let work = async {
            self.commands.send(frame).await.map_err(|_| ClientError::ConnectionLost)?;
            response.await.unwrap_or(Err(ClientError::ConnectionLost))
        };
        let result = timeout(self.timeout, work).await.unwrap_or(Err(ClientError::Timeout));
        if matches!(result, Err(ClientError::Timeout))
            && let Some(pending) = self.shared.pending.lock().as_mut()
        {
            pending.remove(&id);
        }
        result
    }

    /// Sends a live frame with these fields; nobody says whether it arrives.
    ///
    /// # Errors
    /// [`ClientError::ConnectionLost`] when the connection has ended.
    pub async fn send_ephemeral(
        &self,
        kind: EphemeralKind,
        recipient: &DeviceId,
        mut fields: Map<String, Value>,
    ) -> Result<(), ClientError> {
        let kind = match kind {
            EphemeralKind::Audio => "audio_stream",
            EphemeralKind::Video => "video_signal",
        };
        fields.insert("type".to_owned(), Value::from(kind));
        fields.insert("recipient_id".to_owned(), Value::from(recipient.as_str()));
        self.write(&Value::Object(fields)).await
    }

    /// Acknowledges messages; from then on Pongs count for nothing.
    ///
    /// # Errors
    /// [`ClientError::ConnectionLost`] when the connection has ended.
    pub async fn acknowledge(&self, items: &[AckItem]) -> Result<(), ClientError> {
        self.shared.resume_state.lock().mark_acknowledged(items);
        self.write(&ack_frame(items)).await
    }

    async fn write(&self, frame: &Value) -> Result<(), ClientError> {
        let frame = frame.to_string().into_bytes();
        self.commands.send(frame).await.map_err(|_| ClientError::ConnectionLost)
    }
}

/// What comes over a WebSocket, in order.
#[derive(Debug)]
pub struct EventStream(mpsc::Receiver<ClientEvent>);

impl EventStream {
    /// The next event; `None` after [`ClientEvent::Closed`].
    pub async fn next(&mut self) -> Option<ClientEvent> {
        self.0.recv().await
    }
}

impl Client {
    /// Opens a WebSocket: a handle to send with, and the stream of what comes. With
    /// [`AckMode::Pong`] a message is acknowledged once it was read from the socket; with
    /// [`AckMode::Explicit`] only [`MessageSender::acknowledge`] does.
    ///
    /// # Errors
    /// As all calls; [`ClientError::Closed`] when the gateway refuses the connection.
    pub async fn connect(
        &self,
        ack_mode: AckMode,
    ) -> Result<(MessageSender, EventStream), ClientError> {
        timeout(self.timeout, connect(self, ack_mode)).await.unwrap_or(Err(ClientError::Timeout))
    }
}

/// Dials, upgrades, authenticates.
async fn connect(
    client: &Client,
    ack_mode: AckMode,
) -> Result<(MessageSender, EventStream), ClientError> {
    let key = client.key.as_ref().ok_or(ClientError::MissingApiKey)?;
    let auth = auth_frame(json!({ "token": key.expose() }), ack_mode);
    let (stream, read_buf) = connection::dial(client, &client.endpoint.join("/ws")).await?;
    let shared = Arc::new(Shared::default());
    *shared.pending.lock() = Some(HashMap::new());
    let (commands, commands_rx) = mpsc::channel(SEND_QUEUE_CAPACITY);
    let (events, mut events_rx) = mpsc::channel(EVENT_QUEUE_CAPACITY);
    let (auth_tx, auth_rx) = oneshot::channel();
    let reconnector = Reconnector {
        client: client.clone(),
        ack_mode,
        shared: Arc::clone(&shared),
        commands: commands_rx,
        events,
    };
    let connection = Connection {
        stream,
        read_buf,
        initial_frames: vec![auth],
        auth_method: AuthMethod::ApiKey,
        auth_responder: Some(auth_tx),
    };
    tokio::spawn(reconnector.run(connection));
    match auth_rx.await {
        Ok(Ok(())) => Ok((
            MessageSender { commands, shared, timeout: client.timeout },
            EventStream(events_rx),
        )),
        Ok(Err(error)) => Err(error),
        Err(_) => match events_rx.recv().await {
            Some(ClientEvent::Closed(Some(code))) => Err(ClientError::Closed(code)),
            _ => Err(ClientError::ConnectionLost),
        },
    }
}
