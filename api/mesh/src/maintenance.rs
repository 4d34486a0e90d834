//! Periodic maintenance: reconciles orders whose webhook never arrived and updates the queue
//! metrics.
//!
//! Only the cluster node that holds the maintenance lease does this work.

use std::{sync::Arc, time::Duration};

use heliograph_cluster_api::entities::Transaction;
use heliograph_server::Problem;
use metrics::{counter, gauge};

use crate::{
    billing::OrderReconciler,
    gateways::{gateway_entity, rules},
    lease,
    metrics::{OLDEST_QUEUED_SECONDS, ORDERS_NEEDING_REVIEW, QUEUED_MESSAGES, REFUNDED_MESSAGES},
    model::gateway::gateway_list_entity,
    plans::refunds,
    state::MeshState,
};

/// Time between two maintenance runs.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(60);

/// Totals for the messages queued at all gateways.
#[derive(Default)]
struct QueueStats {
    messages: usize,
    oldest_secs: u64,
}

impl MeshState {
    /// Runs the maintenance loop. Never returns.
    pub(crate) async fn run_maintenance(self: Arc<Self>) {
        let mut reconciler = OrderReconciler::default();
        loop {
            tokio::time::sleep(MAINTENANCE_INTERVAL).await;
            if let Err(problem) = self.maintenance_tick(&mut reconciler).await {
                // The cluster is unavailable. The next tick retries.
                tracing::debug!(code = problem.code().as_str(), "mesh maintenance failed");
            }
        }
    }

    async fn maintenance_tick(&self, reconciler: &mut OrderReconciler) -> Result<(), Problem> {
        let gateways = self
            .entities
            .read(&gateway_list_entity(), self.deadline(), rules::list_gateways)
            .await?;
        let holds_lease = !(gateways.is_empty() && self.btcpay.is_none())
            && self.acquire_maintenance_lease().await?;
        let mut stats = QueueStats::default();
        let now_ms = self.now_ms();
        // A node without the lease reads no gateways and reports zero.
        for (number, _) in gateways.into_iter().filter(|_| holds_lease) {
            let status = self
                .entities
                .read(&gateway_entity(number), self.deadline(), rules::read_status)
                .await?;
            let oldest_ms = status.oldest_queued_ms.unwrap_or(now_ms);
            stats.messages += status.queued;
            stats.oldest_secs = stats.oldest_secs.max(now_ms.saturating_sub(oldest_ms) / 1000);
        }
        gauge!(QUEUED_MESSAGES).set(stats.messages as f64);
        gauge!(OLDEST_QUEUED_SECONDS).set(stats.oldest_secs as f64);
        if holds_lease {
            let refunds_entity = refunds::refunds_entity();
            let count =
                self.entities.read(&refunds_entity, self.deadline(), refunds::total).await?;
            counter!(REFUNDED_MESSAGES).absolute(count);
        }
        // Reconcile last, so that the queue metrics are updated even if the billing server is down.
        let should_reconcile = holds_lease && self.btcpay.is_some();
        let needs_review =
            if should_reconcile { self.reconcile_orders(reconciler).await? } else { 0 };
        gauge!(ORDERS_NEEDING_REVIEW).set(needs_review as f64);
        Ok(())
    }

    async fn acquire_maintenance_lease(&self) -> Result<bool, Problem> {
        let acquire = |txn: &mut Transaction<'_>| {
            lease::try_acquire(txn, self.lease_holder_id, MAINTENANCE_INTERVAL)
        };
        let (idempotency_key, deadline) = (self.entities.new_idempotency_key(), self.deadline());
        Ok(self
            .entities
            .transact(&gateway_list_entity(), idempotency_key, deadline, acquire)
            .await?)
    }
}
