//! Tests of the simulated faults and commands, as seen by a hand-written web user.

use heliograph_mesh_wire::{Data, NodeNum, PacketBuilder, RoutingError, User};

use crate::{
    RadioAction, RadioSimConfig, RadioSimEvent, SendTextError,
    simulator_tests::{SECOND, WebUser, announced_keys, channel, decrypt_envelope},
};

/// A mesh of two radios that know each other and the web user.
fn mesh(config: RadioSimConfig) -> WebUser {
    let mut web = WebUser::with_config(RadioSimConfig { nodes: 2, ..config });
    web.send_node_info();
    web.advance(10 * SECOND);
    web.radio.take_events();
    web
}

impl WebUser {
    fn apply(&mut self, radio: usize, action: RadioAction) {
        self.radio.apply(radio, action, self.now);
    }

    fn number_of(&self, radio: usize) -> NodeNum {
        self.radio.node_numbers().nth(radio).unwrap()
    }

    /// Sends a text that is encrypted for `key`, and returns the radio's routing result, if any.
    fn result_with_key(&mut self, radio: usize, key: &[u8; 32]) -> Option<RoutingError> {
        let id = self.send_text(self.number_of(radio), key, "hello");
        let received = self.advance(30 * SECOND);
        let mut results = received.iter().filter_map(|sent| decrypt_envelope(sent).1.as_routing());
        results.find(|result| result.0 == id).map(|result| result.1.try_into().unwrap())
    }

    fn result_of_text(&mut self, radio: usize) -> Option<RoutingError> {
        self.result_with_key(radio, &self.radio.public_key(radio))
    }

    fn send_on_channel(&mut self, to: NodeNum, data: &Data) {
        let outgoing = PacketBuilder { want_ack: false, ..self.outgoing(to) };
        self.publish(&outgoing.channel_envelope(&channel(), data, self.number));
    }

    fn count_texts(&mut self) -> usize {
        let events = self.radio.take_events();
        events.iter().filter(|event| matches!(event, RadioSimEvent::Text { .. })).count()
    }
}

#[test]
fn restarted_gateway_disconnects_and_drops_texts_until_user_is_announced() {
    let mut web = mesh(RadioSimConfig::default());
    assert_eq!(web.result_of_text(1), Some(RoutingError::None));
    web.radio.take_events();
    web.apply(0, RadioAction::Restart);
    assert_eq!(web.radio.take_events(), [RadioSimEvent::Disconnected]);
    web.radio.on_connected(web.now);
    web.radio.handle_input(&[0x20, 2, 0, 0]);
    assert_eq!(announced_keys(&web.advance(SECOND)).len(), 1);
    assert_eq!(web.result_of_text(1), None);
    web.send_node_info();
    assert_eq!(web.result_of_text(1), Some(RoutingError::None));
}

#[test]
fn gateway_that_forgot_the_target_drops_texts_until_it_hears_the_target() {
    let mut web = mesh(RadioSimConfig::default());
    web.apply(0, RadioAction::ForgetNode(web.number_of(1)));
    assert_eq!(web.result_of_text(1), None);
    web.apply(1, RadioAction::Announce);
    web.advance(5 * SECOND);
    assert_eq!(web.result_of_text(1), Some(RoutingError::None));
}

#[test]
fn restarted_radio_shows_a_repeated_packet_again_and_keeps_contacts() {
    let mut web = mesh(RadioSimConfig::default());
    let (number, public_key) = (web.number, web.key.public_key());
    web.apply(1, RadioAction::ImportContact { number, name: "Alice".into(), public_key });
    let outgoing = web.outgoing(web.number_of(1));
    let shared = web.key.shared_key(&web.radio.public_key(1)).unwrap();
    let ciphertext = shared.encrypt(&Data::text("hi"), number, outgoing.id, 1);
    let envelope = outgoing.pki_envelope(ciphertext.into(), number);
    for (restarts, shown) in [(false, 1), (false, 0), (true, 1)] {
        if restarts {
            web.apply(1, RadioAction::Restart);
        }
        web.publish(&envelope);
        web.advance(30 * SECOND);
        assert_eq!(web.count_texts(), shown);
    }
}

#[test]
fn duplicate_is_acknowledged_only_if_it_was_not_forwarded() {
    for (radio, expected) in [(0, 1), (1, 0)] {
        let mut web = mesh(RadioSimConfig::default());
        let outgoing = web.outgoing(web.number_of(radio));
        let shared = web.key.shared_key(&web.radio.public_key(radio)).unwrap();
        let ciphertext = shared.encrypt(&Data::text("hi"), web.number, outgoing.id, 1);
        let envelope = outgoing.pki_envelope(ciphertext.into(), web.number);
        web.publish(&envelope);
        assert_eq!(web.advance(30 * SECOND).len(), 3);
        web.publish(&envelope);
        assert_eq!((web.advance(30 * SECOND).len(), web.count_texts()), (expected, 1));
    }
}

#[test]
fn reset_radio_keeps_its_number_and_cannot_read_texts_for_its_old_key() {
    let mut web = mesh(RadioSimConfig::default());
    let (number, old_key) = (web.number_of(1), web.radio.public_key(1));
    web.apply(1, RadioAction::ChangeKey);
    let new_key = web.radio.public_key(1);
    assert_ne!(new_key, old_key);
    assert_eq!(announced_keys(&web.advance(5 * SECOND)), [(number, new_key)]);
    assert_eq!(web.result_with_key(1, &old_key), Some(RoutingError::UnknownKey));
    web.send_node_info();
    assert_eq!(web.result_with_key(1, &old_key), Some(RoutingError::NoChannel));
    assert_eq!(web.result_with_key(1, &new_key), Some(RoutingError::None));
}

#[test]
fn radio_out_of_coverage_neither_receives_nor_is_heard() {
    let mut web = mesh(RadioSimConfig::default());
    web.apply(1, RadioAction::LeaveCoverage);
    web.apply(1, RadioAction::Announce);
    assert_eq!(web.advance(30 * SECOND), []);
    assert_eq!((web.result_of_text(1), web.count_texts()), (None, 0));
    web.apply(1, RadioAction::EnterCoverage);
    assert_eq!((web.result_of_text(1), web.count_texts()), (Some(RoutingError::None), 1));
}

#[test]
fn roaming_radio_is_reached_only_through_its_current_gateway() {
    let mut home = mesh(RadioSimConfig::default());
    let mut away = mesh(RadioSimConfig { name: "Away".into(), ..RadioSimConfig::default() });
    // The user's packet ids must not repeat those that the radio has seen at home.
    (0..10).for_each(|_| _ = away.outgoing(NodeNum::BROADCAST));
    assert_eq!(away.radio.add_radio(home.radio.remove_radio(1), away.now), 2);
    assert_eq!((home.result_of_text(1), away.result_of_text(2)), (None, None));
    away.apply(2, RadioAction::Announce);
    away.advance(5 * SECOND);
    assert_eq!(away.result_of_text(2), Some(RoutingError::None));
    assert_eq!(home.radio.add_radio(away.radio.remove_radio(2), home.now), 1);
    assert_eq!(home.result_of_text(1), Some(RoutingError::None));
}

#[test]
fn radio_requests_node_info_of_unknown_sender_at_most_every_10_minutes() {
    let mut web = mesh(RadioSimConfig::default());
    web.apply(1, RadioAction::ForgetAllNodes);
    let result = web.radio.send_text(1, web.number, "hi", web.now);
    assert_eq!(result, Err(SendTextError::UnknownRecipient));
    for (pause, expected) in [(0, 0), (600, 1), (0, 0)] {
        web.advance(pause * SECOND);
        web.send_on_channel(NodeNum::BROADCAST, &Data::text("hello all"));
        let requests: Vec<_> = web.advance(10 * SECOND).iter().map(decrypt_envelope).collect();
        assert_eq!(requests.len(), expected);
        for (packet, data) in requests {
            assert!(packet.to == web.number.0 && data.want_response && data.as_user().is_some());
        }
    }
    web.apply(1, RadioAction::RequestNodeInfo(web.number));
    assert!(decrypt_envelope(&web.advance(5 * SECOND)[0]).1.want_response);
}

#[test]
fn radio_ignores_a_repeated_node_info_request() {
    let mut web = mesh(RadioSimConfig::default());
    let user = User::new(web.number, "alice [web]", "ali", &web.key.public_key());
    for expected in [1, 0] {
        web.advance(600 * SECOND);
        web.send_on_channel(web.number_of(1), &Data::user(&user, true));
        assert_eq!(announced_keys(&web.advance(10 * SECOND)).len(), expected);
    }
}

#[test]
fn packets_without_consent_reach_only_a_private_server() {
    for is_server_private in [true, false] {
        let mut web = mesh(RadioSimConfig { is_server_private, ..RadioSimConfig::default() });
        web.apply(1, RadioAction::SetOkToMqtt(false));
        web.apply(1, RadioAction::Announce);
        let received = web.advance(5 * SECOND);
        assert_eq!(received.len(), usize::from(is_server_private));
        assert!(received.iter().all(|envelope| !decrypt_envelope(envelope).1.allows_mqtt()));
        // The gateway cannot read the flag in a direct text, so it publishes the text.
        web.radio.send_text(1, web.number, "hi", web.now).unwrap();
        assert_eq!(web.advance(5 * SECOND)[0].channel_id, "PKI");
    }
}

#[test]
fn broadcast_reaches_other_radios_and_the_server() {
    let mut web = mesh(RadioSimConfig::default());
    web.apply(1, RadioAction::Broadcast(Data::text("hello all")));
    assert_eq!(decrypt_envelope(&web.advance(5 * SECOND)[0]).1.as_text(), Some("hello all"));
    let (from, name) = (web.number_of(1), Some("Radio 2".into()));
    let heard = RadioSimEvent::Broadcast { radio: 0, from, name, text: "hello all".into() };
    assert_eq!(web.radio.take_events(), [heard]);
}
