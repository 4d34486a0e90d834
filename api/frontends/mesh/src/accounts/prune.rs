//! The admin route that deletes the throwaway accounts of one network.

use std::sync::Arc;

use axum::extract::State;
use futures_util::future::try_join_all;
use heliograph_cluster_api::entities::{RowRange, Transaction, TxnError};
use heliograph_mesh_wire::api::{PruneAccountsRequest, PrunedAccounts};
use heliograph_server::{AuditDetails, Json, Problem};
use serde_json::json;

use super::lifecycle;
use crate::{
    cluster::ClusterClient,
    codes,
    model::{
        account::{ACCOUNT_KIND, AccountRow, account_entity},
        grant::QuotaUsage,
        node::{NodeMessage, node_entity},
        origin,
    },
    request::{BodyProblems, invalid_field},
};

/// Number of accounts that one request examines. Deleting this many takes about a second.
const PAGE_SIZE: usize = 64;
/// Number of accounts that are deleted concurrently. Each deletion reads up to 4 MiB.
const CONCURRENCY: usize = 8;

/// Deletes the accounts that were recently created from one network.
///
/// Accounts with a paid, granted or shared plan are kept. Each request examines at most 64
/// accounts. Repeat it with the new cursor until `next` is null.
#[utoipa::path(
    post, path = "/admin/v1/mesh/prune", tag = "Mesh", operation_id = "mesh_prune_accounts",
    request_body = PruneAccountsRequest,
    responses(
        (status = 200, description = "The result for one page", body = PrunedAccounts),
        BodyProblems, codes::UNAVAILABLE,
    ),
)]
pub(crate) async fn prune_accounts(
    State(cluster): State<Arc<ClusterClient>>,
    audit: AuditDetails,
    Json(request): Json<PruneAccountsRequest>,
) -> Result<Json<PrunedAccounts>, Problem> {
    let page = scan_page(&cluster, &request).await?;
    let PruneAccountsRequest { network, first_seen_within, dry_run, .. } = request;
    audit.new_value(
        json!({ "network": network, "first_seen_within": first_seen_within, "dry_run": dry_run }),
    );
    let mut deleted = 0;
    for batch in page.chunks(CONCURRENCY) {
        let results = batch.iter().map(|(key, name)| prune_account(&cluster, name, key, dry_run));
        deleted += try_join_all(results).await?.into_iter().map(u64::from).sum::<u64>();
    }
    if !dry_run && deleted > 0 {
        tracing::info!(accounts = deleted, "operator pruned Meshtastic accounts");
    }
    let next = page.get(PAGE_SIZE - 1).map(|(key, _)| key.clone());
    Ok(Json(PrunedAccounts { deleted, kept: page.len() as u64 - deleted, next }))
}

/// Returns the index key and the name of the next accounts that match the request.
async fn scan_page(
    cluster: &ClusterClient,
    request: &PruneAccountsRequest,
) -> Result<Vec<(String, String)>, Problem> {
    let network = request.network.parse().map_err(|_| {
        invalid_field("network", "invalid", "must be a network id from `heliograph devices usage`")
    })?;
    let since_ms = cluster.now_ms().saturating_sub(request.first_seen_within.saturating_mul(1000));
    let after = format!("{}\0", request.cursor.as_deref().unwrap_or_default());
    let from = origin::index_prefix(network, since_ms).max(after);
    let to = origin::index_prefix(network, u64::MAX);
    let page = cluster.scan_index(ACCOUNT_KIND, RowRange::new(from, to, PAGE_SIZE)).await?;
    Ok(page.into_iter().map(|(key, account)| (key, account.key.as_str().to_owned())).collect())
}

async fn prune_account(
    cluster: &ClusterClient,
    name: &str,
    index_key: &str,
    is_dry_run: bool,
) -> Result<bool, Problem> {
    let (entity, body) = (account_entity(name), |txn: &mut Transaction<'_>| prune(txn, index_key));
    Ok(match is_dry_run {
        // A read discards the transaction's writes.
        true => cluster.read(&entity, body).await?,
        false => cluster.transact(&entity, body).await?,
    })
}

/// Deletes the account and returns `true`, unless it has a plan or no longer has `index_key`.
///
/// To free all rows, this keeps neither the quota usage nor a tombstone that revokes tokens. The
/// owner could get a new quota and a new token with another key anyway.
fn prune(txn: &mut Transaction<'_>, index_key: &str) -> Result<bool, TxnError> {
    let mut account: AccountRow = txn.get("")?.unwrap_or_default();
    let has_plan = account.grant.is_some()
        || !account.suspended_grants.is_empty()
        || !account.shared_grants.is_empty();
    if has_plan || origin::index_key(txn)?.as_deref() != Some(index_key) {
        return Ok(false);
    }
    // Radios may still reply to a number that has exchanged messages, so it stays reserved.
    account.node.take_if(|_| account.last_change_seq == 0 && account.send_due_ms == 0);
    let release = NodeMessage::ReleaseNumber(txn.entity().key.as_str().to_owned());
    for number in &account.node_attempts {
        if account.node.as_ref().is_none_or(|node| node.number != *number) {
            txn.send_to_entity(&node_entity(*number), &release);
        }
    }
    txn.put("", &AccountRow { usage: QuotaUsage::default(), ..account });
    lifecycle::delete_account(txn)?;
    Ok(true)
}
