//! Assignment of group ids. Group 0 is the metadata group, and shard `n` is group `n + 1`.

use std::ops::Range;

use heliograph_storage::GroupId;

use crate::model::ShardId;

/// The id of the metadata group.
pub const METADATA_GROUP: GroupId = GroupId(0);

/// The log groups that hold copies of diverged replicas: enough for four copies of every group.
pub const QUARANTINE_GROUPS: Range<u32> = 0x8_0000..0x8_0404;
/// The log group whose vote holds this node's progress counter.
pub const LOCAL_COUNTER_GROUP: GroupId = GroupId(0xF_FFFD);
/// The log group whose vote holds the progress counters of this node's peers.
pub const PEER_COUNTERS_GROUP: GroupId = GroupId(0xF_FFFC);

/// Returns whether a log group holds the node's own records instead of a Raft log.
pub fn is_reserved(group: GroupId) -> bool {
    group.0 >= QUARANTINE_GROUPS.start
}

/// Returns the id of a shard's Raft group.
pub fn group_of(shard: ShardId) -> GroupId {
    GroupId(u32::from(shard.0) + 1)
}

/// Returns the shard that a Raft group stores, or `None` if the group is not a shard.
pub fn shard_of(group: GroupId) -> Option<ShardId> {
    u16::try_from(group.0.checked_sub(1)?).ok().map(ShardId)
}
