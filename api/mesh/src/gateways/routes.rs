//! Operators decide which radios are gateways.

use heliograph_contracts::entities::Rows;
use heliograph_mesh_wire::NodeNumber;
use heliograph_server::{Answer, Call, Problem, Security, answer_json};
use http::StatusCode;
use serde::Deserialize;
use serde_json::json;

use super::{
    gateway,
    rows::{Access, list},
    rules,
};
use crate::{codes, desk::Desk, nodes::number};

/// Beyond guessing, in what fits into 31 letters.
const PASSWORD_BYTES: usize = 12;

#[derive(Deserialize)]
struct Wish {
    node_id: String,
}

#[derive(Deserialize)]
struct Pause {
    is_paused: bool,
}

/// What is kept of a password.
pub(super) fn access(password: &str) -> Access {
    Access(blake3::derive_key("heliograph 2026 mesh gateway v1", password.as_bytes()))
}

impl Desk {
    /// `POST gateways`: lets a radio in, with a password that is shown once. Another one ends the earlier.
    pub(crate) async fn add_gateway(&self, call: &mut Call) -> Result<Answer, Problem> {
        let Wish { node_id } = call.json("Send {\"node_id\": \"!a1b2c3d4\"}.").await?;
        let number = number("node_id", &node_id)?;
        let mut password = [0; PASSWORD_BYTES];
        self.surroundings.entropy.fill(&mut password);
        let password = hex::encode(password);
        let (entity, once) = (gateway(number), self.entities.once());
        let allow = |rows: &mut Rows<'_>| rules::allow(rows, Some(access(&password)));
        self.entities.change(&entity, once, self.deadline(), allow).await?;
        tracing::info!("an operator lets a gateway in");
        let body = json!({
            "node_id": NodeNumber(number),
            "password": password,
            "host": self.config.public_name(),
            "port": self.config.listen.port(),
            "tls": !matches!(self.config.security, Security::Plain),
            "channel": self.config.channel,
        });
        Ok(answer_json(StatusCode::OK, &body))
    }

    /// `DELETE gateways/{node}`: its password ends, also for a connection that it has.
    pub(crate) async fn remove_gateway(&self, call: &mut Call) -> Result<Answer, Problem> {
        let number = number("node_id", call.parameter("node").unwrap_or_default())?;
        let (entity, once) = (gateway(number), self.entities.once());
        let end = |rows: &mut Rows<'_>| rules::allow(rows, None);
        match self.entities.change(&entity, once, self.deadline(), end).await? {
            true => Ok(answer_json(StatusCode::OK, &json!({ "outcome": "done" }))),
            false => Err(Problem::from(codes::NOT_FOUND).detail("It has no password.")),
        }
    }

    /// `PUT gateways/{node}/pause`: it transmits nothing until told otherwise, and is listened to.
    pub(crate) async fn pause_gateway(&self, call: &mut Call) -> Result<Answer, Problem> {
        let number = number("node_id", call.parameter("node").unwrap_or_default())?;
        let Pause { is_paused } = call.json("Send {\"is_paused\": true}.").await?;
        let (entity, once) = (gateway(number), self.entities.once());
        let pause = |rows: &mut Rows<'_>| rules::pause(rows, is_paused);
        self.entities.change(&entity, once, self.deadline(), pause).await?;
        tracing::info!(is_paused, "an operator has a gateway pause, or go on");
        Ok(answer_json(StatusCode::OK, &json!({ "outcome": "done" })))
    }

    /// `GET gateways`: those that have signed in.
    pub(crate) async fn gateways(&self, _: &mut Call) -> Result<Answer, Problem> {
        let deadline = self.deadline();
        let all = self.entities.read(&list(), deadline, rules::all).await?;
        let mut gateways = Vec::with_capacity(all.len());
        for (number, at_ms) in all {
            let load = self.entities.read(&gateway(number), deadline, rules::load).await?;
            gateways.push(json!({
                "node_id": NodeNumber(number),
                "signed_in": at_ms / 1000,
                "waiting": load.waiting,
                "neighbours": load.neighbours,
                "waiting_since": load.since_ms.map(|since_ms| since_ms / 1000),
                "airtime_seconds": load.airtime.as_secs(),
                "is_paused": load.is_paused,
            }));
        }
        Ok(answer_json(StatusCode::OK, &json!({ "gateways": gateways })))
    }
}
