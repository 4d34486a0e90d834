//! Looks after orders whose webhook never came. One that cannot be settled keeps no other from it.

use std::collections::BTreeSet;

use heliograph_server::Problem;

use super::{
    rows::{OrderStatus, open_orders_entity, order_entity},
    rules,
};
use crate::state::MeshState;

/// Failures in a row that end a round: then it is the server that is away, and each may take ten seconds of the minute.
const MAX_CONSECUTIVE_FAILURES: u32 = 5;

/// What a node remembers from one round through the orders to the next.
#[derive(Debug, Default)]
pub(crate) struct OrderReconciler {
    /// The order that was asked for last: the next round begins behind it.
    cursor: String,
    /// How many have failed in a row.
    consecutive_failures: u32,
    /// Those that somebody has to look at, as was last heard of them.
    needs_review: BTreeSet<String>,
}

impl OrderReconciler {
    /// Begins a round through these orders, which are sorted. Answers them as they have their turn.
    fn start_round(&mut self, mut ids: Vec<String>) -> Vec<String> {
        self.consecutive_failures = 0;
        self.needs_review.retain(|id| ids.binary_search(id).is_ok());
        let resume_at = ids.partition_point(|id| *id <= self.cursor);
        ids.rotate_left(resume_at);
        ids
    }

    /// Notes how far an order is; `None` where that was not found out. Answers whether the round goes on.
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

impl MeshState {
    /// Asks the billing server for all open orders. Answers how many somebody has to look at.
    pub(crate) async fn reconcile_orders(
        &self,
        reconciler: &mut OrderReconciler,
    ) -> Result<usize, Problem> {
        let ids = self
            .entities
            .read(&open_orders_entity(), self.deadline(), rules::list_open_orders)
            .await?;
        let (mut failed, mut last_error) = (0_u32, None);
        for id in reconciler.start_round(ids) {
            let Some(entity) = order_entity(&id) else { continue };
            let result = self.sync_order(&id, &entity).await;
            if let Err(problem) = &result {
                (failed, last_error) = (failed + 1, Some(problem.code()));
            }
            if !reconciler.record(id, result.ok()) {
                break;
            }
        }
        if let Some(code) = last_error {
            tracing::warn!(failed, code = code.as_str(), "orders are left for the next round");
        }
        Ok(reconciler.needs_review.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One round through orders that are a letter each; answers those that were asked for.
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
