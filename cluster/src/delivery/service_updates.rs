//! What a leader does with what connections have written and acknowledged.

use heliograph_transport::{BoxFuture, NodeId};
use tokio::{sync::oneshot, time::Instant};

use super::{
    service::Service,
    wire::{Failure, Place, RelayAnswer, UpdateEntry, UpdateResult},
};
use crate::{
    ProposeError, ShardHandle,
    actors::mailbox_handle::MailboxEvent,
    machine::{Command, Outcome, SubscriptionId},
    model::{MailboxKey, ShardId},
    shape::Shape,
};

/// What becomes of one entry of an update.
enum Settling {
    Done(UpdateResult),
    /// Its acknowledgements and its messages to retain are in the shard's queue.
    Proposed([Option<Proposal>; 2]),
}

type Proposal = BoxFuture<'static, Result<Outcome, ProposeError>>;

impl Settling {
    async fn result(self) -> UpdateResult {
        match self {
            Self::Done(result) => result,
            Self::Proposed(proposals) => {
                for proposal in proposals.into_iter().flatten() {
                    if proposal.await.is_err() {
                        return UpdateResult::Unconfirmed;
                    }
                }
                UpdateResult::Confirmed
            }
        }
    }
}

/// The mailbox, the messages to retain, and the acknowledgements that the actor lets pass.
type Noted = Option<(MailboxKey, Vec<Place>, oneshot::Receiver<Result<Vec<Place>, UpdateResult>>)>;

impl Service {
    pub(super) async fn update(
        &self,
        from: NodeId,
        shard: ShardId,
        entries: Vec<UpdateEntry>,
        ended: Vec<u64>,
        deadline: Instant,
    ) -> Result<RelayAnswer, Failure> {
        let (handle, _) = self.acting_in(shard)?;
        for number in ended {
            self.orphaned(from, number);
        }
        let noted: Vec<_> = entries.into_iter().map(|entry| self.note(from, entry)).collect();
        // One after the other: all are under way, and whoever waits for the first is woken once.
        let mut settling = Vec::with_capacity(noted.len());
        for noted in noted {
            settling.push(self.settle(&handle, noted, deadline).await);
        }
        let mut results = Vec::with_capacity(settling.len());
        for settling in settling {
            results.push(settling.result().await);
        }
        Ok(RelayAnswer::Updated(results))
    }

    /// Hands an update to its mailbox's actor.
    fn note(&self, from: NodeId, entry: UpdateEntry) -> Noted {
        let UpdateEntry { number, generation, written, acked, retained } = entry;
        let id = SubscriptionId { node: from.0, number };
        let mailbox = self.leases.lock().holds(id, generation)?;
        let handle = self.mailboxes.find(&mailbox)?;
        let (answer, passed) = oneshot::channel();
        let event = MailboxEvent::Update { id, generation, written, acked, answer };
        handle.push(event).ok()?;
        Some((mailbox, retained, passed))
    }

    /// Proposes the acknowledgements that passed.
    async fn settle(&self, shard: &ShardHandle, noted: Noted, deadline: Instant) -> Settling {
        let Some((mailbox, retained, passed)) = noted else {
            return Settling::Done(UpdateResult::Unknown);
        };
        let items = match tokio::time::timeout_at(deadline, passed).await {
            Ok(Ok(Ok(items))) => items,
            Ok(Ok(Err(result))) => return Settling::Done(result),
            Ok(Err(_)) => return Settling::Done(UpdateResult::Unknown),
            Err(_) => return Settling::Done(UpdateResult::Unconfirmed),
        };
        let acknowledge = (!items.is_empty()).then_some(Command::Acknowledge { mailbox, items });
        let retain = (!retained.is_empty()).then(|| self.retain_command(mailbox, retained));
        let propose = |command: Option<Command>| Some(shard.propose(command?, deadline));
        Settling::Proposed([acknowledge, retain].map(propose))
    }

    /// Returns the command that retains `items` for the current `pong-retention`.
    pub(super) fn retain_command(&self, mailbox: MailboxKey, items: Vec<Place>) -> Command {
        let topology = self.parts.topology.borrow();
        let retention_ms = topology.as_ref().map_or_else(
            || Shape::default().pong_retention_ms(),
            |topology| topology.settings.shape.pong_retention_ms(),
        );
        Command::Retain { mailbox, items, retention_ms }
    }
}
