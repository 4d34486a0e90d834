use heliograph_contracts::entities::TestEntity;

use super::*;
use crate::{
    accounts::{rows::VirtualNode, rules::set_node},
    blocks::{ALL_WEB_USERS, BlockChange},
    gateways::gateway_entity,
    messages::{
        rows::PacketContent,
        rules::{SendRequest, get_message, send},
    },
    nodes::{apply_command, node_entity},
    plans::PlanCatalog,
    world_test::TestWorld,
};

#[test]
fn node_number_has_single_owner() {
    let mut web = TestEntity::new(node_entity(7));
    web.transact(|txn| claim_number(txn, "alice")).unwrap();
    web.transact(|txn| claim_number(txn, "alice")).unwrap();
    assert_eq!(web.transact(|txn| claim_number(txn, "bob")).unwrap_err(), ClaimError::Taken);
    let rx = RxMetadata { gateway: 9, hops: 0, rssi: 0, snr: 0.0 };
    // Nobody on the mesh speaks for her.
    let identity =
        web.transact(|txn| record_heard(txn, &UplinkPayload::Other, (rx, false))).unwrap().0;
    assert_eq!(identity, None);
    let mut radio = TestEntity::new(node_entity(8));
    let user = NodeUser { long_name: "B".into(), short_name: "B".into(), key: None };
    let payload = UplinkPayload::NodeInfo(user);
    assert!(radio.transact(|txn| record_heard(txn, &payload, (rx, false))).unwrap().0.is_some());
    assert_eq!(radio.transact(|txn| claim_number(txn, "alice")).unwrap_err(), ClaimError::Taken);
}

#[test]
fn first_radio_key_is_pinned() {
    let mut radio = TestEntity::new(node_entity(8));
    let user = |key| NodeUser { long_name: "B".into(), short_name: "B".into(), key: Some(key) };
    let rx = RxMetadata { gateway: 9, hops: 0, rssi: 0, snr: 0.0 };
    for key in [[1; 32], [2; 32]] {
        let payload = UplinkPayload::NodeInfo(user(key));
        let (identity, _) = radio.transact(|txn| record_heard(txn, &payload, (rx, false))).unwrap();
        assert_eq!(identity, Some(RadioIdentity { key: Some([1; 32]) }));
    }
}

#[test]
fn gateway_name_survives_nameless_reports_from_others() {
    let name_after = |gateways: &[u32]| {
        let mut radio = TestEntity::new(node_entity(9));
        for gateway in gateways {
            // Others know the key alone.
            let name = if *gateway == gateways[0] { "B" } else { "" };
            let (long_name, short_name) = (name.into(), name.into());
            let payload =
                UplinkPayload::NodeInfo(NodeUser { long_name, short_name, key: Some([1; 32]) });
            let rx = RxMetadata { gateway: *gateway, hops: 0, rssi: 0, snr: 0.0 };
            radio.transact(|txn| record_heard(txn, &payload, (rx, false))).unwrap();
        }
        radio.get::<NodeRow>("").unwrap().unwrap().user.unwrap().long_name
    };
    assert_eq!(name_after(&[9, 1, 2, 3, 4, 5, 6]), "B");
    // Who is none and allows it no more has none.
    assert_eq!(name_after(&[8, 1]), "");
}

/// Alice writes to a radio that one gateway hears.
fn world_with_message(content: PacketContent) -> TestWorld {
    let mut world = TestWorld::default();
    let alice = account_entity("alice");
    let virtual_node = VirtualNode { number: 7, key: [1; 32], name: "Alice".into() };
    world.transact(&alice, |txn| set_node(txn, &virtual_node)).unwrap();
    let payload = UplinkPayload::NodeInfo(NodeUser {
        long_name: "B".into(),
        short_name: "B".into(),
        key: None,
    });
    let rx = RxMetadata { gateway: 9, hops: 0, rssi: 0, snr: 0.0 };
    world.transact(&node_entity(8), |txn| record_heard(txn, &payload, (rx, true))).unwrap();
    let requests = [SendRequest { id: "m".into(), to: 8, contents: vec![content], hops: 3 }];
    let send = |txn: &mut Transaction<'_>| send(txn, ("alice", &PlanCatalog::default()), &requests);
    world.transact(&alice, send).unwrap();
    world
}

/// The gateway says that it took the message.
fn complete_first_job(world: &mut TestWorld) {
    let (key, _) =
        world.transact(&gateway_entity(9), gateways::rules::read_schedule).unwrap().jobs.remove(0);
    world.transact(&gateway_entity(9), |txn| gateways::rules::complete_job(txn, &key, 9)).unwrap();
}

/// How the message is, and why.
fn message_state(world: &mut TestWorld) -> (MessageState, Option<FailureReason>) {
    let row =
        world.transact(&account_entity("alice"), |txn| get_message(txn, "m")).unwrap().unwrap();
    (row.state(), row.reason)
}

#[test]
fn unacknowledged_message_fails_within_minutes_when_gateway_disappears() {
    let mut world = world_with_message(PacketContent::encrypted(5, vec![7; 40]));
    complete_first_job(&mut world);
    // And is never seen again.
    world.advance(Duration::from_secs(14 * 60));
    assert_eq!(message_state(&mut world), (MessageState::Transmitted, None));
    world.advance(Duration::from_secs(2 * 60));
    assert_eq!(
        message_state(&mut world),
        (MessageState::Failed, Some(FailureReason::NoAcknowledgement))
    );
}

#[test]
fn plaintext_rejected_by_gateway_is_not_marked_transmitted() {
    let content = PacketContent::plaintext("m", "hi".into());
    let packet_id = content.packet_id;
    let mut world = world_with_message(content);
    let mut report = |error| {
        let report = |txn: &mut Transaction<'_>| {
            on_routing_status(txn, PacketOrigin::Gateway(9), packet_id, error)
        };
        world.transact(&node_entity(8), report).unwrap();
        let row =
            world.transact(&account_entity("alice"), |txn| get_message(txn, "m")).unwrap().unwrap();
        row.history.iter().map(|(state, _)| *state).collect::<Vec<_>>()
    };
    assert_eq!(report(32), [MessageState::Pending, MessageState::Queued, MessageState::Failed]);
    // The radio may have found some later.
    assert_eq!(report(0)[3..], [MessageState::Delivered]);
}

#[test]
fn plaintext_start_cannot_undo_encrypted_stop() {
    let mut world = TestWorld::default();
    let mut packet_ids = 1..;
    let mut is_open_after = |change, is_authenticated| {
        let packet_id = packet_ids.next().unwrap();
        world
            .transact(&node_entity(8), |txn| {
                apply_command(txn, packet_id, Some(change), is_authenticated)
            })
            .unwrap()
    };
    let [stop, start] = [BlockChange::Block(ALL_WEB_USERS), BlockChange::Unblock(ALL_WEB_USERS)];
    assert!(!is_open_after(stop, true));
    assert!(!is_open_after(start, false), "somebody else may have said so");
    assert!(is_open_after(start, true));
    assert!(!is_open_after(stop, false));
    assert!(is_open_after(start, false));
}

#[test]
fn reply_implicitly_acknowledges_last_plaintext() {
    let mut world = world_with_message(PacketContent::plaintext("m", "hi".into()));
    let reply = |world: &mut TestWorld, gateway| {
        let reply = |txn: &mut Transaction<'_>| {
            apply_implicit_ack(txn, gateway)?;
            crate::nodes::find_reply_target(txn, gateway)
        };
        world.transact(&node_entity(8), reply).unwrap().map(|(target, _)| target.account)
    };
    assert_eq!(reply(&mut world, 9), None, "it was not on the air yet");
    complete_first_job(&mut world);
    assert_eq!(reply(&mut world, 10), None);
    assert_eq!(reply(&mut world, 9), Some("alice".into()));
    assert_eq!(message_state(&mut world), (MessageState::Delivered, None));
}
