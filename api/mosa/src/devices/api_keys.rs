//! Handlers for `POST /api/v1/auth/rotate` and `/revoke`, which replace and revoke API keys.

use std::sync::Arc;

use heliograph_cluster_api::{Auth, Cluster, RevokeScope};
use heliograph_server::{HttpResponse, Problem, RequestContext, json_response};
use http::StatusCode;
use serde_json::json;

use crate::{
    config::MosaConfig,
    devices::push::PushService,
    request_checks::Authorizer,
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

    pub(crate) async fn rotate_key(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let principal = self.authorizer.authorize(ctx).await?;
        let key = self.relay.rotate_key(&principal, self.timeout.deadline()).await?;
        let device = principal.device.as_str();
        let body = json!({ "success": true, "device_id": device, "api_key": key.expose() });
        Ok(json_response(StatusCode::OK, &body))
    }

    pub(crate) async fn revoke_keys(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let (principal, scope) = if ctx.has_body() {
            let (principal, body) = self.authorizer.authorize_body(ctx).await?;
            (principal, parse_scope(&JsonObject::parse(&body)?)?)
        } else {
            (self.authorizer.authorize(ctx).await?, RevokeScope::AllKeys)
        };
        self.relay.revoke_keys(&principal, scope, self.timeout.deadline()).await?;
        if scope == RevokeScope::AllKeys {
            // A thief with a stolen API key may have set their own push endpoint. Removing it is
            // best effort, since the keys are already revoked.
            let _ = self.push.disable_push(&principal.device).await;
        }
        let revoked = match scope {
            RevokeScope::ThisKey => "key",
            RevokeScope::AllKeys => "all",
        };
        Ok(json_response(StatusCode::OK, &json!({ "success": true, "revoked": revoked })))
    }
}

pub(crate) fn parse_scope(object: &JsonObject<'_>) -> Result<RevokeScope, Problem> {
    let scope = object.string("scope").map_err(|error| vec![error])?;
    match scope.as_deref() {
        None | Some("all") => Ok(RevokeScope::AllKeys),
        Some("key") => Ok(RevokeScope::ThisKey),
        Some(_) => Err(vec![field_error("scope", "unknown_value", "must be key or all")].into()),
    }
}
