//! The keys actor: ends key epochs, and sees to it that what lives moves on and old storage keys go
//! (ADR 3).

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

/// A key epoch is looked at so often, within the two bounds.
const TICKS_PER_EPOCH: u32 = 50;
const MIN_TICK_INTERVAL: Duration = Duration::from_millis(50);
const MAX_TICK_INTERVAL: Duration = Duration::from_secs(5);
/// A node that starts with keys to retire waits so long for its shards to open: only with them can
/// it drop what was acknowledged, rather than carry it on.
const SHARD_OPEN_TIMEOUT: Duration = Duration::from_secs(120);

/// What the keys actor is told.
pub(crate) enum KeyRotationMessage {
    /// Do what is due.
    Tick,
}

/// The keys actor. Owned and supervised by the node actor.
pub(crate) struct KeyRotationActor;

pub(crate) struct KeyRotationState {
    context: Arc<Context>,
    keys: Keyring,
    started_at: Instant,
    epoch: EpochAge,
    retirement: Option<KeyRetirement>,
}

/// How old the key epoch is. The wall clock counts only for what was before this process.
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
        // The next look starts after this one has ended: at most one message is under way.
        myself.send_after(delay, || KeyRotationMessage::Tick);
        Ok(())
    }
}

impl KeyRotationState {
    fn new(context: Arc<Context>) -> KeyRotationState {
        let keys = context.stores.keys.clone();
        let (since, now_ms) = (Instant::now(), context.env.clock.wall_ms());
        let epoch_start_ms = keys.status().map_or(now_ms, |status| status.epoch_start_ms);
        // A clock that was set back makes the epoch longer, never endless.
        let initial_age = Duration::from_millis(now_ms.saturating_sub(epoch_start_ms));
        let epoch = EpochAge { since, initial_age };
        KeyRotationState { context, keys, started_at: since, epoch, retirement: None }
    }

    /// Does what is due; answers when to look again.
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
                tracing::error!(%error, "no storage key can be made: the old one seals on");
                return MAX_TICK_INTERVAL;
            }
            self.epoch = EpochAge { since: Instant::now(), initial_age: Duration::ZERO };
            // What is to be dropped now is not what was to be dropped then.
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
                    "storage keys cannot be retired: what was acknowledged stays readable here"
                );
                MAX_TICK_INTERVAL
            }
        }
    }

    /// Whether the shards are open, or it makes no sense to wait for them.
    fn should_proceed(&self) -> bool {
        self.context.has_opened_shards() || self.started_at.elapsed() > SHARD_OPEN_TIMEOUT
    }
}
