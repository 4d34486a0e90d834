//! Tests in which an application sends plaintext-mode texts through the gateway radio's client API.

use std::time::Duration;

use heliograph_mesh_wire::{
    Channel, Data, NodeNum, Packet, PacketBuilder, Payload, RoutingError, SecretKey, User,
    stream::{
        CONFIG_ONLY_ID, FrameDecoder, FromRadio, FromRadioPayload, MqttProxyMessage, ToRadio,
        ToRadioPayload, encode_frame,
    },
};

use crate::{RadioSim, RadioSimConfig, RadioSimEvent, Seed};

const SECOND: Duration = Duration::from_secs(1);

struct TestApp {
    radio: RadioSim,
    decoder: FrameDecoder,
    now: Duration,
}

impl TestApp {
    /// Creates an application connected to the first of two radios that have exchanged keys.
    fn new(ignores_mqtt: bool) -> Self {
        let config = RadioSimConfig {
            nodes: 2,
            proxy_enabled: true,
            ignores_mqtt,
            ..RadioSimConfig::default()
        };
        let radio = RadioSim::new(config, &Seed { identity: [7; 32], run: [8; 32] }).unwrap();
        let mut app = Self { radio, decoder: FrameDecoder::default(), now: Duration::ZERO };
        app.radio.on_connected(Duration::ZERO);
        app.send(ToRadioPayload::WantConfig(CONFIG_ONLY_ID));
        app.advance(10 * SECOND);
        app.radio.take_events();
        app
    }

    fn numbers(&self) -> [NodeNum; 2] {
        let numbers: Vec<_> = self.radio.node_numbers().collect();
        numbers.try_into().unwrap()
    }

    fn send(&mut self, payload: ToRadioPayload) {
        self.radio.handle_input(&encode_frame(&ToRadio { payload: Some(payload) }));
    }

    fn send_text(&mut self, to: NodeNum, id: u32, text: &str) {
        let payload = Some(Payload::Decoded(Data::text(text)));
        let from = self.numbers()[0].0;
        let packet = Packet {
            from,
            to: to.0,
            id,
            hop_limit: 3,
            want_ack: true,
            payload,
            ..Packet::default()
        };
        self.send(ToRadioPayload::Packet(packet));
    }

    /// Advances simulated time and returns the packets and queue statuses that the radio sent to
    /// the application.
    fn advance(&mut self, duration: Duration) -> Vec<FromRadioPayload> {
        let end = self.now + duration;
        loop {
            self.radio.tick(self.now);
            self.decoder.feed(&self.radio.take_output());
            let next = self.radio.deadline();
            if next > end {
                break;
            }
            self.now = next;
        }
        self.now = end;
        let messages = std::iter::from_fn(|| self.decoder.next_message::<FromRadio>());
        let payload = messages.filter_map(|message| message.payload);
        payload
            .filter(|payload| {
                matches!(payload, FromRadioPayload::Packet(_) | FromRadioPayload::QueueStatus(_))
            })
            .collect()
    }

    /// Advances simulated time and returns each queue status or routing result as (sender, packet
    /// id, error code).
    fn collect_results(&mut self, duration: Duration) -> Vec<(NodeNum, u32, i32)> {
        let own = self.numbers()[0];
        let results = self.advance(duration).into_iter().filter_map(|payload| match payload {
            FromRadioPayload::QueueStatus(status) => {
                Some((NodeNum(0), status.packet_id, status.error))
            }
            FromRadioPayload::Packet(packet) => {
                assert_eq!(packet.recipient(), own);
                let (id, error) = decoded(&packet).as_routing()?;
                Some((packet.sender(), id, error))
            }
            _ => None,
        });
        results.collect()
    }
}

fn decoded(packet: &Packet) -> &Data {
    let Some(Payload::Decoded(data)) = &packet.payload else {
        panic!("expected a decrypted payload")
    };
    data
}

const QUEUE_STATUS: NodeNum = NodeNum(0);

#[test]
fn app_text_is_sent_as_radio_and_reply_is_delivered() {
    let mut app = TestApp::new(true);
    let [own, other] = app.numbers();
    app.send_text(other, 77, "Alice [web]: hello");
    assert_eq!(app.collect_results(10 * SECOND), [(QUEUE_STATUS, 77, 0), (other, 77, 0)]);
    let name = Some("Radio".to_owned());
    let text = RadioSimEvent::Text { radio: 1, from: own, name, text: "Alice [web]: hello".into() };
    assert!(app.radio.take_events().contains(&text));

    app.radio.send_text(1, own, "hello Alice", app.now).unwrap();
    let received = app.advance(10 * SECOND);
    // The application must receive two packets from the other radio. The first is the text, which
    // the gateway radio acknowledges. In the second packet, the other radio confirms that it
    // received the gateway's acknowledgment.
    let [FromRadioPayload::Packet(packet), FromRadioPayload::Packet(_)] = &received[..] else {
        panic!("{}", received.len())
    };
    assert_eq!((packet.sender(), packet.recipient()), (other, own));
    assert_eq!(decoded(packet).as_text(), Some("hello Alice"));
    assert_eq!((packet.rx_rssi, packet.hops(), packet.via_mqtt), (-71, Some(0), false));
}

#[test]
fn rejected_text_reports_routing_error() {
    let mut app = TestApp::new(false);
    let [own, other] = app.numbers();
    let [unknown_key, too_large, rate_limited] =
        [RoutingError::RecipientsKeyUnknown, RoutingError::TooLarge, RoutingError::RateLimited]
            .map(i32::from);
    app.send_text(NodeNum(9), 1, "who are you?");
    assert_eq!(
        app.collect_results(3 * SECOND),
        [(QUEUE_STATUS, 1, unknown_key), (own, 1, unknown_key)]
    );
    app.send_text(other, 2, &"a".repeat(221));
    assert_eq!(
        app.collect_results(3 * SECOND),
        [(QUEUE_STATUS, 2, too_large), (own, 2, too_large)]
    );
    // Send two texts without a pause. The radio rejects the second text because of its rate limit.
    // When that text is sent again, the radio drops it as a duplicate.
    app.send_text(other, 3, "one");
    app.send_text(other, 4, "two");
    let results = app.collect_results(10 * SECOND);
    assert_eq!(
        results,
        [(QUEUE_STATUS, 3, 0), (QUEUE_STATUS, 4, 0), (own, 4, rate_limited), (other, 3, 0)]
    );
    app.send_text(other, 4, "two");
    assert_eq!(app.collect_results(10 * SECOND), []);
}

#[test]
fn radio_ignoring_mqtt_learns_no_keys_from_it() {
    let key = SecretKey::new([1; 32]);
    let web_user = NodeNum::from_public_key(&key.public_key());
    let user = Data::user(&User::new(web_user, "alice [web]", "ali", &key.public_key()), false);
    let channel = Channel::new("LongFast", &[1]).unwrap();
    let node_info = PacketBuilder::new(web_user, NodeNum::BROADCAST, 1)
        .channel_envelope(&channel, &user, web_user);
    for (ignores_mqtt, error) in
        [(true, RoutingError::RecipientsKeyUnknown), (false, RoutingError::MaxRetransmit)]
    {
        let mut app = TestApp::new(ignores_mqtt);
        let own = app.numbers()[0];
        app.send(ToRadioPayload::MqttProxy(MqttProxyMessage {
            topic: "t".into(),
            data: node_info.to_bytes(),
        }));
        app.advance(10 * SECOND);
        app.send_text(web_user, 5, "is anybody there?");
        let results = app.collect_results(60 * SECOND);
        assert_eq!(results.last(), Some(&(own, 5, error.into())));
    }
}
