//! State machine for the radio's stream API. Performs no I/O.

use std::time::Duration;

use heliograph_mesh_wire::{
    Envelope, NodeNum, Packet,
    stream::{
        CONFIG_ONLY_ID, FrameDecoder, FromRadio, FromRadioPayload, MAX_FRAME_BYTES,
        MqttModuleConfig, MqttProxyMessage, ToRadio, ToRadioPayload, WAKE_UP, encode_frame,
    },
};
use prost::Message as _;
use tokio::time::Instant;

use super::{RadioInfo, known_nodes::KnownNodes};
use crate::backlog::{MAX_DATA_BYTES, MAX_TOPIC_BYTES};

/// Maximum time to wait for the radio's configuration. It usually takes 1 to 2 seconds, or 10
/// seconds after a reboot.
const CONFIG_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval between configuration requests while the radio's MQTT proxy mode is disabled.
const CONFIG_POLL_INTERVAL: Duration = Duration::from_secs(60);
/// The id of a configuration request that includes the node database. Any ordinary id would do.
const FULL_CONFIG_ID: u32 = 1;
/// Time without mesh traffic after which the bridge requests the configuration again. If the bridge
/// missed the notice of a restart, the radio responds to heartbeats but passes on nothing else.
const QUIET_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// Interval between heartbeats. The radio closes idle connections after 15 minutes, and its replies
/// show that it is alive.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum time without input from the radio. Allows for two heartbeats and a reply.
const IDLE_TIMEOUT: Duration = Duration::from_secs(150);
/// Maximum time to wait for the radio's first frame. Allows for two configuration requests.
const FIRST_FRAME_TIMEOUT: Duration = Duration::from_secs(45);
/// Minimum time between two texts that the bridge passes to the radio. The radio rejects a text
/// that arrives within 2 seconds of the previous text. A retry would not help, because the radio
/// drops it as a duplicate.
const MIN_TEXT_INTERVAL: Duration = Duration::from_millis(2_500);
/// Maximum time to wait for the radio to report that it queued a text. The radio sends no status
/// for duplicates.
const QUEUE_STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// MQTT topic prefix that radios use when none is configured.
const DEFAULT_ROOT_TOPIC: &str = "msh";

/// An event decoded from the radio's output.
#[derive(Debug, PartialEq)]
pub(super) enum RadioSessionEvent {
    /// The radio sent its configuration and has MQTT proxy mode enabled.
    Ready(RadioInfo),
    /// The radio has MQTT or MQTT proxy mode disabled.
    ProxyDisabled,
    /// The radio published an MQTT message for the relay.
    Publish(MqttProxyMessage),
    /// The radio received a packet or a delivery report addressed to it.
    Received(Packet),
    /// The result of queuing a text on the radio: the packet id and an error code, which is 0 on
    /// success.
    Queued(u32, i32),
}

/// The error returned when the radio stops responding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RadioTimeout;

/// Protocol state of one connection to a radio.
pub(super) struct RadioSession {
    decoder: FrameDecoder,
    output: Vec<u8>,
    number: Option<NodeNum>,
    mqtt: Option<MqttModuleConfig>,
    has_uplink: bool,
    has_downlink: bool,
    /// Time of the next configuration request.
    request_config_at: Option<Instant>,
    /// Earliest time at which the next message may be forwarded to the radio.
    next_send_at: Option<Instant>,
    /// The text message for which the radio has not yet reported whether it was queued for
    /// transmission. Holds the packet id and the time at which to stop waiting.
    pending_text: Option<(u32, Instant)>,
    last_received_at: Instant,
    last_sent_at: Instant,
    idle_timeout: Duration,
    /// Time of the last message that a radio sends only after a configuration request.
    last_traffic_at: Instant,
    /// The configuration that was last reported as ready, while a quiet radio is being checked.
    unchanged_config: Option<RadioInfo>,
    known_nodes: KnownNodes,
}

impl RadioSession {
    /// Creates a session and queues the wake-up bytes and a configuration request.
    pub(super) fn new(now: Instant) -> Self {
        Self::with_known_nodes(KnownNodes::default(), now)
    }

    /// Starts over for a new connection. Keeps only the radio's node database.
    pub(super) fn reset(&mut self, now: Instant) {
        *self = Self::with_known_nodes(std::mem::take(&mut self.known_nodes), now);
    }

    fn with_known_nodes(known_nodes: KnownNodes, now: Instant) -> Self {
        let (decoder, number, mqtt, has_uplink, has_downlink) = Default::default();
        let mut session = Self {
            decoder,
            output: WAKE_UP.to_vec(),
            number,
            mqtt,
            has_uplink,
            has_downlink,
            request_config_at: None,
            next_send_at: None,
            pending_text: None,
            last_received_at: now,
            last_sent_at: now,
            idle_timeout: FIRST_FRAME_TIMEOUT,
            last_traffic_at: now,
            unchanged_config: None,
            known_nodes,
        };
        session.request_config(now);
        session
    }

    fn request_config(&mut self, now: Instant) {
        (self.number, self.mqtt, self.has_uplink, self.has_downlink) = Default::default();
        self.request_config_at = Some(now + CONFIG_TIMEOUT);
        self.unchanged_config = None;
        let id = if self.known_nodes.needs_download() { FULL_CONFIG_ID } else { CONFIG_ONLY_ID };
        self.send(ToRadioPayload::WantConfig(id), now);
    }

    fn send(&mut self, payload: ToRadioPayload, now: Instant) {
        self.output.extend(encode_frame(&ToRadio { payload: Some(payload) }));
        self.last_sent_at = now;
    }

    /// Buffers bytes from the radio. Call [`RadioSession::poll_event`] to process them.
    pub(super) fn handle_input(&mut self, bytes: &[u8]) {
        self.decoder.feed(bytes);
    }

    /// Takes the bytes that must be written to the radio.
    pub(super) fn take_output(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.output)
    }

    /// Returns `true` if [`RadioSession::forward`] may be called now. A radio discards MQTT
    /// messages until it has sent its configuration.
    pub(super) fn can_forward(&self) -> bool {
        self.request_config_at.is_none()
            && self.next_send_at.is_none()
            && self.pending_text.is_none()
    }

    /// Queues a message to be written to the radio. Returns `false` if the message is too large for
    /// one frame of the radio's protocol. If the message is a text, the session later reports the
    /// radio's response as [`RadioSessionEvent::Queued`].
    pub(super) fn forward(&mut self, payload: ToRadioPayload, now: Instant) -> bool {
        let text_id = match &payload {
            ToRadioPayload::Packet(packet) => Some(packet.id),
            _ => None,
        };
        let message = ToRadio { payload: Some(payload) };
        let fits = message.encoded_len() <= MAX_FRAME_BYTES;
        if fits {
            self.next_send_at = text_id.map(|_| now + MIN_TEXT_INTERVAL);
            self.pending_text = text_id.map(|id| (id, now + QUEUE_STATUS_TIMEOUT));
            self.output.extend(encode_frame(&message));
            self.last_sent_at = now;
        }
        fits
    }

    /// Queues a disconnect message for the radio.
    pub(super) fn disconnect(&mut self, now: Instant) {
        self.send(ToRadioPayload::Disconnect(true), now);
    }

    /// Processes buffered input and returns the next event, if any.
    pub(super) fn poll_event(&mut self, now: Instant) -> Option<RadioSessionEvent> {
        while let Some(message) = self.decoder.next_message::<FromRadio>() {
            (self.last_received_at, self.idle_timeout) = (now, IDLE_TIMEOUT);
            if !matches!(message.payload, Some(FromRadioPayload::QueueStatus(_)) | None) {
                self.last_traffic_at = now;
            }
            match message.payload {
                Some(FromRadioPayload::MyInfo(info)) => self.number = Some(NodeNum(info.number)),
                Some(FromRadioPayload::ModuleConfig(module)) => {
                    self.mqtt = module.mqtt.or(self.mqtt.take())
                }
                Some(FromRadioPayload::Channel(channel)) if channel.role != 0 => {
                    self.known_nodes.on_channel(&channel);
                    let settings = channel.settings.unwrap_or_default();
                    self.has_uplink |= settings.uplink_enabled;
                    self.has_downlink |= settings.downlink_enabled;
                }
                Some(FromRadioPayload::KnownNode(entry)) if self.request_config_at.is_some() => {
                    // A large database takes a while, so wait as long as entries keep arriving.
                    self.request_config_at = Some(now + CONFIG_TIMEOUT);
                    if let Some(number) = self.number {
                        self.known_nodes.on_entry(number, entry);
                    }
                }
                Some(FromRadioPayload::ConfigComplete(_)) if self.request_config_at.is_some() => {
                    if let Some(event) = self.evaluate_config(now) {
                        return Some(event);
                    }
                }
                // The reboot reset the radio's session, and its configuration may have changed.
                Some(FromRadioPayload::Rebooted(_)) => self.request_config(now),
                Some(FromRadioPayload::MqttProxy(message)) if is_valid_publish(&message) => {
                    return Some(RadioSessionEvent::Publish(message));
                }
                Some(FromRadioPayload::Packet(packet)) => {
                    self.known_nodes.on_packet(&packet);
                    if self.number == Some(packet.recipient()) {
                        return Some(RadioSessionEvent::Received(packet));
                    }
                }
                Some(FromRadioPayload::QueueStatus(status)) => {
                    let pending_text = self.pending_text.take_if(|(id, _)| *id == status.packet_id);
                    if let Some((id, _)) = pending_text {
                        return Some(RadioSessionEvent::Queued(id, status.error));
                    }
                }
                _ => {}
            }
        }
        if self.request_config_at.is_none()
            && let Some(message) = self.known_nodes.next_message()
        {
            return Some(RadioSessionEvent::Publish(message));
        }
        self.pending_text
            .take_if(|(_, expires_at)| now >= *expires_at)
            .map(|(id, _)| RadioSessionEvent::Queued(id, 0))
    }

    /// Checks the configuration that the radio sent, and returns an event that says whether the
    /// radio can be used. Returns `None` if the configuration is incomplete. The session then
    /// requests it again later.
    fn evaluate_config(&mut self, now: Instant) -> Option<RadioSessionEvent> {
        self.number.filter(|number| number.is_unicast())?;
        let mqtt = self.mqtt.as_ref()?;
        if !mqtt.enabled || !mqtt.proxy_enabled {
            self.request_config_at = Some(now + CONFIG_POLL_INTERVAL);
            return Some(RadioSessionEvent::ProxyDisabled);
        }
        self.request_config_at = None;
        let config = self.config()?;
        (self.unchanged_config.take().as_ref() != Some(&config))
            .then_some(RadioSessionEvent::Ready(config))
    }

    /// Returns the configuration that the radio has sent so far.
    fn config(&self) -> Option<RadioInfo> {
        let mqtt = self.mqtt.as_ref()?;
        Some(RadioInfo {
            number: self.number?,
            root_topic: if mqtt.root.is_empty() { DEFAULT_ROOT_TOPIC } else { &mqtt.root }
                .to_owned(),
            is_encrypted: mqtt.encryption_enabled,
            has_uplink: self.has_uplink,
            has_downlink: self.has_downlink,
        })
    }

    /// Returns the time at which [`RadioSession::tick`] must next be called.
    pub(super) fn deadline(&self) -> Instant {
        let deadline =
            (self.last_sent_at + HEARTBEAT_INTERVAL).min(self.last_received_at + self.idle_timeout);
        let pending_text = self.pending_text.map(|(_, expires_at)| expires_at);
        [self.request_config_at, self.next_send_at, pending_text]
            .into_iter()
            .flatten()
            .fold(deadline, Instant::min)
    }

    /// Queues any heartbeat or configuration request that is due. Fails if the radio has timed out.
    pub(super) fn tick(&mut self, now: Instant) -> Result<(), RadioTimeout> {
        if now >= self.last_received_at + self.idle_timeout {
            return Err(RadioTimeout);
        }
        self.next_send_at = self.next_send_at.filter(|next_send_at| now < *next_send_at);
        if self.request_config_at.is_some_and(|request_config_at| now >= request_config_at) {
            self.request_config(now);
        } else if self.request_config_at.is_none() && now >= self.last_traffic_at + QUIET_TIMEOUT {
            let (number, config) = (self.number, self.config());
            self.request_config(now);
            // Keep the number, so that a packet that is already on its way is not dropped.
            (self.number, self.unchanged_config) = (number, config);
        } else if now >= self.last_sent_at + HEARTBEAT_INTERVAL {
            self.send(ToRadioPayload::Heartbeat(()), now);
        }
        Ok(())
    }
}

/// Returns `true` if the topic and envelope are valid. A message corrupted on the serial link could
/// make the relay close the connection on every retry.
fn is_valid_publish(message: &MqttProxyMessage) -> bool {
    let MqttProxyMessage { topic, data } = message;
    let is_valid_topic =
        (1..=MAX_TOPIC_BYTES).contains(&topic.len()) && !topic.contains(['+', '#', '\0']);
    is_valid_topic && data.len() <= MAX_DATA_BYTES && Envelope::parse(data).is_ok()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use heliograph_mesh_wire::{
        Packet, User,
        stream::{ChannelSettings, ChannelSlot, KnownNode, ModuleConfig, MyNodeInfo, QueueStatus},
    };

    use super::*;

    /// Returns the configuration frames of a radio, with `change` applied to its MQTT settings.
    fn config_frames(change: impl Fn(&mut MqttModuleConfig)) -> Vec<FromRadioPayload> {
        let mut mqtt = MqttModuleConfig {
            enabled: true,
            encryption_enabled: true,
            proxy_enabled: true,
            root: "r".into(),
        };
        change(&mut mqtt);
        let settings =
            Some(ChannelSettings { key: Vec::new(), uplink_enabled: true, downlink_enabled: true });
        vec![
            FromRadioPayload::Channel(ChannelSlot { index: 0, settings, role: 1 }),
            FromRadioPayload::ModuleConfig(ModuleConfig { mqtt: Some(mqtt) }),
            FromRadioPayload::ModuleConfig(ModuleConfig::default()),
            FromRadioPayload::MyInfo(MyNodeInfo { number: 7 }),
            FromRadioPayload::ConfigComplete(CONFIG_ONLY_ID),
        ]
    }

    fn radio_info() -> RadioInfo {
        let (number, root_topic) = (NodeNum(7), "r".into());
        RadioInfo { number, root_topic, is_encrypted: true, has_uplink: true, has_downlink: true }
    }

    fn receive(
        session: &mut RadioSession,
        payloads: Vec<FromRadioPayload>,
        now: Instant,
    ) -> Vec<RadioSessionEvent> {
        for payloads in payloads {
            session.handle_input(&encode_frame(&FromRadio { id: 1, payload: Some(payloads) }));
        }
        std::iter::from_fn(|| session.poll_event(now)).collect()
    }

    fn sent_payloads(session: &mut RadioSession) -> Vec<ToRadioPayload> {
        let mut frames = FrameDecoder::default();
        frames.feed(&session.take_output());
        std::iter::from_fn(|| frames.next_message::<ToRadio>())
            .filter_map(|message| message.payload)
            .collect()
    }

    fn published(topic: &str) -> MqttProxyMessage {
        let [channel_id, gateway_id] = ["LongFast", "!00000007"].map(str::to_owned);
        let envelope = Envelope { packet: Some(Packet::default()), channel_id, gateway_id };
        MqttProxyMessage { topic: topic.into(), data: envelope.to_bytes() }
    }

    const WANT_CONFIG: ToRadioPayload = ToRadioPayload::WantConfig(FULL_CONFIG_ID);

    #[test]
    fn radio_is_ready_after_sending_its_config() {
        let now = Instant::now();
        let mut session = RadioSession::new(now);
        assert_eq!(sent_payloads(&mut session), [WANT_CONFIG]);
        let events = receive(&mut session, config_frames(|_| {}), now);
        assert_eq!(events, [RadioSessionEvent::Ready(radio_info())]);
        let without_root = config_frames(|mqtt| mqtt.root.clear());
        session.request_config(now);
        let events = receive(&mut session, without_root, now);
        assert_eq!(
            events,
            [RadioSessionEvent::Ready(RadioInfo { root_topic: "msh".into(), ..radio_info() })]
        );
        // After a reboot, the session requests the configuration again, because it may have
        // changed.
        assert_eq!(receive(&mut session, vec![FromRadioPayload::Rebooted(true)], now), []);
        assert_eq!(sent_payloads(&mut session), [WANT_CONFIG, WANT_CONFIG]);
        assert_eq!(receive(&mut session, config_frames(|_| {}), now).len(), 1);
    }

    #[test]
    fn incomplete_config_is_requested_again() {
        let now = Instant::now();
        for lost in [1, 3, 4] {
            let mut session = RadioSession::new(now);
            sent_payloads(&mut session);
            let mut payloads = config_frames(|_| {});
            payloads.remove(lost);
            assert_eq!(receive(&mut session, payloads, now), []);
            assert_eq!(session.deadline(), now + CONFIG_TIMEOUT);
            assert_eq!(session.tick(now + CONFIG_TIMEOUT), Ok(()));
            assert_eq!(sent_payloads(&mut session), [WANT_CONFIG]);
        }
    }

    #[test]
    fn radio_without_proxy_mode_is_polled_until_reconfigured() {
        let now = Instant::now();
        for change in [
            |mqtt: &mut MqttModuleConfig| mqtt.proxy_enabled = false,
            |mqtt: &mut MqttModuleConfig| mqtt.enabled = false,
        ] {
            let mut session = RadioSession::new(now);
            sent_payloads(&mut session);
            assert_eq!(
                receive(&mut session, config_frames(change), now),
                [RadioSessionEvent::ProxyDisabled]
            );
            assert_eq!(session.tick(session.deadline()), Ok(()));
            assert_eq!(
                (sent_payloads(&mut session), session.last_sent_at),
                (vec![WANT_CONFIG], now + CONFIG_POLL_INTERVAL)
            );
            assert_eq!(
                receive(&mut session, config_frames(|_| {}), now),
                [RadioSessionEvent::Ready(radio_info())]
            );
        }
    }

    #[test]
    fn unresponsive_radio_times_out() {
        let start = Instant::now();
        let mut session = RadioSession::new(start);
        receive(&mut session, config_frames(|_| {}), start);
        sent_payloads(&mut session);
        let mut now = start;
        for _ in 0..100 {
            now = session.deadline();
            assert_eq!(session.tick(now), Ok(()));
            assert_eq!(sent_payloads(&mut session), [ToRadioPayload::Heartbeat(())]);
            let status = FromRadioPayload::QueueStatus(QueueStatus::default());
            receive(&mut session, vec![status, FromRadioPayload::Packet(Packet::default())], now);
        }
        let last_received_at = now;
        while session.tick(now).is_ok() {
            now = session.deadline();
        }
        assert_eq!(now, last_received_at + IDLE_TIMEOUT);
        let mut unresponsive = RadioSession::new(start);
        assert_eq!(
            (unresponsive.tick(start + CONFIG_TIMEOUT), sent_payloads(&mut unresponsive).len()),
            (Ok(()), 2)
        );
        assert_eq!(unresponsive.tick(start + FIRST_FRAME_TIMEOUT), Err(RadioTimeout));
    }

    /// Some firmware drops the connection whenever it sends a large node database:
    /// <https://github.com/meshtastic/firmware/issues/11822>.
    #[test]
    fn interrupted_node_database_is_passed_on_and_not_requested_again() {
        let now = Instant::now();
        let mut session = RadioSession::new(now);
        assert_eq!(sent_payloads(&mut session), [ToRadioPayload::WantConfig(FULL_CONFIG_ID)]);
        let user = Some(User::new(NodeNum(8), "", "", &[2; 32]));
        let entry = KnownNode { number: 8, user, last_heard: 5, ..KnownNode::default() };
        let mut frames = config_frames(|_| {});
        *frames.last_mut().unwrap() = FromRadioPayload::KnownNode(entry.clone());
        assert_eq!(receive(&mut session, frames, now), []);
        session.reset(now);
        assert_eq!(sent_payloads(&mut session), [ToRadioPayload::WantConfig(CONFIG_ONLY_ID)]);
        let (topic, data) = ("kosmo/mesh/nodes/!00000007".into(), entry.encode_to_vec().into());
        let published = RadioSessionEvent::Publish(MqttProxyMessage { topic, data });
        let events = receive(&mut session, config_frames(|_| {}), now);
        assert_eq!(events, [RadioSessionEvent::Ready(radio_info()), published]);
    }

    /// A serial client gets nothing from a restarted radio until it requests the configuration:
    /// <https://github.com/meshtastic/Meshtastic-arduino/pull/32>. Here the radio restarts in the
    /// middle of a frame, which swallows the notice of the restart.
    #[test]
    fn config_is_requested_again_after_an_unnoticed_restart() {
        let start = Instant::now();
        let mut session = RadioSession::new(start);
        receive(&mut session, config_frames(|_| {}), start);
        sent_payloads(&mut session);
        let message = MqttProxyMessage { topic: "t".into(), data: vec![0; 100].into() };
        let payload = Some(FromRadioPayload::MqttProxy(message));
        session.handle_input(&encode_frame(&FromRadio { id: 1, payload })[..30]);
        receive(&mut session, vec![FromRadioPayload::Rebooted(true)], start);
        session.handle_input(&[b' '; 200]);
        let requested_at = (0..20).find_map(|_| {
            let now = session.deadline();
            receive(&mut session, vec![FromRadioPayload::QueueStatus(QueueStatus::default())], now);
            assert_eq!(session.tick(now), Ok(()));
            sent_payloads(&mut session).contains(&WANT_CONFIG).then_some(now)
        });
        let now = requested_at.expect("the session should request the configuration");
        assert!(now >= start + QUIET_TIMEOUT && !session.can_forward());
        assert_eq!(receive(&mut session, config_frames(|_| {}), now), []);
        assert!(session.can_forward());
    }

    #[test]
    fn only_valid_envelopes_are_published() {
        let now = Instant::now();
        let mut session = RadioSession::new(now);
        let valid = published("msh/2/e/LongFast/!00000007");
        let empty = MqttProxyMessage { data: Bytes::new(), ..valid.clone() };
        let malformed = MqttProxyMessage { data: "{}".into(), ..valid.clone() };
        let cases = [
            published("msh/#"),
            published(""),
            published(&"t".repeat(61)),
            empty,
            malformed,
            valid.clone(),
        ];
        let events = receive(&mut session, cases.map(FromRadioPayload::MqttProxy).into(), now);
        assert_eq!(events, [RadioSessionEvent::Publish(valid)]);
    }

    #[test]
    fn oversized_message_is_not_forwarded() {
        let now = Instant::now();
        let mut session = RadioSession::new(now);
        sent_payloads(&mut session);
        let valid = published("msh/2/e/LongFast/!00000007");
        assert!(session.forward(ToRadioPayload::MqttProxy(valid.clone()), now));
        assert_eq!(sent_payloads(&mut session), [ToRadioPayload::MqttProxy(valid.clone())]);
        let large = MqttProxyMessage { data: vec![0; 500].into(), ..valid };
        assert!(!session.forward(ToRadioPayload::MqttProxy(large), now));
        assert_eq!(sent_payloads(&mut session), []);
    }

    #[test]
    fn texts_are_forwarded_one_at_a_time() {
        let now = Instant::now();
        let mut session = RadioSession::new(now);
        receive(&mut session, config_frames(|_| {}), now);
        sent_payloads(&mut session);
        let text = ToRadioPayload::Packet(Packet { id: 5, ..Packet::default() });
        assert!(session.can_forward() && session.forward(text.clone(), now));
        assert_eq!(sent_payloads(&mut session), [text]);
        assert_eq!((session.tick(now), session.can_forward()), (Ok(()), false));
        let later = session.deadline();
        assert_eq!((later, session.tick(later)), (now + MIN_TEXT_INTERVAL, Ok(())));
        assert!(!session.can_forward(), "forwarding must wait for the queue status");
        let queue_status = |packet_id, error| {
            FromRadioPayload::QueueStatus(QueueStatus {
                packet_id,
                error,
                ..QueueStatus::default()
            })
        };
        let events = receive(
            &mut session,
            vec![queue_status(0, 0), queue_status(5, 32), queue_status(5, 0)],
            now,
        );
        assert_eq!(events, [RadioSessionEvent::Queued(5, 32)]);
        assert!(session.can_forward() && session.deadline() == now + HEARTBEAT_INTERVAL);
    }

    #[test]
    fn missing_queue_status_counts_as_accepted() {
        let now = Instant::now();
        let mut session = RadioSession::new(now);
        receive(&mut session, config_frames(|_| {}), now);
        session.forward(ToRadioPayload::Packet(Packet { id: 5, ..Packet::default() }), now);
        assert_eq!(session.poll_event(now), None);
        assert_eq!(
            session.poll_event(now + QUEUE_STATUS_TIMEOUT),
            Some(RadioSessionEvent::Queued(5, 0))
        );
    }

    #[test]
    fn packets_for_other_nodes_are_ignored() {
        let now = Instant::now();
        let mut session = RadioSession::new(now);
        receive(&mut session, config_frames(|_| {}), now);
        let packets = [7, 8, u32::MAX].map(|to| Packet { to, ..Packet::default() });
        let events =
            receive(&mut session, packets.clone().map(FromRadioPayload::Packet).into(), now);
        assert_eq!(events, [RadioSessionEvent::Received(packets[0].clone())]);
    }
}
