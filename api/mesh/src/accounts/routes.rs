//! Web users sign in, and say who they are on the mesh.

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use ed25519_dalek::{Signature, VerifyingKey};
use heliograph_contracts::entities::Rows;
use heliograph_mesh_wire::NodeNumber;
use heliograph_server::{Answer, Call, FieldError, Problem, answer_json};
use http::StatusCode;
use serde::Deserialize;
use serde_json::json;

use super::{
    revocation,
    rows::{Account, GONE, SERVICE, VirtualNode, account},
    rules::{self, CHALLENGE_TIME},
    token::TOKEN_SECONDS,
};
use crate::{codes, desk::Desk, messages, nodes};

/// The longest name: radios cut it at 24 bytes or later, and ours says where it writes from.
const NAME_BYTES_MAX: usize = 32;
/// Packet ids that are given out at once.
const PACKET_IDS_MAX: u32 = 100;

/// A field that is wrong.
pub(crate) fn wrong(
    field: &'static str,
    code: &'static str,
    detail: impl Into<std::borrow::Cow<'static, str>>,
) -> Problem {
    let error = FieldError { field, code, detail: detail.into() };
    Problem::from(codes::VALIDATION_FAILED).with("errors", json!([error]))
}

/// Bytes of Base64 in either alphabet, padded or not.
pub(crate) fn from_base64(text: &str) -> Option<Vec<u8>> {
    // Release 0.2 accepted both alphabets within one value.
    heliograph_contracts::base64::decode(&text.replace('-', "+").replace('_', "/")).ok()
}

fn key(field: &'static str, text: &str) -> Result<[u8; 32], Problem> {
    let key = from_base64(text).and_then(|key| key.try_into().ok());
    key.ok_or_else(|| wrong(field, "invalid", "must be a key: 32 bytes in Base64"))
}

#[derive(Deserialize)]
struct Proof {
    public_key: String,
    challenge: String,
    signature: String,
}

#[derive(Deserialize)]
struct Asked {
    count: u32,
}

#[derive(Deserialize)]
struct Node {
    public_key: String,
    name: String,
}

impl Desk {
    /// An account as people name it: by its node, as radios and its page show that, or by its own name.
    pub(crate) async fn account_of(&self, text: &str) -> Result<String, Problem> {
        if let Some(key) = from_base64(text).filter(|key| key.len() == 32) {
            return Ok(URL_SAFE_NO_PAD.encode(key));
        }
        let detail = "must be the id that the account's page shows, like !a1b2c3d4";
        let unknown = || wrong("account", "invalid", detail);
        let NodeNumber(number) = text.parse().map_err(|_| unknown())?;
        let read = |rows: &mut Rows<'_>| rows.get::<nodes::rows::Node>("");
        let node = self.entities.read(&nodes::node(number), self.deadline(), read).await?;
        let owner = node.and_then(|node| node.account);
        owner.filter(|name| ![SERVICE, GONE].contains(&name.as_str())).ok_or_else(unknown)
    }

    /// The same for operators, who may know people by the `sub` of another issuer's tokens.
    pub(crate) async fn account_or_sub(&self, text: &str) -> Result<String, Problem> {
        match self.account_of(text).await {
            Err(problem)
                if problem.code() == codes::VALIDATION_FAILED && !text.starts_with('!') =>
            {
                self.outside.named(text).ok_or(problem)
            }
            found => found,
        }
    }

    /// `GET auth/challenge`.
    pub(crate) async fn challenge(&self, call: &mut Call) -> Result<Answer, Problem> {
        self.take_sign_in(call)?;
        let query = call.parts.uri.query().unwrap_or_default().as_bytes();
        let given = form_urlencoded::parse(query).find(|(name, _)| name == "public_key");
        // A plus sign is a blank there.
        let given = given.map(|(_, text)| text.replace(' ', "+")).unwrap_or_default();
        let name = URL_SAFE_NO_PAD.encode(key("public_key", &given)?);
        let mut drawn = [0; 8];
        self.surroundings.entropy.fill(&mut drawn);
        let drawn = format!("{:016x}{}", self.now_ms(), hex::encode(drawn));
        let challenge = self.challenge_of(&name, &drawn)?;
        Ok(answer_json(
            StatusCode::OK,
            &json!({
                "text": self.text_to_sign(&challenge)?,
                "challenge": challenge,
                "expires_in": CHALLENGE_TIME.as_secs(),
            }),
        ))
    }

    /// What was drawn, and a proof that we drew it for this account.
    fn challenge_of(&self, name: &str, drawn: &str) -> Result<String, Problem> {
        let proof = self.entities.named(name, &format!("mesh challenge\n{drawn}"))?;
        Ok(format!("{drawn}{}", hex::encode(proof.0)))
    }

    /// Names the gateway, so that another one cannot use the signature here.
    fn text_to_sign(&self, challenge: &str) -> Result<String, Problem> {
        let drawn = self.entities.named("gateway", "name")?.0;
        let name = self.config.public_name();
        let name = name.unwrap_or_else(|| format!("heliograph-{}", hex::encode(&drawn[..8])));
        Ok(format!("{name}\nmesh\n{challenge}"))
    }

    /// `POST auth/token`.
    pub(crate) async fn token(&self, call: &mut Call) -> Result<Answer, Problem> {
        self.take_sign_in(call)?;
        let advice = "Send {\"public_key\": …, \"challenge\": …, \"signature\": …}.";
        let Proof { public_key, challenge, signature } = call.json(advice).await?;
        let key = key("public_key", &public_key)?;
        let name = URL_SAFE_NO_PAD.encode(key);
        let verifying = VerifyingKey::from_bytes(&key)
            .map_err(|_| wrong("public_key", "invalid", "must be a key of Ed25519"))?;
        let drawn = challenge.get(..32).unwrap_or_default();
        let made_ms = drawn.get(..16).and_then(|made| u64::from_str_radix(made, 16).ok());
        let is_fresh = made_ms.is_some_and(|made_ms| {
            self.now_ms().abs_diff(made_ms) <= CHALLENGE_TIME.as_millis() as u64
        });
        let signature = from_base64(&signature).and_then(|it| Signature::from_slice(&it).ok());
        let text = self.text_to_sign(&challenge)?;
        let is_signed = signature
            .is_some_and(|signature| verifying.verify_strict(text.as_bytes(), &signature).is_ok());
        if !is_fresh || !is_signed || self.challenge_of(&name, drawn)? != challenge {
            return Err(codes::SIGNATURE_INVALID.into());
        }
        let sign_in = |rows: &mut Rows<'_>| rules::sign_in(rows, drawn);
        let (once, deadline) = (self.entities.once(), self.deadline());
        if !self.entities.change(&account(&name), once, deadline, sign_in).await? {
            return Err(codes::SIGNATURE_INVALID.into());
        }
        let last_deletion =
            self.entities.read(&account(&name), deadline, revocation::last_deletion).await?;
        let token = self.issuer().await?.issue(&name, last_deletion, self.now_ms());
        let body = json!({ "token": token, "expires_in": TOKEN_SECONDS, "account": name });
        Ok(answer_json(StatusCode::OK, &body))
    }

    /// `GET account`.
    pub(crate) async fn account(&self, call: &mut Call) -> Result<Answer, Problem> {
        let name = self.authorize(call).await?;
        let read = |rows: &mut Rows<'_>| rows.get::<Account>("");
        let known = self.entities.read(&account(&name), self.deadline(), read).await?;
        let node = known.and_then(|account| account.node);
        let body = json!({
            "account": name,
            "node_id": node.as_ref().map(|node| NodeNumber(node.number)),
            "name": node.as_ref().map(|node| &node.name),
            "public_key": node.as_ref().map(|node| STANDARD.encode(node.key)),
        });
        Ok(answer_json(StatusCode::OK, &body))
    }

    /// `DELETE account`: forgets it with all that it has, its plan as well, and revokes its tokens.
    pub(crate) async fn leave(&self, call: &mut Call) -> Result<Answer, Problem> {
        let (token, now) = (self.authenticate(call).await?, self.now_ms() / 1000);
        let delete = |rows: &mut Rows<'_>| {
            revocation::revoke_all(rows, &token, now)?;
            messages::forget::leave(rows)
        };
        let (once, deadline) = (self.entities.once(), self.deadline());
        self.entities.change(&account(&token.account), once, deadline, delete).await?;
        Ok(answer_json(StatusCode::OK, &json!({ "success": true })))
    }

    /// `PUT account/node`.
    pub(crate) async fn set_node(&self, call: &mut Call) -> Result<Answer, Problem> {
        let name = self.authorize(call).await?;
        let wish: Node = call.json("Send {\"public_key\": …, \"name\": \"…\"}.").await?;
        let key = key("public_key", &wish.public_key)?;
        let shown = wish.name.trim();
        if shown.is_empty() || shown.len() > NAME_BYTES_MAX || shown.chars().any(char::is_control) {
            let detail = format!("must be a line of 1 to {NAME_BYTES_MAX} bytes");
            return Err(wrong("name", "invalid", detail));
        }
        // Radios are told it in clear.
        if self.config.has_refused_word(shown) {
            return Err(wrong("name", "refused_word", "has a word that is not sent in clear"));
        }
        let number = NodeNumber::of_key(&key);
        if !number.is_one_node() {
            return Err(codes::NODE_ID_TAKEN.into());
        }
        let draw = |rows: &mut Rows<'_>| rules::draw_node(rows, number.0);
        let (once, deadline) = (self.entities.once(), self.deadline());
        if !self.entities.change(&account(&name), once, deadline, draw).await? {
            return Err(codes::NODE_DRAWN.into());
        }
        let claim = |rows: &mut Rows<'_>| nodes::rules::claim(rows, &name);
        let entity = nodes::node(number.0);
        self.entities.change(&entity, self.entities.once(), deadline, claim).await?;
        let node = VirtualNode { number: number.0, key, name: shown.to_owned() };
        let set = |rows: &mut Rows<'_>| rules::set_node(rows, &node);
        self.entities.change(&account(&name), self.entities.once(), deadline, set).await?;
        Ok(answer_json(StatusCode::OK, &json!({ "node_id": number })))
    }

    /// `POST packet-ids`.
    pub(crate) async fn packet_ids(&self, call: &mut Call) -> Result<Answer, Problem> {
        let name = self.authorize(call).await?;
        let Asked { count } = call.json("Send {\"count\": 1}.").await?;
        if !(1..=PACKET_IDS_MAX).contains(&count) {
            let detail = format!("must be 1 to {PACKET_IDS_MAX}");
            return Err(wrong("count", "out_of_range", detail));
        }
        let draw = |rows: &mut Rows<'_>| rules::packet_ids(rows, count);
        let (once, deadline) = (call.once(&name, &self.entities)?, self.deadline());
        let ids = self.entities.change(&account(&name), once, deadline, draw).await?;
        Ok(answer_json(StatusCode::OK, &json!({ "packet_ids": ids })))
    }
}

impl From<nodes::rules::NotYours> for Problem {
    fn from(error: nodes::rules::NotYours) -> Self {
        match error {
            nodes::rules::NotYours::Taken => codes::NODE_ID_TAKEN.into(),
            nodes::rules::NotYours::Stop(stop) => stop.into(),
        }
    }
}
