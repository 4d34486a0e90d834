//! Finds the accounts that receive a radio's plaintext message because they have linked the radio.

use heliograph_cluster_api::entities::{Transaction, TxnError};

use crate::{
    cluster::ClusterError,
    model::{
        account::{AccountRow, account_entity},
        node::{RadioLink, node_entity},
        node_set::ALLOWED_NODES,
    },
    plans::shared_allowlist::linked_by_groups,
    radio_numbers::RadioNumbers,
    services::Services,
};

/// An account whose link to a radio is in effect.
pub(super) struct Subscriber {
    /// Node number of the account's virtual node.
    pub(super) number: u32,
    /// Whether the radio must be told that the account receives its messages.
    pub(super) needs_notice: bool,
}

/// Returns the subscriber behind `link`. Returns `None` if the account has no virtual node, if
/// `radio` is on neither its own nor its group's allowlist, or if the radio has blocked it.
pub(super) async fn resolve(
    Services { cluster, plans, .. }: &Services,
    radio: u32,
    link: &RadioLink,
) -> Result<Option<Subscriber>, ClusterError> {
    let numbers = RadioNumbers::find(cluster, &link.account, radio).await?;
    let read = |txn: &mut Transaction<'_>| {
        let node = txn.get::<AccountRow>("")?.and_then(|account| account.node);
        Ok::<_, TxnError>((node.map(|node| node.number), numbers.is_in(txn, &ALLOWED_NODES)?))
    };
    let (Some(number), is_listed) = cluster.read(&account_entity(&link.account), read).await?
    else {
        return Ok(None);
    };
    if !is_listed && !numbers.is_among(&linked_by_groups(cluster, plans, &link.account).await?) {
        return Ok(None);
    }
    let check = |txn: &mut Transaction<'_>| {
        let subscriber = Subscriber { number, needs_notice: link.needs_notice(number, txn.now()?) };
        Ok::<_, TxnError>(link.is_allowed(txn, number)?.then_some(subscriber))
    };
    cluster.read(&node_entity(radio), check).await
}
