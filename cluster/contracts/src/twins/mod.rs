//! The cluster in memory, for tests of doors: it keeps no promise but to behave like one, and fails where it is
//! asked to.

mod admin;
mod blobs;
mod entities;
mod relay;

use std::sync::Arc;

use crate::{
    Cluster, Surroundings,
    admin::Alarms,
    entities::{Domains, Entities},
};

pub use admin::NoAdmin;
pub use blobs::InMemoryBlobs;
pub use entities::InMemory;
pub use relay::{InMemoryRelay, PANIC, Subscription};

/// A cluster of its own. Every third answer of its entities is lost on the way.
pub fn cluster() -> Cluster {
    over(Arc::default(), Domains::default())
}

/// The same with this relay, and these domains to receive what entities are told.
pub fn over(relay: Arc<InMemoryRelay>, domains: Domains) -> Cluster {
    Cluster {
        relay,
        entities: Entities::new(Arc::new(InMemory::new(domains))).hostile(),
        blobs: Arc::new(InMemoryBlobs::default()),
        admin: Arc::new(NoAdmin),
        alarms: Alarms::default(),
        surroundings: Surroundings::system(),
    }
}
