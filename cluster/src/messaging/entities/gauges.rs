//! Gauges for the entity message queues and dead letters of the shards that this node leads.

use std::{sync::Arc, time::Duration};

use heliograph_cluster_api::admin::IssueKind;

use crate::{
    LocalShards,
    health::NodeHealth,
    machine::entities::queries::{self, EntityCounts},
    telemetry::metrics,
};

/// Interval between gauge updates. Each update reads one row per shard.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Updates the entity gauges periodically until the future is dropped.
pub(crate) async fn report_gauges(shards: Arc<LocalShards>, health: Arc<NodeHealth>) {
    loop {
        tokio::time::sleep(REPORT_INTERVAL).await;
        let led_shards = shards.all().into_iter().filter(|shard| shard.fence().is_some());
        // Ignore read errors here, because storage failures are reported elsewhere.
        let counts = led_shards.filter_map(|shard| shard.read(|rows| queries::counts(rows)).ok());
        let EntityCounts {
            inbox_len,
            idempotency_keys,
            outbox_len,
            dead_letters: [rejected, faulty],
        } = counts.fold(EntityCounts::default(), EntityCounts::merge);
        ::metrics::gauge!(metrics::ENTITY_INBOX).set(inbox_len as f64);
        ::metrics::gauge!(metrics::ENTITY_OUTBOX).set(outbox_len as f64);
        ::metrics::gauge!(metrics::ENTITY_IDEMPOTENCY_KEYS).set(idempotency_keys as f64);
        for reason in IssueKind::ALL {
            let count = match reason {
                IssueKind::MessageRejected => rejected,
                IssueKind::MessageFaulty => faulty,
                IssueKind::DiskSpace => health.disk.is_low_on_space().into(),
            };
            ::metrics::gauge!(metrics::PENDING_ISSUES, "reason" => reason.to_string())
                .set(count as f64);
        }
    }
}
