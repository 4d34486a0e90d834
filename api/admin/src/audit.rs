//! The audit log: what operators asked of the cluster, at whichever node, and what they were answered. The last of it is
//! kept as rows of an entity. Of what they sent it has nothing but the number of a node.

use bytes::Bytes;
use heliograph_cluster_api::entities::{
    Entities, EntityId, EntityKind, Row, Transaction, TxnError,
};
use heliograph_server::{AuditEvent, HttpResponse, Problem, RequestContext, json_response};
use http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::mpsc;

use crate::deadline::deadline;

pub(crate) const AUDIT: EntityKind = EntityKind(41);
/// The oldest go first. All of them are read to write one more.
const MAX_ENTRIES: usize = 500;
/// What may wait to be written while nobody leads the entity. Above that the node's own log has it alone.
const QUEUE_CAPACITY: usize = 64;
/// Before and behind all entries: '0' follows '/'.
const ENTRY_KEY_RANGE: [&str; 2] = ["entry/", "entry0"];
/// Asked again and again while a backup is made, and nothing is changed by it.
const UNAUDITED_ROUTES: [&str; 3] = ["admin_copy", "admin_piece", "admin_blob"];

/// One change that was asked for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct AuditRow {
    /// When, in milliseconds since the Unix epoch.
    time_ms: u64,
    /// The route's name without what all have in common.
    action: String,
    /// Which node it is about.
    node: Option<u16>,
    /// What was answered, if anybody waited for it.
    status: Option<u16>,
}
impl Row for AuditRow {}

/// Where changes are noted.
pub(crate) struct AuditLog {
    entities: Entities,
    queue: mpsc::Sender<AuditEvent>,
}

impl AuditLog {
    /// The log, and what is to run beside it.
    pub(crate) fn new(entities: Entities) -> (Self, impl Future<Output = ()> + Send) {
        let (queue, mut event) = mpsc::channel::<AuditEvent>(QUEUE_CAPACITY);
        let writer = entities.clone();
        let write = async move {
            while let Some(event) = event.recv().await {
                let append = |txn: &mut Transaction<'_>| append(txn, &event);
                let result = writer
                    .transact(&entity_id(), writer.new_idempotency_key(), deadline(), append)
                    .await;
                if let Err(error) = result {
                    tracing::warn!(action = event.route, %error, "a change is missing in the audit log");
                }
            }
        };
        (Self { entities, queue }, write)
    }

    /// Notes what was asked and answered.
    pub(crate) fn record(&self, event: AuditEvent) {
        // Who has no token is no operator.
        let is_authorized = !matches!(event.status, Some(401 | 429));
        if is_authorized
            && !UNAUDITED_ROUTES.contains(&event.route)
            && let Err(error) = self.queue.try_send(event)
        {
            tracing::warn!(%error, "a change is missing in the audit log");
        }
    }

    /// The last ones first.
    pub(crate) async fn list(&self, _: &mut RequestContext) -> Result<HttpResponse, Problem> {
        let entries = self.entities.read(&entity_id(), deadline(), entries).await?;
        let entry = |(_, entry): &(Bytes, AuditRow)| {
            let AuditRow { time_ms, action, node, status } = entry;
            json!({ "time": time_ms / 1000, "action": action, "node": node, "status": status })
        };
        let entries: Vec<_> = entries.iter().rev().map(entry).collect();
        Ok(json_response(StatusCode::OK, &json!({ "entries": entries })))
    }
}

fn entity_id() -> EntityId {
    EntityId::new(AUDIT, "operators").expect("a word is a key")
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
    use heliograph_cluster_api::entities::TestEntity;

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
