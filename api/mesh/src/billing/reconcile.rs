//! Polls BTCPay for open orders in case their webhook was lost. A failing order does not block the
//! others.

use std::collections::BTreeSet;

use heliograph_server::Problem;

use super::{
    routes::BillingService,
    rows::{OrderStatus, open_orders_entity, order_entity},
    rules,
};

/// Consecutive failures that end a reconciliation round. The server is then probably down, and each
/// request can take 10 s of the 60 s interval.
const MAX_CONSECUTIVE_FAILURES: u32 = 5;

/// State that is kept between rounds of order reconciliation.
#[derive(Debug, Default)]
pub(crate) struct OrderReconciler {
    /// Id of the last polled order. The next round starts after it.
    cursor: String,
    /// Number of consecutive failed polls.
    consecutive_failures: u32,
    /// Orders that needed an operator's review when they were last polled.
    needs_review: BTreeSet<String>,
}

impl OrderReconciler {
    /// Polls the billing server for all open orders. Returns the number that need an operator's
    /// review.
    pub(crate) async fn run_round(&mut self, billing: &BillingService) -> Result<usize, Problem> {
        let ids = billing.cluster.read(&open_orders_entity(), rules::list_open_orders).await?;
        let (mut failed, mut last_error) = (0_u32, None);
        for id in self.start_round(ids) {
            let Some(entity) = order_entity(&id) else { continue };
            let result = billing.sync_order(&id, &entity).await;
            if let Err(problem) = &result {
                (failed, last_error) = (failed + 1, Some(problem.code()));
            }
            if !self.record(id, result.ok()) {
                break;
            }
        }
        if let Some(code) = last_error {
            tracing::warn!(failed, code = code.as_str(), "failed to reconcile orders, will retry");
        }
        Ok(self.needs_review.len())
    }

    /// Starts a round. Takes sorted order ids and returns them in polling order, starting after the
    /// cursor.
    fn start_round(&mut self, mut ids: Vec<String>) -> Vec<String> {
        self.consecutive_failures = 0;
        self.needs_review.retain(|id| ids.binary_search(id).is_ok());
        let resume_at = ids.partition_point(|id| *id <= self.cursor);
        ids.rotate_left(resume_at);
        ids
    }

    /// Records an order's status, or `None` if the poll failed. Returns `true` if the round should
    /// continue.
    fn record(&mut self, id: String, status: Option<OrderStatus>) -> bool {
        self.consecutive_failures =
            if status.is_some() { 0 } else { self.consecutive_failures + 1 };
        if status == Some(OrderStatus::NeedsReview) {
            self.needs_review.insert(id.clone());
        } else if status.is_some() {
            self.needs_review.remove(&id);
        }
        self.cursor = id;
        self.consecutive_failures < MAX_CONSECUTIVE_FAILURES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs one round in which each letter of `ids` is an order. Returns the polled ids.
    fn run_round(
        reconciler: &mut OrderReconciler,
        ids: &str,
        status: impl Fn(&str) -> Option<OrderStatus>,
    ) -> String {
        let mut polled = String::new();
        for id in reconciler.start_round(ids.chars().map(String::from).collect()) {
            polled.push_str(&id);
            if !reconciler.record(id.clone(), status(&id)) {
                break;
            }
        }
        polled
    }

    #[test]
    fn round_stops_after_repeated_failures_and_resumes_at_cursor() {
        let mut reconciler = OrderReconciler::default();
        assert_eq!(run_round(&mut reconciler, "abcdefg", |_| None), "abcde");
        assert_eq!(run_round(&mut reconciler, "abcdefg", |_| None), "fgabc");
        let only_g_succeeds = |id: &str| (id == "g").then_some(OrderStatus::Open);
        assert_eq!(run_round(&mut reconciler, "abcdefg", only_g_succeeds), "defgabc");
    }

    #[test]
    fn order_needs_review_until_resolved_or_unlisted() {
        let mut reconciler = OrderReconciler::default();
        run_round(&mut reconciler, "abc", |_| Some(OrderStatus::NeedsReview));
        run_round(&mut reconciler, "ab", |id| (id == "a").then_some(OrderStatus::Paid));
        assert_eq!(reconciler.needs_review, BTreeSet::from(["b".to_owned()]));
    }
}
