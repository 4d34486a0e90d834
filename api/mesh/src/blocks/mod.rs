//! Who wants nothing of whom: a web user of radios, and a radio of web users, of one or of all. Neither learns which of
//! the two it was. Both keep it in rows of their own.

mod routes;

use heliograph_cluster_api::entities::{Transaction, TxnError};

use crate::node_set::NodeSet;

/// Whom the entity wants nothing of.
pub(crate) const BLOCKED_NODES: NodeSet = NodeSet("b/");
/// Those of them whom a radio blocked in a sealed message. What a gateway says in its name does not undo it.
pub(crate) const AUTHENTICATED_BLOCKS: NodeSet = NodeSet("bs/");
/// All web users, as radios block them.
pub(crate) const ALL_WEB_USERS: u32 = u32::MAX;
/// How many one account or radio blocks.
pub(crate) const MAX_BLOCKED_NODES: usize = 200;

/// What somebody wants who has had enough, or has thought better of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BlockChange {
    /// Nothing more of this node, or of [`ALL_WEB_USERS`].
    Block(u32),
    /// To hear of it again.
    Unblock(u32),
}

/// Whether the entity wants nothing of this node.
pub(crate) fn is_blocked(txn: &mut Transaction<'_>, number: u32) -> Result<bool, TxnError> {
    Ok(BLOCKED_NODES.contains(txn, number)? || BLOCKED_NODES.contains(txn, ALL_WEB_USERS)?)
}
