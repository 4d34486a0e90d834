//! Blocklists between web users and radios.
//!
//! A web user can block radios. A radio can block one web user or all of them. Each side stores its
//! own list, and errors do not reveal which side set the block.

use heliograph_cluster_api::entities::{Transaction, TxnError};

use super::node_set::NodeSet;

/// The nodes that this account or radio has blocked.
pub(crate) const BLOCKED_NODES: NodeSet = NodeSet("b/");
/// Blocks that a radio set with an encrypted command. A plaintext command, which a gateway could
/// forge, cannot remove them.
pub(crate) const AUTHENTICATED_BLOCKS: NodeSet = NodeSet("bs/");
/// Wildcard node number with which a radio blocks all web users.
pub(crate) const ALL_WEB_USERS: u32 = u32::MAX;
/// Maximum number of nodes that one account or radio can block.
pub(crate) const MAX_BLOCKED_NODES: usize = 200;

/// A change to a blocklist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BlockChange {
    /// Blocks the given node, or [`ALL_WEB_USERS`].
    Block(u32),
    /// Unblocks the given node, or [`ALL_WEB_USERS`].
    Unblock(u32),
}

/// Returns `true` if this account or radio has blocked the node `number`.
pub(crate) fn is_blocked(txn: &mut Transaction<'_>, number: u32) -> Result<bool, TxnError> {
    Ok(BLOCKED_NODES.contains(txn, number)? || BLOCKED_NODES.contains(txn, ALL_WEB_USERS)?)
}
