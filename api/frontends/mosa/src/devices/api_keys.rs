//! Handlers that replace and revoke API keys, and that revoke delegation tokens.

use std::{
    num::{IntErrorKind, ParseIntError},
    sync::Arc,
};

use axum::extract::{RawQuery, State};
use heliograph_cluster_api::{Auth, ClusterServices, Env, MAX_DELEGATION_SKEW_MS, RevokeScope};
use heliograph_mosa_wire::auth::{DelegationsRevoked, Registered, RevokeRequest, Revoked};
use heliograph_server::{Json, Problem, RequestBody};

use crate::{
    codes,
    config::MosaConfig,
    devices::push::PushService,
    request_checks::{
        Authorized, Authorizer, BodyProblems, HeaderProblems, KeyProblems, Timestamp,
    },
    timeout::RequestTimeout,
    wire::fields::{JsonObject, field_error},
};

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
/// The old key is revoked when the new key is first used. Delegation tokens are revoked at once.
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

/// Revoke this API key or all API keys of the device, and its delegation tokens.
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

/// Revoke all delegation tokens that the device has issued.
///
/// The device is detached from all gateways. Safe to repeat.
#[utoipa::path(
    delete, path = "/api/v1/auth/delegations", tag = "MOSA", security(("key" = [])),
    params(
        ("until" = Option<usize>, Query, nullable = false,
            description = "The device's time in Unix milliseconds, which is kept within 5 minutes \
                of the relay's time. The default is the relay's time."),
        Timestamp,
    ),
    responses(
        (status = 200, body = DelegationsRevoked, description = "No node accepts the tokens"),
        HeaderProblems, KeyProblems, codes::VALIDATION_FAILED,
    ),
)]
pub(crate) async fn revoke_delegations(
    State(service): State<Arc<ApiKeyService>>,
    Authorized(caller): Authorized,
    RawQuery(query): RawQuery,
) -> Result<Json<DelegationsRevoked>, Problem> {
    let mut query = form_urlencoded::parse(query.as_deref().unwrap_or_default().as_bytes());
    let now_ms = service.env.clock.wall_ms();
    let until = query.find(|(name, _)| name == "until").map_or(Ok(now_ms), |(_, it)| it.parse());
    let until = until.or_else(|error: ParseIntError| match error.kind() {
        IntErrorKind::PosOverflow => Ok(u64::MAX),
        _ => Err(vec![field_error("until", "invalid", "must be Unix milliseconds")]),
    })?;
    // With a time far ahead, a stolen API key could disable the device's delegations for good.
    let until = until.clamp(now_ms - MAX_DELEGATION_SKEW_MS, now_ms + MAX_DELEGATION_SKEW_MS);
    service.relay.revoke_delegations(&caller.device, until, service.timeout.deadline()).await?;
    Ok(Json(DelegationsRevoked { success: true }))
}

pub(crate) fn parse_revocation(object: &JsonObject<'_>) -> Result<RevokeRequest, Problem> {
    let scope = object.string("scope").map_err(|error| vec![error])?;
    match scope.as_deref() {
        None | Some("all") => Ok(RevokeRequest { scope: RevokeScope::AllKeys }),
        Some("key") => Ok(RevokeRequest { scope: RevokeScope::ThisKey }),
        Some(_) => Err(vec![field_error("scope", "unknown_value", "must be key or all")].into()),
    }
}
