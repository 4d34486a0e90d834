//! Access to the cluster's entities with the configured request timeout.

use std::time::Duration;

use heliograph_cluster_api::{
    Env,
    entities::{ChangeError, Entities, EntityId, Transaction, TxnError},
};
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::Instant;

/// Error from a failed cluster request.
pub(crate) type ClusterError = ChangeError<TxnError>;

/// The cluster's entities, clock and source of randomness.
pub(crate) struct ClusterClient {
    pub(crate) entities: Entities,
    pub(crate) env: Env,
    pub(crate) request_timeout: Duration,
}

impl ClusterClient {
    /// Returns the deadline for a cluster request that starts now.
    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.request_timeout
    }

    /// Returns the wall-clock time in milliseconds since the Unix epoch.
    pub(crate) fn now_ms(&self) -> u64 {
        self.env.clock.wall_ms()
    }

    /// Reads an entity within the request timeout.
    pub(crate) fn read<T, E>(
        &self,
        entity: &EntityId,
        body: impl FnMut(&mut Transaction<'_>) -> Result<T, E>,
    ) -> impl Future<Output = Result<T, ChangeError<E>>> {
        self.entities.read(entity, self.deadline(), body)
    }

    /// Runs a transaction with a new idempotency key, within the request timeout.
    pub(crate) fn transact<T: Serialize + DeserializeOwned, E>(
        &self,
        entity: &EntityId,
        body: impl FnMut(&mut Transaction<'_>) -> Result<T, E>,
    ) -> impl Future<Output = Result<T, ChangeError<E>>> {
        self.entities.transact(entity, self.entities.new_idempotency_key(), self.deadline(), body)
    }
}
