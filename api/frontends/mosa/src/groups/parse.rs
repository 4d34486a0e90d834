//! Validation of the requests to a group, which are the same for REST and WebSocket.

use std::collections::BTreeSet;

use bytes::Bytes;
use heliograph_cluster_api::{entities::EntityId, model::DeviceId};
use heliograph_mosa_wire::groups::{
    GroupCommit, GroupMessage, GroupSend, MAX_MEMBERS, MAX_MESSAGE_BYTES, MAX_OBJECT_BYTES,
    MAX_SEND_BYTES, MAX_SEND_MESSAGES,
};
use heliograph_server::{FieldError, Problem};
use serde_json::value::RawValue;

use super::rows;
use crate::{
    codes,
    wire::{
        fields::{FieldErrors, JsonObject, field_error, missing_field, parse_device_id, validated},
        loose::whole_number,
    },
};

/// The parameters of a read of the log.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReadLog {
    pub(super) after: u64,
    pub(super) members: bool,
}

/// The request in a WebSocket frame.
#[derive(Debug)]
pub(crate) enum GroupRequest {
    Send(GroupSend),
    Commit(GroupCommit),
    Read(ReadLog),
}

/// Parses a frame of the type `group_send`, `group_commit` or `group_read` that `sender` sent.
pub(crate) fn parse_frame(
    object: &JsonObject<'_>,
    sender: &DeviceId,
) -> Result<(EntityId, GroupRequest), Problem> {
    let group = parse_group_id(object.string("group_id").ok().flatten().as_deref())?;
    let request = match object.string("type").ok().flatten().as_deref() {
        Some("group_send") => GroupRequest::Send(parse_send(object)?),
        Some("group_commit") => GroupRequest::Commit(parse_commit(object, sender)?),
        _ => GroupRequest::Read(validated!(ReadLog {
            after: object.integer("after", "must be a whole number").map(Option::unwrap_or_default),
            members: object.flag("members"),
        })?),
    };
    Ok((group, request))
}

pub(crate) fn parse_group_id(id: Option<&str>) -> Result<EntityId, Problem> {
    let detail = "must be 16 to 64 letters, digits, underscores and hyphens";
    let invalid = || Problem::from(vec![field_error("group_id", "invalid", detail)]);
    id.and_then(rows::group_entity).ok_or_else(invalid)
}

/// Parses the `after` and `members` query parameters, and ignores all others.
pub(super) fn parse_read_query(query: &str) -> Result<ReadLog, Problem> {
    let (mut read, mut errors) = (ReadLog::default(), FieldErrors::default());
    for (name, value) in form_urlencoded::parse(query.as_bytes()) {
        match (name.as_ref(), value.as_ref()) {
            // The OpenAPI document declares a signed 64-bit integer.
            ("after", text) => match whole_number(text).filter(|after| *after <= i64::MAX as u64) {
                Some(after) => read.after = after,
                None => errors.push(field_error("after", "invalid", "must be a whole number")),
            },
            ("members", "true" | "false") => read.members = value == "true",
            ("members", _) => {
                errors.push(field_error("members", "invalid", "must be true or false"))
            }
            _ => {}
        }
    }
    errors.finish().map(|()| read)
}

pub(super) fn parse_commit(
    object: &JsonObject<'_>,
    sender: &DeviceId,
) -> Result<GroupCommit, Problem> {
    let optional = |name| object.has(name).then(|| parse_bytes(object, name)).transpose();
    let request = validated!(GroupCommit {
        id: object.message_id("id"),
        epoch: parse_epoch(object),
        commit: parse_bytes(object, "commit"),
        add: parse_devices(object, "add"),
        remove: parse_devices(object, "remove"),
        revoke: object.flag("revoke"),
        welcome: optional("welcome"),
        group_info: optional("group_info"),
    })?;
    let objects = [Some(&request.commit), request.welcome.as_ref(), request.group_info.as_ref()];
    if objects.into_iter().flatten().any(|bytes| bytes.len() > MAX_OBJECT_BYTES) {
        let detail = "A commit, a Welcome and a GroupInfo may each have at most 320 KiB.";
        return Err(Problem::from(codes::CONTENT_TOO_LARGE).detail(detail));
    }
    if request.remove.iter().any(|device| device == sender || request.add.contains(device)) {
        let detail = "must not contain the sender or a device that is in `add`";
        return Err(vec![field_error("remove", "invalid", detail)].into());
    }
    Ok(request)
}

pub(super) fn parse_send(object: &JsonObject<'_>) -> Result<GroupSend, Problem> {
    let request =
        validated!(GroupSend { epoch: parse_epoch(object), messages: parse_messages(object) })?;
    let sizes = || request.messages.iter().map(|message| message.content.len());
    if sizes().any(|bytes| bytes > MAX_MESSAGE_BYTES) || sizes().sum::<usize>() > MAX_SEND_BYTES {
        let detail = "A group message may have at most 48 KiB, and the messages of one request \
                      256 KiB. Send larger content as a file.";
        return Err(Problem::from(codes::CONTENT_TOO_LARGE).detail(detail));
    }
    Ok(request)
}

fn parse_messages(object: &JsonObject<'_>) -> Result<Vec<GroupMessage>, FieldErrors> {
    let (name, expected) = ("messages", "must be an array of {id, content}");
    let items = object.optional::<Vec<&RawValue>>(name, expected)?.unwrap_or_default();
    if items.is_empty() {
        return Err(missing_field(name).into());
    }
    if items.len() > MAX_SEND_MESSAGES {
        return Err(field_error(name, "too_many", "must contain at most 64 messages").into());
    }
    let (mut messages, mut ids) = (Vec::new(), BTreeSet::new());
    for item in items {
        let item: JsonObject<'_> = serde_json::from_str(item.get())
            .map_err(|_| field_error(name, "wrong_type", expected))?;
        let message = validated!(GroupMessage {
            id: item.message_id("id"),
            content: parse_bytes(&item, "content"),
        })?;
        if !ids.insert(message.id.clone()) {
            return Err(field_error(name, "invalid", "must not contain an id twice").into());
        }
        messages.push(message);
    }
    Ok(messages)
}

fn parse_epoch(object: &JsonObject<'_>) -> Result<u64, FieldError> {
    object.integer("epoch", "must be a whole number")?.ok_or_else(|| missing_field("epoch"))
}

fn parse_bytes(object: &JsonObject<'_>, name: &'static str) -> Result<Bytes, FieldError> {
    match object.base64(name)? {
        bytes if bytes.is_empty() => Err(field_error(name, "invalid", "must not be empty")),
        bytes => Ok(bytes.into()),
    }
}

fn parse_devices(object: &JsonObject<'_>, name: &'static str) -> Result<Vec<DeviceId>, FieldError> {
    let ids = object.strings(name, "must be an array of device ids")?;
    if ids.len() > MAX_MEMBERS {
        return Err(field_error(name, "too_many", "must contain at most 256 devices"));
    }
    ids.iter().map(|id| parse_device_id(name, id)).collect()
}
