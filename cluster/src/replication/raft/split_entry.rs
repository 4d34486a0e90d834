//! The log entry that splits a shard, and the hook that runs before a replica applies it.

use std::{io, sync::Arc};

use bytes::Bytes;
use heliograph_transport::BoxFuture;

use crate::machine::{Command, CommandBatch, Split};

/// Creates the child's replica before the parent's replica applies a split.
pub(crate) trait SplitHook<Parent>: Send + Sync + 'static {
    /// Called before `parent` applies `split`, which is the entry at `index`. The parent applies no
    /// entries until the future completes, and stops if it returns an error.
    fn before_split<'a>(
        &'a self,
        parent: &'a Arc<Parent>,
        split: &'a Split,
        index: u64,
    ) -> BoxFuture<'a, io::Result<()>>;
}

/// The bytes after the version byte of a batch with time 0: a MessagePack array of two elements,
/// and the number 0. Ordinary batches have a real time, so they need not be decoded twice.
const ZERO_TIME_PREFIX: [u8; 2] = [0x92, 0];

/// Encodes a log entry that contains only `split`.
pub(crate) fn encode_split(split: Split) -> Bytes {
    CommandBatch { time_ms: 0, commands: vec![Command::Split(split)] }.encode()
}

/// Returns the split in a log entry from [`encode_split`], or `None` for any other entry.
pub(crate) fn decode_split(entry: &[u8]) -> Option<Split> {
    entry.get(1..)?.starts_with(&ZERO_TIME_PREFIX).then_some(())?;
    match CommandBatch::decode(entry).ok()?.commands.pop()? {
        Command::Split(split) => Some(split),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{RoutingHasher, ShardId, Slot};

    #[test]
    fn only_split_entry_is_recognized() {
        let split = Split {
            parent: ShardId(1),
            child: ShardId(4),
            first_slot: Slot(1024),
            child_first_slot: Slot(1536),
            end_slot: 2048,
            hasher: RoutingHasher::new([7; 32]),
        };
        assert_eq!(decode_split(&encode_split(split.clone())), Some(split));
        let other = CommandBatch { time_ms: 0, commands: vec![Command::Expire { limit: 1 }] };
        assert_eq!(decode_split(&other.encode()), None);
        assert_eq!(decode_split(&[]), None);
    }
}
