//! Admin API handlers that add, remove, pause and list gateways.

use std::sync::Arc;

use heliograph_cluster_api::entities::Transaction;
use heliograph_mesh_wire::NodeNum;
use heliograph_server::{HttpResponse, Problem, RequestContext, json_response};
use http::StatusCode;
use serde::Deserialize;
use serde_json::json;

use super::jobs_and_neighbors;
use crate::{
    cluster::ClusterClient,
    codes,
    model::gateway::{gateway_entity, gateway_list_entity, hash_password},
    request::{NodeIdRequest, parse_node_id},
};

/// Number of random bytes in a gateway password. This many bytes cannot be guessed, and their
/// hexadecimal form fits the radios' password limit of 31 characters.
const PASSWORD_BYTES: usize = 12;

#[derive(Deserialize)]
struct PauseRequest {
    is_paused: bool,
}

/// Manages gateways for operators.
pub(crate) struct GatewayService {
    pub(crate) cluster: Arc<ClusterClient>,
    /// Public host of the MQTT listener. It is returned with each new password, as are the
    /// port, TLS setting and channel, so that the operator can configure the radio.
    pub(crate) host: Option<String>,
    pub(crate) port: u16,
    pub(crate) uses_tls: bool,
    pub(crate) channel_name: String,
}

impl GatewayService {
    /// Handles `POST gateways`: issues a gateway password, which is shown only once and replaces
    /// any previous one.
    pub(crate) async fn add_gateway(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let NodeIdRequest { node_id } = ctx.json("Send {\"node_id\": \"!a1b2c3d4\"}.").await?;
        let number = parse_node_id("node_id", &node_id)?;
        let mut password = [0; PASSWORD_BYTES];
        self.cluster.env.entropy.fill(&mut password);
        let password = hex::encode(password);
        let set_password = |txn: &mut Transaction<'_>| {
            jobs_and_neighbors::set_password(txn, Some(hash_password(&password)))
        };
        self.cluster.transact(&gateway_entity(number), set_password).await?;
        tracing::info!("gateway password issued");
        let body = json!({
            "node_id": NodeNum(number),
            "password": password,
            "host": self.host,
            "port": self.port,
            "tls": self.uses_tls,
            "channel": self.channel_name,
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
        let revoke = |txn: &mut Transaction<'_>| jobs_and_neighbors::set_password(txn, None);
        match self.cluster.transact(&gateway_entity(number), revoke).await? {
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
        let pause = |txn: &mut Transaction<'_>| jobs_and_neighbors::set_paused(txn, is_paused);
        self.cluster.transact(&gateway_entity(number), pause).await?;
        tracing::info!(is_paused, "gateway pause state changed");
        Ok(json_response(StatusCode::OK, &json!({ "outcome": "done" })))
    }

    /// Handles `GET gateways`: lists the gateways that have logged in.
    pub(crate) async fn list_gateways(
        &self,
        _: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let deadline = self.cluster.deadline();
        let listed = self
            .cluster
            .entities
            .read(&gateway_list_entity(), deadline, jobs_and_neighbors::list_gateways)
            .await?;
        let mut gateways = Vec::with_capacity(listed.len());
        for (number, last_login_ms) in listed {
            let status = self
                .cluster
                .entities
                .read(&gateway_entity(number), deadline, jobs_and_neighbors::read_status)
                .await?;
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
