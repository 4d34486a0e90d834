//! When the cluster was last backed up, as who did it told: so that all nodes know, and somebody hears if it ends.

use std::time::Duration;

use heliograph_cluster_api::entities::{
    Entities, EntityId, EntityKind, Row, Transaction, TxnError,
};
use heliograph_server::{FrontendContext, HttpResponse, Problem, RequestContext, json_response};
use http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::sleep;

use crate::{deadline::deadline, metrics::LAST_BACKUP_TIME};

pub(crate) const LAST_BACKUP: EntityKind = EntityKind(42);
/// Between two questions to a cluster that does not answer.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// A whole backup, where the next one will be put beside it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct BackupRow {
    /// When it was begun, in milliseconds since the Unix epoch.
    #[serde(rename = "begun_ms")]
    started_ms: u64,
}
impl Row for BackupRow {}

fn entity_id() -> EntityId {
    EntityId::new(LAST_BACKUP, "last").expect("a word is a key")
}

fn last_backup(txn: &mut Transaction<'_>) -> Result<Option<BackupRow>, TxnError> {
    txn.get("")
}

/// Hears of backups, and tells of the last one.
pub(crate) struct LastBackupStore(pub(crate) Entities);

impl LastBackupStore {
    pub(crate) async fn record(&self, ctx: &mut RequestContext) -> Result<HttpResponse, Problem> {
        let backup: BackupRow =
            ctx.json("Send {\"begun_ms\": …}: `heliograph backup` does.").await?;
        let put = |txn: &mut Transaction<'_>| -> Result<(), TxnError> {
            txn.put("", &backup);
            Ok(())
        };
        self.0.transact(&entity_id(), self.0.new_idempotency_key(), deadline(), put).await?;
        Ok(json_response(StatusCode::OK, &json!({ "outcome": "done" })))
    }

    pub(crate) async fn get(&self, _: &mut RequestContext) -> Result<HttpResponse, Problem> {
        let last_backup = self.0.read(&entity_id(), deadline(), last_backup).await?;
        Ok(json_response(StatusCode::OK, &json!({ "last": last_backup })))
    }
}

/// Keeps the metric at what the cluster knows.
pub(crate) fn spawn_metric_updater(context: &FrontendContext) {
    let entities = context.cluster.entities.clone();
    context.watch_entity(entity_id(), move || {
        let entities = entities.clone();
        async move {
            let last_backup = loop {
                match entities.read(&entity_id(), deadline(), last_backup).await {
                    Ok(last_backup) => break last_backup,
                    Err(_) => sleep(RETRY_INTERVAL).await,
                }
            };
            let started_secs = last_backup.map_or(0.0, |backup| backup.started_ms as f64 / 1e3);
            metrics::gauge!(LAST_BACKUP_TIME).set(started_secs);
        }
    });
}
