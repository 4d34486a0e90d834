//! `POST /admin/v1/devices/import`: ids and keys of an older gateway, so that nobody else takes them before their
//! phones come.

use futures_util::{StreamExt as _, stream};
use heliograph_contracts::{RelayError, model::DeviceId};
use heliograph_server::{Answer, Call, Problem, answer_json};
use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    fields::{self, field},
    gateway::Gateway,
    key::{self, PublicKey},
    looks::Newcomer,
};

/// Devices of one request: what a request of operators has room for.
const IMPORT_MAX: usize = 200;
/// Of which so many are kept at a time.
const AT_ONCE: usize = 16;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Import {
    devices: Vec<Former>,
}

/// A device of the older gateway.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Former {
    device: String,
    public_key: String,
}

/// What became of one.
enum Kept {
    /// It has its id.
    New,
    /// It had it before.
    Known,
    /// It does not get it: a code, and why.
    Refused(&'static str, String),
}

impl Gateway {
    /// Keeps ids for who has their keys. Doing it again changes nothing.
    pub(crate) async fn import(&self, call: &mut Call) -> Result<Answer, Problem> {
        let advice = "Send {\"devices\": [{\"device\": \"…\", \"public_key\": \"…\"}]}.";
        let Import { devices } = call.json(advice).await?;
        if devices.len() > IMPORT_MAX {
            let detail = format!("must be at most {IMPORT_MAX} at once");
            return Err(vec![field("devices", "too_many", detail)].into());
        }
        let keep = |(index, former): (usize, Former)| async move {
            let kept = self.keep(&former).await;
            (index, kept)
        };
        let mut kept = stream::iter(devices.into_iter().enumerate()).map(keep).buffered(AT_ONCE);
        let (mut imported, mut known, mut refused) = (0, 0, Vec::<Value>::new());
        while let Some((index, kept)) = kept.next().await {
            match kept? {
                Kept::New => imported += 1,
                Kept::Known => known += 1,
                Kept::Refused(code, detail) => {
                    refused.push(json!({ "index": index, "code": code, "detail": detail }));
                }
            }
        }
        tracing::info!(imported, known, refused = refused.len(), "an operator imported device ids");
        let answer = json!({
            "outcome": "done", "imported": imported, "known": known, "refused": refused,
        });
        Ok(answer_json(StatusCode::OK, &answer))
    }

    async fn keep(&self, former: &Former) -> Result<Kept, Problem> {
        let invalid = |what: &str, detail: &str| {
            Ok(Kept::Refused("validation_failed", format!("{what} {detail}")))
        };
        let device: DeviceId = match fields::device("device", &former.device) {
            Ok(device) => device,
            Err(error) => return invalid("the id", &error.detail),
        };
        let Some(public_key) = PublicKey::parse(&former.public_key) else {
            return invalid("the key", key::WRONG);
        };
        let deadline = self.deadline();
        match self.relay.reserve(&device, public_key.id(), deadline).await {
            Ok(false) => Ok(Kept::Known),
            Ok(true) => {
                // It may look like another one of the older gateway: both had their ids.
                self.keep_looks(&device, Newcomer::default(), deadline).await?;
                Ok(Kept::New)
            }
            Err(RelayError::DeviceTaken) => {
                Ok(Kept::Refused("device_taken", "another key has this id".to_owned()))
            }
            Err(RelayError::Banned) => {
                Ok(Kept::Refused("device_banned", "the device is banned".to_owned()))
            }
            Err(error) => Err(error.into()),
        }
    }
}
