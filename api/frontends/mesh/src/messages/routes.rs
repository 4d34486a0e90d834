//! HTTP handlers that send, read and delete messages.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use axum::{
    Extension,
    extract::{RawQuery, State},
};
use heliograph_cluster_api::{entities::Transaction, model::Priority};
use heliograph_mesh_wire::{
    DEFAULT_HOPS, MAX_HOPS, MAX_PAYLOAD_BYTES,
    api::{
        BulkSendRequest, BulkSendResponse, DeletedRadioMessage, EncryptedPacket, FailureReason,
        MessageState, MessageStatus, RadioMessage, SendRequest, SendResponse,
    },
};
use heliograph_server::{IdempotencyHeader, Json, Path, Problem, problems};
use http::StatusCode;
use tokio::time::Instant;

use super::{
    accepted_keys,
    deletion::{self, DeleteOutcome},
    inbox,
    replies::parse_reply,
    transactions::{self, SendError, ValidatedSend},
    views::{message_status, radio_message},
};
use crate::{
    auth::VerifiedToken,
    codes,
    model::{
        account::account_entity,
        message::{self, MAX_MESSAGES, MessageRow, PacketContent},
        node_set::ALLOWED_NODES,
        send_options::SendOptions,
    },
    plans::{QuotaError, shared_allowlist::shared_nodes},
    radio_numbers::RadioNumbers,
    request::{BodyProblems, check_range, decode_base64, invalid_field, parse_node_id},
    services::Services,
};

/// Maximum number of encrypted packets that a client can supply for one message. The first packet
/// is sent first. Each further packet is sent only if the previous one cannot be decrypted or
/// forwarded.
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

problems!(
    /// The problems that both single and bulk sending can return.
    SendProblems: codes::NODE_MISSING, codes::MESSAGE_ID_IN_USE, codes::PLAN_REQUIRED,
    codes::QUOTA_EXCEEDED, codes::NODE_NOT_ALLOWED, codes::BLOCKED, codes::TEXT_BLOCKED,
    codes::ACCOUNT_FULL, codes::ACCOUNT_SUSPENDED,
);

/// Submits messages for delivery. A message whose id is already stored is not sent again.
///
/// The cluster stores a rejection under the transaction's idempotency key, and returns the same
/// rejection for a retry. That key includes a hash of the request body, so only an identical
/// request counts as a retry. If a client reuses its own idempotency key with a different body,
/// the message ids reveal the conflict.
async fn submit_messages(
    Services { cluster, plans, .. }: &Services,
    account_name: &str,
    requests: &mut [ValidatedSend],
    idempotency: &IdempotencyHeader,
) -> Result<(), Problem> {
    let shared_nodes = shared_nodes(cluster, plans, account_name).await?;
    let targets: Vec<_> = requests.iter().map(|request| request.to).collect();
    let radios = RadioNumbers::find_all(cluster, account_name, &targets).await?;
    let body = serde_json::to_vec(requests).expect("strings, numbers and bytes always serialize");
    let idempotency_key =
        idempotency.key(&format!("{account_name} {}", blake3::hash(&body)), &cluster.entities)?;
    let send = |txn: &mut Transaction<'_>| {
        for (request, radio) in requests.iter_mut().zip(&radios) {
            if radio.is_blocked(txn)? && message::get_message(txn, &request.id)?.is_none() {
                return Ok(Err(SendError::Blocked));
            }
            if let Some(key) = accepted_keys::accepted_key(txn, radio.previous)? {
                // An unlisted radio takes messages only from accounts that have its key.
                accepted_keys::accept_first_key(txn, radio.current, key)?;
            }
            request.is_shared_node =
                radio.is_in(txn, &ALLOWED_NODES)? || radio.is_among(&shared_nodes);
        }
        transactions::send_idempotent(txn, (account_name, plans), requests)
    };
    Ok(cluster.transact_once(&account_entity(account_name), idempotency_key, send).await??)
}

/// Validates a send request. `id` is used if the body has no `message_id`.
fn parse_send_request(
    services: &Services,
    account: &str,
    id: String,
    body: SendRequest,
) -> Result<ValidatedSend, Problem> {
    let to = parse_node_id("target_node_id", &body.target_node_id)?;
    let hops = body.max_hops.unwrap_or(DEFAULT_HOPS);
    check_range("max_hops", hops, 0..=MAX_HOPS)?;
    let priority = parse_priority(body.priority.as_deref())?;
    // The relay needs an acknowledgment to track delivery.
    if body.want_ack == Some(false) {
        return Err(invalid_field(
            "want_ack",
            "unknown_value",
            "must be true, because every message requires an acknowledgment",
        ));
    }
    let reply = parse_reply(&body)?;
    let id = body.message_id.unwrap_or(id);
    if id.is_empty() || id.len() > MAX_MESSAGE_ID_BYTES || !id.bytes().all(|b| b.is_ascii_graphic())
    {
        let detail = format!(
            "must be 1 to {MAX_MESSAGE_ID_BYTES} printable ASCII characters without spaces"
        );
        return Err(invalid_field("message_id", "invalid", detail));
    }
    let contents = match body.text {
        Some(text) if body.packets.is_empty() => {
            validate_text(services, &text)?;
            // A radio's reply goes to the author of the packet id that it quotes. The hash is
            // therefore keyed, so that an account cannot choose the id of another packet.
            let name = format!("packet {to} {id}");
            let key = services.cluster.entities.derive_idempotency_key(account, &name)?;
            vec![PacketContent::plaintext(&format!("{:?}", key.0), text)]
        }
        _ => decode_packets(body.packets)?,
    };
    let hops = u8::try_from(hops.min(services.max_hops)).unwrap_or_default();
    let (reply_to, is_reaction) =
        (reply.map(|reply| reply.to), reply.is_some_and(|reply| reply.is_reaction));
    let options = SendOptions { priority, reply_to, is_reaction, ..SendOptions::default() };
    Ok(ValidatedSend { id, to, contents, hops, options, is_shared_node: false })
}

/// Validates a plaintext message and checks it for blocked words. The check is needed because
/// radios see the gateway's owner as the sender of the message.
pub(crate) fn validate_text(services: &Services, text: &str) -> Result<(), Problem> {
    // A line break could be used to fake a message from another sender.
    if text.trim().is_empty() || text.contains(char::is_control) {
        return Err(invalid_field("text", "invalid", "must be a single non-empty line"));
    }
    if services.word_filter.contains_blocked_word(text) {
        return Err(codes::TEXT_BLOCKED.into());
    }
    Ok(())
}

/// Sends a message to a radio.
///
/// A retry with the same `message_id` or `Idempotency-Key` is safe.
#[utoipa::path(
    post, path = "/api/v1/mesh/messages", tag = "Mesh", operation_id = "write_to_radio",
    params(IdempotencyHeader),
    request_body = SendRequest,
    responses(
        (status = 202, description = "The message was accepted", body = SendResponse),
        BodyProblems, SendProblems, codes::NODE_UNKNOWN, codes::PACKET_ID_IN_USE,
        codes::MUST_BE_SEALED, codes::NODE_RATE_LIMITED, codes::NODE_QUEUE_FULL,
        codes::RADIO_UNMESSAGABLE, codes::RADIO_LICENSED,
        codes::INVALID_HEADER,
    ),
)]
pub(crate) async fn send_message(
    State(services): State<Arc<Services>>,
    Extension(token): Extension<VerifiedToken>,
    idempotency: IdempotencyHeader,
    Json(body): Json<SendRequest>,
) -> Result<(StatusCode, Json<SendResponse>), Problem> {
    let id = hex::encode(idempotency.key(&token.account, &services.cluster.entities)?.0);
    let mut request = parse_send_request(&services, &token.account, id, body)?;
    let mut watch = services.cluster.entities.watch(&account_entity(&token.account))?;
    submit_messages(&services, &token.account, std::slice::from_mut(&mut request), &idempotency)
        .await?;
    let deadline = Instant::now() + ADMISSION_TIMEOUT;
    loop {
        let read = |txn: &mut Transaction<'_>| message::get_message(txn, &request.id);
        let row = services.cluster.read(&account_entity(&token.account), read).await?;
        let state = row.as_ref().map_or(MessageState::Pending, MessageRow::state);
        match row.and_then(|row| row.reason) {
            Some(FailureReason::UnknownNode) => return Err(codes::NODE_UNKNOWN.into()),
            Some(FailureReason::Blocked) => return Err(codes::BLOCKED.into()),
            Some(FailureReason::PacketUsed) => return Err(codes::PACKET_ID_IN_USE.into()),
            Some(FailureReason::EncryptionRequired) => return Err(codes::MUST_BE_SEALED.into()),
            Some(FailureReason::RadioUnmessagable) => return Err(codes::RADIO_UNMESSAGABLE.into()),
            Some(FailureReason::RadioLicensed) => return Err(codes::RADIO_LICENSED.into()),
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
            return Ok((
                StatusCode::ACCEPTED,
                Json(SendResponse { message_id: request.id, state }),
            ));
        }
    }
}

/// Sends messages to several radios.
///
/// If one message is rejected, all are rejected. Each accepted message has its own delivery state.
#[utoipa::path(
    post, path = "/api/v1/mesh/messages/bulk", tag = "Mesh", operation_id = "write_to_radios",
    params(IdempotencyHeader),
    request_body = BulkSendRequest,
    responses(
        (status = 202, description = "The messages were accepted", body = BulkSendResponse),
        BodyProblems, SendProblems, codes::API_PLAN_REQUIRED, codes::INVALID_HEADER,
    ),
)]
pub(crate) async fn send_bulk(
    State(services): State<Arc<Services>>,
    Extension(token): Extension<VerifiedToken>,
    idempotency: IdempotencyHeader,
    Json(BulkSendRequest { messages }): Json<BulkSendRequest>,
) -> Result<(StatusCode, Json<BulkSendResponse>), Problem> {
    if !(1..=MAX_BULK_MESSAGES).contains(&messages.len()) {
        return Err(invalid_field(
            "messages",
            "out_of_range",
            format!("must contain 1 to {MAX_BULK_MESSAGES} messages"),
        ));
    }
    let id = hex::encode(idempotency.key(&token.account, &services.cluster.entities)?.0);
    let requests = messages.into_iter().enumerate();
    let requests = requests.map(|(index, body)| {
        parse_send_request(&services, &token.account, format!("{id}-{index}"), body)
    });
    let mut requests = requests.collect::<Result<Vec<_>, _>>()?;
    let ids: BTreeSet<_> = requests.iter().map(|request| request.id.as_str()).collect();
    if ids.len() < requests.len() {
        return Err(invalid_field(
            "messages",
            "invalid",
            "must not contain the same message_id twice",
        ));
    }
    submit_messages(&services, &token.account, &mut requests, &idempotency).await?;
    let accepted = |request: ValidatedSend| SendResponse {
        message_id: request.id,
        state: MessageState::Pending,
    };
    let messages = requests.into_iter().map(accepted).collect();
    Ok((StatusCode::ACCEPTED, Json(BulkSendResponse { messages })))
}

/// Returns a message.
#[utoipa::path(
    get, path = "/api/v1/mesh/messages/{message_id}", tag = "Mesh",
    operation_id = "get_radio_message",
    params(("message_id", description = "The id of the message")),
    responses(
        (status = 200, description = "The message in its current state", body = RadioMessage),
        codes::NOT_FOUND,
    ),
)]
pub(crate) async fn get_message(
    State(services): State<Arc<Services>>,
    Extension(token): Extension<VerifiedToken>,
    Path(id): Path<String>,
) -> Result<Json<RadioMessage>, Problem> {
    let read = |txn: &mut Transaction<'_>| message::get_message(txn, &id);
    let row = inbox::read_opened(&services, &token.account, read).await?;
    Ok(Json(radio_message(&(id, row.ok_or_else(message_not_found)?))))
}

/// Deletes a message, unless its delivery is still in progress.
#[utoipa::path(
    delete, path = "/api/v1/mesh/messages/{message_id}", tag = "Mesh",
    operation_id = "delete_radio_message",
    params(
        ("message_id", description = "The id of the message"),
        ("reason" = Option<String>, Query, nullable = false, pattern = "^undecryptable$",
            description = "`undecryptable` also refunds an encrypted message from a radio"),
    ),
    responses(
        (status = 200, description = "The message was deleted", body = DeletedRadioMessage),
        codes::NOT_FOUND, codes::MESSAGE_PENDING, codes::VALIDATION_FAILED,
    ),
)]
pub(crate) async fn delete_message(
    State(services): State<Arc<Services>>,
    Extension(token): Extension<VerifiedToken>,
    RawQuery(query): RawQuery,
    Path(id): Path<String>,
) -> Result<Json<DeletedRadioMessage>, Problem> {
    let mut query = form_urlencoded::parse(query.as_deref().unwrap_or_default().as_bytes());
    let is_undecryptable = match query.find(|(name, _)| name == "reason") {
        None => false,
        Some((_, reason)) if reason == "undecryptable" => true,
        Some(_) => return Err(invalid_field("reason", "unknown_value", "must be undecryptable")),
    };
    let delete = |txn: &mut Transaction<'_>| match is_undecryptable {
        true => inbox::discard(txn, &services.plans, &id),
        false => deletion::delete_message(txn, &id),
    };
    match services.cluster.transact(&account_entity(&token.account), delete).await? {
        DeleteOutcome::Deleted => Ok(Json(DeletedRadioMessage { message_id: id })),
        DeleteOutcome::StillQueued => Err(codes::MESSAGE_PENDING.into()),
        DeleteOutcome::NotFound => Err(message_not_found()),
    }
}

/// Returns the delivery status of an account's message, without its content.
#[utoipa::path(
    get, path = "/admin/v1/mesh/accounts/{account}/messages/{message_id}", tag = "Mesh",
    security(("admin_token" = ["operator"])),
    operation_id = "mesh_get_message_status",
    params(
        ("account", description = "The account id, or the `sub` claim of an external token"),
        ("message_id", description = "The id of the message"),
    ),
    responses(
        (status = 200, description = "The delivery status", body = MessageStatus),
        codes::VALIDATION_FAILED, codes::NOT_FOUND, codes::UNAVAILABLE,
    ),
)]
pub(crate) async fn admin_get_message(
    State(services): State<Arc<Services>>,
    Path((account, id)): Path<(String, String)>,
) -> Result<Json<MessageStatus>, Problem> {
    let account_name = services.accounts.resolve_account_or_subject(&account).await?;
    let read = |txn: &mut Transaction<'_>| message::get_message(txn, &id);
    let row = services.cluster.read(&account_entity(&account_name), read).await?;
    Ok(Json(message_status(&id, &row.ok_or_else(message_not_found)?)))
}

fn parse_priority(name: Option<&str>) -> Result<Priority, Problem> {
    let Some(name) = name else { return Ok(Priority::Normal) };
    Priority::ALL.into_iter().find(|priority| priority.name() == name).ok_or_else(|| {
        let detail = r#"must be "low", "normal", "high" or "urgent""#;
        invalid_field("priority", "unknown_value", detail)
    })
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
            SendError::Suspended => codes::ACCOUNT_SUSPENDED.into(),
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
