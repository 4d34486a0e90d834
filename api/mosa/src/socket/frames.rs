//! The JSON frames a gateway sends.

use heliograph_cluster_api::{
    ResumeHint,
    model::{DeviceId, Priority},
};
use heliograph_server::Problem;
use serde::Serialize;
use serde_json::{Value, json};

use crate::wire::{fields::JsonObject, message::write_json_string};

/// What the device showed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AuthMethod {
    /// Its API key, which was checked.
    ApiKey,
    /// A ticket: its key is yet to be confirmed, and until then nothing is done in its name.
    Ticket,
}

/// `{"type":"auth_success",…}`.
pub(super) fn auth_success(
    device: &DeviceId,
    ack: &str,
    server_time: u64,
    auth_method: AuthMethod,
) -> Vec<u8> {
    let mut frame = json!({
        "type": "auth_success",
        "device_id": device.as_str(),
        "ack": ack,
        "server_time": server_time,
    });
    if auth_method == AuthMethod::Ticket {
        frame["resumed"] = Value::Bool(true);
    }
    encode(&frame)
}

/// `{"type":"resume",…}`: the node goes away; where to go on, and what to show there.
pub(super) fn resume(hint: &ResumeHint) -> Vec<u8> {
    encode(&json!({
        "type": "resume",
        "url": hint.url,
        "ticket": hint.ticket.expose(),
        "expires_in": hint.expires_in.as_secs(),
    }))
}

/// `{"type":"auth_error",…}`.
pub(super) fn auth_error(problem: &Problem) -> Vec<u8> {
    encode(&problem_frame("auth_error", problem))
}

/// What an answer is about: fields of the frame that it answers.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ErrorContext<'a> {
    /// The message.
    pub(super) message_id: Option<&'a str>,
    /// Which attached device the frame came from, or names.
    pub(super) device: Option<&'a str>,
}

/// `{"type":"error",…}`.
pub(super) fn error(problem: &Problem, context: ErrorContext<'_>) -> Vec<u8> {
    let mut frame = problem_frame("error", problem);
    for (name, value) in [("message_id", context.message_id), ("device_id", context.device)] {
        if let Some(value) = value {
            frame[name] = Value::from(value);
        }
    }
    encode(&frame)
}

/// `{"type":"attached",…}`: what comes for the device comes over this connection from now on.
pub(super) fn attached(device: &DeviceId) -> Vec<u8> {
    encode(&json!({ "type": "attached", "device_id": device.as_str() }))
}

/// `{"type":"detached",…}`, with the reason where the client did not ask for it.
pub(super) fn detached(device: &str, problem: Option<&Problem>) -> Vec<u8> {
    let mut frame =
        problem.map_or(json!({ "type": "detached" }), |problem| problem_frame("detached", problem));
    frame["device_id"] = Value::from(device);
    encode(&frame)
}

/// `{"type":"accepted",…}`: the message is on disk on a majority. `device` is the attached device that sent it.
pub(super) fn accepted(
    message_id: &str,
    accepted_ms: u64,
    duplicate: bool,
    device: Option<&DeviceId>,
) -> Vec<u8> {
    // One for each message: not by way of a map.
    #[derive(Serialize)]
    #[serde(tag = "type", rename = "accepted")]
    struct Accepted<'a> {
        message_id: &'a str,
        timestamp: u64,
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        duplicate: bool,
        #[serde(skip_serializing_if = "Option::is_none")]
        device_id: Option<&'a DeviceId>,
    }
    encode(&Accepted { message_id, timestamp: accepted_ms / 1000, duplicate, device_id: device })
}

/// `{"type":"unavailable",…}`: nobody listens to live frames. `device` is the attached device that sent them.
pub(super) fn unavailable(recipient: &DeviceId, device: Option<&DeviceId>) -> Vec<u8> {
    let mut frame = json!({ "type": "unavailable", "recipient_id": recipient.as_str() });
    if let Some(device) = device {
        frame["device_id"] = Value::from(device.as_str());
    }
    encode(&frame)
}

/// `{"type":"skipped",…}`: these numbers never come. `recipient` is the attached device that they are of.
pub(super) fn skipped(
    priority: Priority,
    from: u64,
    to: u64,
    reason: &str,
    recipient: Option<&DeviceId>,
) -> Vec<u8> {
    let mut frame = json!({
        "type": "skipped",
        "priority": priority.name(),
        "from": from,
        "to": to,
        "reason": reason,
    });
    if let Some(recipient) = recipient {
        frame["recipient_id"] = Value::from(recipient.as_str());
    }
    encode(&frame)
}

/// A live frame as it is forwarded: all that the client sent, with the sender we know.
pub(super) fn ephemeral(object: &JsonObject<'_>, sender: &DeviceId) -> Vec<u8> {
    let mut out = Vec::with_capacity(256);
    out.extend_from_slice(b"{\"sender_id\":");
    write_json_string(&mut out, sender.as_str());
    for (index, (name, value)) in object.fields().enumerate() {
        // Of several the last counts: to the recipient as to us.
        let is_repeated = || object.fields().skip(index + 1).any(|(other, _)| other == name);
        if name == "sender_id" || is_repeated() {
            continue;
        }
        out.push(b',');
        write_json_string(&mut out, name);
        out.push(b':');
        out.extend_from_slice(value.get().as_bytes());
    }
    out.push(b'}');
    out
}

fn problem_frame(kind: &str, problem: &Problem) -> Value {
    let mut frame = json!({
        "type": kind,
        "code": problem.code().as_str(),
        "detail": problem.detail_text(),
    });
    if !problem.errors().is_empty() {
        frame["errors"] = json!(problem.errors());
    }
    if let Some(seconds) = problem.retry_after_seconds() {
        frame["retry_after"] = Value::from(seconds);
    }
    frame
}

fn encode(frame: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(frame).expect("frames are plain JSON")
}
