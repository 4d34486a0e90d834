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
