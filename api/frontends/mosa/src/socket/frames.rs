//! Builders for the JSON frames that the gateway sends to clients.

use heliograph_cluster_api::model::{DeviceId, Priority};
use heliograph_mosa_wire::frames::ControlFrame;
use heliograph_server::{FieldError, Problem};
use serde::Serialize;

use crate::wire::{
    fields::JsonObject,
    message::{check_interoperable, write_json_field, write_json_string},
};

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

/// Fields that identify the client frame that caused an error.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct ErrorContext<'a> {
    /// Id of the message that caused the error.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) message_id: Option<&'a str>,
    /// Id of the request to a group that caused the error.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) request_id: Option<&'a str>,
    /// Id of the attached device that sent the frame, or that the frame refers to.
    #[serde(rename = "device_id", skip_serializing_if = "Option::is_none")]
    pub(super) device: Option<&'a str>,
}

/// A frame that can report a problem.
#[derive(Serialize)]
struct ProblemFrame<'a> {
    r#type: &'static str,
    #[serde(flatten)]
    problem: Option<ProblemFields<'a>>,
    #[serde(flatten)]
    context: ErrorContext<'a>,
}

#[derive(Serialize)]
struct ProblemFields<'a> {
    code: &'a str,
    detail: &'a str,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    errors: &'a [FieldError],
    #[serde(skip_serializing_if = "Option::is_none")]
    retry_after: Option<u32>,
}

/// Builds the `group_result` frame, or the `error` frame if the request to the group has failed.
pub(super) fn group_reply(request_id: &str, result: Result<impl Serialize, Problem>) -> Vec<u8> {
    #[derive(Serialize)]
    struct Frame<'a, T> {
        r#type: &'static str,
        request_id: &'a str,
        #[serde(flatten)]
        response: T,
    }
    match result {
        Ok(response) => serde_json::to_vec(&Frame { r#type: "group_result", request_id, response })
            .expect("frames always serialize to JSON"),
        Err(problem) => {
            error(&problem, ErrorContext { request_id: Some(request_id), ..Default::default() })
        }
    }
}

/// Builds the `auth_error` frame, which reports failed authentication.
pub(super) fn auth_error(problem: &Problem) -> Vec<u8> {
    problem_frame("auth_error", Some(problem), ErrorContext::default())
}

/// Builds the `error` frame, which reports that a client frame was rejected.
pub(super) fn error(problem: &Problem, context: ErrorContext<'_>) -> Vec<u8> {
    problem_frame("error", Some(problem), context)
}

/// Builds the `detached` frame. `problem` is the reason if the client did not request the detach.
pub(super) fn detached(device: &str, problem: Option<&Problem>) -> Vec<u8> {
    problem_frame("detached", problem, ErrorContext { device: Some(device), ..Default::default() })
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
    let (reason, recipient_id) = (reason.to_owned(), recipient.cloned());
    ControlFrame::Skipped { priority, from, to, reason, recipient_id }.to_json()
}

/// Builds an ephemeral frame for forwarding: the client's fields, with `sender_id` set to the
/// authenticated sender. Omits the client's `offer_expires_ms`, which only the gateway may set.
pub(super) fn ephemeral(object: &JsonObject<'_>, sender: &DeviceId) -> Result<Vec<u8>, Problem> {
    let mut out = Vec::with_capacity(256);
    out.extend_from_slice(b"{\"sender_id\":");
    write_json_string(&mut out, sender.as_str());
    for (name, value) in object.without(&["sender_id", "offer_expires_ms"]) {
        check_interoperable(value)?;
        write_json_field(&mut out, name, value);
    }
    out.push(b'}');
    Ok(out)
}

fn problem_frame(
    r#type: &'static str,
    problem: Option<&Problem>,
    context: ErrorContext<'_>,
) -> Vec<u8> {
    let problem = problem.map(|problem| ProblemFields {
        code: problem.code().as_str(),
        detail: problem.detail_text(),
        errors: problem.errors(),
        retry_after: problem.retry_after_seconds(),
    });
    let frame = ProblemFrame { r#type, problem, context };
    serde_json::to_vec(&frame).expect("frames always serialize to JSON")
}
