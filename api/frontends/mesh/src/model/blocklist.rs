//! Blocklists between web users and radios.
//!
//! A web user can block radios. A radio can block one web user or all of them. Each side stores its
//! own list, and errors do not reveal which side set the block.

use heliograph_cluster_api::entities::{Transaction, TxnError};

use super::node_set::NodeSet;

/// The nodes that this account or radio has blocked.
pub(crate) const BLOCKED_NODES: NodeSet = NodeSet("b/");
/// The web users that a radio has blocked with an encrypted STOP command. Only an encrypted START
/// command can unblock these users, because a gateway could forge a plaintext command.
pub(crate) const AUTHENTICATED_BLOCKS: NodeSet = NodeSet("bs/");
/// Wildcard node number with which a radio blocks all web users.
pub(crate) const ALL_WEB_USERS: u32 = u32::MAX;
/// Maximum number of nodes that one account or radio can block.
pub(crate) const MAX_BLOCKED_NODES: usize = 200;

/// A change to the list of web users that a radio has blocked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BlockChange {
    /// Blocks the given node, or [`ALL_WEB_USERS`].
    Block(u32),
    /// Unblocks the web user with this node number. The number [`ALL_WEB_USERS`] unblocks all web
    /// users.
    Unblock(u32),
}

/// Returns `true` if the account or radio that `txn` operates on has blocked the mesh node
/// `number`.
pub(crate) fn is_blocked(txn: &mut Transaction<'_>, number: u32) -> Result<bool, TxnError> {
    Ok(BLOCKED_NODES.contains(txn, number)? || BLOCKED_NODES.contains(txn, ALL_WEB_USERS)?)
}
