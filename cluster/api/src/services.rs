//! The handle that bundles all cluster services.

use std::{fmt, sync::Arc};

use crate::{
    Env, Relay,
    admin::{Alarms, ClusterAdmin},
    blobs::BlobService,
    entities::Entities,
};

/// A handle to all cluster services that frontends use. Clones share the same services.
#[derive(Clone)]
pub struct ClusterServices {
    /// Devices, mailboxes and message delivery.
    pub relay: Arc<dyn Relay>,
    /// The client for entities: named sets of rows that store all replicated application state
    /// other than mailboxes.
    pub entities: Entities,
    /// Storage for files and other data that is too large for the Raft log.
    pub blobs: Arc<dyn BlobService>,
    /// Cluster status and operator commands.
    pub admin: Arc<dyn ClusterAdmin>,
    /// This node's alarms.
    pub alarms: Alarms,
    /// The wall clock and the source of randomness.
    pub env: Env,
}

impl fmt::Debug for ClusterServices {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterServices")
    }
}
