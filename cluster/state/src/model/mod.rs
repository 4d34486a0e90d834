//! The cluster API's model types, plus the types that map mailboxes to slots and shards.

mod key;

pub use heliograph_cluster_api::model::*;

pub use key::{MailboxKey, MailboxKeyHasher, MailboxMap, RoutingHasher, SLOT_COUNT, ShardId, Slot};
