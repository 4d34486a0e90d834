//! Finds the accounts that receive a radio's plaintext message because they have linked the radio.

use heliograph_cluster_api::entities::{Transaction, TxnError};

use crate::{
    cluster::ClusterError,
    model::{
        account::{AccountRow, account_entity},
        node::{RadioLink, node_entity, read_user},
        node_set::ALLOWED_NODES,
    },
    nodes::reply_target::{Candidate, Relation},
    plans::shared_allowlist::linked_by_groups,
    radio_numbers::RadioNumbers,
    services::Services,
};

/// Returns the subscriber behind `link`. Returns `None` if the account has no virtual node, if
/// `radio` is on neither its own nor its group's allowlist, or if the radio has blocked it.
pub(super) async fn resolve(
    Services { cluster, plans, .. }: &Services,
    radio: u32,
    link: &RadioLink,
) -> Result<Option<Candidate>, ClusterError> {
    // A confirmation ends when the account is deleted. A user who signs in again has none of the
    // former node numbers, and would escape a STOP for them.
    if let Some(number) = link.known_as.filter(|_| link.is_confirmed)
        && cluster.read(&node_entity(number), read_user).await?.as_ref() != Some(&link.account)
    {
        return Ok(None);
    }
    let numbers = RadioNumbers::find(cluster, &link.account, radio).await?;
    let read = |txn: &mut Transaction<'_>| {
        let AccountRow { node, former_numbers, .. } = txn.get("")?.unwrap_or_default();
        let is_listed = numbers.is_in(txn, &ALLOWED_NODES)?;
        Ok::<_, TxnError>((node.map(|node| node.number), former_numbers, is_listed))
    };
    let (Some(number), mut own_numbers, is_listed) =
        cluster.read(&account_entity(&link.account), read).await?
    else {
        return Ok(None);
    };
    own_numbers.push(number);
    if !is_listed && !numbers.is_among(&linked_by_groups(cluster, plans, &link.account).await?) {
        return Ok(None);
    }
    let relation =
        if link.is_confirmed { Relation::ConfirmedLink } else { Relation::UnconfirmedLink };
    let check = |txn: &mut Transaction<'_>| {
        let (account, needs_notice) = (link.account.clone(), link.needs_notice(number, txn.now()?));
        let subscriber = Candidate { account, number, relation, needs_notice };
        Ok::<_, TxnError>(link.is_allowed(txn, &own_numbers)?.then_some(subscriber))
    };
    cluster.read(&node_entity(radio), check).await
}
