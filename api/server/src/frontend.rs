//! What a door is, and what it is given.

use std::{sync::Arc, time::Duration};

use heliograph_cluster_api::{
    Cluster,
    entities::{EntityHandler, EntityId},
};

use crate::{ServerBuilder, listener::drain::DrainController};

/// Between two looks for the cluster.
const WATCH_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A protocol that a node speaks to the outside, with the domains behind it. It declares what it answers; no
/// other place knows of it but the list of doors.
pub trait Frontend: Send + Sync + 'static {
    /// Its name, for errors.
    fn name(&self) -> &'static str;

    /// Its kinds of entities: who receives what those are told. Asked for before there is a cluster.
    fn entity_handlers(&self) -> Vec<Arc<dyn EntityHandler>> {
        Vec::new()
    }

    /// Declares what it answers, before any port opens.
    fn register(self: Box<Self>, context: &FrontendContext, builder: &mut ServerBuilder<'_>);
}

/// What a node gives its doors.
#[derive(Clone)]
pub struct FrontendContext {
    /// The cluster.
    pub cluster: Cluster,
    /// Tells when clients have to go.
    pub drain: Arc<DrainController>,
}

impl FrontendContext {
    /// Runs something beside the door, until the server stops.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let shutdown = self.drain.shutdown();
        tokio::spawn(async move { shutdown.run_until_cancelled(task).await });
    }

    /// Has `look` done at first and whenever an entity changed, until the server stops.
    pub fn watch_entity<F: Future<Output = ()> + Send>(
        &self,
        entity: EntityId,
        on_change: impl Fn() -> F + Send + 'static,
    ) {
        let entities = self.cluster.entities.clone();
        self.spawn(async move {
            loop {
                match entities.watch(&entity) {
                    Ok(mut watch) => loop {
                        watch.changed().await;
                        on_change().await;
                    },
                    // There is no cluster yet.
                    Err(_) => tokio::time::sleep(WATCH_RETRY_INTERVAL).await,
                }
            }
        });
    }
}
