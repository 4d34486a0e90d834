use heliograph_cluster_api::model::Priority;

use super::*;
use crate::{
    accounts::lifecycle::{delete_account, set_node},
    gateways,
    messages::{
        deletion,
        inbox::{InboundMessage, ReceiveOutcome, receive},
    },
    model::{
        account::account_entity,
        audience::Audience,
        blocklist::{ALL_WEB_USERS, BLOCKED_NODES, BlockChange, MAX_BLOCKED_NODES},
        gateway::{GatewayMessage, TransmitJob, gateway_entity},
        message::{RxMetadata, get_message},
        node::{DeliveryId, NodeUser},
    },
    nodes::{
        self,
        radio_delivery::{ClaimError, PacketOrigin},
        reply_target::tests::find_reply_target,
    },
    packets::UplinkPayload,
    test_world::TestWorld,
};

mod holding;

const RADIO: u32 = 0x55b5_52b4;
const WEB_USER: u32 = 0x580e_288e;
const SECOND: Duration = Duration::from_secs(1);

/// Test fixture with one web user and one radio.
struct Fixture(TestWorld, PlanCatalog);

impl Fixture {
    fn new(gateways: &[u32]) -> Self {
        let mut mesh = Self(TestWorld::default(), PlanCatalog::default());
        let node = VirtualNode { number: WEB_USER, key: [1; 32], name: "Alice".into() };
        mesh.0.transact(&account_entity("alice"), |txn| set_node(txn, &node)).unwrap();
        gateways.iter().for_each(|gateway| mesh.hear_radio(*gateway));
        mesh
    }

    fn hear_radio(&mut self, gateway: u32) {
        self.hear_radio_with(gateway, false);
    }

    fn hear_radio_with(&mut self, gateway: u32, supports_text: bool) {
        let key = Some([2; 32]);
        let user = NodeUser { long_name: "Bob".into(), short_name: "B".into(), key };
        let rx = RxMetadata { gateway, hops: 1, rssi: -90, snr: 8.5 };
        let payload = UplinkPayload::NodeInfo(user);
        let record = |txn: &mut Transaction<'_>| {
            nodes::radio_delivery::record_heard(
                txn,
                &payload,
                Audience::Everyone,
                (rx, supports_text),
            )
        };
        assert!(self.0.transact(&node_entity(RADIO), record).unwrap());
    }

    fn send(&mut self, id: &str, packet_ids: &[u32]) -> Result<MessageState, SendError> {
        let encrypt = |packet: &u32| PacketContent::encrypted(*packet, vec![7; 40]);
        self.send_contents(id, packet_ids.iter().map(encrypt).collect())
    }

    fn send_contents(
        &mut self,
        id: &str,
        contents: Vec<PacketContent>,
    ) -> Result<MessageState, SendError> {
        let request = ValidatedSend {
            id: id.into(),
            to: RADIO,
            contents,
            hops: 3,
            options: SendOptions::default(),
            is_shared_node: false,
        };
        self.0.transact(&account_entity("alice"), |txn| {
            send(txn, ("alice", &self.1), std::slice::from_ref(&request))
        })?;
        Ok(self.state(id))
    }

    fn message(&mut self, id: &str) -> MessageRow {
        self.0.transact(&account_entity("alice"), |txn| get_message(txn, id)).unwrap().unwrap()
    }

    fn state(&mut self, id: &str) -> MessageState {
        self.message(id).state()
    }

    fn jobs(&mut self, gateway: u32) -> Vec<(bytes::Bytes, TransmitJob)> {
        self.0
            .transact(&gateway_entity(gateway), gateways::transactions::read_schedule)
            .unwrap()
            .jobs
    }

    /// Returns `true` if the gateway has broadcast the name and public key of the test user Alice.
    fn is_alice_announced(&mut self, gateway: u32) -> bool {
        let schedule = self
            .0
            .transact(&gateway_entity(gateway), gateways::transactions::read_schedule)
            .unwrap();
        schedule.announced.contains(&WEB_USER)
    }

    /// Simulates that the gateway transmits its first queued message. Returns the message's packet
    /// id, or `None` if nothing is queued.
    fn transmit(&mut self, gateway: u32) -> Option<u32> {
        let (key, job) = self.jobs(gateway).into_iter().next()?;
        let complete =
            |txn: &mut Transaction<'_>| gateways::transactions::complete_job(txn, &key, gateway);
        self.0.transact(&gateway_entity(gateway), complete).unwrap();
        Some(job.content.packet_id)
    }

    /// Reports that the radio acknowledged a plaintext message from `gateway`.
    fn ack_text(&mut self, gateway: u32, packet: u32) {
        let origin = PacketOrigin::Gateway(gateway);
        let report = |txn: &mut Transaction<'_>| {
            nodes::radio_delivery::on_routing_status(txn, origin, packet, 0)
        };
        self.0.transact(&node_entity(RADIO), report).unwrap();
    }

    fn report_status(&mut self, packet: u32, error: u32) {
        let origin = PacketOrigin::WebUser { number: WEB_USER, via_gateway: 4 };
        let report = |txn: &mut Transaction<'_>| {
            nodes::radio_delivery::on_routing_status(txn, origin, packet, error)
        };
        self.0.transact(&node_entity(RADIO), report).unwrap();
    }
}

#[test]
fn message_moves_from_pending_to_delivered() {
    let mut mesh = Fixture::new(&[9]);
    assert_eq!(mesh.send("m", &[5]), Ok(MessageState::Queued));
    assert_eq!(mesh.message("m").radio_key, Some([2; 32]));
    assert_eq!(mesh.transmit(9), Some(5));
    assert_eq!((mesh.state("m"), mesh.message("m").gateway), (MessageState::Transmitted, Some(9)));
    mesh.hear_radio(4);
    mesh.report_status(5, 0);
    let row = mesh.message("m");
    assert_eq!(row.gateway, Some(4), "should record the gateway that received the acknowledgment");
    let states: Vec<_> = row.history.iter().map(|(state, _)| *state).collect();
    assert_eq!(
        states,
        [
            MessageState::Pending,
            MessageState::Queued,
            MessageState::Transmitted,
            MessageState::Delivered
        ]
    );
    // A day later, the message must still be `Delivered` and the gateway's queue must be empty.
    // This checks that the delivery left no timer or queued packet behind.
    mesh.0.advance(Duration::from_secs(25 * 3600));
    assert_eq!((mesh.state("m"), mesh.jobs(9).len()), (MessageState::Delivered, 0));
}

#[test]
fn send_options_reach_gateway_queue() {
    let mut mesh = Fixture::new(&[9]);
    let options = SendOptions {
        priority: Priority::High,
        reply_to: Some(7),
        is_reaction: true,
        radio_key: None,
    };
    let contents = vec![PacketContent::encrypted(5, vec![7; 40])];
    let requests = [ValidatedSend {
        id: "m".into(),
        to: RADIO,
        contents,
        hops: 3,
        options,
        is_shared_node: false,
    }];
    let send = |txn: &mut Transaction<'_>| send(txn, ("alice", &mesh.1), &requests);
    mesh.0.transact(&account_entity("alice"), send).unwrap();
    assert_eq!(mesh.jobs(9)[0].1.options, options);
}

#[test]
fn early_ack_implies_transmitted_state() {
    let mut mesh = Fixture::new(&[9]);
    mesh.send("m", &[5]).unwrap();
    mesh.report_status(5, 0);
    let states: Vec<_> = mesh.message("m").history.iter().map(|(state, _)| *state).collect();
    assert_eq!(states[2..], [MessageState::Transmitted, MessageState::Delivered]);
    assert_eq!(mesh.transmit(9), None);
}

#[test]
fn error_before_gateway_confirmation_queues_next_packet() {
    let mut mesh = Fixture::new(&[9]);
    mesh.send("m", &[5, 6]).unwrap();
    mesh.report_status(5, 35);
    let jobs: Vec<_> = mesh.jobs(9).iter().map(|(_, job)| job.content.packet_id).collect();
    assert_eq!(jobs, [6]);
}

#[test]
fn send_to_unknown_radio_fails_without_consuming_rate_limit() {
    let mut mesh = Fixture::new(&[]);
    for _ in 0..10 {
        assert_eq!(mesh.send("m", &[5]), Ok(MessageState::Failed));
        assert_eq!(mesh.message("m").reason, Some(FailureReason::UnknownNode));
    }
    // The 10 failed sends must not count toward the rate limit, so the account can still send a
    // full burst of 5 messages.
    mesh.hear_radio(9);
    for (packet, id) in (10..).zip(["a", "b", "c", "d", "e"]) {
        assert_eq!(mesh.send(id, &[packet]), Ok(MessageState::Queued));
    }
    assert!(matches!(mesh.send("f", &[6]), Err(SendError::RateLimited(1..=10_000))));
}

#[test]
fn resend_with_same_id_is_deduplicated() {
    let mut mesh = Fixture::new(&[9]);
    mesh.send("m", &[5]).unwrap();
    mesh.transmit(9);
    assert_eq!(mesh.send("m", &[5]), Ok(MessageState::Transmitted));
    assert_eq!(mesh.send("m", &[6]), Err(SendError::DuplicateId));
    assert_eq!(mesh.transmit(9), None);
}

#[test]
fn undecryptable_packet_is_retried_with_next_packet_id() {
    let mut mesh = Fixture::new(&[9]);
    mesh.send("m", &[5, 6]).unwrap();
    assert_eq!(mesh.transmit(9), Some(5));
    mesh.report_status(5, 35);
    // The radio reported that it does not know Alice's key. The gateway must broadcast her key
    // again before it transmits the second packet.
    assert!(!mesh.is_alice_announced(9));
    assert_eq!(mesh.transmit(9), Some(6));
    // The relay has moved on to packet 6, so it must ignore a repeated error for packet 5. Packet 6
    // is the message's last packet, so an error for it makes the message fail.
    mesh.report_status(5, 35);
    mesh.report_status(6, 35);
    let row = mesh.message("m");
    assert_eq!((row.state(), row.reason), (MessageState::Failed, Some(FailureReason::KeyUnknown)));
}

#[test]
fn second_gateway_takes_over_after_timeout() {
    let mut mesh = Fixture::new(&[8, 9]);
    mesh.send("m", &[5]).unwrap();
    // The message is queued only at gateway 9, which received a packet from the radio most
    // recently.
    assert_eq!((mesh.jobs(9).len(), mesh.jobs(8).len()), (1, 0));
    mesh.0.advance(61 * SECOND);
    assert!(mesh.message("m").is_delayed);
    assert_eq!((mesh.jobs(9).len(), mesh.jobs(8).len()), (1, 1));
    assert_eq!(mesh.transmit(8), Some(5));
    assert_eq!(mesh.jobs(9).len(), 0);
    assert!(!mesh.message("m").is_delayed);
}

#[test]
fn gateway_returning_after_hours_transmits_queued_message() {
    let mut mesh = Fixture::new(&[9]);
    mesh.send("m", &[5]).unwrap();
    mesh.0.advance(Duration::from_secs(23 * 3600));
    assert!(mesh.message("m").is_delayed);
    assert_eq!(mesh.transmit(9), Some(5));
    assert!(!mesh.message("m").is_delayed);
}

#[test]
fn message_without_gateway_fails_after_one_day() {
    let mut mesh = Fixture::new(&[9]);
    mesh.send("m", &[5]).unwrap();
    mesh.0.advance(Duration::from_secs(23 * 3600));
    assert_eq!((mesh.state("m"), mesh.message("m").is_delayed), (MessageState::Queued, true));
    mesh.0.advance(Duration::from_secs(3601));
    let row = mesh.message("m");
    assert_eq!((row.state(), row.reason), (MessageState::Failed, Some(FailureReason::NoGateway)));
    assert_eq!(mesh.jobs(9).len(), 0);
    mesh.0.advance(Duration::from_secs(91 * 24 * 3600));
    assert_eq!(
        mesh.0.transact(&account_entity("alice"), |txn| get_message(txn, "m")).unwrap(),
        None
    );
}

#[test]
fn radio_accepts_at_most_ten_messages_per_hour() {
    let mut mesh = Fixture::new(&[9]);
    for index in 0..12 {
        let state = mesh.send(&format!("m{index}"), &[index + 1]);
        assert_eq!(
            state,
            Ok(if index < 10 { MessageState::Queued } else { MessageState::Failed }),
            "{index}"
        );
        mesh.0.advance(20 * SECOND);
    }
    assert_eq!(mesh.message("m11").reason, Some(FailureReason::NodeBusy));
    mesh.0.advance(Duration::from_secs(3600));
    assert_eq!(mesh.send("later", &[99]), Ok(MessageState::Queued));
}

#[test]
fn reply_ids_are_stored() {
    let mut mesh = Fixture::new(&[9]);
    assert_eq!(mesh.send("m", &[5, 6, 7]), Ok(MessageState::Queued));
    assert_eq!(mesh.message("m").spare_packet_ids, [6, 7]);
    let inbound = InboundMessage {
        from: RADIO,
        other_keys: Vec::new(),
        key: None,
        content: PacketContent { packet_id: 1, ..PacketContent::plaintext("", "👍".into()) },
        rx: RxMetadata { gateway: 9, hops: 2, rssi: -100, snr: 1.0 },
        reply: Reply::new(Some(6), true),
    };
    let receive = |txn: &mut Transaction<'_>| receive(txn, &mesh.1, (WEB_USER, false), &inbound);
    mesh.0.transact(&account_entity("alice"), receive).unwrap();
    assert_eq!(mesh.message("55b552b400000001").reply, inbound.reply);
}

#[test]
fn deletion_of_account_does_not_take_plan_that_is_bought_afterward() {
    let (mut mesh, alice) = (Fixture::new(&[9]), account_entity("alice"));
    mesh.1 = PlanCatalog(vec![Plan::default()]);
    mesh.send("a", &[5]).unwrap();
    mesh.0.transact(&alice, delete_account).unwrap();
    mesh.0.transact(&alice, |txn| plans::grants::grant_plan(txn, "plus", 12)).unwrap();
    mesh.0.advance(Duration::from_secs(90 * 24 * 3600));
    let account = mesh.0.transact(&alice, |txn| txn.get::<AccountRow>("")).unwrap();
    assert!(account.is_some_and(|account| account.grant.is_some()));
}

#[test]
fn message_that_changes_before_sweep_is_deleted_with_its_account() {
    let (mut mesh, alice) = (Fixture::new(&[9]), account_entity("alice"));
    mesh.send("a", &[5]).unwrap();
    // A full blocklist leaves the sweep to a later transaction.
    for number in (1..).take(MAX_BLOCKED_NODES) {
        let block =
            |txn: &mut Transaction<'_>| BLOCKED_NODES.insert(txn, number, MAX_BLOCKED_NODES);
        mesh.0.transact(&alice, block).unwrap();
    }
    let delete_and_change = |txn: &mut Transaction<'_>| {
        delete_account(txn)?;
        assert!(get_message(txn, "a")?.is_some());
        on_state_changed(txn, "a", MessageState::Transmitted, None, None)
    };
    mesh.0.transact(&alice, delete_and_change).unwrap();
    mesh.0.advance(SECOND);
    assert!(mesh.0.transact(&alice, |txn| get_message(txn, "a")).unwrap().is_none());
}

#[test]
fn change_feed_returns_latest_state_per_message() {
    let mut mesh = Fixture::new(&[9]);
    mesh.send("a", &[5]).unwrap();
    mesh.send("b", &[6]).unwrap();
    let mut changes = |after| -> Vec<(String, u64)> {
        let read = |txn: &mut Transaction<'_>| list_changes(txn, after, 9);
        let found: Result<_, TxnError> = mesh.0.transact(&account_entity("alice"), read);
        found.unwrap().into_iter().map(|(id, row)| (id, row.change_seq)).collect()
    };
    let before = changes(0);
    assert_eq!(before.iter().map(|(id, _)| id.as_str()).collect::<Vec<_>>(), ["a", "b"]);
    let last = before[1].1;
    assert_eq!(changes(last), []);
    mesh.transmit(9);
    let read = |txn: &mut Transaction<'_>| super::list_changes(txn, last, 9);
    let after = mesh.0.transact(&account_entity("alice"), read).unwrap();
    assert_eq!(after.len(), 1);
    assert_eq!((after[0].0.as_str(), after[0].1.state()), ("a", MessageState::Transmitted));
}

#[test]
fn reused_packet_id_fails_second_message() {
    let mut mesh = Fixture::new(&[9]);
    assert_eq!(mesh.send("a", &[5]), Ok(MessageState::Queued));
    assert_eq!(mesh.send("b", &[5]), Ok(MessageState::Failed));
    assert_eq!(mesh.message("b").reason, Some(FailureReason::PacketUsed));
    assert_eq!((mesh.transmit(9), mesh.state("a")), (Some(5), MessageState::Transmitted));
}

#[test]
fn failed_message_is_refunded_to_quota() {
    let mut mesh = Fixture::new(&[9]);
    let free = Plan { name: "free".into(), messages: Some(2), ..Plan::default() };
    mesh.1 = PlanCatalog(vec![free]);
    mesh.send("a", &[5]).unwrap();
    mesh.transmit(9);
    mesh.send("b", &[6]).unwrap();
    let is_quota_exceeded =
        |result| matches!(result, Err(SendError::Quota(QuotaError::Exhausted(_))));
    assert!(is_quota_exceeded(mesh.send("c", &[7])));
    // Both messages fail within a day, and both are refunded, although "a" was transmitted.
    mesh.0.advance(Duration::from_secs(25 * 3600));
    assert_eq!([mesh.state("a"), mesh.state("b")], [MessageState::Failed; 2]);
    assert!(mesh.send("d", &[8]).is_ok() && mesh.send("e", &[9]).is_ok());
    assert!(is_quota_exceeded(mesh.send("f", &[10])));
}

#[test]
fn block_by_either_side_stops_messages() {
    let mut mesh = Fixture::new(&[9]);
    mesh.send("a", &[5]).unwrap();
    let mut packet_id = 0;
    let mut apply_block = |mesh: &mut Fixture, block| {
        packet_id += 1;
        mesh.0
            .transact(&node_entity(RADIO), |txn| {
                nodes::apply_command(txn, packet_id, Some(block), true)
            })
            .unwrap();
    };
    // When the radio blocks all web users, the message that is already queued fails too.
    apply_block(&mut mesh, BlockChange::Block(ALL_WEB_USERS));
    assert_eq!((mesh.state("a"), mesh.transmit(9)), (MessageState::Failed, None));
    assert_eq!(mesh.send("b", &[6]), Ok(MessageState::Failed));
    assert_eq!(mesh.message("b").reason, Some(FailureReason::Blocked));
    apply_block(&mut mesh, BlockChange::Block(WEB_USER));
    apply_block(&mut mesh, BlockChange::Unblock(ALL_WEB_USERS));
    assert_eq!(mesh.send("c", &[7]), Ok(MessageState::Queued));
    // Test the opposite direction: the web user blocks the radio. The user can then neither send to
    // the radio nor receive from it.
    let alice = account_entity("alice");
    mesh.0.transact(&alice, |txn| BLOCKED_NODES.insert(txn, RADIO, 9)).unwrap();
    assert_eq!(mesh.send("d", &[8]), Err(SendError::Blocked));
    let inbound = InboundMessage {
        from: RADIO,
        other_keys: Vec::new(),
        key: None,
        content: PacketContent::encrypted(77, vec![1; 20]),
        rx: RxMetadata { gateway: 9, hops: 2, rssi: -100, snr: 1.0 },
        reply: None,
    };
    let receive = |txn: &mut Transaction<'_>| {
        receive(txn, &PlanCatalog::default(), (WEB_USER, false), &inbound)
    };
    assert_eq!(mesh.0.transact(&alice, receive).unwrap(), ReceiveOutcome::default());
}

#[test]
fn bulk_send_is_all_or_nothing() {
    let mut mesh = Fixture::new(&[9]);
    let request = |number: u32, to| ValidatedSend {
        id: format!("m{number}"),
        to,
        contents: vec![PacketContent::encrypted(100 + number, vec![7; 40])],
        hops: 3,
        options: SendOptions::default(),
        is_shared_node: false,
    };
    let send_all = |mesh: &mut Fixture, requests: &[ValidatedSend]| {
        let plans = mesh.1.clone();
        mesh.0.transact(&account_entity("alice"), |txn| send(txn, ("alice", &plans), requests))
    };
    // Send 100 messages to unknown radios in one request, so that every message fails. The request
    // counted as one message toward the rate limit, so the failures must give back only one
    // message.
    let all: Vec<_> = (0..100).map(|number| request(number, 1000 + number)).collect();
    send_all(&mut mesh, &all).unwrap();
    assert_eq!((mesh.state("m0"), mesh.state("m99")), (MessageState::Failed, MessageState::Failed));
    for number in 200..205 {
        send_all(&mut mesh, &[request(number, RADIO)]).unwrap();
    }
    assert!(matches!(send_all(&mut mesh, &[request(205, RADIO)]), Err(SendError::RateLimited(_))));
    mesh.0.advance(60 * SECOND);
    let plan = Plan { name: "free".into(), messages: Some(10), api: true, ..Plan::default() };
    mesh.1 = PlanCatalog(vec![plan]);
    let all: Vec<_> = (300..311).map(|number| request(number, RADIO)).collect();
    assert!(matches!(send_all(&mut mesh, &all), Err(SendError::Quota(QuotaError::Exhausted(_)))));
    let found = mesh.0.transact(&account_entity("alice"), |txn| get_message(txn, "m300")).unwrap();
    assert_eq!(found, None);
    assert!(send_all(&mut mesh, &all[..10]).is_ok());
}

#[test]
#[ignore = "slow"]
fn deleted_account_leaves_only_reserved_node_number() {
    let mut mesh = Fixture::new(&[9]);
    let claim = |txn: &mut Transaction<'_>| nodes::radio_delivery::claim_number(txn, "alice");
    mesh.0.transact(&node_entity(WEB_USER), claim).unwrap();
    for number in 0..450 {
        mesh.0.advance(10 * SECOND);
        mesh.send(&format!("m{number}"), &[number + 1]).unwrap();
    }
    mesh.0.transact(&account_entity("alice"), delete_account).unwrap();
    mesh.0.advance(SECOND);
    assert_eq!(
        mesh.0.transact(&account_entity("alice"), |txn| list_changes(txn, 0, 1)).unwrap(),
        []
    );
    let claim = |txn: &mut Transaction<'_>| nodes::radio_delivery::claim_number(txn, "bob");
    assert_eq!(mesh.0.transact(&node_entity(WEB_USER), claim), Err(ClaimError::Taken));
    mesh.0.advance(Duration::from_secs(91 * 24 * 3600));
    assert!(mesh.0.is_empty(&account_entity("alice")));
}

#[test]
#[ignore = "slow"]
fn account_with_full_lists_can_be_deleted() {
    let (mut mesh, alice) = (Fixture::new(&[9]), account_entity("alice"));
    for number in 0..150 {
        mesh.0.advance(10 * SECOND);
        mesh.send(&format!("m{number}"), &[number + 1]).unwrap();
    }
    let catalog = PlanCatalog(vec![Plan { nodes: Some(1000), ..Plan::default() }]);
    let mut linked = 0;
    for number in 1..=500 {
        let fill = |txn: &mut Transaction<'_>| {
            BLOCKED_NODES.insert(txn, 1000 + number, MAX_BLOCKED_NODES)?;
            plans::quota::allow_node(txn, &catalog, number)
        };
        linked += u32::from(mesh.0.transact(&alice, fill).unwrap());
    }
    assert_eq!(linked, 200);
    mesh.0.transact(&alice, delete_account).unwrap();
    mesh.0.advance(SECOND);
    assert_eq!(mesh.0.transact(&alice, |txn| list_changes(txn, 0, 1)).unwrap(), []);
}

#[test]
fn message_in_progress_cannot_be_deleted() {
    let mut mesh = Fixture::new(&[9]);
    mesh.send("a", &[5]).unwrap();
    mesh.send("b", &[6]).unwrap();
    assert_eq!(mesh.transmit(9), Some(5));
    let delete = |mesh: &mut Fixture, id| {
        mesh.0.transact(&account_entity("alice"), |txn| deletion::delete_message(txn, id)).unwrap()
    };
    assert_eq!(delete(&mut mesh, "b"), deletion::DeleteOutcome::StillQueued);
    assert_eq!(delete(&mut mesh, "a"), deletion::DeleteOutcome::StillQueued);
    mesh.report_status(5, 6);
    let delete_conversation =
        |txn: &mut Transaction<'_>| deletion::delete_conversation(txn, RADIO, u64::MAX);
    mesh.0.transact(&account_entity("alice"), delete_conversation).unwrap();
    assert_eq!(delete(&mut mesh, "a"), deletion::DeleteOutcome::NotFound);
    assert_eq!(mesh.state("b"), MessageState::Queued);
    // An acknowledgment for a deleted message is ignored.
    mesh.report_status(5, 0);
    let all = mesh.0.transact(&account_entity("alice"), |txn| list_changes(txn, 0, 9)).unwrap();
    assert_eq!(all.len(), 1);
}

#[test]
fn gateway_serves_at_most_twenty_active_senders() {
    let mut mesh = Fixture::new(&[9]);
    mesh.send("a", &[5]).unwrap();
    let gateway = gateway_entity(9);
    for number in 0..20 {
        assert_eq!(mesh.jobs(9).len(), 1, "{number}");
        mesh.0
            .transact(&gateway, |txn| {
                gateways::transactions::record_announcement(txn, 100 + number)
            })
            .unwrap();
    }
    assert_eq!(mesh.jobs(9), []);
    // The maximum of 20 web users already send through this gateway. Alice's message must wait
    // until one of these users has sent nothing for an hour.
    mesh.0.advance(3599 * SECOND);
    assert_eq!(mesh.jobs(9), []);
    mesh.0.advance(SECOND);
    assert_eq!(mesh.jobs(9).len(), 1);
}

#[test]
fn new_gateway_takes_stalled_message_and_retries_rotate() {
    // The message is queued at gateway 9, which never transmits it. When gateway 8 receives a
    // packet from the radio, the message must go to gateway 8.
    let mut mesh = Fixture::new(&[9]);
    mesh.send("a", &[5]).unwrap();
    mesh.0.advance(600 * SECOND);
    mesh.hear_radio(8);
    assert_eq!((mesh.transmit(8), mesh.transmit(9)), (Some(5), None));
    // The radio does not acknowledge the message, so the retry uses the other gateway. A gateway
    // that can receive from a radio cannot always reach it.
    mesh.0.advance(60 * SECOND);
    assert_eq!((mesh.transmit(8), mesh.transmit(9)), (None, Some(5)));
}

#[test]
fn same_packet_id_to_two_radios_creates_two_jobs() {
    let mut mesh = Fixture::new(&[9]);
    let gateway = gateway_entity(9);
    mesh.send("a", &[5]).unwrap();
    let (_, job) = mesh.jobs(9).remove(0);
    let delivery_id = DeliveryId(WEB_USER, 5, 77);
    let message = GatewayMessage::Transmit(TransmitJob { delivery_id, to: 77, ..job });
    mesh.0
        .transact(&gateway, |txn| -> Result<(), TxnError> {
            txn.send_to_entity(&gateway_entity(9), &message);
            Ok(())
        })
        .unwrap();
    assert_eq!(mesh.jobs(9).len(), 2);
}

/// Returns the content of a plaintext message.
fn text(id: &str, text: &str) -> Vec<PacketContent> {
    vec![PacketContent::plaintext(id, text.into())]
}

#[test]
fn plaintext_uses_only_text_capable_gateways() {
    let mut mesh = Fixture::new(&[9]);
    assert_eq!(mesh.send_contents("m", text("m", "hi")), Ok(MessageState::Failed));
    assert_eq!(mesh.message("m").reason, Some(FailureReason::EncryptionRequired));
    mesh.hear_radio_with(8, true);
    mesh.hear_radio_with(9, false);
    assert_eq!(mesh.send_contents("n", text("n", "hi")), Ok(MessageState::Queued));
    // Sending the same message again must succeed without queuing a second copy. Reusing its id for
    // a different text must fail.
    assert_eq!(mesh.send_contents("n", text("n", "hi")), Ok(MessageState::Queued));
    assert_eq!(mesh.send_contents("n", text("n", "ho")), Err(SendError::DuplicateId));
    assert_eq!((mesh.jobs(9).len(), mesh.jobs(8).len()), (0, 1));
    let packet = mesh.transmit(8).unwrap();
    // The radio acknowledges an encrypted packet that has the same packet id. This must not mark
    // the plaintext message as delivered.
    mesh.report_status(packet, 0);
    assert_eq!(mesh.state("n"), MessageState::Transmitted);
    mesh.ack_text(8, packet);
    assert_eq!(mesh.state("n"), MessageState::Delivered);
}

#[test]
fn plaintext_message_is_not_retransmitted_to_silent_radio() {
    let mut mesh = Fixture::new(&[]);
    mesh.hear_radio_with(8, true);
    mesh.send_contents("m", text("m", "hi")).unwrap();
    assert!(mesh.transmit(8).is_some());
    mesh.0.advance(Duration::from_secs(10 * 60));
    assert_eq!(
        mesh.transmit(8),
        None,
        "the gateway retries plaintext itself, so the relay should not"
    );
    assert!(mesh.message("m").is_waiting_for_radio);
}

#[test]
fn plaintext_length_limit_includes_sender_name() {
    let mut mesh = Fixture::new(&[]);
    mesh.hear_radio_with(8, true);
    let max_bytes = 200 - "Alice [web]: ".len();
    assert_eq!(
        mesh.send_contents("m", text("m", &"x".repeat(max_bytes + 1))),
        Err(SendError::TextTooLong(max_bytes))
    );
    assert_eq!(
        mesh.send_contents("m", text("m", &"x".repeat(max_bytes))),
        Ok(MessageState::Queued)
    );
}

#[test]
fn delivered_plaintext_sets_reply_target() {
    let mut mesh = Fixture::new(&[]);
    mesh.hear_radio_with(8, true);
    let target = |mesh: &mut Fixture, gateway| {
        let read = |txn: &mut Transaction<'_>| find_reply_target(txn, gateway);
        mesh.0.transact(&node_entity(RADIO), read).unwrap()
    };
    mesh.send_contents("m", text("m", "hi")).unwrap();
    assert_eq!(target(&mut mesh, 8), None, "a queued text should not set the reply target");
    let packet = mesh.transmit(8).unwrap();
    mesh.ack_text(8, packet);
    assert_eq!(target(&mut mesh, 8), Some("alice".into()));
    assert_eq!(
        target(&mut mesh, 9),
        None,
        "the reply target should apply only to the sending gateway"
    );
    // After the radio blocks the web user, the radio's replies are no longer delivered to that
    // user.
    let stop = |txn: &mut Transaction<'_>| {
        nodes::apply_command(txn, 1, Some(BlockChange::Block(WEB_USER)), true)
    };
    mesh.0.transact(&node_entity(RADIO), stop).unwrap();
    assert_eq!(target(&mut mesh, 8), None);
}
