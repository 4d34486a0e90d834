//! HTTP handlers for an account's change feed, inbox and conversations.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{Stream, stream};
use heliograph_cluster_api::entities::{EntityWatch, Transaction};
use heliograph_mesh_wire::NodeNum;
use heliograph_server::{
    BodyError, DrainController, HttpResponse, LongPoll, Problem, RequestContext, json_response,
    sse_response,
};
use http::StatusCode;
use serde_json::{Value, json};

use super::{
    conversations, deletion, send_and_receive,
    views::{inbound_message, radio_message},
};
use crate::{
    auth::{TokenAuthenticator, VerifiedToken, revocation},
    cluster::ClusterClient,
    codes,
    model::{account::account_entity, message::MessageRow},
    request::{invalid_field, parse_node_id},
};

/// Maximum number of messages per response.
const PAGE_SIZE: usize = 100;
/// Maximum duration of a long poll. Proxies commonly time out after 60 s.
const MAX_WAIT_SECS: u64 = 55;
/// Time between keep-alive comments on an idle event stream.
const SSE_KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(25);
/// Maximum duration of an event stream. The client must then reconnect with a valid token.
const MAX_STREAM_DURATION: Duration = Duration::from_secs(60 * 60);

/// One page of a paginated list of messages, as pairs of message id and message.
type MessagePage = Vec<(String, MessageRow)>;

/// Parses the named integer query parameters. Missing parameters default to 0.
fn parse_query_numbers<const N: usize>(
    ctx: &RequestContext,
    names: [&str; N],
) -> Result<[u64; N], Problem> {
    let mut values = [0; N];
    let query = ctx.parts.uri.query().unwrap_or_default().as_bytes();
    for (field, value) in form_urlencoded::parse(query) {
        if let Some(index) = names.iter().position(|name| *name == field) {
            values[index] = value.parse().map_err(|_| {
                invalid_field("query", "wrong_type", format!("`{field}` must be a whole number"))
            })?;
        }
    }
    Ok(values)
}

/// Serves an account's change feed, inbox and conversations.
pub(crate) struct FeedService {
    pub(crate) cluster: Arc<ClusterClient>,
    pub(crate) auth: Arc<TokenAuthenticator>,
    pub(crate) drain: Arc<DrainController>,
}

impl FeedService {
    /// Handles `GET messages/changes`: long-polls for changed messages.
    pub(crate) async fn list_changes(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let token = self.auth.authenticate(ctx).await?;
        let [after, wait] = parse_query_numbers(ctx, ["after", "wait"])?;
        let poll = &self.drain.long_poll(Duration::from_secs(wait.min(MAX_WAIT_SECS)));
        let mut watch = self.cluster.entities.watch(&account_entity(&token.account))?;
        let messages = wait_for_changes(&self.cluster, &token, &mut watch, after, poll).await?;
        let last = messages.last().map_or(after, |(_, row)| row.change_seq);
        let messages: Vec<_> = messages.iter().map(radio_message).collect();
        Ok(json_response(StatusCode::OK, &json!({ "messages": messages, "after": last })))
    }

    /// Handles `GET inbox`: long-polls for messages from radios. An empty response means that there
    /// are no more.
    pub(crate) async fn list_inbox(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let token = self.auth.authenticate(ctx).await?;
        let [mut after, wait] = parse_query_numbers(ctx, ["after", "wait"])?;
        let poll = &self.drain.long_poll(Duration::from_secs(wait.min(MAX_WAIT_SECS)));
        let mut watch = self.cluster.entities.watch(&account_entity(&token.account))?;
        let mut messages = Vec::new();
        // Skip pages that contain only outgoing messages. The loop always ends, because each
        // iteration moves `after` forward and an account has a limited number of messages.
        while messages.is_empty() {
            let changed = wait_for_changes(&self.cluster, &token, &mut watch, after, poll).await?;
            let Some((_, last)) = changed.last() else { break };
            after = last.change_seq;
            messages.extend(changed.iter().filter_map(inbound_message));
        }
        Ok(json_response(StatusCode::OK, &json!({ "messages": messages, "after": after })))
    }

    /// Handles `GET messages/stream`: streams message changes as Server-Sent Events.
    pub(crate) async fn stream_changes(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let token = self.auth.authenticate(ctx).await?;
        let after = match ctx.parts.headers.get("last-event-id") {
            None => 0,
            Some(last) => {
                last.to_str().ok().and_then(|last| last.parse().ok()).ok_or_else(|| {
                    invalid_field("Last-Event-ID", "wrong_type", "must be the `id` of an event")
                })?
            }
        };
        let watch = self.cluster.entities.watch(&account_entity(&token.account))?;
        Ok(sse_response(self.change_events(token, watch, after)))
    }

    fn change_events(
        &self,
        token: VerifiedToken,
        watch: EntityWatch,
        after: u64,
    ) -> impl Stream<Item = Result<Bytes, BodyError>> + Send + 'static {
        let (cluster, drain) = (Arc::clone(&self.cluster), Arc::clone(&self.drain));
        let lifetime = drain.long_poll(MAX_STREAM_DURATION);
        stream::unfold((watch, after, lifetime), move |(mut watch, after, lifetime)| {
            let (cluster, drain, token) = (Arc::clone(&cluster), Arc::clone(&drain), token.clone());
            async move {
                if lifetime.is_finished() {
                    return None;
                }
                let poll = &drain.long_poll(SSE_KEEP_ALIVE_INTERVAL);
                // End the stream on error. The client reconnects and may reach a healthy node.
                let messages =
                    wait_for_changes(&cluster, &token, &mut watch, after, poll).await.ok()?;
                let last = messages.last().map_or(after, |(_, row)| row.change_seq);
                let event = |entry: &(String, MessageRow)| {
                    format!("id: {}\ndata: {}\n\n", entry.1.change_seq, json!(radio_message(entry)))
                };
                let events: String = messages.iter().map(event).collect();
                let events = if events.is_empty() { ":\n\n".to_owned() } else { events };
                Some((Ok(events.into()), (watch, last, lifetime)))
            }
        })
    }

    /// Handles `GET messages/conversations`: lists the most recent conversations.
    pub(crate) async fn list_conversations(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self.auth.authorize(ctx).await?;
        let conversations =
            self.cluster.read(&account_entity(&account_name), conversations::list_recent).await?;
        let to_json = |(messages, last): &conversations::ConversationSummary| -> Value {
            json!({ "node_id": NodeNum(last.1.node), "messages": messages, "last": radio_message(last) })
        };
        let conversations: Vec<_> = conversations.iter().map(to_json).collect();
        Ok(json_response(StatusCode::OK, &json!({ "conversations": conversations })))
    }

    /// Handles `GET messages/conversations/{node}`: returns a page of messages, newest first.
    pub(crate) async fn get_conversation(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self.auth.authorize(ctx).await?;
        let node = parse_node_id("node_id", ctx.path_param("node").unwrap_or_default())?;
        let [before] = parse_query_numbers(ctx, ["before"])?;
        let before = if before == 0 { u64::MAX } else { before };
        let read =
            |txn: &mut Transaction<'_>| conversations::list_messages(txn, node, before, PAGE_SIZE);
        let messages = self.cluster.read(&account_entity(&account_name), read).await?;
        // If the page is full, older messages may exist. In that case, return the `before` value
        // that fetches the next page.
        let oldest = messages.last().filter(|_| messages.len() == PAGE_SIZE);
        let before = oldest.map(|(_, row)| row.created_seq);
        let messages: Vec<_> = messages.iter().map(radio_message).collect();
        Ok(json_response(StatusCode::OK, &json!({ "messages": messages, "before": before })))
    }

    /// Handles `DELETE messages/conversations/{node}`: deletes the conversation with a radio.
    pub(crate) async fn delete_conversation(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self.auth.authorize(ctx).await?;
        let node = parse_node_id("node_id", ctx.path_param("node").unwrap_or_default())?;
        let delete = |txn: &mut Transaction<'_>| deletion::delete_conversation(txn, node, u64::MAX);
        self.cluster.transact(&account_entity(&account_name), delete).await?;
        Ok(json_response(StatusCode::OK, &json!({ "node_id": NodeNum(node) })))
    }
}

/// Waits for messages changed after sequence number `after`. Returns an empty page if the long
/// poll ends first.
async fn wait_for_changes(
    cluster: &ClusterClient,
    token: &VerifiedToken,
    watch: &mut EntityWatch,
    after: u64,
    poll: &LongPoll,
) -> Result<MessagePage, Problem> {
    loop {
        let read = |txn: &mut Transaction<'_>| match revocation::is_revoked(txn, token)? {
            true => Ok(None),
            false => send_and_receive::list_changes(txn, after, PAGE_SIZE).map(Some),
        };
        let messages = cluster.read(&account_entity(&token.account), read).await?;
        let messages = messages.ok_or(codes::SESSION_INVALID)?;
        let is_done = !messages.is_empty()
            || tokio::select! {
                () = watch.changed() => false,
                () = poll.finished() => true,
            };
        if is_done {
            return Ok(messages);
        }
    }
}
