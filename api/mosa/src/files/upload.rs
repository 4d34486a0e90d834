//! Handlers for `POST /api/v1/files/…`, which upload a file in one request or in chunks.
//!
//! Chunks may arrive out of order, more than once, concurrently and through different nodes.

use std::sync::Arc;

use bytes::Bytes;
use heliograph_cluster_api::{
    ClientPolicy, Cluster, Env, NodeInfo, Principal,
    entities::{Entities, EntityId, Transaction},
    model::{DeviceId, MessageId},
};
use heliograph_server::{FieldError, HttpResponse, Problem, RequestContext, json_response};
use http::StatusCode;
use serde_json::{Value, json};

use super::{
    lifecycle::{FileAttributes, FileError, IncomingChunk, UploadProgress, missing_chunks},
    rows::{self, FileId},
    upload_matcher::chunked_file_id,
};
use crate::{
    codes,
    config::MosaConfig,
    devices::contacts::ContactService,
    files::FileStore,
    request_checks::Authorizer,
    timeout::RequestTimeout,
    wire::{
        base64,
        fields::{FieldErrors, JsonObject, field_error, missing_field},
        message::parse_ttl,
    },
};

/// Maximum size of a chunk or a single-request file, in bytes after Base64 decoding.
pub(crate) const MAX_UPLOAD_BYTES: usize = 5 * 1024 * 1024;
/// Maximum size of an upload's request body, allowing for Base64, line breaks and the other JSON
/// fields.
const MAX_UPLOAD_BODY_BYTES: usize = MAX_UPLOAD_BYTES / 10 * 14;
/// Maximum number of chunks per file, enough for the largest file in 64 KiB chunks.
pub(crate) const MAX_CHUNKS: u32 = 32 * 1024;
/// Maximum length of a file name or media type, in bytes.
const MAX_TEXT_FIELD_BYTES: usize = 1024;

/// Accepts file uploads.
pub(crate) struct UploadService {
    relay: Arc<dyn NodeInfo>,
    entities: Entities,
    env: Env,
    timeout: RequestTimeout,
    authorizer: Arc<Authorizer>,
    contacts: Arc<ContactService>,
    file_store: FileStore,
}

impl UploadService {
    pub(crate) fn new(
        cluster: &Cluster,
        config: &MosaConfig,
        authorizer: &Arc<Authorizer>,
        contacts: &Arc<ContactService>,
        file_store: FileStore,
    ) -> Self {
        Self {
            relay: cluster.relay.clone(),
            entities: cluster.entities.clone(),
            env: cluster.env.clone(),
            timeout: RequestTimeout(config.request_timeout),
            authorizer: Arc::clone(authorizer),
            contacts: Arc::clone(contacts),
            file_store,
        }
    }

    /// Handles `POST files/send`: uploads a whole file in one request.
    pub(crate) async fn upload_file(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let (principal, body) = self.authorize_upload(ctx).await?;
        let object = JsonObject::parse(&body)?;
        let mut errors = FieldErrors::default();
        let recipient = errors.check(object.device_id("recipient_id"));
        let request = parse_upload(&object, "file_data", &self.relay.client_policy(), errors)?;
        let recipient =
            recipient.expect("`parse_upload` fails if the recipient is missing or invalid");
        self.contacts.auto_approve_recipient(&principal, Some(&recipient)).await?;
        let is_new_device = principal.is_new_device(self.env.clock.wall_ms());
        let sender = principal.device;
        let message_id = request.message_id;
        let id = single_upload_file_id(&self.entities, &sender, &recipient, &message_id);
        let id = hex::encode(id.ok_or(codes::UNAVAILABLE)?);
        let chunk = IncomingChunk {
            sender,
            is_new_device,
            message_id: MessageId::new(&id).expect("hex digits are a valid message id"),
            upload_id: message_id.as_str().to_owned(),
            total_chunks: 1,
            index: 0,
            bytes: request.data.len() as u64,
            hash: hash_chunk(&request.data),
            attributes: FileAttributes { recipient: Some(recipient), ..request.attributes },
        };
        drop(body);
        let progress = self.store_chunk(ctx, &id, chunk, request.data).await?;
        let mut body = json!({
            "success": true,
            "message_id": message_id.as_str(),
            "status": "queued",
            "timestamp": self.env.clock.wall_ms() / 1000,
            "file_id": id,
        });
        if progress.is_duplicate {
            body["duplicate"] = Value::Bool(true);
        }
        Ok(json_response(StatusCode::ACCEPTED, &body))
    }

    /// Handles `POST files/chunk`: uploads one chunk of a file.
    pub(crate) async fn upload_chunk(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let (principal, body) = self.authorize_upload(ctx).await?;
        let object = JsonObject::parse(&body)?;
        let mut errors = FieldErrors::default();
        let total = errors.check(parse_in_range(&object, "total_chunks", 1, MAX_CHUNKS));
        let index =
            errors.check(parse_in_range(&object, "chunk_index", 0, total.unwrap_or(MAX_CHUNKS)));
        let recipient = errors.check(match object.has("recipient_id") {
            true => object.device_id("recipient_id").map(Some),
            false => Ok(None),
        });
        let is_last = errors.check(object.optional::<bool>("is_last", "must be true or false"));
        let request = parse_upload(&object, "chunk_data", &self.relay.client_policy(), errors)?;
        let (Some(total_chunks), Some(index), Some(recipient), Some(is_last)) =
            (total, index, recipient, is_last)
        else {
            unreachable!("`errors.finish()` fails if any field is missing or invalid")
        };
        self.contacts.auto_approve_recipient(&principal, recipient.as_ref()).await?;
        let is_new_device = principal.is_new_device(self.env.clock.wall_ms());
        let sender = principal.device;
        let upload_id = request.message_id.as_str().to_owned();
        let id = chunked_file_id(&self.entities, &sender, &request.message_id);
        let id = hex::encode(id.ok_or(codes::UNAVAILABLE)?);
        let chunk = IncomingChunk {
            sender,
            is_new_device,
            // Use the file id as the id of the message that announces the file. The upload id
            // cannot be used for this, because the sender may send a separate message with the
            // upload id.
            message_id: MessageId::new(&id).expect("hex digits are a valid message id"),
            upload_id,
            total_chunks,
            index,
            bytes: request.data.len() as u64,
            hash: hash_chunk(&request.data),
            attributes: FileAttributes { recipient, ..request.attributes },
        };
        drop(body);
        let progress = self.store_chunk(ctx, &id, chunk, request.data).await?;
        if is_last == Some(true) && !progress.is_complete {
            let op = |txn: &mut Transaction<'_>| missing_chunks(txn, total_chunks, index);
            let missing =
                self.entities.read(&expect_file_entity(&id), self.timeout.deadline(), op).await?;
            return Err(Problem::from(codes::CHUNKS_MISSING).extension("missing", missing));
        }
        let body = json!({
            "success": true,
            "chunk_index": index,
            "received_chunks": progress.received_chunks,
            "total_chunks": total_chunks,
            "complete": progress.is_complete,
            "file_id": id,
        });
        Ok(json_response(StatusCode::OK, &body))
    }

    /// Authorizes a file upload, and returns the caller and a body of at most
    /// [`MAX_UPLOAD_BODY_BYTES`].
    async fn authorize_upload(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<(Principal, Bytes), Problem> {
        self.authorizer.check_headers(ctx, MAX_UPLOAD_BODY_BYTES)?;
        self.authorizer.authenticate(ctx).await?;
        if !self.relay.client_policy().files_enabled {
            let detail = "File transfers are disabled on this gateway. Send messages instead.";
            return Err(Problem::from(codes::SWITCHED_OFF).detail(detail));
        }
        self.authorizer.read_body(ctx, MAX_UPLOAD_BODY_BYTES).await
    }

    async fn store_chunk(
        &self,
        ctx: &RequestContext,
        id: &str,
        chunk: IncomingChunk,
        data: Vec<u8>,
    ) -> Result<UploadProgress, Problem> {
        let reservation = ctx.reserve_memory(data.len())?;
        self.file_store.accept_chunk(expect_file_entity(id), chunk, data, reservation).await
    }
}

fn expect_file_entity(id: &str) -> EntityId {
    rows::file_entity(id).expect("the id is a hex-encoded `FileId`")
}

/// Derives the id of a file uploaded in one request. The id depends on the recipient, because the
/// sender encrypts the file separately for each one.
pub(super) fn single_upload_file_id(
    entities: &Entities,
    sender: &DeviceId,
    recipient: &DeviceId,
    message_id: &MessageId,
) -> Option<FileId> {
    let name = format!("file\n{}\n{}", recipient.as_str(), message_id.as_str());
    entities.derive_idempotency_key(sender.as_str(), &name).ok().map(|id| id.0)
}

/// Request fields common to single-request and chunked uploads.
struct UploadRequest {
    message_id: MessageId,
    data: Vec<u8>,
    attributes: FileAttributes,
}

/// Parses the JSON fields that single-request uploads and chunked uploads have in common. `errors`
/// holds the validation errors that the caller has already found in the other fields.
fn parse_upload(
    object: &JsonObject<'_>,
    data: &'static str,
    policy: &ClientPolicy,
    mut errors: FieldErrors,
) -> Result<UploadRequest, Problem> {
    let message_id = object
        .message_id("message_id")
        .and_then(|id| id.ok_or_else(|| missing_field("message_id")));
    let message_id = errors.check(message_id);
    let name = errors.check(parse_short_text(object, "file_name"));
    let mime = errors.check(parse_short_text(object, "mime_type"));
    let priority = errors.check(object.lenient_priority("priority"));
    let ttl = errors.check(parse_ttl(object, policy.max_ttl));
    let wants_receipt = errors.check(object.optional("receipt", "must be true or false"));
    let data = errors.check(object.required_string(data).and_then(|text| {
        base64::decode(&text).map_err(|error| field_error(data, "invalid", error.to_string()))
    }));
    errors.finish()?;
    let (Some(message_id), Some(name), Some(mime), Some(priority), Some(ttl), Some(data)) =
        (message_id, name, mime, priority, ttl, data)
    else {
        unreachable!("`errors.finish()` fails if any field is missing or invalid")
    };
    if data.len() > MAX_UPLOAD_BYTES {
        let detail = format!(
            "Send at most {MAX_UPLOAD_BYTES} bytes per request. Upload larger files in chunks."
        );
        return Err(Problem::from(codes::CONTENT_TOO_LARGE).detail(detail));
    }
    let ttl = ttl.unwrap_or(policy.default_ttl);
    let wants_receipt = wants_receipt.flatten().unwrap_or_default();
    let attributes = FileAttributes { recipient: None, name, mime, priority, ttl, wants_receipt };
    Ok(UploadRequest { message_id, data, attributes })
}

fn parse_short_text(
    object: &JsonObject<'_>,
    name: &'static str,
) -> Result<Option<String>, FieldError> {
    let text = object.string(name)?;
    if text.as_ref().is_some_and(|text| text.len() > MAX_TEXT_FIELD_BYTES) {
        return Err(field_error(
            name,
            "too_long",
            format!("must be at most {MAX_TEXT_FIELD_BYTES} bytes"),
        ));
    }
    Ok(text.map(Into::into))
}

fn parse_in_range(
    object: &JsonObject<'_>,
    name: &'static str,
    min: u32,
    max: u32,
) -> Result<u32, FieldError> {
    let number = object.integer(name, "must be a whole number")?;
    let number = number.ok_or_else(|| missing_field(name))?;
    let detail = || format!("must be between {min} and {max}");
    (min..=max)
        .contains(&number)
        .then_some(number)
        .ok_or_else(|| field_error(name, "out_of_range", detail()))
}

fn hash_chunk(data: &[u8]) -> [u8; 16] {
    let hash = blake3::hash(data);
    *hash.as_bytes().first_chunk().expect("a BLAKE3 hash is longer than 16 bytes")
}

impl From<FileError> for Problem {
    fn from(error: FileError) -> Self {
        match error {
            FileError::Conflict => codes::MESSAGE_CONFLICT.into(),
            FileError::TooLarge => codes::CONTENT_TOO_LARGE.into(),
            FileError::TooManyRecipients => codes::RECIPIENTS_MAX.into(),
            FileError::Expired => codes::FILE_GONE.into(),
            FileError::Txn(error) => error.into(),
        }
    }
}
