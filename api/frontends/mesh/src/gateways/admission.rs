//! Admits several gateways on one MQTT login, such as that of the operator's broker.
//!
//! A gateway has either its own password or one shared login. A login speaks for another gateway
//! only while its [`AdmittedRow`] lists that gateway. The gateway's [`SharedLoginRow`] is written
//! before that entry and deleted after it, so a failed request never leaves an admission that the
//! operator cannot revoke.

use heliograph_cluster_api::entities::{Transaction, TxnError};

use super::{link_reports, transactions};
use crate::{
    cluster::{ClusterClient, ClusterError},
    model::gateway::{AdmittedRow, PasswordHash, SharedLoginRow, gateway_entity},
    txn_helpers::put_or_delete,
};

/// Maximum number of further gateways on one login. One connection processes their packets one
/// after the other, and must open all of them within the timeout of the login.
pub(crate) const MAX_ADMITTED: usize = 32;

/// The stored state of an MQTT login.
pub(crate) struct LoginState {
    pub(crate) password_hash: Option<PasswordHash>,
    pub(crate) admitted: Vec<u32>,
}

impl LoginState {
    /// Reads the login of the gateway that `txn` belongs to.
    pub(crate) fn read(txn: &mut Transaction<'_>) -> Result<Self, TxnError> {
        let AdmittedRow(admitted) = txn.get(AdmittedRow::KEY)?.unwrap_or_default();
        Ok(Self { password_hash: txn.get("")?, admitted })
    }

    /// Returns `true` if `gateway` is admitted, or if the login has room for it.
    pub(super) fn has_room_for(&self, gateway: u32) -> bool {
        self.admitted.len() < MAX_ADMITTED || self.admitted.contains(&gateway)
    }
}

/// Returns the gateway on whose login this gateway is admitted.
pub(crate) fn shared_login(txn: &mut Transaction<'_>) -> Result<Option<u32>, TxnError> {
    Ok(txn.get(SharedLoginRow::KEY)?.map(|SharedLoginRow(login)| login))
}

/// Admits `gateway` on the login of the gateway `login`, in place of its password or its previous
/// login. Returns `false` if the login is full.
pub(super) async fn admit(
    cluster: &ClusterClient,
    gateway: u32,
    login: u32,
) -> Result<bool, ClusterError> {
    let entity = gateway_entity(gateway);
    if cluster.read(&entity, shared_login).await? != Some(login) {
        revoke(cluster, gateway).await?;
    }
    let set_login = |txn: &mut Transaction<'_>| {
        link_reports::start_setup(txn);
        txn.put(SharedLoginRow::KEY, &SharedLoginRow(login));
        transactions::set_password(txn, None)
    };
    cluster.transact(&entity, set_login).await?;
    let add = |txn: &mut Transaction<'_>| {
        let mut state = LoginState::read(txn)?;
        let has_room = state.has_room_for(gateway);
        if has_room && !state.admitted.contains(&gateway) {
            state.admitted.push(gateway);
            txn.put(AdmittedRow::KEY, &AdmittedRow(state.admitted));
        }
        Ok::<_, TxnError>(has_room)
    };
    cluster.transact(&gateway_entity(login), add).await
}

/// Removes `gateway` from the login that it shares. Returns `false` if it shares none.
pub(super) async fn revoke(cluster: &ClusterClient, gateway: u32) -> Result<bool, ClusterError> {
    let entity = gateway_entity(gateway);
    let Some(login) = cluster.read(&entity, shared_login).await? else { return Ok(false) };
    let remove = |txn: &mut Transaction<'_>| {
        let mut admitted = LoginState::read(txn)?.admitted;
        admitted.retain(|other| *other != gateway);
        let row = (!admitted.is_empty()).then_some(AdmittedRow(admitted));
        put_or_delete(txn, AdmittedRow::KEY, row);
        Ok::<_, TxnError>(())
    };
    cluster.transact(&gateway_entity(login), remove).await?;
    let clear = |txn: &mut Transaction<'_>| {
        if shared_login(txn)? == Some(login) {
            txn.delete(SharedLoginRow::KEY);
        }
        Ok::<_, TxnError>(true)
    };
    cluster.transact(&entity, clear).await
}
