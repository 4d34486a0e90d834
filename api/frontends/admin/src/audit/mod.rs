//! The audit log of the admin API: changes, sign-ins and denied requests.
//!
//! A node first writes each record to its log output, which needs no quorum. It then stores the
//! record in the cluster, where the CLI and the console can read it.
//!
//! - [`record`]: decides which requests are recorded, and formats the log line.
//! - [`backlog`]: the records that are not stored yet.
//! - [`store`]: the replicated rows.
//! - [`effect`]: tells an unban from a ban, and a dry run from a change.
//! - [`values`]: looks up the old values of changes to the cluster.

mod backlog;
mod effect;
mod record;
mod store;
pub(crate) mod values;

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use axum::extract::State;
use heliograph_admin_wire::{AuditEntries, AuditEntry, AuditQuery, AuditResult};
use heliograph_cluster_api::{
    Env,
    admin::{ClusterAdmin, NodeNumber},
    entities::{ChangeError, Entities, TxnError},
};
use heliograph_server::{AuditEvent, Json, Problem, Query, Rate, RateLimiter, codes};
use metrics::counter;
use tokio::time::{Instant, sleep};

use self::backlog::Backlog;
pub(crate) use self::{
    record::{SIGN_IN, TOKEN_SIGN_IN},
    store::AUDIT,
};
use crate::{
    error::ClusterProblems,
    metrics::{AUDIT_UNSTORED, DENIED_REQUESTS},
};

/// Delay between two attempts to store a record.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// With [`DENIAL_COST`], allows each actor a burst of 20 denied records, and then one in 10 s. All
/// unknown callers share one limit, so they can add at most 4 MB to a node's log per day.
const DENIAL_RATE: Rate = Rate { per_second: 1, burst: 200 };
const DENIAL_COST: u32 = 10;
/// With [`SIGN_IN_COST`], allows each token a burst of 20 sign-in records, and then one in 10
/// minutes. A viewer's token then needs a week to push the other sign-ins out of the cluster's log.
const SIGN_IN_RATE: Rate = Rate { per_second: 1, burst: 12_000 };
const SIGN_IN_COST: u32 = 600;

/// The destination of a node's audit records, besides the cluster.
#[derive(Clone, Debug)]
pub struct AuditOutput {
    /// The id of this node.
    pub node: NodeNumber,
    /// Writes one line, which has no line break at its end. It must not block for long.
    pub write_line: fn(&str),
    /// The file that keeps the records which the cluster has not stored yet across a restart.
    pub backlog_file: PathBuf,
}

/// Handle for writing audit records.
pub(crate) struct AuditLog {
    backlog: Arc<Backlog>,
    output: Option<AuditOutput>,
    env: Env,
    /// The denied requests of known callers, and those of unknown callers.
    denials: [Throttle; 2],
    token_sign_ins: Throttle,
}

/// Limits the records that each actor can cause without the right to change anything.
struct Throttle {
    actors: RateLimiter<Option<String>>,
    rate: Rate,
    cost: u32,
    /// The number of records that were left out since the last one.
    suppressed: AtomicU64,
}

impl Throttle {
    fn new(rate: Rate, cost: u32) -> Self {
        Self { actors: RateLimiter::new(), rate, cost, suppressed: AtomicU64::new(0) }
    }

    /// Returns `entry` with the number of omitted records, or `None` if it must be left out too.
    fn admit(&self, entry: AuditEntry) -> Option<AuditEntry> {
        let now = Instant::now();
        if !self.actors.would_allow(&entry.actor, self.cost, self.rate, now) {
            self.suppressed.fetch_add(1, Ordering::Relaxed);
            return None;
        }
        self.actors.overdraw(&entry.actor, self.cost, self.rate, now);
        Some(AuditEntry { suppressed: self.suppressed.swap(0, Ordering::Relaxed), ..entry })
    }
}

impl AuditLog {
    /// Returns the audit log and its writer task, which the caller must spawn.
    pub(crate) fn new(
        entities: Entities,
        env: Env,
        output: Option<AuditOutput>,
    ) -> (Self, impl Future<Output = ()> + Send) {
        let backlog = Arc::new(Backlog::open(output.as_ref().map(|it| it.backlog_file.clone())));
        let write = Writer { entities, backlog: Arc::clone(&backlog) }.run();
        let denials = std::array::from_fn(|_| Throttle::new(DENIAL_RATE, DENIAL_COST));
        let token_sign_ins = Throttle::new(SIGN_IN_RATE, SIGN_IN_COST);
        (Self { backlog, output, env, denials, token_sign_ins }, write)
    }

    /// Records a request, if it is a change, a sign-in or a denied attempt.
    pub(crate) fn record(&self, event: AuditEvent<'_>) {
        let is_token_sign_in = event.operation.is_some_and(|it| it.id == TOKEN_SIGN_IN);
        let Some(entry) = record::entry(event) else { return };
        let admitted = if entry.result == AuditResult::Denied {
            counter!(DENIED_REQUESTS, "category" => entry.category.name()).increment(1);
            self.denials[usize::from(entry.actor.is_none())].admit(entry)
        } else if is_token_sign_in {
            self.token_sign_ins.admit(entry)
        } else {
            Some(entry)
        };
        if let Some(entry) = admitted {
            self.write(entry);
        }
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
        if let Some(output) = &self.output {
            entry.served_by = Some(output.node);
            (output.write_line)(&record::log_line(&entry, time_ms));
        }
        if !self.backlog.push(entry) {
            counter!(AUDIT_UNSTORED).increment(1);
        }
    }
}

/// The task that stores the backlog in the cluster. It saves the rest when the node cancels it.
struct Writer {
    entities: Entities,
    backlog: Arc<Backlog>,
}

impl Writer {
    async fn run(self) {
        loop {
            let entry = self.backlog.oldest().await;
            if let Err(error) = self.store(&entry).await {
                tracing::warn!(action = entry.action, %error, "failed to store audit record");
                counter!(AUDIT_UNSTORED).increment(1);
            }
            self.backlog.remove_oldest();
            if self.backlog.is_saved(&entry) {
                self.save().await;
            }
        }
    }

    /// Stores a record once, however long the cluster is unavailable.
    async fn store(&self, entry: &AuditEntry) -> Result<(), ChangeError<TxnError>> {
        let key = self.entities.new_idempotency_key();
        let mut may_be_stored = self.backlog.is_saved(entry);
        loop {
            // An idempotency key outlasts neither a restart nor a long outage.
            let attempt = async move {
                if may_be_stored && store::contains(&self.entities, entry).await? {
                    return Ok(());
                }
                store::append(&self.entities, key, entry).await
            };
            match attempt.await {
                Err(ChangeError::Failed(error)) if error.is_retryable() => may_be_stored = true,
                result => return result,
            }
            self.save().await;
            sleep(RETRY_DELAY).await;
        }
    }

    async fn save(&self) {
        let backlog = Arc::clone(&self.backlog);
        let _ = tokio::task::spawn_blocking(move || backlog.save()).await;
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.backlog.close();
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
    let mut entries = store::read(&entities, query).await?;
    for entry in &mut entries {
        entry.effect = effect::effect(entry);
    }
    Ok(Json(AuditEntries { entries }))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use heliograph_admin_wire::AuditCategory;
    use heliograph_server::{AuditFields, HttpOperation};
    use heliograph_testkit::{eventually, secs};

    use super::*;

    fn record_request(log: &AuditLog, id: &str, actor: Option<&str>, denial: Option<&'static str>) {
        log.record(AuditEvent {
            operation: Some(&HttpOperation { id: id.into(), ..HttpOperation::default() }),
            is_change: true,
            source: Some(Ipv4Addr::LOCALHOST.into()),
            peer: Ipv4Addr::LOCALHOST.into(),
            params: Vec::new(),
            status: None,
            fields: AuditFields { actor: actor.map(Into::into), denial, ..Default::default() },
        });
    }

    #[tokio::test(start_paused = true)]
    async fn flood_of_sign_ins_with_one_token_is_counted_and_spares_other_tokens() {
        let (log, _writer) =
            AuditLog::new(heliograph_testkit::cluster().entities, Env::system(), None);
        (0..1000).for_each(|_| record_request(&log, TOKEN_SIGN_IN, Some("token:viewer"), None));
        record_request(&log, TOKEN_SIGN_IN, Some("token:on-call"), None);
        let entries = log.backlog.entries();
        assert_eq!(entries.len(), 21);
        let AuditEntry { category, action, suppressed, .. } = &entries[20];
        assert_eq!((*category, &**action, *suppressed), (AuditCategory::Session, "sign-in", 980));
    }

    #[tokio::test(start_paused = true)]
    async fn flood_of_denied_requests_is_counted_and_spares_other_records() {
        let (log, _writer) =
            AuditLog::new(heliograph_testkit::cluster().entities, Env::system(), None);
        let record = |actor, denial| record_request(&log, "rebalance", actor, denial);
        (0..1000).for_each(|_| record(None, Some("credential_invalid")));
        record(Some("token:ci"), Some("role_too_low"));
        assert_eq!(log.backlog.entries().len(), 21);
        // The flood continues for an hour while the cluster cannot store records.
        for _ in 0..360 {
            tokio::time::advance(Duration::from_secs(10)).await;
            record(None, Some("credential_invalid"));
        }
        record(Some("token:ci"), None);
        let entries = log.backlog.entries();
        assert_eq!(entries[20].category, AuditCategory::Denied);
        assert_eq!(entries[21].suppressed, 980);
        assert_eq!(entries.last().unwrap().category, AuditCategory::Change);
    }

    #[tokio::test]
    async fn records_of_a_stopped_node_are_stored_once_and_saved_without_identities() {
        let entities = heliograph_testkit::cluster().entities;
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("backlog");
        let output = AuditOutput { node: 1, write_line: |_| {}, backlog_file: file.clone() };
        let start = || AuditLog::new(entities.clone(), Env::system(), Some(output.clone()));
        let entry = |action: &str| AuditEntry {
            action: action.into(),
            identity: Some("alice".into()),
            ..AuditEntry::default()
        };

        let (log, writer) = start();
        log.write(entry("stored"));
        log.write(entry("waiting"));
        // The cluster stores the first record, but the node stops before it learns of that.
        let first = &log.backlog.entries()[0];
        store::append(&entities, entities.new_idempotency_key(), first).await.unwrap();
        drop(writer);
        log.write(entry("late"));
        assert!(!std::fs::read_to_string(&file).unwrap().contains("alice"));

        let (_log, writer) = start();
        let is_deleted = async || !file.exists();
        let deleted = eventually("the file is deleted", secs(30), is_deleted);
        tokio::select! {
            () = writer => unreachable!(),
            () = deleted => {}
        }
        let stored = store::read(&entities, AuditQuery::default()).await.unwrap();
        let actions = Vec::from_iter(stored.iter().map(|entry| entry.action.as_str()));
        assert_eq!(actions, ["late", "waiting", "stored"]);
    }
}
