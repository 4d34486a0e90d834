//! Leader side of call signaling: forwards signals to the recipient's connections, and wakes a
//! sleeping recipient for an offer from an approved contact.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use heliograph_cluster_api::{EphemeralOutcome, SignalKind, storage::NetworkId};
use heliograph_transport::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    granted_leases::GrantedLeases,
    held_calls::{CallKey, HeldCalls},
    led_shards::{LeaderResult, LedShards, storage_error},
    notifier::{Notifier, RelayNotice},
    push_triggers::PushTriggers,
};
use crate::{
    ShardHandle,
    machine::{SubscriptionId, queries},
    model::{MailboxKey, ShardId},
    telemetry::metrics,
};

/// Number of signals that are remembered to recognize retries. A retry follows within a few
/// seconds, and a call has a few dozen signals.
const MAX_RECENT_SIGNALS: usize = 1024;

#[derive(Default)]
struct State {
    held: HeldCalls,
    /// The ids and results of the latest signals.
    recent: VecDeque<(u64, EphemeralOutcome)>,
}

component! {
    /// Handles the signals for the devices whose shards this node leads.
    pub(crate) struct CallForwarder {
        shards: Arc<LedShards>,
        leases: Arc<Mutex<GrantedLeases>>,
        notifier: Arc<Notifier>,
        push_triggers: Arc<PushTriggers>,
    } state {
        /// Signals are sent while this lock is held, so that each connection gets them in order.
        state: Mutex<State>,
    }
}

impl CallForwarder {
    /// Forwards or holds a sender's signal. A signal with a known `id` gets its earlier result.
    pub(crate) fn forward(
        &self,
        id: u64,
        key @ (mailbox, sender): CallKey,
        network: NetworkId,
        kind: SignalKind,
        payload: Bytes,
    ) -> LeaderResult<EphemeralOutcome> {
        let (shard, fence) = self.shards.require_slot_leader(mailbox.slot())?;
        let rows = shard.read(|rows| {
            let access = queries::sender_access(rows, &mailbox, sender)?;
            Ok((access, queries::is_push_enabled(rows, &mailbox)?))
        });
        let (access, is_push_enabled) = rows.map_err(storage_error)?;
        let can_wake = is_push_enabled
            && self.shards.topology().is_some_and(|topology| topology.settings.current().push);

        let (now, mut state) = (Instant::now(), self.state.lock());
        if let Some((_, result)) = state.recent.iter().find(|(known, _)| *known == id) {
            return Ok(*result);
        }
        let connections = match access.is_accepted {
            true => self.leases.lock().subscriptions(&mailbox),
            false => Vec::new(),
        };
        let is_held = match kind {
            SignalKind::Offer if access.is_approved => {
                state.held.offer(key, network, &payload, !connections.is_empty(), now)
            }
            SignalKind::Other if access.is_approved => state.held.append(&key, &payload, now),
            _ => {
                state.held.remove(&key);
                false
            }
        };
        for &connection in &connections {
            let unsent = state.held.take_unsent(&key, connection, now);
            for signal in unsent.iter().chain((!is_held).then_some(&payload)) {
                self.send(connection, fence.shard, signal);
            }
        }
        if let Some(expires_at) = state.held.take_due_push(&key, now).filter(|_| can_wake) {
            self.push_triggers.queue.trigger_call(mailbox, expires_at);
        }
        let result = if !connections.is_empty() {
            EphemeralOutcome::Forwarded
        } else if is_held && can_wake {
            EphemeralOutcome::Held
        } else if access.is_approved {
            EphemeralOutcome::Unavailable
        } else {
            EphemeralOutcome::Undisclosed
        };
        if state.recent.len() == MAX_RECENT_SIGNALS {
            state.recent.pop_front();
        }
        state.recent.push_back((id, result));
        Ok(result)
    }

    /// Records that a device has received its offers. With `caller`, discards that caller's offer.
    pub(crate) fn confirm(&self, mailbox: &MailboxKey, caller: Option<u64>) {
        match caller {
            Some(caller) => self.state.lock().held.remove(&(*mailbox, caller)),
            None => self.state.lock().held.confirm(mailbox),
        }
    }

    /// Sends the held signals to a connection that has just subscribed.
    pub(crate) fn on_subscribed(
        &self,
        handle: &ShardHandle,
        shard: ShardId,
        mailbox: &MailboxKey,
        connection: SubscriptionId,
    ) {
        let callers = self.state.lock().held.callers(mailbox);
        for caller in callers {
            // The device may have blocked the caller since the offer arrived.
            let access = handle.read(|rows| queries::sender_access(rows, mailbox, caller));
            if access.is_ok_and(|access| access.is_approved) {
                let (key, mut state) = ((*mailbox, caller), self.state.lock());
                for signal in state.held.take_unsent(&key, connection, Instant::now()) {
                    self.send(connection, shard, signal);
                }
            }
        }
    }

    /// Discards expired offers, and wakes the connected devices that have not confirmed an offer.
    pub(super) fn on_tick(&self) {
        let due = self.state.lock().held.tick(Instant::now());
        for (mailbox, expires_at) in due {
            if let Ok((shard, _)) = self.shards.require_slot_leader(mailbox.slot())
                && shard.read(|rows| queries::is_push_enabled(rows, &mailbox)).unwrap_or(false)
            {
                self.push_triggers.queue.trigger_call(mailbox, expires_at);
            }
        }
    }

    /// Discards the offers of a shard that this node no longer leads, because this node would miss
    /// their hang-ups.
    pub(super) fn remove_shard(&self, shard: ShardId) {
        let is_in_shard = |mailbox: &MailboxKey| self.shards.shard_of(mailbox.slot()) == Ok(shard);
        self.state.lock().held.remove_devices(is_in_shard);
    }

    /// Returns `true` if an offer that the device has not confirmed is held for the device.
    pub(crate) fn has_unconfirmed_offer(&self, mailbox: &MailboxKey) -> bool {
        self.state.lock().held.has_unconfirmed(mailbox, Instant::now())
    }

    fn send(&self, connection: SubscriptionId, shard: ShardId, signal: &Bytes) {
        ::metrics::counter!(metrics::EPHEMERAL_FORWARDED_TOTAL).increment(1);
        let notice = RelayNotice::Signal { session_id: connection.number, payload: signal.clone() };
        self.notifier.notify(NodeId(connection.node), shard, notice);
    }
}
