//! Leader-side callbacks for mailbox actor events, applied Raft entries and leadership changes.

use std::sync::Arc;

use heliograph_transport::NodeId;

use super::service::ShardService;
use crate::{
    Fence, Leadership, Role, ShardObserver,
    machine::{Effect, SubscriptionId},
    mailbox::{
        actor::MailboxHost,
        handle::{MailboxEvent, MailboxHandle, TrySendError},
        passivation::PassivatedMailbox,
        registry::MailboxWatcher,
    },
    model::{DeviceId, MessageId, ShardId},
    relay::{
        fingerprint,
        wire::{Deliver, DeliveryPayload, RelayNotice},
    },
};

impl MailboxHost for ShardService {
    fn deliver(&self, id: SubscriptionId, deliver: Deliver) {
        let content_bytes = match &deliver.payload {
            DeliveryPayload::Messages(messages) => {
                messages.iter().map(|message| message.content.len() + 128).sum()
            }
            DeliveryPayload::Skipped { .. } => 0,
        };
        let shard = deliver.fence.shard;
        self.leases.lock().record_sent(id, deliver.generation, deliver.delivery_no);
        self.notify(NodeId(id.node), shard, RelayNotice::Deliver(deliver), content_bytes);
    }

    fn on_subscription_dropped(&self, id: SubscriptionId, generation: u32) {
        let leased = self.leases.lock().remove_subscription(id);
        if let Some(leased) = leased {
            let notice = RelayNotice::Evicted { session_id: id.number, generation };
            self.notify(NodeId(id.node), leased.shard, notice, 0);
        }
    }

    fn on_stopped(&self, handle: &Arc<MailboxHandle>) {
        self.mailboxes.remove(handle);
    }

    fn fingerprint(&self, recipient: &DeviceId, id: &MessageId) -> Option<u128> {
        let topology = self.deps.topology.borrow();
        let key = &topology.as_ref()?.settings.secret_key;
        Some(fingerprint::hash_message_id(recipient, id, key))
    }

    fn activate(&self, handle: &Arc<MailboxHandle>, passivated: Box<PassivatedMailbox>) {
        self.mailboxes.reactivate(handle, passivated);
    }
}

impl MailboxWatcher for ShardService {
    fn on_actor_failed(&self, actor: ractor::ActorId) {
        if let Some(handle) = self.mailboxes.get_by_actor(actor) {
            self.stop_mailbox(&handle);
        }
    }
}

impl ShardObserver for ShardService {
    fn on_applied(&self, shard: ShardId, _term: u64, effects: Vec<Effect>) {
        for effect in effects {
            let (mailbox, event) = match effect {
                Effect::Enqueued { mailbox, message, push_enabled } => {
                    if push_enabled {
                        self.trigger_push_if_offline(mailbox, true);
                    }
                    (mailbox, MailboxEvent::Enqueued(message))
                }
                Effect::Removed { mailbox, items, reason } => {
                    (mailbox, MailboxEvent::Removed { items, reason })
                }
                // Notify key holders in the background. An explicit revocation waits for the
                // holders itself, but keys can also be revoked as a side effect.
                Effect::KeysRevoked { mailbox, key_ids } => {
                    self.revoked_keys.push(mailbox, &key_ids);
                    continue;
                }
                Effect::EntityMessagesPending => {
                    self.entities.dispatch_signal.wake(shard);
                    continue;
                }
                Effect::EntityChanged { entity } => {
                    self.entities.watch_registry.on_entity_changed(&entity);
                    continue;
                }
            };
            let Some(handle) = self.mailboxes.get(&mailbox) else { continue };
            if let Err((TrySendError::Full, _)) = handle.try_send(event) {
                // The actor would miss this event. Stop it, so that its connections resubscribe and
                // read the mailbox from storage.
                tracing::warn!("mailbox actor inbox overflowed, restarting the actor");
                self.stop_mailbox(&handle);
            }
        }
    }

    fn on_leadership_change(&self, shard: ShardId, leadership: &Leadership) {
        if leadership.role == Role::Leader {
            let fence = Fence { shard, term: leadership.term };
            self.mailboxes.close_shard(shard, Some(fence));
            self.entities.watch_registry.remove_shard(shard, Some(fence));
            self.enter_term(fence);
            self.entities.dispatch_signal.wake(shard);
            self.push_triggers.schedule_scan(shard);
            return;
        }
        self.mailboxes.close_shard(shard, None);
        self.entities.watch_registry.remove_shard(shard, None);
        let mut leader_terms = self.leader_terms.lock();
        if leader_terms.remove(&shard).is_some() {
            let revoked = self.revoke_grants(shard);
            drop(leader_terms);
            self.notify_unsubscribed(revoked);
        }
    }
}
