//! Sends the signaling frames of calls to the leader of the recipient's shard, in order.
//!
//! Unlike audio, a signal goes through the leader. The leader knows when the recipient connects,
//! so it can hold an offer for a sleeping device and keep later signals from overtaking the offer.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use heliograph_cluster_api::{EphemeralFrame, EphemeralOutcome, RelayError, SignalKind};
use heliograph_tasks::Supervisor;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    fingerprint,
    router::{RequestClass, ShardRouter},
    wire::{CallSignal, RelayRequest, RelayResponse, SignalResult},
};
use crate::model::MailboxKey;

/// Timeout for reporting that a device has received an offer. It covers a leader election.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);

/// A recipient's mailbox, and a keyed hash of the sender's device id.
type Pair = (MailboxKey, u64);

/// Sends signals, one at a time for each pair of sender and recipient.
pub(crate) struct CallSignals {
    router: Arc<ShardRouter>,
    tasks: Supervisor,
    /// A fair lock for each pair that has a signal in flight.
    locks: Mutex<BTreeMap<Pair, Arc<tokio::sync::Mutex<()>>>>,
}

/// A signal's use of its pair's lock. The last signal of a pair removes the lock from the table.
struct LockUse<'a> {
    signals: &'a CallSignals,
    pair: Pair,
    lock: Option<Arc<tokio::sync::Mutex<()>>>,
}

impl Drop for LockUse<'_> {
    fn drop(&mut self) {
        let mut locks = self.signals.locks.lock();
        self.lock = None;
        if locks.get(&self.pair).is_some_and(|lock| Arc::strong_count(lock) == 1) {
            locks.remove(&self.pair);
        }
    }
}

impl CallSignals {
    pub(crate) fn new(router: &Arc<ShardRouter>, tasks: &Supervisor) -> Self {
        Self { router: Arc::clone(router), tasks: tasks.clone(), locks: Mutex::default() }
    }

    /// Implements [`heliograph_cluster_api::Messaging::send_call_signal`].
    pub(crate) async fn send(
        &self,
        frame: EphemeralFrame,
        kind: SignalKind,
        deadline: Instant,
    ) -> Result<EphemeralOutcome, RelayError> {
        let topology = self.router.topology()?;
        let hash = |device| fingerprint::hash_sender(device, &topology.settings.digest_key);
        let (mailbox, sender) =
            (topology.key_hasher().mailbox(&frame.recipient), hash(&frame.sender));
        if frame.sender != frame.recipient {
            // This signal may be the reply to an offer, which the sender's own shard holds.
            let own_mailbox = topology.key_hasher().mailbox(&frame.sender);
            let (router, caller) = (Arc::clone(&self.router), hash(&frame.recipient));
            self.tasks.spawn("confirm-call", async move {
                confirm_call(&router, own_mailbox, Some(caller)).await;
            });
        }
        let (id, payload) = (self.router.random(), frame.payload.clone());
        let request =
            RelayRequest::Signal(Box::new(CallSignal { id, mailbox, sender, kind, payload }));

        let pair = (mailbox, sender);
        let lock = Arc::clone(self.locks.lock().entry(pair).or_default());
        let mut lock_use = LockUse { signals: self, pair, lock: None };
        // Without `unconstrained`, a busy task could yield before it has joined the lock's queue.
        let turn = tokio::task::coop::unconstrained(lock_use.lock.insert(lock).lock());
        let _turn =
            tokio::time::timeout_at(deadline, turn).await.map_err(|_| RelayError::Unavailable)?;
        let routed = self.router.call(&mailbox, RequestClass::Normal, &request, deadline).await?;
        let RelayResponse::Signaled(result) = routed.response else {
            return Err(RelayError::Unavailable);
        };
        Ok(match result {
            SignalResult::Forwarded => EphemeralOutcome::Forwarded,
            SignalResult::Held => EphemeralOutcome::Held,
            SignalResult::Unavailable => EphemeralOutcome::Unavailable,
            SignalResult::Undisclosed => EphemeralOutcome::Undisclosed,
        })
    }
}

/// Sends a [`RelayRequest::ConfirmCall`] to the leader of the called device's shard.
pub(crate) async fn confirm_call(router: &ShardRouter, mailbox: MailboxKey, caller: Option<u64>) {
    let request = RelayRequest::ConfirmCall { mailbox, caller };
    let deadline = Instant::now() + CONFIRM_TIMEOUT;
    // If the request fails, the device only gets a needless push notification.
    let _ = router.call(&mailbox, RequestClass::Normal, &request, deadline).await;
}
