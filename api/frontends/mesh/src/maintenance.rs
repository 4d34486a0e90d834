//! The periodic maintenance task of the mesh frontend. It updates the metrics for the gateways'
//! message queues. It also asks the billing server for the status of open orders, in case a webhook
//! about a payment was lost.
//!
//! Only one cluster node, chosen by a lease, does this work.

use std::{sync::Arc, time::Duration};

use heliograph_cluster_api::entities::Transaction;
use heliograph_server::Problem;
use metrics::{counter, gauge};

use crate::{
    billing::{BillingService, OrderReconciler},
    cluster::ClusterClient,
    gateways::transactions,
    lease,
    metrics::{OLDEST_QUEUED_SECONDS, ORDERS_NEEDING_REVIEW, QUEUED_MESSAGES, REFUNDED_MESSAGES},
    model::gateway::{gateway_entity, gateway_list_entity},
    plans::refunds,
};

/// Time between two runs of the task that updates the mesh metrics and checks open orders for
/// payments.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(60);

/// Totals for the messages queued at all gateways.
#[derive(Default)]
struct QueueStats {
    messages: usize,
    oldest_secs: u64,
}

/// The periodic task that updates the mesh metrics and checks open orders for payments.
pub(crate) struct Maintenance {
    pub(crate) cluster: Arc<ClusterClient>,
    /// The billing service, or `None` if billing is not configured.
    pub(crate) billing: Option<Arc<BillingService>>,
    /// Random id that identifies this cluster node as a lease holder.
    pub(crate) lease_holder_id: u64,
}

impl Maintenance {
    /// Runs the maintenance loop. Never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut reconciler = OrderReconciler::default();
        loop {
            tokio::time::sleep(MAINTENANCE_INTERVAL).await;
            if let Err(problem) = self.tick(&mut reconciler).await {
                // The metrics and orders could not be updated because the cluster is unavailable.
                // The next iteration of the loop tries again.
                tracing::debug!(code = problem.code().as_str(), "mesh maintenance failed");
            }
        }
    }

    async fn tick(&self, reconciler: &mut OrderReconciler) -> Result<(), Problem> {
        let gateways =
            self.cluster.read(&gateway_list_entity(), transactions::list_gateways).await?;
        let holds_lease =
            !(gateways.is_empty() && self.billing.is_none()) && self.acquire_lease().await?;
        let mut stats = QueueStats::default();
        let now_ms = self.cluster.now_ms();
        // Only one cluster node, the holder of the lease for this task, reads the gateways' queues.
        // All other nodes therefore report zero queued messages.
        for (number, _) in gateways.into_iter().filter(|_| holds_lease) {
            let status =
                self.cluster.read(&gateway_entity(number), transactions::read_status).await?;
            let oldest_ms = status.oldest_queued_ms.unwrap_or(now_ms);
            stats.messages += status.queued;
            stats.oldest_secs = stats.oldest_secs.max(now_ms.saturating_sub(oldest_ms) / 1000);
        }
        gauge!(QUEUED_MESSAGES).set(stats.messages as f64);
        gauge!(OLDEST_QUEUED_SECONDS).set(stats.oldest_secs as f64);
        if holds_lease {
            let refunds_entity = refunds::refunds_entity();
            let count = self.cluster.read(&refunds_entity, refunds::total).await?;
            counter!(REFUNDED_MESSAGES).absolute(count);
        }
        // Poll the billing server for open orders last, so that the metrics above are updated even
        // if that server is down.
        let needs_review = match &self.billing {
            Some(billing) if holds_lease => reconciler.run_round(billing).await?,
            _ => 0,
        };
        gauge!(ORDERS_NEEDING_REVIEW).set(needs_review as f64);
        Ok(())
    }

    async fn acquire_lease(&self) -> Result<bool, Problem> {
        let acquire = |txn: &mut Transaction<'_>| {
            lease::try_acquire(txn, self.lease_holder_id, MAINTENANCE_INTERVAL)
        };
        Ok(self.cluster.transact(&gateway_list_entity(), acquire).await?)
    }
}
