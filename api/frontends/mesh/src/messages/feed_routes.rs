//! HTTP handlers for an account's change feed, inbox and conversations.

use std::{sync::Arc, time::Duration};

use axum::{
    Extension,
    extract::{RawQuery, State},
};
use bytes::Bytes;
use futures_util::{Stream, stream};
use heliograph_cluster_api::entities::{EntityWatch, Epoch, Transaction, TxnError};
use heliograph_mesh_wire::{
    NodeNum,
    api::{
        Conversation, ConversationList, ConversationPage, NodeIdResponse, RadioInbox,
        RadioMessageChanges,
    },
};
use heliograph_server::{BodyError, HttpResponse, Json, LongPoll, Problem, sse_response};
use http::HeaderMap;
use utoipa::IntoParams;

use super::{
    conversations, deletion, inbox, transactions,
    views::{inbound_message, radio_message},
};
use crate::{
    auth::{VerifiedToken, revocation},
    codes,
    model::{account::account_entity, message::MessageRow},
    push,
    radio_numbers::RadioNumbers,
    request::{NodePath, invalid_field},
    services::Services,
};

/// Maximum number of messages per response.
const PAGE_SIZE: usize = 100;
/// Maximum duration of a long poll. Proxies commonly time out after 60 s.
pub(crate) const MAX_WAIT_SECS: u64 = 55;
/// Time between keep-alive comments on an idle event stream.
const SSE_KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(25);
/// Maximum duration of an event stream. The client must then reconnect with a valid token.
const MAX_STREAM_DURATION: Duration = Duration::from_secs(60 * 60);

/// One page of a paginated list of messages, as pairs of message id and message.
type MessagePage = Vec<(String, MessageRow)>;

/// The query parameters of a long poll.
// `usize` avoids the format `int64`, which would exclude values that the server accepts.
#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct PollQuery {
    /// The `after` value from the previous response.
    #[param(value_type = usize, required = false, default = 0)]
    pub(crate) after: u64,
    /// Maximum number of seconds to wait if the response would be empty, up to 55.
    #[param(value_type = usize, required = false, default = 0)]
    pub(crate) wait: u64,
}

impl PollQuery {
    pub(crate) fn parse(query: Option<String>) -> Result<Self, Problem> {
        parse_query_numbers(query, ["after", "wait"]).map(|[after, wait]| Self { after, wait })
    }
}

/// Parses the named integer query parameters. Missing parameters default to 0.
fn parse_query_numbers<const N: usize>(
    query: Option<String>,
    names: [&str; N],
) -> Result<[u64; N], Problem> {
    let mut values = [0; N];
    for (field, value) in form_urlencoded::parse(query.unwrap_or_default().as_bytes()) {
        if let Some(index) = names.iter().position(|name| *name == field) {
            values[index] = value.parse().map_err(|_| {
                invalid_field("query", "wrong_type", format!("`{field}` must be a whole number"))
            })?;
        }
    }
    Ok(values)
}

/// Returns the Server-Sent Events for the account's changes after sequence number `after`.
fn change_events(
    services: Arc<Services>,
    token: VerifiedToken,
    watch: EntityWatch,
    after: u64,
) -> impl Stream<Item = Result<Bytes, BodyError>> + Send + 'static {
    let lifetime = services.drain.long_poll(MAX_STREAM_DURATION);
    stream::unfold((watch, after, lifetime), move |(mut watch, after, lifetime)| {
        let (services, token) = (services.clone(), token.clone());
        async move {
            if lifetime.is_finished() {
                return None;
            }
            let poll = &services.drain.long_poll(SSE_KEEP_ALIVE_INTERVAL);
            // End the stream on error. The client reconnects and may reach a healthy node.
            let (messages, _) =
                wait_for_changes(&services, &token, &mut watch, after, poll).await.ok()?;
            let last = messages.last().map_or(after, |(_, row)| row.change_seq);
            let event = |entry: &(String, MessageRow)| {
                let data = serde_json::to_string(&radio_message(entry))
                    .expect("a message serializes to JSON");
                format!("id: {}\ndata: {data}\n\n", entry.1.change_seq)
            };
            let events: String = messages.iter().map(event).collect();
            let events = if events.is_empty() { ":\n\n".to_owned() } else { events };
            Some((Ok(events.into()), (watch, last, lifetime)))
        }
    })
}

/// Lists the messages that were added or updated, each with its current state.
#[utoipa::path(
    get, path = "/api/v1/mesh/messages/changes", tag = "Mesh",
    operation_id = "follow_radio_messages",
    params(PollQuery),
    responses(
        (status = 200, description = "The changed messages", body = RadioMessageChanges),
        codes::VALIDATION_FAILED,
    ),
)]
pub(crate) async fn list_changes(
    State(services): State<Arc<Services>>,
    Extension(token): Extension<VerifiedToken>,
    RawQuery(query): RawQuery,
) -> Result<Json<RadioMessageChanges>, Problem> {
    let PollQuery { after, wait } = PollQuery::parse(query)?;
    let poll = &services.drain.long_poll(Duration::from_secs(wait.min(MAX_WAIT_SECS)));
    let mut watch = services.cluster.entities.watch(&account_entity(&token.account))?;
    let (messages, Epoch(epoch)) =
        wait_for_changes(&services, &token, &mut watch, after, poll).await?;
    let last = messages.last().map_or(after, |(_, row)| row.change_seq);
    let messages = messages.iter().map(radio_message).collect();
    Ok(Json(RadioMessageChanges { messages, after: last, epoch }))
}

/// Lists the messages that were received from radios, oldest first.
#[utoipa::path(
    get, path = "/api/v1/mesh/inbox", tag = "Mesh", operation_id = "read_radio_inbox",
    params(PollQuery),
    responses(
        (status = 200, description = "The messages", body = RadioInbox),
        codes::VALIDATION_FAILED,
    ),
)]
pub(crate) async fn list_inbox(
    State(services): State<Arc<Services>>,
    Extension(token): Extension<VerifiedToken>,
    RawQuery(query): RawQuery,
) -> Result<Json<RadioInbox>, Problem> {
    let PollQuery { mut after, wait } = PollQuery::parse(query)?;
    let poll = &services.drain.long_poll(Duration::from_secs(wait.min(MAX_WAIT_SECS)));
    let mut watch = services.cluster.entities.watch(&account_entity(&token.account))?;
    // Skip pages that contain only outgoing messages. The loop always ends, because each
    // iteration moves `after` forward and an account has a limited number of messages.
    loop {
        let (changed, Epoch(epoch)) =
            wait_for_changes(&services, &token, &mut watch, after, poll).await?;
        after = changed.last().map_or(after, |(_, last)| last.change_seq);
        let messages: Vec<_> = changed.iter().filter_map(inbound_message).collect();
        if changed.is_empty() || !messages.is_empty() {
            return Ok(Json(RadioInbox { messages, after, epoch }));
        }
    }
}

/// Streams message changes as Server-Sent Events.
///
/// The data of each event is a `RadioMessage`.
#[utoipa::path(
    get, path = "/api/v1/mesh/messages/stream", tag = "Mesh",
    operation_id = "stream_radio_messages",
    params(
        ("Last-Event-ID" = Option<String>, Header, nullable = false, pattern = "^[0-9]{1,16}$",
            description = "The `id` of the last event received. The stream resumes after it."),
    ),
    responses(
        (status = 200, description = "A stream that lasts 1 hour", content(("text/event-stream"))),
        codes::VALIDATION_FAILED,
    ),
)]
pub(crate) async fn stream_changes(
    State(services): State<Arc<Services>>,
    Extension(token): Extension<VerifiedToken>,
    headers: HeaderMap,
) -> Result<HttpResponse, Problem> {
    let after = match headers.get("last-event-id") {
        None => 0,
        Some(last) => last.to_str().ok().and_then(|last| last.parse().ok()).ok_or_else(|| {
            invalid_field("Last-Event-ID", "wrong_type", "must be the `id` of an event")
        })?,
    };
    let watch = services.cluster.entities.watch(&account_entity(&token.account))?;
    Ok(sse_response(change_events(services, token, watch, after)))
}

/// Lists the account's 100 most recent conversations.
#[utoipa::path(
    get, path = "/api/v1/mesh/messages/conversations", tag = "Mesh",
    operation_id = "list_radio_conversations",
    responses((status = 200, description = "One conversation per radio", body = ConversationList)),
)]
pub(crate) async fn list_conversations(
    State(services): State<Arc<Services>>,
    Extension(token): Extension<VerifiedToken>,
) -> Result<Json<ConversationList>, Problem> {
    let conversations =
        inbox::read_opened(&services, &token.account, conversations::list_recent).await?;
    let numbers: Vec<_> = conversations.iter().map(|(_, (_, last))| last.node).collect();
    let radios = RadioNumbers::find_all(&services.cluster, &token.account, &numbers).await?;
    let mut merged = Vec::<(u32, Conversation)>::new();
    for ((messages, last), radio) in conversations.into_iter().zip(radios) {
        match merged.iter_mut().find(|(current, _)| *current == radio.current) {
            Some((_, newer)) => newer.messages += messages,
            None => {
                let (node_id, last) = (NodeNum(radio.shown), radio_message(&last));
                merged.push((radio.current, Conversation { node_id, messages, last }));
            }
        }
    }
    let conversations = merged.into_iter().map(|(_, conversation)| conversation).collect();
    Ok(Json(ConversationList { conversations }))
}

/// Lists the messages of the conversation with a radio, newest first.
#[utoipa::path(
    get, path = "/api/v1/mesh/messages/conversations/{node_id}", tag = "Mesh",
    operation_id = "get_radio_conversation",
    params(
        ("before" = Option<usize>, Query, nullable = false,
            description = "The `before` value from the previous response, to get older messages"),
        NodePath,
    ),
    responses(
        (status = 200, description = "At most 100 messages", body = ConversationPage),
        codes::VALIDATION_FAILED,
    ),
)]
pub(crate) async fn get_conversation(
    State(services): State<Arc<Services>>,
    Extension(token): Extension<VerifiedToken>,
    RawQuery(query): RawQuery,
    NodePath(node): NodePath,
) -> Result<Json<ConversationPage>, Problem> {
    let [before] = parse_query_numbers(query, ["before"])?;
    let before = if before == 0 { u64::MAX } else { before };
    let radio = RadioNumbers::find(&services.cluster, &token.account, node).await?;
    let read = |txn: &mut Transaction<'_>| {
        conversations::list_messages_of_radio(txn, radio, before, PAGE_SIZE)
    };
    let messages = inbox::read_opened(&services, &token.account, read).await?;
    // If the page is full, older messages may exist. In that case, return the `before` value
    // that fetches the next page.
    let oldest = messages.last().filter(|_| messages.len() == PAGE_SIZE);
    let before = oldest.map(|(_, row)| row.created_seq);
    let messages = messages.iter().map(radio_message).collect();
    Ok(Json(ConversationPage { messages, before }))
}

/// Deletes the conversation with a radio.
///
/// Messages that still wait for a gateway to transmit them are kept.
#[utoipa::path(
    delete, path = "/api/v1/mesh/messages/conversations/{node_id}", tag = "Mesh",
    operation_id = "delete_radio_conversation",
    params(NodePath),
    responses(
        (status = 200, description = "The deletion was accepted", body = NodeIdResponse),
        codes::VALIDATION_FAILED,
    ),
)]
pub(crate) async fn delete_conversation(
    State(services): State<Arc<Services>>,
    Extension(token): Extension<VerifiedToken>,
    NodePath(node): NodePath,
) -> Result<Json<NodeIdResponse>, Problem> {
    // The first batches of two numbers do not fit in one transaction.
    for number in RadioNumbers::find(&services.cluster, &token.account, node).await?.all() {
        let delete =
            |txn: &mut Transaction<'_>| deletion::delete_conversation(txn, number, u64::MAX);
        services.cluster.transact(&account_entity(&token.account), delete).await?;
    }
    Ok(Json(NodeIdResponse { node_id: NodeNum(node) }))
}

/// Waits for messages changed after sequence number `after`. Returns an empty page if the long
/// poll ends first. Also returns the epoch in which the page was read.
async fn wait_for_changes(
    services: &Services,
    token: &VerifiedToken,
    watch: &mut EntityWatch,
    after: u64,
    poll: &LongPoll,
) -> Result<(MessagePage, Epoch), Problem> {
    loop {
        let read = |txn: &mut Transaction<'_>| -> Result<_, TxnError> {
            if revocation::is_revoked(txn, token)? {
                return Ok(None);
            }
            let epoch = txn.epoch()?;
            let after = epoch.resume_after(after, transactions::last_change_seq(txn)?);
            let messages = transactions::list_changes(txn, after, PAGE_SIZE)?;
            Ok(Some((messages, epoch, push::is_retrying(txn)?)))
        };
        let page = inbox::read_opened(services, &token.account, read).await?;
        if token.is_outdated(&services.cluster.entities.secrets()?) {
            return Err(codes::SESSION_INVALID.into());
        }
        let (messages, epoch, is_push_retrying) = page.ok_or(codes::SESSION_INVALID)?;
        if is_push_retrying {
            push::cancel_retries(&services.cluster, &token.account).await;
        }
        let is_done = !messages.is_empty()
            || tokio::select! {
                () = watch.changed() => false,
                result = poll.finished() => result.map(|()| true)?,
            };
        if is_done {
            return Ok((messages, epoch));
        }
    }
}
