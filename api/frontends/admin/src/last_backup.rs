//! Records the time of the last backup, as reported by the backup client.
//!
//! Every node exports the time as a metric, so an alert can fire when backups stop.

use std::time::Duration;

use axum::extract::State;
use heliograph_admin_wire::{ChangeResponse, CompletedBackup, LastBackup};
use heliograph_cluster_api::entities::{
    Entities, EntityId, EntityKind, Row, RowPolicy, Transaction, TxnError,
};
use heliograph_server::{AuditDetails, FrontendContext, Json, Problem, codes};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::{deadline::deadline, error::ClusterProblems, metrics::LAST_BACKUP_TIME};

pub(crate) const LAST_BACKUP: EntityKind = EntityKind(42);
/// Delay before retrying a read when the cluster is unavailable.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The stored record of the most recent periodic backup that completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct BackupRow {
    /// Start time of the backup, in milliseconds since the Unix epoch.
    started_ms: u64,
}
impl Row for BackupRow {
    const POLICY: RowPolicy = RowPolicy::Operator;
}

fn entity_id() -> EntityId {
    EntityId::new(LAST_BACKUP, "last").expect("the constant is a valid entity key")
}

fn last_backup(txn: &mut Transaction<'_>) -> Result<Option<BackupRow>, TxnError> {
    txn.get("")
}

/// Report a completed backup.
///
/// `heliograph backup` sends this request automatically.
#[utoipa::path(
    post, path = "/admin/v1/backup", operation_id = "recordBackup", tag = "backup",
    security(("admin_token" = ["backup"])),
    request_body = CompletedBackup,
    responses(
        (status = 200, description = "The change was accepted", body = ChangeResponse),
        codes::BAD_JSON, ClusterProblems,
    ),
)]
pub(crate) async fn record(
    State(entities): State<Entities>,
    audit: AuditDetails,
    Json(CompletedBackup { started_ms }): Json<CompletedBackup>,
) -> Result<Json<ChangeResponse>, Problem> {
    audit.new_value(CompletedBackup { started_ms });
    let put = |txn: &mut Transaction<'_>| -> Result<(), TxnError> {
        txn.put("", &BackupRow { started_ms });
        Ok(())
    };
    entities.transact(&entity_id(), entities.new_idempotency_key(), deadline(), put).await?;
    Ok(Json(ChangeResponse::DONE))
}

/// Get the most recent backup.
#[utoipa::path(
    get, path = "/admin/v1/backup", operation_id = "getLastBackup", tag = "backup",
    security(("admin_token" = ["viewer"])),
    responses((status = 200, description = "The last backup", body = LastBackup), ClusterProblems),
)]
pub(crate) async fn read(State(entities): State<Entities>) -> Result<Json<LastBackup>, Problem> {
    let row = entities.read(&entity_id(), deadline(), last_backup).await?;
    Ok(Json(LastBackup {
        last: row.map(|BackupRow { started_ms }| CompletedBackup { started_ms }),
    }))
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
