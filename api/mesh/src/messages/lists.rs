//! An account's messages: as they change, those from radios alone, and by whom they were said with.

use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use futures_util::{Stream, stream};
use heliograph_contracts::entities::{Rows, Watch};
use heliograph_mesh_wire::NodeNumber;
use heliograph_server::{Answer, Broken, Call, LongPoll, Problem, answer_events, answer_json};
use http::StatusCode;
use serde_json::{Value, json};

use super::{forget, routes::describe, rows::Kept, rules, talks};
use crate::{
    accounts::{VerifiedToken, revocation, routes::wrong, rows::account},
    codes,
    desk::Desk,
    nodes,
};

/// Messages in one answer.
const MESSAGES_MAX: usize = 100;
/// The longest poll: proxies in between give up after a minute.
const WAIT_MAX: u64 = 55;
/// Between two signs of life of a stream.
const PULSE: Duration = Duration::from_secs(25);
/// How long a stream lasts: then it is asked for anew, with a token that counts.
const STREAM: Duration = Duration::from_secs(60 * 60);

/// Messages, each under its id.
type Messages = Vec<(String, Kept)>;

/// Numbers of these names in a call's query, 0 where they are not there.
fn numbers<const N: usize>(call: &Call, names: [&str; N]) -> Result<[u64; N], Problem> {
    let mut numbers = [0; N];
    let query = call.parts.uri.query().unwrap_or_default().as_bytes();
    for (field, value) in form_urlencoded::parse(query) {
        if let Some(at) = names.iter().position(|name| *name == field) {
            numbers[at] = value.parse().map_err(|_| {
                wrong("query", "wrong_type", format!("`{field}` must be a whole number"))
            })?;
        }
    }
    Ok(numbers)
}

/// A radio's message, also in the words that bridges have for it; `None` for one to a radio.
fn describe_inbound((id, kept): &(String, Kept)) -> Option<Value> {
    let (heard, (_, at_ms)) = (kept.heard?, kept.states.first()?);
    let at = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(*at_ms));
    let mut message = describe(id, kept);
    message["source_node_id"] = json!(NodeNumber(kept.node));
    message["packet_id"] = kept.content.packet.into();
    message["hop_count"] = heard.hops.into();
    message["received_at"] = at.to_string().into();
    Some(message)
}

impl Desk {
    /// Messages that changed after this number, as soon as there are some; none once the poll is over.
    async fn changed(
        &self,
        token: &VerifiedToken,
        watch: &mut Watch,
        after: u64,
        poll: &LongPoll,
    ) -> Result<Messages, Problem> {
        loop {
            let read = |rows: &mut Rows<'_>| match revocation::is_revoked(rows, token)? {
                true => Ok(None),
                false => rules::changes(rows, after, MESSAGES_MAX).map(Some),
            };
            let messages =
                self.entities.read(&account(&token.account), self.deadline(), read).await?;
            let messages = messages.ok_or(codes::SIGN_IN)?;
            let is_over = !messages.is_empty()
                || tokio::select! {
                    () = watch.changed() => false,
                    () = poll.over() => true,
                };
            if is_over {
                return Ok(messages);
            }
        }
    }

    /// `GET messages/changes`.
    pub(crate) async fn changes(&self, call: &mut Call) -> Result<Answer, Problem> {
        let token = self.authenticate(call).await?;
        let [after, wait] = numbers(call, ["after", "wait"])?;
        let poll = &self.departures.long_poll(Duration::from_secs(wait.min(WAIT_MAX)));
        let mut watch = self.entities.watch(&account(&token.account))?;
        let messages = self.changed(&token, &mut watch, after, poll).await?;
        let last = messages.last().map_or(after, |(_, kept)| kept.change);
        let messages: Vec<_> = messages.iter().map(|(id, kept)| describe(id, kept)).collect();
        Ok(answer_json(StatusCode::OK, &json!({ "messages": messages, "after": last })))
    }

    /// `GET inbox`: of the changes, what radios wrote. It is empty only where there is no more.
    pub(crate) async fn inbox(&self, call: &mut Call) -> Result<Answer, Problem> {
        let token = self.authenticate(call).await?;
        let [mut after, wait] = numbers(call, ["after", "wait"])?;
        let poll = &self.departures.long_poll(Duration::from_secs(wait.min(WAIT_MAX)));
        let mut watch = self.entities.watch(&account(&token.account))?;
        let mut messages = Vec::new();
        // Each turn gets further through what the account keeps, which is bounded.
        while messages.is_empty() {
            let changed = self.changed(&token, &mut watch, after, poll).await?;
            let Some((_, last)) = changed.last() else { break };
            after = last.change;
            messages.extend(changed.iter().filter_map(describe_inbound));
        }
        Ok(answer_json(StatusCode::OK, &json!({ "messages": messages, "after": after })))
    }

    /// `GET messages/stream`: the changes as Server-Sent Events.
    pub(crate) async fn stream(&self, call: &mut Call) -> Result<Answer, Problem> {
        let token = self.authenticate(call).await?;
        let after = match call.parts.headers.get("last-event-id") {
            None => 0,
            Some(last) => {
                last.to_str().ok().and_then(|last| last.parse().ok()).ok_or_else(|| {
                    wrong("Last-Event-ID", "wrong_type", "must be the `id` of an event")
                })?
            }
        };
        let watch = self.entities.watch(&account(&token.account))?;
        Ok(answer_events(self.events(token, watch, after)))
    }

    fn events(
        &self,
        token: VerifiedToken,
        watch: Watch,
        after: u64,
    ) -> impl Stream<Item = Result<Bytes, Broken>> + Send + 'static {
        let (desk, whole) = (self.shared(), self.departures.long_poll(STREAM));
        stream::unfold((watch, after, whole), move |(mut watch, after, whole)| {
            let (desk, token) = (desk.clone(), token.clone());
            async move {
                if whole.is_over() {
                    return None;
                }
                let poll = &desk.departures.long_poll(PULSE);
                // Whoever asks again may find a node that has an answer.
                let messages = desk.changed(&token, &mut watch, after, poll).await.ok()?;
                let last = messages.last().map_or(after, |(_, kept)| kept.change);
                let event = |(id, kept): &(String, Kept)| {
                    format!("id: {}\ndata: {}\n\n", kept.change, describe(id, kept))
                };
                let events: String = messages.iter().map(event).collect();
                let events = if events.is_empty() { ":\n\n".to_owned() } else { events };
                Some((Ok(events.into()), (watch, last, whole)))
            }
        })
    }

    /// `GET messages/conversations`.
    pub(crate) async fn talks(&self, call: &mut Call) -> Result<Answer, Problem> {
        let name = self.authorize(call).await?;
        let talks = self.entities.read(&account(&name), self.deadline(), talks::all).await?;
        let describe = |(messages, (id, last)): &talks::Newest| -> Value {
            json!({ "node_id": NodeNumber(last.node), "messages": messages, "last": describe(id, last) })
        };
        let talks: Vec<_> = talks.iter().map(describe).collect();
        Ok(answer_json(StatusCode::OK, &json!({ "conversations": talks })))
    }

    /// `GET messages/conversations/{node}`.
    pub(crate) async fn talk(&self, call: &mut Call) -> Result<Answer, Problem> {
        let name = self.authorize(call).await?;
        let node = nodes::number("node_id", call.parameter("node").unwrap_or_default())?;
        let [before] = numbers(call, ["before"])?;
        let before = if before == 0 { u64::MAX } else { before };
        let read = |rows: &mut Rows<'_>| talks::one(rows, node, before, MESSAGES_MAX);
        let messages = self.entities.read(&account(&name), self.deadline(), read).await?;
        // There may be more where as many came as fit.
        let oldest = messages.last().filter(|_| messages.len() == MESSAGES_MAX);
        let before = oldest.map(|(_, kept)| kept.number);
        let messages: Vec<_> = messages.iter().map(|(id, kept)| describe(id, kept)).collect();
        Ok(answer_json(StatusCode::OK, &json!({ "messages": messages, "before": before })))
    }

    /// `DELETE messages/conversations/{node}`.
    pub(crate) async fn delete_talk(&self, call: &mut Call) -> Result<Answer, Problem> {
        let name = self.authorize(call).await?;
        let node = nodes::number("node_id", call.parameter("node").unwrap_or_default())?;
        let delete = |rows: &mut Rows<'_>| forget::talk(rows, node, u64::MAX);
        let (once, deadline) = (self.entities.once(), self.deadline());
        self.entities.change(&account(&name), once, deadline, delete).await?;
        Ok(answer_json(StatusCode::OK, &json!({ "node_id": NodeNumber(node) })))
    }
}
