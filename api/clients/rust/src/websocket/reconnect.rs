//! Automatic reconnection when a node shuts down (WebSocket close code 1012). A client with
//! several nodes also reconnects when it loses or abandons its node.

use std::{sync::Arc, time::Duration};

use backon::{BackoffBuilder as _, ExponentialBackoff, ExponentialBuilder};
use heliograph_mosa_wire::frames::{ClientFrame, Credential, Resume};
use heliograph_websocket::codec::CloseCode;
use http::{Uri, uri::Scheme};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout_at},
};

use crate::{
    AckMode, AuthMethod, ClientError, ClientEvent,
    nodes::{Purpose, Visit},
    websocket::{
        connection::{self, Connection, ConnectionOutcome, Stream},
        shared::Shared,
    },
};

/// Delays between attempts to reconnect a WebSocket. Jitter adds up to 100%.
const BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(25))
    .with_max_delay(Duration::from_millis(500))
    .with_jitter()
    .without_max_times();

/// Time for which a connection must last to count as a successful reconnect. A draining node
/// authenticates a client, and then closes the connection within a few round trips.
const STABLE_CONNECTION_TIME: Duration = Duration::from_secs(2);

/// The background task that runs a client's WebSocket connection, and reconnects when the connected
/// node shuts down.
pub(crate) struct Reconnector {
    /// The node of the current connection.
    pub(crate) visit: Visit,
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
    /// Runs the WebSocket connection, and reconnects whenever the connected node shuts down.
    /// Returns when the connection has closed permanently.
    pub(crate) async fn run(mut self, first: Connection) {
        let mut connection = first;
        let mut retry: Option<RetryState> = None;
        let code = loop {
            let (auth_method, connected_at) = (connection.auth_method, Instant::now());
            let Self { visit, shared, commands, events, .. } = &mut self;
            *shared.visit.lock() = Some(visit.clone());
            let outcome = connection::run(connection, visit, shared, commands, events).await;
            let ConnectionOutcome { code, hint, was_authenticated, closed_by_app } = outcome;
            if closed_by_app || self.events.is_closed() {
                break code;
            }
            let is_moving = self.visit.has_alternative()
                && code.is_none_or(|code| ClientError::Closed(code).is_retryable());
            if is_moving {
                self.visit.leave();
            }
            // The application's own list knows which nodes are near, and a node's hint does not.
            let hint = hint.filter(|_| !is_moving);
            if was_authenticated {
                if code != Some(CloseCode::Restart.code()) && !is_moving {
                    break code;
                }
                match &mut retry {
                    Some(retry) if connected_at.elapsed() < STABLE_CONNECTION_TIME => {
                        retry.hint = hint;
                    }
                    _ => retry = Some(RetryState::new(hint, self.visit.client().timeout)),
                }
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

    /// Opens a new WebSocket after the connected node has shut down. First tries the URL and the
    /// single-use credential that this node provided. Then tries the configured server URLs with
    /// the API key. Gives up at once when every URL has had a certificate error.
    async fn reconnect(&mut self, retry: &mut RetryState) -> Option<Connection> {
        // The node that shut down may have provided a URL and a single-use credential for
        // reconnecting. Take them out of `retry`, because the credential is valid for only one
        // attempt.
        if let Some(hint) = retry.hint.take()
            && let Some(uri) = self.redirect_uri(&hint.url)
            && let Ok(Ok(dialed)) =
                timeout_at(retry.deadline, connection::dial(self.visit.client(), &uri)).await
        {
            return Some(self.build_connection(
                dialed,
                AuthMethod::Ticket,
                Credential::Ticket(&hint.ticket),
            ));
        }
        // Reconnect with the API key. The key is secret, so send it only to the URLs that the
        // application configured, and never to a URL that a node provided.
        let mut certificate_errors = 0;
        while certificate_errors < self.visit.nodes.clients().len() {
            retry.backoff().await?;
            self.visit = self.visit.nodes.visit(Purpose::Stream);
            let client = self.visit.client();
            let (uri, key) = (client.endpoint.join("/ws"), client.key.as_ref()?);
            let dial = self.visit.watch(connection::dial(client, &uri));
            let dialed = timeout_at(retry.deadline, dial).await.ok()?;
            let is_untrusted = matches!(dialed, Some(Err(ClientError::Certificate(_))));
            certificate_errors = if is_untrusted { certificate_errors + 1 } else { 0 };
            match dialed {
                Some(Ok(dialed)) => {
                    let credential = Credential::Token(key.expose());
                    return Some(self.build_connection(dialed, AuthMethod::ApiKey, credential));
                }
                Some(Err(ClientError::Rejected(rejection))) if rejection.status == 429 => {}
                // Any other status can come from a misconfigured proxy.
                _ => self.visit.leave(),
            }
        }
        None
    }

    /// Parses the URL to which a node redirects its clients before shutting down. Returns `None` if
    /// the URL is invalid, or if it is unencrypted although the configured URL uses TLS.
    fn redirect_uri(&self, url: &str) -> Option<Uri> {
        let http = url.strip_prefix("ws").map(|rest| format!("http{rest}"))?;
        let uri: Uri = http.parse().ok()?;
        uri.host()?;
        let is_tls = uri.scheme() == Some(&Scheme::HTTPS);
        let must_be_tls = self.visit.client().endpoint.uri.scheme() == Some(&Scheme::HTTPS);
        (is_tls || !must_be_tls).then_some(uri)
    }

    /// Prepares the first frames to send after reconnecting a WebSocket. The client first
    /// authenticates. It then resends its acknowledgments. Last, it resends the messages that the
    /// server has not accepted yet.
    fn build_connection(
        &self,
        stream: Stream,
        auth_method: AuthMethod,
        credential: Credential<'_>,
    ) -> Connection {
        let resume_state = self.shared.resume_state.lock();
        let (ack, received) = (self.ack_mode.requested_policy(), resume_state.received_positions());
        let mut initial_frames = vec![ClientFrame::Auth { credential, ack, received }.to_json()];
        let items = resume_state.acks_to_resend();
        drop(resume_state);
        if !items.is_empty() {
            initial_frames.push(ClientFrame::Ack(items[..].into()).to_json());
        }
        if let Some(pending) = self.shared.pending.lock().as_ref() {
            let mut messages: Vec<_> = pending.values().collect();
            messages.sort_by_key(|message| message.seq);
            initial_frames.extend(messages.into_iter().map(|message| message.frame.clone()));
        }
        Connection { stream, initial_frames, auth_method, auth_responder: None }
    }
}

/// The state of the attempts to reconnect a WebSocket. The attempts stop when the client's request
/// timeout has passed.
struct RetryState {
    hint: Option<Resume>,
    deadline: Instant,
    next_delay: Duration,
    backoff: ExponentialBackoff,
}

impl RetryState {
    fn new(hint: Option<Resume>, timeout: Duration) -> Self {
        let deadline = Instant::now() + timeout;
        Self { hint, deadline, next_delay: Duration::ZERO, backoff: BACKOFF.build() }
    }

    /// Waits before the next attempt to reconnect. The first attempt has no delay. Returns `None`
    /// if the wait would end after the deadline for reconnecting.
    async fn backoff(&mut self) -> Option<()> {
        if Instant::now() + self.next_delay >= self.deadline {
            return None;
        }
        sleep(self.next_delay).await;
        self.next_delay = self.backoff.next()?;
        Some(())
    }
}
