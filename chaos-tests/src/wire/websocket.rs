//! WebSocket: authenticated, with explicit acknowledgement or, as a stock client, by Pong alone.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use futures_util::{
    SinkExt as _, StreamExt as _,
    stream::{SplitSink, SplitStream},
};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::timeout;
use tokio_tungstenite::{
    WebSocketStream, client_async_with_config,
    tungstenite::{Message, Utf8Bytes, protocol::WebSocketConfig},
};

use super::{TlsMode, WireError, tls::BoxedStream};

/// Read buffer of a socket. The library's default of 128 KiB a socket would be what a measurement
/// with 10,000 of them shows; a frame of the workload has less than 4 KiB.
pub(super) const READ_BUFFER_BYTES: usize = 4 * 1024;
/// What [`WsClient::feed_text`] may hold back; the library takes the memory only when it is needed.
const WRITE_BUFFER_BYTES: usize = 32 * 1024;

/// How a device acknowledges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AckMode {
    /// It says nothing of it; its stack answers Pings.
    Pong,
    /// By `ack` frames.
    Explicit,
}

/// Where to connect.
#[derive(Clone, Debug)]
pub struct DialOptions {
    /// The node.
    pub node: SocketAddr,
    /// The source address, `None` for the system's choice: more than 28,000 connections to one
    /// port need several.
    pub source: Option<IpAddr>,
    /// Whether the node speaks TLS there.
    pub tls: TlsMode,
    /// For connecting and authenticating together.
    pub timeout: Duration,
}

impl DialOptions {
    /// Without TLS, from the system's choice of source address.
    pub fn new(node: SocketAddr, timeout: Duration) -> Self {
        Self { node, source: None, tls: TlsMode::Plain, timeout }
    }
}

/// A message as it comes out of a mailbox, over REST or WebSocket.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct DeliveredMessage {
    /// The sender's id for it.
    pub message_id: String,
    /// Who sent it.
    pub sender_id: String,
    /// Base64.
    pub content: String,
    /// A word or a number.
    pub priority: Value,
    /// Its number in its mailbox and priority.
    pub seq: u64,
}

impl DeliveredMessage {
    /// The priority as 0 to 3, `None` when it is none.
    pub fn priority_level(&self) -> Option<u8> {
        parse_priority(&self.priority)
    }
}

/// A priority as 0 to 3, from its word or number.
fn parse_priority(priority: &Value) -> Option<u8> {
    match priority {
        Value::String(text) => ["low", "normal", "high", "urgent"]
            .iter()
            .position(|name| name == text)?
            .try_into()
            .ok(),
        other => u8::try_from(other.as_u64()?).ok().filter(|level| *level < 4),
    }
}

/// What the server says.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ServerFrame {
    /// A message for this device.
    Message(DeliveredMessage),
    /// A message of this device was accepted.
    Accepted {
        /// Its id.
        message_id: String,
    },
    /// Numbers that will never come.
    Skipped {
        /// 0 to 3.
        priority: u8,
        /// First number.
        from: u64,
        /// Last number.
        to: u64,
    },
    /// Anything else, errors too.
    Other(Value),
}

impl ServerFrame {
    fn parse(text: &str) -> Result<Self, WireError> {
        let value: Value = serde_json::from_str(text).map_err(WireError::InvalidJson)?;
        let unexpected = |body| WireError::UnexpectedResponse { status: 0, body };
        match value["type"].as_str() {
            Some("message") => {
                let message = serde_json::from_value(value).map_err(WireError::InvalidJson)?;
                Ok(Self::Message(message))
            }
            Some("accepted") => match value["message_id"].as_str() {
                Some(message_id) => Ok(Self::Accepted { message_id: message_id.to_owned() }),
                None => Err(unexpected(value)),
            },
            Some("skipped") => {
                let range = (value["from"].as_u64(), value["to"].as_u64());
                match (parse_priority(&value["priority"]), range) {
                    (Some(priority), (Some(from), Some(to))) => {
                        Ok(Self::Skipped { priority, from, to })
                    }
                    _ => Err(unexpected(value)),
                }
            }
            _ => Ok(Self::Other(value)),
        }
    }
}

/// An authenticated WebSocket.
#[derive(Debug)]
pub struct WsClient {
    stream: WebSocketStream<BoxedStream>,
}

impl WsClient {
    /// Connects and authenticates.
    ///
    /// # Errors
    /// When that does not succeed before the deadline; a refused key is
    /// [`WireError::UnexpectedResponse`] with the `auth_error`.
    pub async fn connect(
        dial: DialOptions,
        api_key: &str,
        mode: AckMode,
    ) -> Result<Self, WireError> {
        let connect_timeout = dial.timeout;
        let connect = async {
            let mut socket = Self::connect_unauthenticated(dial).await?;
            let mut auth = json!({"type": "auth", "token": api_key});
            if mode == AckMode::Explicit {
                auth["ack"] = json!("explicit");
            }
            socket.send(&auth).await?;
            match socket.next().await? {
                ServerFrame::Other(response) if response["type"] == "auth_success" => Ok(socket),
                ServerFrame::Other(body) => Err(WireError::UnexpectedResponse { status: 0, body }),
                frame => {
                    let body = json!(format!("{frame:?}"));
                    Err(WireError::UnexpectedResponse { status: 0, body })
                }
            }
        };
        timeout(connect_timeout, connect).await.map_err(|_| WireError::Timeout)?
    }

    /// Connects without authenticating. The caller has the deadline.
    ///
    /// # Errors
    /// When there is no connection or the upgrade is refused.
    pub async fn connect_unauthenticated(dial: DialOptions) -> Result<Self, WireError> {
        let transport = dial.tls.connect(dial.node, dial.source).await;
        let transport = transport.map_err(WireError::NotConnected)?;
        let config = WebSocketConfig::default()
            .read_buffer_size(READ_BUFFER_BYTES)
            .write_buffer_size(WRITE_BUFFER_BYTES);
        // The connection is made: what the address says of TLS does not matter any more.
        let uri = format!("ws://{}/ws", dial.node);
        let (stream, _) = client_async_with_config(uri, transport, Some(config)).await?;
        Ok(Self { stream })
    }

    /// Sends a JSON frame.
    ///
    /// # Errors
    /// When the connection is gone.
    pub async fn send(&mut self, frame: &Value) -> Result<(), WireError> {
        Ok(self.stream.send(Message::text(frame.to_string())).await?)
    }

    /// Sends a text that may be anything.
    ///
    /// # Errors
    /// When the connection is gone.
    pub async fn send_text(&mut self, text: String) -> Result<(), WireError> {
        Ok(self.stream.send(Message::text(text)).await?)
    }

    /// Takes a text that may be anything, to be written by [`Self::flush`] at the latest.
    ///
    /// # Errors
    /// When the connection is gone.
    pub async fn feed_text(&mut self, text: String) -> Result<(), WireError> {
        Ok(self.stream.feed(Message::text(text)).await?)
    }

    /// Writes what was taken and not yet written.
    ///
    /// # Errors
    /// When the connection is gone.
    pub async fn flush(&mut self) -> Result<(), WireError> {
        Ok(self.stream.flush().await?)
    }

    /// The next JSON frame; Pings are answered meanwhile. Safe to drop.
    ///
    /// # Errors
    /// When the connection is gone or closed, or the frame is not as agreed.
    pub async fn next(&mut self) -> Result<ServerFrame, WireError> {
        ServerFrame::parse(&self.next_text().await?)
    }

    /// The next text frame as it is. Safe to drop.
    ///
    /// # Errors
    /// When the connection is gone or closed.
    pub async fn next_text(&mut self) -> Result<Utf8Bytes, WireError> {
        next_text(&mut self.stream).await
    }

    /// Takes both directions apart. A Ping is then answered when the reader reads.
    pub fn split(self) -> (WsWriter, WsReader) {
        let (sink, stream) = self.stream.split();
        (WsWriter { sink }, WsReader { stream })
    }
}

/// The sending half.
#[derive(Debug)]
pub struct WsWriter {
    sink: SplitSink<WebSocketStream<BoxedStream>, Message>,
}

impl WsWriter {
    /// As [`WsClient::feed_text`].
    ///
    /// # Errors
    /// When the connection is gone.
    pub async fn feed_text(&mut self, text: String) -> Result<(), WireError> {
        Ok(self.sink.feed(Message::text(text)).await?)
    }

    /// As [`WsClient::flush`].
    ///
    /// # Errors
    /// When the connection is gone.
    pub async fn flush(&mut self) -> Result<(), WireError> {
        Ok(self.sink.flush().await?)
    }
}

/// The receiving half.
#[derive(Debug)]
pub struct WsReader {
    stream: SplitStream<WebSocketStream<BoxedStream>>,
}

impl WsReader {
    /// As [`WsClient::next_text`].
    ///
    /// # Errors
    /// As [`WsClient::next_text`].
    pub async fn next_text(&mut self) -> Result<Utf8Bytes, WireError> {
        next_text(&mut self.stream).await
    }
}

async fn next_text<S>(stream: &mut S) -> Result<Utf8Bytes, WireError>
where
    S: futures_util::Stream<Item = Result<Message, tokio_tungstenite::tungstenite::Error>> + Unpin,
{
    loop {
        match stream.next().await {
            Some(Ok(Message::Text(text))) => return Ok(text),
            Some(Ok(Message::Close(frame))) => {
                return Err(WireError::Closed { code: frame.map(|frame| frame.code.into()) });
            }
            Some(Ok(_)) => {}
            Some(Err(error)) => return Err(error.into()),
            None => return Err(WireError::Closed { code: None }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_frames_are_parsed() {
        let text = r#"{"type":"message","message_id":"m","sender_id":"a","recipient_id":"b",
            "content":"AA==","priority":"urgent","timestamp":1,"seq":9}"#;
        let Ok(ServerFrame::Message(message)) = ServerFrame::parse(text) else {
            panic!("a message")
        };
        assert_eq!((message.seq, message.priority_level()), (9, Some(3)));
        let skipped = r#"{"type":"skipped","priority":2,"from":3,"to":4,"reason":"expired"}"#;
        let Ok(ServerFrame::Skipped { priority: 2, from: 3, to: 4 }) = ServerFrame::parse(skipped)
        else {
            panic!("a range");
        };
        let Ok(ServerFrame::Accepted { message_id }) =
            ServerFrame::parse(r#"{"type":"accepted","message_id":"x"}"#)
        else {
            panic!("accepted");
        };
        assert_eq!(message_id, "x");
    }

    #[test]
    fn malformed_frames_are_rejected() {
        for text in [
            "",
            "{",
            r#"{"type":"message","message_id":"m"}"#,
            r#"{"type":"accepted"}"#,
            r#"{"type":"skipped","priority":9,"from":1,"to":2}"#,
        ] {
            assert!(ServerFrame::parse(text).is_err(), "{text}");
        }
        assert!(matches!(ServerFrame::parse(r#"{"type":"error"}"#), Ok(ServerFrame::Other(_))));
    }

    #[test]
    fn priority_parses_from_name_or_number() {
        assert_eq!(parse_priority(&json!("low")), Some(0));
        assert_eq!(parse_priority(&json!(3)), Some(3));
        for invalid in [json!("loud"), json!(4), json!(-1), json!(null)] {
            assert_eq!(parse_priority(&invalid), None);
        }
    }
}
