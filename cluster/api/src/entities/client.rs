//! The one way in which entities change.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::Instant;

use super::{
    ChangeCause, CommitOutcome, EntityBackend, EntityError, EntityHandler, EntityId, EntityKind,
    EntityMessage, EntityProposal, EntityWatch, FlakyBackend, HandlerError, HandlerPanicked,
    IdempotencyKey, MAX_RESPONSE_BYTES, Row, RowRange, Transaction, TxnError, index,
    read_set::ReadSet,
    transaction::{RunOutcome, run},
};
use crate::Feature;

/// What one run may read, in bytes: a change is about what belongs together, not about everything.
const MAX_READ_BYTES: usize = 4 * 1024 * 1024;

/// Why a change was not done.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError<E> {
    /// The code refused, on what the entity's rows say: nothing was done.
    #[error("refused")]
    Rejected(E),
    /// It did not come to that.
    #[error(transparent)]
    Failed(#[from] EntityError),
}

impl<E> From<TxnError> for ChangeError<E> {
    fn from(error: TxnError) -> Self {
        Self::Failed(error.into())
    }
}

/// What became of a cause.
enum Outcome<T> {
    Applied(T),
    Duplicate(Option<Bytes>),
}

/// All entities of the cluster. Cloning shares the way to them.
#[derive(Clone)]
pub struct Entities {
    backend: Arc<dyn EntityBackend>,
    is_large: bool,
}

impl std::fmt::Debug for Entities {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Entities")
    }
}

impl Entities {
    /// The entities that `port` reaches.
    pub fn new(backend: Arc<dyn EntityBackend>) -> Self {
        Self { backend, is_large: false }
    }

    /// The same for entities of thousands of rows: code gets what it reads. Of others it gets at first what fits into an
    /// answer, which mostly is all. What [`Entities::read`] tells of them may be of several versions, or whoever reads much
    /// of one that is in demand would never be done.
    #[must_use]
    pub fn for_large_entities(&self) -> Self {
        Self { is_large: true, ..self.clone() }
    }

    /// The same, but every third answer is lost on the way: for tests.
    pub fn with_flaky_backend(&self) -> Self {
        Self { backend: Arc::new(FlakyBackend::new(Arc::clone(&self.backend))), ..*self }
    }

    /// Whether all nodes know this: only then may it be used.
    pub fn has_feature(&self, feature: Feature) -> bool {
        self.backend.features() & feature.bit() != 0
    }

    /// An id for something that nobody will ask for again.
    pub fn new_idempotency_key(&self) -> IdempotencyKey {
        self.backend.new_idempotency_key()
    }

    /// The id of what `who` calls `name`, such as the `Idempotency-Key` of a request: the same at every node.
    ///
    /// # Errors
    /// [`EntityError::Unavailable`] while there is no cluster yet.
    pub fn derive_idempotency_key(
        &self,
        owner: &str,
        name: &str,
    ) -> Result<IdempotencyKey, EntityError> {
        self.backend.derive_idempotency_key(owner, name)
    }

    /// Runs `code` over the entity's rows and has done what it wants: once, however often it is asked for
    /// under the same `once` within a day, with the same answer each time (at most
    /// [`MAX_RESPONSE_BYTES`]). The code runs as often as it takes: see [`Transaction`].
    ///
    /// # Errors
    /// [`ChangeError::Rejected`] with what the code answers, once it is certain that this is what it says
    /// to the entity as it is. After [`EntityError::Unavailable`] the change may be done or not: ask again
    /// with the same `once`.
    pub async fn transact<T, E>(
        &self,
        entity: &EntityId,
        key: IdempotencyKey,
        deadline: Instant,
        body: impl FnMut(&mut Transaction<'_>) -> Result<T, E>,
    ) -> Result<T, ChangeError<E>>
    where
        T: Serialize + DeserializeOwned,
    {
        match self.run_transaction(entity, ChangeCause::Request(key), deadline, body).await? {
            Outcome::Applied(value) => Ok(value),
            Outcome::Duplicate(Some(response)) => {
                rmp_serde::from_slice(&response).map_err(|_| TxnError::Malformed.into())
            }
            Outcome::Duplicate(None) => Err(EntityError::OutOfBounds.into()),
        }
    }

    /// [`Entities::transact`] for code that sees by the rows whether its work is done, such as keeping something under
    /// its hash. Nothing has to be remembered of it, and where it wants nothing it costs no more than
    /// [`Entities::read`]. After a lost answer it runs over what it did itself, and what it says then is answered.
    ///
    /// Not for entities that may lose their last row: they look as they did before their first.
    ///
    /// # Errors
    /// See [`Entities::transact`].
    ///
    /// # Panics
    /// Where the code wants something without reading a row and writing one: that could be done twice.
    pub async fn ensure<T: Serialize, E>(
        &self,
        entity: &EntityId,
        deadline: Instant,
        body: impl FnMut(&mut Transaction<'_>) -> Result<T, E>,
    ) -> Result<T, ChangeError<E>> {
        match self
            .run_transaction(
                entity,
                ChangeCause::Ensure(self.new_idempotency_key()),
                deadline,
                body,
            )
            .await?
        {
            Outcome::Applied(value) => Ok(value),
            Outcome::Duplicate(_) => Err(EntityError::Unavailable.into()),
        }
    }

    /// The [indexes](index) of a kind, one a shard.
    ///
    /// # Errors
    /// [`EntityError::Unavailable`] while there is no cluster yet.
    pub fn indexes(&self, kind: EntityKind) -> Result<Vec<EntityId>, EntityError> {
        Ok((0..self.backend.shard_count()?).map(|shard| index::entity_id(kind, shard)).collect())
    }

    /// Runs `code` over the entity's rows and answers what it does. Nothing is changed. What it reads is as
    /// fresh as what a mailbox's readers see: from a leader whom a quorum has answered within a second.
    ///
    /// # Errors
    /// See [`Entities::transact`].
    pub async fn read<T, E>(
        &self,
        entity: &EntityId,
        deadline: Instant,
        mut body: impl FnMut(&mut Transaction<'_>) -> Result<T, E>,
    ) -> Result<T, ChangeError<E>> {
        let cause = ChangeCause::Request(IdempotencyKey::default());
        let mut read_set = ReadSet::read_only(self.is_large);
        loop {
            match run(entity, cause, &read_set, self.backend.features(), &mut body) {
                RunOutcome::NeedsRows(ranges) => {
                    self.fetch(entity, ranges, None, deadline, &mut read_set).await?
                }
                RunOutcome::Aborted(error) => return Err(error.into()),
                RunOutcome::Completed(value, _) => return Ok(value),
                RunOutcome::Rejected(rejection, _) => return Err(ChangeError::Rejected(rejection)),
            }
        }
    }

    /// What the cluster has drawn once and keeps, such as a secret: the row of an entity that has no other. The first
    /// node that asks for it draws it.
    ///
    /// # Errors
    /// See [`Entities::transact`].
    pub async fn get_or_init<T: Row + Clone>(
        &self,
        entity: &EntityId,
        deadline: Instant,
        init: impl FnOnce() -> T,
    ) -> Result<T, ChangeError<TxnError>> {
        let read = |txn: &mut Transaction<'_>| txn.get::<T>("");
        if let Some(existing) = self.read(entity, deadline, read).await? {
            return Ok(existing);
        }
        let initial = init();
        let insert_if_absent = |txn: &mut Transaction<'_>| -> Result<T, TxnError> {
            if let Some(existing) = txn.get::<T>("")? {
                return Ok(existing);
            }
            txn.put("", &initial);
            Ok(initial.clone())
        };
        self.transact(entity, self.new_idempotency_key(), deadline, insert_if_absent).await
    }

    /// Watches an entity: for pages, feeds and subscriptions, which read it whenever [`EntityWatch::changed`]
    /// answers. Costs no entry of the log, and ends when it is dropped.
    ///
    /// # Errors
    /// When this node watches too much already, or knows no cluster yet.
    pub fn watch(&self, entity: &EntityId) -> Result<EntityWatch, EntityError> {
        self.backend.watch(entity)
    }

    /// Has `domain` receive a message of the entity's inbox: for those who bring messages.
    ///
    /// # Errors
    /// See [`Entities::transact`]. The message is still there.
    pub async fn deliver_message(
        &self,
        entity: &EntityId,
        number: u64,
        message: &EntityMessage,
        handler: &dyn EntityHandler,
        deadline: Instant,
    ) -> Result<(), ChangeError<HandlerError>> {
        // A domain's mistake is felt by its message alone.
        let body = |txn: &mut Transaction<'_>| {
            let result = AssertUnwindSafe(|| handler.on_message(txn, message));
            catch_unwind(result).unwrap_or_else(|_| Err(HandlerPanicked.into()))
        };
        let entities = if handler.is_large() { &self.for_large_entities() } else { self };
        let result =
            entities.run_transaction(entity, ChangeCause::Message(number), deadline, body).await;
        match (result, message.decode_error()) {
            // It was no refusal, whatever the domain made of it.
            (Err(ChangeError::Rejected(_)), Some(error)) => Err(error.into()),
            (result, _) => result.map(drop),
        }
    }

    async fn run_transaction<T: Serialize, E>(
        &self,
        entity: &EntityId,
        cause: ChangeCause,
        deadline: Instant,
        mut body: impl FnMut(&mut Transaction<'_>) -> Result<T, E>,
    ) -> Result<Outcome<T>, ChangeError<E>> {
        let mut read_set = ReadSet::new(self.is_large);
        let (is_ensured, mut fetches) = (matches!(cause, ChangeCause::Ensure(_)), 0_u32);
        loop {
            let (result, proposal) =
                match run(entity, cause, &read_set, self.backend.features(), &mut body) {
                    RunOutcome::NeedsRows(ranges) => {
                        // Who may find nothing to do holds nobody up by a first look.
                        let lock_for = (!is_ensured || fetches > 0).then_some(cause);
                        self.fetch(entity, ranges, lock_for, deadline, &mut read_set).await?;
                        fetches += 1;
                        continue;
                    }
                    RunOutcome::Aborted(error) => return Err(error.into()),
                    // It would refuse whatever the rows say.
                    RunOutcome::Rejected(rejection, None) => {
                        return Err(ChangeError::Rejected(rejection));
                    }
                    RunOutcome::Rejected(rejection, read_version) => {
                        let change = super::ChangeSet { read_version, ..Default::default() };
                        (Err(rejection), EntityProposal { cause, change, response: None })
                    }
                    RunOutcome::Completed(value, change) if is_ensured && change.is_empty() => {
                        if fetches <= 1 {
                            return Ok(Outcome::Applied(value));
                        }
                        // That ends its turn.
                        (Ok(value), EntityProposal { cause, change, response: None })
                    }
                    RunOutcome::Completed(value, change) => {
                        let is_versioned = change.read_version.is_some() && !change.rows.is_empty();
                        assert!(is_versioned || !is_ensured, "it could be done twice");
                        let response = Some(encode_response(&value)?);
                        (Ok(value), EntityProposal { cause, change, response })
                    }
                };
            if !proposal.change.is_within_limits() {
                return Err(EntityError::TooLarge.into());
            }
            match self.backend.propose(entity, proposal, deadline).await? {
                CommitOutcome::Applied => {
                    return result.map(Outcome::Applied).map_err(ChangeError::Rejected);
                }
                CommitOutcome::Duplicate(response) => return Ok(Outcome::Duplicate(response)),
                CommitOutcome::Conflict if Instant::now() < deadline => {
                    read_set = ReadSet::new(self.is_large)
                }
                CommitOutcome::Conflict => return Err(EntityError::Unavailable.into()),
                CommitOutcome::OutOfBounds => return Err(EntityError::OutOfBounds.into()),
                CommitOutcome::TooLarge => return Err(EntityError::TooLarge.into()),
                CommitOutcome::NotUploaded => return Err(EntityError::NotUploaded.into()),
            }
        }
    }

    async fn fetch(
        &self,
        entity: &EntityId,
        ranges: Vec<RowRange>,
        lock_for: Option<ChangeCause>,
        deadline: Instant,
        read_set: &mut ReadSet,
    ) -> Result<(), EntityError> {
        read_set.merge(self.backend.read(entity, ranges, lock_for, deadline).await?);
        if read_set.bytes() > MAX_READ_BYTES {
            return Err(EntityError::TooLarge);
        }
        Ok(())
    }
}

fn encode_response(response: &impl Serialize) -> Result<Bytes, EntityError> {
    let bytes = rmp_serde::to_vec(response).expect("answers are plain data and memory takes them");
    if bytes.len() > MAX_RESPONSE_BYTES { Err(EntityError::TooLarge) } else { Ok(bytes.into()) }
}
