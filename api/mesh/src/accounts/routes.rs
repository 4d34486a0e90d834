//! HTTP handlers for sign-in, accounts and virtual nodes.

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use ed25519_dalek::{Signature, VerifyingKey};
use heliograph_cluster_api::entities::Transaction;
use heliograph_mesh_wire::NodeNum;
use heliograph_server::{FieldError, HttpResponse, Problem, RequestContext, json_response};
use http::StatusCode;
use serde::Deserialize;
use serde_json::json;

use super::rules::{self, CHALLENGE_TTL};
use crate::{
    auth::{revocation, token::TOKEN_TTL_SECS},
    codes, messages,
    model::account::{AccountRow, DELETED_ACCOUNT, SERVICE_ACCOUNT, VirtualNode, account_entity},
    nodes,
    state::MeshState,
};

/// Maximum length of an account's name. On radios it is shortened to fit 24 bytes with the web
/// suffix.
const MAX_NAME_BYTES: usize = 32;
/// Maximum number of packet ids allocated per request.
const MAX_PACKET_IDS: u32 = 100;

/// Returns a validation problem for one invalid request field.
pub(crate) fn invalid_field(
    field: &'static str,
    code: &'static str,
    detail: impl Into<std::borrow::Cow<'static, str>>,
) -> Problem {
    let error = FieldError { field, code, detail: detail.into() };
    Problem::from(codes::VALIDATION_FAILED).extension("errors", json!([error]))
}

/// Decodes standard or URL-safe Base64, with or without padding.
pub(crate) fn decode_base64(text: &str) -> Option<Vec<u8>> {
    // Release 0.2 accepted both alphabets within one value.
    heliograph_cluster_api::base64::decode(&text.replace('-', "+").replace('_', "/")).ok()
}

fn parse_key(field: &'static str, text: &str) -> Result<[u8; 32], Problem> {
    let key = decode_base64(text).and_then(|key| key.try_into().ok());
    key.ok_or_else(|| invalid_field(field, "invalid", "must be a 32-byte key in Base64"))
}

#[derive(Deserialize)]
struct TokenRequest {
    public_key: String,
    challenge: String,
    signature: String,
}

#[derive(Deserialize)]
struct PacketIdsRequest {
    count: u32,
}

#[derive(Deserialize)]
struct SetNodeRequest {
    public_key: String,
    name: String,
}

impl MeshState {
    /// Resolves an account name or a virtual node id, such as `!a1b2c3d4`, to the account name.
    pub(crate) async fn resolve_account(&self, text: &str) -> Result<String, Problem> {
        if let Some(key) = decode_base64(text).filter(|key| key.len() == 32) {
            return Ok(URL_SAFE_NO_PAD.encode(key));
        }
        let detail = "must be the node id shown on the account's page, like !a1b2c3d4";
        let unknown_account = || invalid_field("account", "invalid", detail);
        let NodeNum(number) = text.parse().map_err(|_| unknown_account())?;
        let read = |txn: &mut Transaction<'_>| txn.get::<crate::model::node::NodeRow>("");
        let node = self.entities.read(&nodes::node_entity(number), self.deadline(), read).await?;
        let owner = node.and_then(|node| node.account);
        owner
            .filter(|name| ![SERVICE_ACCOUNT, DELETED_ACCOUNT].contains(&name.as_str()))
            .ok_or_else(unknown_account)
    }

    /// Resolves an account for operators. Accepts an account name, a node id or the `sub` claim of
    /// an external token.
    pub(crate) async fn resolve_account_or_subject(&self, text: &str) -> Result<String, Problem> {
        match self.resolve_account(text).await {
            Err(problem)
                if problem.code() == codes::VALIDATION_FAILED && !text.starts_with('!') =>
            {
                self.external_issuers.account_for_subject(text).ok_or(problem)
            }
            result => result,
        }
    }

    /// Handles `GET auth/challenge`: returns a sign-in challenge for a public key.
    pub(crate) async fn get_challenge(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        self.check_sign_in_rate(ctx)?;
        let query = ctx.parts.uri.query().unwrap_or_default().as_bytes();
        let encoded_key = form_urlencoded::parse(query).find(|(name, _)| name == "public_key");
        // Query decoding turns an unescaped `+` into a space, so restore it.
        let encoded_key = encoded_key.map(|(_, text)| text.replace(' ', "+")).unwrap_or_default();
        let name = URL_SAFE_NO_PAD.encode(parse_key("public_key", &encoded_key)?);
        let mut nonce = [0; 8];
        self.env.entropy.fill(&mut nonce);
        let nonce = format!("{:016x}{}", self.now_ms(), hex::encode(nonce));
        let challenge = self.build_challenge(&name, &nonce)?;
        Ok(json_response(
            StatusCode::OK,
            &json!({
                "text": self.text_to_sign(&challenge)?,
                "challenge": challenge,
                "expires_in": CHALLENGE_TTL.as_secs(),
            }),
        ))
    }

    /// Builds a challenge from the nonce and a MAC that proves the cluster issued it for this
    /// account.
    fn build_challenge(&self, account_name: &str, nonce: &str) -> Result<String, Problem> {
        let mac = self
            .entities
            .derive_idempotency_key(account_name, &format!("mesh challenge\n{nonce}"))?;
        Ok(format!("{nonce}{}", hex::encode(mac.0)))
    }

    /// Returns the text that the client signs. It includes the host, so a signature made for
    /// another server is invalid here.
    fn text_to_sign(&self, challenge: &str) -> Result<String, Problem> {
        let cluster_id = self.entities.derive_idempotency_key("gateway", "name")?.0;
        let host = self.config.public_host();
        let host = host.unwrap_or_else(|| format!("heliograph-{}", hex::encode(&cluster_id[..8])));
        Ok(format!("{host}\nmesh\n{challenge}"))
    }

    /// Handles `POST auth/token`: exchanges a signed challenge for a token.
    pub(crate) async fn create_token(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        self.check_sign_in_rate(ctx)?;
        let hint = "Send {\"public_key\": …, \"challenge\": …, \"signature\": …}.";
        let TokenRequest { public_key, challenge, signature } = ctx.json(hint).await?;
        let key = parse_key("public_key", &public_key)?;
        let account_name = URL_SAFE_NO_PAD.encode(key);
        let verifying_key = VerifyingKey::from_bytes(&key)
            .map_err(|_| invalid_field("public_key", "invalid", "must be an Ed25519 public key"))?;
        let nonce = challenge.get(..32).unwrap_or_default();
        let issued_at_ms =
            nonce.get(..16).and_then(|timestamp| u64::from_str_radix(timestamp, 16).ok());
        let is_unexpired = issued_at_ms.is_some_and(|issued_at_ms| {
            self.now_ms().abs_diff(issued_at_ms) <= CHALLENGE_TTL.as_millis() as u64
        });
        let signature =
            decode_base64(&signature).and_then(|bytes| Signature::from_slice(&bytes).ok());
        let text = self.text_to_sign(&challenge)?;
        let is_signed = signature.is_some_and(|signature| {
            verifying_key.verify_strict(text.as_bytes(), &signature).is_ok()
        });
        if !is_unexpired || !is_signed || self.build_challenge(&account_name, nonce)? != challenge {
            return Err(codes::SIGNATURE_INVALID.into());
        }
        let consume = |txn: &mut Transaction<'_>| rules::consume_challenge(txn, nonce);
        let (idempotency_key, deadline) = (self.entities.new_idempotency_key(), self.deadline());
        if !self
            .entities
            .transact(&account_entity(&account_name), idempotency_key, deadline, consume)
            .await?
        {
            return Err(codes::SIGNATURE_INVALID.into());
        }
        let last_deletion = self
            .entities
            .read(&account_entity(&account_name), deadline, revocation::last_deletion)
            .await?;
        let token = self.issuer().await?.issue(&account_name, last_deletion, self.now_ms());
        let body = json!({ "token": token, "expires_in": TOKEN_TTL_SECS, "account": account_name });
        Ok(json_response(StatusCode::OK, &body))
    }

    /// Handles `GET account`: returns the account and its virtual node.
    pub(crate) async fn get_account(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self.authorize(ctx).await?;
        let read = |txn: &mut Transaction<'_>| txn.get::<AccountRow>("");
        let existing =
            self.entities.read(&account_entity(&account_name), self.deadline(), read).await?;
        let node = existing.and_then(|account| account.node);
        let body = json!({
            "account": account_name,
            "node_id": node.as_ref().map(|node| NodeNum(node.number)),
            "name": node.as_ref().map(|node| &node.name),
            "public_key": node.as_ref().map(|node| STANDARD.encode(node.key)),
        });
        Ok(json_response(StatusCode::OK, &body))
    }

    /// Handles `DELETE account`: deletes all of the account's data, including its plan, and revokes
    /// its tokens.
    pub(crate) async fn delete_account(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let (token, now) = (self.authenticate(ctx).await?, self.now_ms() / 1000);
        let delete = |txn: &mut Transaction<'_>| {
            revocation::revoke_all(txn, &token, now)?;
            messages::deletion::delete_account(txn)
        };
        let (idempotency_key, deadline) = (self.entities.new_idempotency_key(), self.deadline());
        self.entities
            .transact(&account_entity(&token.account), idempotency_key, deadline, delete)
            .await?;
        Ok(json_response(StatusCode::OK, &json!({ "success": true })))
    }

    /// Handles `PUT account/node`: sets the key and name of the account's virtual node.
    pub(crate) async fn set_account_node(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self.authorize(ctx).await?;
        let request: SetNodeRequest =
            ctx.json("Send {\"public_key\": …, \"name\": \"…\"}.").await?;
        let key = parse_key("public_key", &request.public_key)?;
        let display_name = request.name.trim();
        if display_name.is_empty()
            || display_name.len() > MAX_NAME_BYTES
            || display_name.chars().any(char::is_control)
        {
            let detail = format!("must be a single line of 1 to {MAX_NAME_BYTES} bytes");
            return Err(invalid_field("name", "invalid", detail));
        }
        // The name is not end-to-end encrypted, so the word filter applies.
        if self.config.contains_blocked_word(display_name) {
            return Err(invalid_field("name", "refused_word", "contains a blocked word"));
        }
        let number = NodeNum::from_public_key(&key);
        if !number.is_unicast() {
            return Err(codes::NODE_ID_TAKEN.into());
        }
        let count_attempt = |txn: &mut Transaction<'_>| rules::record_node_attempt(txn, number.0);
        let (idempotency_key, deadline) = (self.entities.new_idempotency_key(), self.deadline());
        if !self
            .entities
            .transact(&account_entity(&account_name), idempotency_key, deadline, count_attempt)
            .await?
        {
            return Err(codes::NODE_DRAWN.into());
        }
        let claim = |txn: &mut Transaction<'_>| nodes::rules::claim_number(txn, &account_name);
        let entity = nodes::node_entity(number.0);
        self.entities
            .transact(&entity, self.entities.new_idempotency_key(), deadline, claim)
            .await?;
        let node = VirtualNode { number: number.0, key, name: display_name.to_owned() };
        let set = |txn: &mut Transaction<'_>| rules::set_node(txn, &node);
        self.entities
            .transact(
                &account_entity(&account_name),
                self.entities.new_idempotency_key(),
                deadline,
                set,
            )
            .await?;
        Ok(json_response(StatusCode::OK, &json!({ "node_id": number })))
    }

    /// Handles `POST packet-ids`: allocates packet ids for the client to encrypt messages with.
    pub(crate) async fn allocate_packet_ids(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self.authorize(ctx).await?;
        let PacketIdsRequest { count } = ctx.json("Send {\"count\": 1}.").await?;
        if !(1..=MAX_PACKET_IDS).contains(&count) {
            let detail = format!("must be 1 to {MAX_PACKET_IDS}");
            return Err(invalid_field("count", "out_of_range", detail));
        }
        let allocate = |txn: &mut Transaction<'_>| rules::allocate_packet_ids(txn, count);
        let (idempotency_key, deadline) =
            (ctx.idempotency_key(&account_name, &self.entities)?, self.deadline());
        let ids = self
            .entities
            .transact(&account_entity(&account_name), idempotency_key, deadline, allocate)
            .await?;
        Ok(json_response(StatusCode::OK, &json!({ "packet_ids": ids })))
    }
}

impl From<nodes::rules::ClaimError> for Problem {
    fn from(error: nodes::rules::ClaimError) -> Self {
        match error {
            nodes::rules::ClaimError::Taken => codes::NODE_ID_TAKEN.into(),
            nodes::rules::ClaimError::Txn(error) => error.into(),
        }
    }
}
