//! Compares all invoices with their orders after a shard has started a new epoch.
//!
//! BTCPay does not send a webhook again once the cluster has confirmed it, so this scan is the only
//! way to find the payments that a restore has lost. The scan only lists the affected orders as
//! open. The polling of open orders then updates them.

use heliograph_cluster_api::entities::{Transaction, impl_row};
use heliograph_server::Problem;
use serde::{Deserialize, Serialize};

use super::{
    btcpay::BillingConfig,
    routes::BillingService,
    rows::{ORDER_KIND, open_orders_entity},
};

/// Number of invoices per request. A page of about 200 KB stays well below the response limit.
const PAGE_SIZE: usize = 100;
/// Maximum number of pages per round, so that a round takes less than the 60 s between rounds.
const MAX_PAGES_PER_ROUND: usize = 10;
/// Key prefix of an [`InvoiceScanRow`] in the list of open orders. It sorts after all order ids.
const SCAN_PREFIX: &str = "scan";

/// The progress of the latest scan of one store, so that a node with a wrong store cannot complete
/// the scan of the right one. The default value means that no scan was ever needed.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct InvoiceScanRow {
    /// The sum of the epochs of all shards when the scan started.
    epochs: u64,
    /// The number of invoices that are already compared, or `None` if the scan is complete.
    position: Option<usize>,
}
impl_row!(InvoiceScanRow, Cluster { bound: "One row per store that was configured" });

/// Starts a scan if any shard has a new epoch, and continues an incomplete scan.
///
/// BTCPay lists the newest invoice first. A new invoice therefore makes the scan repeat an invoice,
/// and never skip one.
pub(super) async fn run_round(billing: &BillingService) -> Result<(), Problem> {
    let (cluster, list) = (billing.cluster.large(), open_orders_entity());
    let mut epochs = 0_u64;
    // Each shard has one index, which provides access to that shard's epoch.
    for index in cluster.entities.indexes(ORDER_KIND)? {
        epochs = epochs.wrapping_add(cluster.read(&index, |txn| txn.epoch()).await?.0);
    }
    let BillingConfig { url, store_id, .. } = &billing.btcpay()?.config;
    let key = format!("{SCAN_PREFIX}/{}", blake3::hash(format!("{url} {store_id}").as_bytes()));
    let read = |txn: &mut Transaction<'_>| txn.get::<InvoiceScanRow>(&key);
    let stored = cluster.read(&list, read).await?.unwrap_or_default();
    let mut position = if stored.epochs == epochs { stored.position } else { Some(0) };
    for _ in 0..MAX_PAGES_PER_ROUND {
        let Some(skip) = position else { break };
        let (invoices, count) = billing.btcpay()?.list_page(skip, PAGE_SIZE).await?;
        for invoice in &invoices {
            billing.repair_order(invoice).await?;
        }
        position = (count > 0).then_some(skip + count);
        cluster.write(&list, |txn| txn.put(&key, &InvoiceScanRow { epochs, position })).await?;
        if position.is_none() {
            tracing::info!(invoices = skip, "compared all invoices with their orders");
        }
    }
    Ok(())
}
