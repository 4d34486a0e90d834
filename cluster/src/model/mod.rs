//! The words of the contracts, and those for where things live.

mod key;

pub use heliograph_cluster_api::model::*;

pub use key::{MailboxKey, MailboxKeyHasher, MailboxMap, RoutingHasher, SLOT_COUNT, ShardId, Slot};
