//! A replica's role, the errors of a proposal, and the events that a shard replica reports.

use std::ops::Range;

use heliograph_transport::NodeId;

use crate::{
    machine::{Effect, MessageCounts},
    model::ShardId,
};

/// A replica's role in its shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RaftRole {
    /// The replica is not the leader.
    #[default]
    Follower,
    /// The replica was elected but has not applied the first entry of its term. Its state may lack
    /// entries committed by an earlier leader.
    LeaderElect,
    /// The replica is the leader and has applied all entries from earlier terms.
    Leader,
}

/// A replica's view of its shard's leadership.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The current Raft term.
    pub term: u64,
    /// The leader's node, if known.
    pub leader: Option<NodeId>,
    /// This replica's role.
    pub role: RaftRole,
}

/// The reason why a proposal returned no outcome.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProposeError {
    /// This replica is not the leader, and the command was not applied. The caller should retry on
    /// the leader.
    #[error("this replica is not the leader")]
    NotLeader,
    /// The command was rejected and not applied. Possible causes are a full command queue, low disk
    /// space, and a deadline that passed while the command was queued.
    #[error("the shard is overloaded")]
    Overloaded,
    /// The command was submitted but may or may not have been applied.
    #[error("the outcome is unknown")]
    Unknown,
}

/// Receives events from this node's shard replicas. Methods run on the apply path and must not
/// block.
pub trait ShardObserver: Send + Sync + 'static {
    /// Called after an entry from `term` has been applied locally.
    fn on_applied(&self, shard: ShardId, term: u64, effects: Vec<Effect>);
    /// Called after an entry that this replica proposed has been applied, with the number of
    /// messages that the entry added and removed. At most one replica reports each entry.
    fn on_messages_counted(&self, _counts: MessageCounts) {}
    /// Called after the local replica has applied a split. `slots` are the slots that it keeps.
    fn on_split(&self, _shard: ShardId, _slots: Range<u16>) {}
    /// Called when the local replica observes a leadership change.
    fn on_leadership_change(&self, shard: ShardId, leadership: &Leadership);
}
