//! Admin API handlers that add, remove, pause, list and diagnose gateways.

use std::{collections::BTreeSet, sync::Arc};

use axum::extract::State;
use heliograph_cluster_api::entities::{Transaction, TxnError};
use heliograph_mesh_wire::{
    NodeNum,
    api::{
        AddGatewayRequest, GatewayChannel, GatewayCredentials, GatewayInfo, GatewayList,
        GatewayLoginRequest, GatewayPauseRequest, MeshOutcome,
    },
    limits,
};
use heliograph_server::{AuditDetails, Json, Problem, Query};

use super::{
    admission::{self, LoginState, MAX_ADMITTED},
    diagnosis::GatewayFacts,
    former_id, link_reports,
    transactions::{self, GatewayStatus},
};
use crate::{
    channel_catalog::{ChannelCatalog, ServedChannel},
    cluster::ClusterClient,
    codes,
    model::gateway::{LastLoginRow, gateway_entity, gateway_list_entity, hash_password},
    request::{ADMIN_PAGE_SIZE, BodyProblems, NodePath, PageParams, invalid_field, parse_node_id},
};

/// Number of random bytes in a gateway password. This many bytes cannot be guessed, and their
/// hexadecimal form fits into a radio's settings.
const PASSWORD_BYTES: usize = 12;
const _: () = assert!(2 * PASSWORD_BYTES <= limits::MAX_PASSWORD_BYTES);

/// Manages gateways for operators.
pub(crate) struct GatewayService {
    pub(crate) cluster: Arc<ClusterClient>,
    /// Public host of the MQTT listener. It is returned with each new password, as are the
    /// port, TLS setting and channel, so that the operator can configure the radio.
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) uses_tls: bool,
    pub(crate) channels: Arc<ChannelCatalog>,
}

fn read_details(txn: &mut Transaction<'_>) -> Result<(GatewayStatus, GatewayFacts), TxnError> {
    Ok((transactions::read_status(txn)?, GatewayFacts::read(txn)?))
}

impl GatewayService {
    /// Returns the status of a gateway. `running` holds the ids of the running processes.
    fn describe(
        &self,
        (number, last_login_ms): (u32, u64),
        (status, facts): &(GatewayStatus, GatewayFacts),
        running: &BTreeSet<u64>,
    ) -> GatewayInfo {
        let (node_id, now_ms) = (NodeNum(number), self.cluster.now_ms());
        GatewayInfo {
            node_id,
            signed_in: last_login_ms / 1000,
            waiting: status.queued,
            neighbors: status.neighbors,
            waiting_since: status.oldest_queued_ms.map(|since_ms| since_ms / 1000),
            airtime_seconds: status.airtime.as_secs(),
            is_paused: status.is_paused,
            health: facts.health(node_id, &self.channels, running, last_login_ms > 0, now_ms),
        }
    }
}

/// Issues a gateway's MQTT password.
///
/// The password is shown only once and replaces any previous one, or the gateway's shared login.
/// The request fails if a radio cannot store the cluster's address.
#[utoipa::path(
    post, path = "/admin/v1/mesh/gateways", tag = "Mesh", operation_id = "mesh_add_gateway",
    request_body = AddGatewayRequest,
    responses(
        (status = 200, description = "The settings for the gateway", body = GatewayCredentials),
        BodyProblems, codes::UNAVAILABLE,
    ),
)]
pub(crate) async fn add_gateway(
    State(service): State<Arc<GatewayService>>,
    audit: AuditDetails,
    Json(AddGatewayRequest { node_id, host, is_broker }): Json<AddGatewayRequest>,
) -> Result<Json<GatewayCredentials>, Problem> {
    let number = parse_node_id("node_id", &node_id)?;
    audit.identity(&node_id);
    let host = host.unwrap_or_else(|| service.host.clone());
    if !is_broker {
        limits::check_address(&host, service.port).map_err(|error| {
            let detail = format!(
                "is {host:?}, but {error}. Pass another name or the IPv4 address of the cluster, \
                 with the flag `--host` of `heliograph mesh gateway add`"
            );
            invalid_field("host", "invalid", detail)
        })?;
    }
    admission::revoke(&service.cluster, number).await?;
    let password = hex::encode(service.cluster.random::<PASSWORD_BYTES>());
    let set_password = |txn: &mut Transaction<'_>| {
        link_reports::start_setup(txn);
        transactions::set_password(txn, Some(hash_password(&password)))
    };
    service.cluster.transact(&gateway_entity(number), set_password).await?;
    tracing::info!("gateway password issued");
    let describe = |ServedChannel { config, .. }: &ServedChannel| GatewayChannel {
        id: config.id.clone(),
        name: config.name.clone(),
    };
    Ok(Json(GatewayCredentials {
        node_id: NodeNum(number),
        password,
        host,
        port: service.port,
        tls: service.uses_tls,
        channel: service.channels.0[0].config.name.clone(),
        channels: service.channels.0.iter().map(describe).collect(),
    }))
}

/// Admits a gateway on the MQTT login of another gateway.
///
/// Use this for gateways that reach the cluster through one broker. The admission replaces the
/// gateway's own password or previous login, and also applies to an open connection.
#[utoipa::path(
    put, path = "/admin/v1/mesh/gateways/{node_id}/login", tag = "Mesh",
    operation_id = "mesh_admit_gateway",
    params(NodePath),
    request_body = GatewayLoginRequest,
    responses(
        (status = 200, description = "The gateway is admitted", body = MeshOutcome),
        BodyProblems, codes::UNAVAILABLE,
    ),
)]
pub(crate) async fn admit_gateway(
    State(service): State<Arc<GatewayService>>,
    NodePath(number): NodePath,
    audit: AuditDetails,
    Json(request): Json<GatewayLoginRequest>,
) -> Result<Json<MeshOutcome>, Problem> {
    let login = parse_node_id("login", &request.login)?;
    audit.identity(format_args!("{} on {}", NodeNum(number), NodeNum(login)));
    let state = service.cluster.read(&gateway_entity(login), LoginState::read).await?;
    if login == number || state.password_hash.is_none() {
        let detail = "must be another gateway that has a password. Add that gateway first";
        return Err(invalid_field("login", "invalid", detail));
    }
    if !state.has_room_for(number) || !admission::admit(&service.cluster, number, login).await? {
        let detail = format!("already has {MAX_ADMITTED} further gateways. Use a second login");
        return Err(invalid_field("login", "invalid", detail));
    }
    tracing::info!("gateway admitted on a shared login");
    Ok(Json(MeshOutcome::Done))
}

/// Revokes a gateway's password or its shared login, also for an open connection.
///
/// Revoking a password also disconnects the gateways that are admitted on its login.
#[utoipa::path(
    delete, path = "/admin/v1/mesh/gateways/{node_id}", tag = "Mesh",
    operation_id = "mesh_remove_gateway",
    params(NodePath),
    responses(
        (status = 200, description = "The access was revoked", body = MeshOutcome),
        codes::NOT_FOUND, codes::VALIDATION_FAILED, codes::UNAVAILABLE,
    ),
)]
pub(crate) async fn remove_gateway(
    State(service): State<Arc<GatewayService>>,
    NodePath(number): NodePath,
) -> Result<Json<MeshOutcome>, Problem> {
    let number = former_id::resolve(&service.cluster, number).await?;
    let revoke = |txn: &mut Transaction<'_>| transactions::set_password(txn, None);
    let was_admitted = admission::revoke(&service.cluster, number).await?;
    if !service.cluster.transact(&gateway_entity(number), revoke).await? && !was_admitted {
        let detail = "The gateway has no password to revoke.";
        return Err(Problem::from(codes::NOT_FOUND).detail(detail));
    }
    Ok(Json(MeshOutcome::Done))
}

/// Pauses or resumes a gateway's transmissions.
///
/// A paused gateway still receives packets.
#[utoipa::path(
    put, path = "/admin/v1/mesh/gateways/{node_id}/pause", tag = "Mesh",
    security(("admin_token" = ["operator"])),
    operation_id = "mesh_pause_gateway",
    params(NodePath),
    request_body = GatewayPauseRequest,
    responses(
        (status = 200, description = "The setting was saved", body = MeshOutcome),
        BodyProblems, codes::UNAVAILABLE,
    ),
)]
pub(crate) async fn set_gateway_paused(
    State(service): State<Arc<GatewayService>>,
    NodePath(number): NodePath,
    audit: AuditDetails,
    Json(GatewayPauseRequest { is_paused }): Json<GatewayPauseRequest>,
) -> Result<Json<MeshOutcome>, Problem> {
    audit.new_value(if is_paused { "paused" } else { "active" });
    let number = former_id::resolve(&service.cluster, number).await?;
    let pause = |txn: &mut Transaction<'_>| transactions::set_paused(txn, is_paused);
    service.cluster.transact(&gateway_entity(number), pause).await?;
    tracing::info!(is_paused, "gateway pause state changed");
    Ok(Json(MeshOutcome::Done))
}

/// Lists the gateways that the operator has added or that have logged in.
///
/// While the response has the field `next`, repeat the request with that value as `cursor`.
#[utoipa::path(
    get, path = "/admin/v1/mesh/gateways", tag = "Mesh", operation_id = "mesh_list_gateways",
    security(("admin_token" = ["viewer"])),
    params(PageParams),
    responses(
        (status = 200, description = "One page of gateways", body = GatewayList),
        codes::VALIDATION_FAILED, codes::UNAVAILABLE,
    ),
)]
pub(crate) async fn list_gateways(
    State(service): State<Arc<GatewayService>>,
    Query(PageParams { cursor }): Query<PageParams>,
) -> Result<Json<GatewayList>, Problem> {
    let read = |txn: &mut Transaction<'_>| {
        let logins = transactions::list_gateways(txn, &cursor, ADMIN_PAGE_SIZE)?;
        Ok::<_, TxnError>((logins, link_reports::running_processes(txn)?))
    };
    let (logins, running) = service.cluster.large().read(&gateway_list_entity(), read).await?;
    let next = logins.get(ADMIN_PAGE_SIZE - 1).map(|(number, _)| format!("{number:08x}"));
    let entities = logins.iter().map(|(number, _)| gateway_entity(*number)).collect();
    let details = service.cluster.read_each(entities, read_details).await?;
    let gateways = logins
        .into_iter()
        .zip(details)
        .filter(|((_, last_login_ms), (_, facts))| *last_login_ms > 0 || facts.is_added())
        .map(|(login, details)| service.describe(login, &details, &running));
    Ok(Json(GatewayList { gateways: gateways.collect(), next }))
}

/// Returns the status of one gateway, with a diagnosis.
#[utoipa::path(
    get, path = "/admin/v1/mesh/gateways/{node_id}", tag = "Mesh",
    security(("admin_token" = ["viewer"])),
    operation_id = "mesh_get_gateway",
    params(NodePath),
    responses(
        (status = 200, description = "The gateway", body = GatewayInfo),
        codes::VALIDATION_FAILED, codes::UNAVAILABLE,
    ),
)]
pub(crate) async fn get_gateway(
    State(service): State<Arc<GatewayService>>,
    NodePath(number): NodePath,
) -> Result<Json<GatewayInfo>, Problem> {
    let number = former_id::resolve(&service.cluster, number).await?;
    let read = |txn: &mut Transaction<'_>| {
        let login = txn.get(format!("{number:08x}"))?.unwrap_or(LastLoginRow::NEVER);
        Ok::<_, TxnError>((login.0, link_reports::running_processes(txn)?))
    };
    let (login_ms, running) = service.cluster.large().read(&gateway_list_entity(), read).await?;
    let details = service.cluster.read(&gateway_entity(number), read_details).await?;
    Ok(Json(service.describe((number, login_ms), &details, &running)))
}
