//! Implements [`heliograph_cluster_api::entities`] by sending each request to the leader of the
//! entity's shard.

use std::sync::Arc;

use heliograph_cluster_api::{
    Env, RelayError, Secrets,
    entities::{
        ChangeCause, CommitOutcome, EntityBackend, EntityError, EntityId, EntityKind,
        EntityProposal, EntityView, EntityWatch, IdempotencyKey, RowRange, index::IndexId,
    },
};
use heliograph_transport::BoxFuture;
use tokio::time::Instant;

use super::{
    routing::{current_index, index_parts, is_split_index, locate, route_proposal},
    watch_client::WatchClient,
};
use crate::{
    Topology,
    machine::{CommandOutcome, EntityCommand, EntityOutcome},
    membership::Membership,
    metrics,
    relay::{
        router::{RequestClass, ShardRouter},
        wire::{RelayRequest, RelayResponse},
    },
};

/// The [`EntityBackend`] that forwards entity reads, changes and watches to shard leaders.
pub(crate) struct ClusterEntityBackend {
    pub(crate) router: Arc<ShardRouter>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) env: Env,
    pub(crate) watches: Arc<WatchClient>,
}

impl ClusterEntityBackend {
    fn topology(&self) -> Result<Arc<Topology>, EntityError> {
        self.router.topology().map_err(|_| EntityError::Unavailable)
    }

    /// Sends a request to the leader of the entity's shard. Follows the entity to its new shard if
    /// a split moves it.
    async fn call(
        &self,
        entity: &EntityId,
        mut request: RelayRequest,
        deadline: Instant,
    ) -> Result<RelayResponse, EntityError> {
        let mut is_retry = false;
        loop {
            let topology = self.topology()?;
            if is_split_index(entity, &topology) {
                return Err(EntityError::IndexSplit);
            }
            let owner = topology.shard_of(locate(entity, &topology).slot);
            if let RelayRequest::Entities { shard, .. } = &mut request {
                *shard = owner;
            }
            let class = RequestClass::Normal;
            match self.router.call_shard_in(&topology, owner, class, &request, deadline).await {
                Ok(routed) => return Ok(routed.response),
                // `Overloaded` promises that nothing was changed, but an earlier attempt may have
                // been applied.
                Err(RelayError::Overloaded) if !is_retry => return Err(EntityError::Overloaded),
                Err(_) if self.topology()?.has_split_since(owner, topology.shard_count()) => {
                    is_retry = true;
                }
                Err(_) => return Err(EntityError::Unavailable),
            }
        }
    }
}

impl EntityBackend for ClusterEntityBackend {
    fn read<'a>(
        &'a self,
        entity: &'a EntityId,
        ranges: Vec<RowRange>,
        lock_for: Option<ChangeCause>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<EntityView, EntityError>> {
        Box::pin(async move {
            let address = locate(entity, &*self.topology()?);
            let request = RelayRequest::ReadEntity { entity: address, ranges, lock_for };
            match self.call(entity, request, deadline).await? {
                RelayResponse::View(view) => Ok(view),
                _ => Err(EntityError::Unavailable),
            }
        })
    }

    fn propose<'a>(
        &'a self,
        entity: &'a EntityId,
        proposal: EntityProposal,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<CommitOutcome, EntityError>> {
        Box::pin(async move {
            let topology = self.topology()?;
            let change = route_proposal(entity, proposal, &topology)?;
            let shard = topology.shard_of(change.entity.slot);
            let command = Box::new(EntityCommand::Change(change));
            let request = RelayRequest::Entities { shard, command };
            let result = match self.call(entity, request, deadline).await {
                Ok(RelayResponse::Done(CommandOutcome::Entities(EntityOutcome::Change(
                    result,
                )))) => Ok(result),
                Ok(RelayResponse::Done(CommandOutcome::NetworkQuotaExceeded)) => {
                    Err(EntityError::NetworkQuotaExceeded)
                }
                Ok(_) => Err(EntityError::Unavailable),
                Err(error) => Err(error),
            };
            let outcome_label = outcome_label(&result);
            ::metrics::counter!(metrics::ENTITY_CHANGES_TOTAL, "outcome" => outcome_label)
                .increment(1);
            result
        })
    }

    fn watch(&self, entity: &EntityId) -> Result<EntityWatch, EntityError> {
        self.watches.watch(locate(entity, &*self.topology()?))
    }

    fn indexes(&self, kind: EntityKind) -> Result<Vec<EntityId>, EntityError> {
        let topology = self.topology()?;
        Ok(topology.shards().map(|shard| current_index(kind, shard, &topology)).collect())
    }

    fn index_parts(&self, index: &EntityId) -> Result<Vec<EntityId>, EntityError> {
        let topology = self.topology()?;
        Ok(IndexId::parse(index).map(|index| index_parts(index, &topology)).unwrap_or_default())
    }

    fn features(&self) -> u64 {
        self.router.topology().map_or(0, |topology| topology.features)
    }

    fn secrets(&self) -> Result<Secrets, EntityError> {
        self.membership.secrets().ok_or(EntityError::Unavailable)
    }

    fn new_idempotency_key(&self) -> IdempotencyKey {
        let mut key = IdempotencyKey::default();
        self.env.entropy.fill(&mut key.0);
        key
    }

    fn derive_idempotency_key(
        &self,
        caller: &str,
        name: &str,
    ) -> Result<IdempotencyKey, EntityError> {
        Ok(IdempotencyKey::derive(&self.topology()?.settings.digest_key, caller, name))
    }
}

/// Returns the `outcome` label of [`metrics::ENTITY_CHANGES_TOTAL`] for a result.
fn outcome_label(result: &Result<CommitOutcome, EntityError>) -> &'static str {
    match result {
        Ok(CommitOutcome::Applied) => "applied",
        Ok(CommitOutcome::Duplicate(_)) => "duplicate",
        Ok(CommitOutcome::Conflict) => "conflict",
        Ok(CommitOutcome::OutOfBounds | CommitOutcome::TooLarge | CommitOutcome::NotUploaded)
        | Err(EntityError::NetworkQuotaExceeded) => "rejected",
        Err(EntityError::Overloaded) => "overloaded",
        Err(_) => "unavailable",
    }
}
