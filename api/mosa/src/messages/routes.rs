//! Handlers for `/api/v1/messages/…`: send, receive, acknowledge, status and cancel.

use std::{sync::Arc, time::Duration};

use heliograph_cluster_api::{
    Cluster, FetchOptions, MessageRef, MessageStatus, Relay, RelayError,
    model::{DeviceId, Message, Priority},
};
use heliograph_server::{
    DrainController, FieldError, HttpResponse, LimitPolicy, Problem, RequestContext,
    bytes_response, json_response,
};
use http::{HeaderValue, StatusCode, header};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::{
    codes,
    config::MosaConfig,
    files::SentFiles,
    messages::{builder::MessageBuilder, cursor::Cursor},
    public_urls::{PublicUrlCache, PublicUrls},
    request_checks::Authorizer,
    timeout::RequestTimeout,
    wire::{
        fields::{self, FieldErrors, JsonObject, field_error, missing_field, parse_priority},
        message::{MessageRequest, parse_acknowledgement, write_message},
    },
};

/// Maximum and default number of messages in one receive response.
pub(crate) const MAX_RECEIVE_LIMIT: usize = 1_000;
const DEFAULT_RECEIVE_LIMIT: usize = 100;
/// Longest wait that a client may request for a long poll.
pub(crate) const MAX_RECEIVE_WAIT: Duration = Duration::from_secs(60);
/// Time after which a long poll always returns. Proxies commonly close idle responses after 60 s.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(55);
/// Maximum bytes of content in one receive response. Remaining messages go in the next response.
const MAX_RECEIVE_BYTES: usize = 4 * 1024 * 1024;
/// Interval at which a long poll checks for new higher-priority messages while the mailbox holds
/// unacknowledged messages. The cluster can wait only for messages after one position in the
/// mailbox, so it would miss messages inserted before that position.
const PRIORITY_RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Sends, receives, acknowledges and cancels messages over REST.
pub(crate) struct MessageService {
    relay: Arc<dyn Relay>,
    timeout: RequestTimeout,
    authorizer: Arc<Authorizer>,
    public_urls: Arc<PublicUrlCache>,
    sent_files: Arc<SentFiles>,
    message_builder: Arc<MessageBuilder>,
    drain: Arc<DrainController>,
}

impl MessageService {
    pub(crate) fn new(
        cluster: &Cluster,
        config: &MosaConfig,
        authorizer: &Arc<Authorizer>,
        public_urls: &Arc<PublicUrlCache>,
        sent_files: &Arc<SentFiles>,
        message_builder: &Arc<MessageBuilder>,
        drain: &Arc<DrainController>,
    ) -> Self {
        Self {
            relay: Arc::clone(&cluster.relay),
            timeout: RequestTimeout(config.request_timeout),
            authorizer: Arc::clone(authorizer),
            public_urls: Arc::clone(public_urls),
            sent_files: Arc::clone(sent_files),
            message_builder: Arc::clone(message_builder),
            drain: Arc::clone(drain),
        }
    }

    pub(crate) async fn send_message(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let (sender, body) = self.authorizer.authorize_body(ctx).await?;
        let object = JsonObject::parse(&body)?;
        let request = MessageRequest::parse(&object, &self.relay.client_policy())?;
        let Some(message_id) = request.message_id.clone() else {
            return Err(vec![missing_field("message_id")].into());
        };
        let message = self.message_builder.build(&sender, message_id.clone(), request);
        let result = self.relay.send(message, self.timeout.deadline()).await;
        let accepted = result.map_err(|error| self.send_error_to_problem(error))?;
        let mut body = json!({
            "success": true,
            "message_id": message_id.as_str(),
            "status": "queued",
            "timestamp": accepted.accepted_ms / 1000,
        });
        if accepted.duplicate {
            body["duplicate"] = Value::Bool(true);
        }
        Ok(json_response(StatusCode::ACCEPTED, &body))
    }

    /// Converts a send error into an API problem that identifies the exceeded quota, if any.
    fn send_error_to_problem(&self, error: RelayError) -> Problem {
        let policy = self.relay.client_policy();
        let (name, quota) = match error {
            RelayError::MailboxFull => ("mailbox", policy.max_mailbox_messages),
            RelayError::SenderQuotaExceeded => ("sender", policy.max_sender_messages),
            _ => return error.into(),
        };
        Problem::from(error).limit_exceeded(LimitPolicy { name, quota, window_secs: None })
    }

    pub(crate) async fn receive_messages(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let principal = self.authorizer.authorize(ctx).await?;
        let device = principal.device.clone();
        let Some(user) = ctx.path_param("user") else {
            return Err(
                vec![field_error("userId", "invalid", "must be percent-encoded UTF-8")].into()
            );
        };
        let user = fields::parse_device_id("userId", user).map_err(|error| vec![error])?;
        if user != device {
            return Err(codes::FORBIDDEN.into());
        }
        let (mut options, cursor) = parse_receive_query(ctx.parts.uri.query().unwrap_or(""))?;
        let poll = self.drain.long_poll(options.wait);
        options.wait = poll.wait;
        let is_long_poll = !options.wait.is_zero();
        let deadline = Instant::now() + options.wait + self.timeout.0;
        let messages = tokio::select! {
            // Check the branches in order, so that fetched messages are returned even if the long
            // poll is cancelled at the same moment.
            biased;
            messages = self.fetch_after_cursor(&device, options, cursor, deadline) => messages?,
            () = poll.cancelled(), if is_long_poll => Vec::new(),
            () = ctx.eviction_requested(), if is_long_poll => {
                ctx.response_headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
                Vec::new()
            }
        };
        if is_long_poll && !messages.is_empty() {
            // The API key may have been revoked during the long poll.
            self.relay.verify_principal(&principal, self.timeout.deadline()).await?;
        }
        let body = write_messages(&messages, cursor, &device, &self.public_urls.get(&ctx.origin()));
        Ok(bytes_response(StatusCode::OK, "application/json", body))
    }

    /// Fetches the pending messages that are newer than the client's cursor.
    async fn fetch_after_cursor(
        &self,
        device: &DeviceId,
        mut options: FetchOptions,
        cursor: Option<Cursor>,
        deadline: Instant,
    ) -> Result<Vec<Message>, RelayError> {
        let Some(mut cursor) = cursor else {
            return self.relay.receive(device, options, deadline).await;
        };
        let wait_until = Instant::now() + options.wait;
        loop {
            let remaining = wait_until.saturating_duration_since(Instant::now());
            options.wait = if options.after.is_some() {
                remaining.min(PRIORITY_RECHECK_INTERVAL)
            } else {
                remaining
            };
            let mut messages = self.relay.receive(device, options, deadline).await?;
            options.after = messages.last().map(|last| cursor.position(last.priority));
            messages.retain(|message| {
                cursor.advance(message.priority, message.seq, message.accepted_ms)
            });
            if !messages.is_empty() || options.after.is_none() && options.wait == remaining {
                return Ok(messages);
            }
            if options.after.is_none() {
                // The next read starts again at the front of the mailbox, only to check whether a
                // message with a higher priority has arrived. Such a message would come first, so
                // read just one message.
                options.limit = 1;
            }
        }
    }

    pub(crate) async fn acknowledge_messages(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let (principal, body) = self.authorizer.authorize_body(ctx).await?;
        let device = principal.device;
        let items = parse_acknowledgement(&JsonObject::parse(&body)?)?;
        let acknowledged = if items.is_empty() {
            0
        } else {
            self.relay.acknowledge(&device, items, self.timeout.deadline()).await?
        };
        let body = json!({ "success": true, "acknowledged": acknowledged });
        Ok(json_response(StatusCode::OK, &body))
    }

    /// Returns the delivery status of a message that the caller sent.
    pub(crate) async fn get_message_status(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let message = self.parse_message_ref(ctx).await?;
        let status =
            match self.relay.message_status(message.clone(), self.timeout.deadline()).await? {
                None => self.sent_files.file_status(&message).await?,
                status => status,
            };
        status_response(ctx, status)
    }

    /// Cancels a message that has not been delivered yet. Also cancels any undelivered file that
    /// has the same id as the message.
    pub(crate) async fn cancel_message(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let message = self.parse_message_ref(ctx).await?;
        let status = self.relay.cancel(message.clone(), self.timeout.deadline()).await?;
        let file_status = self.sent_files.cancel_file(&message).await?;
        status_response(ctx, status.or(file_status))
    }

    /// Authorizes the request and parses the message id and recipient from its URL.
    async fn parse_message_ref(&self, ctx: &mut RequestContext) -> Result<MessageRef, Problem> {
        let sender = self.authorizer.authorize(ctx).await?.device;
        let mut errors = FieldErrors::default();
        let message_id = ctx.path_param("message").unwrap_or_default();
        let message_id = errors.check(fields::parse_message_id("message_id", message_id));
        let query = ctx.parts.uri.query().unwrap_or("");
        let mut query = form_urlencoded::parse(query.as_bytes());
        let recipient = query.find(|(name, _)| name == "recipient_id");
        let recipient = recipient.ok_or_else(|| missing_field("recipient_id"));
        let recipient = recipient.and_then(|(_, id)| fields::parse_device_id("recipient_id", &id));
        let recipient = errors.check(recipient);
        errors.finish()?;
        let (Some(message_id), Some(recipient)) = (message_id, recipient) else {
            unreachable!("`errors.finish()` fails if any field is missing or invalid")
        };
        Ok(MessageRef { sender, recipient, message_id })
    }
}

fn status_response(
    ctx: &RequestContext,
    status: Option<MessageStatus>,
) -> Result<HttpResponse, Problem> {
    let status = status.ok_or(codes::MESSAGE_UNKNOWN)?;
    let body = json!({ "message_id": ctx.path_param("message"), "status": status });
    Ok(json_response(StatusCode::OK, &body))
}

fn write_messages(
    messages: &[Message],
    mut cursor: Option<Cursor>,
    recipient: &DeviceId,
    urls: &PublicUrls,
) -> Vec<u8> {
    let mut body = Vec::with_capacity(
        256 + messages.iter().map(|m| m.content.len() * 2).sum::<usize>().min(MAX_RECEIVE_BYTES),
    );
    body.push(b'[');
    let mut content_bytes = 0;
    for (index, message) in messages.iter().enumerate() {
        content_bytes += message.content.len();
        if index > 0 {
            if content_bytes > MAX_RECEIVE_BYTES {
                break;
            }
            body.push(b',');
        }
        write_message(&mut body, message, recipient, urls);
        if let Some(cursor) = &mut cursor {
            cursor.advance(message.priority, message.seq, message.accepted_ms);
            // Remove the closing brace to append the cursor field.
            body.pop();
            body.extend(format!(",\"mailbox_cursor\":\"{}\"}}", cursor.encode()).bytes());
        }
    }
    body.push(b']');
    body
}

/// Parses the `limit`, `wait` and `after` query parameters, and ignores all others.
fn parse_receive_query(query: &str) -> Result<(FetchOptions, Option<Cursor>), Problem> {
    let mut cursor = None;
    let mut options =
        FetchOptions { limit: DEFAULT_RECEIVE_LIMIT, wait: Duration::ZERO, after: None };
    let mut errors = FieldErrors::default();
    for (name, value) in form_urlencoded::parse(query.as_bytes()) {
        match name.as_ref() {
            "limit" => {
                let limit = parse_in_range("limit", &value, 1, MAX_RECEIVE_LIMIT as u64);
                options.limit = errors.check(limit).map_or(options.limit, |limit| limit as usize);
            }
            "wait" => {
                let wait = parse_in_range("wait", &value, 0, MAX_RECEIVE_WAIT.as_secs());
                let wait = errors.check(wait).map_or(options.wait, Duration::from_secs);
                options.wait = wait.min(LONG_POLL_TIMEOUT);
            }
            "after" => {
                cursor = Cursor::parse(&value);
                options.after =
                    if cursor.is_some() { None } else { errors.check(parse_after(&value)) };
            }
            _ => {}
        }
    }
    errors.finish()?;
    Ok((options, cursor))
}

fn parse_in_range(name: &'static str, text: &str, min: u64, max: u64) -> Result<u64, FieldError> {
    match text.parse() {
        Ok(number) if (min..=max).contains(&number) => Ok(number),
        _ => Err(field_error(
            name,
            "out_of_range",
            format!("must be a whole number between {min} and {max}"),
        )),
    }
}

fn parse_after(text: &str) -> Result<(Priority, u64), FieldError> {
    let parse = || {
        let (priority, seq) = text.split_once(':')?;
        Some((parse_priority(priority)?, seq.parse().ok()?))
    };
    let detail = "must be a cursor (start with 0.0.0.0.0) or priority:seq, such as normal:42";
    parse().ok_or_else(|| field_error("after", "invalid", detail))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn receive_query_applies_defaults_and_limits() {
        let options = parse_receive_query("").unwrap().0;
        assert_eq!((options.limit, options.wait, options.after), (100, Duration::ZERO, None));
        let options = parse_receive_query("limit=5&wait=60&after=urgent%3A9&other=1").unwrap().0;
        assert_eq!(options.limit, 5);
        assert_eq!(
            options.wait,
            Duration::from_secs(55),
            "the wait should be capped below common proxy timeouts"
        );
        assert_eq!(options.after, Some((Priority::Urgent, 9)));
        assert_eq!(parse_receive_query("after=2:7").unwrap().0.after, Some((Priority::High, 7)));
    }

    #[test]
    fn each_invalid_query_parameter_is_reported() {
        let problem = parse_receive_query("limit=0&wait=61&after=x").unwrap_err();
        let names: Vec<_> = problem.errors().iter().map(|error| error.field).collect();
        assert_eq!(names, ["limit", "wait", "after"]);
        for invalid in ["limit=1001", "limit=x", "limit=", "wait=-1", "wait=1.5", "after=normal:"] {
            assert!(parse_receive_query(invalid).is_err(), "{invalid}");
        }
    }
}
