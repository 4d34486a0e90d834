//! When a device's API keys are revoked or changed, notifies the nodes that may have cached those
//! keys, which are all nodes that hold a lease from this leader.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::future::join_all;
use heliograph_transport::NodeId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{sync::Notify, time::Instant};

use super::{
    granted_leases::{GrantedLeases, LEASE_TTL},
    led_shards::{LeaderError, LeaderResult, LedShards},
    notifier::{KeyEvent, Notifier, lane},
};
use crate::{
    model::MailboxKey,
    rpc::{self, Call, Request},
};

/// Delay between attempts to notify a node of a key revocation.
const NOTIFY_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Sent by a leader to make a node stop using a device's cached API keys.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct InvalidateKeys {
    pub(crate) mailbox: MailboxKey,
    pub(crate) event: KeyEvent,
}

impl Request for InvalidateKeys {
    const NAME: &str = "InvalidateKeys";
    type Handler = Notifier;
    type Response = ();

    async fn handle(self, notifier: &Notifier, _: Call) -> Option<()> {
        if let Some(sink) = notifier.local_sink() {
            sink.on_key_event(&self.mailbox, self.event);
        }
        Some(())
    }
}

/// Queue of revoked API keys. The nodes that may have cached these keys have not been notified yet.
#[derive(Default)]
pub(super) struct RevokedKeyQueue {
    pending: Mutex<BTreeSet<(MailboxKey, u64)>>,
    notify: Notify,
}

impl RevokedKeyQueue {
    pub(super) fn push(&self, mailbox: MailboxKey, key_ids: &[u64]) {
        self.pending.lock().extend(key_ids.iter().map(|key_id| (mailbox, *key_id)));
        self.notify.notify_one();
    }

    pub(super) async fn next_batch(&self) -> BTreeSet<(MailboxKey, u64)> {
        self.notify.notified().await;
        std::mem::take(&mut *self.pending.lock())
    }
}

component! {
    /// Sends a [`KeyEvent`] to the nodes that may have cached an API key, when the key is revoked
    /// or changes.
    pub(crate) struct KeyHolders {
        shards: Arc<LedShards>,
        leases: Arc<Mutex<GrantedLeases>>,
        notifier: Arc<Notifier>,
    } state {
        /// Revoked API keys for which a background task must still notify the nodes that may have
        /// cached them.
        pub(super) revoked_keys: RevokedKeyQueue,
    }
}

impl KeyHolders {
    /// Notifies every node that may have cached a device's API keys.
    ///
    /// # Errors
    /// Returns [`LeaderError::Unknown`] if a node has not confirmed by the deadline and still holds
    /// its lease.
    pub(crate) async fn notify_key_holders(
        &self,
        mailbox: MailboxKey,
        event: KeyEvent,
        deadline: Instant,
    ) -> LeaderResult<()> {
        let holders = self.leases.lock().holders();
        let notify = |holder| self.notify_key_holder(holder, mailbox, event, deadline);
        join_all(holders.into_iter().map(notify)).await.into_iter().collect()
    }

    /// For each revoked API key in the queue, notifies the nodes that may have cached the key. Runs
    /// until the future is dropped.
    pub(super) async fn run_revocation_notifier(self: Arc<Self>) {
        loop {
            let revoked = self.revoked_keys.next_batch().await;
            let deadline = Instant::now() + 2 * LEASE_TTL;
            let notify = async |(mailbox, key_id)| {
                let event = KeyEvent::Revoked(Some(key_id));
                if self.notify_key_holders(mailbox, event, deadline).await.is_err() {
                    self.revoked_keys.push(mailbox, &[key_id]);
                }
            };
            join_all(revoked.into_iter().map(notify)).await;
        }
    }

    /// Notifies one node that a device's API keys were revoked or changed. Retries until the node
    /// confirms, the node's lease expires, or the deadline passes.
    async fn notify_key_holder(
        &self,
        (node, lease): (NodeId, u64),
        mailbox: MailboxKey,
        event: KeyEvent,
        deadline: Instant,
    ) -> LeaderResult<()> {
        let shard = self.shards.shard_of(mailbox.slot()).map_err(|_| LeaderError::Unknown)?;
        let (notifier, to) = (&*self.notifier, (node, lane(shard)));
        loop {
            let now = Instant::now();
            // This node's own sessions are always notified, which takes no time.
            if node != notifier.local {
                if self.leases.lock().expiry(node, lease, now).is_none() {
                    return Ok(());
                }
                if now >= deadline {
                    return Err(LeaderError::Unknown);
                }
            }
            let attempt_deadline = deadline.min(now + LEASE_TTL);
            let request = InvalidateKeys { mailbox, event };
            if rpc::call(&*notifier.network, notifier, to, request, attempt_deadline).await.is_ok()
            {
                return Ok(());
            }
            tokio::time::sleep_until(deadline.min(Instant::now() + NOTIFY_RETRY_DELAY)).await;
        }
    }
}
