//! The cluster as one value.

use std::{fmt, sync::Arc};

use crate::{
    Env, Relay,
    admin::{Alarms, ClusterAdmin},
    blobs::BlobService,
    entities::Entities,
};

/// All that doors see of the cluster. Cloning shares it.
#[derive(Clone)]
pub struct Cluster {
    /// Mailboxes.
    pub relay: Arc<dyn Relay>,
    /// Everything else that is replicated.
    pub entities: Entities,
    /// What is too large for rows.
    pub blobs: Arc<dyn BlobService>,
    /// What operators see and ask.
    pub admin: Arc<dyn ClusterAdmin>,
    /// This node's alarms.
    pub alarms: Alarms,
    /// Clock and randomness.
    pub env: Env,
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Cluster")
    }
}
