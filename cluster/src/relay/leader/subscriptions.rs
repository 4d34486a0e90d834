//! Leader side of client connections: subscribes them to their mailboxes, and processes the
//! written and acknowledged messages that they report.

use std::sync::Arc;

use heliograph_cluster_api::{AcceptPolicy, Settings};
use heliograph_transport::{BoxFuture, NodeId};
use parking_lot::Mutex;
use tokio::{sync::oneshot, time::Instant};

use super::{
    auth::read_key,
    calls::CallHandler,
    granted_leases::{GrantedLeases, SubscribeOutcome},
    lease_grantor::LeaseGrantor,
    led_shards::{LedShards, storage_error},
    mailboxes::Mailboxes,
    push_triggers::PushTriggers,
};
use crate::{
    Fence, ProposeError, ShardHandle,
    machine::{Command, CommandOutcome, SubscriptionId, SubscriptionResume, queries},
    mailbox::event::MailboxEvent,
    model::{MailboxKey, ShardId},
    relay::wire::{
        LeaderError, MessagePosition, RelayResponse, SubscribeEntry, SubscribeResult, UpdateEntry,
        UpdateResult,
    },
};

/// The leader's progress in processing one connection's report of written and acknowledged
/// messages.
enum PendingUpdate {
    Done(UpdateResult),
    /// The leader has proposed up to two Raft commands for the connection's report. The first
    /// deletes the acknowledged messages. The second applies to messages that only a WebSocket Pong
    /// confirmed, and stops them from being pushed again.
    Proposed([Option<Proposal>; 2]),
}

type Proposal = BoxFuture<'static, Result<CommandOutcome, ProposeError>>;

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

/// A connection's delivery report that is waiting for the mailbox actor's reply.
///
/// The tuple holds the mailbox, the messages that only a WebSocket Pong confirmed, and the channel
/// on which the actor returns the accepted acknowledgements.
type DispatchedUpdate = Option<(
    MailboxKey,
    Vec<MessagePosition>,
    oneshot::Receiver<Result<Vec<MessagePosition>, UpdateResult>>,
)>;

/// Handles the requests that other nodes send on behalf of their sessions.
pub(super) struct SubscriptionHandler {
    shards: Arc<LedShards>,
    leases: Arc<Mutex<GrantedLeases>>,
    grantor: Arc<LeaseGrantor>,
    mailboxes: Arc<Mailboxes>,
    push_triggers: Arc<PushTriggers>,
    calls: Arc<CallHandler>,
}

impl SubscriptionHandler {
    pub(super) fn new(
        shards: &Arc<LedShards>,
        leases: &Arc<Mutex<GrantedLeases>>,
        grantor: &Arc<LeaseGrantor>,
        mailboxes: &Arc<Mailboxes>,
        push_triggers: &Arc<PushTriggers>,
        calls: &Arc<CallHandler>,
    ) -> Self {
        Self {
            shards: Arc::clone(shards),
            leases: Arc::clone(leases),
            grantor: Arc::clone(grantor),
            mailboxes: Arc::clone(mailboxes),
            push_triggers: Arc::clone(push_triggers),
            calls: Arc::clone(calls),
        }
    }

    pub(super) fn subscribe(
        &self,
        from: NodeId,
        boot_id: u64,
        shard: ShardId,
        entries: Vec<SubscribeEntry>,
    ) -> Result<RelayResponse, LeaderError> {
        let (handle, fence) = self.shards.require_leader(shard)?;
        self.grantor.enter_term(fence);
        let lease = self.grantor.grant_lease(from, boot_id);
        let mut results = Vec::with_capacity(entries.len());
        for entry in entries {
            results.push(self.subscribe_one(from, &handle, fence, entry)?);
        }
        Ok(RelayResponse::Subscribed { lease, term: fence.term, results })
    }

    fn subscribe_one(
        &self,
        from: NodeId,
        handle: &ShardHandle,
        fence: Fence,
        entry: SubscribeEntry,
    ) -> Result<SubscribeResult, LeaderError> {
        let id = SubscriptionId { node: from.0, number: entry.session_id };
        if self.shards.shard_of(entry.mailbox.slot())? != fence.shard {
            return Ok(SubscribeResult::Rejected);
        }
        // Add the subscription before reading the key, so that a revocation after the read notifies
        // this holder.
        let outcome =
            self.leases.lock().add_subscription(id, entry.generation, entry.mailbox, fence.shard);
        match outcome {
            SubscribeOutcome::Added => {}
            SubscribeOutcome::Duplicate => return subscribe_result(handle, &entry.mailbox),
            SubscribeOutcome::Stale | SubscribeOutcome::Full => {
                return Ok(SubscribeResult::Rejected);
            }
        }
        let key = read_key(handle, entry.mailbox.slot(), entry.key_id)?;
        if key.is_none_or(|key| key.mailbox != entry.mailbox) {
            self.mailboxes.on_orphaned(from, entry.session_id);
            return Ok(SubscribeResult::Revoked);
        }
        let event = MailboxEvent::Subscribe {
            id,
            generation: entry.generation,
            connected_ms: entry.connected_ms,
            window: entry.window,
            resume: SubscriptionResume {
                in_flight: entry.in_flight,
                delivered: entry.delivered,
                unconfirmed: entry.unconfirmed,
            },
        };
        let mailbox = entry.mailbox;
        self.push_triggers.queue.on_mailbox_read(&mailbox);
        match self.mailboxes.send(mailbox, event) {
            Ok(()) => {
                self.push_triggers.trigger_if_pending(&mailbox);
                self.calls.on_subscribed(handle, fence.shard, &mailbox, id);
                subscribe_result(handle, &mailbox)
            }
            Err(failure) => {
                self.leases.lock().remove_subscription(id);
                if failure == LeaderError::Overloaded {
                    return Ok(SubscribeResult::Rejected);
                }
                Err(failure)
            }
        }
    }

    pub(super) async fn update(
        &self,
        from: NodeId,
        shard: ShardId,
        entries: Vec<UpdateEntry>,
        closed: Vec<u64>,
        deadline: Instant,
    ) -> Result<RelayResponse, LeaderError> {
        let (handle, _) = self.shards.require_leader(shard)?;
        for session_id in closed {
            self.mailboxes.on_orphaned(from, session_id);
        }
        let dispatched: Vec<_> =
            entries.into_iter().map(|entry| self.dispatch_update(from, entry)).collect();
        // Await the mailbox actors' replies one by one, which needs fewer task wakeups than joining
        // the futures. The actors still work concurrently, because all reports were sent to them
        // above.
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

    /// Sends a connection's report of written and acknowledged messages to the mailbox's actor.
    fn dispatch_update(&self, from: NodeId, entry: UpdateEntry) -> DispatchedUpdate {
        let UpdateEntry { session_id, generation, written, acked, retained } = entry;
        let id = SubscriptionId { node: from.0, number: session_id };
        let mailbox = self.leases.lock().subscription_mailbox(id, generation)?;
        if !acked.is_empty() || !retained.is_empty() {
            self.push_triggers.queue.on_mailbox_read(&mailbox);
        }
        let handle = self.mailboxes.registry.get(&mailbox)?;
        let (reply, reply_rx) = oneshot::channel();
        let event = MailboxEvent::Update { id, generation, written, acked, reply };
        handle.try_send(event).ok()?;
        Some((mailbox, retained, reply_rx))
    }

    /// Waits until the mailbox actor has processed a connection's delivery report, and then
    /// proposes the resulting Raft commands. One command deletes the acknowledged messages. Another
    /// marks the messages that only a WebSocket Pong confirmed.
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
        let acknowledge = (!items.is_empty()).then(|| {
            shard.propose_in_background(Command::Acknowledge { mailbox, items }, deadline)
        });
        let retain = (!retained.is_empty())
            .then(|| shard.propose(self.retain_command(mailbox, retained), deadline));
        PendingUpdate::Proposed([acknowledge, retain])
    }

    /// Returns the Raft command that marks the messages `items` as retained. They stay in the
    /// mailbox for the time in the `pong-retention` setting, but are not pushed again.
    pub(super) fn retain_command(
        &self,
        mailbox: MailboxKey,
        items: Vec<MessagePosition>,
    ) -> Command {
        let topology = self.shards.topology.borrow();
        let retention = topology.as_ref().map_or_else(
            || Settings::default().pong_retention,
            |topology| topology.settings.current().pong_retention,
        );
        let retention_ms = u64::try_from(retention.as_millis()).unwrap_or(u64::MAX);
        Command::Retain { mailbox, items, retention_ms }
    }
}

/// Returns the result of a successful mailbox subscription. The result tells the connection whether
/// to record the recipients of the device's messages as contacts.
fn subscribe_result(
    shard: &ShardHandle,
    mailbox: &MailboxKey,
) -> Result<SubscribeResult, LeaderError> {
    let accepts =
        shard.read(|rows| queries::accept_policy(rows, mailbox)).map_err(storage_error)?;
    Ok(match accepts {
        AcceptPolicy::Contacted => SubscribeResult::SubscribedAutoApproving,
        _ => SubscribeResult::Subscribed,
    })
}
