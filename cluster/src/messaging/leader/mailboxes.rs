//! Passes events to the mailbox actors, and passes the actors' messages to the nodes whose
//! connections are subscribed.

use std::{
    ops::Range,
    sync::{Arc, Weak},
};

use heliograph_transport::NodeId;
use parking_lot::Mutex;

use super::{
    granted_leases::{GrantedLeases, LeasedSubscription},
    led_shards::{LeaderError, LedShards},
    notifier::{Notifier, RelayNotice},
    push_triggers::PushTriggers,
};
use crate::{
    machine::SubscriptionId,
    messaging::mailbox::{
        event::{Deliver, MailboxEvent},
        fingerprint,
        handle::{MailboxHandle, MailboxHost, PassivatedMailbox, TrySendError},
        idle_budget::{IdleBudget, IdlePermit},
        registry::MailboxRegistry,
    },
    model::{DeviceId, MailboxKey, MessageId, ShardId},
};

/// The mailbox actors of the shards that this node leads.
pub(crate) struct Mailboxes {
    pub(crate) registry: MailboxRegistry,
    shards: Arc<LedShards>,
    leases: Arc<Mutex<GrantedLeases>>,
    notifier: Arc<Notifier>,
    push_triggers: Arc<PushTriggers>,
    idle_budget: Arc<IdleBudget>,
    weak_self: Weak<Self>,
}

impl Mailboxes {
    /// Starts the supervisor of the mailbox actors.
    pub(super) fn start(
        shards: &Arc<LedShards>,
        leases: &Arc<Mutex<GrantedLeases>>,
        notifier: &Arc<Notifier>,
        push_triggers: &Arc<PushTriggers>,
    ) -> Arc<Self> {
        let mailboxes = Arc::new_cyclic(|weak_self| Self {
            registry: MailboxRegistry::default(),
            shards: Arc::clone(shards),
            leases: Arc::clone(leases),
            notifier: Arc::clone(notifier),
            push_triggers: Arc::clone(push_triggers),
            idle_budget: Arc::default(),
            weak_self: Weak::clone(weak_self),
        });
        mailboxes.registry.start(mailboxes.weak_self.clone());
        mailboxes
    }

    /// Sends an event to the actor of a mailbox that this node leads.
    pub(crate) fn send(&self, mailbox: MailboxKey, event: MailboxEvent) -> Result<(), LeaderError> {
        let (shard, fence) = self.shards.require_slot_leader(mailbox.slot())?;
        let host: Arc<dyn MailboxHost> = self.weak_self.upgrade().ok_or(LeaderError::NotReady)?;
        let sent = self.registry.send(mailbox, &shard, fence, &host, event);
        sent.map_err(|rejection| match rejection {
            TrySendError::Full => LeaderError::Overloaded,
            TrySendError::Closed => LeaderError::NotReady,
        })
    }

    /// Removes the mailbox subscription of a client connection that has closed on node `from`.
    pub(crate) fn on_orphaned(&self, from: NodeId, session_id: u64) {
        let leased = self
            .leases
            .lock()
            .remove_subscription(SubscriptionId { node: from.0, number: session_id });
        if let Some(leased) = leased {
            self.unsubscribe(&leased);
        }
    }

    /// Notifies the mailbox's actor that a subscription has ended.
    pub(super) fn unsubscribe(&self, leased: &LeasedSubscription) {
        if let Some(handle) = self.registry.get(&leased.mailbox)
            && let Err((TrySendError::Full, _)) =
                handle.try_send(MailboxEvent::Unsubscribe(leased.id))
        {
            self.stop_mailbox(&handle);
        }
        self.push_triggers.trigger_if_pending(&leased.mailbox);
    }

    /// Stops a mailbox actor that failed or is overloaded, and makes its connections resubscribe.
    pub(crate) fn stop_mailbox(&self, handle: &Arc<MailboxHandle>) {
        self.registry.remove(handle);
        handle.close();
        let leased = self.leases.lock().on_mailbox_stopped(&handle.mailbox);
        self.notifier.notify_unsubscribed(leased);
    }

    /// Stops the actors and ends the subscriptions of the mailboxes that a split has moved out of
    /// `shard`. `slots` are the slots that the shard keeps.
    pub(super) fn close_moved(&self, shard: ShardId, slots: &Range<u16>) {
        for handle in self.registry.of_shard(shard) {
            if slots.contains(&handle.mailbox.slot().0) {
                continue;
            }
            self.registry.remove(&handle);
            handle.close();
            let mut leases = self.leases.lock();
            let leased = leases.on_mailbox_stopped(&handle.mailbox);
            for subscription in &leased {
                leases.remove_subscription(subscription.id);
            }
            drop(leases);
            self.notifier.notify_unsubscribed(leased);
        }
    }

    /// Notifies a mailbox's actor that an applied Raft entry has changed the mailbox. Does nothing
    /// if the mailbox is not in use.
    pub(super) fn on_applied(&self, mailbox: &MailboxKey, event: MailboxEvent) {
        let Some(handle) = self.registry.get(mailbox) else { return };
        if let Err((TrySendError::Full, _)) = handle.try_send(event) {
            // The mailbox actor's inbox is full, so the actor would miss this event. Stop the actor
            // instead. The mailbox's connections then resubscribe, and a new actor reads the
            // mailbox from storage.
            tracing::warn!("mailbox actor inbox overflowed, restarting the actor");
            self.stop_mailbox(&handle);
        }
    }
}

impl MailboxHost for Mailboxes {
    fn deliver(&self, id: SubscriptionId, deliver: Deliver) {
        let shard = deliver.fence.shard;
        self.leases.lock().record_sent(id, deliver.generation, deliver.delivery_no);
        self.notifier.notify(NodeId(id.node), shard, RelayNotice::Deliver(deliver));
    }

    fn on_subscription_dropped(&self, id: SubscriptionId, generation: u32) {
        let leased = self.leases.lock().remove_subscription(id);
        if let Some(leased) = leased {
            let notice = RelayNotice::Evicted { session_id: id.number, generation };
            self.notifier.notify(NodeId(id.node), leased.shard, notice);
        }
    }

    fn on_stopped(&self, handle: &Arc<MailboxHandle>) {
        self.registry.remove(handle);
    }

    fn fingerprint(&self, recipient: &DeviceId, id: &MessageId) -> Option<u128> {
        let topology = self.shards.topology.borrow();
        let key = &topology.as_ref()?.settings.digest_key;
        Some(fingerprint::hash_message_id(recipient, id, key))
    }

    fn activate(&self, handle: &Arc<MailboxHandle>, passivated: Box<PassivatedMailbox>) {
        self.registry.reactivate(handle, passivated);
    }

    fn try_stay_idle(&self) -> Option<IdlePermit> {
        self.idle_budget.try_acquire()
    }

    fn on_actor_failed(&self, actor: ractor::ActorId) {
        if let Some(handle) = self.registry.get_by_actor(actor) {
            self.stop_mailbox(&handle);
        }
    }
}
