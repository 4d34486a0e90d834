//! HTTP handlers that send, read and delete messages.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use heliograph_cluster_api::entities::Transaction;
use heliograph_mesh_wire::{
    DEFAULT_HOPS, MAX_HOPS, MAX_PAYLOAD_BYTES,
    api::{FailureReason, MessageState},
};
use heliograph_server::{HttpResponse, Problem, RequestContext, json_response};
use http::StatusCode;
use serde::Deserialize;
use serde_json::json;
use tokio::time::Instant;

use super::{
    deletion::{self, DeleteOutcome},
    send_and_receive::{self, SendError, SendRequest},
    views::{message_status, radio_message},
};
use crate::{
    auth::{AccountResolver, TokenAuthenticator},
    cluster::ClusterClient,
    codes,
    model::{
        account::account_entity,
        message::{MAX_MESSAGES, MessageRow, PacketContent, get_message},
    },
    plans::{PlanCatalog, QuotaError},
    request::{decode_base64, invalid_field, parse_node_id},
    word_filter::WordFilter,
};

/// Maximum number of encrypted packets that a client can supply for one message. The first packet
/// is sent first. Each further packet is sent only if the radio cannot decrypt the previous one.
const MAX_PACKETS_PER_MESSAGE: usize = 4;
/// Valid sizes of an encrypted payload. Encryption adds 12 bytes for the tag and part of the nonce.
const ENCRYPTED_PAYLOAD_BYTES: std::ops::RangeInclusive<usize> = 13..=MAX_PAYLOAD_BYTES + 12;
/// Maximum length of a client-supplied message id.
const MAX_MESSAGE_ID_BYTES: usize = 64;
/// Maximum time that the send handler waits before it responds. The handler waits to learn whether
/// the message was queued for the radio or rejected.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of messages in one bulk request.
const MAX_BULK_MESSAGES: usize = 100;

#[derive(Deserialize)]
struct SendBody {
    target_node_id: String,
    #[serde(default)]
    sealed: Vec<EncryptedPacket>,
    text: Option<String>,
    message_id: Option<String>,
    max_hops: Option<u32>,
    priority: Option<String>,
    want_ack: Option<bool>,
}

#[derive(Deserialize)]
struct BulkSendBody {
    messages: Vec<SendBody>,
}

#[derive(Deserialize)]
struct EncryptedPacket {
    packet_id: u32,
    payload: String,
}

/// Sends, reads and deletes single messages.
pub(crate) struct MessageService {
    pub(crate) cluster: Arc<ClusterClient>,
    pub(crate) auth: Arc<TokenAuthenticator>,
    pub(crate) accounts: Arc<AccountResolver>,
    pub(crate) plans: Arc<PlanCatalog>,
    pub(crate) word_filter: WordFilter,
    /// Maximum hop limit of a web user's message.
    pub(crate) max_hops: u32,
}

impl MessageService {
    /// Handles `POST messages`: sends a message to a radio.
    pub(crate) async fn send_message(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self.auth.authorize(ctx).await?;
        let hint = "Send {\"target_node_id\": \"!a1b2c3d4\", \"sealed\": \
             [{\"packet_id\": …, \"payload\": …}]}. Each `payload` is the encrypted message in \
             Base64.";
        let body = ctx.json(hint).await?;
        let id = hex::encode(ctx.idempotency_key(&account_name, &self.cluster.entities)?.0);
        let request = self.parse_send_request(&account_name, id, body)?;
        let mut watch = self.cluster.entities.watch(&account_entity(&account_name))?;
        self.submit_messages(&account_name, std::slice::from_ref(&request), ctx).await?;
        let deadline = Instant::now() + ADMISSION_TIMEOUT;
        loop {
            let row = self.read_message(&account_name, &request.id).await?;
            let state = row.as_ref().map_or(MessageState::Pending, MessageRow::state);
            match row.and_then(|row| row.reason) {
                Some(FailureReason::UnknownNode) => return Err(codes::NODE_UNKNOWN.into()),
                Some(FailureReason::Blocked) => return Err(codes::BLOCKED.into()),
                Some(FailureReason::PacketUsed) => return Err(codes::PACKET_ID_IN_USE.into()),
                Some(FailureReason::EncryptionRequired) => return Err(codes::MUST_BE_SEALED.into()),
                Some(FailureReason::NodeBusy) => {
                    return Err(Problem::from(codes::NODE_RATE_LIMITED).retry_after(600));
                }
                Some(FailureReason::NodeFull) => {
                    return Err(Problem::from(codes::NODE_QUEUE_FULL).retry_after(600));
                }
                _ => {}
            }
            let is_decided = state != MessageState::Pending;
            if is_decided || tokio::time::timeout_at(deadline, watch.changed()).await.is_err() {
                let body = json!({ "message_id": request.id, "state": state });
                return Ok(json_response(StatusCode::ACCEPTED, &body));
            }
        }
    }

    /// Handles `POST messages/bulk`: accepts all messages or none. Each message then has its own
    /// delivery state.
    pub(crate) async fn send_bulk(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self.auth.authorize(ctx).await?;
        let BulkSendBody { messages } = ctx
            .json("Send {\"messages\": […]}, where each element is a request body for /messages.")
            .await?;
        if !(1..=MAX_BULK_MESSAGES).contains(&messages.len()) {
            return Err(invalid_field(
                "messages",
                "out_of_range",
                format!("must contain 1 to {MAX_BULK_MESSAGES} messages"),
            ));
        }
        let id = hex::encode(ctx.idempotency_key(&account_name, &self.cluster.entities)?.0);
        let requests = messages.into_iter().enumerate();
        let requests = requests.map(|(index, body)| {
            self.parse_send_request(&account_name, format!("{id}-{index}"), body)
        });
        let requests = requests.collect::<Result<Vec<_>, _>>()?;
        let ids: BTreeSet<_> = requests.iter().map(|request| request.id.as_str()).collect();
        if ids.len() < requests.len() {
            return Err(invalid_field(
                "messages",
                "invalid",
                "must not contain the same message_id twice",
            ));
        }
        self.submit_messages(&account_name, &requests, ctx).await?;
        let accepted = |request: &SendRequest| json!({ "message_id": request.id, "state": MessageState::Pending });
        let accepted: Vec<_> = requests.iter().map(accepted).collect();
        Ok(json_response(StatusCode::ACCEPTED, &json!({ "messages": accepted })))
    }

    /// Submits messages for delivery. A message whose id is already stored is not sent again.
    ///
    /// The cluster stores a rejection under the transaction's idempotency key, and returns the same
    /// rejection for a retry. That key includes a hash of the request body, so only an identical
    /// request counts as a retry. If a client reuses its own idempotency key with a different body,
    /// the message ids reveal the conflict.
    async fn submit_messages(
        &self,
        account_name: &str,
        requests: &[SendRequest],
        ctx: &RequestContext,
    ) -> Result<(), Problem> {
        let body =
            serde_json::to_vec(requests).expect("strings, numbers and bytes always serialize");
        let idempotency_key = ctx.idempotency_key(
            &format!("{account_name} {}", blake3::hash(&body)),
            &self.cluster.entities,
        )?;
        let send = |txn: &mut Transaction<'_>| {
            send_and_receive::send_idempotent(txn, (account_name, &self.plans), requests)
        };
        Ok(self
            .cluster
            .entities
            .transact(&account_entity(account_name), idempotency_key, self.cluster.deadline(), send)
            .await??)
    }

    async fn read_message(
        &self,
        account_name: &str,
        id: &str,
    ) -> Result<Option<MessageRow>, Problem> {
        let read = |txn: &mut Transaction<'_>| get_message(txn, id);
        Ok(self.cluster.read(&account_entity(account_name), read).await?)
    }

    /// Validates a send request. `id` is used if the body has no `message_id`.
    fn parse_send_request(
        &self,
        account: &str,
        id: String,
        body: SendBody,
    ) -> Result<SendRequest, Problem> {
        let to = parse_node_id("target_node_id", &body.target_node_id)?;
        let hops = body.max_hops.unwrap_or(DEFAULT_HOPS);
        if hops > MAX_HOPS {
            return Err(invalid_field(
                "max_hops",
                "out_of_range",
                format!("must be 0 to {MAX_HOPS}"),
            ));
        }
        // Accept only the default values of `priority` and `want_ack`. Gateways do not support
        // priorities, and the relay needs an acknowledgment to track delivery.
        if body.priority.is_some_and(|priority| priority != "normal") {
            return Err(invalid_field(
                "priority",
                "unknown_value",
                "must be \"normal\", the only supported priority",
            ));
        }
        if body.want_ack == Some(false) {
            return Err(invalid_field(
                "want_ack",
                "unknown_value",
                "must be true, because every message requires an acknowledgment",
            ));
        }
        let id = body.message_id.unwrap_or(id);
        if id.is_empty()
            || id.len() > MAX_MESSAGE_ID_BYTES
            || !id.bytes().all(|b| b.is_ascii_graphic())
        {
            let detail = format!(
                "must be 1 to {MAX_MESSAGE_ID_BYTES} printable ASCII characters without spaces"
            );
            return Err(invalid_field("message_id", "invalid", detail));
        }
        let contents = match body.text {
            Some(text) if body.sealed.is_empty() => {
                self.validate_text(&text)?;
                vec![PacketContent::plaintext(&format!("{account} {id}"), text)]
            }
            _ => decode_packets(body.sealed)?,
        };
        let hops = u8::try_from(hops.min(self.max_hops)).unwrap_or_default();
        Ok(SendRequest { id, to, contents, hops })
    }

    /// Validates a plaintext message and checks it for blocked words. The check is needed because
    /// radios see the gateway's owner as the sender of the message.
    fn validate_text(&self, text: &str) -> Result<(), Problem> {
        // A line break could be used to fake a message from another sender.
        if text.trim().is_empty() || text.contains(char::is_control) {
            return Err(invalid_field("text", "invalid", "must be a single non-empty line"));
        }
        if self.word_filter.contains_blocked_word(text) {
            Err(codes::TEXT_BLOCKED.into())
        } else {
            Ok(())
        }
    }

    /// Handles `GET messages/{message}`: returns one message.
    pub(crate) async fn get_message(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self.auth.authorize(ctx).await?;
        let (id, row) = self.message_from_path(&account_name, ctx).await?;
        Ok(json_response(StatusCode::OK, &radio_message(&(id, row))))
    }

    /// Handles `DELETE messages/{message}`: deletes a message unless it is still queued.
    pub(crate) async fn delete_message(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self.auth.authorize(ctx).await?;
        let id = ctx.path_param("message").unwrap_or_default().to_owned();
        let delete = |txn: &mut Transaction<'_>| deletion::delete_message(txn, &id);
        match self.cluster.transact(&account_entity(&account_name), delete).await? {
            DeleteOutcome::Deleted => {
                Ok(json_response(StatusCode::OK, &json!({ "message_id": id })))
            }
            DeleteOutcome::StillQueued => Err(codes::MESSAGE_PENDING.into()),
            DeleteOutcome::NotFound => Err(message_not_found()),
        }
    }

    /// Handles the admin route `GET accounts/{account}/messages/{message}`: returns the delivery
    /// state without the content.
    pub(crate) async fn admin_get_message(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self
            .accounts
            .resolve_account_or_subject(ctx.path_param("account").unwrap_or_default())
            .await?;
        let (id, row) = self.message_from_path(&account_name, ctx).await?;
        Ok(json_response(StatusCode::OK, &message_status(&id, &row)))
    }

    async fn message_from_path(
        &self,
        account_name: &str,
        ctx: &RequestContext,
    ) -> Result<(String, MessageRow), Problem> {
        let id = ctx.path_param("message").unwrap_or_default();
        let row = if id.len() <= MAX_MESSAGE_ID_BYTES {
            self.read_message(account_name, id).await?
        } else {
            None
        };
        Ok((id.to_owned(), row.ok_or_else(message_not_found)?))
    }
}

fn message_not_found() -> Problem {
    Problem::from(codes::NOT_FOUND).detail("The account has no message with this id.")
}

fn decode_packets(packets: Vec<EncryptedPacket>) -> Result<Vec<PacketContent>, Problem> {
    if !(1..=MAX_PACKETS_PER_MESSAGE).contains(&packets.len()) {
        let detail = format!("must contain 1 to {MAX_PACKETS_PER_MESSAGE} packets");
        return Err(invalid_field("sealed", "out_of_range", detail));
    }
    let contents = packets.into_iter().map(|EncryptedPacket { packet_id: packet, payload }| {
        let payload =
            decode_base64(&payload).filter(|bytes| ENCRYPTED_PAYLOAD_BYTES.contains(&bytes.len()));
        let payload = payload.filter(|_| packet != 0)?;
        Some(PacketContent::encrypted(packet, payload))
    });
    contents.collect::<Option<Vec<_>>>().ok_or_else(|| {
        let detail =
            "each packet must have a nonzero `packet_id` and a Base64 `payload`; the encrypted \
             text must be at most 200 bytes long";
        invalid_field("sealed", "invalid", detail)
    })
}

impl From<SendError> for Problem {
    fn from(error: SendError) -> Self {
        match error {
            SendError::NoNode => codes::NODE_MISSING.into(),
            SendError::DuplicateId => codes::MESSAGE_ID_IN_USE.into(),
            SendError::RateLimited(wait_ms) => {
                let seconds = u32::try_from(wait_ms.div_ceil(1000)).unwrap_or(u32::MAX);
                Self::from(codes::RATE_LIMITED)
                    .detail("The limit is 1 message every 10 seconds, with bursts of up to 5.")
                    .retry_after(seconds)
            }
            SendError::Quota(QuotaError::NoPlan) => codes::PLAN_REQUIRED.into(),
            SendError::Quota(QuotaError::NodeNotAllowed) => codes::NODE_NOT_ALLOWED.into(),
            SendError::Quota(QuotaError::Exhausted(until_ms)) => {
                Self::from(codes::QUOTA_EXCEEDED).extension("month_ends", until_ms / 1000)
            }
            SendError::Quota(QuotaError::ApiNotIncluded) => codes::API_PLAN_REQUIRED.into(),
            SendError::Blocked => codes::BLOCKED.into(),
            SendError::TextTooLong(max_bytes) => invalid_field(
                "text",
                "out_of_range",
                format!("must be at most {max_bytes} bytes in UTF-8"),
            ),
            SendError::AccountFull => {
                Self::from(codes::ACCOUNT_FULL).extension("messages", MAX_MESSAGES)
            }
            SendError::Txn(error) => error.into(),
        }
    }
}
