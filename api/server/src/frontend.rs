//! The [`Frontend`] trait and the context that a frontend receives.

use std::{sync::Arc, time::Duration};

use heliograph_cluster_api::{
    Cluster,
    entities::{EntityHandler, EntityId},
};

use crate::{ServerBuilder, connection::drain::DrainController};

/// Delay before retrying a failed subscription to an entity's changes. An entity is a named set of
/// replicated rows. Subscribing fails while the cluster is not yet available.
const WATCH_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A client-facing protocol and its application logic.
///
/// A frontend registers its own handlers. The rest of the node refers to it only in the list of
/// frontends.
pub trait Frontend: Send + Sync + 'static {
    /// Returns the frontend's name, for error messages.
    fn name(&self) -> &'static str;

    /// Returns one handler for each kind of entity that this frontend stores in the cluster. An
    /// entity is a named set of replicated rows, such as an account. This method is called before
    /// the cluster starts.
    fn entity_handlers(&self) -> Vec<Arc<dyn EntityHandler>> {
        Vec::new()
    }

    /// Registers the frontend's routes and listeners. Called before any port opens.
    fn register(self: Box<Self>, context: &FrontendContext, builder: &mut ServerBuilder<'_>);
}

/// The node's services that are available to a frontend.
#[derive(Clone)]
pub struct FrontendContext {
    /// Handle to the cluster.
    pub cluster: Cluster,
    /// Signals when client connections must close for a drain or shutdown.
    pub drain: Arc<DrainController>,
}

impl FrontendContext {
    /// Spawns a background task that is canceled when the server shuts down.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let shutdown = self.drain.shutdown();
        tokio::spawn(async move { shutdown.run_until_cancelled(task).await });
    }

    /// Calls `on_change` once at the start, and again after every change to the replicated rows of
    /// `entity`. Stops when the server shuts down.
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
                    // Subscribing to the entity's changes fails until the nodes have formed a
                    // cluster, so retry after a delay.
                    Err(_) => tokio::time::sleep(WATCH_RETRY_INTERVAL).await,
                }
            }
        });
    }
}
