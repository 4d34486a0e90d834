//! The arguments of the commands for shard splits. `shard::split` explains the rules.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::model::{RoutingHasher, ShardId, Slot};

/// Arguments of [`crate::machine::Command::Split`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Split {
    /// The shard that is split. It keeps `first_slot..child_first_slot`.
    pub parent: ShardId,
    /// The new shard. It gets `child_first_slot..end_slot`.
    pub child: ShardId,
    /// The parent's first slot.
    pub first_slot: Slot,
    /// The child's first slot.
    pub child_first_slot: Slot,
    /// The end of the parent's slots before the split (exclusive).
    pub end_slot: u16,
    /// The cluster's routing hasher. Index entries name entities only by key, so a shard needs the
    /// hasher to tell which entries it owns.
    pub hasher: RoutingHasher,
}

/// A split, as the shards that send messages to its parent and its child record it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutboxFork {
    /// The shard that was split.
    pub parent: ShardId,
    /// The new shard.
    pub child: ShardId,
    /// The child's first slot.
    pub child_first_slot: Slot,
}

/// The fields of [`crate::machine::EntityCommand::Receive`] that matter only after a split.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReceiveScope {
    /// The slots that the sender expects the receiver to own, or `None` if the sender knows of no
    /// split that involved the receiver. The receiver rejects the messages if this is wrong.
    pub slots: Option<Range<u16>>,
    /// Whether the messages are sent by a shard that inherited them from the named sender.
    pub is_inherited: bool,
}

impl ReceiveScope {
    pub(super) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}
