//! Invitations on the wire: operators make them, devices show them.

use std::time::Duration;

use heliograph_cluster_api::entities::EntityId;
use heliograph_server::{HttpResponse, Problem, RequestContext, json_response};
use http::StatusCode;
use serde::Deserialize;
use serde_json::json;

use super::{
    entity,
    rows::{INVITATION_KIND, InvitationRow, list_entity},
};
use crate::{
    codes,
    gateway::Gateway,
    wire::fields::{JsonObject, field_error},
};

/// A token is typed in where there is no camera: 80 bits are beyond guessing at a node that answers so many a
/// second.
const TOKEN_BYTES: usize = 10;
/// The longest note, in characters.
const MAX_NOTE_CHARS: usize = 200;
/// The longest time: a year and a day.
const MAX_TTL: Duration = Duration::from_secs(366 * 24 * 60 * 60);
/// The most devices of one invitation: each is a row beside it, and all go in one change.
pub(super) const MAX_DEVICES: u32 = 900;

/// The id of the invitation with this token.
fn invitation_id(token: &str) -> String {
    let hash = blake3::derive_key("heliograph 2026 invitation v1", token.trim().as_bytes());
    hex::encode(&hash[..16])
}

fn invitation_entity(id: &str) -> Option<EntityId> {
    let is_id = id.len() == 32 && id.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    is_id.then(|| EntityId::new(INVITATION_KIND, id).expect("digits are a key"))
}

/// The invitation that a device shows: in the address that was typed in, a header field or the body.
pub(crate) fn presented_invitation(
    ctx: &RequestContext,
    body: &JsonObject<'_>,
) -> Option<EntityId> {
    let header = ctx.parts.headers.get("x-mosa-invite").and_then(|value| value.to_str().ok());
    let presented = ctx.path_param("invite").or(header).map(str::to_owned);
    let token = presented.or_else(|| body.string("invite").ok().flatten().map(Into::into))?;
    invitation_entity(&invitation_id(&token))
}

/// What an operator wants.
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

/// What operators ask for.
impl Gateway {
    /// Makes an invitation; its token is shown once.
    pub(crate) async fn create_invitation(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let body = ctx.body(ctx.max_body_bytes()).await?;
        let CreateInvitationRequest { devices, seconds, note } = serde_json::from_slice(&body).map_err(|_| {
            Problem::from(codes::BAD_JSON)
                .detail("Send {\"seconds\": …, \"devices\": …, \"note\": \"…\"}; only seconds must be there.")
        })?;
        let out_of_range =
            |name, detail: String| Problem::from(vec![field_error(name, "out_of_range", detail)]);
        if !(1..=MAX_DEVICES).contains(&devices) {
            return Err(out_of_range("devices", format!("must be 1 to {MAX_DEVICES}")));
        }
        let ttl = Duration::from_secs(seconds);
        if ttl.is_zero() || ttl > MAX_TTL {
            return Err(out_of_range("seconds", format!("must be 1 to {}", MAX_TTL.as_secs())));
        }
        if note.chars().count() > MAX_NOTE_CHARS || note.chars().any(char::is_control) {
            return Err(out_of_range(
                "note",
                format!("must be a line of at most {MAX_NOTE_CHARS} characters"),
            ));
        }
        let mut token = [0; TOKEN_BYTES];
        self.env.entropy.fill(&mut token);
        let token = hex::encode(token);
        let id = invitation_id(&token);
        let entity = invitation_entity(&id).expect("it was made as one");
        let invitation = self
            .entities
            .transact(&entity, self.entities.new_idempotency_key(), self.deadline(), |txn| {
                entity::create(txn, devices, ttl, &note)
            })
            .await?;
        tracing::info!(devices, "an operator invites devices");
        let mut body = invitation_json(&id, &invitation);
        body["token"] = token.into();
        if let Some(url) = &self.config.public_url {
            body["gateway"] = url.as_str().into();
        }
        Ok(json_response(StatusCode::OK, &body))
    }

    /// Lists them, as far as the list has heard of them: milliseconds later.
    pub(crate) async fn list_invitations(
        &self,
        _: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let entries = self.entities.read(&list_entity(), self.deadline(), entity::list_all).await?;
        let entries: Vec<_> =
            entries.iter().map(|(id, invitation)| invitation_json(id, invitation)).collect();
        Ok(json_response(StatusCode::OK, &json!({ "invitations": entries })))
    }

    /// Withdraws one. Who came in by it stays.
    pub(crate) async fn revoke_invitation(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let not_found = || {
            Problem::from(codes::NOT_FOUND)
                .detail("There is no such invitation: it is over, or was withdrawn.")
        };
        let entity = ctx.path_param("id").and_then(invitation_entity).ok_or_else(not_found)?;
        let idempotency_key = self.entities.new_idempotency_key();
        let existed = self
            .entities
            .transact(&entity, idempotency_key, self.deadline(), entity::revoke)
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

impl From<entity::InvitationError> for Problem {
    fn from(error: entity::InvitationError) -> Self {
        match error {
            entity::InvitationError::Invalid => codes::INVITATION_INVALID.into(),
            entity::InvitationError::Txn(error) => error.into(),
        }
    }
}
