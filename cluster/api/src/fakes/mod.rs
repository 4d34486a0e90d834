//! In-memory fakes of the cluster services for frontend tests, with fault injection and no
//! durability.

mod admin;
mod blobs;
mod entities;
mod relay;

use std::sync::Arc;

use crate::{
    Cluster, Env,
    admin::Alarms,
    entities::{Entities, HandlerRegistry},
};

pub use admin::StubAdmin;
pub use blobs::InMemoryBlobs;
pub use entities::InMemoryEntities;
pub use relay::{FakeSession, InMemoryRelay, PANIC_MESSAGE_ID};

/// Creates an in-memory cluster. Every third entity proposal is repeated to simulate a lost
/// response.
pub fn cluster() -> Cluster {
    cluster_with(Arc::default(), HandlerRegistry::default())
}

/// Creates an in-memory cluster with the given relay and entity handlers.
pub fn cluster_with(relay: Arc<InMemoryRelay>, handlers: HandlerRegistry) -> Cluster {
    Cluster {
        relay,
        entities: Entities::new(Arc::new(InMemoryEntities::new(handlers))).with_flaky_backend(),
        blobs: Arc::new(InMemoryBlobs::default()),
        admin: Arc::new(StubAdmin),
        alarms: Alarms::default(),
        env: Env::system(),
    }
}
