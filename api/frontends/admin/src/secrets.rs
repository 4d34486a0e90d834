//! Admin API endpoints that list and replace the cluster's secrets.

use std::collections::BTreeMap;

use axum::extract::State;
use heliograph_admin_wire::{ChangeResponse, ReplaceSecretsRequest, SecretInfo, SecretList};
use heliograph_cluster_api::{ClusterServices, SecretName, admin::AdminCommand};
use heliograph_server::{AuditDetails, FieldError, Json, Problem, codes};

use crate::{
    cluster::execute,
    error::{ChangeProblems, ClusterProblems},
};

/// List the versions of the cluster's secrets.
#[utoipa::path(
    get, path = "/admin/v1/secrets", operation_id = "listSecrets", tag = "access",
    security(("admin_token" = ["viewer"])),
    responses((status = 200, description = "The secrets", body = SecretList), ClusterProblems),
)]
pub(crate) async fn list(
    State(cluster): State<ClusterServices>,
) -> Result<Json<SecretList>, Problem> {
    let current = cluster.entities.secrets()?;
    let secrets = SecretName::ALL.map(|name| SecretInfo {
        name,
        version: current.get(name).version,
        replaced: current.get(name).replaced_ms.map(|time_ms| time_ms / 1000),
        effect: name.effect().to_owned(),
    });
    let next_version = current.version().saturating_add(1);
    Ok(Json(SecretList { secrets: secrets.into(), next_version }))
}

/// Replace cluster secrets with new random keys.
///
/// The outcome is `done` if every node uses the new keys, and `begun` if a node has not confirmed
/// them yet. Repeating the request does not replace the secrets again.
#[utoipa::path(
    post, path = "/admin/v1/secrets/replace", operation_id = "replaceSecrets", tag = "access",
    request_body = ReplaceSecretsRequest,
    responses(
        (status = 200, description = "The secrets are replaced", body = ChangeResponse),
        codes::BAD_JSON, codes::VALIDATION_FAILED, ChangeProblems,
    ),
)]
pub(crate) async fn replace(
    State(cluster): State<ClusterServices>,
    audit: AuditDetails,
    Json(ReplaceSecretsRequest { names, version }): Json<ReplaceSecretsRequest>,
) -> Result<Json<ChangeResponse>, Problem> {
    if names.is_empty() {
        let detail = "must name at least one secret".into();
        return Err(vec![FieldError { field: "names", code: "invalid", detail }].into());
    }
    let current = cluster.entities.secrets()?;
    let versions = |at_least: u32| -> BTreeMap<_, _> {
        names.iter().map(|name| (name.name(), current.get(*name).version.max(at_least))).collect()
    };
    audit.target("secrets");
    audit.change(versions(0), versions(version));
    execute(&*cluster.admin, AdminCommand::ReplaceSecrets { names, version }).await
}
