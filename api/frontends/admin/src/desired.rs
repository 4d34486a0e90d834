//! The admin API endpoint that applies a desired state.

use std::sync::Arc;

use axum::extract::State;
use heliograph_admin_wire::ApplyRequest;
use heliograph_cluster_api::admin::{ApplyReport, ClusterAdmin};
use heliograph_server::{AuditDetails, Json, Problem, codes};

use crate::{
    audit::values,
    deadline::deadline,
    error::{ChangeProblems, to_problem},
};

/// Declare the nodes, replica count, zones and settings that the cluster should have.
///
/// The cluster accepts or rejects the request as a whole, and the request is safe to repeat. The
/// field `desired` of the cluster status shows the progress.
#[utoipa::path(
    post, path = "/admin/v1/apply", operation_id = "applyDesiredState", tag = "cluster",
    request_body = ApplyRequest,
    responses(
        (status = 200, description = "The values that change", body = ApplyReport),
        codes::BAD_JSON, codes::VALIDATION_FAILED, ChangeProblems,
    ),
)]
pub(crate) async fn apply(
    State(admin): State<Arc<dyn ClusterAdmin>>,
    audit: AuditDetails,
    Json(ApplyRequest { desired, dry_run }): Json<ApplyRequest>,
) -> Result<Json<ApplyReport>, Problem> {
    values::desired_state(&audit, &desired, dry_run);
    let report = admin.apply(desired, dry_run, deadline()).await.map_err(to_problem)?;
    values::applied_changes(&audit, &report.changes);
    if report.stored {
        // Log no values, because some settings contain the addresses of clients.
        let changed = Vec::from_iter(report.changes.iter().map(|change| &change.key));
        tracing::info!(action = "apply", ?changed, "admin command accepted");
    }
    Ok(Json(report))
}
