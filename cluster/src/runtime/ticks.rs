//! Periodic messages for actors.

use std::time::Duration;

use ractor::{ActorRef, Message};
use tokio::time::{Instant, MissedTickBehavior, interval_at};

/// Sends `tick` to an actor once per `period`, until the actor stops.
///
/// Unlike ractor's `send_interval`, this function skips missed ticks. Otherwise a process that was
/// paused for an hour would have to handle thousands of ticks before any other message.
pub(crate) fn send_ticks<M: Message>(actor: &ActorRef<M>, period: Duration, tick: fn() -> M) {
    let actor = actor.clone();
    ractor::concurrency::spawn(async move {
        let mut ticks = interval_at(Instant::now() + period, period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            ticks.tick().await;
            if actor.send_message(tick()).is_err() {
                return;
            }
        }
    });
}
