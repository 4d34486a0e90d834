//! The stored link between the node numbers that one radio has before and after firmware 2.8.
//!
//! `nodes::renumbering` explains how these rows are created.

use heliograph_cluster_api::entities::{Transaction, TxnError, impl_row};
use serde::{Deserialize, Serialize};

/// Holds a node number for the radio that will get the number with firmware 2.8. Stored in the
/// entity of that future number.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Reservation {
    /// The public key from which the reserved number is derived.
    #[serde(with = "serde_bytes")]
    pub(crate) key: [u8; 32],
    /// The number under which the relay knows the key.
    pub(crate) old: u32,
    /// Whether the key is the pinned key of `old`. Otherwise, only `blocked` follows the key.
    pub(crate) is_pinned: bool,
    /// The web users that the radio has blocked, each with whether the STOP was encrypted.
    pub(crate) blocked: Vec<(u32, bool)>,
    /// Whether the radio has proved the key under the reserved number.
    pub(crate) is_proved: bool,
}
impl_row!(Reservation, Client);

impl Reservation {
    /// The row's key, and the name of the timer that deletes the row.
    pub(crate) const KEY: &str = "reserved";

    /// Reads the row from the node's entity.
    pub(crate) fn load(txn: &mut Transaction<'_>) -> Result<Option<Self>, TxnError> {
        txn.get(Self::KEY)
    }

    /// Returns the node numbers in the radio's blocklist.
    pub(crate) fn blocked_users(&self) -> Vec<u32> {
        self.blocked.iter().map(|(user, _)| *user).collect()
    }
}

/// A proved change of a radio's node number. Stored permanently in the entities of both numbers,
/// because accounts keep the old number in their blocklists and allowlists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Renumbering {
    /// The radio's public key.
    #[serde(with = "serde_bytes")]
    pub(crate) key: [u8; 32],
    /// The number before the upgrade.
    pub(crate) old: u32,
    /// The number that is derived from `key`.
    pub(crate) new: u32,
    /// Whether every account could look up the radio under its old number.
    pub(crate) was_public: bool,
}
impl_row!(Renumbering, Client);

impl Renumbering {
    /// Key of this row.
    pub(crate) const KEY: &str = "renumbered";

    /// Reads the row from the node's entity.
    pub(crate) fn load(txn: &mut Transaction<'_>) -> Result<Option<Self>, TxnError> {
        txn.get(Self::KEY)
    }

    /// Reads the row, if the transaction's entity is that of the old number.
    pub(crate) fn load_if_old(txn: &mut Transaction<'_>) -> Result<Option<Self>, TxnError> {
        Ok(Self::load(txn)?.filter(|row| txn.entity().key.as_str() == format!("{:08x}", row.old)))
    }
}

/// Returns the key that this node number is kept for, even while no radio uses the number.
pub(crate) fn reserved_key(txn: &mut Transaction<'_>) -> Result<Option<[u8; 32]>, TxnError> {
    let reserved = Reservation::load(txn)?.map(|row| row.key);
    Ok(Renumbering::load(txn)?.map(|row| row.key).or(reserved))
}
