//! What a leader has granted to nodes: one lease a node, which carries all its subscriptions and
//! all API keys it may honour. Pure: time comes in.
//!
//! A lease lapses here a little later than at its holder, who counts from the moment it asked. So
//! what a lapsed lease covered is certainly not honoured any more.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use heliograph_transport::NodeId;
use tokio::time::Instant;

use crate::{
    machine::SubscriptionId,
    model::{MailboxKey, ShardId, Slot},
};

/// How long a lease lives unless it is renewed (design decision 18).
pub(crate) const LEASE_TTL: Duration = Duration::from_secs(1);
/// Subscriptions a node may hold here. Ten times what a node is sized for.
const MAX_SUBSCRIPTIONS_PER_NODE: usize = 200_000;
/// Keys a node may hold here; past it a key is told but not leased. As many as connections.
const MAX_KEYS_PER_NODE: usize = 200_000;

/// A subscription held under a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LeasedSubscription {
    pub(crate) id: SubscriptionId,
    pub(crate) generation: u32,
    pub(crate) mailbox: MailboxKey,
    pub(crate) shard: ShardId,
}

/// What became of a request to hold a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SubscribeOutcome {
    /// It is new, or replaces an older generation.
    Added,
    /// It is held already: the request came twice.
    Duplicate,
    /// A newer generation is held.
    Stale,
    /// There is no room.
    Full,
}

#[derive(Debug)]
struct Subscription {
    generation: u32,
    mailbox: MailboxKey,
    shard: ShardId,
    /// The last delivery's number.
    sent: u64,
    /// The same as of the last renewal: what should have arrived by the next one.
    expected: u64,
    /// The last number the holder told of.
    received: u64,
    /// Ended at this side; the holder has to be told until it subscribes again.
    is_broken: bool,
}

#[derive(Debug)]
struct Lease {
    boot_id: u64,
    id: u64,
    expires_at: Instant,
    subscriptions: BTreeMap<u64, Subscription>,
    /// Those that were sent more than they told of, or are broken.
    unconfirmed: BTreeSet<u64>,
    keys: BTreeSet<(Slot, u64)>,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct GrantedLeases {
    nodes: BTreeMap<NodeId, Lease>,
    // Flat: nearly every mailbox has one subscription and every key one holder, and a set for each
    // would take five times as much.
    by_mailbox: BTreeSet<(MailboxKey, SubscriptionId)>,
    /// Who may honour a key, and whose it is.
    by_key: BTreeMap<(Slot, u64, NodeId), MailboxKey>,
}

impl GrantedLeases {
    /// Prolongs the lease of process `boot` on `node`, or begins one under id `fresh`. Answers its
    /// id, and the subscriptions that ended with an older process's lease.
    pub(crate) fn grant(
        &mut self,
        node: NodeId,
        boot_id: u64,
        new_id: u64,
        now: Instant,
    ) -> (u64, Vec<LeasedSubscription>) {
        if let Some(lease) = self.nodes.get_mut(&node)
            && lease.boot_id == boot_id
            && lease.expires_at > now
        {
            lease.expires_at = now + LEASE_TTL;
            return (lease.id, Vec::new());
        }
        let removed = self.remove_lease(node);
        let lease = Lease {
            boot_id,
            id: new_id,
            expires_at: now + LEASE_TTL,
            subscriptions: BTreeMap::new(),
            unconfirmed: BTreeSet::new(),
            keys: BTreeSet::new(),
        };
        self.nodes.insert(node, lease);
        (new_id, removed)
    }

    /// Prolongs lease `id`. Answers which subscriptions lack a delivery that was sent before the
    /// last renewal, and its number; `None` for an unknown lease.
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

    /// Holds a subscription under `id.node`'s lease.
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

    /// Ends a subscription; answers whose mailbox it was.
    pub(crate) fn remove_subscription(&mut self, id: SubscriptionId) -> Option<LeasedSubscription> {
        let lease = self.nodes.get_mut(&NodeId(id.node))?;
        let subscription = lease.subscriptions.remove(&id.number)?;
        lease.unconfirmed.remove(&id.number);
        self.by_mailbox.remove(&(subscription.mailbox, id));
        Some(to_leased(id, &subscription))
    }

    /// Whether this generation of a subscription is held.
    pub(crate) fn subscription_mailbox(
        &self,
        id: SubscriptionId,
        generation: u32,
    ) -> Option<MailboxKey> {
        let subscription = self.nodes.get(&NodeId(id.node))?.subscriptions.get(&id.number)?;
        let is_active = subscription.generation == generation && !subscription.is_broken;
        is_active.then_some(subscription.mailbox)
    }

    /// Notes the number of a delivery.
    pub(crate) fn record_sent(&mut self, id: SubscriptionId, generation: u32, delivery_no: u64) {
        let Some(lease) = self.nodes.get_mut(&NodeId(id.node)) else { return };
        let Some(subscription) = lease.subscriptions.get_mut(&id.number) else { return };
        if subscription.generation == generation {
            subscription.sent = delivery_no;
            lease.unconfirmed.insert(id.number);
        }
    }

    /// Notes that a mailbox's actor ended: its holders have to subscribe again. Answers them.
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

    /// Forgets what was granted for a shard, whose leadership ended. Answers the subscriptions.
    pub(crate) fn remove_shard(
        &mut self,
        shard: ShardId,
        is_in_shard: impl Fn(Slot) -> bool,
    ) -> Vec<LeasedSubscription> {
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
        self.by_key.retain(|(slot, ..), _| !is_in_shard(*slot));
        for lease in self.nodes.values_mut() {
            lease.keys.retain(|(slot, _)| !is_in_shard(*slot));
        }
        removed
    }

    /// The nodes that hold connections of a device.
    pub(crate) fn subscribed_nodes(&self, mailbox: &MailboxKey) -> BTreeSet<NodeId> {
        subscription_ids(&self.by_mailbox, mailbox).map(|id| NodeId(id.node)).collect()
    }

    /// Puts a key under the node's lease; answers the lease, or `None` where there is no room.
    pub(crate) fn add_key(
        &mut self,
        node: NodeId,
        slot: Slot,
        key_id: u64,
        mailbox: MailboxKey,
    ) -> Option<u64> {
        let lease = self.nodes.get_mut(&node)?;
        if lease.keys.len() >= MAX_KEYS_PER_NODE && !lease.keys.contains(&(slot, key_id)) {
            return None;
        }
        lease.keys.insert((slot, key_id));
        self.by_key.insert((slot, key_id, node), mailbox);
        Some(lease.id)
    }

    /// The nodes that may honour a key of a device (any of its keys for `None`), or hold its
    /// connections; each with the lease, and when that lapses unless it is renewed.
    pub(crate) fn holders(
        &self,
        mailbox: &MailboxKey,
        key_id: Option<u64>,
    ) -> BTreeMap<NodeId, u64> {
        let mut nodes = self.subscribed_nodes(mailbox);
        nodes.extend(self.leased_keys(mailbox, key_id).map(|(_, _, node)| node));
        let lease = |node: NodeId| self.nodes.get(&node).map(|lease| (node, lease.id));
        nodes.into_iter().filter_map(lease).collect()
    }

    /// Takes revoked keys of a device from a node's lease.
    pub(crate) fn remove_keys(&mut self, node: NodeId, mailbox: &MailboxKey, key_id: Option<u64>) {
        let owned: Vec<_> = self.leased_keys(mailbox, key_id).collect();
        for (slot, id, _) in owned.into_iter().filter(|(_, _, holder)| *holder == node) {
            if let Some(lease) = self.nodes.get_mut(&node) {
                lease.keys.remove(&(slot, id));
            }
            self.by_key.remove(&(slot, id, node));
        }
    }

    /// Who may honour a key of a device, or any of its keys for `None`.
    fn leased_keys(
        &self,
        mailbox: &MailboxKey,
        key_id: Option<u64>,
    ) -> impl Iterator<Item = (Slot, u64, NodeId)> {
        let slot = mailbox.slot();
        let (min, max) = key_id.map_or((0, u64::MAX), |key_id| (key_id, key_id));
        let range = (slot, min, NodeId(0))..=(slot, max, NodeId(u16::MAX));
        self.by_key.range(range).filter(move |(_, owner)| *owner == mailbox).map(|(key, _)| *key)
    }

    /// Whether lease `id` still lives; one that does not is not honoured by its holder either.
    pub(crate) fn expiry(&self, node: NodeId, id: u64, now: Instant) -> Option<Instant> {
        let lease = self.nodes.get(&node)?;
        (lease.id == id && lease.expires_at > now).then_some(lease.expires_at)
    }

    /// Ends the leases that lapsed; answers their subscriptions.
    pub(crate) fn remove_expired(&mut self, now: Instant) -> Vec<LeasedSubscription> {
        let expired: Vec<_> = self
            .nodes
            .iter()
            .filter(|(_, lease)| lease.expires_at <= now)
            .map(|(node, _)| *node)
            .collect();
        expired.into_iter().flat_map(|node| self.remove_lease(node)).collect()
    }

    /// Ends a node's lease; answers its subscriptions.
    fn remove_lease(&mut self, node: NodeId) -> Vec<LeasedSubscription> {
        let Some(lease) = self.nodes.remove(&node) else { return Vec::new() };
        for (slot, key_id) in &lease.keys {
            self.by_key.remove(&(*slot, *key_id, node));
        }
        let mut removed = Vec::with_capacity(lease.subscriptions.len());
        for (session_id, subscription) in &lease.subscriptions {
            let id = SubscriptionId { node: node.0, number: *session_id };
            self.by_mailbox.remove(&(subscription.mailbox, id));
            removed.push(to_leased(id, subscription));
        }
        removed
    }
}

/// The subscriptions of a mailbox.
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
    //! Tests of the leader's leases.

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
        assert_eq!(leases.grant(A, 5, 77, now).0, 77);
        assert_eq!(leases.add_subscription(id(A, 1), 1, phone, S), SubscribeOutcome::Added);
        assert_eq!(leases.add_key(A, phone.slot(), 9, phone), Some(77));
        assert_eq!(leases.subscribed_nodes(&phone), BTreeSet::from([A]));
        assert_eq!(leases.holders(&phone, Some(9)), BTreeMap::from([(A, 77)]));
        let expiry = now + LEASE_TTL;
        assert!(leases.remove_expired(expiry - Duration::from_millis(1)).is_empty());
        assert_eq!(ids(&leases.remove_expired(expiry)), [(1, 1)]);
        assert!(leases.subscribed_nodes(&phone).is_empty());
        assert!(leases.holders(&phone, None).is_empty());
        assert_eq!(leases.renew(A, 77, &[], expiry), None);
    }

    #[tokio::test(start_paused = true)]
    async fn lease_renews_only_with_matching_id() {
        let now = Instant::now();
        let mut leases = GrantedLeases::default();
        leases.grant(A, 5, 77, now);
        let later = now + LEASE_TTL - Duration::from_millis(1);
        assert_eq!(leases.renew(A, 78, &[], later), None);
        assert_eq!(leases.renew(A, 77, &[], later), Some(vec![]));
        assert_eq!(leases.grant(A, 5, 99, later).0, 77, "the same process keeps its lease");
        assert!(leases.remove_expired(now + LEASE_TTL).is_empty());
        assert_eq!(leases.renew(A, 77, &[], later + LEASE_TTL), None);
    }

    #[tokio::test(start_paused = true)]
    async fn new_boot_id_removes_previous_subscriptions() {
        let now = Instant::now();
        let (mut leases, phone) = (GrantedLeases::default(), mailbox("phone"));
        leases.grant(A, 5, 77, now);
        leases.add_subscription(id(A, 1), 1, phone, S);
        let (lease, removed) = leases.grant(A, 6, 78, now);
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
            "without a lease"
        );
        leases.grant(A, 5, 77, now);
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
        leases.grant(A, 5, 77, now);
        leases.add_subscription(id(A, 1), 1, phone, S);
        leases.record_sent(id(A, 1), 1, 4);
        let mut renew = |received: &[(u64, u64)]| leases.renew(A, 77, received, now).unwrap();
        assert_eq!(renew(&[(1, 3)]), [], "it may be on its way");
        assert_eq!(renew(&[]), [(1, 4)]);
        assert_eq!(renew(&[(1, 4)]), []);
        assert_eq!(renew(&[]), []);
        leases.record_sent(id(A, 1), 2, 9);
        assert_eq!(leases.renew(A, 77, &[], now), Some(vec![]), "of another generation");
    }

    #[tokio::test(start_paused = true)]
    async fn stopped_mailbox_is_reported_until_holder_resubscribes() {
        let now = Instant::now();
        let (mut leases, phone) = (GrantedLeases::default(), mailbox("phone"));
        leases.grant(A, 5, 77, now);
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
        leases.grant(A, 5, 77, now);
        leases.grant(B, 6, 78, now);
        leases.add_subscription(id(A, 1), 1, phone, S);
        leases.add_subscription(id(B, 1), 1, tablet, ShardId(1));
        leases.add_key(A, phone.slot(), 9, phone);
        leases.add_key(A, tablet.slot(), 9, tablet);
        let removed = leases.remove_shard(S, |slot| slot == phone.slot());
        assert_eq!(ids(&removed), [(1, 1)]);
        assert!(leases.holders(&phone, None).is_empty());
        assert_eq!(leases.holders(&tablet, None), BTreeMap::from([(A, 77), (B, 78)]));
    }

    #[tokio::test(start_paused = true)]
    async fn key_holders_are_nodes_with_leased_key_or_subscription() {
        let now = Instant::now();
        let (mut leases, phone) = (GrantedLeases::default(), mailbox("phone"));
        leases.grant(A, 5, 77, now);
        leases.grant(B, 6, 78, now);
        leases.add_key(A, phone.slot(), 9, phone);
        leases.add_key(B, phone.slot(), 10, phone);
        let other_mailbox = MailboxKey([phone.0[0]; 16]);
        leases.add_key(B, phone.slot(), 11, other_mailbox);
        assert_eq!(leases.holders(&phone, Some(9)), BTreeMap::from([(A, 77)]));
        assert_eq!(leases.holders(&phone, Some(11)), BTreeMap::new(), "it is another's");
        assert_eq!(leases.holders(&phone, None), BTreeMap::from([(A, 77), (B, 78)]));
        leases.remove_keys(A, &phone, Some(9));
        assert_eq!(leases.holders(&phone, None), BTreeMap::from([(B, 78)]));
        leases.add_subscription(id(A, 3), 1, phone, S);
        assert_eq!(leases.holders(&phone, Some(9)), BTreeMap::from([(A, 77)]), "a live connection");
        assert!(leases.expiry(A, 77, now).is_some());
        assert!(leases.expiry(A, 76, now).is_none());
        assert!(leases.expiry(A, 77, now + LEASE_TTL).is_none());
    }
}
