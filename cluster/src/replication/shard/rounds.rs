//! Makes the shards that a node leads propose their Raft entries together, in rounds.
//!
//! Entries that are proposed at the same moment share packets, disk syncs and thread wake-ups on
//! every replica. A node that leads many shards therefore pays those costs once per round instead
//! of once per entry. See `docs/design/replication.md#group-commit`.
//!
//! Rounds affect only when a shard proposes. Each entry still commits on its own, and its clients
//! get their responses without waiting for the rest of the round.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use smart_default::SmartDefault;
use tokio::{
    sync::{Notify, Semaphore, mpsc},
    time::{Instant, sleep_until, timeout},
};

use super::batch_policy::BatchPolicy;

/// Maximum time that the next round waits for the entries of the current round. It covers most
/// rounds on a fully loaded node. It is also the longest delay that one entry of a slow shard, or
/// of a shard without a quorum, can cause for other shards.
const MAX_ROUND_TIME: Duration = Duration::from_millis(10);

/// The next round waits only for a round with at least this many commands. After a smaller round
/// the node has CPU time to spare, and waiting would only add latency.
const MIN_COMMANDS_TO_WAIT: usize = 8;

/// Number of rounds per commit latency if shards pipeline their entries. A command then waits for
/// 5% of that latency on average.
const ROUNDS_PER_LATENCY: u32 = 10;

/// Maximum bytes of new data that are queued or being replicated in all shards of a node. One shard
/// may use half, which is enough for the maximum number of full pipelined entries.
pub(super) const MAX_QUEUED_BYTES: usize = 64 * 1024 * 1024;

/// Permission to propose one entry. The round is complete when all its turns have been dropped.
pub(crate) struct Turn {
    _round: mpsc::Sender<()>,
}

type StartTurn = Box<dyn FnOnce(Turn) + Send>;

#[derive(Default)]
struct State {
    policy: BatchPolicy,
    /// The shards that have joined the next round.
    waiting: Vec<StartTurn>,
    /// Minimum time from the start of the next round to the start of the round after it.
    spacing: Duration,
}

/// The schedule of proposals that all shard actors of a node share.
#[derive(SmartDefault)]
pub(crate) struct ProposalRounds {
    #[default(Arc::new(Semaphore::new(MAX_QUEUED_BYTES)))]
    pub(super) free_bytes: Arc<Semaphore>,
    state: Mutex<State>,
    /// Signaled when the next round gets its first shard, and when the round is full.
    changed: Notify,
}

impl ProposalRounds {
    /// Records that a shard has queued a command for which a client waits.
    pub(crate) fn on_queued(&self) {
        let mut state = self.state.lock();
        let was_full = state.policy.is_full();
        state.policy.on_queued();
        if !was_full && state.policy.is_full() {
            self.changed.notify_one();
        }
    }

    /// Records that an entry completed after `latency`, and that `clients` got a response from it.
    pub(crate) fn on_completed(&self, clients: usize, latency: Duration) {
        self.state.lock().policy.on_completed(clients, latency);
    }

    /// Adds a shard to the next round. `start` is called when that round starts.
    pub(crate) fn join(&self, start: impl FnOnce(Turn) + Send + 'static) {
        let mut state = self.state.lock();
        state.waiting.push(Box::new(start));
        if state.waiting.len() == 1 {
            self.changed.notify_one();
        }
    }

    /// Records that a shard in the next round pipelines entries, which take `latency` to commit.
    ///
    /// Such a shard ends its turn without waiting for its entry. A pause after the round lets its
    /// next entry fill up instead.
    pub(crate) fn on_pipelining(&self, latency: Duration) {
        let spacing = &mut self.state.lock().spacing;
        *spacing = (latency / ROUNDS_PER_LATENCY).clamp(*spacing, MAX_ROUND_TIME);
    }

    /// Starts one round after another. Runs until the future is dropped.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            self.wait_until(|state| !state.waiting.is_empty()).await;
            let linger = self.state.lock().policy.linger();
            // Start the round whether it has filled up or not.
            let _ = timeout(linger, self.wait_until(|state| state.policy.is_full())).await;
            // Let the shards that have just received their first command join.
            tokio::task::yield_now().await;
            let (started_at, spacing) =
                (Instant::now(), std::mem::take(&mut self.state.lock().spacing));
            let (commands, mut turns) = self.start_round();
            if commands >= MIN_COMMANDS_TO_WAIT {
                // A shard that misses the timeout joins a later round when its entry has completed.
                let _ = timeout(MAX_ROUND_TIME, turns.recv()).await;
            }
            if !spacing.is_zero() {
                sleep_until(started_at + spacing).await;
            }
        }
    }

    /// Gives each waiting shard its turn. Returns the number of commands that were queued since the
    /// previous round, and a channel that closes when all turns have ended.
    fn start_round(&self) -> (usize, mpsc::Receiver<()>) {
        let (commands, waiting) = {
            let mut state = self.state.lock();
            (state.policy.on_round_started(), std::mem::take(&mut state.waiting))
        };
        let (round, turns) = mpsc::channel(1);
        for start in waiting {
            start(Turn { _round: round.clone() });
        }
        (commands, turns)
    }

    async fn wait_until(&self, condition: impl Fn(&State) -> bool) {
        while !condition(&self.state.lock()) {
            self.changed.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    fn start() -> Arc<ProposalRounds> {
        let rounds = Arc::<ProposalRounds>::default();
        tokio::spawn(Arc::clone(&rounds).run());
        rounds
    }

    /// Queues commands at a shard, and returns the channel on which the shard gets its turn.
    fn join(rounds: &ProposalRounds, commands: usize) -> oneshot::Receiver<Turn> {
        let (sender, turn) = oneshot::channel();
        (0..commands).for_each(|_| rounds.on_queued());
        rounds.join(move |turn| drop(sender.send(turn)));
        turn
    }

    #[tokio::test(start_paused = true)]
    async fn idle_node_starts_round_immediately() {
        let (rounds, started_at) = (start(), Instant::now());
        for _ in 0..3 {
            let _turn = join(&rounds, 1).await.unwrap();
            rounds.on_completed(1, Duration::from_millis(3));
        }
        assert_eq!(started_at.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn shards_that_join_during_a_round_start_together_after_it() {
        let rounds = start();
        let first = join(&rounds, MIN_COMMANDS_TO_WAIT).await.unwrap();
        let (mut second, third) = (join(&rounds, 1), join(&rounds, 1));
        tokio::time::sleep(MAX_ROUND_TIME / 2).await;
        assert!(second.try_recv().is_err(), "the first round has not ended yet");
        let ended_at = Instant::now();
        drop(first);
        let _turns = (second.await.unwrap(), third.await.unwrap());
        assert_eq!(ended_at.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn small_round_does_not_delay_other_shards() {
        let (rounds, started_at) = (start(), Instant::now());
        let _in_flight = join(&rounds, MIN_COMMANDS_TO_WAIT - 1).await.unwrap();
        join(&rounds, 1).await.unwrap();
        assert_eq!(started_at.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn rounds_of_pipelining_shards_are_spaced_by_their_latency() {
        for (latency_ms, spacing) in [(30, Duration::from_millis(3)), (5000, MAX_ROUND_TIME)] {
            let (rounds, started_at) = (start(), Instant::now());
            for _ in 0..3 {
                rounds.on_pipelining(Duration::from_millis(latency_ms));
                join(&rounds, 1).await.unwrap();
            }
            assert_eq!(started_at.elapsed(), spacing * 2);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stuck_shard_delays_only_one_round() {
        let (rounds, started_at) = (start(), Instant::now());
        let _stuck = join(&rounds, MIN_COMMANDS_TO_WAIT).await.unwrap();
        for _ in 0..3 {
            join(&rounds, 1).await.unwrap();
        }
        assert_eq!(started_at.elapsed(), MAX_ROUND_TIME);
    }

    #[tokio::test(start_paused = true)]
    async fn round_starts_when_expected_clients_return_or_linger_ends() {
        let (rounds, latency) = (start(), Duration::from_millis(3));
        rounds.on_completed(2, latency);
        let (started_at, first) = (Instant::now(), join(&rounds, 1));
        tokio::time::sleep(latency / 3).await;
        rounds.on_queued();
        first.await.unwrap();
        assert_eq!(started_at.elapsed(), latency / 3);

        rounds.on_completed(2, latency);
        let started_at = Instant::now();
        join(&rounds, 1).await.unwrap();
        assert_eq!(started_at.elapsed(), latency);
    }
}
