//! Handlers that replace and revoke API keys, and that issue and revoke delegation tokens.

use std::sync::Arc;

use axum::extract::State;
use heliograph_cluster_api::{Auth, ClusterServices, Env, RevokeScope};
use heliograph_mosa_wire::auth::{
    Delegation, DelegationRevoked, NewDelegation, Registered, RevokeRequest, Revoked,
};
use heliograph_server::{Json, Problem, RequestBody};

use crate::{
    codes,
    config::MosaConfig,
    devices::push::PushService,
    request_checks::{
        Authorized, AuthorizedBody, Authorizer, BodyProblems, HeaderProblems, KeyProblems,
        LastParam, Timestamp,
    },
    timeout::RequestTimeout,
    wire::fields::{JsonObject, field_error, missing_field},
};

/// Maximum lifetime of a delegation token (30 days). A phone needs its own connection to get the
/// next token, and may be without one for weeks.
const MAX_DELEGATION_SECONDS: u64 = 30 * 24 * 60 * 60;

/// Manages a device's API keys and delegation tokens.
pub(crate) struct ApiKeyService {
    relay: Arc<dyn Auth>,
    env: Env,
    timeout: RequestTimeout,
    authorizer: Arc<Authorizer>,
    push: Arc<PushService>,
}

impl ApiKeyService {
    pub(crate) fn new(
        cluster: &ClusterServices,
        config: &MosaConfig,
        authorizer: &Arc<Authorizer>,
        push: &Arc<PushService>,
    ) -> Self {
        Self {
            relay: cluster.relay.clone(),
            env: cluster.env.clone(),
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

/// Issue a delegation token for a gateway.
///
/// The token is valid only in the WebSocket frame `attach`. Revoking or replacing this request's
/// API key revokes the token. A device has at most 4 tokens, and a further token revokes the oldest.
#[utoipa::path(
    post, path = "/api/v1/auth/delegations", tag = "MOSA", security(("key" = [])),
    params(Timestamp),
    request_body = NewDelegation,
    responses(
        (status = 200, body = Delegation, description = "The new token"),
        HeaderProblems, KeyProblems, BodyProblems,
    ),
)]
pub(crate) async fn create_delegation(
    State(service): State<Arc<ApiKeyService>>,
    AuthorizedBody(caller, body): AuthorizedBody,
) -> Result<Json<Delegation>, Problem> {
    let NewDelegation { ttl_seconds } = parse_delegation(&JsonObject::parse(&body)?)?;
    let expires_ms = service.env.clock.wall_ms() + ttl_seconds * 1000;
    let (id, token) =
        service.relay.delegate(&caller, expires_ms, service.timeout.deadline()).await?;
    let (delegation_id, token) = (hex::encode(id.to_be_bytes()), token.expose().to_owned());
    Ok(Json(Delegation { delegation_id, token, expires: expires_ms / 1000 }))
}

/// Revoke a delegation token.
///
/// The device is detached from all connections that use the token. Safe to repeat.
#[utoipa::path(
    delete, path = "/api/v1/auth/delegations/{delegation_id}", tag = "MOSA",
    security(("key" = [])),
    params(
        ("delegation_id" = String, Path, pattern = "^[0-9a-fA-F]{16}$",
            description = "The id of the token"),
        Timestamp,
    ),
    responses(
        (status = 200, body = DelegationRevoked, description = "No node accepts the token"),
        HeaderProblems, KeyProblems, codes::VALIDATION_FAILED,
    ),
)]
pub(crate) async fn revoke_delegation(
    State(service): State<Arc<ApiKeyService>>,
    Authorized(caller): Authorized,
    LastParam(text): LastParam,
) -> Result<Json<DelegationRevoked>, Problem> {
    let mut id = [0; 8];
    hex::decode_to_slice(text.unwrap_or_default(), &mut id)
        .map_err(|_| vec![field_error("delegation_id", "invalid", "must be 16 hex digits")])?;
    let (id, deadline) = (u64::from_be_bytes(id), service.timeout.deadline());
    service.relay.revoke_delegation(&caller.device, id, deadline).await?;
    Ok(Json(DelegationRevoked { success: true }))
}

fn parse_delegation(object: &JsonObject<'_>) -> Result<NewDelegation, Problem> {
    let (name, expected) = ("ttl_seconds", "must be a whole number of seconds, up to 30 days");
    let error = match object.integer(name, expected) {
        Ok(Some(ttl_seconds @ 1..=MAX_DELEGATION_SECONDS)) => {
            return Ok(NewDelegation { ttl_seconds });
        }
        Ok(Some(_)) => field_error(name, "out_of_range", expected),
        Ok(None) => missing_field(name),
        Err(error) => error,
    };
    Err(vec![error].into())
}

pub(crate) fn parse_revocation(object: &JsonObject<'_>) -> Result<RevokeRequest, Problem> {
    let scope = object.string("scope").map_err(|error| vec![error])?;
    match scope.as_deref() {
        None | Some("all") => Ok(RevokeRequest { scope: RevokeScope::AllKeys }),
        Some("key") => Ok(RevokeRequest { scope: RevokeScope::ThisKey }),
        Some(_) => Err(vec![field_error("scope", "unknown_value", "must be key or all")].into()),
    }
}
