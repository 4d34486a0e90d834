//! Grants the leases that keep other nodes' mailbox subscriptions and cached API keys valid. Ends
//! those leases when they expire or when this leader's Raft term ends.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use heliograph_cluster_api::Env;
use heliograph_transport::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    granted_leases::GrantedLeases, led_shards::LeaderError, mailboxes::Mailboxes,
    notifier::Notifier,
};
use crate::{Fence, model::ShardId};

/// Time after an election for which the new leader delays confirming that an API key is revoked.
/// During this time, a node may still use the key under a lease from the previous leader.
///
/// The previous leader can grant such a lease up to 1 s after it last reached a quorum, and the
/// lease then lasts another 1 s.
const PREVIOUS_LEASE_GRACE_PERIOD: Duration = Duration::from_millis(2500);

/// The term and start time of this node's leadership of a shard.
#[derive(Clone, Copy)]
struct LeaderTerm {
    term: u64,
    since: Instant,
}

component! {
    /// Updates the [`GrantedLeases`]: creates and renews the leases of other nodes, and ends them
    /// when they expire or when this node's Raft term as leader ends.
    pub(crate) struct LeaseGrantor {
        leases: Arc<Mutex<GrantedLeases>>,
        notifier: Arc<Notifier>,
        mailboxes: Arc<Mailboxes>,
        env: Env,
    } state {
        leader_terms: Mutex<BTreeMap<ShardId, LeaderTerm>>,
    }
}

impl LeaseGrantor {
    /// Returns the time at which this node became the shard's leader in the Raft term of `fence`.
    ///
    /// The first call in each term also cleans up after earlier terms: it removes the shard's
    /// mailbox subscriptions from all leases.
    pub(crate) fn enter_term(&self, fence: Fence) -> Instant {
        let mut leader_terms = self.leader_terms.lock();
        if let Some(current) = leader_terms.get(&fence.shard)
            && current.term == fence.term
        {
            return current.since;
        }
        let since = Instant::now();
        leader_terms.insert(fence.shard, LeaderTerm { term: fence.term, since });
        let revoked = self.leases.lock().remove_shard(fence.shard);
        drop(leader_terms);
        self.notifier.notify_unsubscribed(revoked);
        since
    }

    /// Called when this node stops leading a shard. Removes the shard's mailbox subscriptions from
    /// all leases.
    pub(super) fn leave_term(&self, shard: ShardId) {
        let mut leader_terms = self.leader_terms.lock();
        if leader_terms.remove(&shard).is_some() {
            let revoked = self.leases.lock().remove_shard(shard);
            drop(leader_terms);
            self.notifier.notify_unsubscribed(revoked);
        }
    }

    /// Creates or renews a node's lease, and ends any subscriptions left from its previous lease.
    pub(crate) fn grant_lease(&self, node: NodeId, boot_id: u64) -> u64 {
        let new_id = || self.env.random_u64();
        let (lease, revoked) = self.leases.lock().grant(node, boot_id, new_id, Instant::now());
        for leased in revoked {
            self.mailboxes.unsubscribe(&leased);
        }
        lease
    }

    /// Removes the leases that nodes did not renew in time, and ends the mailbox subscriptions of
    /// those nodes.
    pub(super) fn remove_expired(&self) {
        let expired = self.leases.lock().remove_expired(Instant::now());
        for leased in expired {
            self.mailboxes.unsubscribe(&leased);
        }
    }
}

/// Waits until all leases granted by the previous leader have expired. `leader_since` is when this
/// node became leader.
pub(crate) async fn wait_for_previous_leases(
    leader_since: Instant,
    deadline: Instant,
) -> Result<(), LeaderError> {
    let expiry = leader_since + PREVIOUS_LEASE_GRACE_PERIOD;
    tokio::time::sleep_until(expiry.min(deadline)).await;
    if expiry > deadline { Err(LeaderError::Unknown) } else { Ok(()) }
}
