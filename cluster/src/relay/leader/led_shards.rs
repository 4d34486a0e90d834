//! Access to the shards that this node leads.

use std::sync::Arc;

use tokio::time::Instant;

use crate::{
    Fence, LeaderTable, LocalShards, ProposeError, RaftRole, ShardHandle, Topology,
    machine::{Command, CommandOutcome},
    model::{SLOT_COUNT, ShardId, Slot},
    relay::wire::{LeaderError, RelayResponse, Route},
    watch,
};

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
    pub(super) fn topology(&self) -> Option<Arc<Topology>> {
        self.topology.borrow().clone()
    }

    /// Returns the shard that owns the hash slot, and a `Fence` with the shard's current Raft term.
    /// Fails if this node does not hold a valid leader lease for that shard.
    pub(crate) fn require_slot_leader(
        &self,
        slot: Slot,
    ) -> Result<(ShardHandle, Fence), LeaderError> {
        let (handle, fence) = self.require_leader(self.shard_of(slot)?)?;
        if handle.owns(slot) { Ok((handle, fence)) } else { Err(LeaderError::WrongShard) }
    }

    /// Returns `false` if this node and the sender of a request disagree about the slots of the
    /// addressed shard, because one of them has not seen a split yet.
    pub(super) fn is_current(&self, Route { shard, shard_count }: Route) -> bool {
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

    pub(crate) fn require_leader(
        &self,
        shard: ShardId,
    ) -> Result<(ShardHandle, Fence), LeaderError> {
        let Some(handle) = self.replicas.get(shard) else {
            return Err(LeaderError::NotLeader { leader: self.leaders.leader(shard) });
        };
        if let Some(fence) = handle.fence() {
            return Ok((handle, fence));
        }
        Err(not_leader(&handle))
    }

    pub(super) fn shard_of(&self, slot: Slot) -> Result<ShardId, LeaderError> {
        let topology = self.topology.borrow();
        topology.as_ref().map(|topology| topology.shard_of(slot)).ok_or(LeaderError::NotReady)
    }

    pub(super) async fn propose(
        &self,
        slot: Slot,
        command: Command,
        deadline: Instant,
    ) -> Result<RelayResponse, LeaderError> {
        let shard = self.shard_of(slot)?;
        let Some(handle) = self.replicas.get(shard) else {
            return Err(LeaderError::NotLeader { leader: self.leaders.leader(shard) });
        };
        let outcome = propose_to(&handle, command, deadline).await?;
        Ok(RelayResponse::Done(outcome))
    }
}

/// Proposes a command to a shard and waits for its outcome.
pub(crate) async fn propose_to(
    handle: &ShardHandle,
    command: Command,
    deadline: Instant,
) -> Result<CommandOutcome, LeaderError> {
    let outcome = handle.propose(command, deadline).await.map_err(|error| match error {
        ProposeError::NotLeader { .. } => not_leader(handle),
        ProposeError::Overloaded => LeaderError::Overloaded,
        ProposeError::Storage => LeaderError::Storage,
        ProposeError::Unknown => LeaderError::Unknown,
    })?;
    if outcome == CommandOutcome::WrongShard { Err(LeaderError::WrongShard) } else { Ok(outcome) }
}

fn not_leader(handle: &ShardHandle) -> LeaderError {
    let leadership = *handle.leadership().borrow();
    if leadership.role == RaftRole::Follower {
        let leader = leadership.leader.map(|leader| (leader, leadership.term));
        return LeaderError::NotLeader { leader };
    }
    LeaderError::NotReady
}

pub(super) fn storage_error(error: heliograph_storage::Error) -> LeaderError {
    tracing::error!(%error, "failed to read shard rows");
    LeaderError::Storage
}
