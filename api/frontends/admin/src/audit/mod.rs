//! The audit log of the admin API: changes, sign-ins and denied requests.
//!
//! A node first writes each record to its log output, which needs no quorum. It then stores the
//! record in the cluster, where the CLI and the console can read it.
//!
//! - [`record`]: decides which requests are recorded, and formats the log line.
//! - [`store`]: the replicated rows.
//! - [`values`]: looks up the old values of changes to the cluster.

mod record;
mod store;
pub(crate) mod values;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use axum::extract::State;
use heliograph_admin_wire::{AuditCategory, AuditEntries, AuditEntry, AuditQuery, AuditResult};
use heliograph_cluster_api::{
    Env,
    admin::{ClusterAdmin, NodeNumber},
    entities::{ChangeError, Entities},
};
use heliograph_server::{AuditEvent, Json, Problem, Query, Rate, RateLimiter, codes};
use metrics::counter;
use tokio::{
    sync::mpsc,
    time::{Instant, sleep},
};

pub(crate) use self::{record::SIGN_IN, store::AUDIT};
use crate::{
    error::ClusterProblems,
    metrics::{AUDIT_UNSTORED, DENIED_REQUESTS},
};

/// Maximum number of records that wait in memory, for example while the Raft group that stores the
/// audit log has no leader. Further records appear only in the node's log output.
const QUEUE_CAPACITY: usize = 256;
/// Number of attempts to store a record. Together they outlast an outage of 10 minutes.
const MAX_STORE_ATTEMPTS: u32 = 60;
/// Delay between two attempts to store a record.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// With [`DENIAL_COST`], allows each actor a burst of 20 denied records, and then one in 10 s. All
/// unknown callers share one limit, so they can add at most 4 MB to a node's log per day.
const DENIAL_RATE: Rate = Rate { per_second: 1, burst: 200 };
const DENIAL_COST: u32 = 10;

/// The destination of a node's audit records, besides the cluster.
#[derive(Clone, Copy, Debug)]
pub struct AuditOutput {
    /// The id of this node.
    pub node: NodeNumber,
    /// Writes one line, which has no line break at its end. It must not block for long.
    pub write_line: fn(&str),
}

/// Handle for writing audit records.
pub(crate) struct AuditLog {
    queue: mpsc::Sender<AuditEntry>,
    output: Option<AuditOutput>,
    env: Env,
    /// Limits the denied records of each actor.
    denials: RateLimiter<Option<String>>,
    /// The numbers of denied requests that were left out, for known and for unknown callers.
    suppressed: [AtomicU64; 2],
}

impl AuditLog {
    /// Returns the audit log and its writer task, which the caller must spawn.
    pub(crate) fn new(
        entities: Entities,
        env: Env,
        output: Option<AuditOutput>,
    ) -> (Self, impl Future<Output = ()> + Send) {
        let (queue, mut entries) = mpsc::channel(QUEUE_CAPACITY);
        let write = async move {
            while let Some(entry) = entries.recv().await {
                store_with_retries(&entities, &entry).await;
            }
        };
        let (denials, suppressed) = (RateLimiter::new(), Default::default());
        (Self { queue, output, env, denials, suppressed }, write)
    }

    /// Records a request, if it is a change, a sign-in or a denied attempt.
    pub(crate) fn record(&self, event: AuditEvent<'_>) {
        let Some(mut entry) = record::entry(event) else { return };
        if entry.result == AuditResult::Denied {
            counter!(DENIED_REQUESTS, "category" => entry.category.name()).increment(1);
            let suppressed = &self.suppressed[usize::from(entry.actor.is_none())];
            let now = Instant::now();
            if !self.denials.would_allow(&entry.actor, DENIAL_COST, DENIAL_RATE, now) {
                suppressed.fetch_add(1, Ordering::Relaxed);
                return;
            }
            self.denials.overdraw(&entry.actor, DENIAL_COST, DENIAL_RATE, now);
            entry.suppressed = suppressed.swap(0, Ordering::Relaxed);
        }
        self.write(entry);
    }

    /// Records each node that this node admits without a join token. Never returns.
    pub(crate) async fn record_admissions((log, admin): (Arc<Self>, Arc<dyn ClusterAdmin>)) {
        loop {
            log.write(record::admission(admin.next_admission().await));
        }
    }

    fn write(&self, mut entry: AuditEntry) {
        let time_ms = self.env.clock.wall_ms();
        entry.time = time_ms / 1000;
        entry.id = Some(format!("{:016x}", self.env.random_u64()));
        if let Some(output) = self.output {
            entry.served_by = Some(output.node);
            (output.write_line)(&record::log_line(&entry, time_ms));
        }
        // Half of the queue is reserved for changes.
        let has_room =
            entry.category == AuditCategory::Change || self.queue.capacity() > QUEUE_CAPACITY / 2;
        if !has_room || self.queue.try_send(entry).is_err() {
            counter!(AUDIT_UNSTORED).increment(1);
        }
    }
}

async fn store_with_retries(entities: &Entities, entry: &AuditEntry) {
    let key = entities.new_idempotency_key();
    for attempt in 1..=MAX_STORE_ATTEMPTS {
        match store::append(entities, key, entry).await {
            Ok(()) => return,
            Err(ChangeError::Failed(error))
                if error.is_retryable() && attempt < MAX_STORE_ATTEMPTS =>
            {
                sleep(RETRY_DELAY).await;
            }
            Err(error) => {
                tracing::warn!(action = entry.action, %error, "failed to store audit record");
                counter!(AUDIT_UNSTORED).increment(1);
                return;
            }
        }
    }
}

/// List recent changes, sign-ins and denied requests.
///
/// To get the next page, set `before` to the `position` of the last entry.
#[utoipa::path(
    get, path = "/admin/v1/audit", operation_id = "listAuditEntries", tag = "access",
    security(("admin_token" = ["operator"])),
    params(AuditQuery),
    responses(
        (status = 200, description = "The audit log", body = AuditEntries),
        codes::VALIDATION_FAILED, ClusterProblems,
    ),
)]
pub(crate) async fn list(
    State(entities): State<Entities>,
    Query(query): Query<AuditQuery>,
) -> Result<Json<AuditEntries>, Problem> {
    Ok(Json(AuditEntries { entries: store::read(&entities, query).await? }))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use heliograph_server::{AuditFields, HttpOperation};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn flood_of_denied_requests_is_counted_and_spares_other_records() {
        let (queue, mut entries) = mpsc::channel(QUEUE_CAPACITY);
        let (denials, suppressed) = (RateLimiter::new(), Default::default());
        let log = AuditLog { queue, output: None, env: Env::system(), denials, suppressed };
        let operation = HttpOperation { id: "rebalance".into(), ..HttpOperation::default() };
        let record = |actor: Option<&str>, denial| {
            log.record(AuditEvent {
                operation: Some(&operation),
                is_change: true,
                source: Some(Ipv4Addr::LOCALHOST.into()),
                peer: Ipv4Addr::LOCALHOST.into(),
                params: Vec::new(),
                status: None,
                fields: AuditFields { actor: actor.map(Into::into), denial, ..Default::default() },
            });
        };
        (0..1000).for_each(|_| record(None, Some("credential_invalid")));
        record(Some("token:ci"), Some("role_too_low"));
        assert_eq!(entries.len(), 21);
        // The flood continues for an hour while the cluster cannot store records.
        for _ in 0..360 {
            tokio::time::advance(Duration::from_secs(10)).await;
            record(None, Some("credential_invalid"));
        }
        record(Some("token:ci"), None);
        let entries: Vec<_> = std::iter::from_fn(|| entries.try_recv().ok()).collect();
        assert_eq!(entries[20].category, AuditCategory::Denied);
        assert_eq!(entries[21].suppressed, 980);
        assert_eq!(entries.last().unwrap().category, AuditCategory::Change);
    }
}
