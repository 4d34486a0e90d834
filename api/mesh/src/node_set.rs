//! Numbers of nodes in keys of rows, eight hexadecimal digits each, and sets of them.

use heliograph_cluster_api::entities::{Row, Transaction, TxnError};
use serde::{Deserialize, Serialize};

/// A node that is in a set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct MemberRow;
impl Row for MemberRow {}

/// A set of nodes among the rows of an entity: a row for each, under this and its number.
pub(crate) struct NodeSet(pub(crate) &'static str);

impl NodeSet {
    /// Whether it is there.
    pub(crate) fn contains(
        &self,
        txn: &mut Transaction<'_>,
        number: u32,
    ) -> Result<bool, TxnError> {
        Ok(txn.get::<MemberRow>(self.row_key(number))?.is_some())
    }

    /// Adds a node where there are fewer than `max`. Answers whether it is there now.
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

    /// Takes it out.
    pub(crate) fn remove(&self, txn: &mut Transaction<'_>, number: u32) {
        txn.delete(self.row_key(number));
    }

    /// All of them, ascending.
    pub(crate) fn list(&self, txn: &mut Transaction<'_>) -> Result<Vec<u32>, TxnError> {
        // '~' follows all digits.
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

/// The number that these digits are.
pub(crate) fn parse_hex_number(digits: &[u8]) -> Option<u32> {
    u32::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
}
