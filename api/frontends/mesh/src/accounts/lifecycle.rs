//! State transitions of accounts: challenges, virtual nodes, packet ids and deletion.

use std::{collections::BTreeSet, time::Duration};

use heliograph_cluster_api::entities::{Transaction, TxnError};

use crate::{
    messages,
    model::{
        account::{AccountMessage, AccountRow, UsedChallengeRow, VirtualNode},
        account_orders::ORDERS_KEY,
        blocklist::BLOCKED_NODES,
        node::{NodeMessage, node_entity},
        node_set::ALLOWED_NODES,
        origin::ORIGIN_KEY,
        radio_keys::AcceptedKeysRow,
        suspension,
    },
    plans::{self, grants::PLAN_EXPIRY_TIMER},
    posts, push, webhooks,
};

/// Time after which a sign-in challenge expires.
pub(crate) const CHALLENGE_TTL: Duration = Duration::from_secs(5 * 60);
/// Maximum number of blocked, linked and own nodes that fit in one transaction with a batch of
/// messages.
const MAX_NODES_BESIDE_SWEEP: usize = 25;
/// Number of destinations from which the deletion itself withdraws traffic, in 30 operations. Later
/// transactions handle the other destinations.
const DESTINATIONS_BESIDE_SWEEP: usize = 10;

/// Marks a challenge as used. Returns `false` if it was used before.
pub(crate) fn consume_challenge(txn: &mut Transaction<'_>, nonce: &str) -> Result<bool, TxnError> {
    let key = format!("s/{nonce}");
    let is_unused = txn.get::<UsedChallengeRow>(&key)?.is_none();
    if is_unused {
        txn.put(&key, &UsedChallengeRow);
        // Remember the used sign-in challenge for twice its lifetime, because the clocks of cluster
        // nodes can differ.
        txn.set_timer(&key, 2 * CHALLENGE_TTL, &AccountMessage::ExpireRow(key.clone()));
    }
    Ok(is_unused)
}

/// Maximum number of mesh node numbers that one account may try to reserve. A low limit is enough,
/// because a number is rarely taken. Even with 65,000 existing mesh nodes, only 1 attempt in 65,000
/// fails.
const MAX_NODE_ATTEMPTS: usize = 32;

/// Counts an attempt by the account to reserve a mesh node number. Returns `false` if the account
/// has no attempts left. Attempts are limited because each number stays reserved.
pub(crate) fn record_node_attempt(
    txn: &mut Transaction<'_>,
    number: u32,
) -> Result<bool, TxnError> {
    let mut account: AccountRow = txn.get("")?.unwrap_or_default();
    if account.node.as_ref().is_some_and(|node| node.number == number) {
        return Ok(true);
    }
    if account.node_attempts.len() >= MAX_NODE_ATTEMPTS {
        return Ok(false);
    }
    account.node_attempts.push(number);
    txn.put("", &account);
    Ok(true)
}

/// Sets the account's identity on the mesh (its virtual node) and returns the previous identity.
/// The node number is derived from the key, so a new key also changes the number.
pub(crate) fn set_node(
    txn: &mut Transaction<'_>,
    node: &VirtualNode,
) -> Result<Option<VirtualNode>, TxnError> {
    let mut account: AccountRow = txn.get("")?.unwrap_or_default();
    if account.node.as_ref().is_none_or(|existing| existing.number != node.number) {
        // Give a new mesh node a random first packet id, because radios drop a packet if they have
        // seen its id before.
        let [a, b, c, d, ..] = txn.generate_id();
        account.last_packet_id = u32::from_le_bytes([a, b, c, d]);
        account.former_numbers.extend(account.node.as_ref().map(|old| old.number));
    }
    let previous = account.node.replace(node.clone());
    txn.put("", &account);
    Ok(previous)
}

/// Allocates `count` packet ids for the account's encrypted messages.
pub(crate) fn allocate_packet_ids(
    txn: &mut Transaction<'_>,
    count: u32,
) -> Result<Vec<u32>, TxnError> {
    let mut account: AccountRow = txn.get("")?.unwrap_or_default();
    let epoch = txn.epoch()?;
    let ids = (0..count).map(|_| account.next_packet_id(epoch)).collect();
    txn.put("", &account);
    Ok(ids)
}

/// Deletes the account and all of its data, and withdraws its waiting messages and its posts. The
/// sweep removes plan members and messages. A suspension stays.
pub(crate) fn delete_account(txn: &mut Transaction<'_>) -> Result<(), TxnError> {
    delete_rows(txn, true)
}

/// Like [`delete_account`]. Unless `may_sweep` is set, leaves the sweep to later transactions.
pub(super) fn delete_rows(txn: &mut Transaction<'_>, may_sweep: bool) -> Result<(), TxnError> {
    let account: AccountRow = txn.get("")?.unwrap_or_default();
    let mut numbers: BTreeSet<_> = account.node_attempts.iter().copied().collect();
    numbers.extend(account.node.as_ref().map(|node| node.number));
    for number in &numbers {
        txn.send_to_entity(&node_entity(*number), &NodeMessage::AccountDeleted);
    }
    let (blocked, allowed) = (BLOCKED_NODES.list(txn)?, ALLOWED_NODES.list(txn)?);
    let has_long_lists = blocked.len() + allowed.len() + numbers.len() > MAX_NODES_BESIDE_SWEEP;
    for number in blocked {
        BLOCKED_NODES.remove(txn, number);
    }
    for number in allowed {
        plans::quota::disallow_node(txn, number);
    }
    txn.delete(ORIGIN_KEY);
    plans::members::set_owner(txn, None)?;
    webhooks::transactions::remove_all(txn)?;
    txn.delete(AcceptedKeysRow::KEY);
    txn.delete(push::SUBSCRIPTION_KEY);
    txn.delete(push::RETRY_KEY);
    txn.delete(posts::submission::RECENT_POSTS_KEY);
    txn.delete(ORDERS_KEY);
    txn.delete(plans::quota::REMOVED_NODES_KEY);
    txn.cancel_timer(PLAN_EXPIRY_TIMER);
    // Delete everything except two values: the quota usage, and the sequence number of the last
    // message change. If the user signs in again, the new account continues with these values.
    let AccountRow { last_change_seq, usage, .. } = account;
    let deleted_seq = last_change_seq;
    txn.put("", &AccountRow { last_change_seq, deleted_seq, usage, ..AccountRow::default() });
    suspension::withdraw_traffic(txn, DESTINATIONS_BESIDE_SWEEP)?;
    if has_long_lists || !may_sweep {
        messages::deletion::schedule_sweep(txn, Duration::ZERO);
        return Ok(());
    }
    messages::deletion::sweep_messages(txn)
}

#[cfg(test)]
mod tests {
    use heliograph_cluster_api::entities::Epoch;
    use heliograph_testkit::TestEntity;

    use super::*;
    use crate::{
        model::{account::account_entity, blocklist::MAX_BLOCKED_NODES},
        plan_catalog::{Plan, PlanCatalog},
        plans::{grants::grant_plan, members},
        test_world::TestWorld,
    };

    fn node(key: u8) -> VirtualNode {
        VirtualNode { number: key.into(), key: [key; 32], name: "Alice".into() }
    }

    #[test]
    fn challenge_can_be_used_only_once() {
        let mut account = TestEntity::new(account_entity("a"));
        assert!(account.transact(|txn| consume_challenge(txn, "x")).unwrap().0);
        assert!(!account.transact(|txn| consume_challenge(txn, "x")).unwrap().0);
        assert!(account.transact(|txn| consume_challenge(txn, "y")).unwrap().0);
    }

    #[test]
    fn packet_ids_stay_unique_across_node_rename() {
        let mut account = TestEntity::new(account_entity("a"));
        account.transact(|txn| set_node(txn, &node(1))).unwrap();
        let (mut ids, _) = account.transact(|txn| allocate_packet_ids(txn, 100)).unwrap();
        // Renaming the node must not reset its packet id counter.
        let renamed = VirtualNode { name: "Bob".into(), ..node(1) };
        assert_eq!(account.transact(|txn| set_node(txn, &renamed)).unwrap().0, Some(node(1)));
        ids.extend(account.transact(|txn| allocate_packet_ids(txn, 100)).unwrap().0);
        ids.sort_unstable();
        ids.dedup();
        assert_eq!(ids.len(), 200);
        assert_ne!(ids[0], 0);
    }

    #[test]
    fn node_number_attempts_are_capped() {
        let mut account = TestEntity::new(account_entity("a"));
        let allowed = (1..100)
            .filter(|number| account.transact(|txn| record_node_attempt(txn, *number)).unwrap().0);
        assert_eq!(allowed.count(), 32);
    }

    #[test]
    fn owner_with_full_lists_can_delete_its_account() {
        let (nodes, members) = (Some(200), Some(members::MAX_MEMBERS));
        let club = Plan { name: "club".into(), nodes, members, ..Plan::default() };
        let (plans, owner) = (PlanCatalog(vec![club]), account_entity("owner"));
        let mut world = TestWorld::default();
        world.transact(&owner, |txn| grant_plan(txn, "club", 1)).unwrap();
        for name in (0..members::MAX_MEMBERS).map(|number| number.to_string()) {
            let member = account_entity(&name);
            world.transact(&member, |txn| members::set_owner(txn, Some("owner"))).unwrap();
            assert!(world.transact(&owner, |txn| members::add(txn, &plans, (&name, ""))).unwrap());
        }
        for number in 1..=200 {
            let fill = |txn: &mut Transaction<'_>| {
                ALLOWED_NODES.insert(txn, number, 200)?;
                BLOCKED_NODES.insert(txn, number, MAX_BLOCKED_NODES)
            };
            assert!(world.transact(&owner, fill).unwrap());
        }

        world.transact(&owner, delete_account).unwrap();
        let member = world.transact(&account_entity("0"), |txn| txn.get::<AccountRow>(""));
        assert_eq!(member.unwrap().unwrap().shared_grant, None);
        world.advance(2 * crate::model::grant::BILLING_MONTH);
        assert!(world.is_empty(&owner));
    }

    #[test]
    fn packet_id_skips_zero_on_wraparound() {
        let mut account = AccountRow { last_packet_id: u32::MAX, ..AccountRow::default() };
        assert_eq!([Epoch::FIRST; 2].map(|epoch| account.next_packet_id(epoch)), [1, 2]);
    }
}
