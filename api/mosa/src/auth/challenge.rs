//! `GET /api/v1/auth/challenge`: what a device signs, or opens, to prove that it has a key. The text names this gateway, so that
//! no other one can use the signature here, and works once.
//!
//! A challenge is hexadecimal: when it was made and what was drawn, a proof that it is ours, and the host for which it
//! was made, if any. So a node takes what another one made under its own name.

use std::time::Duration;

use heliograph_cluster_api::{
    entities::{
        EntityHandler, EntityId, EntityKind, EntityMessage, HandlerError, Row, Transaction,
        TxnError,
    },
    model::DeviceId,
};
use heliograph_server::{HttpResponse, Problem, RequestContext, json_response};
use http::{StatusCode, Uri, uri::Authority};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::Instant;

use crate::{
    auth::public_key::{self, PublicKey},
    codes,
    gateway::Gateway,
    wire::fields,
};

/// How long a device may take to sign.
const CHALLENGE_TTL: Duration = Duration::from_secs(5 * 60);
/// Between two looks for the cluster.
const CLUSTER_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Digits of a challenge before its host.
const HOST_OFFSET: usize = 64;
/// A challenge that was answered; its key is the challenge.
const USED_CHALLENGE_KIND: EntityKind = EntityKind(6);

/// The row of an answered challenge, and the message that its time is over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct UsedMarker;
impl Row for UsedMarker {}

/// Answered challenges, which are remembered as long as they could be shown again.
pub(crate) struct UsedChallengeHandler;

impl EntityHandler for UsedChallengeHandler {
    fn kind(&self) -> EntityKind {
        USED_CHALLENGE_KIND
    }

    fn on_message(
        &self,
        txn: &mut Transaction<'_>,
        message: &EntityMessage,
    ) -> Result<(), HandlerError> {
        let UsedMarker = message.decode()?;
        txn.delete("");
        Ok(())
    }
}

/// Takes a challenge; answers whether it is the first time.
fn mark_used(txn: &mut Transaction<'_>) -> Result<bool, TxnError> {
    let is_first_use = txn.get::<UsedMarker>("")?.is_none();
    if is_first_use {
        txn.put("", &UsedMarker);
        // Clocks of nodes differ.
        txn.set_timer("over", 2 * CHALLENGE_TTL, &UsedMarker);
    }
    Ok(is_first_use)
}

/// The key that a query names.
fn parse_query_key(text: &str) -> Result<PublicKey, Problem> {
    // Who does not encode the plus signs of Base64 sends blanks.
    let key = PublicKey::parse(text).or_else(|| PublicKey::parse(&text.replace(' ', "+")));
    let invalid = || {
        vec![fields::field_error("public_key", "invalid", public_key::INVALID_KEY_DETAIL)].into()
    };
    key.ok_or_else(invalid)
}

impl Gateway {
    pub(crate) async fn get_challenge(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        self.check_headers(ctx, 0)?;
        let query = ctx.parts.uri.query().unwrap_or_default().as_bytes();
        let query_param =
            |param: &str| form_urlencoded::parse(query).find(|(name, _)| name == param);
        let device =
            query_param("device_id").ok_or_else(|| vec![fields::missing_field("device_id")])?.1;
        let device = fields::parse_device_id("device_id", &device).map_err(|error| vec![error])?;
        let key = query_param("public_key").map(|(_, text)| parse_query_key(&text)).transpose()?;
        // A node that just started has no cluster yet.
        let deadline = self.deadline();
        while self.gateway_name().is_err() && Instant::now() < deadline {
            tokio::time::sleep(CLUSTER_POLL_INTERVAL).await;
        }
        let mut nonce = [0; 8];
        self.env.entropy.fill(&mut nonce);
        let nonce = format!("{:016x}{}", self.now_ms(), hex::encode(nonce));
        let host = self.verified_host(ctx).map(hex::encode).unwrap_or_default();
        let challenge = self.build_challenge(&device, &nonce, &host)?;
        let mut body = json!({
            "text": self.text_to_sign(&device, &challenge)?,
            "challenge": challenge,
            "expires_in": CHALLENGE_TTL.as_secs(),
        });
        if let Some(PublicKey::Raw(key)) = key
            && let Some(encrypted) = self.encrypt_challenge(&device, &key, &challenge)?
        {
            body["sealed"] = encrypted.into();
        }
        Ok(json_response(StatusCode::OK, &body))
    }

    /// What is to be signed for a challenge of ours; `None` for another one, or one whose time is over.
    pub(crate) fn validate_challenge(
        &self,
        device: &DeviceId,
        challenge: &str,
    ) -> Result<Option<String>, Problem> {
        let (Some(nonce), Some(issued_ms)) = (challenge.get(..32), challenge.get(..16)) else {
            return Ok(None);
        };
        let issued_ms = u64::from_str_radix(issued_ms, 16).unwrap_or_default();
        let is_unexpired = self.now_ms().abs_diff(issued_ms) <= CHALLENGE_TTL.as_millis() as u64;
        let host = challenge.get(HOST_OFFSET..).unwrap_or_default();
        if !is_unexpired || self.build_challenge(device, nonce, host)? != challenge {
            return Ok(None);
        }
        self.text_to_sign(device, challenge).map(Some)
    }

    /// Takes a challenge that was answered: it is none any more.
    ///
    /// # Errors
    /// 401 where it was taken before.
    pub(crate) async fn consume_challenge(&self, challenge: &str) -> Result<(), Problem> {
        let challenge = challenge.get(..HOST_OFFSET).unwrap_or(challenge);
        let entity = EntityId::new(USED_CHALLENGE_KIND, challenge).expect("digits are a key");
        match self
            .entities
            .transact(&entity, self.entities.new_idempotency_key(), self.deadline(), mark_used)
            .await?
        {
            true => Ok(()),
            false => Err(codes::SIGNATURE_INVALID.into()),
        }
    }

    /// The host that the client asked for, if it is ours: another gateway would ask for its own.
    fn verified_host(&self, ctx: &RequestContext) -> Option<String> {
        let authority: Authority = ctx.origin().host.parse().ok()?;
        let hostname = authority.host().trim_matches(['[', ']']);
        let is_configured =
            self.config.hosts.iter().any(|configured| configured.eq_ignore_ascii_case(hostname));
        (is_configured && self.config.public_url.is_none()).then(|| authority.host().to_owned())
    }

    /// What was drawn, and a proof that we drew it for this device and host.
    fn build_challenge(
        &self,
        device: &DeviceId,
        nonce: &str,
        host: &str,
    ) -> Result<String, Problem> {
        let mac = self
            .entities
            .derive_idempotency_key(device.as_str(), &format!("challenge\n{nonce}{host}"))?;
        Ok(format!("{nonce}{}{host}", hex::encode(mac.0)))
    }

    pub(crate) fn text_to_sign(
        &self,
        device: &DeviceId,
        challenge: &str,
    ) -> Result<String, Problem> {
        let name = match challenge.get(HOST_OFFSET..).map(hex::decode) {
            Some(Ok(host)) if !host.is_empty() => String::from_utf8_lossy(&host).into_owned(),
            _ => self.gateway_name()?,
        };
        Ok(format!("{name}\n{}\n{challenge}", device.as_str()))
    }

    fn gateway_name(&self) -> Result<String, Problem> {
        // Without a cluster nothing can be promised in its name.
        let name = self.entities.derive_idempotency_key("gateway", "name")?.0;
        let public_uri = self.config.public_url.as_ref().and_then(|url| url.parse::<Uri>().ok());
        Ok(match public_uri.as_ref().and_then(Uri::host) {
            Some(host) => host.to_owned(),
            // Told apart from other gateways, by clients that were told it.
            None => format!("heliograph-{}", hex::encode(&name[..8])),
        })
    }
}
