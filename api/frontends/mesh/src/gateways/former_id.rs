//! Finds the gateway whose radio has a new node number after an upgrade to firmware 2.8.
//!
//! A gateway keeps the id under which it was added. Its password, admission, pause, airtime and
//! queue therefore stay where they are, and so do the routes of the radios in its range.

use heliograph_cluster_api::entities::{Transaction, TxnError};

use super::admission::shared_login;
use crate::{
    cluster::{ClusterClient, ClusterError},
    model::{
        gateway::{PasswordHash, gateway_entity},
        link_report::LinkReport,
        node::node_entity,
        renumbering::{Renumbering, Reservation},
    },
};

/// The id that a gateway had before its radio was upgraded.
#[derive(Clone, Copy)]
pub(crate) struct FormerId {
    pub(crate) number: u32,
    /// Whether the radio has proved its key under the new number.
    pub(crate) is_proved: bool,
}

/// Returns the gateway whose key leads to the node number `number`. Returns `None` if the operator
/// has added `number` as a gateway of its own.
pub(crate) async fn find(
    cluster: &ClusterClient,
    number: u32,
) -> Result<Option<FormerId>, ClusterError> {
    let read = |txn: &mut Transaction<'_>| {
        let renumbered = Renumbering::load(txn)?.filter(|row| row.new == number);
        let reserved = Reservation::load(txn)?.filter(|row| row.is_pinned);
        let proved = renumbered.map(|row| FormerId { number: row.old, is_proved: true });
        let reserved = reserved.map(|row| FormerId { number: row.old, is_proved: row.is_proved });
        Ok::<_, TxnError>(proved.or(reserved))
    };
    let Some(former) = cluster.read(&node_entity(number), read).await? else { return Ok(None) };
    let is_gateway = |txn: &mut Transaction<'_>| {
        Ok::<_, TxnError>(is_added(txn)? || txn.get::<LinkReport>(LinkReport::KEY)?.is_some())
    };
    let is_same_gateway = cluster.read(&gateway_entity(former.number), is_gateway).await?
        && !cluster.read(&gateway_entity(number), is_added).await?;
    Ok(is_same_gateway.then_some(former))
}

/// Returns the id of the gateway that an operator means by `number`.
pub(super) async fn resolve(cluster: &ClusterClient, number: u32) -> Result<u32, ClusterError> {
    let former = find(cluster, number).await?.filter(|former| former.is_proved);
    Ok(former.map_or(number, |former| former.number))
}

/// Returns `true` if the gateway has a password or a shared login.
pub(crate) fn is_added(txn: &mut Transaction<'_>) -> Result<bool, TxnError> {
    Ok(txn.get::<PasswordHash>("")?.is_some() || shared_login(txn)?.is_some())
}
