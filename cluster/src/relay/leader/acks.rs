//! Processes the written and acknowledged messages that connections report to the leader.

use heliograph_transport::{BoxFuture, NodeId};
use tokio::{sync::oneshot, time::Instant};

use super::service::ShardService;
use crate::{
    ProposeError, ShardHandle,
    machine::{Command, Outcome, SubscriptionId},
    mailbox::handle::MailboxEvent,
    metadata::settings::RuntimeSettings,
    model::{MailboxKey, ShardId},
    relay::wire::{LeaderError, MessagePosition, RelayResponse, UpdateEntry, UpdateResult},
};

/// The processing state of one connection's update.
enum PendingUpdate {
    Done(UpdateResult),
    /// The update's acknowledge and retain commands are queued for Raft.
    Proposed([Option<Proposal>; 2]),
}

type Proposal = BoxFuture<'static, Result<Outcome, ProposeError>>;

impl PendingUpdate {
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

/// An update that was sent to a mailbox actor: the mailbox, the messages to retain, and a receiver
/// for the accepted acknowledgements.
type DispatchedUpdate = Option<(
    MailboxKey,
    Vec<MessagePosition>,
    oneshot::Receiver<Result<Vec<MessagePosition>, UpdateResult>>,
)>;

impl ShardService {
    pub(crate) async fn update(
        &self,
        from: NodeId,
        shard: ShardId,
        entries: Vec<UpdateEntry>,
        closed: Vec<u64>,
        deadline: Instant,
    ) -> Result<RelayResponse, LeaderError> {
        let (handle, _) = self.require_leader(shard)?;
        for session_id in closed {
            self.on_orphaned(from, session_id);
        }
        let dispatched: Vec<_> =
            entries.into_iter().map(|entry| self.dispatch_update(from, entry)).collect();
        // The actors already process all updates concurrently. Awaiting the replies in order needs
        // fewer wakeups than joining them.
        let mut pending = Vec::with_capacity(dispatched.len());
        for dispatched in dispatched {
            pending.push(self.propose_update(&handle, dispatched, deadline).await);
        }
        let mut results = Vec::with_capacity(pending.len());
        for pending in pending {
            results.push(pending.result().await);
        }
        Ok(RelayResponse::Updated(results))
    }

    /// Sends a connection's update to its mailbox actor.
    fn dispatch_update(&self, from: NodeId, entry: UpdateEntry) -> DispatchedUpdate {
        let UpdateEntry { session_id, generation, written, acked, retained } = entry;
        let id = SubscriptionId { node: from.0, number: session_id };
        let mailbox = self.leases.lock().subscription_mailbox(id, generation)?;
        let handle = self.mailboxes.get(&mailbox)?;
        let (reply, reply_rx) = oneshot::channel();
        let event = MailboxEvent::Update { id, generation, written, acked, reply };
        handle.try_send(event).ok()?;
        Some((mailbox, retained, reply_rx))
    }

    /// Waits for the mailbox actor's reply, then proposes the accepted acknowledgements and the
    /// messages to retain.
    async fn propose_update(
        &self,
        shard: &ShardHandle,
        dispatched: DispatchedUpdate,
        deadline: Instant,
    ) -> PendingUpdate {
        let Some((mailbox, retained, reply_rx)) = dispatched else {
            return PendingUpdate::Done(UpdateResult::Unknown);
        };
        let items = match tokio::time::timeout_at(deadline, reply_rx).await {
            Ok(Ok(Ok(items))) => items,
            Ok(Ok(Err(result))) => return PendingUpdate::Done(result),
            Ok(Err(_)) => return PendingUpdate::Done(UpdateResult::Unknown),
            Err(_) => return PendingUpdate::Done(UpdateResult::Unconfirmed),
        };
        let acknowledge = (!items.is_empty()).then_some(Command::Acknowledge { mailbox, items });
        let retain = (!retained.is_empty()).then(|| self.retain_command(mailbox, retained));
        let propose = |command: Option<Command>| Some(shard.propose(command?, deadline));
        PendingUpdate::Proposed([acknowledge, retain].map(propose))
    }

    /// Returns the command that retains `items` for the current `pong-retention`.
    pub(crate) fn retain_command(
        &self,
        mailbox: MailboxKey,
        items: Vec<MessagePosition>,
    ) -> Command {
        let topology = self.deps.topology.borrow();
        let retention_ms = topology.as_ref().map_or_else(
            || RuntimeSettings::default().pong_retention_ms(),
            |topology| topology.settings.runtime.pong_retention_ms(),
        );
        Command::Retain { mailbox, items, retention_ms }
    }
}
