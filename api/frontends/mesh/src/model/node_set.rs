//! Stored sets of mesh node numbers, such as blocklists. Each number is one row, whose key contains
//! the number as 8 hexadecimal digits.

use heliograph_cluster_api::entities::{Transaction, TxnError, impl_row};
use serde::{Deserialize, Serialize};

/// An empty row that marks a mesh node number as a member of a `NodeSet`. The node number is part
/// of the row's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct MemberRow;
impl_row!(MemberRow, Client);

/// A stored set of mesh node numbers, such as a blocklist. The field is a key prefix. Each number
/// in the set has one row, whose key is the prefix followed by the number.
pub(crate) struct NodeSet(pub(crate) &'static str);

/// An account's allowlist of radios, for plans that require one.
pub(crate) const ALLOWED_NODES: NodeSet = NodeSet("n/");

impl NodeSet {
    /// Returns `true` if the set contains `number`.
    pub(crate) fn contains(
        &self,
        txn: &mut Transaction<'_>,
        number: u32,
    ) -> Result<bool, TxnError> {
        Ok(txn.get::<MemberRow>(self.row_key(number))?.is_some())
    }

    /// Adds `number` if the set has fewer than `max` members. Returns `true` if it is now a member.
    pub(crate) fn insert(
        &self,
        txn: &mut Transaction<'_>,
        number: u32,
        max: usize,
    ) -> Result<bool, TxnError> {
        let members = self.list(txn)?;
        let is_member = members.contains(&number);
        if !is_member && members.len() < max {
            txn.put(self.row_key(number), &MemberRow);
            return Ok(true);
        }
        Ok(is_member)
    }

    /// Removes `number` from the set.
    pub(crate) fn remove(&self, txn: &mut Transaction<'_>, number: u32) {
        txn.delete(self.row_key(number));
    }

    /// Returns all node numbers in the set, in ascending order.
    pub(crate) fn list(&self, txn: &mut Transaction<'_>) -> Result<Vec<u32>, TxnError> {
        // Scan all row keys that start with the set's prefix. The range ends at '~', which sorts
        // after every hexadecimal digit.
        let entries = txn.scan::<MemberRow>(self.0, format!("{}~", self.0), usize::MAX)?;
        Ok(entries
            .iter()
            .filter_map(|(key, MemberRow)| parse_hex_number(&key[self.0.len()..]))
            .collect())
    }

    fn row_key(&self, number: u32) -> String {
        format!("{}{number:08x}", self.0)
    }
}

/// Parses a node number from hexadecimal digits.
pub(crate) fn parse_hex_number(digits: &[u8]) -> Option<u32> {
    u32::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
}
