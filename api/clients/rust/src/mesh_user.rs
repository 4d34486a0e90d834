//! Client for exchanging text messages with Meshtastic radios as a web user (a person who uses the
//! Internet instead of a radio).
//!
//! The client encrypts each text for the receiving radio before sending it. The web app at
//! `/messages` uses the same protocol and accounts.

use std::{collections::BTreeMap, time::Duration};

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use ed25519_dalek::{Signer as _, SigningKey};
use heliograph_cluster_api::ApiKey;
use heliograph_mesh_wire::{
    Data, NodeNum, SecretKey,
    api::{
        self, AccessToken, Account, Direction, EncryptedPacket, MessageState, NodeIdResponse,
        PacketIds, PacketIdsRequest, Radio, RadioDetails, RadioKeyRequest, RadioMessageChanges,
        SendRequest, SendResponse, SignInChallenge, SignInRequest, VirtualNodeRequest,
    },
};
use http::{HeaderValue, Method};
use parking_lot::Mutex;
use ring::hkdf;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::{
    Client, ClientError,
    rest::{escape, parse, to_json},
};

/// Maximum number of keys to try when creating a web user's Meshtastic identity. Each key
/// determines a Meshtastic node number, which may already be taken. With 65,000 numbers in use,
/// that happens for 1 key in 65,000.
const MAX_KEY_ATTEMPTS: u32 = 100;
/// Number of encrypted Meshtastic packets that the client prepares for each message. The first
/// packet is sent first. The others are used for retries if the receiving radio cannot accept it.
const PACKETS_PER_MESSAGE: u32 = 4;

/// A user who is signed in to one Heliograph server in order to exchange messages with Meshtastic
/// radios over the Internet.
#[derive(derive_more::Debug)]
#[debug("MeshUser(…)")]
pub struct MeshUser {
    client: Client,
    account_key: SigningKey,
    node_key: SecretKey,
    node_number: NodeNum,
    token: Mutex<ApiKey>,
}

/// A message that a web user sent to or received from a Meshtastic radio, with its current delivery
/// state.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
// `Debug` omits the message text to keep it out of logs.
#[debug("RadioMessage {{ state: {state:?}, .. }}")]
pub struct RadioMessage {
    /// The message id.
    pub id: String,
    /// The node id of the radio, such as `!a1b2c3d4`.
    pub node_id: String,
    /// `true` if the radio sent the message to the web user, and `false` if the web user sent it to
    /// the radio.
    pub is_inbound: bool,
    /// How far the delivery of the message has progressed, such as `DELIVERED`.
    pub state: String,
    /// The message text, or `None` if the payload is not text or cannot be decrypted.
    pub text: Option<String>,
    /// Whether the message was exchanged in plaintext with a gateway radio (a radio that connects
    /// the mesh to Heliograph). If so, that radio could read or forge the text.
    pub is_plaintext: bool,
    /// The key that decrypted the text, in Base64, if the user had not accepted that key. Either
    /// the radio was reset, or the sender is an impostor. See [`MeshUser::accept_key`].
    pub unaccepted_key: Option<String>,
    /// The packet ids by which a reply or reaction can refer to this message.
    pub packet_ids: Vec<u32>,
    /// One of the `packet_ids` of the message that this message replies or reacts to.
    pub reply_to: Option<u32>,
    /// Whether the text is an emoji reaction to the message `reply_to`.
    pub is_reaction: bool,
}

impl MeshUser {
    /// Signs in to the account derived from `secret`, creating the account if needed.
    ///
    /// `secret` is the 128-bit value encoded by the 12-word recovery phrase, and grants full access
    /// to the account. Radios display the user as `name`.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `not_found` if Meshtastic is not enabled.
    pub async fn sign_in(
        client: Client,
        secret: &[u8; 16],
        name: &str,
    ) -> Result<Self, ClientError> {
        let key = |label: &str| derive_key(secret, &format!("heliograph messages 1 {label}"));
        let account_key = SigningKey::from_bytes(&key("account"));
        let token = Mutex::new(ApiKey::from_text(""));
        let (node, node_number) = (SecretKey::new(key("node 0")), NodeNum(0));
        let mut user = Self { client, account_key, node_key: node, node_number, token };
        let existing: Account = user.request(Method::GET, "account", None).await?;
        for attempt in 0..MAX_KEY_ATTEMPTS {
            user.node_key = SecretKey::new(key(&format!("node {attempt}")));
            let public = STANDARD.encode(user.node_key.public_key());
            if existing.public_key.as_ref().is_some_and(|existing| *existing != public) {
                continue;
            }
            let body = to_json(&VirtualNodeRequest { public_key: public, name: name.into() });
            match user.request::<NodeIdResponse>(Method::PUT, "account/node", Some(&body)).await {
                Err(ClientError::Rejected(rejection)) if rejection.code == "node_id_taken" => {}
                Err(error) => return Err(error),
                Ok(node) => {
                    user.node_number = node.node_id;
                    return Ok(user);
                }
            }
        }
        Err(ClientError::InvalidResponse)
    }

    /// Returns the Meshtastic node id under which radios see this user.
    pub fn node_id(&self) -> String {
        self.node_number.to_string()
    }

    /// Returns the radio with the id `node_id`. Its field `new_public_key` shows a key change.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `node_unknown` if the radio is not listed and has not written to this user.
    pub async fn radio(&self, node_id: &str) -> Result<RadioDetails, ClientError> {
        self.request(Method::GET, &format!("nodes/{}", escape(node_id)), None).await
    }

    /// Uses `public_key`, in Base64, for this user's further messages to a radio. Waiting messages
    /// keep their key.
    ///
    /// Anyone with the channel key can announce a key, so first compare it with the radio's owner.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The call is safe to retry.
    pub async fn accept_key(&self, node_id: &str, public_key: &str) -> Result<(), ClientError> {
        let body = to_json(&RadioKeyRequest { public_key: public_key.into() });
        let path = format!("nodes/{}/key", escape(node_id));
        self.request::<RadioDetails>(Method::PUT, &path, Some(&body)).await.map(drop)
    }

    /// Encrypts a text of at most 200 bytes for the radio with the id `to`, such as `!a1b2c3d4`.
    /// When retrying a send, reuse the result, so that the radio gets the message only once.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `node_unknown` if the radio is not listed and has not written to this user. Returns
    /// [`ClientError::InvalidResponse`] if the radio has no public key.
    pub async fn encrypt(
        &self,
        to: &str,
        id: &str,
        text: &str,
    ) -> Result<SendRequest, ClientError> {
        self.encrypt_data(to, id, &Data::text(text)).await
    }

    /// Encrypts a reply to a message from a radio. The radio's app shows it with a quote.
    ///
    /// # Errors
    /// The same as for [`MeshUser::encrypt`].
    pub async fn encrypt_reply(
        &self,
        to: &RadioMessage,
        id: &str,
        text: &str,
    ) -> Result<SendRequest, ClientError> {
        let data = Data::text(text).with_reply(to.packet_ids.first().copied(), false);
        self.encrypt_data(&to.node_id, id, &data).await
    }

    /// Encrypts a reaction to a message from a radio. The radio's app shows the emoji on that
    /// message.
    ///
    /// # Errors
    /// The same as for [`MeshUser::encrypt`].
    pub async fn encrypt_reaction(
        &self,
        to: &RadioMessage,
        id: &str,
        emoji: &str,
    ) -> Result<SendRequest, ClientError> {
        let data = Data::text(emoji).with_reply(to.packet_ids.first().copied(), true);
        self.encrypt_data(&to.node_id, id, &data).await
    }

    async fn encrypt_data(
        &self,
        to: &str,
        id: &str,
        data: &Data,
    ) -> Result<SendRequest, ClientError> {
        let radio: Radio =
            self.request(Method::GET, &format!("nodes/{}", escape(to)), None).await?;
        let key = radio.public_key.and_then(|key| STANDARD.decode(key).ok()?.try_into().ok());
        let shared = key
            .and_then(|key| self.node_key.shared_key(&key).ok())
            .ok_or(ClientError::InvalidResponse)?;
        let body = to_json(&PacketIdsRequest { count: PACKETS_PER_MESSAGE });
        let PacketIds { packet_ids } =
            self.request(Method::POST, "packet-ids", Some(&body)).await?;
        let encrypt = |packet_id| {
            let payload = shared.encrypt(data, self.node_number, packet_id, rand::random());
            EncryptedPacket { packet_id, payload: STANDARD.encode(payload) }
        };
        Ok(SendRequest {
            target_node_id: to.into(),
            message_id: Some(id.into()),
            packets: packet_ids.into_iter().map(encrypt).collect(),
            ..SendRequest::default()
        })
    }

    /// Sends a message built by [`MeshUser::encrypt`] and returns its delivery state.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The call is safe to retry.
    pub async fn send(&self, encrypted: &SendRequest) -> Result<MessageState, ClientError> {
        self.request::<SendResponse>(Method::POST, "messages", Some(&to_json(encrypted)))
            .await
            .map(|response| response.state)
    }

    /// Returns this user's radio messages that are new or have changed since the cursor `after`.
    /// Also returns the cursor for the next call.
    ///
    /// Pass 0 as the first cursor. If nothing has changed, waits up to `wait` for a change.
    ///
    /// A message from a radio that has no text may be a forgery with the packet id of a real
    /// message. To get the real one, use [`MeshUser::call`] to send
    /// `DELETE messages/{id}?reason=undecryptable`.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected.
    pub async fn changes(
        &self,
        after: u64,
        wait: Duration,
    ) -> Result<(Vec<RadioMessage>, u64), ClientError> {
        let path = format!("messages/changes?after={after}&wait={}", wait.as_secs());
        let changes: RadioMessageChanges =
            self.request_with((Method::GET, None), &path, None, wait).await?;
        let mut radios = BTreeMap::new();
        let mut messages = Vec::with_capacity(changes.messages.len());
        for message in &changes.messages {
            let mut decrypted = self.decrypt(message, None);
            if decrypted.is_inbound && decrypted.text.is_none() {
                // The message may have arrived before the announcement of its key.
                if !radios.contains_key(&decrypted.node_id) {
                    let radio = match self.radio(&decrypted.node_id).await {
                        Err(ClientError::Rejected(rejection)) if rejection.status == 404 => None,
                        result => Some(result?),
                    };
                    radios.insert(decrypted.node_id.clone(), radio);
                }
                decrypted = self.decrypt(message, radios[&decrypted.node_id].as_ref());
            }
            messages.push(decrypted);
        }
        Ok((messages, changes.after))
    }

    /// Decrypts a message with the keys that it names, or with the current keys of `radio`.
    fn decrypt(&self, message: &api::RadioMessage, radio: Option<&RadioDetails>) -> RadioMessage {
        let status = &message.status;
        let is_inbound = status.direction == Direction::In;
        let decrypt = |public_key: &String| {
            let encrypted = message.encrypted.as_ref()?;
            let key = STANDARD.decode(public_key).ok()?.try_into().ok()?;
            let sender = if is_inbound { status.node_id } else { self.node_number };
            let payload = STANDARD.decode(&encrypted.payload).ok()?;
            let shared = self.node_key.shared_key(&key).ok()?;
            let data = shared.decrypt(&payload, sender, encrypted.packet_id).ok()?;
            data.to_text_lossy().is_some().then(|| (public_key.clone(), data))
        };
        let current = radio.and_then(|details| details.radio.public_key.as_ref());
        let accepted = || message.public_key.iter().chain(current);
        let announced = radio.into_iter().flat_map(|details| &details.announced_keys);
        let others = message.other_public_keys.iter().chain(announced.map(|key| &key.public_key));
        let (key, decrypted) = accepted().chain(others).find_map(decrypt).unzip();
        RadioMessage {
            id: status.message_id.clone(),
            node_id: status.node_id.to_string(),
            is_inbound,
            state: status.state.to_string(),
            // The server sets `text` only for a plaintext message, whose sender is not
            // authenticated.
            text: message.text.clone().or_else(|| decrypted.as_ref()?.to_text_lossy()),
            is_plaintext: message.text.is_some(),
            packet_ids: message.packet_ids.clone(),
            reply_to: decrypted.as_ref().map_or(message.reply_to, Data::reply_to),
            is_reaction: decrypted.as_ref().map_or(message.is_reaction, Data::is_reaction),
            unaccepted_key: key.filter(|key| accepted().all(|accepted| accepted != key)),
        }
    }

    /// Sends a request to any path of the HTTP API for Meshtastic web users, such as
    /// `billing/subscription`. Requests with the same idempotency key take effect only once.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected.
    pub async fn call(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
        idempotency_key: Option<&str>,
    ) -> Result<Value, ClientError> {
        self.request_with((method, idempotency_key), path, body, Duration::ZERO).await
    }

    async fn request<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<T, ClientError> {
        self.request_with((method, None), path, body, Duration::ZERO).await
    }

    /// Sends a request. If the token has expired, signs in again and retries once.
    async fn request_with<T: DeserializeOwned>(
        &self,
        (method, idempotency_key): (Method, Option<&str>),
        path: &str,
        body: Option<&Value>,
        wait: Duration,
    ) -> Result<T, ClientError> {
        let path = format!("/api/v1/mesh/{path}");
        let send = async |token| {
            let client = self.client.with_key(token);
            let mut request = client.build_request(method.clone(), &path, body)?;
            if let Some(idempotency_key) = idempotency_key {
                let idempotency_key = HeaderValue::from_str(idempotency_key)
                    .map_err(|_| ClientError::InvalidResponse)?;
                request.headers_mut().insert("idempotency-key", idempotency_key);
            }
            client.execute(request, client.timeout + wait).await
        };
        let token = self.token.lock().clone();
        let mut result = send(token).await;
        if let Err(ClientError::Rejected(rejection)) = &result
            && rejection.status == 401
        {
            let token = self.authenticate().await?;
            *self.token.lock() = token.clone();
            result = send(token).await;
        }
        parse(&result?)
    }

    async fn authenticate(&self) -> Result<ApiKey, ClientError> {
        let public = URL_SAFE_NO_PAD.encode(self.account_key.verifying_key().as_bytes());
        let path = format!("/api/v1/mesh/auth/challenge?public_key={public}");
        let body = self.client.call(Method::GET, &path, None, Duration::ZERO).await?;
        let SignInChallenge { text, challenge, .. } = parse(&body)?;
        self.client.verify_gateway_name(&text)?;
        let signature = STANDARD.encode(self.account_key.sign(text.as_bytes()).to_bytes());
        let proof =
            to_json(&SignInRequest { public_key: public, challenge, signature, node_id: None });
        let path = "/api/v1/mesh/auth/token";
        let response = self.client.call(Method::POST, path, Some(&proof), Duration::ZERO).await?;
        parse::<AccessToken>(&response).map(|response| ApiKey::from_text(&response.token))
    }
}

/// Derives a key with unsalted HKDF-SHA256 (RFC 5869). See `docs/reference/mesh-http.md`.
fn derive_key(secret: &[u8], label: &str) -> [u8; 32] {
    let mut key = [0; 32];
    let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, &[]).extract(secret);
    let info = [label.as_bytes()];
    let okm = secret.expand(&info, hkdf::HKDF_SHA256);
    okm.and_then(|okm| okm.fill(&mut key)).expect("32 bytes is a valid HKDF-SHA256 output length");
    key
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derived_keys_match_web_app() {
        let secret = hex::decode("9e885d952ad362caeb4efe34a8e91bd2").unwrap();
        let key = |label: &str| derive_key(&secret, &format!("heliograph messages 1 {label}"));
        let account = SigningKey::from_bytes(&key("account")).verifying_key();
        let expected = "I48nlUrTy6s217GbnEEUVCAeUycd1RH9cV9uwcd7o04=";
        assert_eq!(STANDARD.encode(account.as_bytes()), expected);
        let expected = "7vUf9cWqZJKavRgeIFZQrvMNdxiRzrmuI/EF8IfyyRs=";
        assert_eq!(STANDARD.encode(SecretKey::new(key("node 0")).public_key()), expected);
    }
}
