//! [`heliograph_contracts::entities`] over the cluster: asks the leader of the entity's shard, as for mailboxes.

use std::{sync::Arc, time::Duration};

use heliograph_contracts::{
    RelayError, Surroundings,
    entities::{
        Cause, EntityError, EntityId, EntityPort, Once, Proposal, Verdict, View, Want, Watch,
    },
};
use heliograph_transport::BoxFuture;
use tokio::time::{Instant, timeout_at};

use super::{
    Watches,
    address::{address, place},
};
use crate::{
    Topology,
    delivery::{
        router::{Kind, Router},
        wire::{RelayAnswer, RelayRequest},
    },
    features::Feature,
    machine::{EntityCommand, EntityOutcome, Outcome},
    metrics,
    model::ShardId,
};

/// See the module.
pub(in crate::delivery) struct ClusterPort {
    pub(in crate::delivery) router: Arc<Router>,
    pub(in crate::delivery) surroundings: Surroundings,
    pub(in crate::delivery) watches: Arc<Watches>,
}

/// How long a request waits for that: a moment, in a cluster that has just formed.
const READ_BY_ALL: Duration = Duration::from_secs(2);

impl ClusterPort {
    /// Waits for [`Self::topology`].
    async fn formed(&self, deadline: Instant) -> Result<Arc<Topology>, EntityError> {
        if let Ok(topology) = self.topology() {
            return Ok(topology);
        }
        let until = deadline.min(Instant::now() + READ_BY_ALL);
        let formed = self.router.formed(|topology| topology.has(Feature::Entities));
        timeout_at(until, formed).await.ok().flatten().ok_or(EntityError::Unavailable)
    }

    /// Entities wait until every node of the cluster reads what the log says of them.
    fn topology(&self) -> Result<Arc<Topology>, EntityError> {
        let topology = self.router.topology().ok();
        topology.filter(|topology| topology.has(Feature::Entities)).ok_or(EntityError::Unavailable)
    }

    async fn ask(
        &self,
        shard: ShardId,
        request: RelayRequest,
        deadline: Instant,
    ) -> Result<RelayAnswer, EntityError> {
        let routed = self.router.ask_shard(shard, Kind::Prompt, &request, deadline).await;
        routed.map(|routed| routed.answer).map_err(|error| match error {
            RelayError::Overloaded => EntityError::Overloaded,
            _ => EntityError::Unavailable,
        })
    }
}

impl EntityPort for ClusterPort {
    fn read<'a>(
        &'a self,
        entity: &'a EntityId,
        wants: Vec<Want>,
        turn: Option<Cause>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<View, EntityError>> {
        Box::pin(async move {
            let topology = self.formed(deadline).await?;
            let entity = place(entity, &topology);
            let shard = topology.shard_of(entity.slot);
            let request = RelayRequest::ReadEntity { entity, wants, turn };
            match self.ask(shard, request, deadline).await? {
                RelayAnswer::View(view) => Ok(view),
                _ => Err(EntityError::Unavailable),
            }
        })
    }

    fn propose<'a>(
        &'a self,
        entity: &'a EntityId,
        proposal: Proposal,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Verdict, EntityError>> {
        Box::pin(async move {
            let topology = self.formed(deadline).await?;
            let (shard, change) = address(entity, proposal, &topology)?;
            let command = Box::new(EntityCommand::Change(change));
            let request = RelayRequest::Entities { shard, command };
            let verdict = match self.ask(shard, request, deadline).await {
                Ok(RelayAnswer::Done(Outcome::Entities(EntityOutcome::Change(verdict)))) => {
                    Ok(verdict)
                }
                Ok(_) => Err(EntityError::Unavailable),
                Err(error) => Err(error),
            };
            let outcome = outcome(&verdict);
            ::metrics::counter!(metrics::ENTITY_CHANGES_TOTAL, "outcome" => outcome).increment(1);
            verdict
        })
    }

    fn watch(&self, entity: &EntityId) -> Result<Watch, EntityError> {
        let topology = self.topology()?;
        let entity = place(entity, &topology);
        self.watches.watch(topology.shard_of(entity.slot), entity)
    }

    fn shards(&self) -> Result<u16, EntityError> {
        Ok(u16::try_from(self.topology()?.shards.len()).expect("there are 256 at most"))
    }

    fn features(&self) -> u64 {
        self.router.topology().map_or(0, |topology| topology.features)
    }

    fn draw(&self) -> Once {
        let mut once = Once::default();
        self.surroundings.entropy.fill(&mut once.0);
        once
    }

    fn named(&self, who: &str, name: &str) -> Result<Once, EntityError> {
        Ok(Once::named(&self.topology()?.settings.secret_key, who, name))
    }
}

/// How [`metrics::ENTITY_CHANGES_TOTAL`] counts it.
fn outcome(verdict: &Result<Verdict, EntityError>) -> &'static str {
    match verdict {
        Ok(Verdict::Done) => "done",
        Ok(Verdict::Known(_)) => "known",
        Ok(Verdict::Stale) => "stale",
        Ok(Verdict::OutOfBounds | Verdict::TooLarge | Verdict::NotUploaded) => "refused",
        Err(EntityError::Overloaded) => "overloaded",
        Err(_) => "unavailable",
    }
}
