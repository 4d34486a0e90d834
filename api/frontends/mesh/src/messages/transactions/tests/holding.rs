//! Tests for messages to a radio that is out of range, and for gateways that forget web users.

use super::*;
use crate::{
    gateways::transactions::{record_announcement, record_login},
    model::{account::SERVICE_ACCOUNT, node::list_deliveries},
    plan_catalog::Plan,
    plans::{grants::grant_plan, members},
};

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(60 * 60);
const MAX_RETRANSMIT: u32 = 5;

impl Fixture {
    /// Reports a packet of the radio that is neither an announcement nor an acknowledgment, and
    /// waits for a resend to start.
    fn hear_packet(&mut self, gateway: u32, hops: u8) {
        let rx = RxMetadata { gateway, hops, rssi: -90, snr: 8.5 };
        let record = |txn: &mut Transaction<'_>| {
            nodes::radio_delivery::record_heard(
                txn,
                &UplinkPayload::Other,
                Audience::Everyone,
                (rx, true),
            )
        };
        self.0.transact(&node_entity(RADIO), record).unwrap();
        self.0.advance(5 * SECOND);
    }

    /// Lets the gateway transmit for `duration`, without any response from the radio. Returns the
    /// transmitted packet ids.
    fn transmit_unanswered(&mut self, gateway: u32, duration: Duration) -> Vec<u32> {
        let mut packets = Vec::new();
        for _ in 0..duration.as_secs() / 10 {
            packets.extend(self.transmit(gateway));
            self.0.advance(10 * SECOND);
        }
        packets
    }

    /// Lets the gateway transmit, and the radio acknowledge, until nothing is queued. Returns the
    /// transmitted packet ids.
    fn transmit_answered(&mut self, gateway: u32) -> Vec<u32> {
        let next = || {
            let packet = self.transmit(gateway)?;
            self.report_status(packet, 0);
            self.0.advance(5 * SECOND);
            Some(packet)
        };
        std::iter::from_fn(next).take(100).collect()
    }

    fn report_duplicate(&mut self, packet: u32) {
        let report = |txn: &mut Transaction<'_>| {
            nodes::radio_delivery::on_duplicate_ack(txn, (WEB_USER, packet), 9)
        };
        self.0.transact(&node_entity(RADIO), report).unwrap();
    }

    fn announce(&mut self, gateway: u32, sender: u32) {
        self.0.transact(&gateway_entity(gateway), |txn| record_announcement(txn, sender)).unwrap();
    }

    fn used_quota(&mut self) -> u32 {
        let read = |txn: &mut Transaction<'_>| txn.get::<AccountRow>("");
        self.0.transact(&account_entity("alice"), read).unwrap().unwrap().usage.sent
    }

    fn refund_count(&mut self) -> u64 {
        self.0.transact(&totals::totals_entity(), totals::Totals::load).unwrap().refunded
    }
}

/// Returns a fixture in which the message "m" is held, because the radio has left gateway 9.
fn mesh_with_held_message(packet_ids: &[u32]) -> Fixture {
    let mut mesh = Fixture::new(&[9]);
    mesh.1 =
        PlanCatalog(vec![Plan { name: "free".into(), messages: Some(100), ..Plan::default() }]);
    mesh.send("m", packet_ids).unwrap();
    assert_eq!(mesh.transmit_unanswered(9, 15 * MINUTE), [packet_ids[0]; 3]);
    mesh
}

#[test]
fn held_message_is_resent_when_radio_is_heard() {
    // Gateway 8 has never heard the radio before.
    for gateway in [9, 8] {
        let mut mesh = mesh_with_held_message(&[5]);
        mesh.0.advance(20 * HOUR);
        let row = mesh.message("m");
        assert_eq!((row.state(), row.is_waiting_for_radio), (MessageState::Transmitted, true));
        assert_eq!(mesh.jobs(9), [], "an absent radio should cost no airtime");
        mesh.hear_packet(gateway, 0);
        assert_eq!(mesh.transmit_answered(gateway), [5]);
        let row = mesh.message("m");
        assert_eq!((row.state(), row.is_waiting_for_radio), (MessageState::Delivered, false));
        assert_eq!((row.history.len(), row.is_refunded, mesh.used_quota()), (4, false, 1));
    }
}

#[test]
fn resend_uses_gateway_that_heard_radio_despite_better_signal_elsewhere() {
    let mut mesh = mesh_with_held_message(&[5]);
    mesh.hear_radio(9);
    mesh.hear_packet(8, 3);
    assert_eq!((mesh.transmit(9), mesh.transmit(8)), (None, Some(5)));
}

#[test]
fn expired_message_is_refunded_once_and_late_ack_is_free() {
    let mut mesh = mesh_with_held_message(&[5]);
    mesh.0.advance(23 * HOUR);
    assert_eq!((mesh.state("m"), mesh.used_quota()), (MessageState::Transmitted, 1));
    mesh.0.advance(HOUR);
    let row = mesh.message("m");
    assert_eq!(
        (row.state(), row.reason, row.is_refunded, row.is_waiting_for_radio),
        (MessageState::Failed, Some(FailureReason::NoAcknowledgement), true, false)
    );
    mesh.hear_packet(9, 0);
    assert_eq!(mesh.transmit(9), None, "a failed message should not be resent");
    mesh.0.advance(23 * HOUR);
    mesh.report_status(5, 0);
    mesh.0.advance(48 * HOUR);
    let row = mesh.message("m");
    assert_eq!((row.state(), row.reason, row.is_refunded), (MessageState::Delivered, None, true));
    assert_eq!((mesh.used_quota(), mesh.refund_count()), (0, 1));
}

#[test]
fn radio_without_requested_response_causes_no_refund() {
    const NO_RESPONSE: u32 = 8;
    let mut mesh = mesh_with_held_message(&[5]);
    mesh.report_status(5, NO_RESPONSE);
    assert_eq!((mesh.state("m"), mesh.used_quota()), (MessageState::Delivered, 1));
}

#[test]
fn refunded_message_cannot_take_acknowledgment_of_later_message() {
    let mut mesh = mesh_with_held_message(&[5, 6]);
    mesh.0.advance(24 * HOUR);
    assert_eq!(mesh.state("m"), MessageState::Failed);
    mesh.send("n", &[6]).unwrap();
    assert_eq!(mesh.message("n").reason, Some(FailureReason::PacketUsed));
}

#[test]
fn expired_message_leaves_nothing_at_radio() {
    let mut mesh = mesh_with_held_message(&[5]);
    mesh.0.advance(49 * HOUR);
    mesh.report_status(5, 0);
    assert_eq!((mesh.state("m"), mesh.refund_count()), (MessageState::Failed, 1));
    mesh.0.advance(31 * 24 * HOUR);
    assert!(mesh.0.is_empty(&node_entity(RADIO)));
}

#[test]
fn member_of_shared_plan_is_refunded_for_rejected_message() {
    let mut mesh = Fixture::new(&[9]);
    let free = Plan { name: "free".into(), messages: Some(0), ..Plan::default() };
    let club = Plan { name: "club".into(), messages: Some(1), members: Some(5), ..Plan::default() };
    mesh.1 = PlanCatalog(vec![free, club]);
    let owner = account_entity("owner");
    mesh.0.transact(&owner, |txn| grant_plan(txn, "club", 1)).unwrap();
    mesh.0
        .transact(&account_entity("alice"), |txn| members::set_owner(txn, Some("owner")))
        .unwrap();
    assert!(mesh.0.transact(&owner, |txn| members::add(txn, &mesh.1, ("alice", "A"))).unwrap());
    mesh.send("m", &[5]).unwrap();
    mesh.transmit(9);
    assert!(matches!(mesh.send("n", &[6]), Err(SendError::Quota(QuotaError::Exhausted(_)))));
    mesh.report_status(5, 6);
    assert_eq!(mesh.send("n", &[6]), Ok(MessageState::Queued));
}

#[test]
fn held_messages_arrive_in_order() {
    let mut mesh = mesh_with_held_message(&[9]);
    // Each new message first probes for the radio with the oldest one.
    for (id, packet) in [("n", 7), ("o", 8), ("p", 6)] {
        mesh.send(id, &[packet]).unwrap();
        assert_eq!(mesh.transmit_unanswered(9, 5 * MINUTE), [9, 9, packet, packet]);
    }
    // The radio appears briefly, and is gone before the resend.
    mesh.hear_packet(9, 0);
    assert_eq!(mesh.transmit_unanswered(9, 5 * MINUTE), [9, 9]);
    mesh.hear_packet(9, 0);
    assert_eq!(mesh.jobs(9).len(), 1, "held messages should be resent one at a time");
    assert_eq!(mesh.transmit_answered(9), [9, 7, 8, 6]);
}

#[test]
fn new_message_to_silently_returned_radio_follows_held_message() {
    let mut mesh = mesh_with_held_message(&[5]);
    mesh.send("n", &[4]).unwrap();
    mesh.0.advance(5 * SECOND);
    assert_eq!(mesh.transmit_answered(9), [5, 4]);
    assert_eq!([mesh.state("m"), mesh.state("n")], [MessageState::Delivered; 2]);
}

/// A radio that has a packet already may ignore its repeats instead of acknowledging them again:
/// <https://github.com/meshtastic/firmware/issues/1610>
#[test]
fn message_whose_ack_was_lost_does_not_block_later_messages() {
    let mut mesh = mesh_with_held_message(&[5]);
    mesh.send("n", &[6]).unwrap();
    mesh.transmit_unanswered(9, 5 * MINUTE);
    for _ in 0..2 {
        mesh.hear_packet(9, 0);
        assert_eq!(mesh.transmit_unanswered(9, 5 * MINUTE), [5, 5]);
    }
    mesh.hear_packet(9, 0);
    assert_eq!(mesh.transmit(9), Some(6));
}

#[test]
fn ack_of_duplicate_does_not_prove_delivery() {
    for (error, expected) in [(0, MessageState::Delivered), (6, MessageState::Failed)] {
        let mut mesh = mesh_with_held_message(&[5, 6]);
        mesh.report_duplicate(5);
        assert_eq!((mesh.state("m"), mesh.transmit(9)), (MessageState::Transmitted, Some(6)));
        mesh.report_duplicate(5);
        mesh.report_status(6, error);
        mesh.report_duplicate(6);
        assert_eq!(mesh.state("m"), expected);
    }
    let mut mesh = mesh_with_held_message(&[5]);
    mesh.report_duplicate(5);
    let reason = Some(FailureReason::NoAcknowledgement);
    assert_eq!((mesh.message("m").reason, mesh.used_quota()), (reason, 0));
}

#[test]
fn any_ack_of_first_transmission_proves_delivery() {
    let mut mesh = Fixture::new(&[9]);
    mesh.send("m", &[5, 6]).unwrap();
    mesh.transmit(9);
    mesh.report_duplicate(5);
    assert_eq!((mesh.state("m"), mesh.transmit(9)), (MessageState::Delivered, None));
}

#[test]
fn rejected_service_reply_leaves_no_row() {
    let mut mesh = Fixture::new(&[9]);
    let reply = DeliveryRequest {
        to: RADIO,
        account: SERVICE_ACCOUNT.into(),
        message_id: String::new(),
        sender: SenderInfo { number: WEB_USER, key: [1; 32], name: "S".into(), announcement_id: 1 },
        former_numbers: Vec::new(),
        contents: vec![PacketContent::encrypted(5, vec![7; 40])],
        hops: 3,
    };
    let reply = NodeMessage::Deliver(reply, SendOptions::default());
    let send = |txn: &mut Transaction<'_>| {
        txn.send_to_entity(&node_entity(RADIO), &reply);
        Ok::<_, TxnError>(())
    };
    mesh.0.transact(&account_entity(SERVICE_ACCOUNT), send).unwrap();
    assert_eq!(mesh.transmit(9), Some(5));
    mesh.report_status(5, 6);
    assert_eq!(mesh.0.transact(&node_entity(RADIO), |txn| list_deliveries(txn, "")), Ok(vec![]));
}

#[test]
fn late_ack_cancels_resend() {
    let mut mesh = mesh_with_held_message(&[5]);
    // The acknowledgment is itself a packet from the radio.
    mesh.hear_radio(9);
    assert_eq!(mesh.jobs(9), []);
    mesh.report_status(5, 0);
    assert_eq!(mesh.transmit_unanswered(9, MINUTE), [0; 0]);
}

#[test]
fn radio_that_never_acknowledges_costs_bounded_airtime() {
    let mut mesh = mesh_with_held_message(&[1]);
    for packet in 2..=9 {
        mesh.send(&format!("m{packet}"), &[packet]).unwrap();
        mesh.transmit_unanswered(9, 5 * MINUTE);
    }
    let mut transmissions = 0;
    for _ in 0..6 * 30 {
        mesh.hear_packet(9, 0);
        transmissions += mesh.transmit_unanswered(9, 2 * MINUTE).len();
    }
    // In 6 hours, the backoff allows 7 resends in the first hour and then one per hour.
    assert!((20..=24).contains(&transmissions), "{transmissions}");
}

#[test]
fn resend_changes_packet_id_only_if_other_radios_forward_it() {
    for (hops, expected) in [(0, [5, 5]), (1, [5, 6])] {
        let mut mesh = mesh_with_held_message(&[5, 6, 7]);
        mesh.hear_packet(9, hops);
        assert_eq!(mesh.transmit_unanswered(9, 5 * MINUTE), expected);
    }
}

/// A radio drops a packet from its application if it has recently sent one with the same id:
/// <https://github.com/meshtastic/Meshtastic-Android/pull/4158>
#[test]
fn held_plaintext_is_resent_three_times_under_new_ids() {
    let mut mesh = Fixture::new(&[]);
    mesh.hear_radio_with(8, true);
    mesh.send_contents("m", text("m", "hi")).unwrap();
    let mut packets = Vec::new();
    for _ in 0..6 {
        if let Some(packet) = mesh.transmit(8) {
            packets.push(packet);
            let report = |txn: &mut Transaction<'_>| {
                let origin = PacketOrigin::Gateway(8);
                nodes::radio_delivery::on_routing_status(txn, origin, packet, MAX_RETRANSMIT)
            };
            mesh.0.transact(&node_entity(RADIO), report).unwrap();
        }
        assert_eq!(mesh.transmit_unanswered(8, 20 * MINUTE), [0; 0]);
        assert!(mesh.message("m").is_waiting_for_radio);
        mesh.hear_packet(8, 0);
    }
    let distinct: std::collections::BTreeSet<_> = packets.iter().collect();
    assert_eq!((packets.len(), distinct.len()), (4, 4));
    assert_eq!(mesh.message("m").spare_packet_ids, packets[1..], "replies can name any id");
    mesh.ack_text(8, packets[1]);
    assert_eq!(mesh.state("m"), MessageState::Delivered);
}

#[test]
fn reply_through_bridge_without_reports_causes_no_resend() {
    let mut mesh = Fixture::new(&[]);
    mesh.hear_radio_with(8, true);
    for id in ["m", "n"] {
        mesh.send_contents(id, text(id, "hi")).unwrap();
        mesh.transmit_unanswered(8, 5 * MINUTE);
    }
    let reply = |txn: &mut Transaction<'_>| nodes::radio_delivery::apply_implicit_ack(txn, 8);
    mesh.0.transact(&node_entity(RADIO), reply).unwrap();
    mesh.hear_packet(8, 0);
    assert_eq!((mesh.state("n"), mesh.transmit(8)), (MessageState::Delivered, None));
}

#[test]
fn retry_waits_for_gateway_that_is_offline_for_hours() {
    let mut mesh = Fixture::new(&[9]);
    mesh.send("m", &[5]).unwrap();
    mesh.transmit(9);
    mesh.0.advance(5 * HOUR);
    assert!(mesh.message("m").is_waiting_for_radio);
    assert_eq!(mesh.transmit_answered(9), [5]);
}

#[test]
fn stop_fails_and_refunds_held_messages() {
    let mut mesh = mesh_with_held_message(&[5]);
    mesh.hear_radio(9);
    let change = Some(BlockChange::Block(ALL_WEB_USERS));
    mesh.0.transact(&node_entity(RADIO), |txn| nodes::apply_command(txn, 1, change, true)).unwrap();
    assert_eq!(mesh.transmit_unanswered(9, MINUTE), [0; 0]);
    assert_eq!((mesh.message("m").reason, mesh.used_quota()), (Some(FailureReason::Blocked), 0));
}

#[test]
fn one_sender_cannot_fill_queue_of_absent_radio() {
    let mut mesh = Fixture::new(&[9]);
    for packet in 1..=20 {
        assert_eq!(mesh.send(&format!("m{packet}"), &[packet]), Ok(MessageState::Queued));
        mesh.0.advance(10 * MINUTE);
    }
    mesh.send("n", &[21]).unwrap();
    assert_eq!(mesh.message("n").reason, Some(FailureReason::NodeFull));
}

#[test]
fn login_makes_announcements_stale_at_most_once_per_minute() {
    let mut mesh = Fixture::new(&[9]);
    let is_announced_after_login = [0, 30, 30].map(|seconds| {
        mesh.announce(9, WEB_USER);
        mesh.0.advance(seconds * SECOND);
        mesh.0.transact(&gateway_entity(9), record_login).unwrap();
        mesh.is_alice_announced(9)
    });
    assert_eq!(is_announced_after_login, [false, true, false]);
}

#[test]
fn login_keeps_active_senders_and_their_limit() {
    for (first_sender, expected_jobs) in [(WEB_USER, 1), (100, 0)] {
        let mut mesh = Fixture::new(&[9]);
        (0..20).for_each(|index| mesh.announce(9, first_sender + index));
        mesh.0.transact(&gateway_entity(9), record_login).unwrap();
        mesh.send("m", &[5]).unwrap();
        assert_eq!(mesh.jobs(9).len(), expected_jobs);
    }
}

#[test]
fn sender_is_announced_once_for_unanswered_text_and_again_for_resend() {
    let mut mesh = Fixture::new(&[9]);
    mesh.announce(9, WEB_USER);
    mesh.0.advance(HOUR);
    mesh.send("m", &[5]).unwrap();
    let needs_announcement = [0, 1, 2, 3].map(|attempt| {
        if attempt == 3 {
            mesh.hear_packet(9, 0);
        }
        let is_needed = !mesh.is_alice_announced(9);
        if is_needed || attempt == 2 {
            // At the last retry, this announcement is for another message.
            mesh.announce(9, WEB_USER);
        }
        assert_eq!(mesh.transmit(9), Some(5));
        mesh.0.advance(40 * SECOND);
        is_needed
    });
    assert_eq!(needs_announcement, [false, true, false, true]);
}
