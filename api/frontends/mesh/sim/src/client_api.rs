//! The simulated radio's client API, served over a serial link or TCP port 4403.
//!
//! The connected application acts as the radio's MQTT proxy.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use heliograph_mesh_wire::{
    NodeNum, Packet, RoutingError,
    stream::{
        CONFIG_ONLY_ID, ChannelSettings, ChannelSlot, FrameDecoder, FromRadio, FromRadioPayload,
        KnownNode, ModuleConfig, MqttModuleConfig, MqttProxyMessage, MyNodeInfo, QueueStatus,
        ToRadio, ToRadioPayload, encode_frame,
    },
};
use smart_default::SmartDefault;

use crate::{
    link::{Link, LinkEvent, MAX_BACKLOG_LEN},
    node::routing_packet,
};

/// Time without input after which the radio closes the connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// Minimum interval between texts sent by an application.
const MIN_TEXT_INTERVAL: Duration = Duration::from_secs(2);
/// Number of recent packet ids kept to detect duplicates, which the radio drops silently.
const MAX_SEEN_IDS: usize = 20;
/// Channel role value of the primary channel.
const ROLE_PRIMARY: i32 = 1;
/// A sample debug log line. Real radios mix such lines with frames on the serial link.
const DEBUG_LOG_LINE: &[u8] = b"INFO  | 12:00:00 7 [SerialConsole] Client wants config\r\n";

/// The radio's side of a client API connection.
#[derive(SmartDefault)]
pub(crate) struct ClientApi {
    #[default(NodeNum(0))]
    number: NodeNum,
    root_topic: String,
    is_serial: bool,
    decoder: FrameDecoder,
    output: Vec<u8>,
    /// MQTT messages that the radio keeps until a connected application is ready to receive them.
    /// Messages of other types wait in `pending_other`.
    pending_publishes: VecDeque<FromRadioPayload>,
    pending_other: VecDeque<FromRadioPayload>,
    /// Whether the radio has sent its configuration. Other messages are buffered until then.
    is_configured: bool,
    /// Time of the last message from the application, or `None` if no application is connected.
    last_received_at: Option<Duration>,
    has_sent_rebooted: bool,
    last_id: u32,
    /// Ids of recent packets from applications, newest first.
    seen: VecDeque<u32>,
    /// Time at which the connected application last sent a text.
    last_text_at: Option<Duration>,
}

impl ClientApi {
    pub(crate) fn new(number: NodeNum, root_topic: String, is_serial: bool) -> Self {
        Self { number, root_topic, is_serial, ..Self::default() }
    }

    fn send(&mut self, payload: FromRadioPayload) {
        self.last_id += 1;
        self.output.extend(encode_frame(&FromRadio { id: self.last_id, payload: Some(payload) }));
    }

    /// Handles an application's request to send a packet. Drops the packet if it is a duplicate or
    /// exceeds the rate limit.
    ///
    /// The rate limit error is reported to the application only if the packet's `from` field is
    /// this radio's node number. The real firmware behaves the same way.
    fn on_send_request(&mut self, packet: Packet, now: Duration) -> LinkEvent {
        if packet.id != 0 {
            if self.seen.contains(&packet.id) {
                return LinkEvent::Handled;
            }
            self.seen.truncate(MAX_SEEN_IDS - 1);
            self.seen.push_front(packet.id);
        }
        if self.last_text_at.is_none_or(|at| now >= at + MIN_TEXT_INTERVAL) {
            self.last_text_at = Some(now);
            return LinkEvent::SendRequest(packet);
        }
        self.send(queue_status(packet.id, 0));
        if packet.sender() == self.number {
            let rejection = routing_packet(self.number, packet.id, RoutingError::RateLimited);
            self.send(FromRadioPayload::Packet(Packet { id: self.last_id, ..rejection }));
        }
        LinkEvent::Handled
    }
}

impl Link for ClientApi {
    fn on_connected(&mut self, now: Duration) {
        self.on_disconnected();
        self.last_received_at = Some(now);
        if !self.has_sent_rebooted {
            self.has_sent_rebooted = true;
            self.send(FromRadioPayload::Rebooted(true));
        }
    }

    fn on_disconnected(&mut self) {
        (self.decoder, self.output) = Default::default();
        (self.is_configured, self.last_received_at, self.last_text_at) = (false, None, None);
    }

    fn on_restart(&mut self) -> bool {
        let last_received_at = self.last_received_at;
        *self = Self::new(self.number, self.root_topic.clone(), self.is_serial);
        match last_received_at {
            Some(at) if self.is_serial => {
                self.on_connected(at);
                false
            }
            other => other.is_some(),
        }
    }

    fn handle_input(&mut self, bytes: &[u8]) {
        self.decoder.feed(bytes);
    }

    fn take_output(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.output)
    }

    fn publish(&mut self, topic: String, envelope: Bytes, _: Duration) {
        self.send_to_app(FromRadioPayload::MqttProxy(MqttProxyMessage { topic, data: envelope }));
    }

    fn send_to_app(&mut self, payload: FromRadioPayload) {
        if self.is_configured {
            return self.send(payload);
        }
        let backlog = match payload {
            FromRadioPayload::MqttProxy(_) => &mut self.pending_publishes,
            _ => &mut self.pending_other,
        };
        if backlog.len() == MAX_BACKLOG_LEN {
            backlog.pop_front();
        }
        backlog.push_back(payload);
    }

    /// Sends the configuration of a radio in MQTT proxy mode, followed by all buffered messages.
    fn send_config(&mut self, config_id: u32, nodes: Vec<KnownNode>) {
        self.output.extend(DEBUG_LOG_LINE);
        self.send(FromRadioPayload::MyInfo(MyNodeInfo { number: self.number.0 }));
        let settings =
            Some(ChannelSettings { key: Vec::new(), uplink_enabled: true, downlink_enabled: true });
        let primary = ChannelSlot { index: 0, settings, role: ROLE_PRIMARY };
        self.send(FromRadioPayload::Channel(primary));
        self.send(FromRadioPayload::Channel(ChannelSlot { index: 1, ..ChannelSlot::default() }));
        let mqtt = MqttModuleConfig {
            enabled: true,
            encryption_enabled: true,
            root: self.root_topic.clone(),
            proxy_enabled: true,
        };
        self.send(FromRadioPayload::ModuleConfig(ModuleConfig { mqtt: Some(mqtt) }));
        self.send(FromRadioPayload::ModuleConfig(ModuleConfig::default()));
        let count = if config_id == CONFIG_ONLY_ID { 1 } else { nodes.len() };
        nodes.into_iter().take(count).for_each(|node| self.send(FromRadioPayload::KnownNode(node)));
        self.send(FromRadioPayload::ConfigComplete(config_id));
        self.is_configured = true;
        let [publishes, other] =
            [&mut self.pending_publishes, &mut self.pending_other].map(std::mem::take);
        publishes.into_iter().chain(other).for_each(|payload| self.send(payload));
    }

    fn deadline(&self) -> Option<Duration> {
        self.last_received_at.map(|last_received_at| last_received_at + IDLE_TIMEOUT)
    }

    fn poll_event(&mut self, now: Duration) -> Option<LinkEvent> {
        let last_received_at = self.last_received_at?;
        let Some(message) = self.decoder.next_message::<ToRadio>() else {
            return (now >= last_received_at + IDLE_TIMEOUT).then_some(LinkEvent::Closed);
        };
        self.last_received_at = Some(now);
        Some(match message.payload {
            Some(ToRadioPayload::WantConfig(config_id)) => LinkEvent::ConfigRequest(config_id),
            Some(ToRadioPayload::Disconnect(_)) => LinkEvent::Closed,
            Some(ToRadioPayload::MqttProxy(_)) if !self.is_configured => LinkEvent::Handled,
            Some(ToRadioPayload::MqttProxy(published)) => LinkEvent::Envelope(published.data),
            Some(ToRadioPayload::Heartbeat(())) => {
                self.send(queue_status(0, 0));
                LinkEvent::Handled
            }
            Some(ToRadioPayload::Packet(packet)) => self.on_send_request(packet, now),
            None => LinkEvent::Handled,
        })
    }
}

/// Returns the status of the radio's transmit queue, which the simulator always reports as empty.
pub(crate) fn queue_status(packet_id: u32, error: i32) -> FromRadioPayload {
    FromRadioPayload::QueueStatus(QueueStatus { error, free: 16, capacity: 16, packet_id })
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Duration = Duration::ZERO;

    fn api() -> ClientApi {
        let mut api = ClientApi::new(NodeNum(7), "msh/EU_868".into(), false);
        api.on_connected(START);
        api
    }

    fn receive(api: &mut ClientApi, payload: ToRadioPayload) -> Option<LinkEvent> {
        api.handle_input(&encode_frame(&ToRadio { payload: Some(payload) }));
        api.poll_event(START)
    }

    fn sent_payloads(api: &mut ClientApi) -> Vec<FromRadioPayload> {
        let mut decoder = FrameDecoder::default();
        decoder.feed(&api.take_output());
        std::iter::from_fn(|| decoder.next_message::<FromRadio>())
            .filter_map(|message| message.payload)
            .collect()
    }

    #[test]
    fn messages_are_buffered_until_config_is_sent() {
        let mut api = api();
        for number in 0..=MAX_BACKLOG_LEN {
            api.publish(format!("t{number}"), Bytes::new(), START);
        }
        assert_eq!(sent_payloads(&mut api), [FromRadioPayload::Rebooted(true)]);
        assert_eq!(
            receive(&mut api, ToRadioPayload::WantConfig(9)),
            Some(LinkEvent::ConfigRequest(9))
        );
        api.send_config(9, Vec::new());
        let sent = sent_payloads(&mut api);
        assert_eq!(sent[0], FromRadioPayload::MyInfo(MyNodeInfo { number: 7 }));
        let end = sent
            .iter()
            .position(|payload| *payload == FromRadioPayload::ConfigComplete(9))
            .unwrap();
        let oldest = MqttProxyMessage { topic: "t1".into(), data: Bytes::new() };
        assert_eq!(
            (sent.len() - end - 1, &sent[end + 1]),
            (MAX_BACKLOG_LEN, &FromRadioPayload::MqttProxy(oldest))
        );
    }

    #[test]
    fn heartbeat_gets_queue_status_and_idle_connection_closes() {
        let mut api = api();
        api.take_output();
        assert_eq!(receive(&mut api, ToRadioPayload::Heartbeat(())), Some(LinkEvent::Handled));
        assert_eq!(sent_payloads(&mut api), [queue_status(0, 0)]);
        assert_eq!(api.poll_event(IDLE_TIMEOUT / 2), None);
        assert_eq!(api.poll_event(IDLE_TIMEOUT), Some(LinkEvent::Closed));
        assert_eq!(receive(&mut api, ToRadioPayload::Disconnect(true)), Some(LinkEvent::Closed));
    }
}
