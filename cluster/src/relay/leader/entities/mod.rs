//! Serves entity reads, changes and watches on a shard's leader.

mod watch_registry;
mod write_queue;

use std::{pin::pin, sync::Arc, time::Duration};

use heliograph_cluster_api::entities::{ChangeCause, EntityView, RowRange};
use heliograph_storage::{self as storage, RowsRead};
use heliograph_transport::NodeId;
use tokio::time::Instant;

use self::{watch_registry::WatchRegistry, write_queue::WriteQueue};
use super::led_shards::{LedShards, propose_to, storage_error};
use crate::{
    machine::{Command, EntityAddress, EntityCommand, entities::queries},
    model::ShardId,
    relay::wire::{LeaderError, RelayRequest, RelayResponse, WatchRequest},
};

/// Limits on the idempotency keys and the queued messages that one shard stores for its entities.
#[derive(Clone, Copy)]
struct EntityLimits {
    /// Maximum number of stored idempotency keys. At the limit, changes that need a new key are
    /// rejected until the oldest keys expire after 24 hours.
    max_idempotency_keys: u64,
    /// Maximum number of inbox messages. At the limit, the shard rejects messages from other
    /// shards.
    max_inbox_messages: u64,
    /// Maximum number of entity messages that may wait for one destination shard, or in this
    /// shard's own inbox. At the limit, the shard rejects entity changes that would send more
    /// messages.
    ///
    /// Changes made by message handlers are exempt, because two shards could otherwise deadlock.
    max_outbox_messages: u64,
}

/// The entity limits of every shard.
///
/// 5 million idempotency keys allow 58 changes per second for 24 hours and take about 1 GB. Message
/// handlers need a few minutes to process 100,000 inbox messages.
const LIMITS: EntityLimits = EntityLimits {
    max_idempotency_keys: 5_000_000,
    max_inbox_messages: 100_000,
    max_outbox_messages: 20_000,
};

/// Maximum time that the leader holds a watch request open before it returns an empty list of
/// changes.
const WATCH_POLL_TIMEOUT: Duration = Duration::from_secs(7);

/// Handles entity requests on a shard's leader. Its state is not replicated, and losing the state
/// loses no data.
pub(super) struct EntityLeader {
    shards: Arc<LedShards>,
    write_queue: WriteQueue,
    pub(super) watch_registry: WatchRegistry,
}

impl EntityLeader {
    pub(super) fn new(shards: &Arc<LedShards>) -> Self {
        Self {
            shards: Arc::clone(shards),
            write_queue: WriteQueue::default(),
            watch_registry: WatchRegistry::default(),
        }
    }

    /// Reads an entity's rows. If `lock_for` is set, first waits for the entity's write lock.
    pub(super) async fn read_entity(
        &self,
        entity: &EntityAddress,
        ranges: &[RowRange],
        lock_for: Option<ChangeCause>,
        deadline: Instant,
    ) -> Result<RelayResponse, LeaderError> {
        self.shards.require_slot_leader(entity.slot)?;
        if let Some(cause) = lock_for {
            self.acquire_write_lock(entity, cause, deadline).await?;
        }
        // Check again that this node leads the shard, because it may have lost the leadership while
        // waiting for the entity's write lock.
        let (shard, _) = self.shards.require_slot_leader(entity.slot)?;
        let (now_ms, offsets) = (shard.now_ms(), shard.calendar().offsets());
        let view = shard.read(|rows| {
            let is_owned = queries::owns(rows, entity)?;
            is_owned.then(|| queries::view(rows, entity, ranges, now_ms)).transpose()
        });
        // Either the shard or the reader is behind on a split, and will soon catch up.
        let view = view.map_err(storage_error)?.ok_or(LeaderError::NotReady)?;
        Ok(RelayResponse::View(EntityView { offsets, ..view }))
    }

    async fn acquire_write_lock(
        &self,
        entity: &EntityAddress,
        cause: ChangeCause,
        deadline: Instant,
    ) -> Result<(), LeaderError> {
        match tokio::time::timeout_at(deadline, self.write_queue.acquire(entity, cause)).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(LeaderError::Overloaded),
            Err(_) => Err(LeaderError::NotReady),
        }
    }

    /// Releases the write lock of a change that was rejected without being proposed.
    pub(super) fn release_write_lock(&self, request: &RelayRequest) {
        if let RelayRequest::Entities { command, .. } = request
            && let EntityCommand::Change(change) = &**command
        {
            self.write_queue.release(&change.entity, change.cause);
        }
    }

    /// Proposes an entity command to a shard, unless the shard's entity limits are reached.
    pub(super) async fn change_entities(
        &self,
        shard: ShardId,
        command: Box<EntityCommand>,
        deadline: Instant,
    ) -> Result<RelayResponse, LeaderError> {
        let (handle, _) = self.shards.require_leader(shard)?;
        if !handle.read(|rows| has_capacity(rows, &command, LIMITS)).map_err(storage_error)? {
            return Err(LeaderError::Overloaded);
        }
        let lock_for = match &*command {
            EntityCommand::Change(change) => Some((change.entity.clone(), change.cause)),
            _ => None,
        };
        // Acquire the entity's write lock now, because `Entities::ensure` may prepare a change
        // without it. If such changes skipped the lock, a steady stream of them could forever block
        // another writer that needs two reads to prepare its change.
        if let Some((entity, cause @ ChangeCause::Ensure(_))) = &lock_for {
            self.acquire_write_lock(entity, *cause, deadline).await?;
        }
        let outcome = propose_to(&handle, Command::Entities(command), deadline).await?;
        if let Some((entity, cause)) = lock_for {
            self.write_queue.release(&entity, cause);
        }
        Ok(RelayResponse::Done(outcome))
    }

    /// Updates a node's watched entities and returns those that changed. A long poll waits for the
    /// first change.
    pub(super) async fn watch_entities(
        &self,
        from: NodeId,
        shard: ShardId,
        request: &WatchRequest,
    ) -> Result<RelayResponse, LeaderError> {
        let (_, fence) = self.shards.require_leader(shard)?;
        let registry = &self.watch_registry;
        let Some(notify) = registry.update(from, fence, request, Instant::now()) else {
            return Ok(RelayResponse::UnknownLease);
        };
        let mut long_poll = request.long_poll;
        let mut poll_timeout = pin!(tokio::time::sleep(WATCH_POLL_TIMEOUT));
        loop {
            // Register for notification before checking, so that no change is missed between the
            // check and the wait.
            let mut notified = pin!(notify.notified());
            notified.as_mut().enable();
            match registry.unacked(from, shard, request.lease) {
                None => return Ok(RelayResponse::UnknownLease),
                Some(changes) if !long_poll || !changes.entities.is_empty() => {
                    return Ok(RelayResponse::Changed(changes));
                }
                Some(_) => {}
            }
            tokio::select! {
                biased; // Handle an entity change even if the long poll has also timed out.
                () = notified => {}
                () = &mut poll_timeout => long_poll = false,
            }
        }
    }
}

/// Returns `true` if the shard's limits on idempotency keys and queued entity messages allow the
/// command.
///
/// Retrying a change that was already applied is always allowed, so that a caller that lost the
/// response can get it again.
fn has_capacity(
    rows: &dyn RowsRead,
    command: &EntityCommand,
    limits: EntityLimits,
) -> Result<bool, storage::Error> {
    match command {
        EntityCommand::Change(change) => {
            let key = match change.cause {
                ChangeCause::Request(key) => Some(key),
                ChangeCause::Ensure(_) => None,
                ChangeCause::Message(_) => return Ok(true),
            };
            let counts = queries::counts(rows)?;
            let stores_result = key.is_some() && change.response.is_some();
            let mut has_capacity =
                !stores_result || counts.idempotency_keys < limits.max_idempotency_keys;
            if !change.messages.is_empty() {
                has_capacity &= counts.inbox_len < limits.max_outbox_messages;
            }
            for (original, message) in &change.messages {
                if let Some(to) = queries::outbox_for(rows, *original, message.slot())? {
                    has_capacity &= queries::outbox_len(rows, to)? < limits.max_outbox_messages;
                }
            }
            match key {
                Some(key) if !has_capacity => {
                    queries::has_idempotency_key(rows, &change.entity, key)
                }
                _ => Ok(has_capacity),
            }
        }
        EntityCommand::Receive { .. } => {
            Ok(queries::counts(rows)?.inbox_len < limits.max_inbox_messages)
        }
        _ => Ok(true),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use heliograph_cluster_api::entities::{EntityId, EntityKind, IdempotencyKey};

    use super::*;
    use crate::{
        machine::{EntityChange, ShardConfig, test_support::TestShard},
        model::Slot,
    };

    #[test]
    fn retried_change_is_admitted_when_idempotency_keys_are_full() {
        let id = EntityId::new(EntityKind(1), "x").unwrap();
        let change = |number| EntityChange {
            entity: EntityAddress { slot: Slot(5), id: id.clone() },
            cause: ChangeCause::Request(IdempotencyKey([number; 16])),
            response: Some(Bytes::new()),
            read_version: None,
            rows: Vec::new(),
            increments: Vec::new(),
            timers: Vec::new(),
            messages: Vec::new(),
            blobs: Vec::new(),
            index: None,
            payer: None,
        };
        let mut bench = TestShard::new(ShardConfig::default());
        bench.apply_one(Command::Entities(Box::new(EntityCommand::Change(change(1)))));
        let has_capacity = |number, max_idempotency_keys| {
            let command = EntityCommand::Change(change(number));
            has_capacity(
                &bench.merged_rows(),
                &command,
                EntityLimits { max_idempotency_keys, ..LIMITS },
            )
            .unwrap()
        };
        assert!(has_capacity(2, 2) && !has_capacity(2, 1));
        assert!(has_capacity(1, 1), "a retry of an applied change should be admitted");
    }
}
