//! Implements [`heliograph_cluster_api::entities`] by sending each request to the leader of the
//! entity's shard.

use std::sync::Arc;

use heliograph_cluster_api::{
    Env, RelayError,
    entities::{
        ChangeCause, CommitOutcome, EntityBackend, EntityError, EntityId, EntityKind,
        EntityProposal, EntityView, EntityWatch, IdempotencyKey, RowRange, index,
    },
};
use heliograph_transport::BoxFuture;
use tokio::time::Instant;

use super::{
    routing::{locate, route_proposal},
    watch_client::WatchClient,
};
use crate::{
    Topology,
    machine::{EntityCommand, EntityOutcome, Outcome},
    metrics,
    model::ShardId,
    relay::{
        router::{RequestClass, ShardRouter},
        wire::{RelayRequest, RelayResponse},
    },
};

/// The [`EntityBackend`] that forwards entity reads, changes and watches to shard leaders.
pub(crate) struct ClusterEntityBackend {
    pub(crate) router: Arc<ShardRouter>,
    pub(crate) env: Env,
    pub(crate) watches: Arc<WatchClient>,
}

impl ClusterEntityBackend {
    fn topology(&self) -> Result<Arc<Topology>, EntityError> {
        self.router.topology().map_err(|_| EntityError::Unavailable)
    }

    async fn call(
        &self,
        shard: ShardId,
        request: RelayRequest,
        deadline: Instant,
    ) -> Result<RelayResponse, EntityError> {
        let routed = self.router.call_shard(shard, RequestClass::Normal, &request, deadline).await;
        routed.map(|routed| routed.response).map_err(|error| match error {
            RelayError::Overloaded => EntityError::Overloaded,
            _ => EntityError::Unavailable,
        })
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
            let topology = self.topology()?;
            let entity = locate(entity, &topology);
            let shard = topology.shard_of(entity.slot);
            let request = RelayRequest::ReadEntity { entity, ranges, lock_for };
            match self.call(shard, request, deadline).await? {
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
            let (shard, change) = route_proposal(entity, proposal, &topology)?;
            let command = Box::new(EntityCommand::Change(change));
            let request = RelayRequest::Entities { shard, command };
            let result = match self.call(shard, request, deadline).await {
                Ok(RelayResponse::Done(Outcome::Entities(EntityOutcome::Change(result)))) => {
                    Ok(result)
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
        let topology = self.topology()?;
        let entity = locate(entity, &topology);
        self.watches.watch(topology.shard_of(entity.slot), entity)
    }

    fn indexes(&self, kind: EntityKind) -> Result<Vec<EntityId>, EntityError> {
        Ok(self.topology()?.shards().map(|shard| index::entity_id(kind, shard.0)).collect())
    }

    fn features(&self) -> u64 {
        self.router.topology().map_or(0, |topology| topology.features)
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
        Ok(IdempotencyKey::derive(&self.topology()?.settings.secret_key, caller, name))
    }
}

/// Returns the `outcome` label of [`metrics::ENTITY_CHANGES_TOTAL`] for a result.
fn outcome_label(result: &Result<CommitOutcome, EntityError>) -> &'static str {
    match result {
        Ok(CommitOutcome::Applied) => "applied",
        Ok(CommitOutcome::Duplicate(_)) => "duplicate",
        Ok(CommitOutcome::Conflict) => "conflict",
        Ok(CommitOutcome::OutOfBounds | CommitOutcome::TooLarge | CommitOutcome::NotUploaded) => {
            "rejected"
        }
        Err(EntityError::Overloaded) => "overloaded",
        Err(_) => "unavailable",
    }
}
