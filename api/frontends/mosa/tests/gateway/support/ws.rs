//! WebSocket test clients: one built on the third-party tungstenite library, and a low-level one.

use std::{collections::VecDeque, net::SocketAddr};

use futures_util::{SinkExt as _, StreamExt as _};
use heliograph_cluster_api::ApiKey;
use heliograph_websocket::codec::{
    DecodeEvent, Decoder, EndpointRole, Flow, Opcode, write_masked_frame,
};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use tokio_tungstenite::{
    WebSocketStream, client_async,
    tungstenite::{Message, protocol::CloseFrame},
};

use super::{
    http::{raw, websocket_upgrade},
    with_timeout,
};

pub struct WsClient(pub WebSocketStream<TcpStream>);

/// A frame or end-of-stream event received on a WebSocket.
#[derive(Debug)]
pub enum WsEvent {
    Json(Value),
    Ping(Vec<u8>),
    Pong(Vec<u8>),
    Close(Option<u16>),
    Eof,
}

impl WsClient {
    pub async fn connect(address: SocketAddr) -> Self {
        with_timeout(async {
            let stream = TcpStream::connect(address).await.unwrap();
            let (ws, _) = client_async(format!("ws://{address}/ws"), stream).await.unwrap();
            Self(ws)
        })
        .await
    }

    /// Opens a WebSocket and authenticates with `key`.
    pub async fn open(address: SocketAddr, key: &ApiKey) -> Self {
        let mut ws = Self::connect(address).await;
        ws.send(&json!({"type": "auth", "token": key.expose()})).await;
        assert_eq!(ws.next_json().await["type"], "auth_success");
        ws
    }

    pub async fn send(&mut self, frame: &Value) {
        self.send_raw(Message::text(frame.to_string())).await;
    }

    pub async fn send_raw(&mut self, message: Message) {
        with_timeout(self.0.send(message)).await.unwrap();
    }

    /// Returns the next event, including Pings and Pongs.
    pub async fn next(&mut self) -> WsEvent {
        with_timeout(async {
            match self.0.next().await {
                Some(Ok(Message::Text(text))) => {
                    WsEvent::Json(serde_json::from_str(&text).unwrap())
                }
                Some(Ok(Message::Ping(payload))) => WsEvent::Ping(payload.to_vec()),
                Some(Ok(Message::Pong(payload))) => WsEvent::Pong(payload.to_vec()),
                Some(Ok(Message::Close(frame))) => {
                    WsEvent::Close(frame.map(|CloseFrame { code, .. }| code.into()))
                }
                Some(Ok(other)) => panic!("{other:?}"),
                Some(Err(_)) | None => WsEvent::Eof,
            }
        })
        .await
    }

    /// Returns the next JSON frame, skipping Pings and Pongs.
    pub async fn next_json(&mut self) -> Value {
        loop {
            match self.next().await {
                WsEvent::Json(value) => return value,
                WsEvent::Ping(_) | WsEvent::Pong(_) => {}
                other => panic!("expected a JSON frame, got {other:?}"),
            }
        }
    }

    /// Waits for the server's close frame and returns its code.
    pub async fn wait_for_close(&mut self) -> u16 {
        loop {
            match self.next().await {
                WsEvent::Close(code) => return code.expect("the close frame should have a code"),
                WsEvent::Eof => panic!("the connection ended without a close frame"),
                _ => {}
            }
        }
    }
}

/// A WebSocket client built on Heliograph's codec that never replies to Pings automatically.
pub struct RawWsClient {
    stream: TcpStream,
    decoder: Decoder,
    events: VecDeque<WsEvent>,
}

impl RawWsClient {
    /// Opens a WebSocket and authenticates with `key`.
    pub async fn open(address: SocketAddr, key: &ApiKey) -> Self {
        let mut stream = raw::send(address, websocket_upgrade().to_bytes()).await;
        raw::read_response(&mut stream).await.unwrap().expect_status(101);
        let decoder = Decoder::new(EndpointRole::Client, 1024 * 1024);
        let mut client = Self { stream, decoder, events: VecDeque::new() };
        let auth = json!({"type": "auth", "token": key.expose()}).to_string();
        client.send(Opcode::Text, auth.as_bytes()).await;
        assert!(
            matches!(client.next().await, WsEvent::Json(auth) if auth["type"] == "auth_success")
        );
        client
    }

    pub async fn send(&mut self, opcode: Opcode, payload: &[u8]) {
        assert!(self.try_send(opcode, payload).await);
    }

    /// Sends the first fragment of a message, without the FIN bit.
    pub async fn send_first_fragment(&mut self, opcode: Opcode, payload: &[u8]) {
        let mut bytes = Vec::new();
        write_masked_frame(&mut bytes, opcode, payload, [1, 2, 3, 4]);
        bytes[0] &= 0x7f;
        // Ignore a write error, because the server may already have closed the connection.
        let _ = with_timeout(self.stream.write_all(&bytes)).await;
    }

    /// Sends a frame and returns `true` if the write succeeded.
    pub async fn try_send(&mut self, opcode: Opcode, payload: &[u8]) -> bool {
        let mut bytes = Vec::new();
        write_masked_frame(&mut bytes, opcode, payload, [1, 2, 3, 4]);
        with_timeout(self.stream.write_all(&bytes)).await.is_ok()
    }

    pub async fn next(&mut self) -> WsEvent {
        while self.events.is_empty() {
            let mut chunk = [0; 4096];
            let bytes = with_timeout(self.stream.read(&mut chunk)).await.unwrap();
            if bytes == 0 {
                return WsEvent::Eof;
            }
            let events = &mut self.events;
            self.decoder
                .feed(&mut chunk[..bytes], |event| {
                    events.push_back(match event {
                        DecodeEvent::Text(text) => {
                            WsEvent::Json(serde_json::from_str(text).unwrap())
                        }
                        DecodeEvent::Ping(payload) => WsEvent::Ping(payload.to_vec()),
                        DecodeEvent::Pong(payload) => WsEvent::Pong(payload.to_vec()),
                        DecodeEvent::Close(code) => WsEvent::Close(code),
                        DecodeEvent::Binary(_) => {
                            panic!("the server should not send binary frames to a JSON client")
                        }
                    });
                    Flow::Continue
                })
                .unwrap();
        }
        self.events.pop_front().unwrap()
    }
}
