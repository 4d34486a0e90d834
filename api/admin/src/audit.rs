//! Cluster-wide audit log of the changes requested through the admin API, with the HTTP status of
//! each response.
//!
//! The most recent log entries are stored in the cluster as replicated rows. The only request
//! parameter that a log entry contains is a node id.

use axum::extract::State;
use bytes::Bytes;
use heliograph_admin_wire::{AuditEntries, AuditEntry};
use heliograph_cluster_api::entities::{
    Entities, EntityId, EntityKind, Row, Transaction, TxnError,
};
use heliograph_server::{AuditEvent, Json, Problem};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::{deadline::deadline, error::ClusterProblems};

pub(crate) const AUDIT: EntityKind = EntityKind(41);
/// Maximum number of entries in the audit log. The oldest entries are deleted first. The limit is
/// small because each append reads the whole log.
const MAX_ENTRIES: usize = 500;
/// Maximum number of audit events that wait in memory, for example while the Raft group that stores
/// the audit log has no leader. Further events appear only in the node's own log output.
const QUEUE_CAPACITY: usize = 64;
/// Start and end of the key range for audit entries. In ASCII, '0' follows '/'.
const ENTRY_KEY_RANGE: [&str; 2] = ["entry/", "entry0"];
/// Admin API routes whose requests are not written to the audit log. These routes only read data,
/// and each backup calls them many times.
const UNAUDITED_ROUTES: [&str; 3] = ["admin_copy", "admin_piece", "admin_blob"];

/// An audit log entry for one requested change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct AuditRow {
    /// Time of the entry, in milliseconds since the Unix epoch.
    time_ms: u64,
    /// The requested action: the name of the admin API route without the `admin_` prefix.
    action: String,
    /// The node that the request targeted, if any.
    node: Option<u16>,
    /// HTTP status of the response, or `None` if the client disconnected first.
    status: Option<u16>,
}
impl Row for AuditRow {}

/// Handle for writing audit log entries.
pub(crate) struct AuditLog {
    queue: mpsc::Sender<AuditEvent>,
}

impl AuditLog {
    /// Returns the audit log and its writer task, which the caller must spawn.
    pub(crate) fn new(writer: Entities) -> (Self, impl Future<Output = ()> + Send) {
        let (queue, mut event) = mpsc::channel::<AuditEvent>(QUEUE_CAPACITY);
        let write = async move {
            while let Some(event) = event.recv().await {
                let append = |txn: &mut Transaction<'_>| append(txn, &event);
                let result = writer
                    .transact(&entity_id(), writer.new_idempotency_key(), deadline(), append)
                    .await;
                if let Err(error) = result {
                    tracing::warn!(action = event.route, %error, "failed to write audit log entry");
                }
            }
        };
        (Self { queue }, write)
    }

    /// Queues an event to be written to the audit log.
    pub(crate) fn record(&self, event: AuditEvent) {
        // Do not audit requests that failed authentication (401) or were rate limited (429),
        // because they are not actions of an operator.
        let is_authorized = !matches!(event.status, Some(401 | 429));
        if is_authorized
            && !UNAUDITED_ROUTES.contains(&event.route)
            && let Err(error) = self.queue.try_send(event)
        {
            tracing::warn!(%error, "failed to write audit log entry");
        }
    }
}

/// List recent changes by operators.
#[utoipa::path(
    get, path = "/admin/v1/audit", operation_id = "listAuditEntries", tag = "cluster",
    responses((status = 200, description = "The audit log", body = AuditEntries), ClusterProblems),
)]
pub(crate) async fn list(State(entities): State<Entities>) -> Result<Json<AuditEntries>, Problem> {
    let rows = entities.read(&entity_id(), deadline(), entries).await?;
    let entries = rows.into_iter().rev().map(|(_, AuditRow { time_ms, action, node, status })| {
        AuditEntry { time: time_ms / 1000, action, node, status }
    });
    Ok(Json(AuditEntries { entries: entries.collect() }))
}

fn entity_id() -> EntityId {
    EntityId::new(AUDIT, "operators").expect("the constant is a valid entity key")
}

fn entries(txn: &mut Transaction<'_>) -> Result<Vec<(Bytes, AuditRow)>, TxnError> {
    txn.scan(ENTRY_KEY_RANGE[0], ENTRY_KEY_RANGE[1], usize::MAX)
}

fn append(txn: &mut Transaction<'_>, event: &AuditEvent) -> Result<(), TxnError> {
    let existing = entries(txn)?;
    for (key, _) in existing.iter().rev().skip(MAX_ENTRIES - 1) {
        txn.delete(key);
    }
    let last = existing.last().and_then(|(key, _)| parse_sequence(key)).unwrap_or_default();
    let entry = AuditRow {
        time_ms: txn.wall_clock()?,
        action: event.route.trim_start_matches("admin_").to_owned(),
        node: event.node,
        status: event.status,
    };
    txn.put(format!("{}{:016x}", ENTRY_KEY_RANGE[0], last + 1), &entry);
    Ok(())
}

fn parse_sequence(key: &[u8]) -> Option<u64> {
    let digits = std::str::from_utf8(key.strip_prefix(ENTRY_KEY_RANGE[0].as_bytes())?).ok()?;
    u64::from_str_radix(digits, 16).ok()
}

#[cfg(test)]
mod tests {
    use heliograph_testkit::TestEntity;

    use super::*;

    #[test]
    fn retains_newest_entries_in_order() {
        let mut entity = TestEntity::new(entity_id());
        for status in (0..520).map(Some) {
            let event = AuditEvent { route: "admin_drain", node: Some(2), status };
            entity.transact(|txn| append(txn, &event)).unwrap();
        }
        let stored: Vec<_> = entity.transact(entries).unwrap().0;
        assert_eq!(stored.len(), MAX_ENTRIES);
        let statuses = stored.iter().map(|(_, entry)| entry.status);
        assert!(statuses.eq((20..520).map(Some)));
        assert_eq!(stored[0].1.action, "drain");
    }
}
