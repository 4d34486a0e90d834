//! Entities in memory.

use std::{collections::BTreeMap, future::ready};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};

use crate::{
    BoxFuture, Surroundings,
    entities::{
        Cause, Change, Domains, EntityError, EntityId, EntityPort, Message, OnMap, Once, Post,
        Proposal, Verdict, View, Want, Watch,
        index::{self, Indexing},
    },
};

/// More than one, so that whoever reads indexes has to merge them.
const SHARDS: u16 = 3;

/// Entities whose rows are in memory. What they tell each other is received at once, what they send into mailboxes
/// never, and timers do not ring.
pub struct InMemory {
    state: Mutex<State>,
    domains: Domains,
}

impl InMemory {
    /// Entities of these domains.
    pub fn new(domains: Domains) -> Self {
        Self { state: Mutex::default(), domains }
    }

    /// Has everybody told what an entity tells, and what they tell in their turn.
    fn deliver(&self, state: &mut State, from: &EntityId, posts: Vec<Post>) {
        for post in posts {
            let Post::Entity(to, body) = post else { continue };
            let Some(domain) = self.domains.get(to.kind) else { continue };
            let message = Message::new(from.clone(), body);
            let received = state.entity(&to).change(|rows| domain.receive(rows, &message));
            let ((), change) = received.expect("in memory nothing is set aside");
            state.index(&to, &change.index);
            self.deliver(state, &to, change.posts);
        }
    }
}

#[derive(Default)]
struct State {
    entities: BTreeMap<EntityId, OnMap>,
    /// What was done, and what was answered.
    done: BTreeMap<(EntityId, Cause), Option<Bytes>>,
    drawn: u128,
    /// Changes with any entity: who watches one may be told too often.
    changes: watch::Sender<()>,
}

impl State {
    fn entity(&mut self, id: &EntityId) -> &mut OnMap {
        let rows = self.entities.entry(id.clone()).or_insert_with(|| OnMap::new(id.clone()));
        rows.now_ms = Surroundings::system().clock.wall_ms();
        rows
    }

    fn index(&mut self, entity: &EntityId, indexing: &Indexing) {
        if indexing.is_empty() {
            return;
        }
        let shard = entity.key.as_str().bytes().map(u16::from).sum::<u16>() % SHARDS;
        let index = self.entity(&index::of(entity.kind, shard));
        let (next, _) = index.change(index::next).expect("it is a number");
        index.apply(&Change { rows: indexing.rows(&entity.key, next), ..Change::default() });
    }

    fn propose(&mut self, entity: &EntityId, proposal: &Proposal) -> Verdict {
        let Proposal { cause, change, answer } = proposal;
        let id = (entity.clone(), *cause);
        if let Some(answered) = self.done.get(&id) {
            return Verdict::Known(answered.clone());
        }
        let rows = self.entity(entity);
        if change.read.is_some_and(|read| read != rows.version()) {
            return Verdict::Stale;
        }
        if answer.is_none() {
            return Verdict::Done;
        }
        if !rows.apply(change) {
            self.done.insert(id, None);
            return Verdict::OutOfBounds;
        }
        self.index(entity, &change.index);
        self.changes.send_replace(());
        if !matches!(cause, Cause::Ensured(_)) {
            self.done.insert(id, answer.clone());
        }
        Verdict::Done
    }
}

impl EntityPort for InMemory {
    fn read<'a>(
        &'a self,
        entity: &'a EntityId,
        wants: Vec<Want>,
        _: Option<Cause>,
        _: Instant,
    ) -> BoxFuture<'a, Result<View, EntityError>> {
        Box::pin(ready(Ok(self.state.lock().entity(entity).view(&wants))))
    }

    fn propose<'a>(
        &'a self,
        entity: &'a EntityId,
        proposal: Proposal,
        _: Instant,
    ) -> BoxFuture<'a, Result<Verdict, EntityError>> {
        let mut state = self.state.lock();
        let verdict = state.propose(entity, &proposal);
        if verdict == Verdict::Done {
            self.deliver(&mut state, entity, proposal.change.posts);
        }
        Box::pin(ready(Ok(verdict)))
    }

    fn watch(&self, _: &EntityId) -> Result<Watch, EntityError> {
        let mut changes = self.state.lock().changes.subscribe();
        changes.mark_changed();
        let told = stream::unfold(changes, |mut changes| async move {
            changes.changed().await.ok()?;
            Some(((), changes))
        });
        Ok(Watch::new(told.boxed()))
    }

    fn shards(&self) -> Result<u16, EntityError> {
        Ok(SHARDS)
    }

    fn features(&self) -> u64 {
        u64::MAX
    }

    fn draw(&self) -> Once {
        let mut state = self.state.lock();
        state.drawn += 1;
        Once(state.drawn.to_le_bytes())
    }

    fn named(&self, who: &str, name: &str) -> Result<Once, EntityError> {
        Ok(Once::named(&[7; 32], who, name))
    }
}
