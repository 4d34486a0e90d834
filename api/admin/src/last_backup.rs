//! Records the time of the last backup, as reported by the backup client.
//!
//! Every node exports the time as a metric, so an alert can fire when backups stop.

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
/// Delay before retrying a read when the cluster is unavailable.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The stored record of the most recent periodic backup that completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct BackupRow {
    /// Start time of the backup, in milliseconds since the Unix epoch.
    #[serde(rename = "begun_ms")]
    started_ms: u64,
}
impl Row for BackupRow {}

fn entity_id() -> EntityId {
    EntityId::new(LAST_BACKUP, "last").expect("the constant is a valid entity key")
}

fn last_backup(txn: &mut Transaction<'_>) -> Result<Option<BackupRow>, TxnError> {
    txn.get("")
}

/// Request handlers that record and return the last backup.
pub(crate) struct LastBackupStore(pub(crate) Entities);

impl LastBackupStore {
    pub(crate) async fn record(&self, ctx: &mut RequestContext) -> Result<HttpResponse, Problem> {
        let backup: BackupRow = ctx
            .json(
                "Send {\"begun_ms\": …} with the start time of the backup in milliseconds since \
                 the Unix epoch. `heliograph backup` sends this request automatically.",
            )
            .await?;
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

/// Spawns a task that updates the metric for the time of the last backup whenever the time stored
/// in the cluster changes.
pub(crate) fn spawn_metric_updater(context: &FrontendContext) {
    let entities = context.cluster.entities.clone();
    context.watch_entity("last-backup-gauge", entity_id(), move || {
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
