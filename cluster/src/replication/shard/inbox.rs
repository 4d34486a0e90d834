//! The queue of commands for a shard actor.
//!
//! The actor is woken once for all commands that arrived since it last emptied the queue. Sending
//! one actor message per command would cost as much as applying the command.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, oneshot},
    time::Instant,
};

use super::{handle::Urgency, rounds::ProposalRounds};
use crate::{
    machine::{Command, CommandOutcome},
    replication::raft::ProposeError,
};

/// A queued command and the channel for its outcome.
pub(crate) struct PendingCommand {
    pub(crate) command: Command,
    pub(crate) urgency: Urgency,
    pub(crate) deadline: Instant,
    pub(crate) reply: oneshot::Sender<Result<CommandOutcome, ProposeError>>,
    /// The semaphore permit that bounds the number of queued and in-flight commands.
    pub(crate) permit: OwnedSemaphorePermit,
}

impl PendingCommand {
    pub(crate) fn is_urgent(&self) -> bool {
        self.urgency == Urgency::Urgent
    }

    pub(crate) fn reject(self, error: ProposeError) {
        // Ignore a failure to send the error, because the caller may have timed out and stopped
        // waiting.
        let _ = self.reply.send(Err(error));
    }

    /// Simulates a bug for tests. If `InjectedBug::AcksNotReplicated` is enabled, reports an
    /// acknowledgment as successful without replicating it, and returns `None`. Otherwise returns
    /// the command unchanged.
    pub(crate) fn apply_injected_fault(self) -> Option<Self> {
        use heliograph_storage::injected_bug::InjectedBug;
        match &self.command {
            Command::Acknowledge { items, .. } if InjectedBug::AcksNotReplicated.is_enabled() => {
                let count = u32::try_from(items.len()).unwrap_or(u32::MAX);
                let _ = self.reply.send(Ok(CommandOutcome::Acknowledged { count }));
                None
            }
            _ => Some(self),
        }
    }
}

#[derive(Default)]
struct State {
    commands: Vec<PendingCommand>,
    /// Whether the actor has been woken and has not emptied the inbox yet.
    is_awake: bool,
}

/// A queue of commands that wakes the shard actor once per batch.
pub(crate) struct ShardInbox {
    state: Mutex<State>,
    rounds: Arc<ProposalRounds>,
}

impl ShardInbox {
    /// Creates an empty inbox that reports new commands to the node's `rounds`.
    pub(crate) fn new(rounds: Arc<ProposalRounds>) -> Self {
        Self { state: Mutex::default(), rounds }
    }

    /// Queues a command for the shard actor. Calls `wake` if this is the first command since the
    /// actor last emptied the queue.
    pub(crate) fn push(&self, pending: PendingCommand, wake: impl FnOnce()) {
        let is_urgent = pending.is_urgent();
        let was_awake = {
            let mut state = self.state.lock();
            state.commands.push(pending);
            std::mem::replace(&mut state.is_awake, true)
        };
        if !was_awake {
            wake();
        }
        if is_urgent {
            self.rounds.on_queued();
        }
    }

    /// Removes and returns all commands in arrival order. The next push wakes the actor again.
    pub(crate) fn take(&self) -> Vec<PendingCommand> {
        let mut state = self.state.lock();
        state.is_awake = false;
        std::mem::take(&mut state.commands)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tokio::sync::Semaphore;

    use super::*;

    fn pending(limit: u32) -> PendingCommand {
        let permit = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
        let (reply, _) = oneshot::channel();
        PendingCommand {
            command: Command::Expire { limit },
            urgency: Urgency::Urgent,
            deadline: Instant::now(),
            reply,
            permit,
        }
    }

    #[test]
    fn multiple_commands_wake_actor_once() {
        let inbox = ShardInbox::new(Arc::default());
        let wakes = Cell::new(0);
        let push = |limit| inbox.push(pending(limit), || wakes.set(wakes.get() + 1));
        push(1);
        push(2);
        assert_eq!(wakes.get(), 1);
        let drained = inbox.take();
        let limits: Vec<_> = drained.iter().map(|pending| pending.command.clone()).collect();
        assert_eq!(limits, [Command::Expire { limit: 1 }, Command::Expire { limit: 2 }]);
        assert!(inbox.take().is_empty());
        push(3);
        assert_eq!(wakes.get(), 2);
    }
}
