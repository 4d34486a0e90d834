//! The requests that read, change and watch entities, and that carry messages between shards.
//!
//! **Invariant:** idempotency keys and queued messages are limited only by the quotas of the
//! network that pays for them. A limit that all clients share would let one client block the rest.
//! The keys that background tasks generate have no payer, and expire early instead.

use std::time::Duration;

use heliograph_cluster_api::{
    RelayError,
    entities::{ChangeCause, CommitOutcome, EntityView, RowRange},
    work::Work,
};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::{
    machine::{
        Command, EntityAddress, EntityChange, EntityCommand, OutboxEpoch, ReceiveScope,
        RoutedMessage, entities::queries, typed,
    },
    messaging::{
        leader::{
            Leader,
            led_shards::{LeaderError, LeaderResult, propose, storage_error},
            watch_registry::{EntityChanges, WatchUpdate},
        },
        routing::{READ_WORK, RequestClass, ShardRequest, ShardRouter, Target},
    },
    model::ShardId,
    rpc::Call,
    telemetry::metrics,
};

/// Number of messages in a shard's outboxes from which responses get the longest delay. Delivering
/// this many to one shard takes about 10 s at a round trip of 60 ms.
const FULL_OUTBOX_MESSAGES: f64 = 20_000.0;

/// Time for which a response is delayed for each message of the change, if a queue is
/// full. This is about 400 times the work of delivering the message.
const MAX_DELAY_PER_MESSAGE: Duration = Duration::from_millis(20);
/// Shortest delay of a response that is worth a timer.
const MIN_RESPONSE_DELAY: Duration = Duration::from_millis(5);

/// Maximum time that the leader holds a watch request open before it returns an empty list of
/// changes.
const WATCH_POLL_TIMEOUT: Duration = Duration::from_secs(7);

/// Reads an entity's rows.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct ReadEntity {
    pub(crate) entity: EntityAddress,
    pub(crate) ranges: Vec<RowRange>,
    /// Set if the caller reads the entity in order to change it, and identifies that change. The
    /// leader then acquires the entity's write lock before it reads the rows.
    pub(crate) lock_for: Option<ChangeCause>,
}

impl ShardRequest for ReadEntity {
    const NAME: &str = "ReadEntity";
    type Response = EntityView;

    fn target(&self) -> Target {
        Target::Slot(self.entity.slot)
    }

    fn work(&self) -> Work {
        Work { rows: READ_WORK.rows.max(self.ranges.len()), ..READ_WORK }
    }

    fn response_work(view: &EntityView) -> Work {
        let bytes = view.rows.iter().map(|(key, value)| key.len() + value.len()).sum();
        Work { calls: 0, rows: view.rows.len(), bytes }
    }

    /// A transaction that takes the lock ends with a proposal, which checks the version that it read.
    fn must_be_current(&self) -> bool {
        self.lock_for.is_none()
    }

    fn may_wait(&self) -> bool {
        self.lock_for.is_some()
    }

    async fn handle(self, leader: &Leader, call: Call) -> LeaderResult<EntityView> {
        let Self { entity, ranges, lock_for } = &self;
        leader.shards.require_slot_leader(entity.slot)?;
        if let Some(cause) = lock_for {
            acquire_write_lock(leader, entity, *cause, call).await?;
        }
        // Check again that this node leads the shard, because it may have lost the leadership while
        // waiting for the entity's write lock.
        let (shard, _) = leader.shards.require_slot_leader(entity.slot)?;
        let (now_ms, calendar) = shard.now_with_calendar();
        let view = shard.read_async(|rows| {
            let is_owned = queries::owns(rows, entity)?;
            is_owned.then(|| queries::view(rows, entity, ranges, now_ms)).transpose()
        });
        let view = view.await;
        // Either the shard or the reader is behind on a split, and will soon catch up.
        let view = view.map_err(storage_error)?.ok_or(LeaderError::NotReady)?;
        metrics::record_read_rows(view.rows.iter().map(|(key, value)| key.len() + value.len()));
        Ok(EntityView { offsets: calendar.offsets(), ..view })
    }
}

/// Changes one entity. The response is `None` if the storage quota of the change's network is full.
impl ShardRequest for EntityChange {
    const NAME: &str = "ChangeEntity";
    const IS_COMMAND: bool = true;
    type Response = Option<CommitOutcome>;

    fn target(&self) -> Target {
        Target::Slot(self.entity.slot)
    }

    fn work(&self) -> Work {
        let rows = 1 + self.rows.len() + self.increments.len() + self.timers.len();
        // Each message is stored as a row until it is delivered.
        let rows = rows + self.messages.len();
        let rows = rows
            + self.index.iter().map(|it| it.1.keys.len() + it.1.feed_payloads.len()).sum::<usize>();
        Work { calls: 1 + self.messages.len(), rows, bytes: EntityChange::content_bytes(self) }
    }

    async fn handle(mut self, leader: &Leader, call: Call) -> LeaderResult<Self::Response> {
        let (entity, cause, messages) = (self.entity.clone(), self.cause, self.messages.len());
        metrics::SERVED_ROWS.increment((self.rows.len() + self.timers.len() + messages) as u64);
        let _admitted = match leader.quotas.admit_change(&mut self) {
            Ok(Some(admitted)) => admitted,
            rejected => {
                leader.write_queue.release(&entity, cause);
                return rejected.map(|_| None);
            }
        };
        let (handle, _) = leader.shards.require_leader(leader.shards.shard_of(entity.slot)?)?;
        let backlog_share = leader.quotas.backlog_share(&self);
        // Acquire the entity's write lock now, because `Entities::ensure` may prepare a change
        // without it. If such changes skipped the lock, a steady stream of them could forever block
        // another writer that needs two reads to prepare its change.
        if let ChangeCause::Ensure(_) = cause {
            acquire_write_lock(leader, &entity, cause, call).await?;
        }
        let outcome = propose(&handle, typed::change_entity(self), call.deadline).await?;
        leader.write_queue.release(&entity, cause);
        if messages > 0 && !matches!(cause, ChangeCause::Message(_)) {
            let counts = handle.read(|rows| queries::counts(rows)).unwrap_or_default();
            let outbox_share = counts.outbox_len as f64 / FULL_OUTBOX_MESSAGES;
            let delay = response_delay(messages, outbox_share.max(backlog_share).min(1.0));
            if delay >= MIN_RESPONSE_DELAY {
                let remaining = call.deadline.saturating_duration_since(Instant::now());
                tokio::time::sleep(delay.min(remaining / 2)).await;
            }
        }
        Ok(Some(outcome))
    }
}

/// Passes a batch from one shard's outbox to shard `to`. [`EntityCommand::Receive`] describes the
/// other fields.
///
/// The response is the sequence number of the last message that has arrived from the sending shard,
/// or `None` if the batch's epoch is outdated.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct DeliverBatch {
    pub(crate) to: ShardId,
    pub(crate) from: ShardId,
    pub(crate) epoch: OutboxEpoch,
    pub(crate) first_seq: u64,
    pub(crate) messages: Vec<RoutedMessage>,
    pub(crate) scope: ReceiveScope,
}

impl ShardRequest for DeliverBatch {
    const NAME: &str = "DeliverBatch";
    const IS_COMMAND: bool = true;
    type Response = Option<u64>;

    fn target(&self) -> Target {
        Target::Shard(self.to)
    }

    async fn handle(self, leader: &Leader, call: Call) -> LeaderResult<Option<u64>> {
        let Self { to, from, epoch, first_seq, messages, scope } = self;
        let command = typed::receive_batch(from, epoch, first_seq, messages, scope);
        let (handle, _) = leader.shards.require_leader(to)?;
        propose(&handle, command, call.deadline).await
    }

    fn class(&self) -> RequestClass {
        RequestClass::Internal
    }
}

/// Starts a new epoch in a shard that may have lost changes. See [`EntityCommand::StartEpoch`].
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct StartEpoch {
    pub(crate) shard: ShardId,
    pub(crate) wall_ms: u64,
}

impl ShardRequest for StartEpoch {
    const NAME: &str = "StartEpoch";
    const IS_COMMAND: bool = true;
    type Response = ();

    fn target(&self) -> Target {
        Target::Shard(self.shard)
    }

    async fn handle(self, leader: &Leader, call: Call) -> LeaderResult<()> {
        let (handle, _) = leader.shards.require_leader(self.shard)?;
        let command = Command::Entities(EntityCommand::StartEpoch { wall_ms: self.wall_ms }.into());
        propose(&handle, typed::ignore_outcome(command), call.deadline).await
    }
}

/// Starts a new epoch in every shard that may own data of a diverged replica of `diverged`.
///
/// The replica may have missed splits, so these are all shards with the same initial shard. If the
/// cluster does not know `diverged`, its data can belong to any shard.
pub(crate) async fn start_epoch(
    router: &ShardRouter,
    diverged: ShardId,
    wall_ms: u64,
    deadline: Instant,
) -> Result<(), RelayError> {
    let topology = router.topology()?;
    let initial = topology.placement(diverged).map(|_| topology.original_shard(diverged));
    for shard in topology.shards() {
        if initial.is_some_and(|initial| initial != topology.original_shard(shard)) {
            continue;
        }
        router.call_in(&topology, &StartEpoch { shard, wall_ms }, deadline).await?;
    }
    Ok(())
}

/// Updates a node's watched entities and returns those that changed. A long poll waits for the
/// first change. The response is `None` if the leader has discarded the node's watches.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct WatchEntities {
    pub(crate) shard: ShardId,
    pub(crate) update: WatchUpdate,
}

impl ShardRequest for WatchEntities {
    const NAME: &str = "WatchEntities";
    type Response = Option<EntityChanges>;

    fn target(&self) -> Target {
        Target::Shard(self.shard)
    }

    /// A watch only prompts a read, and a new leader reports every watched entity as changed.
    fn must_be_current(&self) -> bool {
        false
    }

    async fn handle(self, leader: &Leader, call: Call) -> LeaderResult<Self::Response> {
        let (Self { shard, update }, from) = (self, call.from);
        let (_, fence) = leader.shards.require_leader(shard)?;
        let registry = &leader.watch_registry;
        let Some(notify) = registry.update(from, fence, &update, Instant::now()) else {
            return Ok(None);
        };
        // Register for notification before checking, so that no change is missed between the check
        // and the wait.
        let notified = notify.notified();
        let unacked = || registry.unacked(from, shard, update.lease);
        if update.long_poll && unacked().is_some_and(|changes| changes.entities.is_empty()) {
            let _ = tokio::time::timeout(WATCH_POLL_TIMEOUT, notified).await;
        }
        Ok(unacked())
    }

    fn class(&self) -> RequestClass {
        RequestClass::Internal
    }
}

/// Returns the time for which the response to a change with this many `messages` is delayed.
///
/// The messages are delivered after the response, so a fast client could fill the shard's queues.
/// The delay grows with the square of the used `share`, and slows down those who send the most.
fn response_delay(messages: usize, share: f64) -> Duration {
    MAX_DELAY_PER_MESSAGE.mul_f64(messages as f64 * share * share)
}

async fn acquire_write_lock(
    leader: &Leader,
    entity: &EntityAddress,
    cause: ChangeCause,
    call: Call,
) -> LeaderResult<()> {
    let topology = leader.shards.topology.borrow().clone().ok_or(LeaderError::NotReady)?;
    let replicas = topology.replicas(topology.shard_of(entity.slot));
    let round_trip = leader.notifier.longest_round_trip(replicas.into_iter().chain([call.from]));
    let lock = leader.write_queue.acquire(entity, cause, round_trip);
    match tokio::time::timeout_at(call.deadline, lock).await {
        Ok(true) => Ok(()),
        Ok(false) => Err(LeaderError::Overloaded),
        Err(_) => Err(LeaderError::NotReady),
    }
}
