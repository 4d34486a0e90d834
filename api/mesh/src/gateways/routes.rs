//! Admin API handlers that add, remove, pause and list gateways.

use heliograph_cluster_api::entities::Transaction;
use heliograph_mesh_wire::NodeNum;
use heliograph_server::{HttpResponse, Problem, RequestContext, Security, json_response};
use http::StatusCode;
use serde::Deserialize;
use serde_json::json;

use super::{gateway_entity, rules};
use crate::{
    codes,
    model::gateway::{PasswordHash, gateway_list_entity},
    nodes::parse_node_id,
    state::MeshState,
};

/// Random bytes in a gateway password: unguessable, yet within the radios' limit of 31 characters
/// as hex.
const PASSWORD_BYTES: usize = 12;

#[derive(Deserialize)]
struct AddGatewayRequest {
    node_id: String,
}

#[derive(Deserialize)]
struct PauseRequest {
    is_paused: bool,
}

/// Hashes a gateway password for storage.
pub(crate) fn hash_password(password: &str) -> PasswordHash {
    PasswordHash(blake3::derive_key("heliograph 2026 mesh gateway v1", password.as_bytes()))
}

impl MeshState {
    /// Handles `POST gateways`: issues a gateway password, which is shown only once and replaces
    /// any previous one.
    pub(crate) async fn add_gateway(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let AddGatewayRequest { node_id } = ctx.json("Send {\"node_id\": \"!a1b2c3d4\"}.").await?;
        let number = parse_node_id("node_id", &node_id)?;
        let mut password = [0; PASSWORD_BYTES];
        self.env.entropy.fill(&mut password);
        let password = hex::encode(password);
        let (entity, idempotency_key) =
            (gateway_entity(number), self.entities.new_idempotency_key());
        let set_password =
            |txn: &mut Transaction<'_>| rules::set_password(txn, Some(hash_password(&password)));
        self.entities.transact(&entity, idempotency_key, self.deadline(), set_password).await?;
        tracing::info!("gateway password issued");
        let body = json!({
            "node_id": NodeNum(number),
            "password": password,
            "host": self.config.public_host(),
            "port": self.config.listen.port(),
            "tls": !matches!(self.config.security, Security::Plaintext),
            "channel": self.config.channel,
        });
        Ok(json_response(StatusCode::OK, &body))
    }

    /// Handles `DELETE gateways/{node}`: revokes the gateway's password, also for an open
    /// connection.
    pub(crate) async fn remove_gateway(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let number = parse_node_id("node_id", ctx.path_param("node").unwrap_or_default())?;
        let (entity, idempotency_key) =
            (gateway_entity(number), self.entities.new_idempotency_key());
        let revoke = |txn: &mut Transaction<'_>| rules::set_password(txn, None);
        match self.entities.transact(&entity, idempotency_key, self.deadline(), revoke).await? {
            true => Ok(json_response(StatusCode::OK, &json!({ "outcome": "done" }))),
            false => {
                Err(Problem::from(codes::NOT_FOUND)
                    .detail("The gateway has no password to revoke."))
            }
        }
    }

    /// Handles `PUT gateways/{node}/pause`: pauses or resumes transmission. A paused gateway still
    /// receives packets.
    pub(crate) async fn set_gateway_paused(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let number = parse_node_id("node_id", ctx.path_param("node").unwrap_or_default())?;
        let PauseRequest { is_paused } = ctx.json("Send {\"is_paused\": true}.").await?;
        let (entity, idempotency_key) =
            (gateway_entity(number), self.entities.new_idempotency_key());
        let pause = |txn: &mut Transaction<'_>| rules::set_paused(txn, is_paused);
        self.entities.transact(&entity, idempotency_key, self.deadline(), pause).await?;
        tracing::info!(is_paused, "gateway pause state changed");
        Ok(json_response(StatusCode::OK, &json!({ "outcome": "done" })))
    }

    /// Handles `GET gateways`: lists the gateways that have logged in.
    pub(crate) async fn list_gateways(
        &self,
        _: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let deadline = self.deadline();
        let listed =
            self.entities.read(&gateway_list_entity(), deadline, rules::list_gateways).await?;
        let mut gateways = Vec::with_capacity(listed.len());
        for (number, last_login_ms) in listed {
            let status =
                self.entities.read(&gateway_entity(number), deadline, rules::read_status).await?;
            gateways.push(json!({
                "node_id": NodeNum(number),
                "signed_in": last_login_ms / 1000,
                "waiting": status.queued,
                "neighbours": status.neighbors,
                "waiting_since": status.oldest_queued_ms.map(|since_ms| since_ms / 1000),
                "airtime_seconds": status.airtime.as_secs(),
                "is_paused": status.is_paused,
            }));
        }
        Ok(json_response(StatusCode::OK, &json!({ "gateways": gateways })))
    }
}
