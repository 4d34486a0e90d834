//! A web user who sleeps for hours, and then catches up and writes as the web app does.

use std::{collections::BTreeMap, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use ed25519_dalek::{Signer as _, SigningKey};
use heliograph_mesh_wire::{
    Data, NodeNum, SecretKey,
    api::{Direction, MessageStatus, RadioInbox, RadioMessage, RadioMessageChanges},
};
use serde_json::{Value, json};

use super::relay::Relay;

/// Number of encrypted copies of each message, as in the web app.
const PACKETS_PER_MESSAGE: usize = 3;
/// Time after which the user signs in again. A token is valid for 24 hours.
const SESSION_DURATION: Duration = Duration::from_hours(23);

/// A message that the relay has accepted from a user.
#[derive(Debug)]
pub(super) struct SentMessage {
    /// The message's id, which is also its text.
    pub(super) id: String,
    pub(super) to: NodeNum,
    /// The radio key for which the message is encrypted.
    pub(super) key: [u8; 32],
    pub(super) packet_ids: Vec<u32>,
    pub(super) at: Duration,
}

/// A web user and everything that the user has seen.
pub(super) struct User {
    index: u8,
    pub(super) key: SecretKey,
    pub(super) number: NodeNum,
    token: String,
    token_expires_at: Duration,
    changes_cursor: u64,
    inbox_cursor: u64,
    pub(super) sent: Vec<SentMessage>,
    /// The latest status of each sent message, according to the change feed.
    pub(super) statuses: BTreeMap<String, MessageStatus>,
    /// Every message that a request for the inbox has returned.
    pub(super) inbox: Vec<RadioMessage>,
}

impl User {
    pub(super) async fn register(index: u8, relay: &Relay) -> Self {
        let key = SecretKey::new([index + 100; 32]);
        let body = json!({ "public_key": STANDARD.encode(key.public_key()), "name": "Alice" });
        let mut user = Self {
            index,
            number: NodeNum::from_public_key(&key.public_key()),
            key,
            token: String::new(),
            token_expires_at: Duration::ZERO,
            changes_cursor: 0,
            inbox_cursor: 0,
            sent: Vec::new(),
            statuses: BTreeMap::new(),
            inbox: Vec::new(),
        };
        user.sign_in(relay, Duration::ZERO).await;
        relay.request(&user.token, "PUT", "account/node", body).await;
        user
    }

    async fn sign_in(&mut self, relay: &Relay, now: Duration) {
        let key = SigningKey::from_bytes(&[self.index; 32]);
        let public_key = STANDARD.encode(key.verifying_key().as_bytes());
        let query: String = form_urlencoded::byte_serialize(public_key.as_bytes()).collect();
        let challenge = self.get(relay, &format!("auth/challenge?public_key={query}")).await;
        let signature = key.sign(challenge["text"].as_str().unwrap().as_bytes());
        let proof = json!({
            "public_key": public_key,
            "challenge": challenge["challenge"],
            "signature": STANDARD.encode(signature.to_bytes()),
        });
        let response = relay.request("", "POST", "auth/token", proof).await;
        self.token = response["token"].as_str().unwrap().to_owned();
        self.token_expires_at = now + SESSION_DURATION;
    }

    pub(super) async fn get(&self, relay: &Relay, path: &str) -> Value {
        relay.request(&self.token, "GET", path, Value::Null).await
    }

    /// Fetches everything that has happened since the user was last awake.
    pub(super) async fn catch_up(&mut self, relay: &Relay, now: Duration) {
        if now >= self.token_expires_at {
            self.sign_in(relay, now).await;
        }
        // One page is enough, because far fewer than 100 messages change while the user sleeps.
        let page =
            self.get(relay, &format!("messages/changes?after={}", self.changes_cursor)).await;
        let changes: RadioMessageChanges = serde_json::from_value(page).unwrap();
        self.changes_cursor = changes.after;
        let statuses = changes.messages.into_iter().map(|message| message.status);
        for status in statuses.filter(|status| status.direction == Direction::Out) {
            self.statuses.insert(status.message_id.clone(), status);
        }
        let page = self.get(relay, &format!("inbox?after={}", self.inbox_cursor)).await;
        let inbox: RadioInbox = serde_json::from_value(page).unwrap();
        self.inbox_cursor = inbox.after;
        self.inbox.extend(inbox.messages.into_iter().map(|inbound| inbound.message));
    }

    /// Sends a message to a radio. If the radio has announced a new key, accepts that key first.
    pub(super) async fn send(&mut self, relay: &Relay, to: NodeNum, at: Duration) {
        let mut radio = self.get(relay, &format!("nodes/{to}")).await;
        if radio["new_public_key"].is_string() {
            let body = json!({ "public_key": radio["new_public_key"] });
            radio = relay.request(&self.token, "PUT", &format!("nodes/{to}/key"), body).await;
        }
        let key = STANDARD.decode(radio["public_key"].as_str().unwrap()).unwrap();
        let key = key.try_into().unwrap();
        let shared_key = self.key.shared_key(&key).unwrap();
        let count = json!({ "count": PACKETS_PER_MESSAGE });
        let response = relay.request(&self.token, "POST", "packet-ids", count).await;
        let packet_ids: Vec<u32> = serde_json::from_value(response["packet_ids"].clone()).unwrap();
        let id = format!("user-{}-{}", self.index, self.sent.len());
        let encrypt = |packet_id| {
            let payload = shared_key.encrypt(&Data::text(&id), self.number, packet_id, 7);
            json!({ "packet_id": packet_id, "payload": STANDARD.encode(payload) })
        };
        let packets: Vec<_> = packet_ids.iter().copied().map(encrypt).collect();
        let body = json!({ "target_node_id": to, "message_id": id, "sealed": packets });
        relay.request(&self.token, "POST", "messages", body).await;
        self.sent.push(SentMessage { id, to, key, packet_ids, at });
    }
}
