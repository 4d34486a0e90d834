//! Passes each request for a shard that this node leads to its handler. Requests come from all
//! nodes, including this one.
//!
//! The service acts only under a valid leader lease ([`crate::ShardHandle::fence`]). When this node
//! stops leading a shard, the service discards the shard's mailbox subscriptions and API key
//! leases. Other nodes learn of that from a new Raft term, a lease renewal or a notice. They then
//! resubscribe at the next leader.

use std::{ops::Range, sync::Arc, time::Duration};

use heliograph_cluster_api::Env;
use heliograph_tasks::Supervisor;
use heliograph_transport::NodeId;
use tokio::time::Instant;

use super::{
    auth::AuthHandler,
    calls::CallHandler,
    contacts::ContactHandler,
    device_admin::DeviceAdminHandler,
    dispatch_signal::DispatchSignal,
    entities::EntityLeader,
    key_invalidation::{KeyEvent, KeyHolders},
    lease_grantor::LeaseGrantor,
    led_shards::LedShards,
    mailboxes::Mailboxes,
    notifier::Notifier,
    push_triggers::PushTriggers,
    quota_sync::run_quota_sync,
    recipient_check::Recipients,
    rest_reads::PullHandler,
    sender_queries::SenderQueryHandler,
    sender_quotas::SenderQuotas,
    subscriptions::SubscriptionHandler,
};
use crate::{
    Fence, Leadership, RaftRole, ShardObserver,
    health::NodeHealth,
    machine::{Command, CommandOutcome, Effect},
    mailbox::event::MailboxEvent,
    model::ShardId,
    relay::wire::{LeaderError, RelayRequest, RelayResponse, Route},
};

/// Interval at which a leader removes the leases that other nodes did not renew. This is 25% of a
/// lease's duration.
const LEASE_SWEEP_INTERVAL: Duration = Duration::from_millis(250);

/// Assembles the leader side of the relay, and passes each request and Raft event to the part that
/// handles it.
pub(crate) struct ShardService {
    shards: Arc<LedShards>,
    mailboxes: Arc<Mailboxes>,
    grantor: Arc<LeaseGrantor>,
    key_holders: Arc<KeyHolders>,
    pub(crate) push_triggers: Arc<PushTriggers>,
    pub(crate) calls: Arc<CallHandler>,
    pub(crate) sender_quotas: Arc<SenderQuotas>,
    pub(crate) dispatch_signal: Arc<DispatchSignal>,
    recipients: Recipients,
    auth: AuthHandler,
    contacts: ContactHandler,
    device_admin: DeviceAdminHandler,
    entities: EntityLeader,
    pull: PullHandler,
    sender_queries: SenderQueryHandler,
    subscriptions: SubscriptionHandler,
}

impl ShardService {
    pub(crate) fn new(shards: &Arc<LedShards>, notifier: &Arc<Notifier>, env: Env) -> Arc<Self> {
        let leases = Arc::default();
        let push_triggers = Arc::new(PushTriggers::new(shards, &leases));
        let mailboxes = Mailboxes::start(shards, &leases, notifier, &push_triggers);
        let grantor = Arc::new(LeaseGrantor::new(shards, &leases, notifier, &mailboxes, env));
        let key_holders = Arc::new(KeyHolders::new(shards, &leases, notifier));
        let sender_quotas = Arc::new(SenderQuotas::new(shards, notifier));
        let calls = Arc::new(CallHandler::new(shards, &leases, notifier, &push_triggers));
        Arc::new(Self {
            recipients: Recipients::new(shards),
            auth: AuthHandler::new(shards, &leases, &grantor, &key_holders),
            contacts: ContactHandler::new(shards, &grantor, &mailboxes, &key_holders),
            device_admin: DeviceAdminHandler::new(shards, &leases),
            entities: EntityLeader::new(shards),
            pull: PullHandler::new(shards, &mailboxes, &push_triggers),
            sender_queries: SenderQueryHandler::new(shards, &leases, &mailboxes),
            subscriptions: SubscriptionHandler::new(
                shards,
                &leases,
                &grantor,
                &mailboxes,
                &push_triggers,
                &calls,
            ),
            shards: Arc::clone(shards),
            mailboxes,
            grantor,
            key_holders,
            push_triggers,
            calls,
            sender_quotas,
            dispatch_signal: Arc::default(),
        })
    }

    /// Starts the leader's background tasks.
    pub(crate) fn spawn_tasks(self: &Arc<Self>, tasks: &Supervisor, health: &Arc<NodeHealth>) {
        tasks.spawn_permanent("mailbox-supervisor", self.mailboxes.registry.supervisor_stopped());
        tasks.spawn_permanent("lease-sweeper", Arc::clone(self).run_lease_sweeper());
        let key_holders = Arc::clone(&self.key_holders);
        tasks.spawn_permanent("revocation-notifier", key_holders.run_revocation_notifier());
        tasks.spawn_restarting("quota-sync", Arc::clone(&self.shards), run_quota_sync);
        let state = (Arc::clone(&self.sender_quotas), Arc::clone(health));
        tasks.spawn_restarting("usage-exchange", state, |(quotas, health)| {
            quotas.run_usage_exchange(health)
        });
    }

    /// Periodically removes the subscription leases and entity watches that other nodes did not
    /// renew, and runs the timers of held calls. Runs until the future is dropped.
    async fn run_lease_sweeper(self: Arc<Self>) {
        loop {
            tokio::time::sleep(LEASE_SWEEP_INTERVAL).await;
            self.grantor.remove_expired();
            self.calls.on_tick();
            self.entities.watch_registry.remove_expired(Instant::now());
        }
    }

    /// Stops all mailbox actors.
    pub(crate) fn stop(&self) {
        self.mailboxes.registry.stop();
    }

    /// Handles a request like [`Self::handle`], but rejects it if its route is out of date.
    pub(crate) async fn handle_routed(
        &self,
        from: NodeId,
        route: Option<Route>,
        request: RelayRequest,
        deadline: Instant,
    ) -> RelayResponse {
        if let RelayRequest::Renew { lease, shards, received } = &request {
            // A renewal covers several shards. A sender without a route knows no split.
            let shard_count = route.map_or(0, |route| route.shard_count);
            return self.grantor.renew(from, *lease, shard_count, shards, received);
        }
        let is_stale = || route.is_some_and(|route| !self.shards.is_current(route));
        if is_stale() {
            return RelayResponse::Failed(LeaderError::WrongShard);
        }
        match self.handle(from, request, deadline).await {
            response @ (RelayResponse::Done(_) | RelayResponse::Failed(LeaderError::Unknown)) => {
                response
            }
            // The shard was split meanwhile, so a lease or a redirect in the response may belong to
            // another shard than the sender assumes.
            _ if is_stale() => RelayResponse::Failed(LeaderError::Unknown),
            response => response,
        }
    }

    /// Handles a request from node `from`, which may be this node.
    #[expect(clippy::too_many_lines, reason = "one match arm for each request type")]
    pub(crate) async fn handle(
        &self,
        from: NodeId,
        mut request: RelayRequest,
        deadline: Instant,
    ) -> RelayResponse {
        let _admitted = match self.sender_quotas.admit_rows(&mut request) {
            Ok(Some(admitted)) => admitted,
            Ok(None) => {
                self.entities.release_write_lock(&request);
                return RelayResponse::Done(CommandOutcome::NetworkQuotaExceeded);
            }
            Err(error) => return RelayResponse::Failed(error),
        };
        // Box the futures of the less common handlers. Otherwise they would enlarge this function's
        // future for every request, including the most common one, `Enqueue`.
        let result = match request {
            RelayRequest::Enqueue(mut enqueue) => {
                match self.sender_quotas.admit_message(&mut enqueue) {
                    Err(rejection) => Ok(RelayResponse::Done(rejection)),
                    Ok(_admitted) => {
                        self.shards
                            .propose(
                                enqueue.mailbox.slot(),
                                self.recipients.enqueue_command(enqueue),
                                deadline,
                            )
                            .await
                    }
                }
            }
            RelayRequest::Register(register) => {
                self.shards
                    .propose(register.mailbox.slot(), Command::Register(register), deadline)
                    .await
            }
            RelayRequest::Acknowledge { mailbox, items } => {
                Box::pin(self.pull.acknowledge(mailbox, items, deadline)).await
            }
            RelayRequest::Retain { mailbox, items } => {
                Box::pin(self.shards.propose(
                    mailbox.slot(),
                    self.subscriptions.retain_command(mailbox, items),
                    deadline,
                ))
                .await
            }
            RelayRequest::Receive { mailbox, limit, wait_ms, after } => {
                Box::pin(self.pull.receive(mailbox, limit, wait_ms, after, deadline)).await
            }
            RelayRequest::Authenticate { boot_id, slot, key_id } => {
                Box::pin(self.auth.authenticate(from, boot_id, (slot, key_id), deadline)).await
            }
            RelayRequest::Revoke { mailbox, key_id } => {
                let command = Command::RevokeKey { mailbox, key_id };
                Box::pin(self.auth.revoke(mailbox, key_id, command, deadline)).await
            }
            RelayRequest::Ban(ban) => Box::pin(self.auth.ban(ban, deadline)).await,
            RelayRequest::Delegate(new) => {
                self.shards.propose(new.mailbox.slot(), Command::Delegate(new), deadline).await
            }
            RelayRequest::Rotate(rotate) => {
                self.shards
                    .propose(rotate.mailbox.slot(), Command::RotateKey(rotate), deadline)
                    .await
            }
            RelayRequest::PurgeSender { shard, sender, from } => {
                Box::pin(self.device_admin.purge_sender(shard, (&sender, from), deadline)).await
            }
            RelayRequest::Devices { from, is_single } => self.device_admin.devices(from, is_single),
            RelayRequest::Subscribe { boot_id, shard, entries } => {
                self.subscriptions.subscribe(from, boot_id, shard, entries)
            }
            RelayRequest::Update { shard, entries, closed } => {
                Box::pin(self.subscriptions.update(from, shard, entries, closed, deadline)).await
            }
            RelayRequest::Renew { lease, shards, received } => {
                Ok(self.grantor.renew(from, lease, 0, &shards, &received))
            }
            RelayRequest::DropKeys { mailbox, key_id } => {
                Ok(self.key_holders.notify_local_sessions(&mailbox, KeyEvent::Revoked(key_id)))
            }
            RelayRequest::ReadEntity { entity, ranges, lock_for } => {
                Box::pin(self.entities.read_entity(&entity, &ranges, lock_for, deadline)).await
            }
            RelayRequest::Entities { shard, command } => {
                Box::pin(self.entities.change_entities(shard, command, deadline)).await
            }
            RelayRequest::Watch { shard, request } => {
                Box::pin(self.entities.watch_entities(from, shard, &request)).await
            }
            RelayRequest::Release(release) => {
                self.shards
                    .propose(release.mailbox.slot(), Command::ReleaseDevice(release), deadline)
                    .await
            }
            RelayRequest::Contacts(contacts) => {
                Box::pin(self.contacts.change_contacts(contacts, deadline)).await
            }
            RelayRequest::RefreshKeys { mailbox } => {
                Ok(self.key_holders.notify_local_sessions(&mailbox, KeyEvent::Changed))
            }
            RelayRequest::LocateFor { mailbox, sender } => {
                self.sender_queries.locate_for(&mailbox, sender)
            }
            RelayRequest::MessageStatus(request) => {
                Box::pin(self.sender_queries.message_status(*request, deadline)).await
            }
            RelayRequest::Recovery(command) => {
                Box::pin(self.auth.handle_recovery(command, deadline)).await
            }
            RelayRequest::Link(command) => {
                Box::pin(self.contacts.propose_link_command(command, deadline)).await
            }
            RelayRequest::Links { mailbox } => self.contacts.read_links(&mailbox),
            RelayRequest::Contact { mailbox, contact } => self.contacts.contact(&mailbox, contact),
            RelayRequest::SenderUsage { shard, accounts } => {
                self.device_admin.usage(shard, &accounts)
            }
            RelayRequest::HeavyNetworks { shard } => self.device_admin.heavy_networks(shard),
            RelayRequest::CheckQuota(check) => self.sender_queries.check_quota(&check),
            RelayRequest::Signal(signal) => self.calls.signal(*signal),
            RelayRequest::ConfirmCall { mailbox, caller } => self.calls.confirm(&mailbox, caller),
        };
        result.unwrap_or_else(RelayResponse::Failed)
    }

    /// Removes the subscription of a session that no longer exists on node `from`.
    pub(crate) fn on_orphaned(&self, from: NodeId, session_id: u64) {
        self.mailboxes.on_orphaned(from, session_id);
    }
}

impl ShardObserver for ShardService {
    fn on_applied(&self, shard: ShardId, _term: u64, effects: Vec<Effect>) {
        for effect in effects {
            let (mailbox, event) = match effect {
                Effect::Enqueued { mailbox, message, push_enabled } => {
                    if push_enabled {
                        let is_in_use = self.mailboxes.registry.get(&mailbox).is_some();
                        self.push_triggers.on_enqueued(mailbox, message.position(), is_in_use);
                    }
                    (mailbox, MailboxEvent::Enqueued(message))
                }
                Effect::Removed { mailbox, items, reason } => {
                    (mailbox, MailboxEvent::Removed { items, reason })
                }
                // Notify the nodes that cache the revoked API keys, in the background. An explicit
                // revocation request notifies those nodes itself, but other commands can also
                // revoke keys as a side effect.
                Effect::KeysRevoked { mailbox, key_ids } => {
                    self.key_holders.revoked_keys.push(mailbox, &key_ids);
                    continue;
                }
                Effect::EntityMessagesPending => {
                    self.dispatch_signal.wake(shard);
                    continue;
                }
                Effect::EntityChanged { entity } => {
                    self.entities.watch_registry.on_entity_changed(&entity);
                    continue;
                }
            };
            self.mailboxes.on_applied(&mailbox, event);
        }
    }

    fn on_split(&self, shard: ShardId, slots: Range<u16>) {
        self.mailboxes.close_moved(shard, &slots);
        self.entities.watch_registry.remove_shard(shard, None);
    }

    fn on_leadership_change(&self, shard: ShardId, leadership: &Leadership) {
        if leadership.role == RaftRole::Leader {
            let fence = Fence { shard, term: leadership.term };
            self.mailboxes.registry.close_shard(shard, Some(fence));
            self.entities.watch_registry.remove_shard(shard, Some(fence));
            self.grantor.enter_term(fence);
            self.dispatch_signal.wake(shard);
            self.push_triggers.on_elected(shard);
            return;
        }
        self.mailboxes.registry.close_shard(shard, None);
        self.entities.watch_registry.remove_shard(shard, None);
        self.grantor.leave_term(shard);
        self.calls.remove_shard(shard);
    }
}

#[cfg(test)]
mod tests;
