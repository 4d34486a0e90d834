//! The one way in which entities change.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::Instant;

use super::{
    ANSWER_BYTES_MAX, Cause, Domain, EntityError, EntityId, EntityKind, EntityPort, Failure,
    Hostile, Message, Once, Panicked, Proposal, Row, Rows, Stop, Verdict, Want, Watch, index,
    known::Known,
    rows::{Ran, run},
};
use crate::Feature;

/// What one run may read, in bytes: a change is about what belongs together, not about everything.
const READ_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Why a change was not done.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError<E> {
    /// The code refused, on what the entity's rows say: nothing was done.
    #[error("refused")]
    Refused(E),
    /// It did not come to that.
    #[error(transparent)]
    Failed(#[from] EntityError),
}

impl<E> From<Stop> for ChangeError<E> {
    fn from(stop: Stop) -> Self {
        Self::Failed(stop.into())
    }
}

/// What became of a cause.
enum Outcome<T> {
    Done(T),
    Known(Option<Bytes>),
}

/// All entities of the cluster. Cloning shares the way to them.
#[derive(Clone)]
pub struct Entities {
    port: Arc<dyn EntityPort>,
    are_large: bool,
}

impl std::fmt::Debug for Entities {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Entities")
    }
}

impl Entities {
    /// The entities that `port` reaches.
    pub fn new(port: Arc<dyn EntityPort>) -> Self {
        Self { port, are_large: false }
    }

    /// The same for entities of thousands of rows: code gets what it reads. Of others it gets at first what fits into an
    /// answer, which mostly is all. What [`Entities::read`] tells of them may be of several versions, or whoever reads much
    /// of one that is in demand would never be done.
    #[must_use]
    pub fn large(&self) -> Self {
        Self { are_large: true, ..self.clone() }
    }

    /// The same, but every third answer is lost on the way: for tests.
    pub fn hostile(&self) -> Self {
        Self { port: Arc::new(Hostile::new(Arc::clone(&self.port))), ..*self }
    }

    /// Whether all nodes know this: only then may it be used.
    pub fn has(&self, feature: Feature) -> bool {
        self.port.features() & feature.bit() != 0
    }

    /// An id for something that nobody will ask for again.
    pub fn once(&self) -> Once {
        self.port.draw()
    }

    /// The id of what `who` calls `name`, such as the `Idempotency-Key` of a request: the same at every node.
    ///
    /// # Errors
    /// [`EntityError::Unavailable`] while there is no cluster yet.
    pub fn named(&self, who: &str, name: &str) -> Result<Once, EntityError> {
        self.port.named(who, name)
    }

    /// Runs `code` over the entity's rows and has done what it wants: once, however often it is asked for
    /// under the same `once` within a day, with the same answer each time (at most
    /// [`ANSWER_BYTES_MAX`]). The code runs as often as it takes: see [`Rows`].
    ///
    /// # Errors
    /// [`ChangeError::Refused`] with what the code answers, once it is certain that this is what it says
    /// to the entity as it is. After [`EntityError::Unavailable`] the change may be done or not: ask again
    /// with the same `once`.
    pub async fn change<T, E>(
        &self,
        entity: &EntityId,
        once: Once,
        deadline: Instant,
        code: impl FnMut(&mut Rows<'_>) -> Result<T, E>,
    ) -> Result<T, ChangeError<E>>
    where
        T: Serialize + DeserializeOwned,
    {
        match self.change_for(entity, Cause::Once(once), deadline, code).await? {
            Outcome::Done(value) => Ok(value),
            Outcome::Known(Some(answer)) => {
                rmp_serde::from_slice(&answer).map_err(|_| Stop::Malformed.into())
            }
            Outcome::Known(None) => Err(EntityError::OutOfBounds.into()),
        }
    }

    /// [`Entities::change`] for code that sees by the rows whether its work is done, such as keeping something under
    /// its hash. Nothing has to be remembered of it, and where it wants nothing it costs no more than
    /// [`Entities::read`]. After a lost answer it runs over what it did itself, and what it says then is answered.
    ///
    /// Not for entities that may lose their last row: they look as they did before their first.
    ///
    /// # Errors
    /// See [`Entities::change`].
    ///
    /// # Panics
    /// Where the code wants something without reading a row and writing one: that could be done twice.
    pub async fn ensure<T: Serialize, E>(
        &self,
        entity: &EntityId,
        deadline: Instant,
        code: impl FnMut(&mut Rows<'_>) -> Result<T, E>,
    ) -> Result<T, ChangeError<E>> {
        match self.change_for(entity, Cause::Ensured(self.once()), deadline, code).await? {
            Outcome::Done(value) => Ok(value),
            Outcome::Known(_) => Err(EntityError::Unavailable.into()),
        }
    }

    /// The [indexes](index) of a kind, one a shard.
    ///
    /// # Errors
    /// [`EntityError::Unavailable`] while there is no cluster yet.
    pub fn indexes(&self, kind: EntityKind) -> Result<Vec<EntityId>, EntityError> {
        Ok((0..self.port.shards()?).map(|shard| index::of(kind, shard)).collect())
    }

    /// Runs `code` over the entity's rows and answers what it does. Nothing is changed. What it reads is as
    /// fresh as what a mailbox's readers see: from a leader whom a quorum has answered within a second.
    ///
    /// # Errors
    /// See [`Entities::change`].
    pub async fn read<T, E>(
        &self,
        entity: &EntityId,
        deadline: Instant,
        mut code: impl FnMut(&mut Rows<'_>) -> Result<T, E>,
    ) -> Result<T, ChangeError<E>> {
        let cause = Cause::Once(Once::default());
        let mut known = Known::of_reader(self.are_large);
        loop {
            match run(entity, cause, &known, self.port.features(), &mut code) {
                Ran::Wants(wants) => self.fetch(entity, wants, None, deadline, &mut known).await?,
                Ran::Stopped(stop) => return Err(stop.into()),
                Ran::Done(value, _) => return Ok(value),
                Ran::Refused(refusal, _) => return Err(ChangeError::Refused(refusal)),
            }
        }
    }

    /// What the cluster has drawn once and keeps, such as a secret: the row of an entity that has no other. The first
    /// node that asks for it draws it.
    ///
    /// # Errors
    /// See [`Entities::change`].
    pub async fn drawn<T: Row + Clone>(
        &self,
        entity: &EntityId,
        deadline: Instant,
        draw: impl FnOnce() -> T,
    ) -> Result<T, ChangeError<Stop>> {
        let read = |rows: &mut Rows<'_>| rows.get::<T>("");
        if let Some(known) = self.read(entity, deadline, read).await? {
            return Ok(known);
        }
        let drawn = draw();
        let keep = |rows: &mut Rows<'_>| -> Result<T, Stop> {
            if let Some(known) = rows.get::<T>("")? {
                return Ok(known);
            }
            rows.put("", &drawn);
            Ok(drawn.clone())
        };
        self.change(entity, self.once(), deadline, keep).await
    }

    /// Watches an entity: for pages, feeds and subscriptions, which read it whenever [`Watch::changed`]
    /// answers. Costs no entry of the log, and ends when it is dropped.
    ///
    /// # Errors
    /// When this node watches too much already, or knows no cluster yet.
    pub fn watch(&self, entity: &EntityId) -> Result<Watch, EntityError> {
        self.port.watch(entity)
    }

    /// Has `domain` receive a message of the entity's inbox: for those who bring messages.
    ///
    /// # Errors
    /// See [`Entities::change`]. The message is still there.
    pub async fn receive(
        &self,
        entity: &EntityId,
        number: u64,
        message: &Message,
        domain: &dyn Domain,
        deadline: Instant,
    ) -> Result<(), ChangeError<Failure>> {
        // A domain's mistake is felt by its message alone.
        let code = |rows: &mut Rows<'_>| {
            let received = AssertUnwindSafe(|| domain.receive(rows, message));
            catch_unwind(received).unwrap_or_else(|_| Err(Panicked.into()))
        };
        let entities = if domain.is_large() { &self.large() } else { self };
        let received = entities.change_for(entity, Cause::Message(number), deadline, code).await;
        match (received, message.stopped()) {
            // It was no refusal, whatever the domain made of it.
            (Err(ChangeError::Refused(_)), Some(stop)) => Err(stop.into()),
            (received, _) => received.map(drop),
        }
    }

    async fn change_for<T: Serialize, E>(
        &self,
        entity: &EntityId,
        cause: Cause,
        deadline: Instant,
        mut code: impl FnMut(&mut Rows<'_>) -> Result<T, E>,
    ) -> Result<Outcome<T>, ChangeError<E>> {
        let mut known = Known::new(self.are_large);
        let (is_ensured, mut fetches) = (matches!(cause, Cause::Ensured(_)), 0_u32);
        loop {
            let (result, proposal) =
                match run(entity, cause, &known, self.port.features(), &mut code) {
                    Ran::Wants(wants) => {
                        // Who may find nothing to do holds nobody up by a first look.
                        let turn = (!is_ensured || fetches > 0).then_some(cause);
                        self.fetch(entity, wants, turn, deadline, &mut known).await?;
                        fetches += 1;
                        continue;
                    }
                    Ran::Stopped(stop) => return Err(stop.into()),
                    // It would refuse whatever the rows say.
                    Ran::Refused(refusal, None) => return Err(ChangeError::Refused(refusal)),
                    Ran::Refused(refusal, read) => {
                        let change = super::Change { read, ..Default::default() };
                        (Err(refusal), Proposal { cause, change, answer: None })
                    }
                    Ran::Done(value, change) if is_ensured && change.is_empty() => {
                        if fetches <= 1 {
                            return Ok(Outcome::Done(value));
                        }
                        // That ends its turn.
                        (Ok(value), Proposal { cause, change, answer: None })
                    }
                    Ran::Done(value, change) => {
                        let is_versioned = change.read.is_some() && !change.rows.is_empty();
                        assert!(is_versioned || !is_ensured, "it could be done twice");
                        let answer = Some(encode(&value)?);
                        (Ok(value), Proposal { cause, change, answer })
                    }
                };
            if !proposal.change.is_within_bounds() {
                return Err(EntityError::TooLarge.into());
            }
            match self.port.propose(entity, proposal, deadline).await? {
                Verdict::Done => return result.map(Outcome::Done).map_err(ChangeError::Refused),
                Verdict::Known(answer) => return Ok(Outcome::Known(answer)),
                Verdict::Stale if Instant::now() < deadline => known = Known::new(self.are_large),
                Verdict::Stale => return Err(EntityError::Unavailable.into()),
                Verdict::OutOfBounds => return Err(EntityError::OutOfBounds.into()),
                Verdict::TooLarge => return Err(EntityError::TooLarge.into()),
                Verdict::NotUploaded => return Err(EntityError::NotUploaded.into()),
            }
        }
    }

    async fn fetch(
        &self,
        entity: &EntityId,
        wants: Vec<Want>,
        turn: Option<Cause>,
        deadline: Instant,
        known: &mut Known,
    ) -> Result<(), EntityError> {
        known.learn(self.port.read(entity, wants, turn, deadline).await?);
        if known.bytes() > READ_BYTES_MAX {
            return Err(EntityError::TooLarge);
        }
        Ok(())
    }
}

fn encode(answer: &impl Serialize) -> Result<Bytes, EntityError> {
    let bytes = rmp_serde::to_vec(answer).expect("answers are plain data and memory takes them");
    if bytes.len() > ANSWER_BYTES_MAX { Err(EntityError::TooLarge) } else { Ok(bytes.into()) }
}
