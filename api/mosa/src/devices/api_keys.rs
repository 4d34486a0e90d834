//! Handlers for `POST /api/v1/auth/rotate` and `/revoke`, which replace and revoke API keys.

use std::sync::Arc;

use axum::extract::State;
use heliograph_cluster_api::{Auth, Cluster, RevokeScope};
use heliograph_mosa_wire::auth::{Registered, RevokeRequest, Revoked};
use heliograph_server::{Json, Problem, RequestBody};

use crate::{
    config::MosaConfig,
    devices::push::PushService,
    request_checks::{
        Authorized, Authorizer, BodyProblems, HeaderProblems, KeyProblems, Timestamp,
    },
    timeout::RequestTimeout,
    wire::fields::{JsonObject, field_error},
};

/// Rotates and revokes a device's API keys.
pub(crate) struct ApiKeyService {
    relay: Arc<dyn Auth>,
    timeout: RequestTimeout,
    authorizer: Arc<Authorizer>,
    push: Arc<PushService>,
}

impl ApiKeyService {
    pub(crate) fn new(
        cluster: &Cluster,
        config: &MosaConfig,
        authorizer: &Arc<Authorizer>,
        push: &Arc<PushService>,
    ) -> Self {
        Self {
            relay: cluster.relay.clone(),
            timeout: RequestTimeout(config.request_timeout),
            authorizer: Arc::clone(authorizer),
            push: Arc::clone(push),
        }
    }
}

/// Rotate the API key.
///
/// The old key is revoked when the new key is first used.
#[utoipa::path(
    post, path = "/api/v1/auth/rotate", tag = "MOSA", security(("key" = [])),
    params(Timestamp),
    responses(
        (status = 200, body = Registered, description = "The new API key"),
        HeaderProblems, KeyProblems,
    ),
)]
pub(crate) async fn rotate_key(
    State(service): State<Arc<ApiKeyService>>,
    Authorized(caller): Authorized,
) -> Result<Json<Registered>, Problem> {
    let key = service.relay.rotate_key(&caller, service.timeout.deadline()).await?;
    let api_key = key.expose().to_owned();
    Ok(Json(Registered { success: true, device_id: Some(caller.device), api_key }))
}

/// Revoke this API key or all API keys of the device.
#[utoipa::path(
    post, path = "/api/v1/auth/revoke", tag = "MOSA", security(("key" = [])),
    params(Timestamp),
    request_body = RevokeRequest,
    responses(
        (status = 200, body = Revoked, description = "The keys are revoked on every node"),
        HeaderProblems, KeyProblems, BodyProblems,
    ),
)]
pub(crate) async fn revoke_key(
    State(service): State<Arc<ApiKeyService>>,
    Authorized(caller): Authorized,
    body: RequestBody,
) -> Result<Json<Revoked>, Problem> {
    let (principal, scope) = if body.is_empty() {
        (caller, RevokeScope::AllKeys)
    } else {
        let max_bytes = body.max_bytes();
        let (caller, body) = service.authorizer.read_body(body, max_bytes).await?;
        (caller, parse_revocation(&JsonObject::parse(&body)?)?.scope)
    };
    service.relay.revoke_keys(&principal, scope, service.timeout.deadline()).await?;
    if scope == RevokeScope::AllKeys {
        // A thief with a stolen API key may have set their own push endpoint. Removing it is
        // best effort, since the keys are already revoked.
        let _ = service.push.disable_push(&principal.device).await;
    }
    Ok(Json(Revoked { success: true, revoked: scope }))
}

pub(crate) fn parse_revocation(object: &JsonObject<'_>) -> Result<RevokeRequest, Problem> {
    let scope = object.string("scope").map_err(|error| vec![error])?;
    match scope.as_deref() {
        None | Some("all") => Ok(RevokeRequest { scope: RevokeScope::AllKeys }),
        Some("key") => Ok(RevokeRequest { scope: RevokeScope::ThisKey }),
        Some(_) => Err(vec![field_error("scope", "unknown_value", "must be key or all")].into()),
    }
}
