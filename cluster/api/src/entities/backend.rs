//! What lies beneath [`super::Entities`]: the cluster, or in tests what stands in for it.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{ChangeCause, ChangeSet, EntityId, EntityView, EntityWatch, IdempotencyKey, RowRange};

/// What is to become of an entity.
#[derive(Clone, Debug, PartialEq)]
pub struct EntityProposal {
    /// What it happens for.
    pub cause: ChangeCause,
    /// What is to be done. Nothing, where only the version that was read is asked about.
    pub change: ChangeSet,
    /// What whoever asked is to be answered, also if it asks again; `None` where nothing is done.
    pub response: Option<Bytes>,
}

/// What became of a [`EntityProposal`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommitOutcome {
    /// It is done; where there was nothing to be done, the version that was read still stood.
    #[serde(rename = "Done")]
    Applied,
    /// Its cause is known: it was done before, and this was the answer. `None` if that was
    /// [`CommitOutcome::OutOfBounds`].
    #[serde(rename = "Known")]
    Duplicate(Option<Bytes>),
    /// The entity has changed since it was read: nothing is done.
    #[serde(rename = "Stale")]
    Conflict,
    /// A sum would leave its bounds: nothing is done.
    OutOfBounds,
    /// It exceeds the bounds of a change: nothing is done.
    TooLarge,
    /// A blob cannot be held: nothing is done.
    NotUploaded,
}

/// Why the cluster did not answer for an entity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EntityError {
    /// Too much is queued, or too many ids are remembered: nothing was done, try again later.
    #[error("overloaded, try again later")]
    Overloaded,
    /// No quorum answered in time: nothing was done, or it is *unknown* whether it was done. Try again
    /// with the same id.
    #[error("no quorum in time, try again with the same id")]
    Unavailable,
    /// A sum would leave its bounds.
    #[error("a sum would leave its bounds")]
    OutOfBounds,
    /// The change, or its answer, or what it reads, is larger than a change may be.
    #[error("the change is too large")]
    TooLarge,
    /// A blob cannot be held: other replicas vote now, its time is over, or it is held already. Finish it
    /// again.
    #[error("a blob is not on a majority, or no more: finish it again")]
    NotUploaded,
    /// The code could not be run: see [`super::TxnError`].
    #[error(transparent)]
    Txn(#[from] super::TxnError),
}

impl EntityError {
    /// Whether the same may succeed later.
    pub fn is_retryable(&self) -> bool {
        use super::TxnError::{FeatureDisabled, TooNew};
        matches!(self, Self::Overloaded | Self::Unavailable | Self::Txn(FeatureDisabled | TooNew))
    }
}

/// Reaches the leaders of entities. All may be repeated: a known cause is not done again.
pub trait EntityBackend: Send + Sync + 'static {
    /// Reads rows of an entity. With a `turn` the answer may wait until those who read it before have
    /// proposed something, or took too long.
    fn read<'a>(
        &'a self,
        entity: &'a EntityId,
        ranges: Vec<RowRange>,
        lock_for: Option<ChangeCause>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<EntityView, EntityError>>;

    /// Has something done to an entity; answers once that is on disk on a majority.
    fn propose<'a>(
        &'a self,
        entity: &'a EntityId,
        proposal: EntityProposal,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<CommitOutcome, EntityError>>;

    /// See [`super::Entities::watch`].
    ///
    /// # Errors
    /// When this node watches too much, or knows no cluster yet.
    fn watch(&self, entity: &EntityId) -> Result<EntityWatch, EntityError>;

    /// How many shards there are.
    ///
    /// # Errors
    /// [`EntityError::Unavailable`] while there is no cluster yet.
    fn shard_count(&self) -> Result<u16, EntityError>;

    /// The [`crate::Feature`]s that are on: what all nodes of the cluster know.
    fn features(&self) -> u64;

    /// An id that nobody had before.
    fn new_idempotency_key(&self) -> IdempotencyKey;

    /// The id of what `who` calls `name`: see [`IdempotencyKey::derive`].
    ///
    /// # Errors
    /// [`EntityError::Unavailable`] while there is no cluster yet.
    fn derive_idempotency_key(
        &self,
        owner: &str,
        name: &str,
    ) -> Result<IdempotencyKey, EntityError>;
}
