//! An in-memory fake of the entity backend.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::ready,
};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use heliograph_cluster_api::{
    BoxFuture, Env,
    entities::{
        ChangeCause, ChangeSet, CommitOutcome, EntityBackend, EntityError, EntityId, EntityMessage,
        EntityProposal, EntityView, EntityWatch, HandlerRegistry, IdempotencyKey, OutboxMessage,
        RowRange,
        index::{self, IndexUpdate},
    },
};
use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};

use crate::TestEntity;

/// The number of simulated shards. With more than one, tests exercise the merging of indexes.
const SHARDS: u16 = 3;

/// An in-memory [`EntityBackend`]. Entity messages are delivered immediately, mailbox messages are
/// dropped, and timers never fire.
pub struct InMemoryEntities {
    state: Mutex<State>,
    handlers: HandlerRegistry,
}

impl InMemoryEntities {
    /// Creates an empty backend with the given entity handlers.
    pub fn new(handlers: HandlerRegistry) -> Self {
        Self { state: Mutex::default(), handlers }
    }

    /// Delivers an entity's outgoing messages, and recursively the messages that their handlers
    /// send.
    fn deliver(&self, state: &mut State, from: &EntityId, outbox: Vec<OutboxMessage>) {
        for entry in outbox {
            let OutboxMessage::Entity(to, body) = entry else { continue };
            let Some(handler) = self.handlers.get(to.kind) else { continue };
            let message = EntityMessage::new(from.clone(), body);
            let result = state.entity(&to).transact(|txn| handler.on_message(txn, &message));
            let ((), change) = result.expect(
                "handlers must not fail, because the in-memory backend has no dead-letter queue",
            );
            state.update_index(&to, &change.index);
            self.deliver(state, &to, change.outbox);
        }
    }
}

#[derive(Default)]
struct State {
    entities: BTreeMap<EntityId, TestEntity>,
    /// The response of each change that has been applied. A duplicate of the change gets the stored
    /// response.
    responses: BTreeMap<(EntityId, ChangeCause), Option<Bytes>>,
    /// The ids of the blobs that have been attached to a row.
    attached_blobs: BTreeSet<[u8; 16]>,
    keys_generated: u128,
    /// Notifies all watchers when any entity changes. A watcher may therefore be notified even
    /// though its own entity has not changed.
    changes: watch::Sender<()>,
}

impl State {
    fn entity(&mut self, id: &EntityId) -> &mut TestEntity {
        let stored = self.entities.entry(id.clone()).or_insert_with(|| TestEntity::new(id.clone()));
        stored.now_ms = Env::system().clock.wall_ms();
        stored
    }

    fn update_index(&mut self, entity: &EntityId, update: &IndexUpdate) {
        if update.is_empty() {
            return;
        }
        let shard = entity.key.as_str().bytes().map(u16::from).sum::<u16>() % SHARDS;
        let index = self.entity(&index::entity_id(entity.kind, shard));
        let (next, _) = index
            .transact(index::next_seq)
            .expect("the row that holds the index's next sequence number is an integer");
        index.apply(&ChangeSet { rows: update.rows(&entity.key, next), ..ChangeSet::default() });
    }

    fn propose(&mut self, entity: &EntityId, proposal: &EntityProposal) -> CommitOutcome {
        let EntityProposal { cause, change, response } = proposal;
        let id = (entity.clone(), *cause);
        if let Some(cached_response) = self.responses.get(&id) {
            return CommitOutcome::Duplicate(cached_response.clone());
        }
        let stored = self.entity(entity);
        if change.read_version.is_some_and(|version| version != stored.version()) {
            return CommitOutcome::Conflict;
        }
        if response.is_none() {
            return CommitOutcome::Applied;
        }
        let blobs = change.blobs.iter().map(|(_, uploaded)| uploaded.blob.id);
        if blobs.clone().any(|id| self.attached_blobs.contains(&id)) {
            return CommitOutcome::NotUploaded;
        }
        if !self.entity(entity).apply(change) {
            self.responses.insert(id, None);
            return CommitOutcome::OutOfBounds;
        }
        self.attached_blobs.extend(blobs);
        self.update_index(entity, &change.index);
        self.changes.send_replace(());
        if !matches!(cause, ChangeCause::Ensure(_)) {
            self.responses.insert(id, response.clone());
        }
        CommitOutcome::Applied
    }
}

impl EntityBackend for InMemoryEntities {
    fn read<'a>(
        &'a self,
        entity: &'a EntityId,
        ranges: Vec<RowRange>,
        _: Option<ChangeCause>,
        _: Instant,
    ) -> BoxFuture<'a, Result<EntityView, EntityError>> {
        Box::pin(ready(Ok(self.state.lock().entity(entity).view(&ranges))))
    }

    fn propose<'a>(
        &'a self,
        entity: &'a EntityId,
        proposal: EntityProposal,
        _: Instant,
    ) -> BoxFuture<'a, Result<CommitOutcome, EntityError>> {
        let mut state = self.state.lock();
        let outcome = state.propose(entity, &proposal);
        if outcome == CommitOutcome::Applied {
            self.deliver(&mut state, entity, proposal.change.outbox);
        }
        Box::pin(ready(Ok(outcome)))
    }

    fn watch(&self, _: &EntityId) -> Result<EntityWatch, EntityError> {
        let mut changes = self.state.lock().changes.subscribe();
        changes.mark_changed();
        let notifications = stream::unfold(changes, |mut changes| async move {
            changes.changed().await.ok()?;
            Some(((), changes))
        });
        Ok(EntityWatch::new(notifications.boxed()))
    }

    fn shard_count(&self) -> Result<u16, EntityError> {
        Ok(SHARDS)
    }

    fn features(&self) -> u64 {
        u64::MAX
    }

    fn new_idempotency_key(&self) -> IdempotencyKey {
        let mut state = self.state.lock();
        state.keys_generated += 1;
        IdempotencyKey(state.keys_generated.to_le_bytes())
    }

    fn derive_idempotency_key(
        &self,
        owner: &str,
        name: &str,
    ) -> Result<IdempotencyKey, EntityError> {
        Ok(IdempotencyKey::derive(&[7; 32], owner, name))
    }
}
