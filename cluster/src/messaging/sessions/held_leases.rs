//! The leases that shard leaders have granted to this node. A lease keeps this node's mailbox
//! subscriptions and cached API keys valid.
//!
//! This node measures a lease's duration from the time it sent the request, so the lease expires
//! here before it expires on the leader. This module does no I/O. The caller passes in the current
//! time.

use std::collections::BTreeMap;

use heliograph_transport::NodeId;
use tokio::time::Instant;

use crate::{
    messaging::leader::granted_leases::{Grant, LEASE_TTL},
    model::ShardId,
};

/// A lease on mailbox subscriptions and cached API keys that this node must renew with the leader
/// that granted it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Renewal {
    pub(crate) node: NodeId,
    pub(crate) lease: u64,
    /// The shards for which the leader granted the lease, each with the leader's Raft term at that
    /// time.
    pub(crate) shards: Vec<(ShardId, u64)>,
}

#[derive(Debug)]
struct HeldLease {
    lease: u64,
    valid_until: Instant,
    /// The shards for which the leader granted the lease, each with the leader's Raft term at that
    /// time.
    shards: BTreeMap<ShardId, u64>,
    /// The time until which each shard's cached API keys are valid.
    keys_valid_until: BTreeMap<ShardId, Instant>,
}

impl HeldLease {
    fn extend_keys(&mut self, shard: ShardId, until: Instant) {
        let current = self.keys_valid_until.entry(shard).or_insert(until);
        *current = until.max(*current);
    }
}

/// The leases that keep this node's mailbox subscriptions and cached API keys valid. There is one
/// lease from each node that leads a shard in use.
#[derive(Debug, Default)]
pub(crate) struct HeldLeases {
    nodes: BTreeMap<NodeId, HeldLease>,
}

impl HeldLeases {
    /// Records that the leader of `shard` has granted this node a lease. Returns the shards whose
    /// earlier leases are now invalid, or `None` if `grant` is itself outdated.
    ///
    /// A new lease id from the same leader means that the leader has discarded its previous lease
    /// to this node.
    pub(crate) fn on_granted(
        &mut self,
        shard: ShardId,
        grant: Grant,
        sent_at: Instant,
    ) -> Option<Vec<ShardId>> {
        let same_lease = self.nodes.get(&grant.node).filter(|held| held.lease == grant.lease);
        if same_lease.and_then(|held| held.shards.get(&shard)) > Some(&grant.term) {
            return None;
        }
        let mut invalidated = Vec::new();
        for (node, held) in &mut self.nodes {
            let is_older = held.shards.get(&shard).is_some_and(|term| *term < grant.term);
            if *node != grant.node && is_older {
                held.shards.remove(&shard);
                invalidated.push(shard);
            }
        }
        let valid_until = sent_at + LEASE_TTL;
        let new_lease = || HeldLease {
            lease: grant.lease,
            valid_until,
            shards: BTreeMap::new(),
            keys_valid_until: BTreeMap::new(),
        };
        let held = self.nodes.entry(grant.node).or_insert_with(new_lease);
        if held.lease != grant.lease {
            if valid_until < held.valid_until {
                // The leader's response was delayed. Ignore the lease in it, because this node
                // already holds a newer lease from the same leader.
                return None;
            }
            invalidated.extend(std::mem::replace(held, new_lease()).shards.into_keys());
        }
        held.valid_until = held.valid_until.max(valid_until);
        held.extend_keys(shard, valid_until);
        let previous_term = held.shards.insert(shard, grant.term);
        if previous_term.is_some_and(|term| term != grant.term) {
            invalidated.push(shard);
        }
        invalidated.sort_unstable();
        invalidated.dedup();
        Some(invalidated)
    }

    /// Returns `true` if this node still holds the lease in `grant` for the shard: the lease has
    /// not expired, and the shard's Raft term is unchanged.
    pub(crate) fn is_valid(&self, shard: ShardId, grant: Grant, now: Instant) -> bool {
        let Some(held) = self.nodes.get(&grant.node) else { return false };
        held.lease == grant.lease
            && held.keys_valid_until.get(&shard).is_some_and(|until| *until > now)
            && held.shards.get(&shard) == Some(&grant.term)
    }

    /// Returns the leases from shard leaders that still cover at least one shard, and that must
    /// therefore be renewed.
    pub(crate) fn renewals(&self) -> Vec<Renewal> {
        let leases = self.nodes.iter().filter(|(_, held)| !held.shards.is_empty());
        leases
            .map(|(node, held)| {
                let shards = held.shards.iter().map(|(shard, term)| (*shard, *term)).collect();
                Renewal { node: *node, lease: held.lease, shards }
            })
            .collect()
    }

    /// Records that the leader `node` has renewed a lease. The lease's new duration counts from
    /// `sent_at`, the time at which the renewal request was sent. The lease no longer covers
    /// `lost_shards`, because `node` has stopped leading them. The cached keys of
    /// `doubtful_shards` are not renewed.
    pub(crate) fn on_renewed(
        &mut self,
        node: NodeId,
        lease: u64,
        lost_shards: &[ShardId],
        doubtful_shards: &[ShardId],
        sent_at: Instant,
    ) {
        if let Some(held) = self.nodes.get_mut(&node)
            && held.lease == lease
        {
            held.valid_until = held.valid_until.max(sent_at + LEASE_TTL);
            for shard in lost_shards {
                held.shards.remove(shard);
            }
            let shards = held.shards.keys().filter(|shard| !doubtful_shards.contains(shard));
            for shard in Vec::from_iter(shards.copied()) {
                held.extend_keys(shard, sent_at + LEASE_TTL);
            }
        }
    }

    /// Removes a lease that the leader `node` no longer recognizes. Returns the shards whose
    /// subscriptions and cached API keys are now invalid.
    pub(crate) fn on_unknown_lease(&mut self, node: NodeId, lease: u64) -> Vec<ShardId> {
        if self.nodes.get(&node).is_some_and(|held| held.lease == lease) {
            return self.on_node_lost(node);
        }
        Vec::new()
    }

    /// Removes the lease that was granted by `node`, because that node is unreachable. Returns the
    /// shards whose subscriptions and cached API keys are now invalid.
    pub(crate) fn on_node_lost(&mut self, node: NodeId) -> Vec<ShardId> {
        let held = self.nodes.remove(&node);
        held.map(|held| held.shards.into_keys().collect()).unwrap_or_default()
    }

    /// Records that `node` leads `shard` in `term`. Returns `true` if this node held a lease for
    /// the shard from an earlier leader or term, which is now invalid.
    pub(crate) fn on_leader_changed(&mut self, shard: ShardId, node: NodeId, term: u64) -> bool {
        let mut invalidated = false;
        for (leader, held) in &mut self.nodes {
            let is_older = held.shards.get(&shard).is_some_and(|held_term| *held_term < term);
            if is_older || (*leader != node && held.shards.get(&shard) == Some(&term)) {
                held.shards.remove(&shard);
                invalidated = true;
            }
        }
        invalidated
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const S: ShardId = ShardId(0);
    const T: ShardId = ShardId(1);

    fn grant(node: NodeId, lease: u64, term: u64) -> Grant {
        Grant { node, lease, term }
    }

    #[tokio::test(start_paused = true)]
    async fn grant_is_valid_for_lease_ttl_from_request_time() {
        let sent_at = Instant::now();
        let mut leases = HeldLeases::default();
        assert_eq!(leases.on_granted(S, grant(A, 7, 1), sent_at), Some(vec![]));
        let just_before = sent_at + LEASE_TTL - Duration::from_millis(1);
        assert!(leases.is_valid(S, grant(A, 7, 1), just_before));
        assert!(!leases.is_valid(S, grant(A, 7, 1), sent_at + LEASE_TTL));
        assert!(!leases.is_valid(T, grant(A, 7, 1), sent_at));
        leases.on_renewed(A, 7, &[], &[S], just_before);
        assert!(!leases.is_valid(S, grant(A, 7, 1), sent_at + LEASE_TTL));
        leases.on_renewed(A, 7, &[], &[], just_before);
        assert!(leases.is_valid(S, grant(A, 7, 1), sent_at + LEASE_TTL));
        leases.on_renewed(A, 7, &[S], &[], just_before);
        assert!(!leases.is_valid(S, grant(A, 7, 1), just_before));
    }

    #[tokio::test(start_paused = true)]
    async fn new_lease_invalidates_grants_of_previous_lease() {
        let now = Instant::now();
        let mut leases = HeldLeases::default();
        leases.on_granted(S, grant(A, 7, 1), now);
        leases.on_granted(T, grant(A, 7, 1), now);
        assert_eq!(leases.on_granted(S, grant(A, 8, 1), now), Some(vec![S, T]));
        let earlier = now - Duration::from_millis(1);
        assert_eq!(leases.on_granted(S, grant(A, 7, 1), earlier), None);
        assert!(leases.is_valid(S, grant(A, 8, 1), now));
        assert!(!leases.is_valid(T, grant(A, 8, 1), now));
        assert_eq!(leases.on_unknown_lease(A, 7), []);
        assert_eq!(leases.on_unknown_lease(A, 8), [S]);
        assert!(leases.renewals().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn late_grant_of_older_term_is_ignored() {
        let now = Instant::now();
        let mut leases = HeldLeases::default();
        leases.on_granted(S, grant(A, 7, 2), now);
        assert_eq!(leases.on_granted(S, grant(A, 7, 1), now), None);
        assert!(leases.is_valid(S, grant(A, 7, 2), now));
    }

    #[tokio::test(start_paused = true)]
    async fn newer_leader_invalidates_grants_of_older_leader() {
        let now = Instant::now();
        let mut leases = HeldLeases::default();
        leases.on_granted(S, grant(A, 7, 1), now);
        leases.on_granted(T, grant(A, 7, 1), now);
        assert_eq!(leases.on_granted(S, grant(B, 9, 2), now), Some(vec![S]));
        assert!(!leases.is_valid(S, grant(A, 7, 1), now));
        assert!(leases.is_valid(T, grant(A, 7, 1), now));
        let renewal = |node, lease, shards| Renewal { node, lease, shards };
        let expected = [renewal(A, 7, vec![(T, 1)]), renewal(B, 9, vec![(S, 2)])];
        assert_eq!(leases.renewals(), expected);
        assert!(!leases.on_leader_changed(S, B, 2));
        assert!(leases.on_leader_changed(S, A, 3));
        assert!(!leases.is_valid(S, grant(B, 9, 2), now));
        assert_eq!(leases.on_node_lost(A), [T]);
    }
}
