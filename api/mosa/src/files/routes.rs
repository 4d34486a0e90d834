//! `POST /api/v1/files/…`: a file at once, or in chunks, which may come out of order, twice, at once and through
//! different nodes.

use heliograph_contracts::{
    Terms,
    entities::{Entities, EntityId, Rows},
    model::{DeviceId, MessageId},
};
use heliograph_server::{Answer, Call, FieldError, Problem, answer_json};
use http::StatusCode;
use serde_json::{Value, json};

use super::{
    claims::{Id, chunked},
    rows,
    rules::{About, Arrival, Progress, Refusal, missing},
};
use crate::{
    base64, codes,
    fields::{Gather, Object, field, missing as is_missing},
    gateway::Gateway,
    wire::ttl,
};

/// The largest file that comes at once, and the largest chunk, after Base64 is decoded.
pub(crate) const UPLOAD_BYTES_MAX: usize = 5 * 1024 * 1024;
/// Its body: Base64 in lines, and what stands around it.
const BODY_BYTES_MAX: usize = UPLOAD_BYTES_MAX / 10 * 14;
/// The most chunks: the largest file in chunks of 64 KiB.
pub(crate) const CHUNKS_MAX: u32 = 32 * 1024;
/// The longest name and media type, in bytes.
const TEXT_BYTES_MAX: usize = 1024;

impl Gateway {
    /// A file that comes at once.
    pub(crate) async fn send_file(&self, call: &mut Call) -> Result<Answer, Problem> {
        let (principal, body) = self.authorize_upload(call, BODY_BYTES_MAX).await?;
        let object = Object::parse(&body)?;
        let mut errors = Gather::default();
        let recipient = errors.take(object.device("recipient_id"));
        let request = parse(&object, "file_data", &self.relay.terms(), errors)?;
        let recipient = recipient.expect("without one there was an error");
        self.note_recipient(&principal, Some(&recipient)).await?;
        let is_newcomer = principal.is_newcomer(self.now_ms());
        let sender = principal.device;
        let message_id = request.message_id;
        let id = at_once(&self.entities, &sender, &recipient, &message_id);
        let id = hex::encode(id.ok_or(codes::UNAVAILABLE)?);
        let arrival = Arrival {
            sender,
            is_newcomer,
            message_id: MessageId::new(&id).expect("digits are an id"),
            upload_id: message_id.as_str().to_owned(),
            total: 1,
            index: 0,
            bytes: request.data.len() as u64,
            hash: hash(&request.data),
            about: About { recipient: Some(recipient), ..request.about },
        };
        drop(body);
        let progress = self.take_in(call, &id, arrival, request.data).await?;
        let mut body = json!({
            "success": true,
            "message_id": message_id.as_str(),
            "status": "queued",
            "timestamp": self.now_ms() / 1000,
            "file_id": id,
        });
        if progress.is_known {
            body["duplicate"] = Value::Bool(true);
        }
        Ok(answer_json(StatusCode::ACCEPTED, &body))
    }

    /// A chunk of a file.
    pub(crate) async fn send_chunk(&self, call: &mut Call) -> Result<Answer, Problem> {
        let (principal, body) = self.authorize_upload(call, BODY_BYTES_MAX).await?;
        let object = Object::parse(&body)?;
        let mut errors = Gather::default();
        let total = errors.take(number(&object, "total_chunks", 1, CHUNKS_MAX));
        let index = errors.take(number(&object, "chunk_index", 0, total.unwrap_or(CHUNKS_MAX)));
        let recipient = errors.take(match object.has("recipient_id") {
            true => object.device("recipient_id").map(Some),
            false => Ok(None),
        });
        let is_last = errors.take(object.optional::<bool>("is_last", "must be true or false"));
        let request = parse(&object, "chunk_data", &self.relay.terms(), errors)?;
        let (Some(total), Some(index), Some(recipient), Some(is_last)) =
            (total, index, recipient, is_last)
        else {
            unreachable!("a missing value has noted an error")
        };
        self.note_recipient(&principal, recipient.as_ref()).await?;
        let is_newcomer = principal.is_newcomer(self.now_ms());
        let sender = principal.device;
        let upload_id = request.message_id.as_str().to_owned();
        let id = chunked(&self.entities, &sender, &request.message_id);
        let id = hex::encode(id.ok_or(codes::UNAVAILABLE)?);
        let arrival = Arrival {
            sender,
            is_newcomer,
            // Its sender may send a message of its own under the id of the upload.
            message_id: MessageId::new(&id).expect("digits are an id"),
            upload_id,
            total,
            index,
            bytes: request.data.len() as u64,
            hash: hash(&request.data),
            about: About { recipient, ..request.about },
        };
        drop(body);
        let progress = self.take_in(call, &id, arrival, request.data).await?;
        if is_last == Some(true) && !progress.is_whole {
            let code = |rows: &mut Rows<'_>| missing(rows, total, index);
            let missing = self.entities.read(&file(&id), self.deadline(), code).await?;
            return Err(Problem::from(codes::CHUNKS_MISSING).with("missing", missing));
        }
        let body = json!({
            "success": true,
            "chunk_index": index,
            "received_chunks": progress.chunks,
            "total_chunks": total,
            "complete": progress.is_whole,
            "file_id": id,
        });
        Ok(answer_json(StatusCode::OK, &body))
    }

    async fn take_in(
        &self,
        call: &Call,
        id: &str,
        arrival: Arrival,
        data: Vec<u8>,
    ) -> Result<Progress, Problem> {
        let held = call.hold(data.len())?;
        self.store.take(file(id), arrival, data, held).await
    }
}

fn file(id: &str) -> EntityId {
    rows::file(id).expect("it was made as one")
}

/// The id of the file that a device sends somebody at once under this name: what is sealed for each recipient is
/// another file for each.
pub(super) fn at_once(
    entities: &Entities,
    sender: &DeviceId,
    recipient: &DeviceId,
    message_id: &MessageId,
) -> Option<Id> {
    let name = format!("file\n{}\n{}", recipient.as_str(), message_id.as_str());
    entities.named(sender.as_str(), &name).ok().map(|id| id.0)
}

/// What both ways to send have in common.
struct Request {
    message_id: MessageId,
    data: Vec<u8>,
    about: About,
}

/// Reads it, after `errors` in what one of them has alone.
fn parse(
    object: &Object<'_>,
    data: &'static str,
    terms: &Terms,
    mut errors: Gather,
) -> Result<Request, Problem> {
    let message_id =
        object.message_id("message_id").and_then(|id| id.ok_or_else(|| is_missing("message_id")));
    let message_id = errors.take(message_id);
    let name = errors.take(short_text(object, "file_name"));
    let mime = errors.take(short_text(object, "mime_type"));
    let priority = errors.take(object.priority("priority"));
    let ttl = errors.take(ttl(object, terms.ttl_max));
    let wants_receipt = errors.take(object.optional("receipt", "must be true or false"));
    let data = errors.take(object.required_text(data).and_then(|text| {
        base64::decode(&text).map_err(|error| field(data, "invalid", error.to_string()))
    }));
    errors.finish()?;
    let (Some(message_id), Some(name), Some(mime), Some(priority), Some(ttl), Some(data)) =
        (message_id, name, mime, priority, ttl, data)
    else {
        unreachable!("a missing value has noted an error")
    };
    if data.len() > UPLOAD_BYTES_MAX {
        let detail = format!("Send at most {UPLOAD_BYTES_MAX} bytes at once, the rest in chunks.");
        return Err(Problem::from(codes::CONTENT_TOO_LARGE).detail(detail));
    }
    let ttl = ttl.unwrap_or(terms.ttl_default);
    let wants_receipt = wants_receipt.flatten().unwrap_or_default();
    let about = About { recipient: None, name, mime, priority, ttl, wants_receipt };
    Ok(Request { message_id, data, about })
}

fn short_text(object: &Object<'_>, name: &'static str) -> Result<Option<String>, FieldError> {
    let text = object.text(name)?;
    if text.as_ref().is_some_and(|text| text.len() > TEXT_BYTES_MAX) {
        return Err(field(name, "too_long", format!("must be at most {TEXT_BYTES_MAX} bytes")));
    }
    Ok(text.map(Into::into))
}

fn number(object: &Object<'_>, name: &'static str, min: u32, max: u32) -> Result<u32, FieldError> {
    let number = object.whole(name, "must be a whole number")?;
    let number = number.ok_or_else(|| is_missing(name))?;
    let detail = || format!("must be {min} to {max}");
    (min..=max)
        .contains(&number)
        .then_some(number)
        .ok_or_else(|| field(name, "out_of_range", detail()))
}

fn hash(data: &[u8]) -> [u8; 16] {
    let hash = blake3::hash(data);
    *hash.as_bytes().first_chunk().expect("it is longer")
}

impl From<Refusal> for Problem {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Conflict => codes::MESSAGE_CONFLICT.into(),
            Refusal::TooLarge => codes::CONTENT_TOO_LARGE.into(),
            Refusal::TooMany => codes::RECIPIENTS_MAX.into(),
            Refusal::Gone => codes::FILE_GONE.into(),
            Refusal::Stop(stop) => stop.into(),
        }
    }
}
