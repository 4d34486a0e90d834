//! Tests of posts across the entities of accounts, channels and gateways.

use std::time::Duration;

use heliograph_cluster_api::entities::{Transaction, TxnError};
use heliograph_mesh_wire::api::MessageState::{self, Failed, Queued, Transmitted};

use super::{
    submission::{Submission, submit},
    timeline::{self, ChannelRefusal},
};
use crate::{
    accounts::lifecycle::set_node,
    channel_catalog::{ChannelCatalog, ServedChannel},
    gateways::transactions::{complete_job, read_schedule},
    model::{
        account::{AccountRow, VirtualNode, account_entity},
        channel::{ChannelMessage, PostId, PostText, channel_entity},
        gateway::gateway_entity,
    },
    plan_catalog::{Plan, PlanCatalog},
    test_world::TestWorld,
};

const MINUTE: Duration = Duration::from_secs(60);
const GATEWAYS: [u32; 2] = [8, 9];

/// A channel with two gateways, and an account with node number 7.
struct Mesh {
    world: TestWorld,
    channel: ServedChannel,
}

impl Mesh {
    fn new(budget: Duration) -> Self {
        let (mut world, mut channel) =
            (TestWorld::default(), ChannelCatalog::factory_default().0.remove(0));
        channel.config.post_airtime = budget;
        let node = VirtualNode { number: 7, key: [1; 32], name: "Alice".into() };
        let set_up = |txn: &mut Transaction<'_>| {
            for joined in GATEWAYS.map(ChannelMessage::GatewayJoined) {
                txn.send_to_entity(&channel_entity(channel.number), &joined);
            }
            set_node(txn, &node)
        };
        world.transact(&account_entity("alice"), set_up).unwrap();
        Self { world, channel }
    }

    fn post(&mut self) {
        let plans = PlanCatalog(vec![Plan { messages: Some(50), ..Plan::default() }]);
        let request = Submission {
            channel: &self.channel,
            text: "hello",
            hop_limit: 3,
            idempotency_key: [0; 16],
        };
        self.world.transact(&account_entity("alice"), |txn| submit(txn, &plans, &request)).unwrap();
    }

    fn on_channel<T>(
        &mut self,
        body: impl FnMut(&mut Transaction<'_>) -> Result<T, TxnError>,
    ) -> T {
        self.world.transact(&channel_entity(self.channel.number), body).unwrap()
    }

    /// Returns the states of all posts, and the number of messages that the account has paid for.
    fn outcome(&mut self) -> (Vec<MessageState>, u32) {
        let (posts, _) = self.on_channel(|txn| timeline::list_changes(txn, 0));
        let account =
            self.world.transact(&account_entity("alice"), |txn| txn.get::<AccountRow>(""));
        (posts.iter().map(|post| post.state).collect(), account.unwrap().unwrap().usage.sent)
    }

    fn queue_lengths(&mut self) -> [usize; 2] {
        GATEWAYS
            .map(|it| self.world.transact(&gateway_entity(it), read_schedule).unwrap().jobs.len())
    }
}

#[test]
fn post_that_no_gateway_transmits_fails_and_is_refunded_once() {
    let mut mesh = Mesh::new(MINUTE);
    mesh.post();
    assert_eq!((mesh.outcome(), mesh.queue_lengths()), ((vec![Queued], 1), [1, 1]));
    mesh.world.advance(14 * MINUTE);
    mesh.post();
    let transmit_newest = |txn: &mut Transaction<'_>| {
        let (key, _) = read_schedule(txn)?.jobs.remove(1);
        complete_job(txn, &key, 8)
    };
    mesh.world.transact(&gateway_entity(8), transmit_newest).unwrap();
    mesh.world.advance(MINUTE);
    assert_eq!((mesh.outcome(), mesh.queue_lengths()), ((vec![Transmitted, Failed], 1), [0, 1]));
    mesh.world.advance(7 * 24 * 60 * MINUTE);
    assert_eq!((mesh.outcome(), mesh.queue_lengths()), ((vec![], 1), [0, 0]));
}

#[test]
fn post_over_airtime_budget_fails_and_is_refunded() {
    // Each post takes 0.56 s.
    let mut mesh = Mesh::new(Duration::from_secs(1));
    (0..3).for_each(|_| mesh.post());
    assert_eq!((mesh.outcome(), mesh.queue_lengths()), ((vec![Queued, Queued, Failed], 2), [2, 2]));
    mesh.world.advance(59 * MINUTE);
    let check = |txn: &mut Transaction<'_>| timeline::check_capacity(txn, 5, 1_000);
    assert_eq!(mesh.on_channel(check), Err(ChannelRefusal::Busy(60_000)));
    mesh.world.advance(MINUTE);
    assert_eq!(mesh.on_channel(check), Ok(()));
}

#[test]
fn one_author_cannot_use_whole_budget() {
    let mut mesh = Mesh::new(MINUTE);
    for _ in 0..10 {
        mesh.post();
        mesh.world.advance(MINUTE);
    }
    let [own, other] =
        [7, 5].map(|author| mesh.on_channel(|txn| timeline::check_capacity(txn, author, 60_000)));
    assert_eq!((own, other), (Err(ChannelRefusal::Busy(50 * 60_000)), Ok(())));
}

#[test]
fn posts_from_radios_are_bounded_only_by_their_number() {
    let (mut mesh, text) = (Mesh::new(MINUTE), PostText("hi".into()));
    let mut receive = |packet_ids, pause| {
        for packet_id in packet_ids {
            mesh.on_channel(|txn| timeline::receive(txn, PostId(5, packet_id), "", &text, None));
            mesh.world.advance(pause);
        }
        let (posts, _) = mesh.on_channel(|txn| timeline::list_changes(txn, 0));
        (posts[0].id.1, posts.len())
    };
    assert_eq!(receive(0..100, Duration::ZERO), (0, 100));
    assert_eq!(receive(100..700, MINUTE), (200, 500));
}
