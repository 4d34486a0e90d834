//! What becomes of accounts.

use std::time::Duration;

use heliograph_cluster_api::entities::{Transaction, TxnError};

use super::rows::{AccountRow, UsedChallengeRow, VirtualNode};
use crate::messages::AccountMessage;

/// Within which time a challenge is answered.
pub(crate) const CHALLENGE_TTL: Duration = Duration::from_secs(5 * 60);

/// Takes a challenge. Answers whether it is the first time.
pub(crate) fn consume_challenge(txn: &mut Transaction<'_>, nonce: &str) -> Result<bool, TxnError> {
    let key = format!("s/{nonce}");
    let is_unused = txn.get::<UsedChallengeRow>(&key)?.is_none();
    if is_unused {
        txn.put(&key, &UsedChallengeRow);
        // Clocks of nodes differ.
        txn.set_timer(&key, 2 * CHALLENGE_TTL, &AccountMessage::ExpireChallenge(nonce.to_owned()));
    }
    Ok(is_unused)
}

/// Numbers that are tried for one account's node: one in 65,000 is taken where there are as many others.
const MAX_NODE_ATTEMPTS: u32 = 32;

/// Answers whether one more number may be tried for the account's node: each stays taken.
pub(crate) fn record_node_attempt(
    txn: &mut Transaction<'_>,
    number: u32,
) -> Result<bool, TxnError> {
    let mut account: AccountRow = txn.get("")?.unwrap_or_default();
    if account.node.as_ref().is_some_and(|node| node.number == number) {
        return Ok(true);
    }
    if account.node_attempts >= MAX_NODE_ATTEMPTS {
        return Ok(false);
    }
    account.node_attempts += 1;
    txn.put("", &account);
    Ok(true)
}

/// Gives the account its node; another key is another node. Answers what it was before.
pub(crate) fn set_node(
    txn: &mut Transaction<'_>,
    node: &VirtualNode,
) -> Result<Option<VirtualNode>, TxnError> {
    let mut account: AccountRow = txn.get("")?.unwrap_or_default();
    if account.node.as_ref().is_none_or(|existing| existing.number != node.number) {
        // Anywhere: radios take packets for repeated whose ids they remember.
        let [a, b, c, d, ..] = txn.generate_id();
        account.last_packet_id = u32::from_le_bytes([a, b, c, d]);
    }
    let previous = account.node.replace(node.clone());
    txn.put("", &account);
    Ok(previous)
}

/// Gives out packet ids for what the account seals.
pub(crate) fn allocate_packet_ids(
    txn: &mut Transaction<'_>,
    count: u32,
) -> Result<Vec<u32>, TxnError> {
    let mut account: AccountRow = txn.get("")?.unwrap_or_default();
    let ids = (0..count).map(|_| account.next_packet_id()).collect();
    txn.put("", &account);
    Ok(ids)
}

impl AccountRow {
    /// The next packet id: 0 is none.
    pub(crate) fn next_packet_id(&mut self) -> u32 {
        self.last_packet_id = self.last_packet_id.wrapping_add(1).max(1);
        self.last_packet_id
    }
}

#[cfg(test)]
mod tests {
    use heliograph_cluster_api::entities::TestEntity;

    use super::*;
    use crate::accounts::rows::account_entity;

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
        // The same node with another name goes on.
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
    fn packet_id_skips_zero_on_wraparound() {
        let mut account = AccountRow { last_packet_id: u32::MAX, ..AccountRow::default() };
        assert_eq!((account.next_packet_id(), account.next_packet_id()), (1, 2));
    }
}
