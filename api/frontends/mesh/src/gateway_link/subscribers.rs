//! Finds the accounts that receive a radio's plaintext message because they have linked the radio.

use futures_util::future::join;
use heliograph_cluster_api::entities::{Transaction, TxnError};

use crate::{
    cluster::{ClusterClient, ClusterError},
    model::{
        account::{AccountRow, account_entity},
        node::{RadioLink, node_entity, read_user},
        node_set::ALLOWED_NODES,
    },
    nodes::{reply_target::Candidate, text_routing::Route},
    plans::shared_allowlist::linked_by_groups,
    radio_numbers::RadioNumbers,
    services::Services,
};

/// Returns the subscriber behind `link`. Returns `None` if the account has no virtual node, if
/// `radio` is on neither its own nor its group's allowlist, or if the radio has blocked it.
pub(super) async fn resolve(
    Services { cluster, plans, .. }: &Services,
    radio: u32,
    route: &Route,
    link: &RadioLink,
) -> Result<Option<Candidate>, ClusterError> {
    let read_account = async {
        let radio =
            RadioNumbers::from_rows(cluster, &link.account, radio, &route.sender.numbers).await?;
        let read = |txn: &mut Transaction<'_>| {
            let account: AccountRow = txn.get("")?.unwrap_or_default();
            Ok::<_, TxnError>((radio, account, radio.is_in(txn, &ALLOWED_NODES)?))
        };
        cluster.large().read(&account_entity(&link.account), read).await
    };
    let (has_lapsed, account) = join(has_lapsed(cluster, link), read_account).await;
    if has_lapsed? {
        return Ok(None);
    }
    let (radio, account, is_listed) = account?;
    let Some(number) = account.node.as_ref().map(|node| node.number) else { return Ok(None) };
    if !is_listed && !radio.is_among(&linked_by_groups(cluster, plans, &link.account).await?) {
        return Ok(None);
    }
    Ok(route.contacts.subscriber(link, number, &account.numbers()))
}

/// Returns `true` if the radio has confirmed the link of an account that was deleted since. A user
/// who signs in again has none of the former node numbers, and would escape a STOP for them.
async fn has_lapsed(cluster: &ClusterClient, link: &RadioLink) -> Result<bool, ClusterError> {
    let Some(number) = link.known_as.filter(|_| link.is_confirmed) else { return Ok(false) };
    Ok(cluster.read(&node_entity(number), read_user).await?.as_ref() != Some(&link.account))
}
