//! Finds the other node number of a radio that firmware 2.8 has renumbered.
//!
//! An account's rows keep the number under which they were written. A request looks up the radio's
//! other number and applies the rows of both, so a radio needs no list of its accounts.

use std::collections::BTreeSet;

use heliograph_cluster_api::entities::{Transaction, TxnError};
use heliograph_mesh_wire::NodeNum;

use crate::{
    cluster::{ClusterClient, ClusterError},
    model::{
        account::account_entity,
        blocklist::is_blocked,
        node::node_entity,
        node_set::NodeSet,
        radio_keys::AcceptedKeysRow,
        renumbering::{Renumbering, Reservation},
    },
};

/// The rows of a radio's entity that concern its other number.
pub(crate) struct NumberRows(Option<Renumbering>, Option<Reservation>);

impl NumberRows {
    pub(crate) fn load(txn: &mut Transaction<'_>) -> Result<Self, TxnError> {
        Ok(Self(Renumbering::load(txn)?, Reservation::load(txn)?))
    }
}

/// The node numbers of one radio, as one account sees them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RadioNumbers {
    /// The number that the radio uses now.
    pub(crate) current: u32,
    /// The number that the radio used before, or `current` if the number has not changed.
    pub(crate) previous: u32,
    /// The number to show to the account. The old number of an unlisted radio does not reveal the
    /// new number to an account that has never used the radio's key.
    pub(crate) shown: u32,
    /// Like `previous`, but it is also set while the change is not proved yet.
    blocked_as: u32,
}

impl RadioNumbers {
    /// Looks up the radio that has or had the number `number`.
    pub(crate) async fn find(
        cluster: &ClusterClient,
        account: &str,
        number: u32,
    ) -> Result<Self, ClusterError> {
        Ok(Self::find_all(cluster, account, &[number]).await?[0])
    }

    /// Looks up several radios, and returns them in the same order.
    pub(crate) async fn find_all(
        cluster: &ClusterClient,
        account: &str,
        numbers: &[u32],
    ) -> Result<Vec<Self>, ClusterError> {
        let entities = numbers.iter().copied().map(node_entity).collect();
        let rows = cluster.read_each(entities, NumberRows::load).await?;
        let accepted = accepted_keys(cluster, account, &rows).await?;
        let radios = numbers.iter().zip(&rows);
        Ok(radios.map(|(number, rows)| Self::new(*number, rows, &accepted)).collect())
    }

    /// Like [`Self::find`], for a caller that has read the radio's entity already.
    pub(crate) async fn from_rows(
        cluster: &ClusterClient,
        account: &str,
        number: u32,
        rows: &NumberRows,
    ) -> Result<Self, ClusterError> {
        let accepted = accepted_keys(cluster, account, std::slice::from_ref(rows)).await?;
        Ok(Self::new(number, rows, &accepted))
    }

    fn new(number: u32, rows: &NumberRows, accepted: &AcceptedKeysRow) -> Self {
        // If the account has accepted another key for the old number, it knows another radio there.
        let is_same_radio = |old, key| accepted.get(old).is_none_or(|accepted| accepted == key);
        let unchanged =
            Self { current: number, previous: number, shown: number, blocked_as: number };
        match *rows {
            NumberRows(Some(Renumbering { key, old, new, was_public }), _)
                if is_same_radio(old, key) =>
            {
                let shown = if was_public || accepted.get(old).is_some() { new } else { number };
                Self { current: new, previous: old, shown, blocked_as: old }
            }
            NumberRows(_, Some(Reservation { key, old, is_pinned: true, .. }))
                if is_same_radio(old, key) =>
            {
                Self { blocked_as: old, ..unchanged }
            }
            _ => unchanged,
        }
    }

    /// Returns the radio's one or two numbers.
    pub(crate) fn all(self) -> impl Iterator<Item = u32> {
        let previous = Some(self.previous).filter(|previous| *previous != self.current);
        std::iter::once(self.current).chain(previous)
    }

    /// Returns `true` if `numbers` contains one of the radio's numbers.
    pub(crate) fn is_among(self, numbers: &[u32]) -> bool {
        self.all().any(|number| numbers.contains(&number))
    }

    /// Returns `true` if the account's `set` contains one of the radio's numbers.
    pub(crate) fn is_in(self, txn: &mut Transaction<'_>, set: &NodeSet) -> Result<bool, TxnError> {
        Ok(set.contains(txn, self.current)? || set.contains(txn, self.previous)?)
    }

    /// Returns `true` if the account has blocked the radio under any of its numbers.
    pub(crate) fn is_blocked(self, txn: &mut Transaction<'_>) -> Result<bool, TxnError> {
        Ok(is_blocked(txn, self.current)? || is_blocked(txn, self.blocked_as)?)
    }
}

/// Reads the keys that `account` has accepted, unless no radio in `rows` has another number.
async fn accepted_keys(
    cluster: &ClusterClient,
    account: &str,
    rows: &[NumberRows],
) -> Result<AcceptedKeysRow, ClusterError> {
    if rows.iter().all(|rows| matches!(rows, NumberRows(None, None))) {
        return Ok(AcceptedKeysRow::default());
    }
    cluster.large().read(&account_entity(account), AcceptedKeysRow::load).await
}

/// Returns the ids to show for `radios`, in ascending order and without duplicates.
pub(crate) fn shown_ids(radios: &[RadioNumbers]) -> Vec<NodeNum> {
    let ids: BTreeSet<_> = radios.iter().map(|radio| NodeNum(radio.shown)).collect();
    ids.into_iter().collect()
}
