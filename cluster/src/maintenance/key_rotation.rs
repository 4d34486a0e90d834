//! Periodic storage key rotation.
//!
//! At the end of each key epoch, the actor creates a new key, re-encrypts live data and destroys
//! the old keys. This makes acknowledged messages unreadable on disk (ADR 3).

use std::{sync::Arc, time::Duration};

use heliograph_storage::Keyring;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::time::Instant;

use crate::{
    maintenance::key_retirement::{KeyRetirement, RetirementStep},
    metrics,
    node::context::Context,
    raft::spawn_blocking,
};

/// Number of rotation checks per key epoch. The resulting interval is clamped to the bounds below.
const TICKS_PER_EPOCH: u32 = 50;
const MIN_TICK_INTERVAL: Duration = Duration::from_millis(50);
const MAX_TICK_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum time that key retirement waits for shards to open after startup. Only open shards can
/// drop acknowledged messages instead of re-encrypting them.
const SHARD_OPEN_TIMEOUT: Duration = Duration::from_secs(120);

/// Messages for the key rotation actor.
pub(crate) enum KeyRotationMessage {
    /// Rotates the keys if due, or continues a retirement.
    Tick,
}

/// Actor that rotates and retires storage keys. The node actor supervises it.
pub(crate) struct KeyRotationActor;

pub(crate) struct KeyRotationState {
    context: Arc<Context>,
    keys: Keyring,
    started_at: Instant,
    epoch: EpochAge,
    retirement: Option<KeyRetirement>,
}

/// Age of the current key epoch. The wall clock is used only for the time before this process
/// started.
struct EpochAge {
    since: Instant,
    initial_age: Duration,
}

impl Actor for KeyRotationActor {
    type Msg = KeyRotationMessage;
    type State = KeyRotationState;
    type Arguments = Arc<Context>;

    async fn pre_start(
        &self,
        myself: ActorRef<KeyRotationMessage>,
        context: Arc<Context>,
    ) -> Result<KeyRotationState, ActorProcessingErr> {
        myself.send_after(MIN_TICK_INTERVAL, || KeyRotationMessage::Tick);
        Ok(KeyRotationState::new(context))
    }

    async fn handle(
        &self,
        myself: ActorRef<KeyRotationMessage>,
        KeyRotationMessage::Tick: KeyRotationMessage,
        state: &mut KeyRotationState,
    ) -> Result<(), ActorProcessingErr> {
        let delay = state.tick().await;
        // Schedule the next tick only after this one has finished, so that ticks never queue up.
        myself.send_after(delay, || KeyRotationMessage::Tick);
        Ok(())
    }
}

impl KeyRotationState {
    fn new(context: Arc<Context>) -> KeyRotationState {
        let keys = context.stores.keys.clone();
        let (since, now_ms) = (Instant::now(), context.env.clock.wall_ms());
        let epoch_start_ms = keys.status().map_or(now_ms, |status| status.epoch_start_ms);
        // If the wall clock was set back, the age starts at 0. The epoch then lasts longer but
        // still ends.
        let initial_age = Duration::from_millis(now_ms.saturating_sub(epoch_start_ms));
        let epoch = EpochAge { since, initial_age };
        KeyRotationState { context, keys, started_at: since, epoch, retirement: None }
    }

    /// Rotates the keys if due and runs one retirement step. Returns the delay until the next tick.
    async fn tick(&mut self) -> Duration {
        let epoch_length = self.context.config.key_epoch;
        let delay = (epoch_length / TICKS_PER_EPOCH).clamp(MIN_TICK_INTERVAL, MAX_TICK_INTERVAL);
        let now_ms = self.context.env.clock.wall_ms();
        self.keys.record_metrics(now_ms);
        let Some(status) = self.keys.status() else { return MAX_TICK_INTERVAL };
        if !self.should_proceed() {
            return delay;
        }
        if !status.is_retiring() {
            let age = self.epoch.since.elapsed().saturating_add(self.epoch.initial_age);
            if age < epoch_length {
                return delay;
            }
            let keys = self.keys.clone();
            if let Err(error) = spawn_blocking(move || keys.rotate(now_ms)).await {
                tracing::error!(%error, "failed to create storage key, continuing with the old key");
                return MAX_TICK_INTERVAL;
            }
            self.epoch = EpochAge { since: Instant::now(), initial_age: Duration::ZERO };
            // Restart any retirement in progress, because its purge targets predate this rotation.
            self.retirement = None;
        }
        let context = &self.context;
        let retirement = self.retirement.get_or_insert_with(|| KeyRetirement::new(context));
        match retirement.step(context).await {
            Ok(RetirementStep::ContinueAfter(delay)) => delay,
            Ok(RetirementStep::Complete(elapsed)) => {
                ::metrics::histogram!(metrics::KEY_RETIREMENT_SECONDS)
                    .record(elapsed.as_secs_f64());
                self.retirement = None;
                self.keys.record_metrics(now_ms);
                delay
            }
            Err(error) => {
                tracing::error!(
                    %error,
                    "failed to retire storage keys, acknowledged messages stay readable on this \
                     disk"
                );
                MAX_TICK_INTERVAL
            }
        }
    }

    /// Returns `true` if the shards are open or the wait for them has timed out.
    fn should_proceed(&self) -> bool {
        self.context.has_opened_shards() || self.started_at.elapsed() > SHARD_OPEN_TIMEOUT
    }
}
