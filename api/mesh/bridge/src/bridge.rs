//! What joins the radio, the relay and what waits between them.

use std::{
    convert::Infallible,
    future::pending,
    io,
    num::NonZeroU16,
    path::PathBuf,
    pin::{Pin, pin},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use crate::{
    args::Args,
    backlog::Backlog,
    failover::Failover,
    plaintext::{self, PlaintextProxy},
    radio::{AckToken, RadioCommand, RadioEvent, RadioHandle, RadioInfo},
    random_u32,
    relay::{
        CaFileError, ConnectError, Credentials, MqttEvent, MqttSession, RelaySocket, RelayUrl,
        SessionError, tls_connector,
    },
    throttled_log::ThrottledLog,
};
use heliograph_mesh_wire::{
    Envelope, NodeNum,
    plaintext::OUTBOUND_TOPIC_PREFIX,
    stream::{MqttProxyMessage, ToRadioPayload},
};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_rustls::TlsConnector;
use zeroize::Zeroizing;

/// How long the relay may take to acknowledge the last envelopes when we go.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Between two lines that say how it goes.
const STATS_INTERVAL: Duration = Duration::from_secs(60 * 60);

/// Why it cannot run at all.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BridgeError {
    /// The system has nothing for us.
    #[error("cannot start: {0}")]
    Runtime(#[from] io::Error),
    /// Without a password no relay lets us in.
    #[error(
        "--password-file {0}: {1}; `heliograph mesh gateway add` gives the password to write there"
    )]
    Password(PathBuf, io::Error),
    /// Another bridge keeps its envelopes there.
    #[error("another bridge uses {0}: end it, or name another file with --backlog")]
    BacklogLocked(PathBuf),
    /// The file is of no use.
    #[error("--backlog {0}: {1}")]
    Backlog(PathBuf, io::Error),
    /// The authorities are not.
    #[error("--ca-file: {0}")]
    CaFile(#[from] CaFileError),
}

/// Carries envelopes until `end` is over.
///
/// # Errors
/// What keeps it from beginning at all. Everything else it says in its log, and tries again.
///
/// # Panics
/// Outside of a tokio runtime.
pub async fn run(
    args: Args,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> Result<(), BridgeError> {
    let tls = tls_connector(args.ca_file.as_deref())?;
    // Read anew for each connection: it may change.
    if let Err(error) = read_password(args.password_file.clone()).await {
        return Err(BridgeError::Password(args.password_file, error));
    }
    let result = Backlog::open(args.backlog.clone(), args.backlog_mib << 20).await;
    let backlog = result.map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => BridgeError::BacklogLocked(args.backlog.clone()),
        _ => BridgeError::Backlog(args.backlog.clone(), error),
    })?;
    if backlog.len() > 0 {
        tracing::info!(envelopes = backlog.len(), "the relay has not got all since the last time");
    }
    let mut bridge = Bridge {
        failover: Failover::new(args.relay.len()),
        relays: args.relay,
        password_file: args.password_file,
        tls,
        backlog,
        radio: RadioHandle::spawn(args.radio),
        texts: args.in_clear.then(PlaintextProxy::default),
        shutdown: Box::pin(shutdown),
        node: None,
        connection_id: 0,
        pending_acks: Vec::new(),
        pending_rejections: Vec::new(),
        stats: Stats::default(),
        next_stats_at: Instant::now() + STATS_INTERVAL,
        relay_log: ThrottledLog::default(),
        backlog_log: ThrottledLog::default(),
        text_log: ThrottledLog::default(),
    };
    while let Err(Interrupt::RadioChanged) = bridge.serve().await {}
    while let Ok(event) = bridge.radio.events.try_recv() {
        // There is no more turn to take.
        let _ = bridge.on_event(BridgeEvent::Radio(event)).await;
    }
    if let Err(error) = bridge.backlog.flush().await {
        tracing::error!(
            envelopes = bridge.backlog.len(),
            "what waits for the relay is lost: {error}"
        );
    }
    bridge.log_stats();
    bridge.radio.shutdown().await;
    Ok(())
}

/// Why a relay is of no use now.
#[derive(Debug, thiserror::Error)]
enum RelayFailure {
    #[error("--password-file {0}: {1}")]
    Password(PathBuf, io::Error),
    #[error("{0}: {1}")]
    Connect(RelayUrl, ConnectError),
    #[error("{0}: {1}")]
    Session(RelayUrl, SessionError),
}

/// What ends whatever is under way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Interrupt {
    /// The radio came, went, or is set in another way.
    RadioChanged,
    /// The program is to end.
    Shutdown,
}

enum BridgeEvent {
    Radio(RadioEvent),
    /// Something waits for long enough to be kept.
    FlushDue,
    StatsDue,
    Shutdown,
}

/// What went through since the last report.
#[derive(Default)]
struct Stats {
    from_radio: u64,
    to_radio: u64,
}

struct Bridge {
    relays: Vec<RelayUrl>,
    failover: Failover,
    password_file: PathBuf,
    tls: TlsConnector,
    backlog: Backlog,
    radio: RadioHandle,
    /// Those that the radio sends in its own name, where it does.
    texts: Option<PlaintextProxy>,
    /// Ready when the program is to end; not asked again then.
    shutdown: Pin<Box<dyn Future<Output = ()> + Send>>,
    /// The radio, while it is there.
    node: Option<RadioInfo>,
    /// Counts those to relays.
    connection_id: u64,
    /// What the radio has taken of this one, and the relay does not know yet.
    pending_acks: Vec<NonZeroU16>,
    /// What the relay is to know before: of texts among them that the radio does not send.
    pending_rejections: Vec<MqttProxyMessage>,
    stats: Stats,
    next_stats_at: Instant,
    relay_log: ThrottledLog,
    backlog_log: ThrottledLog,
    text_log: ThrottledLog,
}

impl Bridge {
    /// Is there for one radio. While there is none we are not at the relay either: it would give us what nobody sends.
    async fn serve(&mut self) -> Result<Infallible, Interrupt> {
        let Some(node) = self.node.clone() else { return self.run_until(pending()).await };
        loop {
            let started_at = Instant::now();
            let relay = self.relays[self.failover.current_index()].clone();
            let failure = self.run_connection(relay, &node).await?;
            self.relay_log.warn(failure);
            let backoff = self.failover.on_failure(started_at.elapsed());
            self.run_until(sleep(backoff)).await?;
        }
    }

    /// Speaks with a relay for as long as that works; answers why it does not any more.
    async fn run_connection(
        &mut self,
        relay: RelayUrl,
        node: &RadioInfo,
    ) -> Result<RelayFailure, Interrupt> {
        let password = match self.run_until(read_password(self.password_file.clone())).await? {
            Ok(password) => password,
            Err(error) => return Ok(RelayFailure::Password(self.password_file.clone(), error)),
        };
        let tls = self.tls.clone();
        let mut socket = match self.run_until(RelaySocket::connect(&relay, &tls)).await? {
            Ok(socket) => socket,
            Err(error) => return Ok(RelayFailure::Connect(relay, error)),
        };
        let envelope_filter = node.has_downlink.then(|| format!("{}/2/e/#", node.root_topic));
        let text_filter = self.texts.as_ref().map(|_| format!("{OUTBOUND_TOPIC_PREFIX}+"));
        let filters = envelope_filter.into_iter().chain(text_filter).collect();
        let credentials = Credentials { node_id: node.number.to_string(), password };
        let mut session = MqttSession::new(&credentials, filters, Instant::now());
        self.connection_id += 1;
        let result = self.run_session(&mut socket, &mut session).await;
        if result.is_err() {
            let _ = timeout(DISCONNECT_TIMEOUT, self.disconnect(socket, &mut session)).await;
        }
        self.backlog.rewind();
        self.pending_acks.clear();
        self.pending_rejections.clear();
        result.map(|error| RelayFailure::Session(relay, error))
    }

    /// Moves envelopes both ways.
    async fn run_session(
        &mut self,
        socket: &mut RelaySocket,
        session: &mut MqttSession,
    ) -> Result<SessionError, Interrupt> {
        loop {
            self.pending_rejections.drain(..).for_each(|status| session.publish_qos0(status));
            self.pending_acks.drain(..).for_each(|id| session.ack(id));
            while session.can_publish()
                && let Some((seq, message)) = self.backlog.next_unsent()
            {
                session.publish(seq, plaintext::transcode_to_json(message), Instant::now());
            }
            let out = session.take_output();
            if !out.is_empty() {
                if let Err(error) = self.run_until(socket.write(out)).await? {
                    return Ok(error);
                }
                // More may have come meanwhile.
                continue;
            }
            tokio::select! {
                biased; // the radio has less room for what waits than the relay
                event = self.next_event() => self.on_event(event).await?,
                read = socket.read() => match read {
                    Some(bytes) => session.handle_input(&bytes),
                    None => return Ok(SessionError::Closed),
                },
                () = sleep_until(session.deadline()) => {}
            }
            if let Err(error) =
                self.process_relay_events(session).and_then(|()| session.tick(Instant::now()))
            {
                return Ok(error);
            }
            self.flush_backlog().await;
        }
    }

    /// Deals with what the relay said.
    fn process_relay_events(&mut self, session: &mut MqttSession) -> Result<(), SessionError> {
        while let Some(event) = session.poll_event(Instant::now())? {
            match event {
                MqttEvent::Connected => {
                    self.relay_log.reset();
                    tracing::info!(waiting = self.backlog.len(), "connected to the relay");
                }
                MqttEvent::Acked(seq) => self.backlog.ack(seq),
                MqttEvent::Received(id, message) => self.forward_to_radio(id, message),
            }
        }
        Ok(())
    }

    /// Gives the radio what the relay published. What finds no room there is not acknowledged, and comes again.
    fn forward_to_radio(&mut self, id: Option<NonZeroU16>, message: MqttProxyMessage) {
        let Some(RadioInfo { number, .. }) = self.node else { return };
        let payload = match &mut self.texts {
            Some(texts) if message.topic.starts_with(OUTBOUND_TOPIC_PREFIX) => {
                match texts.prepare_outbound(&message.data, number, random_u32()) {
                    Ok(packet) => ToRadioPayload::Packet(packet),
                    Err(error) => {
                        self.text_log.warn(error);
                        // Else it would come again and again.
                        return self.pending_acks.extend(id);
                    }
                }
            }
            texts if id.is_none() && is_redundant_echo(&message, number, texts.as_ref()) => return,
            _ => ToRadioPayload::MqttProxy(message),
        };
        let token = id.map(|id| AckToken { connection_id: self.connection_id, id });
        if self.radio.commands.try_send(RadioCommand { token, payload }).is_ok() {
            self.stats.to_radio += 1;
        }
    }

    /// Lets the relay acknowledge what it has got, and goes.
    async fn disconnect(
        &mut self,
        mut socket: RelaySocket,
        session: &mut MqttSession,
    ) -> Result<(), SessionError> {
        self.pending_rejections.drain(..).for_each(|status| session.publish_qos0(status));
        self.pending_acks.drain(..).for_each(|id| session.ack(id));
        while session.has_in_flight() {
            socket.write(session.take_output()).await?;
            session.handle_input(&socket.read().await.ok_or(SessionError::Closed)?);
            while let Some(event) = session.poll_event(Instant::now())? {
                if let MqttEvent::Acked(seq) = event {
                    self.backlog.ack(seq);
                }
            }
        }
        session.disconnect();
        socket.write(session.take_output()).await?;
        socket.close().await;
        Ok(())
    }

    /// Waits for something, and deals with all else that happens until then.
    async fn run_until<T>(&mut self, future: impl Future<Output = T>) -> Result<T, Interrupt> {
        let mut future = pin!(future);
        loop {
            tokio::select! {
                biased; // the radio does not wait for the relay
                event = self.next_event() => self.on_event(event).await?,
                output = &mut future => return Ok(output),
            }
        }
    }

    /// What happens next beside the relay. Cancel-safe.
    async fn next_event(&mut self) -> BridgeEvent {
        let flush_deadline = self.backlog.deadline();
        tokio::select! {
            biased; // whoever ends us does not want to wait
            () = &mut self.shutdown => BridgeEvent::Shutdown,
            event = self.radio.events.recv() => event.map_or(BridgeEvent::Shutdown, BridgeEvent::Radio),
            () = sleep_until(flush_deadline.unwrap_or(self.next_stats_at)), if flush_deadline.is_some() => BridgeEvent::FlushDue,
            () = sleep_until(self.next_stats_at) => BridgeEvent::StatsDue,
        }
    }

    async fn on_event(&mut self, event: BridgeEvent) -> Result<(), Interrupt> {
        match event {
            BridgeEvent::Radio(RadioEvent::Publish(message)) => {
                self.stats.from_radio += 1;
                self.backlog.push(message);
            }
            BridgeEvent::Radio(RadioEvent::Received(packet)) => {
                let texts = self.texts.as_ref();
                if let Some(inbound) =
                    texts.and_then(|texts| texts.on_packet(&packet, unix_seconds()))
                {
                    self.stats.from_radio += 1;
                    self.backlog.push(inbound);
                }
            }
            BridgeEvent::Radio(RadioEvent::Accepted(token)) => {
                if token.connection_id == self.connection_id {
                    self.pending_acks.push(token.id);
                }
            }
            BridgeEvent::Radio(RadioEvent::Rejected(token, id, error)) => {
                if token.connection_id == self.connection_id {
                    let texts = self.texts.as_ref().zip(self.node.as_ref());
                    let status = texts
                        .and_then(|(texts, node)| texts.rejection_status(id, node.number, error));
                    self.pending_rejections.extend(status);
                    self.pending_acks.push(token.id);
                }
            }
            BridgeEvent::Radio(RadioEvent::Ready(node)) => self.set_node(Some(node))?,
            BridgeEvent::Radio(RadioEvent::Disconnected) => self.set_node(None)?,
            BridgeEvent::FlushDue => self.flush_backlog().await,
            BridgeEvent::StatsDue => self.log_stats(),
            BridgeEvent::Shutdown => return Err(Interrupt::Shutdown),
        }
        Ok(())
    }

    fn set_node(&mut self, node: Option<RadioInfo>) -> Result<(), Interrupt> {
        if self.node == node {
            return Ok(());
        }
        self.node = node;
        Err(Interrupt::RadioChanged)
    }

    /// Brings the file up to date.
    async fn flush_backlog(&mut self) {
        match self.backlog.flush_if_due().await {
            Ok(()) => {}
            Err(error) => self.backlog_log.warn(format_args!(
                "cannot keep what waits for the relay, a power cut would cost it: {error}"
            )),
        }
    }

    /// Says how it goes.
    fn log_stats(&mut self) {
        let Stats { from_radio, to_radio } = std::mem::take(&mut self.stats);
        let (waiting, dropped) = (self.backlog.len(), self.backlog.take_dropped());
        tracing::info!(from_radio, to_radio, waiting, dropped, "envelopes since the last report");
        self.next_stats_at = Instant::now() + STATS_INTERVAL;
    }
}

async fn read_password(path: PathBuf) -> io::Result<Zeroizing<String>> {
    let text = Zeroizing::new(tokio::fs::read_to_string(path).await?);
    Ok(Zeroizing::new(text.trim().to_owned()))
}

#[expect(clippy::disallowed_methods, reason = "people read when a text came")]
fn unix_seconds() -> u32 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u32::try_from(since_epoch.as_secs()).unwrap_or(u32::MAX)
}

/// Whether the radio has no use for this. By MQTT 3.1.1 all that it publishes comes back to it; it looks only at what it
/// wrote itself, and takes that for the word that it got there. After an outage the rest would fill its cable. A text that
/// it sends for the relay has not got there by that, and older firmware would repeat it no more.
fn is_redundant_echo(
    message: &MqttProxyMessage,
    radio: NodeNum,
    texts: Option<&PlaintextProxy>,
) -> bool {
    Envelope::parse(&message.data).is_ok_and(|envelope| {
        let packet = envelope.packet.unwrap_or_default();
        let is_text = texts.is_some_and(|texts| texts.target(packet.id).is_some());
        envelope.gateway_id.parse() == Ok(radio) && (packet.sender() != radio || is_text)
    })
}

#[cfg(test)]
mod tests {
    use heliograph_mesh_wire::Packet;

    use super::*;

    #[test]
    fn only_own_non_text_packets_are_echoed_to_radio() {
        let mut texts = PlaintextProxy::default();
        let text = br#"{"target_node_id":"!a1b2c3d4","text":"hello","packet_id":5}"#;
        texts.prepare_outbound(text, NodeNum(7), 1).unwrap();
        let is_redundant = |from: u32, id: u32, gateway: u32| {
            let packet = Some(Packet { from, id, ..Packet::default() });
            let gateway_id = NodeNum(gateway).to_string();
            let envelope = Envelope { packet, channel_id: "LongFast".into(), gateway_id };
            let message = MqttProxyMessage { topic: "t".into(), data: envelope.to_bytes() };
            is_redundant_echo(&message, NodeNum(7), Some(&texts))
        };
        assert!(is_redundant(8, 6, 7) && is_redundant(7, 5, 7));
        assert!(!is_redundant(7, 6, 7) && !is_redundant(8, 5, 9));
    }
}
