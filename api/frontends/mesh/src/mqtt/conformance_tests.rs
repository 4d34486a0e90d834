//! Tests of the normative statements of MQTT 3.1.1 and 5, byte for byte over whole connections.
//!
//! Each case names its statements without the prefix `MQTT-`. The two standards use the same ids
//! for different statements. `docs/reference/mqtt.md` lists the unmet statements.

use std::time::Duration;

use tokio::io::AsyncWriteExt as _;

use super::{
    connection_tests::{Harness, read_until_closed},
    session_tests::{packet, publish, subscribe},
};

const ID: &[u8] = b"\0\x09!a1b2c3d4";
/// A topic whose messages the server acknowledges and echoes without involving the backend.
const TOPIC: &str = "msh/2/c/a";
const PINGREQ: &[u8] = b"\xc0\0";
const PINGRESP: &[u8] = b"\xd0\0";
const DISCONNECT: &[u8] = b"\xe0\0";
/// Reason codes of MQTT 5.
const MALFORMED: u8 = 0x81;
const PROTOCOL_ERROR: u8 = 0x82;

/// The statements, the client's packets, and the server's response.
type Case = (&'static str, Vec<Vec<u8>>, Vec<u8>);

fn connect(level: u8, flags: u8, rest: &[&[u8]]) -> Vec<u8> {
    packet(0x10, &[b"\0\x04MQTT", &[level, flags, 0, 30][..], &rest.concat()].concat())
}

fn connect_v5(flags: u8, properties: &[u8], payload: &[&[u8]]) -> Vec<u8> {
    connect(5, flags, &[&[u8::try_from(properties.len()).unwrap()], properties, &payload.concat()])
}

fn publish_v5(properties: &[u8]) -> Vec<u8> {
    let length = [u8::try_from(properties.len()).unwrap()];
    packet(0x30, &[b"\0\x09", TOPIC.as_bytes(), &length, properties, b"x"].concat())
}

fn with_header(header: u8, mut packet: Vec<u8>) -> Vec<u8> {
    packet[0] = header;
    packet
}

/// Sends the packets on a new connection, and returns everything that the server sends. Pings at
/// the end, so the result ends with [`PINGRESP`] exactly if the connection stayed open.
async fn exchange(packets: &[Vec<u8>]) -> Vec<u8> {
    let mut client = Harness::new().connect();
    for packet in packets.iter().map(Vec::as_slice).chain([PINGREQ, DISCONNECT]) {
        client.write_all(packet).await.unwrap();
        // The paused clock advances only after the server has processed the packet.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    read_until_closed(client).await
}

/// Returns the server's response to `packets` after a successful login, without the CONNACK.
async fn exchange_after_login(is_v5: bool, packets: &[Vec<u8>]) -> Vec<u8> {
    let login = if is_v5 { connect_v5(2, b"", &[ID]) } else { connect(4, 2, &[ID]) };
    let response = exchange(&[&[login], packets].concat()).await;
    assert!(matches!(response[..], [0x20, _, 0, 0, ..]), "{response:x?}");
    response[2 + usize::from(response[1])..].to_vec()
}

/// Asserts that each case gets its response, and that the connection stays open.
async fn assert_responses(is_v5: bool, cases: Vec<Case>) {
    for (statements, packets, response) in cases {
        let expected = [&response, PINGRESP].concat();
        assert_eq!(exchange_after_login(is_v5, &packets).await, expected, "{statements}");
    }
}

#[tokio::test(start_paused = true)]
async fn v3_connect_is_validated() {
    let (accepted, closed): (&[u8], &[u8]) = (b"\x20\x02\0\0\xd0\0", b"");
    let will: &[u8] = b"\0\x05/will\0\x01x";
    #[rustfmt::skip]
    let cases = [
        ("3.1.4-4 3.2.0-1 3.2.2-1 3.12.4-1", connect(4, 0x02, &[ID]), accepted),
        ("3.2.2-3", connect(4, 0x00, &[ID]), accepted),
        ("3.1.3-1", connect(4, 0xee, &[ID, will, b"\0\x01u\0\0"]), accepted),
        ("3.1.3-5", connect(4, 0x82, &[b"\0\x170123456789abcdefghijXYZ", ID]), accepted),
        ("3.1.3-6", connect(4, 0x82, &[b"\0\0", ID]), accepted),
        ("3.1.0-1", PINGREQ.to_vec(), closed),
        ("2.2.2-2", with_header(0x11, connect(4, 0x02, &[ID])), closed),
        ("3.1.2-1", packet(0x10, b"\0\x04MQTX\x04\x02\0\0\0\0"), b"\x20\x02\0\x01"),
        ("3.1.2-2", connect(6, 0x02, &[ID]), b"\x20\x02\0\x01"),
        ("3.1.2-2", connect(3, 0x02, &[ID]), b"\x20\x02\0\x01"),
        ("3.1.2-3 3.2.2-6", connect(4, 0x03, &[ID]), closed),
        ("3.1.2-9", connect(4, 0x06, &[ID]), closed),
        ("3.1.2-11", connect(4, 0x02, &[ID, will]), closed),
        ("3.1.2-13", connect(4, 0x0a, &[ID]), closed),
        ("3.1.2-14", connect(4, 0x1e, &[ID, will]), closed),
        ("3.1.2-15", connect(4, 0x22, &[ID]), closed),
        ("3.1.2-18 3.1.4-1", connect(4, 0x02, &[ID, b"\0\x01u"]), closed),
        ("3.1.2-19", connect(4, 0x82, &[ID]), closed),
        ("3.1.2-20", connect(4, 0x82, &[ID, b"\0\x01u\0\x01p"]), closed),
        ("3.1.2-21", connect(4, 0xc2, &[ID, b"\0\x01u"]), closed),
        ("3.1.2-22", connect(4, 0x42, &[ID, b"\0\0"]), closed),
        ("3.1.3-3", connect(4, 0x02, &[]), closed),
        ("1.5.3-1 3.1.3-4", connect(4, 0x82, &[b"\0\x03\xed\xa0\x80", ID]), closed),
        ("1.5.3-2 3.1.3-11", connect(4, 0x82, &[ID, b"\0\x01\0"]), closed),
        ("3.1.3-10", connect(4, 0x06, &[ID, b"\0\x01\xff\0\0"]), closed),
        ("4.7.1-1", connect(4, 0x06, &[ID, b"\0\x01#\0\0"]), closed),
        ("3.1.3-7 3.1.3-8", connect(4, 0x80, &[b"\0\0", ID]), b"\x20\x02\0\x02"),
        ("3.1.3-9", connect(4, 0x02, &[b"\0\x01a"]), b"\x20\x02\0\x02"),
        ("3.1.4-5 3.2.2-4 3.2.2-5", connect(4, 0xc2, &[ID, b"\0\0\0\x01\xff"]), b"\x20\x02\0\x04"),
    ];
    for (statements, packet, response) in cases {
        assert_eq!(exchange(&[packet]).await, response, "{statements}");
    }
}

#[tokio::test(start_paused = true)]
async fn v5_invalid_connect_gets_reason_code() {
    let will: &[u8] = b"\0\0\x05/will\0\x01x";
    for (statements, packet, code) in [
        ("3.1.2-3 3.1.4-1", connect_v5(0x03, b"", &[ID]), MALFORMED),
        ("3.1.2-9", connect_v5(0x06, b"", &[ID]), MALFORMED),
        ("3.1.2-11", connect_v5(0x0a, b"", &[ID]), MALFORMED),
        ("3.1.2-12", connect_v5(0x1e, b"", &[ID, will]), MALFORMED),
        ("3.1.2-13", connect_v5(0x22, b"", &[ID]), MALFORMED),
        ("3.1.2-16 3.1.2-18", connect_v5(0x02, b"", &[ID, b"\0\x01u"]), MALFORMED),
        ("3.1.2-17", connect_v5(0x82, b"", &[ID]), MALFORMED),
        ("3.1.2-19", connect_v5(0x42, b"", &[ID]), MALFORMED),
        ("3.1.3-3", connect_v5(0x02, b"", &[]), MALFORMED),
        ("1.5.4-1 3.1.3-4", connect_v5(0x82, b"", &[b"\0\x01\xff", ID]), MALFORMED),
        ("3.1.3-11", connect_v5(0x06, b"", &[ID, b"\0\0\x01\0\0\0"]), MALFORMED),
        ("3.1.3-12", connect_v5(0x82, b"", &[ID, b"\0\x01\0"]), MALFORMED),
        ("1.5.7-1", connect_v5(0x02, b"\x26\0\x01k\0\x01\0", &[ID]), MALFORMED),
        ("4.13.1-1", connect_v5(0x02, b"\x16\0\x01x", &[ID]), PROTOCOL_ERROR),
        ("3.1.2-24", connect_v5(0x02, b"\x27\0\0\0\x08", &[ID]), 0x83),
        ("3.1.3-8", connect_v5(0x80, b"", &[b"\0\0", ID]), 0x85),
        ("3.1.4-2 3.1.4-6 3.2.2-6 3.2.2-7", connect_v5(0x42, b"", &[ID, b"\0\x01p"]), 0x86),
        ("4.12.0-1 3.14.0-1", connect_v5(0x02, b"\x15\0\x01x", &[ID]), 0x8c),
        ("3.2.2-13", connect_v5(0x26, b"", &[ID, will]), 0x9a),
        ("3.2.2-12", connect_v5(0x16, b"", &[ID, will]), 0x9b),
    ] {
        assert_eq!(exchange(&[packet]).await, [0x20, 3, 0, code, 0], "{statements}");
    }
}

/// MQTT 5: 3.1.2-6, 3.1.2-28, 3.1.3-6, 3.1.3-7, 3.1.4-5, 3.2.0-1, 3.2.2-1, 3.2.2-2, 3.2.2-9,
/// 4.12.0-6.
#[tokio::test(start_paused = true)]
async fn v5_connack_announces_limits() {
    use mqtt_proto::{QoS, v5};
    let response = exchange(&[connect_v5(0x82, b"\x11\0\0\0\x3c", &[b"\0\0", ID])]).await;
    let Ok(Some(v5::Packet::Connack(connack))) = v5::Packet::decode(&response) else { panic!() };
    assert!(!connack.session_present);
    let expected = v5::ConnackProperties {
        session_expiry_interval: Some(0),
        receive_max: Some(16),
        max_qos: Some(QoS::Level1),
        retain_available: Some(false),
        max_packet_size: Some(4096),
        assigned_client_id: connack.properties.assigned_client_id.clone(),
        subscription_id_available: Some(false),
        shared_subscription_available: Some(false),
        ..v5::ConnackProperties::default()
    };
    assert_eq!(connack.properties, expected);
    assert_eq!(expected.assigned_client_id.unwrap().to_string(), "!a1b2c3d4");
}

#[tokio::test(start_paused = true)]
async fn v3_violation_closes_connection() {
    for (statements, packet) in [
        ("1.5.3-1 3.3.2-1", packet(0x30, b"\0\x01\xff")),
        ("1.5.3-2 4.7.3-2", publish("msh/2/c/\0", b"", Some(1), false)),
        ("1.5.3-2 3.8.3-1", subscribe(1, "msh/\0", 0, false)),
        ("3.10.3-1", packet(0xa2, b"\0\x01\0\x01\0")),
        ("2.2.2-1 2.2.2-2", packet(0xc1, b"")),
        ("2.2.2-1 2.2.2-2", packet(0x42, b"\0\x01")),
        ("2.3.1-1", publish(TOPIC, b"", Some(0), false)),
        ("2.3.1-1", subscribe(0, "#", 0, false)),
        ("3.1.0-2", connect(4, 2, &[ID])),
        ("3.3.1-2", with_header(0x38, publish(TOPIC, b"", None, false))),
        ("3.3.1-4", with_header(0x36, publish(TOPIC, b"", Some(1), false))),
        ("3.3.2-2 4.7.1-1", publish("msh/2/c/+", b"", None, false)),
        ("3.3.2-2 4.7.1-1", publish("msh/#/2/e/A/!a1b2c3d4", b"", None, false)),
        ("3.6.1-1", packet(0x60, b"\0\x01")),
        ("3.8.1-1", with_header(0x80, subscribe(1, "#", 0, false))),
        ("3.8.3-3", packet(0x82, b"\0\x01")),
        ("3-8.3-4", subscribe(1, "#", 0x03, false)),
        ("3-8.3-4", subscribe(1, "#", 0x04, false)),
        ("3.10.1-1", packet(0xa0, b"\0\x01\0\x01#")),
        ("3.10.3-2", packet(0xa2, b"\0\x01")),
        ("3.14.1-1", packet(0xe1, b"")),
        ("4.7.3-1", publish("", b"", None, false)),
        ("4.7.3-1", subscribe(1, "", 0, false)),
        ("4.8.0-1", packet(0xc0, b"x")),
        ("4.8.0-1", packet(0x90, b"\0\x01\0")),
    ] {
        assert_eq!(exchange_after_login(false, &[packet]).await, b"", "{statements}");
    }
}

/// Each case also covers 3.14.2-2, 3.14.4-1, 3.14.4-2, 4.13.1-1 and 4.13.2-1.
#[tokio::test(start_paused = true)]
async fn v5_violation_gets_disconnect() {
    for (statements, packet, code) in [
        ("1.5.4-1 3.3.2-1", packet(0x30, b"\0\x01\xff\0"), MALFORMED),
        ("1.5.4-2 4.7.3-2", publish("msh/2/c/\0", b"", None, true), MALFORMED),
        ("1.5.5-1", b"\xc0\x80\0".to_vec(), MALFORMED),
        ("1.5.5-1", packet(0x30, b"\0\x01a\x80\0"), MALFORMED),
        ("2.1.3-1", packet(0xc1, b""), MALFORMED),
        ("2.2.1-3", subscribe(0, "#", 0, true), MALFORMED),
        ("2.2.2-1", packet(0x30, b"\0\x01a"), MALFORMED),
        ("3.1.0-2 3.2.0-2", connect_v5(2, b"", &[ID]), PROTOCOL_ERROR),
        ("3.2.2-11", with_header(0x34, publish(TOPIC, b"", Some(1), true)), 0x9b),
        ("3.2.2-14", with_header(0x31, publish_v5(b"")), 0x9a),
        ("3.2.2-15", b"\x30\x81\x20".to_vec(), 0x95),
        ("3.2.2-17 3.2.2-18 3.3.2-9", publish_v5(b"\x23\0\x01"), 0x94),
        ("3.3.1-2", with_header(0x38, publish_v5(b"")), MALFORMED),
        ("3.3.1-4", with_header(0x36, publish(TOPIC, b"", Some(1), true)), MALFORMED),
        ("3.3.2-2 4.7.0-1", publish("msh/2/c/#", b"", None, true), PROTOCOL_ERROR),
        ("3.3.2-8", publish_v5(b"\x23\0\0"), MALFORMED),
        ("3.3.2-13", publish_v5(b"\x08\0\x01\0"), MALFORMED),
        ("3.3.2-14", publish_v5(b"\x08\0\x01+"), PROTOCOL_ERROR),
        ("3.3.2-19", publish_v5(b"\x03\0\x01\0"), MALFORMED),
        ("3.3.4-6", publish_v5(b"\x0b\x01"), PROTOCOL_ERROR),
        ("3.4.2-1", packet(0x40, b"\0\x01\x01"), MALFORMED),
        ("3.6.1-1", packet(0x60, b"\0\x01"), MALFORMED),
        ("3.8.1-1", with_header(0x80, subscribe(1, "#", 0, true)), MALFORMED),
        ("3.8.3-1", subscribe(1, "msh/\0", 0, true), MALFORMED),
        ("3.8.3-2", packet(0x82, b"\0\x01\0"), MALFORMED),
        ("3.8.3-4", subscribe(1, "$share/a/#", 0x04, true), PROTOCOL_ERROR),
        ("3.8.3-5", subscribe(1, "#", 0x40, true), MALFORMED),
        ("3.10.1-1", packet(0xa0, b"\0\x01\0\0\x01#"), MALFORMED),
        ("3.10.3-1", packet(0xa2, b"\0\x01\0\0\x01\0"), MALFORMED),
        ("3.10.3-2", packet(0xa2, b"\0\x01\0"), MALFORMED),
        ("3.14.1-1", packet(0xe1, b""), MALFORMED),
        ("3.14.2-1", packet(0xe0, b"\x01"), MALFORMED),
        ("3.15.1-1", packet(0xf1, b""), MALFORMED),
        ("4.7.3-1", publish("", b"", None, true), PROTOCOL_ERROR),
        ("4.12.0-7", packet(0xf0, b""), PROTOCOL_ERROR),
    ] {
        assert_eq!(exchange_after_login(true, &[packet]).await, [0xe0, 2, code, 0], "{statements}");
    }
}

#[tokio::test(start_paused = true)]
async fn v3_valid_packets_get_responses() {
    let (all, suback): (_, &[u8]) = (|| subscribe(1, "#", 1, false), b"\x90\x03\0\x01\x01");
    let (qos0, qos1) = (publish(TOPIC, b"x", None, false), publish(TOPIC, b"x", Some(7), false));
    let puback: &[u8] = b"\x40\x02\0\x07";
    let cases = vec![
        ("2.3.1-6 3.3.4-1 4.3.2-2", vec![qos1.clone(), qos1.clone()], puback.repeat(2)),
        (
            "2.3.1-5 3.3.1-3 3.3.1-9 4.3.1-1",
            vec![all(), with_header(0x3b, qos1)],
            [suback, puback, &qos0].concat(),
        ),
        ("3.3.1-12", vec![qos0.clone(), all()], suback.to_vec()),
        (
            "2.3.1-7 3.8.4-1 3.8.4-2 3.8.4-4 3.8.4-5 3.9.3-1 3.9.3-2",
            vec![packet(0x82, b"\0\x09\0\x01#\x02\0\x01a\0\0\x01+\0")],
            b"\x90\x05\0\x09\x01\x80\0".to_vec(),
        ),
        ("3.8.4-3", vec![all(), all(), qos0.clone()], [suback, suback, &qos0].concat()),
        (
            "3.10.4-1 3.10.4-5",
            vec![all(), packet(0xa2, b"\0\x02\0\x05msh/#"), qos0.clone()],
            [suback, b"\xb0\x02\0\x02", &qos0].concat(),
        ),
        (
            "3.10.4-2 3.10.4-4 3.10.4-6",
            vec![all(), packet(0xa2, b"\0\x02\0\x01+\0\x01#"), qos0.clone()],
            [suback, b"\xb0\x02\0\x02"].concat(),
        ),
        (
            "1.5.3-3 4.7.3-4",
            vec![subscribe(1, "\u{feff}msh/2/c/a", 1, false), qos0],
            suback.to_vec(),
        ),
    ];
    assert_responses(false, cases).await;
}

#[tokio::test(start_paused = true)]
async fn v5_valid_packets_get_responses() {
    let (all, suback): (_, &[u8]) = (|| subscribe(1, "#", 1, true), b"\x90\x04\0\x01\0\x01");
    let qos1 = publish(TOPIC, b"x", Some(7), true);
    let puback: &[u8] = b"\x40\x04\0\x07\0\0";
    let mut cases = vec![
        ("2.2.1-5 3.3.4-1 4.3.2-4 4.3.2-5", vec![qos1.clone(), qos1.clone()], puback.repeat(2)),
        (
            "2.2.1-2 3.3.1-3 4.3.1-1",
            vec![all(), with_header(0x3a, qos1)],
            [suback, puback, &publish_v5(b"")].concat(),
        ),
        (
            "2.2.1-6 3.2.2-10 3.8.4-1 3.8.4-2 3.8.4-5 3.8.4-6 3.8.4-7 3.9.3-1 3.9.3-2",
            vec![packet(0x82, b"\0\x09\0\0\x01#\x02\0\x01a\0\0\x01+\0")],
            b"\x90\x06\0\x09\0\x01\x87\0".to_vec(),
        ),
        ("3.8.4-3", vec![all(), subscribe(1, "#", 5, true), publish_v5(b"")], suback.repeat(2)),
        (
            "3.10.4-1 3.10.4-2 3.10.4-4 3.10.4-5 3.10.4-6 3.11.3-1 3.11.3-2",
            vec![all(), packet(0xa2, b"\0\x02\0\0\x01+\0\x01#"), publish_v5(b"")],
            [suback, b"\xb0\x05\0\x02\0\x11\0"].concat(),
        ),
    ];
    for (statements, properties) in [
        ("3.3.2-4", &b"\x01\x01"[..]),
        ("3.3.2-15", b"\x08\0\x01r"),
        ("3.3.2-16", b"\x09\0\x02\0\xff"),
        ("3.3.2-17 3.3.2-18", b"\x26\0\x01z\0\x011\x26\0\x01a\0\x012"),
        ("3.3.2-20", b"\x03\0\x01t"),
    ] {
        let message = publish_v5(properties);
        cases.push((statements, vec![all(), message.clone()], [suback, &message].concat()));
    }
    assert_responses(true, cases).await;
}

/// MQTT 5: 3.1.2-24, 3.1.2-25.
#[tokio::test(start_paused = true)]
async fn v5_packets_over_client_limit_are_discarded() {
    let response = exchange(&[
        connect_v5(2, b"\x27\0\0\0\x40", &[ID]),
        packet(0x82, &[&b"\0\x01\0"[..], &b"\0\x01#\0".repeat(64)].concat()),
        publish_v5(&[&b"\x09\0\x40"[..], &[7; 64]].concat()),
        publish_v5(b""),
    ])
    .await;
    let after_connack = &response[2 + usize::from(response[1])..];
    assert_eq!(after_connack, [&publish_v5(b""), PINGRESP].concat());
}

/// MQTT 3.1.1: 4.3.2-2, 4.8.0-2. MQTT 5: 4.3.2-4.
#[tokio::test(start_paused = true)]
async fn text_that_was_not_stored_is_not_acknowledged() {
    let text = br#"{"message_id":"m","source_node_id":"!00000007","gateway_node_id":"!a1b2c3d4","text":"hi"}"#;
    for (is_v5, response) in [(false, &b""[..]), (true, b"\xe0\x02\x89\0")] {
        let later = publish(TOPIC, b"", Some(2), is_v5);
        let packets = [[publish("kosmo/mesh/inbound", text, Some(1), is_v5), later].concat()];
        assert_eq!(exchange_after_login(is_v5, &packets).await, response);
    }
}

#[tokio::test(start_paused = true)]
async fn gateway_with_wildcard_in_channel_name_stays_connected() {
    let packets = vec![
        subscribe(1, "#", 0, false),
        subscribe(2, "msh/2/e/#hiking/+", 1, false),
        publish("msh/2/e/#hiking/!a1b2c3d4", b"", None, false),
        publish("msh/2/json/C++/!a1b2c3d4", b"{}", None, false),
    ];
    let subacks = b"\x90\x03\0\x01\0\x90\x03\0\x02\x80".to_vec();
    assert_responses(false, vec![("departure from 3.3.2-2 and 4.7.1-2", packets, subacks)]).await;
}
