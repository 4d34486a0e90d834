//! Automatic reconnection when a node shuts down (WebSocket close code 1012).

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use heliograph_websocket::{FastRng, codec::CloseCode};
use http::{Uri, uri::Scheme};
use serde_json::{Value, json};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout_at},
};

use crate::{
    AckMode, AuthMethod, Client, ClientEvent,
    stream::Stream,
    types::{ack_frame, auth_frame},
    websocket::{
        connection::{self, Connection, ConnectionOutcome, ResumeHint},
        shared::Shared,
    },
};

/// Initial delay between reconnection attempts, before jitter.
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// The task that runs a WebSocket session and reconnects when its node shuts down.
pub(crate) struct Reconnector {
    pub(crate) client: Client,
    pub(crate) ack_mode: AckMode,
    pub(crate) shared: Arc<Shared>,
    pub(crate) commands: mpsc::Receiver<Vec<u8>>,
    pub(crate) events: mpsc::Sender<ClientEvent>,
}

impl Drop for Reconnector {
    fn drop(&mut self) {
        // Drop the response channel of every message that is still being sent, so that each waiting
        // `send` call returns an error.
        *self.shared.pending.lock() = None;
    }
}

impl Reconnector {
    /// Runs the session, reconnecting as needed, until it closes permanently.
    pub(crate) async fn run(mut self, first: Connection) {
        let mut connection = first;
        let mut retry: Option<RetryState> = None;
        let code = loop {
            let auth_method = connection.auth_method;
            let outcome =
                connection::run(connection, &self.shared, &mut self.commands, &self.events).await;
            let ConnectionOutcome { code, hint, was_authenticated, closed_by_app } = outcome;
            if closed_by_app || self.events.is_closed() {
                break code;
            }
            if was_authenticated {
                if code != Some(CloseCode::Restart.code()) {
                    break code;
                }
                retry = Some(RetryState::new(hint, self.client.timeout));
            }
            let is_rejected = code == Some(CloseCode::KeyRevoked.code())
                || (auth_method == AuthMethod::ApiKey
                    && code == Some(CloseCode::Unauthenticated.code()));
            let Some(retry) = retry.as_mut().filter(|_| !is_rejected) else { break code };
            match self.reconnect(retry).await {
                Some(next) => connection = next,
                None => break code,
            }
        };
        *self.shared.pending.lock() = None;
        // Report that the session has closed. Ignore a failure, because the application may have
        // dropped the event stream.
        let _ = self.events.send(ClientEvent::Closed(code)).await;
    }

    /// Opens a new connection after a node has shut down. First tries the URL and single-use ticket
    /// that the node provided. Then tries the configured endpoint with the API key.
    async fn reconnect(&self, retry: &mut RetryState) -> Option<Connection> {
        // The ticket from the previous node can authenticate only one connection attempt, so remove
        // it from `retry` when using it.
        if let Some(hint) = retry.hint.take()
            && let Some(uri) = self.redirect_uri(&hint.url)
            && let Ok(Ok(dialed)) =
                timeout_at(retry.deadline, connection::dial(&self.client, &uri)).await
        {
            return Some(self.build_connection(
                dialed,
                AuthMethod::Ticket,
                json!({ "ticket": hint.ticket }),
            ));
        }
        // The API key is secret. Send it only to the endpoint that the application configured, and
        // never to a URL that a node provided.
        let uri = self.client.endpoint.join("/ws");
        let key = self.client.key.as_ref()?;
        loop {
            retry.backoff().await?;
            if let Ok(Ok(dialed)) =
                timeout_at(retry.deadline, connection::dial(&self.client, &uri)).await
            {
                return Some(self.build_connection(
                    dialed,
                    AuthMethod::ApiKey,
                    json!({ "token": key.expose() }),
                ));
            }
        }
    }

    /// Parses the URL of a resume hint. Returns `None` if it is invalid or would downgrade from
    /// TLS.
    fn redirect_uri(&self, url: &str) -> Option<Uri> {
        let http = url.strip_prefix("ws").map(|rest| format!("http{rest}"))?;
        let uri: Uri = http.parse().ok()?;
        uri.host()?;
        let is_tls = uri.scheme() == Some(&Scheme::HTTPS);
        let must_be_tls = self.client.endpoint.uri.scheme() == Some(&Scheme::HTTPS);
        (is_tls || !must_be_tls).then_some(uri)
    }

    /// Prepares the first frames of a connection that replaces a closed one. The connection first
    /// authenticates. It then resends the acknowledgments, and the messages that the gateway has
    /// not accepted yet.
    fn build_connection(
        &self,
        (stream, read_buf): (Stream, Bytes),
        auth_method: AuthMethod,
        mut auth: Value,
    ) -> Connection {
        let resume_state = self.shared.resume_state.lock();
        auth["received"] = Value::Array(resume_state.received_positions());
        let mut initial_frames = vec![auth_frame(auth, self.ack_mode)];
        let items = resume_state.acks_to_resend();
        drop(resume_state);
        if !items.is_empty() {
            initial_frames.push(ack_frame(&items).to_string().into_bytes());
        }
        if let Some(pending) = self.shared.pending.lock().as_ref() {
            let mut messages: Vec<_> = pending.values().collect();
            messages.sort_by_key(|message| message.seq);
            initial_frames.extend(messages.into_iter().map(|message| message.frame.clone()));
        }
        Connection { stream, read_buf, initial_frames, auth_method, auth_responder: None }
    }
}

/// The state of the attempts to reconnect a WebSocket. The attempts stop when the client's request
/// timeout has passed.
struct RetryState {
    hint: Option<ResumeHint>,
    deadline: Instant,
    backoff: Duration,
    entropy: FastRng,
}

impl RetryState {
    fn new(hint: Option<ResumeHint>, timeout: Duration) -> Self {
        let deadline = Instant::now() + timeout;
        Self { hint, deadline, backoff: Duration::ZERO, entropy: FastRng::from_os_rng() }
    }

    /// Waits before the next attempt to reconnect. The first attempt has no delay. Returns `None`
    /// if the wait would end after the deadline for reconnecting.
    async fn backoff(&mut self) -> Option<()> {
        if Instant::now() + self.backoff >= self.deadline {
            return None;
        }
        let percent = u32::try_from(self.entropy.next_in_range(50, 100)).unwrap_or(100);
        sleep(self.backoff * percent / 100).await;
        self.backoff = (self.backoff * 2).clamp(INITIAL_BACKOFF, MAX_BACKOFF);
        Some(())
    }
}
