//! Leads an operator from a node id that was seen on the mesh to the responsible accounts.

use std::{collections::BTreeSet, time::Duration};

use heliograph_cluster_api::entities::{Transaction, TxnError, impl_row};
use serde::{Deserialize, Serialize};

use super::reply_target;
use crate::model::{
    account::{DELETED_ACCOUNT, SERVICE_ACCOUNT},
    node::{NodeMessage, list_deliveries, read_owner},
};

/// Time for which a node number still leads to its deleted account. Without it, an abuser could
/// avoid a suspension by deleting the account before a complaint reaches the operator.
const FORMER_OWNER_TTL: Duration = Duration::from_secs(30 * 24 * 60 * 60);
const FORMER_OWNER_KEY: &str = "former-owner";

/// The name of the deleted account that owned this node number.
#[derive(Serialize, Deserialize)]
struct FormerOwnerRow(String);
impl_row!(FormerOwnerRow, ClientWithTimer);

/// Records that the deleted `account` owned this node number.
pub(super) fn remember_former_owner(txn: &mut Transaction<'_>, account: &str) {
    txn.put(FORMER_OWNER_KEY, &FormerOwnerRow(account.to_owned()));
    txn.set_timer(FORMER_OWNER_KEY, FORMER_OWNER_TTL, &NodeMessage::ExpireFormerOwner);
}

/// Forgets the deleted account that owned this node number.
pub(super) fn forget_former_owner(txn: &mut Transaction<'_>) {
    txn.delete(FORMER_OWNER_KEY);
}

/// Returns the web user's account that owns this node number, or that owned it until recently.
pub(crate) fn owner(txn: &mut Transaction<'_>) -> Result<Option<String>, TxnError> {
    let owner = read_owner(txn)?;
    if owner.as_deref() == Some(DELETED_ACCOUNT) {
        return Ok(txn.get::<FormerOwnerRow>(FORMER_OWNER_KEY)?.map(|row| row.0));
    }
    Ok(owner.filter(|name| name != SERVICE_ACCOUNT))
}

/// Returns the owner of a virtual node, or the accounts that recently sent plaintext messages to a
/// radio. A radio sees only the gateway's node id on such a message.
pub(crate) fn accounts(txn: &mut Transaction<'_>) -> Result<Vec<String>, TxnError> {
    let mut accounts = Vec::from_iter(owner(txn)?);
    let pending = list_deliveries(txn, "")?.into_iter().map(|delivery| delivery.request);
    let plaintext = pending.filter(|request| !request.is_encrypted());
    accounts.extend(plaintext.map(|request| request.account));
    accounts.extend(reply_target::list_authors(txn)?.into_iter().map(|(_, author)| author.account));
    let mut seen = BTreeSet::from([SERVICE_ACCOUNT.to_owned()]);
    accounts.retain(|account| seen.insert(account.clone()));
    Ok(accounts)
}
