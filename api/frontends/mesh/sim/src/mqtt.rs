//! A byte-exact simulation of the firmware's MQTT client.
//!
//! This module deliberately shares no code with the relay's MQTT parser, so that tests compare two
//! independent implementations.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;

use crate::link::{ConnectRejection, Link, LinkEvent, MAX_BACKLOG_LEN};

/// Maximum time to wait for a CONNACK.
const CONNACK_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval at which the firmware processes incoming packets, one at a time.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum size of an incoming packet. The firmware silently drops larger ones.
const MAX_PACKET_BYTES: usize = 1024;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    Disconnected,
    Connecting,
    Connected,
}

/// The simulated radio's MQTT client.
#[derive(Default)]
pub(crate) struct MqttClient {
    /// The encoded CONNECT packet.
    connect_packet: Vec<u8>,
    /// Topic filters to subscribe to. Each is sent in a separate SUBSCRIBE packet.
    filters: Vec<String>,
    keep_alive: Duration,
    state: State,
    input: Vec<u8>,
    output: Vec<u8>,
    backlog: VecDeque<(String, Bytes)>,
    /// Earliest time at which the next MQTT packet from the server may be processed. Like the
    /// firmware, the simulator pauses between packets.
    next_poll_at: Duration,
    last_received_at: Duration,
    last_sent_at: Duration,
    is_ping_pending: bool,
}

impl MqttClient {
    pub(crate) fn new(
        id: &str,
        username: &str,
        password: &str,
        keep_alive_secs: u16,
        filters: Vec<String>,
    ) -> Self {
        // The firmware sets the username and password flags even when the values are empty.
        let mut body = b"\0\x04MQTT\x04\xc2".to_vec();
        body.extend(keep_alive_secs.to_be_bytes());
        for text in [id, username, password] {
            put_string(text, &mut body);
        }
        let keep_alive = Duration::from_secs(keep_alive_secs.into());
        Self { connect_packet: encode_packet(0x10, &body), filters, keep_alive, ..Self::default() }
    }

    /// Handles a complete packet whose body starts at `header_len`.
    fn on_packet(&mut self, packet: &[u8], header_len: usize, now: Duration) -> LinkEvent {
        let (first_byte, body) = (packet[0], &packet[header_len..]);
        match (self.state, first_byte >> 4) {
            // The firmware accepts only a CONNACK of exactly 4 bytes.
            (State::Connecting, 2) if packet.len() == 4 => match body[1] {
                0 => {
                    self.state = State::Connected;
                    self.subscribe();
                    for (topic, envelope) in std::mem::take(&mut self.backlog) {
                        self.publish(topic, envelope, now);
                    }
                    LinkEvent::Connected
                }
                2 => LinkEvent::Rejected(ConnectRejection::IdentifierRejected),
                3 => LinkEvent::Rejected(ConnectRejection::Unavailable),
                4 => LinkEvent::Rejected(ConnectRejection::BadCredentials),
                5 => LinkEvent::Rejected(ConnectRejection::NotAuthorized),
                _ => LinkEvent::Rejected(ConnectRejection::Protocol),
            },
            (State::Connecting, _) => LinkEvent::Closed,
            (_, 3) if packet.len() > MAX_PACKET_BYTES => LinkEvent::Handled,
            (_, 3) => {
                self.on_publish(first_byte, body).map_or(LinkEvent::Handled, LinkEvent::Envelope)
            }
            (_, 13) => {
                self.is_ping_pending = false;
                LinkEvent::Handled
            }
            _ => LinkEvent::Handled,
        }
    }

    /// Acknowledges a PUBLISH packet if necessary. Returns its payload, or `None` if it is cut off.
    fn on_publish(&mut self, first_byte: u8, body: &[u8]) -> Option<Bytes> {
        let (length, rest) = body.split_first_chunk::<2>()?;
        let mut rest = rest.get(usize::from(u16::from_be_bytes(*length))..)?;
        if first_byte & 0b110 != 0 {
            let id = rest.split_off(..2)?;
            self.output.extend([&[0x40, 2][..], id].concat());
        }
        Some(Bytes::copy_from_slice(rest))
    }

    fn subscribe(&mut self) {
        for (id, filter) in (2_u16..).zip(&self.filters) {
            let mut body = id.to_be_bytes().to_vec();
            put_string(filter, &mut body);
            body.push(1);
            self.output.extend(encode_packet(0x82, &body));
        }
    }

    /// Returns the time at which the login times out or a ping is due, or `None` if disconnected.
    fn timeout_at(&self) -> Option<Duration> {
        match self.state {
            State::Disconnected => None,
            State::Connecting => Some(self.last_received_at + CONNACK_TIMEOUT),
            State::Connected => {
                Some(self.last_received_at.min(self.last_sent_at) + self.keep_alive)
            }
        }
    }
}

impl Link for MqttClient {
    fn on_connected(&mut self, now: Duration) {
        self.on_disconnected();
        self.state = State::Connecting;
        (self.last_received_at, self.last_sent_at) = (now, now);
        self.output.extend_from_slice(&self.connect_packet);
    }

    fn on_disconnected(&mut self) {
        self.state = State::Disconnected;
        self.input.clear();
        self.output.clear();
        self.is_ping_pending = false;
    }

    fn on_restart(&mut self) -> bool {
        let was_connected = self.state != State::Disconnected;
        self.on_disconnected();
        self.backlog.clear();
        was_connected
    }

    fn handle_input(&mut self, bytes: &[u8]) {
        self.input.extend_from_slice(bytes);
    }

    fn take_output(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.output)
    }

    fn publish(&mut self, topic: String, envelope: Bytes, now: Duration) {
        if self.state != State::Connected {
            if self.backlog.len() == MAX_BACKLOG_LEN {
                self.backlog.pop_front();
            }
            self.backlog.push_back((topic, envelope));
            return;
        }
        let mut body = Vec::new();
        put_string(&topic, &mut body);
        body.extend_from_slice(&envelope);
        self.output.extend(encode_packet(0x30, &body));
        self.last_sent_at = now;
    }

    fn deadline(&self) -> Option<Duration> {
        let timeout_at = self.timeout_at()?;
        let is_incomplete = packet_bounds(&self.input).is_ok_and(|bounds| bounds.is_none());
        Some(if is_incomplete { timeout_at } else { timeout_at.min(self.next_poll_at) })
    }

    fn poll_event(&mut self, now: Duration) -> Option<LinkEvent> {
        let timeout_at = self.timeout_at()?;
        if now >= self.next_poll_at {
            match packet_bounds(&self.input) {
                Err(()) => return Some(LinkEvent::Closed),
                Ok(Some((header_len, length))) => {
                    let packet: Vec<u8> = self.input.drain(..length).collect();
                    self.next_poll_at = now + POLL_INTERVAL;
                    self.last_received_at = now;
                    return Some(self.on_packet(&packet, header_len, now));
                }
                Ok(None) => {}
            }
        }
        if now < timeout_at {
            return None;
        }
        if self.state == State::Connecting || self.is_ping_pending {
            return Some(LinkEvent::Closed);
        }
        self.output.extend([0xc0, 0]);
        self.is_ping_pending = true;
        (self.last_received_at, self.last_sent_at) = (now, now);
        None
    }
}

/// Returns the header length and total length of the next packet, or `None` if the packet is
/// incomplete.
fn packet_bounds(input: &[u8]) -> Result<Option<(usize, usize)>, ()> {
    let mut length = 0;
    for (index, byte) in input.iter().skip(1).enumerate() {
        if index == 4 {
            return Err(());
        }
        length |= usize::from(byte & 0x7f) << (7 * index);
        if byte & 0x80 == 0 {
            let header_len = index + 2;
            let total_len = header_len + length;
            return Ok((input.len() >= total_len).then_some((header_len, total_len)));
        }
    }
    Ok(None)
}

fn encode_packet(first_byte: u8, body: &[u8]) -> Vec<u8> {
    let mut packet = vec![first_byte];
    let mut length = body.len();
    loop {
        let low = u8::try_from(length % 128).expect("a value below 128 fits in u8");
        length /= 128;
        packet.push(if length > 0 { low | 0x80 } else { low });
        if length == 0 {
            break;
        }
    }
    packet.extend_from_slice(body);
    packet
}

fn put_string(text: &str, output: &mut Vec<u8>) {
    let length = u16::try_from(text.len()).expect("topics and credentials are shorter than 64 KiB");
    output.extend(length.to_be_bytes());
    output.extend_from_slice(text.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn client() -> MqttClient {
        let filters = vec!["msh/2/e/A/+".into(), "msh/2/e/PKI/+".into()];
        let mut client = MqttClient::new("!a1b2c3d4", "", "", 15, filters);
        client.on_connected(Duration::ZERO);
        client
    }

    fn connected_client() -> MqttClient {
        let mut client = client();
        client.handle_input(&[0x20, 2, 0, 0]);
        assert_eq!(client.poll_event(Duration::ZERO), Some(LinkEvent::Connected));
        client
    }

    #[test]
    fn connect_and_subscribe_match_firmware_bytes() {
        let mut client = client();
        let connect = b"\x10\x19\0\x04MQTT\x04\xc2\0\x0f\0\x09!a1b2c3d4\0\0\0\0";
        assert_eq!(client.take_output(), connect);
        client.handle_input(&[0x20, 2]);
        assert_eq!(client.poll_event(SECOND), None);
        client.handle_input(&[0, 0]);
        assert_eq!(client.poll_event(SECOND), Some(LinkEvent::Connected));
        let subscribe = b"\x82\x10\0\x02\0\x0bmsh/2/e/A/+\x01\x82\x12\0\x03\0\x0dmsh/2/e/PKI/+\x01";
        assert_eq!(client.take_output(), subscribe);
    }

    #[test]
    fn client_reads_one_packet_per_poll_and_drops_oversized() {
        let mut client = connected_client();
        client.take_output();
        let mut body = b"\0\x01t\0\x07".to_vec();
        body.resize(MAX_PACKET_BYTES, 0);
        client.handle_input(&encode_packet(0x32, &body));
        client.handle_input(b"\x32\x07\0\x01t\0\x08hi");
        assert_eq!(client.poll_event(POLL_INTERVAL / 2), None);
        assert_eq!(client.deadline(), Some(POLL_INTERVAL));
        assert_eq!(client.poll_event(POLL_INTERVAL), Some(LinkEvent::Handled));
        assert!(client.take_output().is_empty());
        assert_eq!(client.poll_event(POLL_INTERVAL * 2), Some(LinkEvent::Envelope("hi".into())));
        assert_eq!(client.take_output(), [0x40, 2, 0, 8]);
    }

    #[test]
    fn client_pings_and_disconnects_without_response() {
        let mut client = connected_client();
        client.take_output();
        assert_eq!(client.deadline(), Some(15 * SECOND));
        assert_eq!(client.poll_event(15 * SECOND), None);
        assert_eq!(client.take_output(), [0xc0, 0]);
        client.handle_input(&[0xd0, 0]);
        assert_eq!(client.poll_event(16 * SECOND), Some(LinkEvent::Handled));
        assert_eq!(client.poll_event(30 * SECOND), None);
        assert_eq!(client.take_output(), [0xc0, 0]);
        assert_eq!(client.poll_event(45 * SECOND), Some(LinkEvent::Closed));
        let mut client = self::client();
        assert_eq!(client.poll_event(15 * SECOND), Some(LinkEvent::Closed));
    }

    #[test]
    fn offline_backlog_is_published_without_oldest_entries() {
        let mut client = client();
        for number in 0..18 {
            client.publish(format!("t{number}"), Bytes::new(), Duration::ZERO);
        }
        client.handle_input(&[0x20, 2, 0, 0]);
        client.poll_event(Duration::ZERO);
        let written = client.take_output();
        let contains = |topic: &[u8]| written.windows(topic.len()).any(|bytes| bytes == topic);
        assert!(!contains(b"\0\x02t1") && contains(b"\0\x02t2") && contains(b"\0\x03t17"));
    }
}
