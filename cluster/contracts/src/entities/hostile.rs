//! A port that loses answers, for tests: every third thing that is done has to be asked for again.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::{Cause, EntityError, EntityId, EntityPort, Once, Proposal, Verdict, View, Want, Watch};

/// See the module.
pub struct Hostile {
    port: Arc<dyn EntityPort>,
    proposals: AtomicU64,
}

impl Hostile {
    /// Stands before `port`.
    pub fn new(port: Arc<dyn EntityPort>) -> Self {
        Self { port, proposals: AtomicU64::new(0) }
    }
}

impl EntityPort for Hostile {
    fn read<'a>(
        &'a self,
        entity: &'a EntityId,
        wants: Vec<Want>,
        turn: Option<Cause>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<View, EntityError>> {
        self.port.read(entity, wants, turn, deadline)
    }

    fn propose<'a>(
        &'a self,
        entity: &'a EntityId,
        proposal: Proposal,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Verdict, EntityError>> {
        let number = self.proposals.fetch_add(1, Ordering::Relaxed);
        if !number.is_multiple_of(3) {
            return self.port.propose(entity, proposal, deadline);
        }
        Box::pin(async move {
            // It arrives, and nobody learns what became of it.
            let _ = self.port.propose(entity, proposal.clone(), deadline).await;
            self.port.propose(entity, proposal, deadline).await
        })
    }

    fn watch(&self, entity: &EntityId) -> Result<Watch, EntityError> {
        self.port.watch(entity)
    }

    fn shards(&self) -> Result<u16, EntityError> {
        self.port.shards()
    }

    fn features(&self) -> u64 {
        self.port.features()
    }

    fn draw(&self) -> Once {
        self.port.draw()
    }

    fn named(&self, who: &str, name: &str) -> Result<Once, EntityError> {
        self.port.named(who, name)
    }
}
