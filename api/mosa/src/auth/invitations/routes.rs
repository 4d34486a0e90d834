//! Admin endpoints for invitations, and extraction of the invitation token from a registration.

use std::time::Duration;

use heliograph_cluster_api::{
    Cluster, Env,
    entities::{Entities, EntityId},
};
use heliograph_server::{HttpResponse, Problem, RequestContext, json_response};
use http::StatusCode;
use serde::Deserialize;
use serde_json::json;

use super::{
    lifecycle,
    rows::{INVITATION_KIND, InvitationRow, list_entity},
};
use crate::{
    codes,
    config::MosaConfig,
    timeout::RequestTimeout,
    wire::fields::{JsonObject, field_error},
};

/// Length of an invitation token in bytes. The token is short enough to type, and 80 bits cannot be
/// guessed at a node's request rate.
const TOKEN_BYTES: usize = 10;
/// Maximum length of an invitation's note, in characters.
const MAX_NOTE_CHARS: usize = 200;
/// Maximum lifetime of an invitation: 366 days.
const MAX_TTL: Duration = Duration::from_secs(366 * 24 * 60 * 60);
/// Maximum number of devices per invitation. Each device adds a row, and all rows must be deleted
/// in one transaction.
pub(super) const MAX_DEVICES: u32 = 900;

/// Derives an invitation's id from its token.
fn invitation_id(token: &str) -> String {
    let hash = blake3::derive_key("heliograph 2026 invitation v1", token.trim().as_bytes());
    hex::encode(&hash[..16])
}

fn invitation_entity(id: &str) -> Option<EntityId> {
    let is_id = id.len() == 32 && id.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    is_id.then(|| EntityId::new(INVITATION_KIND, id).expect("hex digits are a valid entity key"))
}

/// Returns the invitation whose token is in the request's URL path, `X-MOSA-Invite` header or body.
pub(crate) fn presented_invitation(
    ctx: &RequestContext,
    body: &JsonObject<'_>,
) -> Option<EntityId> {
    let header = ctx.parts.headers.get("x-mosa-invite").and_then(|value| value.to_str().ok());
    let presented = ctx.path_param("invite").or(header).map(str::to_owned);
    let token = presented.or_else(|| body.string("invite").ok().flatten().map(Into::into))?;
    invitation_entity(&invitation_id(&token))
}

/// Body of a request to create an invitation.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CreateInvitationRequest {
    #[serde(default = "default_devices")]
    devices: u32,
    seconds: u64,
    #[serde(default)]
    note: String,
}

fn default_devices() -> u32 {
    1
}

/// Creates, lists and revokes invitations.
pub(crate) struct InvitationService {
    entities: Entities,
    env: Env,
    timeout: RequestTimeout,
    public_url: Option<String>,
}

impl InvitationService {
    pub(crate) fn new(cluster: &Cluster, config: &MosaConfig) -> Self {
        Self {
            entities: cluster.entities.clone(),
            env: cluster.env.clone(),
            timeout: RequestTimeout(config.request_timeout),
            public_url: config.public_url.clone(),
        }
    }

    /// Creates an invitation. The token appears only in this response.
    pub(crate) async fn create_invitation(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let body = ctx.body(ctx.max_body_bytes()).await?;
        let CreateInvitationRequest { devices, seconds, note } = serde_json::from_slice(&body)
            .map_err(|_| {
                Problem::from(codes::BAD_JSON).detail(
                    "Send {\"seconds\": …, \"devices\": …, \"note\": \"…\"}. Only `seconds` is \
                     required.",
                )
            })?;
        let out_of_range =
            |name, detail: String| Problem::from(vec![field_error(name, "out_of_range", detail)]);
        if !(1..=MAX_DEVICES).contains(&devices) {
            return Err(out_of_range("devices", format!("must be between 1 and {MAX_DEVICES}")));
        }
        let ttl = Duration::from_secs(seconds);
        if ttl.is_zero() || ttl > MAX_TTL {
            return Err(out_of_range(
                "seconds",
                format!("must be between 1 and {} seconds", MAX_TTL.as_secs()),
            ));
        }
        if note.chars().count() > MAX_NOTE_CHARS || note.chars().any(char::is_control) {
            return Err(out_of_range(
                "note",
                format!("must be a single line of at most {MAX_NOTE_CHARS} characters"),
            ));
        }
        let mut token = [0; TOKEN_BYTES];
        self.env.entropy.fill(&mut token);
        let token = hex::encode(token);
        let id = invitation_id(&token);
        let entity = invitation_entity(&id).expect("`invitation_id` returns a valid id");
        let invitation = self
            .entities
            .transact(
                &entity,
                self.entities.new_idempotency_key(),
                self.timeout.deadline(),
                |txn| lifecycle::create(txn, devices, ttl, &note),
            )
            .await?;
        tracing::info!(devices, "invitation created");
        let mut body = invitation_json(&id, &invitation);
        body["token"] = token.into();
        if let Some(url) = &self.public_url {
            body["gateway"] = url.as_str().into();
        }
        Ok(json_response(StatusCode::OK, &body))
    }

    /// Lists invitations. The list is updated asynchronously and may lag by a few milliseconds.
    pub(crate) async fn list_invitations(
        &self,
        _: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let entries = self
            .entities
            .read(&list_entity(), self.timeout.deadline(), lifecycle::list_all)
            .await?;
        let entries: Vec<_> =
            entries.iter().map(|(id, invitation)| invitation_json(id, invitation)).collect();
        Ok(json_response(StatusCode::OK, &json!({ "invitations": entries })))
    }

    /// Revokes an invitation. Devices that already used it stay registered.
    pub(crate) async fn revoke_invitation(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let not_found = || {
            Problem::from(codes::NOT_FOUND)
                .detail("Invitation not found. It may have expired or been revoked.")
        };
        let entity = ctx.path_param("id").and_then(invitation_entity).ok_or_else(not_found)?;
        let idempotency_key = self.entities.new_idempotency_key();
        let existed = self
            .entities
            .transact(&entity, idempotency_key, self.timeout.deadline(), lifecycle::revoke)
            .await?;
        match existed {
            true => Ok(json_response(StatusCode::OK, &json!({ "outcome": "done" }))),
            false => Err(not_found()),
        }
    }
}

fn invitation_json(id: &str, invitation: &InvitationRow) -> serde_json::Value {
    json!({
        "id": id,
        "devices": invitation.max_devices,
        "registered": invitation.devices,
        "expires": invitation.expires_ms / 1000,
        "note": invitation.note,
    })
}

impl From<lifecycle::InvitationError> for Problem {
    fn from(error: lifecycle::InvitationError) -> Self {
        match error {
            lifecycle::InvitationError::Invalid => codes::INVITATION_INVALID.into(),
            lifecycle::InvitationError::Txn(error) => error.into(),
        }
    }
}
