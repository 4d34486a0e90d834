//! The wrapper through which a test observes or changes the calls to an entity backend.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use heliograph_cluster_api::entities::{
    ChangeCause, CommitOutcome, Deletion, Entities, EntityBackend, EntityError, EntityId,
    EntityKind, EntityProposal, EntityView, EntityWatch, HandlerRegistry, IdempotencyKey,
    OwnedPage, RowRange,
};
use tokio::time::Instant;

/// Returns a client whose calls pass through `interceptor` on their way to `entities`.
pub fn intercept(entities: &Entities, interceptor: Arc<impl Interceptor>) -> Entities {
    Entities::new(Arc::new(Intercepted { inner: entities.backend(), interceptor }))
}

/// The calls that a test can intercept. By default, each method forwards its call unchanged.
pub trait Interceptor: Send + Sync + 'static {
    /// Handles a read.
    fn read(
        &self,
        call: ReadCall<'_>,
    ) -> impl Future<Output = Result<EntityView, EntityError>> + Send {
        call.forward()
    }

    /// Handles a proposal.
    fn propose(
        &self,
        call: ProposeCall<'_>,
    ) -> impl Future<Output = Result<CommitOutcome, EntityError>> + Send {
        call.forward()
    }

    /// Handles [`EntityBackend::indexes`].
    fn indexes(
        &self,
        backend: &dyn EntityBackend,
        kind: EntityKind,
    ) -> Result<Vec<EntityId>, EntityError> {
        backend.indexes(kind)
    }

    /// Handles [`EntityBackend::index_parts`].
    fn index_parts(
        &self,
        backend: &dyn EntityBackend,
        index: &EntityId,
    ) -> Result<Vec<EntityId>, EntityError> {
        backend.index_parts(index)
    }
}

/// A call of [`EntityBackend::read`] that has not reached the backend yet.
pub struct ReadCall<'a> {
    /// The entity to read.
    pub entity: &'a EntityId,
    /// The rows to read.
    pub ranges: Vec<RowRange>,
    lock_for: Option<ChangeCause>,
    deadline: Instant,
    backend: &'a dyn EntityBackend,
}

impl<'a> ReadCall<'a> {
    /// Passes the call to the backend.
    pub fn forward(self) -> BoxFuture<'a, Result<EntityView, EntityError>> {
        self.backend.read(self.entity, self.ranges, self.lock_for, self.deadline)
    }
}

/// A call of [`EntityBackend::propose`] that has not reached the backend yet.
#[derive(Clone)]
pub struct ProposeCall<'a> {
    /// The entity to change.
    pub entity: &'a EntityId,
    /// The change.
    pub proposal: EntityProposal,
    deadline: Instant,
    backend: &'a dyn EntityBackend,
}

impl<'a> ProposeCall<'a> {
    /// Passes the call to the backend.
    pub fn forward(self) -> BoxFuture<'a, Result<CommitOutcome, EntityError>> {
        self.backend.propose(self.entity, self.proposal, self.deadline)
    }
}

struct Intercepted<I> {
    inner: Arc<dyn EntityBackend>,
    interceptor: Arc<I>,
}

impl<I: Interceptor> EntityBackend for Intercepted<I> {
    fn read<'a>(
        &'a self,
        entity: &'a EntityId,
        ranges: Vec<RowRange>,
        lock_for: Option<ChangeCause>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<EntityView, EntityError>> {
        let backend = &*self.inner;
        Box::pin(self.interceptor.read(ReadCall { entity, ranges, lock_for, deadline, backend }))
    }

    fn propose<'a>(
        &'a self,
        entity: &'a EntityId,
        proposal: EntityProposal,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<CommitOutcome, EntityError>> {
        let backend = &*self.inner;
        Box::pin(self.interceptor.propose(ProposeCall { entity, proposal, deadline, backend }))
    }

    fn watch(&self, entity: &EntityId) -> Result<EntityWatch, EntityError> {
        self.inner.watch(entity)
    }

    fn indexes(&self, kind: EntityKind) -> Result<Vec<EntityId>, EntityError> {
        self.interceptor.indexes(&*self.inner, kind)
    }

    fn index_parts(&self, index: &EntityId) -> Result<Vec<EntityId>, EntityError> {
        self.interceptor.index_parts(&*self.inner, index)
    }

    fn find_owned<'a>(
        &'a self,
        deletion: &'a Deletion,
        from: bytes::Bytes,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<OwnedPage, EntityError>> {
        self.inner.find_owned(deletion, from, deadline)
    }

    fn handlers(&self) -> &HandlerRegistry {
        self.inner.handlers()
    }

    fn features(&self) -> u64 {
        self.inner.features()
    }

    fn secrets(&self) -> Result<heliograph_cluster_api::Secrets, EntityError> {
        self.inner.secrets()
    }

    fn new_idempotency_key(&self) -> IdempotencyKey {
        self.inner.new_idempotency_key()
    }

    fn derive_idempotency_key(
        &self,
        owner: &str,
        name: &str,
    ) -> Result<IdempotencyKey, EntityError> {
        self.inner.derive_idempotency_key(owner, name)
    }
}
