//! `GET /api/v1/auth/challenge`: what a device signs, or opens, to prove that it has a key. The text names this gateway, so that
//! no other one can use the signature here, and works once.
//!
//! A challenge is hexadecimal: when it was made and what was drawn, a proof that it is ours, and the host for which it
//! was made, if any. So a node takes what another one made under its own name.

use std::time::Duration;

use heliograph_contracts::{
    entities::{Domain, EntityId, EntityKind, Failure, Message, Row, Rows, Stop},
    model::DeviceId,
};
use heliograph_server::{Answer, Call, Problem, answer_json};
use http::{StatusCode, Uri, uri::Authority};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::Instant;

use crate::{
    codes, fields,
    gateway::Gateway,
    key::{self, PublicKey},
};

/// How long a device may take to sign.
const TIME: Duration = Duration::from_secs(5 * 60);
/// Between two looks for the cluster.
const PAUSE: Duration = Duration::from_millis(50);
/// Digits of a challenge before its host.
const HOST_AT: usize = 64;
/// A challenge that was answered; its key is the challenge.
const ANSWERED: EntityKind = EntityKind(6);

/// The row of an answered challenge, and the message that its time is over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Over;
impl Row for Over {}

/// Answered challenges, which are remembered as long as they could be shown again.
pub(crate) struct Answered;

impl Domain for Answered {
    fn kind(&self) -> EntityKind {
        ANSWERED
    }

    fn receive(&self, rows: &mut Rows<'_>, message: &Message) -> Result<(), Failure> {
        let Over = message.read()?;
        rows.delete("");
        Ok(())
    }
}

/// Takes a challenge; answers whether it is the first time.
fn take(rows: &mut Rows<'_>) -> Result<bool, Stop> {
    let is_first = rows.get::<Over>("")?.is_none();
    if is_first {
        rows.put("", &Over);
        // Clocks of nodes differ.
        rows.later("over", 2 * TIME, &Over);
    }
    Ok(is_first)
}

/// The key that a query names.
fn key_of(text: &str) -> Result<PublicKey, Problem> {
    // Who does not encode the plus signs of Base64 sends blanks.
    let key = PublicKey::parse(text).or_else(|| PublicKey::parse(&text.replace(' ', "+")));
    let wrong = || vec![fields::field("public_key", "invalid", key::WRONG)].into();
    key.ok_or_else(wrong)
}

impl Gateway {
    pub(crate) async fn challenge(&self, call: &mut Call) -> Result<Answer, Problem> {
        self.check_headers(call, 0)?;
        let query = call.parts.uri.query().unwrap_or_default().as_bytes();
        let asked = |wanted: &str| form_urlencoded::parse(query).find(|(name, _)| name == wanted);
        let device = asked("device_id").ok_or_else(|| vec![fields::missing("device_id")])?.1;
        let device = fields::device("device_id", &device).map_err(|error| vec![error])?;
        let key = asked("public_key").map(|(_, text)| key_of(&text)).transpose()?;
        // A node that just started has no cluster yet.
        let deadline = self.deadline();
        while self.gateway_name().is_err() && Instant::now() < deadline {
            tokio::time::sleep(PAUSE).await;
        }
        let mut drawn = [0; 8];
        self.surroundings.entropy.fill(&mut drawn);
        let drawn = format!("{:016x}{}", self.now_ms(), hex::encode(drawn));
        let host = self.own_host(call).map(hex::encode).unwrap_or_default();
        let challenge = self.challenge_of(&device, &drawn, &host)?;
        let mut body = json!({
            "text": self.text_to_sign(&device, &challenge)?,
            "challenge": challenge,
            "expires_in": TIME.as_secs(),
        });
        if let Some(PublicKey::Raw(key)) = key
            && let Some(sealed) = self.seal_challenge(&device, &key, &challenge)?
        {
            body["sealed"] = sealed.into();
        }
        Ok(answer_json(StatusCode::OK, &body))
    }

    /// What is to be signed for a challenge of ours; `None` for another one, or one whose time is over.
    pub(crate) fn challenged(
        &self,
        device: &DeviceId,
        challenge: &str,
    ) -> Result<Option<String>, Problem> {
        let (Some(drawn), Some(made_ms)) = (challenge.get(..32), challenge.get(..16)) else {
            return Ok(None);
        };
        let made_ms = u64::from_str_radix(made_ms, 16).unwrap_or_default();
        let is_fresh = self.now_ms().abs_diff(made_ms) <= TIME.as_millis() as u64;
        let host = challenge.get(HOST_AT..).unwrap_or_default();
        if !is_fresh || self.challenge_of(device, drawn, host)? != challenge {
            return Ok(None);
        }
        self.text_to_sign(device, challenge).map(Some)
    }

    /// Takes a challenge that was answered: it is none any more.
    ///
    /// # Errors
    /// 401 where it was taken before.
    pub(crate) async fn take_challenge(&self, challenge: &str) -> Result<(), Problem> {
        let challenge = challenge.get(..HOST_AT).unwrap_or(challenge);
        let entity = EntityId::new(ANSWERED, challenge).expect("digits are a key");
        match self.entities.change(&entity, self.entities.once(), self.deadline(), take).await? {
            true => Ok(()),
            false => Err(codes::SIGNATURE_INVALID.into()),
        }
    }

    /// The host that the client asked for, if it is ours: another gateway would ask for its own.
    fn own_host(&self, call: &Call) -> Option<String> {
        let asked: Authority = call.origin().host.parse().ok()?;
        let bare = asked.host().trim_matches(['[', ']']);
        let is_ours = self.config.hosts.iter().any(|own| own.eq_ignore_ascii_case(bare));
        (is_ours && self.config.public_url.is_none()).then(|| asked.host().to_owned())
    }

    /// What was drawn, and a proof that we drew it for this device and host.
    fn challenge_of(&self, device: &DeviceId, drawn: &str, host: &str) -> Result<String, Problem> {
        let proof = self.entities.named(device.as_str(), &format!("challenge\n{drawn}{host}"))?;
        Ok(format!("{drawn}{}{host}", hex::encode(proof.0)))
    }

    pub(crate) fn text_to_sign(
        &self,
        device: &DeviceId,
        challenge: &str,
    ) -> Result<String, Problem> {
        let name = match challenge.get(HOST_AT..).map(hex::decode) {
            Some(Ok(host)) if !host.is_empty() => String::from_utf8_lossy(&host).into_owned(),
            _ => self.gateway_name()?,
        };
        Ok(format!("{name}\n{}\n{challenge}", device.as_str()))
    }

    fn gateway_name(&self) -> Result<String, Problem> {
        // Without a cluster nothing can be promised in its name.
        let name = self.entities.named("gateway", "name")?.0;
        let public = self.config.public_url.as_ref().and_then(|url| url.parse::<Uri>().ok());
        Ok(match public.as_ref().and_then(Uri::host) {
            Some(host) => host.to_owned(),
            // Told apart from other gateways, by clients that were told it.
            None => format!("heliograph-{}", hex::encode(&name[..8])),
        })
    }
}
