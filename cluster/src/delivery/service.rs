//! The leader's side: answers what nodes (this one too) ask about the mailboxes led here.
//!
//! It acts only under a licence of the shard ([`crate::ShardHandle::fence`]) and forgets whatever
//! it granted when a leadership ends: the nodes notice by term, renewal or notice, and present
//! themselves to the next leader.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use bytes::Bytes;
use heliograph_contracts::Surroundings;
use heliograph_transport::NodeId;
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

use super::{
    entities::Desk,
    leases::{Held, Leases},
    mailboxes::Mailboxes,
    recipients::Recipients,
    service_grants::News,
    service_sums::Senders,
    wakes::Wakes,
    wire::{self, Failure, KeyRecord, RelayAnswer, RelayNotice, RelayRequest},
};
use crate::{
    Fence, LeaderTable, LocalShards, ProposeError, Role, ShardHandle, Topology,
    actors::{
        mailbox::MailboxHost,
        mailbox_handle::{MailboxEvent, MailboxHandle, Refusal},
    },
    machine::{Command, Outcome, SubscriptionId, queries},
    model::{MailboxKey, ShardId, Slot},
    peer_client::PeerClient,
    watch,
};

/// The longest a leader lets a read wait: the asking node asks again, perhaps another leader.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(10);
/// Names in one acknowledgement.
pub(crate) const ACK_ITEMS_MAX: usize = 1000;
/// Subscriptions to end are looked for this often: a quarter of a lease.
const SWEEP: Duration = Duration::from_millis(250);
/// Subscriptions named in one notice that they are gone: 64 KiB.
const GONE_MAX: usize = 4096;

/// Takes the notices that are for this node itself.
pub(crate) trait NoticeSink: Send + Sync + 'static {
    /// Takes a notice of `from`.
    fn notice(&self, from: NodeId, notice: RelayNotice);
    /// Honours a key no more: see [`RelayRequest::DropKeys`].
    fn drop_keys(&self, mailbox: &MailboxKey, key_id: Option<u64>);
    /// Asks for a device's keys anew: see [`RelayRequest::RereadKeys`].
    fn reread_keys(&self, mailbox: &MailboxKey);
}

/// A shard that this node leads.
#[derive(Clone, Copy)]
pub(super) struct Acting {
    term: u64,
    pub(super) since: Instant,
}

/// What the service works with.
pub(crate) struct ServiceParts {
    pub(crate) local: NodeId,
    pub(crate) shards: Arc<LocalShards>,
    pub(crate) leaders: Arc<LeaderTable>,
    pub(crate) topology: watch::Receiver<Option<Arc<Topology>>>,
    pub(crate) peers: PeerClient,
    pub(crate) surroundings: Surroundings,
}

/// See [`Service::ended_keys`].
#[derive(Default)]
pub(super) struct EndedKeys {
    waiting: Mutex<BTreeSet<(MailboxKey, u64)>>,
    bell: Notify,
}

impl EndedKeys {
    pub(super) fn add(&self, mailbox: MailboxKey, key_ids: &[u64]) {
        self.waiting.lock().extend(key_ids.iter().map(|key_id| (mailbox, *key_id)));
        self.bell.notify_one();
    }

    pub(super) async fn next(&self) -> BTreeSet<(MailboxKey, u64)> {
        self.bell.notified().await;
        std::mem::take(&mut *self.waiting.lock())
    }
}

/// See the module.
pub(crate) struct Service {
    pub(super) parts: ServiceParts,
    pub(super) mailboxes: Mailboxes,
    pub(super) leases: Mutex<Leases>,
    pub(super) acting: Mutex<BTreeMap<ShardId, Acting>>,
    pub(super) local_sink: OnceLock<Weak<dyn NoticeSink>>,
    pub(super) entities: Desk,
    pub(super) recipients: Recipients,
    /// API keys that ended, for whom nobody waits: nodes that hold them are yet to be told.
    pub(super) ended_keys: EndedKeys,
    pub(super) wakes: Wakes,
    pub(super) senders: Senders,
    myself: Weak<Self>,
}

impl Service {
    pub(crate) fn new(parts: ServiceParts) -> Arc<Self> {
        let service = Arc::new_cyclic(|myself| Self {
            parts,
            mailboxes: Mailboxes::default(),
            leases: Mutex::default(),
            acting: Mutex::default(),
            local_sink: OnceLock::new(),
            entities: Desk::default(),
            recipients: Recipients::default(),
            ended_keys: EndedKeys::default(),
            wakes: Wakes::default(),
            senders: Senders::default(),
            myself: Weak::clone(myself),
        });
        let watcher: Weak<Self> = Arc::downgrade(&service);
        service.mailboxes.start(watcher);
        service
    }

    /// Where notices for this node go. Set once, before anything is served.
    pub(crate) fn set_local_sink(&self, sink: Weak<dyn NoticeSink>) {
        let _ = self.local_sink.set(sink);
    }

    /// Ends lapsed leases until dropped.
    pub(crate) async fn sweep(self: Arc<Self>) {
        loop {
            tokio::time::sleep(SWEEP).await;
            let lapsed = self.leases.lock().sweep(Instant::now());
            for held in lapsed {
                self.unsubscribe(&held);
            }
            self.entities.lookouts.sweep(Instant::now());
        }
    }

    /// Ends all actors.
    pub(crate) fn stop(&self) {
        self.mailboxes.stop();
    }

    /// Answers `request` of `from`, which may be this node.
    #[expect(clippy::too_many_lines, reason = "one match arm for each request type")]
    pub(crate) async fn serve(
        self: &Arc<Self>,
        from: NodeId,
        request: RelayRequest,
        deadline: Instant,
    ) -> RelayAnswer {
        // Boxed: what most requests are, a message to be stored, shall not carry their size.
        let answered = match request {
            RelayRequest::Enqueue(enqueue) => match self.refusal(&enqueue) {
                Some(refusal) => Ok(RelayAnswer::Done(refusal)),
                None => self.propose(enqueue.mailbox.slot(), self.storing(enqueue), deadline).await,
            },
            RelayRequest::Register(register) => {
                self.propose(register.mailbox.slot(), Command::Register(register), deadline).await
            }
            RelayRequest::Acknowledge { mailbox, items } => {
                Box::pin(self.acknowledge(mailbox, items, deadline)).await
            }
            RelayRequest::Retain { mailbox, items } => {
                Box::pin(self.propose(
                    mailbox.slot(),
                    self.retain_command(mailbox, items),
                    deadline,
                ))
                .await
            }
            RelayRequest::Receive { mailbox, limit, wait_ms, after } => {
                Box::pin(self.receive(mailbox, limit, wait_ms, after, deadline)).await
            }
            RelayRequest::Authenticate { boot, slot, key_id } => {
                Box::pin(self.authenticate(from, boot, (slot, key_id), deadline)).await
            }
            RelayRequest::Revoke { mailbox, key_id } => {
                let command = Command::RevokeKey { mailbox, key_id };
                Box::pin(self.revoke(mailbox, key_id, command, deadline)).await
            }
            RelayRequest::Ban(ban) => Box::pin(self.ban(ban, deadline)).await,
            RelayRequest::Rotate(rotate) => {
                self.propose(rotate.mailbox.slot(), Command::Rotate(rotate), deadline).await
            }
            RelayRequest::DropFrom { shard, sender, from } => {
                Box::pin(self.drop_from(shard, (&sender, from), deadline)).await
            }
            RelayRequest::Devices { from, is_single } => self.devices(from, is_single),
            RelayRequest::Locate { mailbox } => self.locate(mailbox),
            RelayRequest::Subscribe { boot, shard, entries } => {
                self.subscribe(from, boot, shard, entries)
            }
            RelayRequest::Update { shard, entries, ended } => {
                Box::pin(self.update(from, shard, entries, ended, deadline)).await
            }
            RelayRequest::Renew { lease, shards, received } => {
                Ok(self.renew(from, lease, &shards, &received))
            }
            RelayRequest::DropKeys { mailbox, key_id } => {
                Ok(self.tell_sink(&mailbox, News::Revoked(key_id)))
            }
            RelayRequest::ReadEntity { entity, wants, turn } => {
                Box::pin(self.read_entity(&entity, &wants, turn, deadline)).await
            }
            RelayRequest::Entities { shard, command } => {
                Box::pin(self.change_entities(shard, command, deadline)).await
            }
            RelayRequest::Watch { shard, step } => {
                Box::pin(self.watch_entities(from, shard, &step)).await
            }
            RelayRequest::Release(release) => {
                self.propose(release.mailbox.slot(), Command::Release(release), deadline).await
            }
            RelayRequest::Contacts(contacts) => {
                Box::pin(self.change_contacts(contacts, deadline)).await
            }
            RelayRequest::RereadKeys { mailbox } => Ok(self.tell_sink(&mailbox, News::Changed)),
            RelayRequest::LocateFor { mailbox, sender } => self.locate_for(&mailbox, sender),
            RelayRequest::Fate(request) => Box::pin(self.fate(*request, deadline)).await,
            RelayRequest::Recovery(command) => Box::pin(self.recovery(command, deadline)).await,
            RelayRequest::Link(command) => Box::pin(self.change_links(command, deadline)).await,
            RelayRequest::Links { mailbox } => self.links(&mailbox),
            RelayRequest::Contact { mailbox, of } => self.contact(&mailbox, of),
            RelayRequest::Stored { shard, senders } => self.stored_by(shard, &senders),
            RelayRequest::Deposit(deposit) => self.deposit(&deposit),
        };
        answered.unwrap_or_else(RelayAnswer::Failed)
    }

    /// Takes a notice that is for a leader.
    pub(crate) fn orphaned(&self, from: NodeId, number: u64) {
        let held = self.leases.lock().release(SubscriptionId { node: from.0, number });
        if let Some(held) = held {
            self.unsubscribe(&held);
        }
    }

    /// The shard of `slot`, with the licence to act for it.
    pub(super) fn acting_for(&self, slot: Slot) -> Result<(ShardHandle, Fence), Failure> {
        self.acting_in(self.shard_of(slot)?)
    }

    pub(super) fn acting_in(&self, shard: ShardId) -> Result<(ShardHandle, Fence), Failure> {
        let Some(handle) = self.parts.shards.get(shard) else {
            return Err(Failure::NotLeader { leader: self.parts.leaders.leader(shard) });
        };
        if let Some(fence) = handle.fence() {
            return Ok((handle, fence));
        }
        Err(not_leader(&handle))
    }

    pub(super) fn shard_of(&self, slot: Slot) -> Result<ShardId, Failure> {
        let topology = self.parts.topology.borrow();
        topology.as_ref().map(|topology| topology.shard_of(slot)).ok_or(Failure::NotActing)
    }

    /// Since when this node acts under `fence`. The first to ask voids what was granted under an
    /// earlier one.
    pub(super) fn enter(&self, fence: Fence) -> Instant {
        let mut acting = self.acting.lock();
        if let Some(known) = acting.get(&fence.shard)
            && known.term == fence.term
        {
            return known.since;
        }
        let since = Instant::now();
        acting.insert(fence.shard, Acting { term: fence.term, since });
        let ended = self.end_grants(fence.shard);
        drop(acting);
        self.tell_gone(ended);
        since
    }

    pub(super) fn end_grants(&self, shard: ShardId) -> Vec<Held> {
        let topology = self.parts.topology.borrow().clone();
        let Some(topology) = topology else { return Vec::new() };
        self.leases.lock().shard_ended(shard, |slot| topology.shard_of(slot) == shard)
    }

    pub(super) fn local_sink(&self) -> Option<Arc<dyn NoticeSink>> {
        self.local_sink.get().and_then(Weak::upgrade)
    }

    pub(super) async fn propose(
        &self,
        slot: Slot,
        command: Command,
        deadline: Instant,
    ) -> Result<RelayAnswer, Failure> {
        let shard = self.shard_of(slot)?;
        let Some(handle) = self.parts.shards.get(shard) else {
            return Err(Failure::NotLeader { leader: self.parts.leaders.leader(shard) });
        };
        let outcome = self.propose_in(&handle, command, deadline).await?;
        Ok(RelayAnswer::Done(outcome))
    }

    pub(super) async fn propose_in(
        &self,
        handle: &ShardHandle,
        command: Command,
        deadline: Instant,
    ) -> Result<Outcome, Failure> {
        handle.propose(command, deadline).await.map_err(|error| match error {
            ProposeError::NotLeader { .. } => not_leader(handle),
            ProposeError::Overloaded => Failure::Overloaded,
            ProposeError::Storage => Failure::Storage,
            ProposeError::Unknown => Failure::Unknown,
        })
    }

    fn locate(&self, mailbox: MailboxKey) -> Result<RelayAnswer, Failure> {
        self.acting_for(mailbox.slot())?;
        let nodes = self.leases.lock().nodes_of(&mailbox);
        Ok(RelayAnswer::Nodes(nodes.into_iter().collect()))
    }

    fn renew(
        &self,
        from: NodeId,
        lease: u64,
        shards: &[(ShardId, u64)],
        received: &[(u64, u64)],
    ) -> RelayAnswer {
        let behind = self.leases.lock().renew(from, lease, received, Instant::now());
        let Some(behind) = behind else { return RelayAnswer::UnknownLease };
        let is_gone = |shard: ShardId, term: u64| match self.parts.shards.get(shard) {
            Some(handle) => {
                let leadership = *handle.leadership().borrow();
                leadership.term != term || leadership.role != Role::Acting
            }
            None => true,
        };
        let gone = shards.iter().filter(|(shard, term)| is_gone(*shard, *term));
        RelayAnswer::Renewed { gone: gone.map(|(shard, _)| *shard).collect(), behind }
    }

    /// Puts an event into the actor of a mailbox that this node leads.
    pub(super) fn send(&self, mailbox: MailboxKey, event: MailboxEvent) -> Result<(), Failure> {
        let (shard, fence) = self.acting_for(mailbox.slot())?;
        let host: Arc<dyn MailboxHost> = self.myself.upgrade().ok_or(Failure::NotActing)?;
        self.mailboxes.send(mailbox, &shard, fence, &host, event).map_err(|refusal| match refusal {
            Refusal::Full => Failure::Overloaded,
            Refusal::Closed => Failure::NotActing,
        })
    }

    /// Tells the mailbox's actor that a connection is gone.
    pub(super) fn unsubscribe(&self, held: &Held) {
        if let Some(handle) = self.mailboxes.find(&held.mailbox)
            && let Err((Refusal::Full, _)) = handle.push(MailboxEvent::Unsubscribe(held.id))
        {
            self.end_mailbox(&handle);
        }
        self.wake_if_waiting(&held.mailbox);
    }

    /// Ends an actor that failed or cannot keep up; its connections subscribe again.
    pub(super) fn end_mailbox(&self, handle: &Arc<MailboxHandle>) {
        self.mailboxes.remove(handle);
        handle.close();
        let held = self.leases.lock().mailbox_ended(&handle.mailbox);
        self.tell_gone(held);
    }

    pub(super) fn tell_gone(&self, held: Vec<Held>) {
        let mut nodes: BTreeMap<(u16, ShardId), Vec<(u64, u32)>> = BTreeMap::new();
        for held in held {
            let subscriptions = nodes.entry((held.id.node, held.shard)).or_default();
            subscriptions.push((held.id.number, held.generation));
        }
        for ((node, shard), subscriptions) in nodes {
            for subscriptions in subscriptions.chunks(GONE_MAX) {
                let notice = RelayNotice::Gone { subscriptions: subscriptions.to_vec() };
                self.notify(NodeId(node), shard, notice, 0);
            }
        }
    }

    /// Tells a node. A notice that is lost shows by a gap, or at the next renewal.
    pub(super) fn notify(
        &self,
        to: NodeId,
        shard: ShardId,
        notice: RelayNotice,
        content_bytes: usize,
    ) {
        if to == self.parts.local {
            if let Some(sink) = self.local_sink() {
                sink.notice(to, notice);
            }
            return;
        }
        let payload: Bytes = wire::encode_outgoing(&notice, content_bytes);
        if let Err(error) = self.parts.peers.notify(to, shard, payload) {
            tracing::debug!(peer = %to, %error, "a notice was not sent");
        }
    }
}

fn not_leader(handle: &ShardHandle) -> Failure {
    let leadership = *handle.leadership().borrow();
    if leadership.role == Role::Follower {
        let leader = leadership.leader.map(|leader| (leader, leadership.term));
        return Failure::NotLeader { leader };
    }
    Failure::NotActing
}

pub(super) fn unreadable(error: heliograph_storage::Error) -> Failure {
    tracing::error!(%error, "rows of a shard cannot be read");
    Failure::Storage
}

impl KeyRecord {
    /// What the rows tell of a key.
    pub(super) fn read(
        shard: &ShardHandle,
        slot: Slot,
        key_id: u64,
    ) -> Result<Option<Self>, Failure> {
        let row = shard.read(|rows| queries::key(rows, slot, key_id)).map_err(unreadable)?;
        Ok(row.map(|row| Self {
            device: row.device,
            mailbox: row.mailbox,
            hash: row.hash,
            sender: None,
        }))
    }

    /// Whether it ends other keys that this one is used: the first of a device, or one that takes another's place.
    pub(super) fn is_first(
        shard: &ShardHandle,
        mailbox: &MailboxKey,
        key_id: u64,
    ) -> Result<bool, Failure> {
        let read: Result<_, heliograph_storage::Error> = shard.read(|rows| {
            let key = queries::key(rows, mailbox.slot(), key_id)?;
            Ok((queries::device(rows, mailbox)?, key.and_then(|key| key.ends)))
        });
        let (device, ends) = read.map_err(unreadable)?;
        Ok(ends.is_some() || device.is_some_and(|device| device.standing.is_unused()))
    }
}

#[cfg(test)]
#[path = "service_test.rs"]
mod tests;
