//! Assignment of group ids. Group 0 is the metadata group, and shard `n` is group `n + 1`.

use std::ops::Range;

use heliograph_storage::GroupId;

use crate::model::ShardId;

/// The id of the Raft group that stores the cluster metadata.
pub const METADATA_GROUP: GroupId = GroupId(0);

/// The group ids that the log store reserves for saved copies of diverged replicas. A replica has
/// diverged if its state differs from the state of the other replicas. The range is large enough
/// for four copies of every Raft group.
pub const QUARANTINE_GROUPS: Range<u32> = 0x8_0000..0x8_0404;
/// A reserved group id under which the log store keeps this node's progress counter. Peers use the
/// counter to detect that the node's disk was restored to an older state. No Raft group has this
/// id, and the counter is stored in place of a Raft vote.
pub const LOCAL_COUNTER_GROUP: GroupId = GroupId(0xF_FFFD);
/// A reserved group id in the log store, which belongs to no Raft group. Its vote record stores the
/// highest progress counter seen from each peer, to detect that a peer's disk was rolled back.
pub const PEER_COUNTERS_GROUP: GroupId = GroupId(0xF_FFFC);
/// A reserved group id in the log store. Its vote record marks data that was restored from a backup
/// and has not been used yet.
pub const PENDING_RESTORE_GROUP: GroupId = GroupId(0xF_FFF0);

/// Returns `true` if a group id is reserved for data that the node keeps for itself in the log
/// store. No active Raft group has such an id.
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
