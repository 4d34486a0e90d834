//! A task that owns the connection to the radio and reconnects after failures.
//!
//! - `known_nodes`: passes the radio's node database on to the relay.
//! - `port`: parses and opens the radio's serial path or TCP address.
//! - `serial`: async serial port I/O.
//! - `session`: the protocol state machine, without I/O.

mod known_nodes;
mod port;
mod serial;
mod session;

use std::{io, num::NonZeroU16, time::Duration};

use heliograph_mesh_wire::{
    NodeNum, Packet,
    stream::{MqttProxyMessage, ToRadioPayload},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    sync::mpsc,
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout},
};

pub(crate) use self::port::RadioPort;

use self::session::{RadioSession, RadioSessionEvent, RadioTimeout};
use crate::{Duplex, failover::Failover, throttled_log::ThrottledLog};

/// Capacity of the queue of radio events. Holds about 1 minute of traffic from a busy mesh.
const EVENT_QUEUE_CAPACITY: usize = 64;
/// Capacity of the queue of messages for the radio. The relay sends 4 messages at a time.
const COMMAND_QUEUE_CAPACITY: usize = 16;
/// Size of the buffer for reads from the radio.
const READ_BUFFER_BYTES: usize = 4096;
/// Maximum time that a write to the radio may block.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// The identity and MQTT settings of a radio that uses the bridge as its MQTT proxy.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
// Redacts all fields to keep the radio's identity out of logs.
#[debug("RadioInfo(…)")]
pub(crate) struct RadioInfo {
    pub(crate) number: NodeNum,
    /// Prefix of the radio's MQTT topics.
    pub(crate) root_topic: String,
    pub(crate) is_encrypted: bool,
    /// Whether any channel has MQTT uplink enabled. `has_downlink` is the equivalent for downlink.
    pub(crate) has_uplink: bool,
    pub(crate) has_downlink: bool,
}

/// An event reported by the radio task.
pub(crate) enum RadioEvent {
    /// The radio is connected and has MQTT proxy mode enabled.
    Ready(RadioInfo),
    /// The radio disconnected or has MQTT proxy mode disabled.
    Disconnected,
    /// The radio published an MQTT message for the relay.
    Publish(MqttProxyMessage),
    /// The radio received a decrypted packet or a delivery report.
    Received(Packet),
    /// The radio has processed a message from the relay, which the bridge can now acknowledge. If
    /// the radio rejected a text, also holds the mesh packet id and the error code.
    Processed(AckToken, Option<(u32, i32)>),
}

/// Identifies an MQTT message from the relay, so that the bridge can acknowledge it later. The
/// connection id is included because each connection reuses the same MQTT packet ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AckToken {
    pub(crate) connection_id: u64,
    pub(crate) id: NonZeroU16,
}

/// A message from the relay to forward to the radio.
pub(crate) struct RadioCommand {
    /// Token for acknowledging the message, or `None` for QoS 0.
    pub(crate) token: Option<AckToken>,
    pub(crate) payload: ToRadioPayload,
}

/// Handle to the radio task. The radio itself may be disconnected.
pub(crate) struct RadioHandle {
    pub(crate) events: mpsc::Receiver<RadioEvent>,
    pub(crate) commands: mpsc::Sender<RadioCommand>,
    task: JoinSet<()>,
}

impl RadioHandle {
    /// Spawns a task that connects to the radio at `port` and retries indefinitely.
    pub(crate) fn spawn(port: RadioPort) -> Self {
        let (events_tx, events) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        let (commands, commands_rx) = mpsc::channel(COMMAND_QUEUE_CAPACITY);
        let radio_task = RadioTask {
            port,
            events: events_tx,
            commands: commands_rx,
            log: ThrottledLog::default(),
        };
        let mut task = JoinSet::new();
        task.spawn(async { drop(radio_task.run().await) });
        Self { events, commands, task }
    }

    /// Disconnects from the radio and stops the radio task.
    ///
    /// # Panics
    /// Resumes a panic of the radio task, so that the bridge exits with an error.
    pub(crate) async fn shutdown(self) {
        let Self { events, commands, task } = self;
        drop((events, commands));
        // The task exits when its channels close. Limit the wait in case a write to the radio is
        // blocked.
        let _ = timeout(Duration::from_secs(1), task.join_all()).await;
    }
}

/// Signals that the `RadioHandle` was dropped, so the radio task must exit.
struct HandleDropped;

/// The reason why a radio connection ended.
#[derive(Debug, thiserror::Error)]
enum ConnectionError {
    #[error("lost connection to the radio: it was unplugged or is restarting")]
    Closed,
    #[error("lost connection to the radio: {0}")]
    Io(io::Error),
    #[error(
        "the radio is not responding. Check that the device is a Meshtastic radio and is powered on"
    )]
    Timeout,
}

/// State owned by the radio task.
struct RadioTask {
    port: RadioPort,
    events: mpsc::Sender<RadioEvent>,
    commands: mpsc::Receiver<RadioCommand>,
    log: ThrottledLog,
}

impl RadioTask {
    async fn run(mut self) -> Result<(), HandleDropped> {
        let mut failover = Failover::new(1);
        let mut session = RadioSession::new(Instant::now());
        loop {
            let started_at = Instant::now();
            match self.port.open().await {
                Ok(stream) => {
                    session.reset(Instant::now());
                    let error = self.run_session(stream, &mut session).await?;
                    self.log.warn(&error);
                    self.emit(RadioEvent::Disconnected).await?;
                }
                Err(error) => self.log.warn(&error),
            }
            let mut backoff = std::pin::pin!(sleep(failover.on_failure(started_at.elapsed())));
            loop {
                tokio::select! {
                    biased; // Poll the timer first, so queued messages cannot delay reconnecting.
                    () = &mut backoff => break,
                    // The radio is disconnected, so drop messages for it without acknowledging
                    // them. The relay sends them again later. If the channel is closed, the bridge
                    // is shutting down.
                    command = self.commands.recv() => drop(command.ok_or(HandleDropped)?),
                }
            }
        }
    }

    /// Exchanges messages with the radio until the connection fails.
    async fn run_session(
        &mut self,
        mut stream: Box<dyn Duplex>,
        session: &mut RadioSession,
    ) -> Result<ConnectionError, HandleDropped> {
        let mut buffer = vec![0; READ_BUFFER_BYTES];
        let mut accepted = None;
        // Acknowledgment token of the last text message, kept until the radio reports whether it
        // queued the text for transmission.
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
                self.emit(RadioEvent::Processed(token, None)).await?;
            }
            tokio::select! {
                biased; // Handle shutdown first, then messages for the radio, then input from the radio.
                () = self.events.closed() => {
                    session.disconnect(Instant::now());
                    let _ = timeout(WRITE_TIMEOUT, stream.write_all(&session.take_output())).await;
                    return Err(HandleDropped);
                }
                Some(RadioCommand { token, payload: events }) = self.commands.recv(), if session.can_forward() => {
                    let is_text = matches!(events, ToRadioPayload::Packet(_));
                    let is_forwarded = session.forward(events, Instant::now());
                    if !is_forwarded {
                        tracing::warn!("dropped an envelope that is too large for the radio");
                    }
                    // Acknowledge oversized messages too, or the relay would keep redelivering
                    // them.
                    *if is_text && is_forwarded { &mut pending_text } else { &mut accepted } = token;
                }
                read = stream.read(&mut buffer) => match read {
                    Ok(0) => return Ok(ConnectionError::Closed),
                    Ok(len) => session.handle_input(&buffer[..len]),
                    Err(error) => return Ok(ConnectionError::Io(error)),
                },
                () = sleep_until(session.deadline()) => {}
            }
            while let Some(event) = session.poll_event(Instant::now()) {
                self.on_session_event(event, &mut pending_text).await?;
            }
            if let Err(RadioTimeout) = session.tick(Instant::now()) {
                return Ok(ConnectionError::Timeout);
            }
        }
    }

    async fn on_session_event(
        &mut self,
        event: RadioSessionEvent,
        pending_text: &mut Option<AckToken>,
    ) -> Result<(), HandleDropped> {
        let event = match event {
            RadioSessionEvent::Ready(node) => {
                self.log.reset();
                tracing::info!("the radio is ready");
                warn_about_settings(&node);
                RadioEvent::Ready(node)
            }
            RadioSessionEvent::ProxyDisabled => {
                self.log.warn(
                    "the radio's MQTT proxy mode is disabled. Run `meshtastic --set \
                     mqtt.enabled true --set mqtt.proxy_to_client_enabled true`",
                );
                RadioEvent::Disconnected
            }
            RadioSessionEvent::Publish(message) => RadioEvent::Publish(message),
            RadioSessionEvent::Received(packet) => RadioEvent::Received(packet),
            RadioSessionEvent::Queued(id, error) => match pending_text.take() {
                Some(token) => RadioEvent::Processed(token, (error != 0).then_some((id, error))),
                None => return Ok(()),
            },
        };
        self.emit(event).await
    }

    async fn emit(&self, event: RadioEvent) -> Result<(), HandleDropped> {
        self.events.send(event).await.map_err(|_| HandleDropped)
    }
}

/// Logs a warning for each radio setting that prevents message delivery.
fn warn_about_settings(node: &RadioInfo) {
    if !node.is_encrypted {
        tracing::warn!(
            "the radio will not forward encrypted messages. Set mqtt.encryption_enabled to true"
        );
    }
    if !node.has_uplink {
        tracing::warn!(
            "the radio will not send messages to the relay. Set uplink_enabled to true on its \
             first channel"
        );
    }
    if !node.has_downlink {
        tracing::warn!(
            "the radio will not accept messages from the relay. Set downlink_enabled to true on \
             its first channel"
        );
    }
}
