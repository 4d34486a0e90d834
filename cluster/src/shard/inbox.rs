//! What waits for a shard actor: commands and those who proposed them. The actor is woken once for all
//! that came since it last looked; a message of its own for each would cost as much as applying it.

use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, oneshot},
    time::Instant,
};

use crate::{
    machine::{Command, Outcome},
    shard::handle::ProposeError,
};

/// A command that waits for its outcome.
pub(crate) struct PendingCommand {
    pub(crate) command: Command,
    pub(crate) deadline: Instant,
    pub(crate) reply: oneshot::Sender<Result<Outcome, ProposeError>>,
    /// Its place: there are no more commands than permits, in the inbox and behind it.
    pub(crate) permit: OwnedSemaphorePermit,
}

impl PendingCommand {
    /// Whether it need not be in the next entry at once.
    pub(crate) fn can_linger(&self) -> bool {
        matches!(self.command, Command::Acknowledge { .. })
    }

    pub(crate) fn reject(self, error: ProposeError) {
        // Who asked may have given up.
        let _ = self.reply.send(Err(error));
    }

    /// The fault that answers acknowledgements without replicating them.
    pub(crate) fn apply_injected_fault(self) -> Option<Self> {
        use heliograph_storage::injected_bug::InjectedBug;
        match &self.command {
            Command::Acknowledge { items, .. } if InjectedBug::AcksNotReplicated.is_enabled() => {
                let count = u32::try_from(items.len()).unwrap_or(u32::MAX);
                let _ = self.reply.send(Ok(Outcome::Acknowledged { count }));
                None
            }
            _ => Some(self),
        }
    }
}

#[derive(Default)]
struct State {
    commands: Vec<PendingCommand>,
    /// The actor was woken and has not looked yet.
    is_awake: bool,
}

/// See the module.
#[derive(Default)]
pub(crate) struct ShardInbox {
    state: Mutex<State>,
}

impl ShardInbox {
    /// Adds a command; `wake` is called where the actor must be told.
    pub(crate) fn push(&self, pending: PendingCommand, wake: impl FnOnce()) {
        let was_awake = {
            let mut state = self.state.lock();
            state.commands.push(pending);
            std::mem::replace(&mut state.is_awake, true)
        };
        if !was_awake {
            wake();
        }
    }

    /// Takes all there are, in the order in which they came. The next one wakes the actor again.
    pub(crate) fn take(&self) -> Vec<PendingCommand> {
        let mut state = self.state.lock();
        state.is_awake = false;
        std::mem::take(&mut state.commands)
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, sync::Arc};

    use tokio::sync::Semaphore;

    use super::*;

    fn pending(limit: u32) -> PendingCommand {
        let permit = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
        let (reply, _) = oneshot::channel();
        PendingCommand {
            command: Command::Expire { limit },
            deadline: Instant::now(),
            reply,
            permit,
        }
    }

    #[test]
    fn multiple_commands_wake_actor_once() {
        let inbox = ShardInbox::default();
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
