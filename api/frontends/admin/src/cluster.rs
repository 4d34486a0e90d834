//! Admin API endpoints that report on the cluster and change it.

use std::{str::FromStr, sync::Arc};

use axum::extract::{FromRequestParts, State};
use heliograph_admin_wire::{
    ApplyRequest, ChangeResponse, ConfirmPlanRequest, CountOutcome, DrainRequest,
    NodeInviteRequest, QuotaRequest, SalvageRequest,
};
use heliograph_cluster_api::{
    ClusterServices, SettingValues,
    admin::{
        AdminCommand, AdminOutcome, ApplyReport, ClockAction, ClusterAdmin, ClusterStatus,
        DeadLetterAction, DeadLetterId, DesiredState, DrainUntil, NodeState, PendingIssues,
        SalvageReport,
    },
    model::DeviceId,
};
use heliograph_server::{AuditDetails, FieldError, Json, Path, Problem, codes};
use http::request::Parts;
use tokio::time::Instant;

use crate::{
    audit::values,
    backup::SNAPSHOT_TIMEOUT,
    deadline::deadline,
    error::{Accepted, ChangeProblems, ClusterProblems, to_problem},
};

type Admin = State<Arc<dyn ClusterAdmin>>;

/// The `{node}` path parameter.
#[derive(utoipa::IntoParams)]
#[into_params(names("node"), parameter_in = Path)]
pub(crate) struct NodeParam(
    /// The node's id.
    #[param(minimum = 1, maximum = 65535, example = 4)]
    u16,
);

impl<S: Send + Sync> FromRequestParts<S> for NodeParam {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Problem> {
        let Path(node) = Path::<String>::from_request_parts(parts, state).await?;
        parse_number(&node).map(Self)
    }
}

/// Get the status of the nodes, zones and Raft groups.
#[utoipa::path(
    get, path = "/admin/v1/status", operation_id = "getClusterStatus", tag = "cluster",
    security(("admin_token" = ["viewer"])),
    responses((status = 200, description = "The status", body = ClusterStatus), ClusterProblems),
)]
pub(crate) async fn status(State(admin): Admin) -> Result<Json<ClusterStatus>, Problem> {
    admin.status(deadline()).await.map(Json).map_err(to_problem)
}

/// Create the cluster from nodes that have seed addresses.
///
/// The cluster is created only if all listed nodes and all seeds respond and are not part of a
/// cluster. Repeat the request until the outcome is `done`, which means that a cluster exists. An
/// existing cluster is never changed.
#[utoipa::path(
    post, path = "/admin/v1/init", operation_id = "initCluster", tag = "cluster",
    request_body = DesiredState,
    responses(
        (status = 200, description = "The cluster is forming or exists", body = ChangeResponse),
        codes::BAD_JSON, codes::VALIDATION_FAILED, ChangeProblems,
    ),
)]
pub(crate) async fn init(
    State(admin): Admin,
    audit: AuditDetails,
    Json(initial): Json<DesiredState>,
) -> Result<Json<ChangeResponse>, Problem> {
    values::desired_state(&audit, &initial, false);
    execute(&*admin, AdminCommand::Init { initial }).await
}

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
    State(admin): Admin,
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

/// Allow a new node to join.
///
/// The response contains the token that the node needs.
#[utoipa::path(
    post, path = "/admin/v1/nodes/{node}/invite", operation_id = "inviteNode", tag = "nodes",
    params(NodeParam), request_body = NodeInviteRequest,
    responses(
        Accepted, codes::BAD_JSON, codes::VALIDATION_FAILED, codes::NOT_FOUND, ChangeProblems,
    ),
)]
pub(crate) async fn invite(
    State(admin): Admin,
    NodeParam(node): NodeParam,
    audit: AuditDetails,
    Json(request): Json<NodeInviteRequest>,
) -> Result<Json<ChangeResponse>, Problem> {
    audit.new_value(&request);
    let NodeInviteRequest { address, zone } = request;
    execute(&*admin, AdminCommand::Invite { node, address, zone }).await
}

/// Allow a node that lost its disk to rejoin.
///
/// The response contains the token that the node needs.
#[utoipa::path(
    post,
    path = "/admin/v1/nodes/{node}/replace",
    operation_id = "replaceNode",
    tag = "nodes",
    params(NodeParam),
    responses(Accepted, codes::NOT_FOUND, ChangeProblems)
)]
pub(crate) async fn replace(
    State(admin): Admin,
    NodeParam(node): NodeParam,
) -> Result<Json<ChangeResponse>, Problem> {
    execute(&*admin, AdminCommand::Replace { node }).await
}

/// Move leaderships and clients off a node.
///
/// The node keeps its replicas.
#[utoipa::path(
    post, path = "/admin/v1/nodes/{node}/drain", operation_id = "drainNode", tag = "nodes",
    security(("admin_token" = ["operator"])),
    params(NodeParam), request_body = Option<DrainRequest>,
    responses(Accepted, codes::BAD_JSON, codes::NOT_FOUND, ChangeProblems),
)]
pub(crate) async fn drain(
    State(admin): Admin,
    NodeParam(node): NodeParam,
    audit: AuditDetails,
    request: Option<Json<Option<DrainRequest>>>,
) -> Result<Json<ChangeResponse>, Problem> {
    let DrainRequest { until } = request.and_then(|Json(request)| request).unwrap_or_default();
    let state = match until {
        DrainUntil::Restart => NodeState::Restarting,
        DrainUntil::Undrain => NodeState::Draining,
    };
    values::node_state(&*admin, &audit, node, state).await;
    execute(&*admin, AdminCommand::Drain { node, until }).await
}

/// Return a drained node to service.
#[utoipa::path(
    post, path = "/admin/v1/nodes/{node}/undrain", operation_id = "undrainNode", tag = "nodes",
    security(("admin_token" = ["operator"])),
    params(NodeParam),
    responses(Accepted, codes::NOT_FOUND, ChangeProblems),
)]
pub(crate) async fn undrain(
    State(admin): Admin,
    NodeParam(node): NodeParam,
    audit: AuditDetails,
) -> Result<Json<ChangeResponse>, Problem> {
    values::node_state(&*admin, &audit, node, NodeState::Active).await;
    execute(&*admin, AdminCommand::Undrain { node }).await
}

/// Remove a node.
///
/// The first request starts to move the node's replicas. Repeat it when they have moved.
#[utoipa::path(
    post,
    path = "/admin/v1/nodes/{node}/remove",
    operation_id = "removeNode",
    tag = "nodes",
    params(NodeParam),
    responses(Accepted, codes::NOT_FOUND, ChangeProblems)
)]
pub(crate) async fn remove(
    State(admin): Admin,
    NodeParam(node): NodeParam,
    audit: AuditDetails,
) -> Result<Json<ChangeResponse>, Problem> {
    values::node_state(&*admin, &audit, node, NodeState::Leaving).await;
    execute(&*admin, AdminCommand::Remove { node }).await
}

/// Recover or discard the messages of a node's diverged replicas.
#[utoipa::path(
    post, path = "/admin/v1/nodes/{node}/salvage", operation_id = "salvageNode", tag = "nodes",
    params(NodeParam), request_body = SalvageRequest,
    responses(
        (status = 200, description = "What happened to the messages", body = SalvageReport),
        codes::BAD_JSON, codes::STORAGE_FAILED, codes::NOT_FOUND, ChangeProblems,
    ),
)]
pub(crate) async fn salvage(
    State(admin): Admin,
    NodeParam(node): NodeParam,
    audit: AuditDetails,
    Json(SalvageRequest { action, confirm_plan }): Json<SalvageRequest>,
) -> Result<Json<SalvageReport>, Problem> {
    audit.new_value(action);
    let deadline = Instant::now() + SNAPSHOT_TIMEOUT;
    let report = admin.salvage(node, action, confirm_plan, deadline).await.map_err(to_problem)?;
    tracing::info!(node, ?action, ?report, "salvage finished");
    Ok(Json(report))
}

/// List dead letters and other issues that need an operator.
#[utoipa::path(
    get, path = "/admin/v1/stuck", operation_id = "listPendingIssues", tag = "cluster",
    security(("admin_token" = ["viewer"])),
    responses((status = 200, description = "The issues", body = PendingIssues), ClusterProblems),
)]
pub(crate) async fn pending_issues(State(admin): Admin) -> Result<Json<PendingIssues>, Problem> {
    admin.pending_issues(deadline()).await.map(Json).map_err(to_problem)
}

/// Retry one dead letter or all of them.
#[utoipa::path(
    post, path = "/admin/v1/stuck/{message}/repeat",
    security(("admin_token" = ["operator"])),
    operation_id = "retryDeadLetters", tag = "cluster",
    params(("message" = String, Path, description = "An id, or `all`", example = "3-17")),
    responses(
        (status = 200, description = "The number of retried messages", body = CountOutcome),
        codes::NOT_FOUND, ChangeProblems,
    ),
)]
pub(crate) async fn retry_dead_letter(
    State(admin): Admin,
    Path(message): Path<String>,
    audit: AuditDetails,
) -> Result<Json<CountOutcome>, Problem> {
    let id = (message != "all").then(|| parse_number(&message)).transpose()?;
    audit.target(format_args!("dead letter {message}"));
    resolve_dead_letters(&*admin, id, DeadLetterAction::Retry).await
}

/// Delete a dead letter.
#[utoipa::path(
    post, path = "/admin/v1/stuck/{message}/drop", operation_id = "dropDeadLetter", tag = "cluster",
    params(("message" = String, Path, description = "The dead letter's id", example = "3-17")),
    responses(
        (status = 200, description = "The number of deleted messages", body = CountOutcome),
        codes::NOT_FOUND, ChangeProblems,
    ),
)]
pub(crate) async fn drop_dead_letter(
    State(admin): Admin,
    Path(message): Path<String>,
    audit: AuditDetails,
) -> Result<Json<CountOutcome>, Problem> {
    let id = parse_number(&message)?;
    audit.target(format_args!("dead letter {message}"));
    resolve_dead_letters(&*admin, Some(id), DeadLetterAction::Drop).await
}

/// Stop repairing blobs that every replica has lost.
///
/// If any blob is lost, the request needs the plan id of exactly that loss.
#[utoipa::path(
    post, path = "/admin/v1/blobs/accept-loss", operation_id = "acceptBlobLoss", tag = "cluster",
    request_body = Option<ConfirmPlanRequest>,
    responses(
        (status = 200, description = "The number of blobs", body = CountOutcome),
        codes::BAD_JSON, ChangeProblems,
    ),
)]
pub(crate) async fn accept_blob_loss(
    State(admin): Admin,
    request: Option<Json<Option<ConfirmPlanRequest>>>,
) -> Result<Json<CountOutcome>, Problem> {
    let confirm_plan = request.and_then(|Json(request)| request?.confirm_plan);
    let deadline = Instant::now() + SNAPSHOT_TIMEOUT;
    let count = admin.accept_blob_loss(confirm_plan, deadline).await.map_err(to_problem)?;
    tracing::info!(count, "operator accepted the loss of blobs (stored files or large messages)");
    Ok(Json(CountOutcome::done(count)))
}

/// Move the confirmed date forward to the wall clock.
#[utoipa::path(
    post, path = "/admin/v1/clock/confirm", operation_id = "confirmClock", tag = "cluster",
    responses(
        (status = 200, description = "The number of changed shards", body = CountOutcome),
        ChangeProblems,
    ),
)]
pub(crate) async fn confirm_clock(State(admin): Admin) -> Result<Json<CountOutcome>, Problem> {
    adjust_clock(&*admin, ClockAction::Confirm).await
}

/// Move the confirmed date back to the wall clock.
#[utoipa::path(
    post, path = "/admin/v1/clock/reset", operation_id = "resetClock", tag = "cluster",
    responses(
        (status = 200, description = "The number of changed shards", body = CountOutcome),
        ChangeProblems,
    ),
)]
pub(crate) async fn reset_clock(State(admin): Admin) -> Result<Json<CountOutcome>, Problem> {
    adjust_clock(&*admin, ClockAction::Reset).await
}

/// Distribute replicas and leaders evenly over the nodes.
#[utoipa::path(
    post, path = "/admin/v1/rebalance", operation_id = "rebalance", tag = "cluster",
    security(("admin_token" = ["operator"])),
    responses(Accepted, ChangeProblems),
)]
pub(crate) async fn rebalance(State(admin): Admin) -> Result<Json<ChangeResponse>, Problem> {
    admin.rebalance(deadline()).await.map_err(to_problem)?;
    tracing::info!(action = "rebalance", "admin command accepted");
    Ok(Json(ChangeResponse::STARTED))
}

/// Split a shard.
///
/// The upper half of the shard's data moves to a new shard. Shards cannot be merged again.
#[utoipa::path(
    post, path = "/admin/v1/shards/{shard}/split", operation_id = "splitShard", tag = "cluster",
    params(("shard" = u16, Path, description = "The shard's number", maximum = 255, example = 0)),
    responses(
        (status = 200, description = "The split has started", body = ChangeResponse),
        codes::NOT_FOUND, ChangeProblems,
    ),
)]
pub(crate) async fn split_shard(
    State(admin): Admin,
    Path(shard): Path<String>,
    audit: AuditDetails,
) -> Result<Json<ChangeResponse>, Problem> {
    let shard = parse_number(&shard)?;
    audit.target(format_args!("shard {shard}"));
    execute(&*admin, AdminCommand::Split { shard }).await
}

/// Finish an upgrade.
///
/// Afterward, no node can be downgraded to the previous release.
#[utoipa::path(
    post,
    path = "/admin/v1/finish-upgrade",
    operation_id = "finishUpgrade",
    tag = "cluster",
    responses(Accepted, ChangeProblems)
)]
pub(crate) async fn finish_upgrade(State(admin): Admin) -> Result<Json<ChangeResponse>, Problem> {
    execute(&*admin, AdminCommand::FinishUpgrade).await
}

/// Change a cluster setting.
///
/// The body contains exactly one setting. To change several at once, apply a desired state.
#[utoipa::path(
    post, path = "/admin/v1/settings", operation_id = "updateSetting", tag = "cluster",
    request_body(content = SettingValues, example = json!({"files": true})),
    responses(Accepted, codes::BAD_JSON, codes::VALIDATION_FAILED, ChangeProblems),
)]
pub(crate) async fn update_setting(
    State(admin): Admin,
    audit: AuditDetails,
    Json(settings): Json<SettingValues>,
) -> Result<Json<ChangeResponse>, Problem> {
    if settings.0.len() != 1 {
        let detail = "The body must contain exactly one setting.".into();
        return Err(vec![FieldError { field: "setting", code: "invalid", detail }].into());
    }
    values::setting(&*admin, &audit, &settings).await;
    execute(&*admin, AdminCommand::Set { settings }).await
}

/// Set the quotas of one device.
#[utoipa::path(
    post, path = "/admin/v1/devices/quota", operation_id = "setDeviceQuota", tag = "devices",
    security(("admin_token" = ["operator"])),
    request_body = QuotaRequest,
    responses(Accepted, codes::BAD_JSON, codes::VALIDATION_FAILED, ChangeProblems),
)]
pub(crate) async fn set_quota(
    State(cluster): State<ClusterServices>,
    audit: AuditDetails,
    Json(QuotaRequest { device, quota }): Json<QuotaRequest>,
) -> Result<Json<ChangeResponse>, Problem> {
    let device = DeviceId::new(&device).map_err(|error| {
        Problem::from(codes::BAD_JSON).detail(format!("Invalid device: {error}."))
    })?;
    audit.identity(device.as_str());
    audit.change(cluster.relay.quota(&device), quota);
    execute(&*cluster.admin, AdminCommand::SetQuota { device, quota }).await
}

async fn resolve_dead_letters(
    admin: &dyn ClusterAdmin,
    message: Option<DeadLetterId>,
    action: DeadLetterAction,
) -> Result<Json<CountOutcome>, Problem> {
    let count =
        admin.resolve_dead_letters(message, action, deadline()).await.map_err(to_problem)?;
    tracing::info!(
        ?action,
        count,
        "operator retried or dropped dead letters (internal messages that keep failing)"
    );
    Ok(Json(CountOutcome::done(count)))
}

async fn adjust_clock(
    admin: &dyn ClusterAdmin,
    action: ClockAction,
) -> Result<Json<CountOutcome>, Problem> {
    let count = admin.adjust_clock(action, deadline()).await.map_err(to_problem)?;
    tracing::info!(action = action.name(), count, "operator adjusted the confirmed date");
    Ok(Json(CountOutcome::done(count)))
}

/// Executes an admin command and logs its action, target node and outcome.
pub(crate) async fn execute(
    admin: &dyn ClusterAdmin,
    command: AdminCommand,
) -> Result<Json<ChangeResponse>, Problem> {
    let (action, node) = (command.name(), command.node());
    let outcome = admin.execute(command, deadline()).await.map_err(|error| {
        tracing::info!(action, node, %error, "admin command failed");
        to_problem(error)
    })?;
    tracing::info!(action, node, "admin command accepted");
    Ok(Json(match outcome {
        AdminOutcome::Token(token) => {
            ChangeResponse { token: Some(token.expose().to_owned()), ..ChangeResponse::DONE }
        }
        AdminOutcome::Started => ChangeResponse::STARTED,
        AdminOutcome::Done => ChangeResponse::DONE,
    }))
}

/// Parses a numeric path parameter. Rejects non-canonical forms such as "+4" and "04".
fn parse_number<N: FromStr + ToString>(text: &str) -> Result<N, Problem> {
    let number = text.parse().ok().filter(|number: &N| number.to_string() == text);
    let not_found = || {
        Problem::from(codes::NOT_FOUND)
            .detail("The path contains an invalid number. See /docs for valid paths.")
    };
    number.ok_or_else(not_found)
}
