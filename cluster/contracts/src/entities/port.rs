//! What lies beneath [`super::Entities`]: the cluster, or in tests what stands in for it.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{Cause, Change, EntityId, Once, View, Want, Watch};

/// What is to become of an entity.
#[derive(Clone, Debug, PartialEq)]
pub struct Proposal {
    /// What it happens for.
    pub cause: Cause,
    /// What is to be done. Nothing, where only the version that was read is asked about.
    pub change: Change,
    /// What whoever asked is to be answered, also if it asks again; `None` where nothing is done.
    pub answer: Option<Bytes>,
}

/// What became of a [`Proposal`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// It is done; where there was nothing to be done, the version that was read still stood.
    Done,
    /// Its cause is known: it was done before, and this was the answer. `None` if that was
    /// [`Verdict::OutOfBounds`].
    Known(Option<Bytes>),
    /// The entity has changed since it was read: nothing is done.
    Stale,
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
    /// The code could not be run: see [`super::Stop`].
    #[error(transparent)]
    Stopped(#[from] super::Stop),
}

impl EntityError {
    /// Whether the same may succeed later.
    pub fn is_retryable(&self) -> bool {
        use super::Stop::{TooEarly, TooNew};
        matches!(self, Self::Overloaded | Self::Unavailable | Self::Stopped(TooEarly | TooNew))
    }
}

/// Reaches the leaders of entities. All may be repeated: a known cause is not done again.
pub trait EntityPort: Send + Sync + 'static {
    /// Reads rows of an entity. With a `turn` the answer may wait until those who read it before have
    /// proposed something, or took too long.
    fn read<'a>(
        &'a self,
        entity: &'a EntityId,
        wants: Vec<Want>,
        turn: Option<Cause>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<View, EntityError>>;

    /// Has something done to an entity; answers once that is on disk on a majority.
    fn propose<'a>(
        &'a self,
        entity: &'a EntityId,
        proposal: Proposal,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Verdict, EntityError>>;

    /// See [`super::Entities::watch`].
    ///
    /// # Errors
    /// When this node watches too much, or knows no cluster yet.
    fn watch(&self, entity: &EntityId) -> Result<Watch, EntityError>;

    /// How many shards there are.
    ///
    /// # Errors
    /// [`EntityError::Unavailable`] while there is no cluster yet.
    fn shards(&self) -> Result<u16, EntityError>;

    /// The [`crate::Feature`]s that are on: what all nodes of the cluster know.
    fn features(&self) -> u64;

    /// An id that nobody had before.
    fn draw(&self) -> Once;

    /// The id of what `who` calls `name`: see [`Once::named`].
    ///
    /// # Errors
    /// [`EntityError::Unavailable`] while there is no cluster yet.
    fn named(&self, who: &str, name: &str) -> Result<Once, EntityError>;
}
