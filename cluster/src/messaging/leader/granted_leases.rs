//! The leases that this node, as a shard leader, has granted to nodes that serve clients.
//!
//! Each such node holds one lease, which keeps all of its mailbox subscriptions and cached API keys
//! valid. That node measures the lease's duration from the time it sent its request, so the lease
//! expires on that node first. Once a lease has expired on the leader, its holder is guaranteed to
//! have stopped using it.
//!
//! The leader does not know which API keys a node has cached, so it notifies every lease holder of
//! a revocation. Its memory therefore does not depend on the number of keys in use.
//!
//! This module does no I/O. The caller passes in the current time.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use heliograph_transport::NodeId;
use tokio::time::Instant;

use crate::{
    machine::SubscriptionId,
    model::{MailboxKey, ShardId},
};

/// Time after which a node's lease on its mailbox subscriptions and cached API keys expires, unless
/// the node renews the lease.
pub(crate) const LEASE_TTL: Duration = Duration::from_secs(1);
/// Maximum number of subscriptions per node: 10 times the connections that a node is sized for.
const MAX_SUBSCRIPTIONS_PER_NODE: usize = 200_000;

/// Identifies a lease that a shard's leader has granted, for its holder. A mailbox subscription or
/// a cached API key is valid only as long as its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Grant {
    pub(crate) node: NodeId,
    pub(crate) lease: u64,
    pub(crate) term: u64,
}

/// A mailbox subscription that is covered by a node's lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LeasedSubscription {
    pub(crate) id: SubscriptionId,
    pub(crate) generation: u32,
    pub(crate) mailbox: MailboxKey,
    pub(crate) shard: ShardId,
}

/// The result of adding a subscription to a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SubscribeOutcome {
    /// The subscription was added. It is either new or replaces an earlier subscription of the same
    /// connection.
    Added,
    /// The subscription already exists, so the request is a duplicate.
    Duplicate,
    /// The request is outdated: the same connection has already subscribed again with a later
    /// request.
    Stale,
    /// The subscription was not added, because the requesting node has no lease or already has the
    /// maximum number of subscriptions.
    Full,
}

#[derive(Debug)]
struct Subscription {
    generation: u32,
    mailbox: MailboxKey,
    shard: ShardId,
    /// Sequence number of the last delivery (batch of messages) that was sent to the connection.
    sent: u64,
    /// Number of the last delivery (batch of messages) that was sent before the latest lease
    /// renewal. If the connection has not received this delivery by the next renewal, the delivery
    /// counts as lost.
    expected: u64,
    /// Sequence number of the last delivery (batch of messages) that the connection's node reported
    /// as received.
    received: u64,
    /// Whether this subscription gets no more messages because the mailbox's actor has stopped. The
    /// leader reports such a subscription at every lease renewal, until the connection
    /// resubscribes.
    is_broken: bool,
}

#[derive(Debug)]
struct Lease {
    boot_id: u64,
    id: u64,
    expires_at: Instant,
    subscriptions: BTreeMap<u64, Subscription>,
    /// Ids of the sessions that may have missed messages, which the leader checks at each lease
    /// renewal. A session is listed if it has not confirmed its last delivery, or if its mailbox
    /// actor has stopped.
    unconfirmed: BTreeSet<u64>,
}

/// The lease that this leader has granted to each node, with the mailbox subscriptions that the
/// lease keeps valid.
#[derive(Debug, Default)]
pub(crate) struct GrantedLeases {
    nodes: BTreeMap<NodeId, Lease>,
    /// The set is flat, because most mailboxes have one subscription. Nested sets would take 5
    /// times the memory.
    by_mailbox: BTreeSet<(MailboxKey, SubscriptionId)>,
}

impl GrantedLeases {
    /// Renews the lease of `node` if it is still valid and belongs to the process `boot_id`.
    /// Otherwise replaces it with a new lease, whose id `new_id` returns.
    ///
    /// Returns the lease id, and the mailbox subscriptions that ended because the previous lease
    /// was replaced.
    pub(crate) fn grant(
        &mut self,
        node: NodeId,
        boot_id: u64,
        new_id: impl FnOnce() -> u64,
        now: Instant,
    ) -> (u64, Vec<LeasedSubscription>) {
        if let Some(lease) = self.nodes.get_mut(&node)
            && lease.boot_id == boot_id
            && lease.expires_at > now
        {
            lease.expires_at = now + LEASE_TTL;
            return (lease.id, Vec::new());
        }
        let (id, removed) = (new_id(), self.remove_lease(node));
        let lease = Lease {
            boot_id,
            id,
            expires_at: now + LEASE_TTL,
            subscriptions: BTreeMap::new(),
            unconfirmed: BTreeSet::new(),
        };
        self.nodes.insert(node, lease);
        (id, removed)
    }

    /// Renews the lease `id` of `node`. Returns `None` if the lease is unknown or expired.
    ///
    /// Otherwise returns the sessions that have missed a delivery (batch of messages), each with
    /// the number of that delivery. A delivery counts as missed if it was sent before the previous
    /// renewal and has still not arrived.
    pub(crate) fn renew(
        &mut self,
        node: NodeId,
        id: u64,
        received: &[(u64, u64)],
        now: Instant,
    ) -> Option<Vec<(u64, u64)>> {
        let lease = self.nodes.get_mut(&node)?;
        if lease.id != id || lease.expires_at <= now {
            return None;
        }
        lease.expires_at = now + LEASE_TTL;
        for (session_id, delivery_no) in received {
            if let Some(subscription) = lease.subscriptions.get_mut(session_id) {
                subscription.received = subscription.received.max(*delivery_no);
            }
        }
        let mut lagging = Vec::new();
        let subscriptions = &mut lease.subscriptions;
        lease.unconfirmed.retain(|session_id| {
            let Some(subscription) = subscriptions.get_mut(session_id) else { return false };
            if subscription.is_broken {
                lagging.push((*session_id, u64::MAX));
                return true;
            }
            if subscription.received < subscription.expected {
                lagging.push((*session_id, subscription.expected));
            }
            subscription.expected = subscription.sent;
            subscription.received < subscription.sent
        });
        Some(lagging)
    }

    /// Adds a subscription to the lease of node `id.node`.
    pub(crate) fn add_subscription(
        &mut self,
        id: SubscriptionId,
        generation: u32,
        mailbox: MailboxKey,
        shard: ShardId,
    ) -> SubscribeOutcome {
        let Some(lease) = self.nodes.get_mut(&NodeId(id.node)) else {
            return SubscribeOutcome::Full;
        };
        match lease.subscriptions.get(&id.number) {
            Some(existing) if existing.generation > generation => return SubscribeOutcome::Stale,
            Some(existing) if existing.generation == generation && !existing.is_broken => {
                return SubscribeOutcome::Duplicate;
            }
            None if lease.subscriptions.len() >= MAX_SUBSCRIPTIONS_PER_NODE => {
                return SubscribeOutcome::Full;
            }
            _ => {}
        }
        let subscription = Subscription {
            generation,
            mailbox,
            shard,
            sent: 0,
            expected: 0,
            received: 0,
            is_broken: false,
        };
        lease.subscriptions.insert(id.number, subscription);
        lease.unconfirmed.remove(&id.number);
        self.by_mailbox.insert((mailbox, id));
        SubscribeOutcome::Added
    }

    /// Removes a subscription and returns it, if it existed.
    pub(crate) fn remove_subscription(&mut self, id: SubscriptionId) -> Option<LeasedSubscription> {
        let lease = self.nodes.get_mut(&NodeId(id.node))?;
        let subscription = lease.subscriptions.remove(&id.number)?;
        lease.unconfirmed.remove(&id.number);
        self.by_mailbox.remove(&(subscription.mailbox, id));
        Some(to_leased(id, &subscription))
    }

    /// Returns the mailbox of a subscription. Returns `None` if the subscription is unknown, if its
    /// mailbox actor has stopped, or if `generation` does not match the connection's latest
    /// subscribe request.
    pub(crate) fn subscription_mailbox(
        &self,
        id: SubscriptionId,
        generation: u32,
    ) -> Option<MailboxKey> {
        let subscription = self.nodes.get(&NodeId(id.node))?.subscriptions.get(&id.number)?;
        let is_active = subscription.generation == generation && !subscription.is_broken;
        is_active.then_some(subscription.mailbox)
    }

    /// Records the sequence number of the last delivery (batch of messages) that was sent to a
    /// subscribed connection.
    pub(crate) fn record_sent(&mut self, id: SubscriptionId, generation: u32, delivery_no: u64) {
        let Some(lease) = self.nodes.get_mut(&NodeId(id.node)) else { return };
        let Some(subscription) = lease.subscriptions.get_mut(&id.number) else { return };
        if subscription.generation == generation {
            subscription.sent = delivery_no;
            lease.unconfirmed.insert(id.number);
        }
    }

    /// Called after a mailbox's actor has stopped. Marks the mailbox's subscriptions as broken and
    /// returns them. The affected connections must resubscribe.
    pub(crate) fn on_mailbox_stopped(&mut self, mailbox: &MailboxKey) -> Vec<LeasedSubscription> {
        let mut broken = Vec::new();
        for id in subscription_ids(&self.by_mailbox, mailbox) {
            let Some(lease) = self.nodes.get_mut(&NodeId(id.node)) else { continue };
            let Some(subscription) = lease.subscriptions.get_mut(&id.number) else { continue };
            subscription.is_broken = true;
            lease.unconfirmed.insert(id.number);
            broken.push(to_leased(id, subscription));
        }
        broken
    }

    /// Removes a shard's mailbox subscriptions from all leases. Called when this node's term as the
    /// shard's leader ends. Returns the removed subscriptions.
    pub(crate) fn remove_shard(&mut self, shard: ShardId) -> Vec<LeasedSubscription> {
        let mut removed = Vec::new();
        for (node, lease) in &self.nodes {
            for (session_id, subscription) in &lease.subscriptions {
                if subscription.shard == shard {
                    let id = SubscriptionId { node: node.0, number: *session_id };
                    removed.push(to_leased(id, subscription));
                }
            }
        }
        for leased in &removed {
            self.remove_subscription(leased.id);
        }
        removed
    }

    /// Returns the nodes that have a connection subscribed to the mailbox.
    pub(crate) fn subscribed_nodes(&self, mailbox: &MailboxKey) -> BTreeSet<NodeId> {
        subscription_ids(&self.by_mailbox, mailbox).map(|id| NodeId(id.node)).collect()
    }

    /// Returns the connections that are subscribed to the mailbox.
    pub(crate) fn subscriptions(&self, mailbox: &MailboxKey) -> Vec<SubscriptionId> {
        subscription_ids(&self.by_mailbox, mailbox).collect()
    }

    /// Returns the nodes that hold a lease, each with its lease id. Only these nodes can have valid
    /// subscriptions or cached API keys.
    pub(crate) fn holders(&self) -> Vec<(NodeId, u64)> {
        self.nodes.iter().map(|(node, lease)| (*node, lease.id)).collect()
    }

    /// Returns the expiry time of the lease `id` of `node`, or `None` if that lease has ended. Once
    /// a lease has ended on the leader, `node` has also stopped using it.
    pub(crate) fn expiry(&self, node: NodeId, id: u64, now: Instant) -> Option<Instant> {
        let lease = self.nodes.get(&node)?;
        (lease.id == id && lease.expires_at > now).then_some(lease.expires_at)
    }

    /// Removes the expired leases of all nodes, and returns the mailbox subscriptions that ended
    /// with them.
    pub(crate) fn remove_expired(&mut self, now: Instant) -> Vec<LeasedSubscription> {
        let expired: Vec<_> = self
            .nodes
            .iter()
            .filter(|(_, lease)| lease.expires_at <= now)
            .map(|(node, _)| *node)
            .collect();
        expired.into_iter().flat_map(|node| self.remove_lease(node)).collect()
    }

    /// Removes a node's lease and returns its subscriptions.
    fn remove_lease(&mut self, node: NodeId) -> Vec<LeasedSubscription> {
        let Some(lease) = self.nodes.remove(&node) else { return Vec::new() };
        let mut removed = Vec::with_capacity(lease.subscriptions.len());
        for (session_id, subscription) in &lease.subscriptions {
            let id = SubscriptionId { node: node.0, number: *session_id };
            self.by_mailbox.remove(&(subscription.mailbox, id));
            removed.push(to_leased(id, subscription));
        }
        removed
    }
}

/// Returns the ids of a mailbox's subscriptions.
fn subscription_ids(
    by_mailbox: &BTreeSet<(MailboxKey, SubscriptionId)>,
    mailbox: &MailboxKey,
) -> impl Iterator<Item = SubscriptionId> {
    let min = SubscriptionId { node: 0, number: 0 };
    let max = SubscriptionId { node: u16::MAX, number: u64::MAX };
    by_mailbox.range((*mailbox, min)..=(*mailbox, max)).map(|(_, id)| *id)
}

fn to_leased(id: SubscriptionId, subscription: &Subscription) -> LeasedSubscription {
    LeasedSubscription {
        id,
        generation: subscription.generation,
        mailbox: subscription.mailbox,
        shard: subscription.shard,
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::model::{DeviceId, RoutingHasher};

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const S: ShardId = ShardId(0);

    fn mailbox(name: &str) -> MailboxKey {
        RoutingHasher::new([0; 32]).mailbox(&DeviceId::new(name).unwrap())
    }

    fn id(node: NodeId, session_id: u64) -> SubscriptionId {
        SubscriptionId { node: node.0, number: session_id }
    }

    fn ids(leased: &[LeasedSubscription]) -> Vec<(u16, u64)> {
        leased.iter().map(|leased| (leased.id.node, leased.id.number)).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn expired_lease_removes_its_subscriptions_and_keys() {
        let now = Instant::now();
        let (mut leases, phone) = (GrantedLeases::default(), mailbox("phone"));
        assert_eq!(leases.grant(A, 5, || 77, now).0, 77);
        assert_eq!(leases.add_subscription(id(A, 1), 1, phone, S), SubscribeOutcome::Added);
        assert_eq!(leases.subscribed_nodes(&phone), BTreeSet::from([A]));
        assert_eq!(leases.holders(), [(A, 77)]);
        let expiry = now + LEASE_TTL;
        assert!(leases.remove_expired(expiry - Duration::from_millis(1)).is_empty());
        assert_eq!(ids(&leases.remove_expired(expiry)), [(1, 1)]);
        assert!(leases.subscribed_nodes(&phone).is_empty());
        assert!(leases.holders().is_empty());
        assert_eq!(leases.renew(A, 77, &[], expiry), None);
    }

    #[tokio::test(start_paused = true)]
    async fn lease_renews_only_with_matching_id() {
        let now = Instant::now();
        let mut leases = GrantedLeases::default();
        leases.grant(A, 5, || 77, now);
        let later = now + LEASE_TTL - Duration::from_millis(1);
        assert_eq!(leases.renew(A, 78, &[], later), None);
        assert_eq!(leases.renew(A, 77, &[], later), Some(vec![]));
        assert_eq!(
            leases.grant(A, 5, || 99, later).0,
            77,
            "the same process should keep its lease"
        );
        assert!(leases.remove_expired(now + LEASE_TTL).is_empty());
        assert_eq!(leases.renew(A, 77, &[], later + LEASE_TTL), None);
    }

    #[tokio::test(start_paused = true)]
    async fn new_boot_id_removes_previous_subscriptions() {
        let now = Instant::now();
        let (mut leases, phone) = (GrantedLeases::default(), mailbox("phone"));
        leases.grant(A, 5, || 77, now);
        leases.add_subscription(id(A, 1), 1, phone, S);
        let (lease, removed) = leases.grant(A, 6, || 78, now);
        assert_eq!((lease, ids(&removed)), (78, vec![(1, 1)]));
        assert!(leases.subscribed_nodes(&phone).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn only_newer_generation_replaces_subscription() {
        let now = Instant::now();
        let (mut leases, phone) = (GrantedLeases::default(), mailbox("phone"));
        assert_eq!(
            leases.add_subscription(id(A, 1), 1, phone, S),
            SubscribeOutcome::Full,
            "a subscription from a node without a lease should be rejected"
        );
        leases.grant(A, 5, || 77, now);
        assert_eq!(leases.add_subscription(id(A, 1), 2, phone, S), SubscribeOutcome::Added);
        assert_eq!(leases.add_subscription(id(A, 1), 2, phone, S), SubscribeOutcome::Duplicate);
        assert_eq!(leases.add_subscription(id(A, 1), 1, phone, S), SubscribeOutcome::Stale);
        assert_eq!(leases.subscription_mailbox(id(A, 1), 2), Some(phone));
        assert_eq!(leases.subscription_mailbox(id(A, 1), 1), None);
        assert_eq!(leases.add_subscription(id(A, 1), 3, phone, S), SubscribeOutcome::Added);
        assert_eq!(leases.remove_subscription(id(A, 1)).map(|leased| leased.generation), Some(3));
        assert_eq!(leases.remove_subscription(id(A, 1)), None);
    }

    #[tokio::test(start_paused = true)]
    async fn lost_delivery_is_reported_at_second_renewal() {
        let now = Instant::now();
        let (mut leases, phone) = (GrantedLeases::default(), mailbox("phone"));
        leases.grant(A, 5, || 77, now);
        leases.add_subscription(id(A, 1), 1, phone, S);
        leases.record_sent(id(A, 1), 1, 4);
        let mut renew = |received: &[(u64, u64)]| leases.renew(A, 77, received, now).unwrap();
        assert_eq!(
            renew(&[(1, 3)]),
            [],
            "a delivery that may still be on its way should not be reported as lost"
        );
        assert_eq!(renew(&[]), [(1, 4)]);
        assert_eq!(renew(&[(1, 4)]), []);
        assert_eq!(renew(&[]), []);
        leases.record_sent(id(A, 1), 2, 9);
        assert_eq!(
            leases.renew(A, 77, &[], now),
            Some(vec![]),
            "a delivery for a different generation of the subscription should be ignored"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn stopped_mailbox_is_reported_until_holder_resubscribes() {
        let now = Instant::now();
        let (mut leases, phone) = (GrantedLeases::default(), mailbox("phone"));
        leases.grant(A, 5, || 77, now);
        leases.add_subscription(id(A, 1), 1, phone, S);
        assert_eq!(ids(&leases.on_mailbox_stopped(&phone)), [(1, 1)]);
        assert_eq!(leases.subscription_mailbox(id(A, 1), 1), None);
        for _ in 0..2 {
            assert_eq!(leases.renew(A, 77, &[], now), Some(vec![(1, u64::MAX)]));
        }
        assert_eq!(leases.add_subscription(id(A, 1), 1, phone, S), SubscribeOutcome::Added);
        assert_eq!(leases.renew(A, 77, &[], now), Some(vec![]));
    }

    #[tokio::test(start_paused = true)]
    async fn leadership_loss_removes_only_that_shards_grants() {
        let now = Instant::now();
        let mut leases = GrantedLeases::default();
        let (phone, tablet) = (mailbox("phone"), mailbox("tablet"));
        assert_ne!(phone.slot(), tablet.slot());
        leases.grant(A, 5, || 77, now);
        leases.grant(B, 6, || 78, now);
        leases.add_subscription(id(A, 1), 1, phone, S);
        leases.add_subscription(id(B, 1), 1, tablet, ShardId(1));
        assert_eq!(ids(&leases.remove_shard(S)), [(1, 1)]);
        assert!(leases.subscribed_nodes(&phone).is_empty());
        assert_eq!(leases.subscribed_nodes(&tablet), BTreeSet::from([B]));
    }

    #[tokio::test(start_paused = true)]
    async fn every_node_with_lease_is_holder_until_lease_expires() {
        let (mut leases, now) = (GrantedLeases::default(), Instant::now());
        leases.grant(A, 5, || 77, now);
        leases.grant(B, 6, || 78, now);
        assert_eq!(leases.holders(), [(A, 77), (B, 78)]);
        assert!(leases.expiry(A, 77, now).is_some());
        assert!(leases.expiry(A, 76, now).is_none());
        assert!(leases.expiry(A, 77, now + LEASE_TTL).is_none());
    }
}
