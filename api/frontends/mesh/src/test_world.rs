//! An in-memory test harness for all mesh entities, with message delivery and a simulated clock.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use heliograph_cluster_api::entities::{
    ChangeSet, EntityId, EntityMessage, OutboxMessage, Transaction,
};
use heliograph_testkit::TestEntity;
use rand::{RngExt as _, rngs::StdRng};

/// Sort key of a scheduled message or timer: its due time in milliseconds, then a counter that
/// preserves the order of scheduling.
type EventKey = (u64, u64);

/// In-memory mesh entities with their pending messages, timers and simulated clock.
#[derive(Default)]
pub(crate) struct TestWorld {
    entities: BTreeMap<EntityId, TestEntity>,
    /// Messages between entities that are not delivered yet, as (sender, recipient, body). A timer
    /// is stored as a message whose sender is also its recipient.
    pending: BTreeMap<EventKey, (EntityId, EntityId, Bytes)>,
    /// The pending event of each timer, by entity and timer name.
    timers: BTreeMap<(EntityId, Bytes), EventKey>,
    last_seq: u64,
    pub(crate) now_ms: u64,
    /// Generates message delays of up to a minute. If `None`, messages arrive immediately.
    delay_rng: Option<StdRng>,
}

impl TestWorld {
    /// Creates a world in which messages between entities have random delays.
    pub(crate) fn with_delays(rng: StdRng) -> Self {
        Self { delay_rng: Some(rng), ..Self::default() }
    }

    /// Runs a transaction on an entity and schedules the resulting messages and timers.
    pub(crate) fn transact<T, E>(
        &mut self,
        entity: &EntityId,
        body: impl FnMut(&mut Transaction<'_>) -> Result<T, E>,
    ) -> Result<T, E> {
        let state = self.entity(entity);
        let (value, changes) = state.transact(body)?;
        self.schedule_effects(entity, changes);
        if self.delay_rng.is_none() {
            self.advance(Duration::ZERO);
        }
        Ok(value)
    }

    /// Advances the clock and delivers each message and timer at its due time.
    pub(crate) fn advance(&mut self, duration: Duration) {
        let until = self.now_ms + duration.as_millis() as u64;
        while let Some(entry) = self.pending.first_entry().filter(|entry| entry.key().0 <= until) {
            self.now_ms = entry.key().0;
            let (from, to, body) = entry.remove();
            self.deliver(&from, &to, body);
        }
        self.now_ms = until;
    }

    /// Returns `true` if the entity has no stored data.
    pub(crate) fn is_empty(&mut self, entity: &EntityId) -> bool {
        self.entity(entity).is_empty()
    }

    fn entity(&mut self, id: &EntityId) -> &mut TestEntity {
        let state = self.entities.entry(id.clone()).or_insert_with(|| TestEntity::new(id.clone()));
        state.now_ms = 1_800_000_000_000 + self.now_ms;
        state
    }

    fn deliver(&mut self, from: &EntityId, to: &EntityId, body: Bytes) {
        let handler =
            crate::entity_handlers().into_iter().find(|handler| handler.kind == to.kind).unwrap();
        let message = EntityMessage::new(from.clone(), body);
        let result = self.entity(to).transact(|txn| message.handle(&handler, txn));
        let ((), changes) = result.unwrap();
        self.schedule_effects(to, changes);
    }

    fn schedule_effects(&mut self, entity: &EntityId, changes: ChangeSet) {
        for timer in changes.timers {
            let timer_key = (entity.clone(), timer.name);
            if let Some(previous) = self.timers.remove(&timer_key) {
                self.pending.remove(&previous);
            }
            if let Some((delay_ms, body)) = timer.schedule {
                let event_key =
                    self.schedule(self.now_ms + delay_ms, (entity.clone(), entity.clone(), body));
                self.timers.insert(timer_key, event_key);
            }
        }
        for message in changes.outbox {
            if let OutboxMessage::Entity(to, body) = message {
                let at_ms = self.arrival_time(entity, &to);
                self.schedule(at_ms, (entity.clone(), to, body));
            }
        }
    }

    fn schedule(&mut self, at_ms: u64, message: (EntityId, EntityId, Bytes)) -> EventKey {
        self.last_seq += 1;
        self.pending.insert((at_ms, self.last_seq), message);
        (at_ms, self.last_seq)
    }

    /// Picks a random arrival time that preserves the order of messages between the same two
    /// entities.
    fn arrival_time(&mut self, from: &EntityId, to: &EntityId) -> u64 {
        let Some(delay_rng) = &mut self.delay_rng else { return self.now_ms };
        let at_ms = self.now_ms + delay_rng.random_range(0..60_000_u64);
        // Look for pending messages with the same sender and recipient, which must arrive first.
        // Searching the next minute is enough, because no message is delayed longer than that.
        let upcoming = self.pending.range(..=(self.now_ms + 60_000, u64::MAX));
        let mut same_route =
            upcoming.rev().filter(|(_, (a, b, _))| from != to && (a, b) == (from, to));
        same_route.next().map_or(at_ms, |((previous, _), _)| at_ms.max(*previous))
    }
}
