//! Access to the shards that this node leads, and the errors of requests to a leader.

use std::sync::Arc;

use heliograph_storage::{self as storage, RowsRead};
use heliograph_transport::NodeId;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::{
    Fence, LeaderTable, LocalShards, ProposeError, RaftRole, ShardHandle, Topology,
    machine::{CommandOutcome, typed::TypedCommand},
    model::{SLOT_COUNT, ShardId, Slot},
    rpc,
    runtime::watch,
};

/// The reason that a request to a shard's leader failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LeaderError {
    /// The node is not the shard's leader. The request was not applied.
    NotLeader {
        /// The current leader and its term, if known.
        leader: Option<(NodeId, u64)>,
    },
    /// The leader cannot serve requests at the moment. The request was not applied.
    NotReady,
    /// The leader's queues are full. The request was not applied.
    Overloaded,
    /// The request was proposed to Raft, and its outcome is unknown.
    Unknown,
    /// The node's storage failed, so the node did not apply the request.
    Storage,
    /// A split has changed the shard's slots, and the sender or the receiver does not know the
    /// split yet. The request was not applied.
    WrongShard,
    /// A command had an outcome that its [`TypedCommand`] does not list, which is a bug. The
    /// request may have been applied.
    UnexpectedOutcome,
}

/// The result of a request handler on a shard's leader.
pub(crate) type LeaderResult<T> = Result<T, LeaderError>;

/// The shard to which the sender addressed a request, and the version of the sender's shard map.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Route {
    pub(crate) shard: ShardId,
    /// The number of shards that the sender knows.
    pub(crate) shard_count: u16,
}

/// Finds a shard's local replica and checks that this node leads it.
pub(crate) struct LedShards {
    /// All shard replicas on this node, including followers.
    pub(crate) replicas: Arc<LocalShards>,
    pub(crate) leaders: Arc<LeaderTable>,
    pub(crate) topology: watch::Receiver<Option<Arc<Topology>>>,
}

impl LedShards {
    /// Returns the cluster's topology (its nodes, shards and settings), or `None` if this node is
    /// not part of a cluster yet.
    pub(crate) fn topology(&self) -> Option<Arc<Topology>> {
        self.topology.borrow().clone()
    }

    /// Returns the shard that owns the hash slot, and a `Fence` with the shard's current Raft term.
    /// Fails if this node does not hold a valid leader lease for that shard.
    pub(crate) fn require_slot_leader(&self, slot: Slot) -> LeaderResult<(ShardHandle, Fence)> {
        let (handle, fence) = self.require_leader(self.shard_of(slot)?)?;
        if handle.owns(slot) { Ok((handle, fence)) } else { Err(LeaderError::WrongShard) }
    }

    /// Returns `false` if this node and the sender of a request disagree about the slots of the
    /// addressed shard, because one of them has not seen a split yet.
    pub(crate) fn is_current(&self, Route { shard, shard_count }: Route) -> bool {
        let Some(topology) = self.topology() else { return true };
        if topology.placement(shard).is_none() || topology.has_split_since(shard, shard_count) {
            return false;
        }
        // The shard's replica may have applied a split that the local metadata does not show yet. A
        // sender with a newer shard map addresses only the slots that the shard has kept.
        let Some(handle) = self.replicas.get(shard) else { return true };
        let Some(owned) = handle.owned_slots() else { return true };
        shard_count > topology.shard_count()
            || owned.end == SLOT_COUNT
            || topology.shard_of(Slot(owned.end)) != shard
    }

    pub(crate) fn require_leader(&self, shard: ShardId) -> LeaderResult<(ShardHandle, Fence)> {
        let Some(handle) = self.replicas.get(shard) else {
            return Err(LeaderError::NotLeader { leader: self.leaders.leader(shard) });
        };
        if let Some(fence) = handle.fence() {
            return Ok((handle, fence));
        }
        Err(not_leader(&handle))
    }

    /// Waits until a majority has confirmed that this node leads the shard.
    pub(crate) async fn confirm_leader(&self, shard: ShardId) -> LeaderResult<()> {
        let (handle, _) = self.require_leader(shard)?;
        if handle.confirm_leadership().await { Ok(()) } else { Err(not_leader(&handle)) }
    }

    pub(crate) fn shard_of(&self, slot: Slot) -> LeaderResult<ShardId> {
        let topology = self.topology.borrow();
        topology.as_ref().map(|topology| topology.shard_of(slot)).ok_or(LeaderError::NotReady)
    }

    /// Runs `query` on the rows of the shard that owns `slot`, which this node must lead.
    pub(crate) fn read<T>(
        &self,
        slot: Slot,
        query: impl FnOnce(&dyn RowsRead) -> Result<T, storage::Error>,
    ) -> LeaderResult<T> {
        self.require_slot_leader(slot)?.0.read(query).map_err(storage_error)
    }

    /// Returns the local replica of the shard that owns `slot`. A proposal needs no leader lease,
    /// because Raft itself rejects it on a follower.
    pub(crate) fn replica(&self, slot: Slot) -> LeaderResult<ShardHandle> {
        let shard = self.shard_of(slot)?;
        let not_leader = || LeaderError::NotLeader { leader: self.leaders.leader(shard) };
        self.replicas.get(shard).ok_or_else(not_leader)
    }
}

/// Proposes a command to a shard and waits for its result.
pub(crate) async fn propose<T>(
    handle: &ShardHandle,
    command: TypedCommand<T>,
    deadline: Instant,
) -> LeaderResult<T> {
    let to_result = command.to_result;
    let outcome = handle.propose(command.command, deadline).await;
    to_result(require_applied(handle, outcome)?).ok_or_else(unexpected_outcome)
}

fn require_applied(
    handle: &ShardHandle,
    outcome: Result<CommandOutcome, ProposeError>,
) -> LeaderResult<CommandOutcome> {
    match outcome {
        Ok(CommandOutcome::WrongShard) => Err(LeaderError::WrongShard),
        Ok(outcome) => Ok(outcome),
        Err(ProposeError::NotLeader) => Err(not_leader(handle)),
        Err(ProposeError::Overloaded) => Err(LeaderError::Overloaded),

        Err(ProposeError::Unknown) => Err(LeaderError::Unknown),
    }
}

fn unexpected_outcome() -> LeaderError {
    rpc::report_protocol_error("shard command", "unexpected command outcome");
    LeaderError::UnexpectedOutcome
}

fn not_leader(handle: &ShardHandle) -> LeaderError {
    let leadership = *handle.leadership().borrow();
    if leadership.role == RaftRole::Follower {
        let leader = leadership.leader.map(|leader| (leader, leadership.term));
        return LeaderError::NotLeader { leader };
    }
    LeaderError::NotReady
}

pub(crate) fn storage_error(error: storage::Error) -> LeaderError {
    tracing::error!(%error, "failed to read shard rows");
    LeaderError::Storage
}
