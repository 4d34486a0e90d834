//! `/api/v1/messages/…`: send, receive, acknowledge.

use std::time::Duration;

use heliograph_contracts::{
    Fate, Fetch, MessageRef, RelayError,
    model::{DeviceId, Message, Priority},
};
use heliograph_server::{Answer, Call, FieldError, Limit, Problem, answer_as, answer_json};
use http::{HeaderValue, StatusCode, header};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::{
    address::Address,
    codes,
    cursor::Cursor,
    fields::{self, Gather, Object, field, missing, parse_priority},
    gateway::Gateway,
    wire::{MessageRequest, parse_acknowledgement, write_message},
};

/// Messages that one receive answers at most, and by default.
pub(crate) const RECEIVE_LIMIT_MAX: usize = 1_000;
const RECEIVE_LIMIT_DEFAULT: usize = 100;
/// The longest long poll that may be asked for …
pub(crate) const RECEIVE_WAIT_MAX: Duration = Duration::from_secs(60);
/// … and when it is answered at the latest: proxies commonly cut a silent response after 60 s.
const RECEIVE_WAITED_MAX: Duration = Duration::from_secs(55);
/// Content that one receive answers at most; the rest comes with the next one.
const RECEIVE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// How often a long poll looks for what is more urgent than messages that the device has and did not acknowledge: the
/// cluster waits behind one place alone.
const LOOK_AHEAD_EVERY: Duration = Duration::from_secs(1);

impl Gateway {
    pub(crate) async fn send(&self, call: &mut Call) -> Result<Answer, Problem> {
        let (sender, body) = self.authorize_body(call).await?;
        let object = Object::parse(&body)?;
        let request = MessageRequest::parse(&object, &self.relay.terms())?;
        let Some(message_id) = request.message_id.clone() else {
            return Err(vec![missing("message_id")].into());
        };
        let outgoing = self.outgoing(&sender, message_id.clone(), request);
        let sent = self.relay.send(outgoing, self.deadline()).await;
        let accepted = sent.map_err(|error| self.refused(error))?;
        let mut body = json!({
            "success": true,
            "message_id": message_id.as_str(),
            "status": "queued",
            "timestamp": accepted.accepted_ms / 1000,
        });
        if accepted.duplicate {
            body["duplicate"] = Value::Bool(true);
        }
        Ok(answer_json(StatusCode::ACCEPTED, &body))
    }

    /// Names the limit that a message met.
    fn refused(&self, error: RelayError) -> Problem {
        let terms = self.relay.terms();
        let (name, most) = match error {
            RelayError::MailboxFull => ("mailbox", terms.mailbox_messages_max),
            RelayError::SenderFull => ("sender", terms.sender_messages_max),
            _ => return error.into(),
        };
        Problem::from(error).over(Limit { name, most, seconds: None })
    }

    pub(crate) async fn receive(&self, call: &mut Call) -> Result<Answer, Problem> {
        let principal = self.authorize(call).await?;
        let device = principal.device.clone();
        let Some(user) = call.parameter("user") else {
            return Err(vec![field("userId", "invalid", "must be percent-encoded UTF-8")].into());
        };
        let user = fields::device("userId", user).map_err(|error| vec![error])?;
        if user != device {
            return Err(codes::FORBIDDEN.into());
        }
        let (mut fetch, cursor) = parse_fetch(call.parts.uri.query().unwrap_or(""))?;
        let poll = self.departures.long_poll(fetch.wait);
        fetch.wait = poll.wait;
        let has_waited = !fetch.wait.is_zero();
        let deadline = Instant::now() + fetch.wait + self.config.request_timeout;
        let messages = tokio::select! {
            // What has come goes out.
            biased;
            messages = self.fetch_new(&device, fetch, cursor, deadline) => messages?,
            () = poll.ended(), if has_waited => Vec::new(),
            () = call.place_is_wanted(), if has_waited => {
                call.answer.insert(header::CONNECTION, HeaderValue::from_static("close"));
                Vec::new()
            }
        };
        if has_waited && !messages.is_empty() {
            // Its key may have ended since it began to wait.
            self.relay.confirm(&principal, self.deadline()).await?;
        }
        let body = write_messages(&messages, cursor, &device, &self.address(&call.origin()));
        Ok(answer_as(StatusCode::OK, "application/json", body))
    }

    /// What waits and is new to who has this cursor.
    async fn fetch_new(
        &self,
        device: &DeviceId,
        mut fetch: Fetch,
        cursor: Option<Cursor>,
        deadline: Instant,
    ) -> Result<Vec<Message>, RelayError> {
        let Some(mut cursor) = cursor else {
            return self.relay.receive(device, fetch, deadline).await;
        };
        let until = Instant::now() + fetch.wait;
        loop {
            let left = until.saturating_duration_since(Instant::now());
            fetch.wait = if fetch.after.is_some() { left.min(LOOK_AHEAD_EVERY) } else { left };
            let mut messages = self.relay.receive(device, fetch, deadline).await?;
            fetch.after = messages.last().map(|last| cursor.place(last.priority));
            messages.retain(|one| cursor.take(one.priority, one.seq, one.accepted_ms));
            if !messages.is_empty() || fetch.after.is_none() && fetch.wait == left {
                return Ok(messages);
            }
            if fetch.after.is_none() {
                // From the start again, where one message tells as much as a page.
                fetch.limit = 1;
            }
        }
    }

    pub(crate) async fn acknowledge(&self, call: &mut Call) -> Result<Answer, Problem> {
        let (principal, body) = self.authorize_body(call).await?;
        let device = principal.device;
        let items = parse_acknowledgement(&Object::parse(&body)?)?;
        let acknowledged = if items.is_empty() {
            0
        } else {
            self.relay.acknowledge(&device, items, self.deadline()).await?
        };
        let body = json!({ "success": true, "acknowledged": acknowledged });
        Ok(answer_json(StatusCode::OK, &body))
    }

    /// What became of a message that the device sent.
    pub(crate) async fn fate(&self, call: &mut Call) -> Result<Answer, Problem> {
        let message = self.sent(call).await?;
        let fate = match self.relay.fate(message.clone(), self.deadline()).await? {
            None => self.file_fate(&message).await?,
            fate => fate,
        };
        answer_fate(call, fate)
    }

    /// Takes a message back, and a file under the same id, if its recipient has not got it.
    pub(crate) async fn cancel(&self, call: &mut Call) -> Result<Answer, Problem> {
        let message = self.sent(call).await?;
        let fate = self.relay.cancel(message.clone(), self.deadline()).await?;
        let of_file = self.take_file_back(&message).await?;
        answer_fate(call, fate.or(of_file))
    }

    /// The message that a call names.
    async fn sent(&self, call: &mut Call) -> Result<MessageRef, Problem> {
        let sender = self.authorize(call).await?.device;
        let mut errors = Gather::default();
        let message_id = call.parameter("message").unwrap_or_default();
        let message_id = errors.take(fields::message_id("message_id", message_id));
        let query = call.parts.uri.query().unwrap_or("");
        let mut query = form_urlencoded::parse(query.as_bytes());
        let recipient = query.find(|(name, _)| name == "recipient_id");
        let recipient = recipient.ok_or_else(|| missing("recipient_id"));
        let recipient = recipient.and_then(|(_, id)| fields::device("recipient_id", &id));
        let recipient = errors.take(recipient);
        errors.finish()?;
        let (Some(message_id), Some(recipient)) = (message_id, recipient) else {
            unreachable!("a missing value has noted an error")
        };
        Ok(MessageRef { sender, recipient, message_id })
    }
}

fn answer_fate(call: &Call, fate: Option<Fate>) -> Result<Answer, Problem> {
    let status = fate.ok_or(codes::MESSAGE_UNKNOWN)?;
    let body = json!({ "message_id": call.parameter("message"), "status": status });
    Ok(answer_json(StatusCode::OK, &body))
}

fn write_messages(
    messages: &[Message],
    mut cursor: Option<Cursor>,
    recipient: &DeviceId,
    address: &Address,
) -> Vec<u8> {
    let mut body = Vec::with_capacity(
        256 + messages.iter().map(|m| m.content.len() * 2).sum::<usize>().min(RECEIVE_BYTES_MAX),
    );
    body.push(b'[');
    let mut content_bytes = 0;
    for (index, message) in messages.iter().enumerate() {
        content_bytes += message.content.len();
        if index > 0 {
            if content_bytes > RECEIVE_BYTES_MAX {
                break;
            }
            body.push(b',');
        }
        write_message(&mut body, message, recipient, address);
        if let Some(cursor) = &mut cursor {
            cursor.take(message.priority, message.seq, message.accepted_ms);
            // In place of the closing brace.
            body.pop();
            body.extend(format!(",\"mailbox_cursor\":\"{}\"}}", cursor.text()).bytes());
        }
    }
    body.push(b']');
    body
}

/// Reads `limit`, `wait` and `after`; other parameters are somebody else's.
fn parse_fetch(query: &str) -> Result<(Fetch, Option<Cursor>), Problem> {
    let mut cursor = None;
    let mut fetch = Fetch { limit: RECEIVE_LIMIT_DEFAULT, wait: Duration::ZERO, after: None };
    let mut errors = Gather::default();
    for (name, value) in form_urlencoded::parse(query.as_bytes()) {
        match name.as_ref() {
            "limit" => {
                let limit = in_range("limit", &value, 1, RECEIVE_LIMIT_MAX as u64);
                fetch.limit = errors.take(limit).map_or(fetch.limit, |limit| limit as usize);
            }
            "wait" => {
                let wait = in_range("wait", &value, 0, RECEIVE_WAIT_MAX.as_secs());
                let wait = errors.take(wait).map_or(fetch.wait, Duration::from_secs);
                fetch.wait = wait.min(RECEIVE_WAITED_MAX);
            }
            "after" => {
                cursor = Cursor::parse(&value);
                fetch.after =
                    if cursor.is_some() { None } else { errors.take(parse_after(&value)) };
            }
            _ => {}
        }
    }
    errors.finish()?;
    Ok((fetch, cursor))
}

fn in_range(name: &'static str, text: &str, min: u64, max: u64) -> Result<u64, FieldError> {
    match text.parse() {
        Ok(number) if (min..=max).contains(&number) => Ok(number),
        _ => Err(field(name, "out_of_range", format!("must be a whole number, {min} to {max}"))),
    }
}

fn parse_after(text: &str) -> Result<(Priority, u64), FieldError> {
    let parse = || {
        let (priority, seq) = text.split_once(':')?;
        Some((parse_priority(priority)?, seq.parse().ok()?))
    };
    let detail = "must be a cursor, at first 0.0.0.0.0, or priority:seq, such as normal:42";
    parse().ok_or_else(|| field("after", "invalid", detail))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_has_defaults_and_limits() {
        let fetch = parse_fetch("").unwrap().0;
        assert_eq!((fetch.limit, fetch.wait, fetch.after), (100, Duration::ZERO, None));
        let fetch = parse_fetch("limit=5&wait=60&after=urgent%3A9&other=1").unwrap().0;
        assert_eq!(fetch.limit, 5);
        assert_eq!(fetch.wait, Duration::from_secs(55), "before proxies give up");
        assert_eq!(fetch.after, Some((Priority::Urgent, 9)));
        assert_eq!(parse_fetch("after=2:7").unwrap().0.after, Some((Priority::High, 7)));
    }

    #[test]
    fn each_wrong_parameter_is_named() {
        let problem = parse_fetch("limit=0&wait=61&after=x").unwrap_err();
        let names: Vec<_> = problem.errors().iter().map(|error| error.field).collect();
        assert_eq!(names, ["limit", "wait", "after"]);
        for bad in ["limit=1001", "limit=x", "limit=", "wait=-1", "wait=1.5", "after=normal:"] {
            assert!(parse_fetch(bad).is_err(), "{bad}");
        }
    }
}
