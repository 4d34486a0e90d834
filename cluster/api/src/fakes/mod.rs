//! The cluster in memory, for tests of doors: it keeps no promise but to behave like one, and fails where it is
//! asked to.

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

/// A cluster of its own. Every third answer of its entities is lost on the way.
pub fn cluster() -> Cluster {
    cluster_with(Arc::default(), HandlerRegistry::default())
}

/// The same with this relay, and these domains to receive what entities are told.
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
