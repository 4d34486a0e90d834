//! Property tests that run random event sequences against a shard, a delivery state and simulated
//! connections.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use heliograph_cluster_api::DeliveryWindow;
use proptest::prelude::*;

use crate::{
    machine::{
        Command, DeliveryInput, DeliveryLimits, DeliveryOutput, DeliveryState, Effect, Enqueue,
        RemovalReason, ShardConfig, SubscriptionId, SubscriptionResume, queries,
        test_support::{TestShard, mailbox, message, register},
    },
    model::{Message, PRIORITY_COUNT, Priority},
};

const LIMITS: DeliveryLimits = DeliveryLimits {
    max_unacknowledged: 6,
    max_read_messages: 3,
    max_read_bytes: 4_000,
    max_subscriptions: 3,
    max_offers: 100,
};
const WINDOW: DeliveryWindow = DeliveryWindow { messages: 3, bytes: 2_500 };

#[derive(Clone, Debug)]
enum Action {
    Enqueue {
        sender: u8,
        id: u8,
        priority: u8,
        ttl_ms: u64,
        bytes: usize,
    },
    Subscribe,
    Unsubscribe(usize),
    Write {
        connection: usize,
        count: usize,
    },
    Acknowledge {
        connection: usize,
        skip: usize,
        count: usize,
    },
    /// Applies the oldest acknowledgement that has been proposed to the shard. If `lost` is `true`,
    /// the proposal is dropped instead, and the connection is not notified.
    ApplyProposal {
        lost: bool,
    },
    Confirm(usize),
    AcknowledgeElsewhere(usize),
    AdvanceTime {
        ms: u64,
    },
    Expire {
        limit: u32,
    },
    ChangeLeader {
        lost_pushes: usize,
    },
    /// If the delivery state is idle, converts it to its compact form and back.
    Passivate,
}

fn arb_action() -> impl Strategy<Value = Action> {
    let enqueue =
        (0..3u8, 0..12u8, 0..4u8, prop_oneof![3 => Just(100_000u64), 1 => 1..60u64], 0..1_800usize);
    prop_oneof![
        8 => enqueue.prop_map(|(sender, id, priority, ttl_ms, bytes)| Action::Enqueue {
            sender, id, priority, ttl_ms, bytes
        }),
        2 => Just(Action::Subscribe),
        1 => (0..4usize).prop_map(Action::Unsubscribe),
        4 => (0..4usize, 1..4usize)
            .prop_map(|(connection, count)| Action::Write { connection, count }),
        5 => (0..4usize, 0..3usize, 1..4usize)
            .prop_map(|(connection, skip, count)| Action::Acknowledge { connection, skip, count }),
        6 => any::<u8>().prop_map(|chance| Action::ApplyProposal { lost: chance < 40 }),
        2 => (0..4usize).prop_map(Action::Confirm),
        1 => (0..8usize).prop_map(Action::AcknowledgeElsewhere),
        2 => (1..40u64).prop_map(|ms| Action::AdvanceTime { ms }),
        2 => (1..4u32).prop_map(|limit| Action::Expire { limit }),
        1 => (0..4usize).prop_map(|lost_pushes| Action::ChangeLeader { lost_pushes }),
        3 => Just(Action::Passivate),
    ]
}

/// A range of sequence numbers that was reported to a connection. The fields are the priority, the
/// first number, the last number, and a flag. The flag is `true` if the messages were pushed, and
/// `false` if they were reported as skipped.
type ReceivedRange = (Priority, u64, u64, bool);

#[derive(Default)]
struct Connection {
    received: Vec<ReceivedRange>,
    /// The messages that were pushed to the connection but not yet written to its socket, with
    /// their sizes in bytes.
    in_flight: BTreeMap<(Priority, u64), u32>,
    delivered: BTreeSet<(Priority, u64)>,
    unconfirmed: BTreeSet<(Priority, u64)>,
}

impl Connection {
    fn last_seq(&self, priority: Priority) -> u64 {
        let ranges = self.received.iter().filter(|(other, ..)| *other == priority);
        ranges.map(|(_, _, last_seq, _)| *last_seq).max().unwrap_or(0)
    }

    fn contains(&self, position: (Priority, u64)) -> bool {
        self.in_flight.contains_key(&position)
            || self.delivered.contains(&position)
            || self.unconfirmed.contains(&position)
    }
}

struct Simulation {
    shard: TestShard,
    delivery: DeliveryState,
    connections: BTreeMap<SubscriptionId, Connection>,
    next_connection: u64,
    proposals: VecDeque<Vec<(Priority, u64)>>,
    acknowledged: BTreeSet<(Priority, u64)>,
    /// The priority and sequence number of every message that the device has tried to acknowledge,
    /// including messages that had already expired.
    named_in_acks: BTreeSet<(Priority, u64)>,
    skipped: BTreeSet<(Priority, u64)>,
    accepted: BTreeSet<(Priority, u64)>,
}

impl Simulation {
    fn new() -> Self {
        let mut shard = TestShard::new(ShardConfig::default());
        // Only a registered device can subscribe, and only its mailbox keeps its sequence numbers.
        shard.apply_one(Command::Register(register(1, 1, 1)));
        let counts = queries::mailbox_counts(&shard.merged_rows(), &mailbox(1)).unwrap();
        Self {
            shard,
            delivery: DeliveryState::new(LIMITS, &counts, 0),
            connections: BTreeMap::new(),
            next_connection: 0,
            proposals: VecDeque::new(),
            acknowledged: BTreeSet::new(),
            named_in_acks: BTreeSet::new(),
            skipped: BTreeSet::new(),
            accepted: BTreeSet::new(),
        }
    }

    fn pending(&self) -> Vec<Arc<Message>> {
        queries::pending_messages(
            &self.shard.merged_rows(),
            &mailbox(1),
            None,
            9_999,
            usize::MAX,
            0,
        )
        .unwrap()
    }

    fn handle_input(&mut self, input: DeliveryInput) {
        for output in self.delivery.handle(input, self.shard.machine.time_ms()) {
            match output {
                DeliveryOutput::Push { id, messages } => {
                    assert!(!messages.is_empty());
                    for message in messages {
                        let bytes = message.content.len() as u32;
                        self.on_pushed(id, (message.priority, message.seq), bytes);
                    }
                }
                DeliveryOutput::Skipped { id, priority, from, to, reason } => {
                    assert_eq!(reason, RemovalReason::Expired);
                    for seq in from..=to {
                        assert!(
                            self.skipped.contains(&(priority, seq)),
                            "message {seq} was reported as skipped but did not expire"
                        );
                    }
                    self.record_received(id, priority, from, to, false);
                }
                DeliveryOutput::Read { priority, from, limit, max_bytes } => {
                    let page = queries::read_queue(
                        &self.shard.merged_rows(),
                        &mailbox(1),
                        priority,
                        from,
                        limit,
                        max_bytes,
                    )
                    .unwrap();
                    assert!(page.items.len() <= limit);
                    self.handle_input(DeliveryInput::ReadCompleted { priority, page });
                }
                DeliveryOutput::Acknowledge(items) => self.proposals.push_back(items),
                DeliveryOutput::Evicted(id) => {
                    self.connections.remove(&id).expect("a connection is evicted only once");
                }
            }
        }
    }

    fn record_received(
        &mut self,
        id: SubscriptionId,
        priority: Priority,
        from: u64,
        to: u64,
        is_push: bool,
    ) {
        let connection =
            self.connections.get(&id).expect("outputs refer only to subscribed connections");
        let last = connection.last_seq(priority);
        for seq in last + 1..from {
            let position = (priority, seq);
            let is_removed =
                self.acknowledged.contains(&position) || self.skipped.contains(&position);
            assert!(is_removed, "{id:?} did not receive pending message {position:?}");
            // If an expired message is not delivered, the connection must be told that it was
            // skipped. No such report is needed if the device has acknowledged that message or a
            // later one.
            let is_unreported =
                self.skipped.contains(&position) && !self.acknowledged.contains(&position);
            let is_acked_past =
                self.named_in_acks.range(position..=(priority, u64::MAX)).next().is_some();
            assert!(
                !is_unreported || is_acked_past,
                "{id:?} was not notified that {position:?} was skipped"
            );
        }
        let connection = self.connections.get_mut(&id).unwrap();
        connection.received.push((priority, from, to, is_push));
    }

    fn on_pushed(&mut self, id: SubscriptionId, position: (Priority, u64), bytes: u32) {
        assert_eq!(
            self.delivery.active,
            Some(id),
            "only the active subscription should receive messages"
        );
        let newest = self.connections.keys().next_back().copied();
        assert_eq!(newest, Some(id));
        let pending = self.pending();
        let item = pending.iter().find(|candidate| candidate.position() == position);
        let item =
            item.unwrap_or_else(|| panic!("pushed message {position:?} is no longer pending"));
        let now_ms = self.shard.machine.time_ms();
        assert!(item.expires_ms > now_ms, "pushed message {position:?} has expired");
        let connection = &self.connections[&id];
        assert!(!connection.contains(position), "{position:?} was pushed twice");
        assert!(
            connection.last_seq(position.0) < position.1,
            "{position:?} was pushed out of order"
        );
        let blocked = |queue: Priority| {
            let oldest = pending.iter().find(|candidate| {
                let newer = candidate.seq > connection.last_seq(queue);
                candidate.priority == queue && newer && !connection.contains(candidate.position())
            });
            oldest.is_none_or(|candidate| candidate.expires_ms <= now_ms)
        };
        let higher = Priority::ALL.into_iter().take_while(|candidate| *candidate > position.0);
        for queue in higher {
            assert!(
                blocked(queue),
                "{position:?} was pushed before a message of higher priority {queue:?}"
            );
        }
        self.record_received(id, position.0, position.1, position.1, true);
        let connection = self.connections.get_mut(&id).unwrap();
        let bytes_before: u32 = connection.in_flight.values().sum();
        connection.in_flight.insert(position, bytes);
        assert!(connection.in_flight.len() <= WINDOW.messages as usize);
        assert!(
            bytes_before == 0 && connection.in_flight.len() == 1
                || bytes_before + bytes <= WINDOW.bytes
        );
        let unacknowledged = connection.in_flight.len() + connection.delivered.len();
        assert!(unacknowledged <= LIMITS.max_unacknowledged);
    }

    fn apply(&mut self, command: Command) {
        let applied = self.shard.apply(0, vec![command]);
        // A read sees all effects of the command, so record them before handling the first.
        let mut inputs = Vec::new();
        for effect in applied.effects {
            match effect {
                Effect::Enqueued { message, .. } => {
                    self.accepted.insert(message.position());
                    inputs.push(DeliveryInput::Enqueued(message));
                }
                Effect::Removed { items, reason, .. } => {
                    let removed = match reason {
                        RemovalReason::Acknowledged => &mut self.acknowledged,
                        _ => &mut self.skipped,
                    };
                    removed.extend(items.iter().copied());
                    for connection in self.connections.values_mut() {
                        for position in &items {
                            connection.in_flight.remove(position);
                            connection.delivered.remove(position);
                        }
                    }
                    inputs.push(DeliveryInput::Removed(items));
                }
                other => panic!("{other:?}"),
            }
        }
        for input in inputs {
            self.handle_input(input);
        }
    }

    fn acknowledge(&mut self, items: Vec<(Priority, u64)>) {
        self.named_in_acks.extend(&items);
        self.apply(Command::Acknowledge { mailbox: mailbox(1), items });
    }

    fn subscribe(&mut self, id: SubscriptionId) {
        // The mailbox actor passes on only pending positions. `apply` prunes the other two lists.
        let pending: BTreeSet<_> = self.pending().iter().map(|item| item.position()).collect();
        let connection = self.connections.entry(id).or_default();
        let unconfirmed = connection.unconfirmed.intersection(&pending);
        let resume = SubscriptionResume {
            in_flight: connection
                .in_flight
                .iter()
                .map(|(candidate, bytes)| (candidate.0, candidate.1, *bytes))
                .collect(),
            delivered: connection.delivered.iter().chain(unconfirmed).copied().collect(),
        };
        let connected_ms = id.number;
        self.handle_input(DeliveryInput::Subscribe { id, connected_ms, window: WINDOW, resume });
    }

    fn connection(&mut self, index: usize) -> Option<SubscriptionId> {
        self.connections.keys().rev().nth(index).copied()
    }

    fn change_leader(&mut self, lost_pushes: usize) {
        self.proposals.clear();
        self.shard.reload();
        let counts = queries::mailbox_counts(&self.shard.merged_rows(), &mailbox(1)).unwrap();
        self.delivery = DeliveryState::new(LIMITS, &counts, self.shard.machine.time_ms() + 1);
        for connection in self.connections.values_mut() {
            for _ in 0..lost_pushes {
                let position =
                    connection.received.last().map(|candidate| (candidate.0, candidate.1));
                // Simulate the loss of the last message that was pushed to this connection. A
                // message can be lost only if it is still in the mailbox and was not yet written to
                // the socket.
                let Some(position) =
                    position.filter(|candidate| connection.in_flight.contains_key(candidate))
                else {
                    break;
                };
                connection.received.pop();
                connection.in_flight.remove(&position);
            }
        }
        let ids: Vec<_> = self.connections.keys().rev().copied().collect();
        for id in ids {
            self.subscribe(id);
        }
    }

    fn passivate(&mut self) {
        if let Some(passivated) = self.delivery.passivate() {
            assert_eq!(self.pending(), [], "a passivated mailbox should have no pending messages");
            self.delivery = DeliveryState::activate(LIMITS, &passivated);
        }
    }

    fn run_action(&mut self, action: Action) {
        match action {
            Action::Enqueue { sender, id, priority, ttl_ms, bytes } => {
                let priority = Priority::try_from(priority).unwrap();
                let content = "x".repeat(bytes);
                let message = message(1, &sender.to_string(), &id.to_string(), &content);
                self.apply(Command::Enqueue(Enqueue { priority, ttl_ms, ..message }));
            }
            Action::Subscribe => {
                self.next_connection += 1;
                self.subscribe(SubscriptionId { node: 1, number: self.next_connection });
            }
            Action::Unsubscribe(index) => {
                if let Some(id) = self.connection(index) {
                    self.connections.remove(&id);
                    self.handle_input(DeliveryInput::Unsubscribe(id));
                }
            }
            Action::Write { connection, count } => {
                let Some(id) = self.connection(connection) else { return };
                let connection = self.connections.get_mut(&id).unwrap();
                let items: Vec<_> = connection.in_flight.keys().take(count).copied().collect();
                for position in &items {
                    connection.in_flight.remove(position);
                    connection.delivered.insert(*position);
                }
                self.handle_input(DeliveryInput::Written { id, items });
            }
            Action::Acknowledge { connection, skip, count } => {
                let Some(id) = self.connection(connection) else { return };
                let connection = self.connections.get_mut(&id).unwrap();
                let delivered = connection.delivered.iter();
                let items: Vec<_> = delivered.skip(skip).take(count).copied().collect();
                connection.unconfirmed.extend(&items);
                self.handle_input(DeliveryInput::Acked { id, items });
            }
            Action::ApplyProposal { lost } => {
                if let Some(items) = self.proposals.pop_front().filter(|_| !lost) {
                    self.acknowledge(items);
                }
            }
            Action::Confirm(connection) => {
                let Some(id) = self.connection(connection) else { return };
                let removed = &self.acknowledged;
                let connection = self.connections.get_mut(&id).unwrap();
                connection.unconfirmed.retain(|position| !removed.contains(position));
            }
            Action::AcknowledgeElsewhere(index) => {
                if let Some(item) = self.pending().get(index) {
                    self.acknowledge(vec![item.position()]);
                }
            }
            Action::AdvanceTime { ms } => {
                let time_ms = self.shard.machine.time_ms() + ms;
                self.shard.advance_to(time_ms);
            }
            Action::Expire { limit } => self.apply(Command::Expire { limit }),
            Action::ChangeLeader { lost_pushes } => self.change_leader(lost_pushes),
            Action::Passivate => self.passivate(),
        }
    }

    /// Checks that a new connection that acknowledges everything receives all pending messages.
    fn drain(&mut self) {
        self.apply(Command::Expire { limit: 1_000 });
        self.run_action(Action::Subscribe);
        for _ in 0..2_000 {
            self.run_action(Action::Write { connection: 0, count: 99 });
            self.run_action(Action::Acknowledge { connection: 0, skip: 0, count: 99 });
            while !self.proposals.is_empty() {
                self.run_action(Action::ApplyProposal { lost: false });
            }
            if self.pending().is_empty() {
                break;
            }
        }
        assert_eq!(self.pending(), [], "all messages should eventually be delivered");
        for id in self.connections.keys() {
            assert_eq!(self.delivery.outstanding(*id), Some((0, 0)));
        }
        assert!(self.delivery.passivate().is_some(), "a drained mailbox should passivate");
        let removed: BTreeSet<_> = self.acknowledged.union(&self.skipped).copied().collect();
        assert_eq!(removed, self.accepted, "accepted = acknowledged + expired");
        assert!(self.acknowledged.is_disjoint(&self.skipped));
        let counts = queries::mailbox_counts(&self.shard.merged_rows(), &mailbox(1)).unwrap();
        for priority in Priority::ALL {
            let queue = counts.queues[usize::from(priority.level())];
            let assigned = self.accepted.iter().filter(|(other, _)| *other == priority).count();
            assert_eq!(queue.next_seq, assigned as u64 + 1, "sequence numbers should have no gaps");
        }
        assert_eq!(counts.queues.len(), PRIORITY_COUNT);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "slow"]
    fn messages_are_never_lost_duplicated_or_reordered(actions in prop::collection::vec(arb_action(), 1..120)) {
        let mut simulation = Simulation::new();
        for action in actions {
            simulation.run_action(action);
        }
        simulation.drain();
    }
}
