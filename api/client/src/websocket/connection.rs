//! A single WebSocket connection: the handshake and independent read and write loops.

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use heliograph_cluster_api::model::{DeviceId, Priority};
use heliograph_websocket::{
    accept_key,
    codec::{self, Decoder, EndpointRole, Flow, Opcode, write_masked_frame},
};
use http::{Request, StatusCode, Uri, header};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf, split},
    sync::{Notify, mpsc, oneshot},
    time::timeout,
};
use tokio_util::sync::CancellationToken;

use crate::{
    ApiError, AuthMethod, Client, ClientError, ClientEvent, ReceivedMessage, SendReceipt,
    rest::request_error, types::priority, websocket::shared::Shared,
};

/// The WebSocket subprotocol name of MOSA.
const SUBPROTOCOL: &str = "mosa.v1.json";
/// Maximum size of a received frame or body. A 1 MiB message encodes to 1.34 MiB, and a response
/// holds up to 2 MiB of messages.
const MAX_FRAME_BYTES: usize = 4 * 1024 * 1024;
/// Timeout for sending the Close frame, which is best effort.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Size of the socket read buffer, in bytes.
const READ_BUFFER_BYTES: usize = 64 * 1024;

/// The byte stream of a WebSocket connection.
pub(crate) type Stream = TokioIo<hyper::upgrade::Upgraded>;

/// Channel that reports the authentication result to the caller of `connect`.
pub(crate) type AuthResponder = oneshot::Sender<Result<(), ClientError>>;

/// A connection to the server that has been upgraded from HTTP to WebSocket.
pub(crate) struct Connection {
    pub(crate) stream: Stream,
    /// The WebSocket frames to send first on this connection, such as the authentication frame.
    pub(crate) initial_frames: Vec<Vec<u8>>,
    /// How this connection authenticates: with the API key, or with a single-use credential that a
    /// node gave to the client before shutting down.
    pub(crate) auth_method: AuthMethod,
    /// The channel that reports the authentication result to the caller of `connect`. `None` if
    /// this connection was opened by an automatic reconnect.
    pub(crate) auth_responder: Option<AuthResponder>,
}

/// The information that a node sends before it shuts down, so that the client can continue its
/// session elsewhere: the URL of another node, and a single-use credential (ticket) for that node.
#[derive(Debug, Deserialize)]
pub(crate) struct ResumeHint {
    pub(crate) url: String,
    pub(crate) ticket: String,
}

/// Describes how a WebSocket connection ended, so that the client can decide whether to reconnect.
pub(crate) struct ConnectionOutcome {
    pub(crate) code: Option<u16>,
    pub(crate) hint: Option<ResumeHint>,
    /// Whether the server accepted the client's credentials before the WebSocket closed.
    pub(crate) was_authenticated: bool,
    /// Whether the application closed the WebSocket by dropping its last `MessageSender`.
    pub(crate) closed_by_app: bool,
}

/// Connects to `uri` and upgrades the HTTP connection to a WebSocket.
pub(crate) async fn dial(client: &Client, uri: &Uri) -> Result<Stream, ClientError> {
    let key = STANDARD.encode(rand::random::<[u8; 16]>());
    let request = Request::get(uri)
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "websocket")
        .header(header::SEC_WEBSOCKET_VERSION, "13")
        .header(header::SEC_WEBSOCKET_KEY, &key)
        .header(header::SEC_WEBSOCKET_PROTOCOL, SUBPROTOCOL)
        .body(Full::<Bytes>::default())
        .map_err(|_| ClientError::InvalidResponse)?;
    let response = client.upgrade_http.request(request).await.map_err(request_error)?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        let (head, body) = response.into_parts();
        let body = Limited::new(body, MAX_FRAME_BYTES).collect().await;
        let body = body.map_err(|_| ClientError::ConnectionLost)?.to_bytes();
        return Err(ClientError::Rejected(ApiError::from_response(
            head.status,
            &head.headers,
            &body,
        )));
    }
    let accept = response.headers().get(header::SEC_WEBSOCKET_ACCEPT);
    if accept.is_none_or(|accept| accept != accept_key(key.as_bytes()).as_str()) {
        return Err(ClientError::InvalidResponse);
    }
    hyper::upgrade::on(response).await.map(TokioIo::new).map_err(|_| ClientError::ConnectionLost)
}

#[derive(Default)]
struct PingState {
    /// The payload of the newest WebSocket Ping that has not been answered yet. One Pong for this
    /// Ping also answers all earlier Pings.
    latest: Mutex<Option<Vec<u8>>>,
    received: Notify,
    /// Canceled when the WebSocket's read loop stops. The write loop then sends a Close frame.
    reader_done: CancellationToken,
}

/// Reads and writes the frames of one WebSocket connection until the connection closes.
pub(crate) async fn run(
    connection: Connection,
    shared: &Shared,
    commands: &mut mpsc::Receiver<Vec<u8>>,
    events: &mpsc::Sender<ClientEvent>,
) -> ConnectionOutcome {
    let (reader, writer) = split(connection.stream);
    let pings = PingState::default();
    let mut reader = Reader {
        reader,
        decoder: Decoder::new(EndpointRole::Client, MAX_FRAME_BYTES),
        shared,
        pings: &pings,
        events,
        auth: AuthState {
            auth_responder: connection.auth_responder,
            is_authenticated: false,
            hint: None,
        },
    };
    let (code, closed_by_app) =
        tokio::join!(reader.run(), write_loop(writer, connection.initial_frames, commands, &pings));
    let AuthState { hint, is_authenticated: was_authenticated, .. } = reader.auth;
    ConnectionOutcome { code, hint, was_authenticated, closed_by_app }
}

/// Writes frames and Pongs until the connection closes. Returns `true` if the application dropped
/// its last sender.
async fn write_loop(
    mut writer: WriteHalf<Stream>,
    initial_frames: Vec<Vec<u8>>,
    commands: &mut mpsc::Receiver<Vec<u8>>,
    pings: &PingState,
) -> bool {
    let mut out = Vec::new();
    for frame in initial_frames {
        let mask = rand::random();
        write_masked_frame(&mut out, Opcode::Text, &frame, mask);
    }
    let closed_by_app = loop {
        if writer.write_all(&out).await.is_err() || writer.flush().await.is_err() {
            // The write failed, so the connection is closed. Return without an error, because the
            // read loop reports the reason.
            return false;
        }
        out.clear();
        let mask = rand::random();
        tokio::select! {
            // Send a pending Pong before any queued message, because the gateway closes the
            // connection if a Pong is late.
            biased;
            () = pings.reader_done.cancelled() => break false,
            () = pings.received.notified() => {
                let ping = pings.latest.lock().take();
                if let Some(payload) = ping {
                    write_masked_frame(&mut out, Opcode::Pong, &payload, mask);
                }
            }
            command = commands.recv() => match command {
                Some(frame) => write_masked_frame(&mut out, Opcode::Text, &frame, mask),
                None => break true,
            },
        }
    };
    let mask = rand::random();
    codec::write_close(&mut out, 1000, "", Some(mask));
    // Send the Close frame and shut down the socket. Ignore errors, because the connection is
    // closing anyway.
    let _ = timeout(CLOSE_TIMEOUT, writer.write_all(&out)).await;
    let _ = timeout(CLOSE_TIMEOUT, writer.shutdown()).await;
    closed_by_app
}

struct Reader<'a> {
    reader: ReadHalf<Stream>,
    decoder: Decoder,
    shared: &'a Shared,
    pings: &'a PingState,
    events: &'a mpsc::Sender<ClientEvent>,
    auth: AuthState,
}

/// Tracks whether a WebSocket connection has authenticated. Also holds the URL and credential for
/// reconnecting to another node, if the server has sent them.
struct AuthState {
    auth_responder: Option<AuthResponder>,
    is_authenticated: bool,
    hint: Option<ResumeHint>,
}

#[derive(Deserialize)]
struct SkippedFrame {
    #[serde(deserialize_with = "priority")]
    priority: Priority,
    from: u64,
    to: u64,
    reason: String,
}

impl Reader<'_> {
    /// Reads frames until the connection closes, and returns the gateway's close code.
    async fn run(&mut self) -> Option<u16> {
        let (mut buffer, mut bytes) = (vec![0; READ_BUFFER_BYTES], 0);
        let code = loop {
            let (events, closed) = self.decode(&mut buffer[..bytes]);
            for event in events {
                // Sending the event fails if the application has dropped the event stream. Keep
                // reading anyway, so that messages being sent still get their responses.
                let _ = self.events.send(event).await;
            }
            if let Some(code) = closed {
                break code;
            }
            match self.reader.read(&mut buffer).await {
                Ok(0) | Err(_) => break None,
                Ok(read) => bytes = read,
            }
        };
        self.pings.reader_done.cancel();
        self.auth.auth_responder = None;
        code
    }

    /// Decodes the WebSocket frames in `input` into client events. The second return value is
    /// `Some` if the connection must close. It then contains the server's close code, if the server
    /// sent one.
    fn decode(&mut self, input: &mut [u8]) -> (Vec<ClientEvent>, Option<Option<u16>>) {
        let Self { decoder, shared, pings, auth, .. } = self;
        let mut events = Vec::new();
        let mut closed = None;
        let result = decoder.feed(input, |event| {
            match event {
                codec::DecodeEvent::Text(text) => {
                    events.extend(handle_frame(text, shared, auth));
                }
                codec::DecodeEvent::Ping(payload) => {
                    *pings.latest.lock() = Some(payload.to_vec());
                    pings.received.notify_one();
                }
                codec::DecodeEvent::Close(code) => closed = Some(code),
                codec::DecodeEvent::Pong(_) | codec::DecodeEvent::Binary(_) => {}
            }
            Flow::Continue
        });
        if result.is_err() {
            closed = Some(None);
        }
        (events, closed)
    }
}

fn handle_frame(text: &str, shared: &Shared, auth: &mut AuthState) -> Option<ClientEvent> {
    let frame: Value = serde_json::from_str(text).ok()?;
    let complete = |result: Result<SendReceipt, ClientError>| {
        let id = frame["message_id"].as_str().unwrap_or_default();
        let pending = shared.pending.lock().as_mut().and_then(|pending| pending.remove(id));
        match pending {
            // Pass the result to the caller of `send`. Ignore a failure, because that caller may
            // have timed out and stopped waiting.
            Some(pending) => pending.responder.send(result).map_or((), drop),
            None => return Some(result),
        }
        None
    };
    match frame["type"].as_str()? {
        "message" | "file" | "receipt" => {
            let message = ReceivedMessage::deserialize(&frame).ok()?;
            shared.resume_state.lock().insert(&message).then_some(ClientEvent::Message(message))
        }
        "accepted" => {
            complete(SendReceipt::deserialize(&frame).map_err(|_| ClientError::InvalidResponse));
            None
        }
        "error" => {
            match complete(Err(ClientError::Rejected(ApiError::parse(0, text.as_bytes(), None)))) {
                Some(Err(ClientError::Rejected(rejection))) => {
                    Some(ClientEvent::Rejected(rejection))
                }
                _ => None,
            }
        }
        "auth_success" => {
            let auth_method =
                if frame["resumed"] == true { AuthMethod::Ticket } else { AuthMethod::ApiKey };
            auth.is_authenticated = true;
            match auth.auth_responder.take() {
                // Report success to the caller of `connect`. Ignore a failure, because that caller
                // may have timed out and stopped waiting.
                Some(responder) => responder.send(Ok(())).map_or(None, |()| None),
                None => Some(ClientEvent::Resumed(auth_method)),
            }
        }
        "auth_error" => {
            let rejection = ApiError::parse(0, text.as_bytes(), None);
            auth.auth_responder
                .take()
                .map(|responder| responder.send(Err(ClientError::Rejected(rejection))));
            None
        }
        "resume" => {
            auth.hint = ResumeHint::deserialize(&frame).ok();
            None
        }
        "skipped" => {
            let SkippedFrame { priority, from, to, reason } =
                SkippedFrame::deserialize(&frame).ok()?;
            Some(ClientEvent::Skipped { priority, from, to, reason })
        }
        "unavailable" => {
            DeviceId::new(frame["recipient_id"].as_str()?).ok().map(ClientEvent::Unavailable)
        }
        "audio_stream" | "video_signal" => Some(ClientEvent::Ephemeral(frame)),
        // Ignore WebSocket frames of an unknown type, so that this client keeps working with newer
        // servers.
        _ => None,
    }
}
