use heliograph_mesh_wire::api::{FailureReason, MessageState};
use rand::{SeedableRng as _, rngs::StdRng};

use super::*;
use crate::{
    accounts::lifecycle::set_node,
    messages::{
        accepted_keys::accept_key,
        transactions::{ValidatedSend, send},
    },
    model::{
        account::{VirtualNode, account_entity},
        audience::Audience,
        blocklist::{ALL_WEB_USERS, BlockChange},
        message::{MessageRow, PacketContent, RxMetadata, get_message},
        node::{NodeUser, list_deliveries},
        radio_keys::RadioTraits,
    },
    nodes::{
        key_changes::{
            apply_command, record_correspondent, record_packet, record_proof, replace_pinned_key,
        },
        radio_delivery::{ClaimError, PacketOrigin, claim_number, on_routing_status},
        reply_target::tests::find_reply_target,
    },
    packets::UplinkPayload,
    plan_catalog::PlanCatalog,
    test_world::TestWorld,
};

const OLD: u32 = 8;
const STRANGER: u32 = 66;
const KEY: [u8; 32] = [1; 32];
const OTHER_KEY: [u8; 32] = [2; 32];
const ALICE: u32 = 100;
const RX: RxMetadata = RxMetadata { gateway: 9, hops: 0, rssi: 0, snr: 0.0 };
const STOP: BlockChange = BlockChange::Block(ALL_WEB_USERS);
const START: BlockChange = BlockChange::Unblock(ALL_WEB_USERS);
const BLOCKED: Option<FailureReason> = Some(FailureReason::Blocked);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// The number that the radio gets with firmware 2.8.
fn new() -> u32 {
    NodeNum::from_public_key(&KEY).0
}

/// The web user Alice, and a radio that has announced `KEY` under the number `OLD`.
struct Mesh {
    world: TestWorld,
    last_packet_id: u32,
}

impl Mesh {
    fn new() -> Self {
        Self::in_world(TestWorld::default())
    }

    fn in_world(world: TestWorld) -> Self {
        let mut mesh = Self { world, last_packet_id: 0 };
        let node = VirtualNode { number: ALICE, key: [7; 32], name: "Alice".into() };
        mesh.world.transact(&account_entity("alice"), |txn| set_node(txn, &node)).unwrap();
        mesh.announce(OLD, KEY);
        mesh
    }

    fn on<T>(
        &mut self,
        number: u32,
        body: impl FnMut(&mut Transaction<'_>) -> Result<T, TxnError>,
    ) -> T {
        self.world.transact(&node_entity(number), body).unwrap()
    }

    fn announce(&mut self, number: u32, key: [u8; 32]) {
        self.announce_with(number, key, RadioTraits::default());
    }

    fn announce_with(&mut self, number: u32, key: [u8; 32], traits: RadioTraits) {
        let user = NodeUser { long_name: "Hut".into(), short_name: "H".into(), key: Some(key) };
        let payload = UplinkPayload::NodeInfo(user);
        self.on(number, |txn| {
            record_packet(txn, (&payload, traits), Audience::Everyone, (RX, true))
        });
    }

    fn upgrade(&mut self) {
        self.announce(new(), KEY);
        self.on(new(), |txn| record_proof(txn, KEY));
    }

    /// Applies a command and returns its packet id.
    fn command(&mut self, number: u32, key: Option<[u8; 32]>, change: BlockChange) -> u32 {
        self.last_packet_id += 1;
        let packet_id = self.last_packet_id;
        self.on(number, |txn| apply_command(txn, key, packet_id, Some(change)));
        packet_id
    }

    /// Sends a message from Alice and returns its packet id, which is also its message id.
    fn send_as(&mut self, to: u32, is_encrypted: bool) -> u32 {
        self.world.advance(Duration::from_secs(10));
        self.last_packet_id += 1;
        let packet_id = self.last_packet_id;
        let requests = [ValidatedSend {
            is_shared_node: false,
            id: packet_id.to_string(),
            to,
            contents: vec![PacketContent { packet_id, payload: vec![b'a'; 40], is_encrypted }],
            hops: 3,
            options: SendOptions::default(),
        }];
        let plans = PlanCatalog::default();
        let send = |txn: &mut Transaction<'_>| send(txn, ("alice", &plans), &requests);
        self.world.transact(&account_entity("alice"), send).unwrap();
        packet_id
    }

    fn send(&mut self, to: u32) -> u32 {
        self.send_as(to, true)
    }

    fn message(&mut self, id: u32) -> MessageRow {
        let read = |txn: &mut Transaction<'_>| get_message(txn, &id.to_string());
        self.world.transact(&account_entity("alice"), read).unwrap().unwrap()
    }

    fn rejection(&mut self, to: u32) -> Option<FailureReason> {
        let id = self.send(to);
        self.message(id).reason
    }

    /// Returns the packet ids of the messages that a number has stored, in their order of delivery.
    fn waiting(&mut self, number: u32) -> Vec<u32> {
        let mut deliveries = self.on(number, |txn| list_deliveries(txn, ""));
        deliveries.sort_by_key(|delivery| delivery.position);
        deliveries.iter().map(|delivery| delivery.request.contents[0].packet_id).collect()
    }

    fn previous_number(&mut self, number: u32) -> Option<u32> {
        self.on(number, Renumbering::load).map(|row| row.old)
    }
}

#[test]
fn stop_applies_to_new_number_before_and_after_proof() {
    for (key, change) in [(Some(KEY), STOP), (None, STOP), (Some(KEY), BlockChange::Block(ALICE))] {
        let mut mesh = Mesh::new();
        mesh.command(OLD, key, change);
        mesh.announce(new(), KEY);
        assert_eq!(mesh.rejection(new()), BLOCKED);
        mesh.upgrade();
        assert_eq!([mesh.rejection(new()), mesh.rejection(OLD)], [BLOCKED; 2]);
        // A plaintext START undoes only a plaintext STOP.
        mesh.command(new(), None, START);
        assert_eq!(mesh.rejection(new()), key.and(BLOCKED));
        mesh.command(new(), Some(KEY), START);
        assert_eq!([mesh.rejection(new()), mesh.rejection(OLD)], [None; 2]);
    }
}

#[test]
fn stop_fails_message_that_was_sent_to_future_number() {
    let mut mesh = Mesh::new();
    mesh.announce(new(), KEY);
    let id = mesh.send(new());
    mesh.command(OLD, Some(KEY), STOP);
    assert_eq!(mesh.message(id).reason, BLOCKED);
}

#[test]
fn stop_of_reset_radio_follows_its_unpinned_key_but_nothing_else_does() {
    let (mut mesh, derived) = (Mesh::new(), NodeNum::from_public_key(&OTHER_KEY).0);
    mesh.announce(OLD, OTHER_KEY);
    mesh.world.transact(&account_entity("alice"), |txn| accept_key(txn, OLD, OTHER_KEY)).unwrap();
    mesh.send(OLD);
    mesh.command(OLD, Some(OTHER_KEY), STOP);
    mesh.world.advance(40 * DAY);
    mesh.announce(derived, OTHER_KEY);
    mesh.on(derived, |txn| record_proof(txn, OTHER_KEY));
    assert_eq!(mesh.rejection(derived), BLOCKED);
    assert_eq!([mesh.previous_number(OLD), mesh.previous_number(derived)], [None; 2]);
}

#[test]
fn reservation_expires_unless_it_holds_a_stop() {
    for has_stop in [false, true] {
        let mut mesh = Mesh::new();
        mesh.command(OLD, Some(KEY), if has_stop { STOP } else { START });
        mesh.world.advance(RESERVATION_TTL + DAY);
        assert_eq!(mesh.world.is_empty(&node_entity(new())), !has_stop);
        mesh.upgrade();
        assert_eq!(mesh.rejection(new()) == BLOCKED, has_stop);
    }
}

#[test]
fn encrypted_command_from_new_number_is_a_proof() {
    let mut mesh = Mesh::new();
    mesh.command(OLD, Some(KEY), STOP);
    [KEY, OTHER_KEY].into_iter().for_each(|key| mesh.announce(new(), key));
    mesh.command(new(), Some(OTHER_KEY), START);
    assert_eq!((mesh.previous_number(new()), mesh.rejection(new())), (None, BLOCKED));
    mesh.command(new(), Some(KEY), START);
    assert_eq!((mesh.previous_number(new()), mesh.rejection(new())), (Some(OLD), None));
}

#[test]
fn replayed_packets_do_not_change_opt_out() {
    let mut mesh = Mesh::new();
    let start = mesh.command(OLD, Some(KEY), START);
    let stop = mesh.command(OLD, Some(KEY), STOP);
    mesh.on(OLD, |txn| apply_command(txn, Some(KEY), start, Some(START)));
    mesh.upgrade();
    assert_eq!(mesh.rejection(new()), BLOCKED);
    mesh.command(new(), Some(KEY), START);
    mesh.on(OLD, |txn| apply_command(txn, Some(KEY), stop, Some(STOP)));
    mesh.command(OLD, None, STOP);
    mesh.upgrade();
    assert_eq!([mesh.rejection(new()), mesh.rejection(OLD)], [None; 2]);
}

#[test]
fn announcement_alone_moves_nothing() {
    let mut mesh = Mesh::new();
    let id = mesh.send(OLD);
    mesh.announce(new(), KEY);
    mesh.announce(STRANGER, KEY);
    mesh.on(STRANGER, |txn| record_proof(txn, KEY));
    assert_eq!([OLD, new(), STRANGER].map(|number| mesh.previous_number(number)), [None; 3]);
    assert_eq!(mesh.waiting(OLD), [id]);
}

#[test]
fn stranger_with_announced_key_can_neither_block_nor_unblock_the_radio() {
    for (own, forged, expected) in [(START, STOP, None), (STOP, START, BLOCKED)] {
        let mut mesh = Mesh::new();
        mesh.command(OLD, None, own);
        mesh.announce(STRANGER, KEY);
        mesh.command(STRANGER, None, forged);
        mesh.upgrade();
        mesh.command(STRANGER, None, forged);
        assert_eq!([mesh.rejection(OLD), mesh.rejection(new())], [expected; 2]);
        assert_eq!(mesh.previous_number(new()), Some(OLD));
    }
}

#[test]
fn stranger_cannot_become_old_number_of_known_radio() {
    let (mut mesh, derived) = (Mesh::new(), NodeNum::from_public_key(&OTHER_KEY).0);
    mesh.announce(derived, OTHER_KEY);
    mesh.announce(STRANGER, OTHER_KEY);
    mesh.command(STRANGER, None, STOP);
    mesh.on(derived, |txn| record_proof(txn, OTHER_KEY));
    assert_eq!((mesh.previous_number(derived), mesh.rejection(derived)), (None, None));
}

#[test]
fn encrypted_command_takes_reservation_from_stranger_who_was_first() {
    let (mut mesh, derived) = (Mesh::new(), NodeNum::from_public_key(&OTHER_KEY).0);
    mesh.announce(STRANGER, OTHER_KEY);
    mesh.announce(10, OTHER_KEY);
    mesh.command(10, Some(OTHER_KEY), STOP);
    mesh.announce(STRANGER, OTHER_KEY);
    mesh.announce(derived, OTHER_KEY);
    mesh.on(derived, |txn| record_proof(txn, OTHER_KEY));
    assert_eq!((mesh.previous_number(derived), mesh.rejection(derived)), (Some(10), BLOCKED));
}

#[test]
fn future_number_cannot_be_taken_by_another_key_or_an_account() {
    let mut mesh = Mesh::new();
    let claim = mesh.world.transact(&node_entity(new()), |txn| claim_number(txn, "mallory"));
    assert_eq!(claim, Err(ClaimError::Taken));
    mesh.announce(new(), OTHER_KEY);
    mesh.upgrade();
    assert_eq!((mesh.on(new(), pinned_key), mesh.previous_number(new())), (Some(KEY), Some(OLD)));
}

#[test]
fn old_number_with_new_owner_is_not_handed_over() {
    let mut mesh = Mesh::new();
    mesh.world.advance(40 * DAY);
    mesh.announce(OLD, OTHER_KEY);
    mesh.upgrade();
    assert_eq!([mesh.previous_number(OLD), mesh.previous_number(new())], [None; 2]);
}

#[test]
fn forgetting_key_separates_the_numbers() {
    for (number, is_upgraded) in [(OLD, false), (OLD, true), (new(), true)] {
        let mut mesh = Mesh::new();
        if is_upgraded {
            mesh.upgrade();
        }
        mesh.on(number, |txn| replace_pinned_key(txn, None));
        assert_eq!(mesh.on(number, pinned_key), None);
        mesh.upgrade();
        assert_eq!([mesh.previous_number(OLD), mesh.previous_number(new())], [None; 2]);
    }
}

/// A failover delays the messages between entities, and makes the gateway repeat the proof.
#[test]
fn waiting_messages_move_once_and_in_order_despite_delays_and_repeated_proofs() {
    for seed in 0..20 {
        let mut mesh = Mesh::in_world(TestWorld::with_delays(StdRng::seed_from_u64(seed)));
        let mut ids = vec![mesh.send(OLD), mesh.send(OLD)];
        mesh.world.advance(Duration::from_secs(120));
        for _ in 0..3 {
            mesh.upgrade();
            ids.push(mesh.send(OLD));
        }
        mesh.world.advance(Duration::from_secs(300));
        assert_eq!((mesh.waiting(OLD), mesh.waiting(new())), (vec![], ids.clone()), "{seed}");
        let origin = PacketOrigin::WebUser { number: ALICE, via_gateway: RX.gateway };
        for id in ids {
            mesh.on(new(), |txn| on_routing_status(txn, origin, id, 0));
            mesh.world.advance(Duration::from_secs(120));
            assert_eq!(mesh.message(id).state(), MessageState::Delivered, "{seed}");
        }
    }
}

#[test]
fn messages_for_another_key_stay_with_old_number() {
    let mut mesh = Mesh::new();
    mesh.world.transact(&account_entity("alice"), |txn| accept_key(txn, OLD, OTHER_KEY)).unwrap();
    let before = mesh.send(OLD);
    mesh.upgrade();
    let after = mesh.send(OLD);
    assert_eq!((mesh.waiting(OLD), mesh.waiting(new())), (vec![before, after], vec![]));
}

#[test]
fn rate_limit_follows_the_radio() {
    let mut mesh = Mesh::new();
    (0..10).for_each(|_| assert_eq!(mesh.rejection(OLD), None));
    mesh.upgrade();
    assert_eq!(mesh.rejection(new()), Some(FailureReason::NodeBusy));
}

#[test]
fn reply_target_and_correspondents_follow_the_radio() {
    let mut mesh = Mesh::new();
    let id = mesh.send_as(OLD, false);
    mesh.on(OLD, |txn| on_routing_status(txn, PacketOrigin::Gateway(RX.gateway), id, 0));
    mesh.on(OLD, |txn| record_correspondent(txn, ALICE, (RX, true)));
    let target = |mesh: &mut Mesh| mesh.on(new(), |txn| find_reply_target(txn, RX.gateway));
    mesh.announce(new(), KEY);
    assert_eq!(target(&mut mesh), None);
    mesh.upgrade();
    assert_eq!(target(&mut mesh), Some("alice".into()));
    assert_eq!(mesh.on(new(), reply_target::list_authors)[0].0, id);
    mesh.announce_with(new(), KEY, RadioTraits { is_unmessagable: true, is_licensed: false });
    assert_eq!(mesh.rejection(new()), None);
}

impl Mesh {
    /// Sends `message` from Alice's account to the node `number`.
    fn notify(&mut self, number: u32, message: &NodeMessage) {
        let send = |txn: &mut Transaction<'_>| {
            txn.send_to_entity(&node_entity(number), message);
            Ok::<_, TxnError>(())
        };
        self.world.transact(&account_entity("alice"), send).unwrap();
    }

    /// Returns the accounts that get a plaintext message with which the radio writes first.
    fn linked_accounts(&mut self, number: u32) -> Vec<String> {
        let links = self.on(number, links::select);
        links.into_iter().map(|link| link.account).collect()
    }
}

#[test]
fn link_follows_the_radio_and_beats_link_to_future_number() {
    let mut mesh = Mesh::new();
    mesh.notify(OLD, &NodeMessage::Linked("alice".into()));
    mesh.notify(new(), &NodeMessage::Linked("mallory".into()));
    mesh.announce(new(), KEY);
    assert_eq!(mesh.linked_accounts(new()), [""; 0]);
    mesh.upgrade();
    assert_eq!(mesh.linked_accounts(new()), ["alice"]);
    mesh.notify(OLD, &NodeMessage::Unlinked("alice".into()));
    assert_eq!(mesh.linked_accounts(new()), [""; 0]);
}

#[test]
fn stranger_cannot_suspend_link_of_silent_radio_with_a_reservation() {
    let (mut mesh, derived) = (Mesh::new(), NodeNum::from_public_key(&OTHER_KEY).0);
    mesh.notify(derived, &NodeMessage::Linked("alice".into()));
    mesh.announce(STRANGER, OTHER_KEY);
    assert_eq!(mesh.linked_accounts(derived), ["alice"]);
}

#[test]
fn suspension_withdraws_message_that_moved_to_new_number() {
    let mut mesh = Mesh::new();
    let id = mesh.send(OLD);
    mesh.upgrade();
    mesh.notify(OLD, &NodeMessage::SenderSuspended("alice".into()));
    assert_eq!(mesh.message(id).reason, Some(FailureReason::AccountSuspended));
}
