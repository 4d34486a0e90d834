//! The radio: a task that holds its cable and comes back to it when it was pulled.
//!
//! - `port`: where it is. `serial`: a port as tokio reads. `conversation`: what we say to it; pure.

mod port;
mod serial;
mod session;

use std::{fmt, io, num::NonZeroU16, time::Duration};

use heliograph_mesh_wire::{
    NodeNum, Packet,
    stream::{MqttProxyMessage, ToRadioPayload},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    sync::mpsc,
    task::JoinHandle,
    time::{Instant, sleep, sleep_until, timeout},
};

pub(crate) use self::port::RadioPort;

use self::session::{RadioSession, RadioSessionEvent, RadioTimeout};
use crate::{Duplex, failover::Failover, throttled_log::ThrottledLog};

/// What the radio said and nobody looked at yet: a minute of a busy mesh.
const EVENT_QUEUE_CAPACITY: usize = 64;
/// What a relay published and the radio has not: the relay sends four at a time.
const COMMAND_QUEUE_CAPACITY: usize = 16;
/// What is read at once.
const READ_BUFFER_BYTES: usize = 4096;
/// How long a radio may take nothing.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// A radio that publishes by us, as far as a relay has to do with it.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct RadioInfo {
    pub(crate) number: NodeNum,
    /// What stands before its topics.
    pub(crate) root_topic: String,
    pub(crate) is_encrypted: bool,
    /// Whether a channel sends to the relay, and whether one takes from there.
    pub(crate) has_uplink: bool,
    pub(crate) has_downlink: bool,
}

/// Who it is reaches no log.
impl fmt::Debug for RadioInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Node(…)")
    }
}

/// What happened at the radio.
pub(crate) enum RadioEvent {
    /// It is there, and set as we need it.
    Ready(RadioInfo),
    /// It is not there any more.
    Disconnected,
    /// This is for the relay.
    Publish(MqttProxyMessage),
    /// It got this in clear, or has something to say of what it sent.
    Received(Packet),
    /// It has taken what has this ticket.
    Accepted(AckToken),
    /// It has not, a text with this id: for this reason.
    Rejected(AckToken, u32, i32),
}

/// By which a relay knows what it published: ids begin anew with each connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AckToken {
    pub(crate) connection_id: u64,
    pub(crate) id: NonZeroU16,
}

/// Something that a relay published.
pub(crate) struct RadioCommand {
    /// Where the relay wants to know that it arrived.
    pub(crate) token: Option<AckToken>,
    pub(crate) payload: ToRadioPayload,
}

/// A radio, or the place where one should be.
pub(crate) struct RadioHandle {
    pub(crate) events: mpsc::Receiver<RadioEvent>,
    pub(crate) commands: mpsc::Sender<RadioCommand>,
    task: JoinHandle<()>,
}

impl RadioHandle {
    /// Looks for a radio at a port, for as long as it takes.
    pub(crate) fn spawn(port: RadioPort) -> Self {
        let (events_tx, events) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        let (commands, commands_rx) = mpsc::channel(COMMAND_QUEUE_CAPACITY);
        let radio_task = RadioTask {
            port,
            events: events_tx,
            commands: commands_rx,
            log: ThrottledLog::default(),
        };
        let task = tokio::spawn(async { drop(radio_task.run().await) });
        Self { events, commands, task }
    }

    /// Says goodbye to it.
    pub(crate) async fn shutdown(self) {
        let Self { events, commands, task } = self;
        drop((events, commands));
        // It ends by itself; a cable that takes nothing is no reason to wait.
        let _ = timeout(Duration::from_secs(1), task).await;
    }
}

/// Nobody needs the radio any more.
struct HandleDropped;

/// Why a conversation ended.
enum ConnectionError {
    Io(io::Error),
    Timeout,
}

impl From<RadioTimeout> for ConnectionError {
    fn from(RadioTimeout: RadioTimeout) -> Self {
        Self::Timeout
    }
}

impl fmt::Display for ConnectionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                f.write_str("the radio is gone: unplugged, or it starts anew")
            }
            Self::Io(error) => write!(f, "the radio is gone: {error}"),
            Self::Timeout => f.write_str("the radio says nothing: is it one, and is it on?"),
        }
    }
}

/// The task's own.
struct RadioTask {
    port: RadioPort,
    events: mpsc::Sender<RadioEvent>,
    commands: mpsc::Receiver<RadioCommand>,
    log: ThrottledLog,
}

impl RadioTask {
    async fn run(mut self) -> Result<(), HandleDropped> {
        let mut failover = Failover::new(1);
        loop {
            let started_at = Instant::now();
            match self.port.open().await {
                Ok(stream) => {
                    let error = self.run_session(stream).await?;
                    self.log.warn(&error);
                    self.emit(RadioEvent::Disconnected).await?;
                }
                Err(error) => self.log.warn(&error),
            }
            let mut backoff = std::pin::pin!(sleep(failover.on_failure(started_at.elapsed())));
            loop {
                tokio::select! {
                    biased; // when it is time it is
                    () = &mut backoff => break,
                    // Not taken, so the relay gives it out again. None: we go.
                    command = self.commands.recv() => drop(command.ok_or(HandleDropped)?),
                }
            }
        }
    }

    /// Speaks with a radio until it is gone.
    async fn run_session(
        &mut self,
        mut stream: Box<dyn Duplex>,
    ) -> Result<ConnectionError, HandleDropped> {
        let mut session = RadioSession::new(Instant::now());
        let mut buffer = vec![0; READ_BUFFER_BYTES];
        let mut accepted = None;
        // That of a text which it may have no room for.
        let mut pending_text = None;
        loop {
            let out = session.take_output();
            if !out.is_empty() {
                match timeout(WRITE_TIMEOUT, stream.write_all(&out)).await {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => return Ok(ConnectionError::Io(error)),
                    Err(_) => return Ok(ConnectionError::Timeout),
                }
            }
            if let Some(token) = accepted.take() {
                self.emit(RadioEvent::Accepted(token)).await?;
            }
            tokio::select! {
                biased; // our end does not wait, and what people wait for on the air goes before what they said
                () = self.events.closed() => {
                    session.disconnect(Instant::now());
                    let _ = timeout(WRITE_TIMEOUT, stream.write_all(&session.take_output())).await;
                    return Err(HandleDropped);
                }
                Some(RadioCommand { token, payload: events }) = self.commands.recv(), if session.can_forward() => {
                    let is_text = matches!(events, ToRadioPayload::Packet(_));
                    let is_forwarded = session.forward(events, Instant::now());
                    if !is_forwarded {
                        tracing::warn!("an envelope is too large for the radio");
                    }
                    // Also then: the relay would give it out again and again.
                    *if is_text && is_forwarded { &mut pending_text } else { &mut accepted } = token;
                }
                read = stream.read(&mut buffer) => match read {
                    Ok(0) => return Ok(ConnectionError::Io(io::ErrorKind::UnexpectedEof.into())),
                    Ok(len) => session.handle_input(&buffer[..len]),
                    Err(error) => return Ok(ConnectionError::Io(error)),
                },
                () = sleep_until(session.deadline()) => {}
            }
            while let Some(event) = session.poll_event(Instant::now()) {
                self.on_session_event(event, &mut pending_text).await?;
            }
            if let Err(error) = session.tick(Instant::now()) {
                return Ok(error.into());
            }
        }
    }

    async fn on_session_event(
        &mut self,
        event: RadioSessionEvent,
        pending_text: &mut Option<AckToken>,
    ) -> Result<(), HandleDropped> {
        match event {
            RadioSessionEvent::Ready(node) => {
                self.log.reset();
                tracing::info!("the radio is ready");
                warn_about_settings(&node);
                self.emit(RadioEvent::Ready(node)).await
            }
            RadioSessionEvent::ProxyDisabled => {
                self.log.warn(
                    "the radio does not publish by its cable: set mqtt.enabled and \
                     mqtt.proxy_to_client_enabled to true (`meshtastic --set mqtt.enabled true --set \
                     mqtt.proxy_to_client_enabled true`)",
                );
                self.emit(RadioEvent::Disconnected).await
            }
            RadioSessionEvent::Publish(message) => self.emit(RadioEvent::Publish(message)).await,
            RadioSessionEvent::Received(packet) => self.emit(RadioEvent::Received(packet)).await,
            RadioSessionEvent::Queued(id, error) => match pending_text.take() {
                Some(token) if error == 0 => self.emit(RadioEvent::Accepted(token)).await,
                Some(token) => self.emit(RadioEvent::Rejected(token, id, error)).await,
                None => Ok(()),
            },
        }
    }

    async fn emit(&self, event: RadioEvent) -> Result<(), HandleDropped> {
        self.events.send(event).await.map_err(|_| HandleDropped)
    }
}

/// Says what of a radio's settings keeps messages away.
fn warn_about_settings(node: &RadioInfo) {
    if !node.is_encrypted {
        tracing::warn!(
            "sealed messages do not leave the radio: set mqtt.encryption_enabled to true"
        );
    }
    if !node.has_uplink {
        tracing::warn!("nothing leaves the radio: set uplink_enabled of its first channel to true");
    }
    if !node.has_downlink {
        tracing::warn!(
            "the radio takes nothing: set downlink_enabled of its first channel to true"
        );
    }
}
