//! Builders for the JSON frames that the gateway sends to clients.

use heliograph_cluster_api::{
    ResumeHint,
    model::{DeviceId, Priority},
};
use heliograph_server::Problem;
use serde::Serialize;
use serde_json::{Value, json};

use crate::wire::{fields::JsonObject, message::write_json_string};

/// Credential with which a device authenticated its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AuthMethod {
    /// An API key that the cluster has verified.
    ApiKey,
    /// A resume ticket: a short-lived token for reconnecting, which a node gives to its clients
    /// when it drains. Each ticket is issued for an API key. The client's frames are not processed
    /// until the cluster has verified that API key.
    Ticket,
}

/// Builds the `auth_success` frame, which confirms authentication.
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

/// Builds the `resume` frame, which is sent when this node drains. It gives the client a URL to
/// reconnect to, and a short-lived token (ticket) to authenticate with.
pub(super) fn resume(hint: &ResumeHint) -> Vec<u8> {
    encode(&json!({
        "type": "resume",
        "url": hint.url,
        "ticket": hint.ticket.expose(),
        "expires_in": hint.expires_in.as_secs(),
    }))
}

/// Builds the `auth_error` frame, which reports failed authentication.
pub(super) fn auth_error(problem: &Problem) -> Vec<u8> {
    encode(&problem_frame("auth_error", problem))
}

/// Fields that identify the client frame that caused an error.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ErrorContext<'a> {
    /// Id of the message that caused the error.
    pub(super) message_id: Option<&'a str>,
    /// Id of the attached device that sent the frame, or that the frame refers to.
    pub(super) device: Option<&'a str>,
}

/// Builds the `error` frame, which reports that a client frame was rejected.
pub(super) fn error(problem: &Problem, context: ErrorContext<'_>) -> Vec<u8> {
    let mut frame = problem_frame("error", problem);
    for (name, value) in [("message_id", context.message_id), ("device_id", context.device)] {
        if let Some(value) = value {
            frame[name] = Value::from(value);
        }
    }
    encode(&frame)
}

/// Builds the `attached` frame, which confirms that the device's messages now arrive on this
/// connection.
pub(super) fn attached(device: &DeviceId) -> Vec<u8> {
    encode(&json!({ "type": "attached", "device_id": device.as_str() }))
}

/// Builds the `detached` frame. `problem` is the reason if the client did not request the detach.
pub(super) fn detached(device: &str, problem: Option<&Problem>) -> Vec<u8> {
    let mut frame =
        problem.map_or(json!({ "type": "detached" }), |problem| problem_frame("detached", problem));
    frame["device_id"] = Value::from(device);
    encode(&frame)
}

/// Builds the `accepted` frame, which confirms that a message is on disk on a majority of replicas.
/// `device` is the sender if it is an attached device.
pub(super) fn accepted(
    message_id: &str,
    accepted_ms: u64,
    duplicate: bool,
    device: Option<&DeviceId>,
) -> Vec<u8> {
    // An `accepted` frame is built for every message. Serialize it from a struct, which avoids the
    // allocations of a `json!` map.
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

/// Builds the `unavailable` frame, which reports that the recipient of an ephemeral frame is
/// unreachable. `device` is the sender if it is an attached device.
pub(super) fn unavailable(recipient: &DeviceId, device: Option<&DeviceId>) -> Vec<u8> {
    let mut frame = json!({ "type": "unavailable", "recipient_id": recipient.as_str() });
    if let Some(device) = device {
        frame["device_id"] = Value::from(device.as_str());
    }
    encode(&frame)
}

/// Builds the `skipped` frame, which lists sequence numbers that will never be delivered.
/// `recipient` is set if they belong to an attached device.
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

/// Builds an ephemeral frame for forwarding: the client's fields, with `sender_id` set to the
/// authenticated sender.
pub(super) fn ephemeral(object: &JsonObject<'_>, sender: &DeviceId) -> Vec<u8> {
    let mut out = Vec::with_capacity(256);
    out.extend_from_slice(b"{\"sender_id\":");
    write_json_string(&mut out, sender.as_str());
    for (index, (name, value)) in object.fields().enumerate() {
        // Forward only the last of any duplicate fields, so that the recipient sees the same value
        // as the gateway.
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
    serde_json::to_vec(frame).expect("frames always serialize to JSON")
}
