//! Files: sent in chunks and fetched in parts, each safe to repeat.

use std::{ops::Range, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use heliograph_cluster_api::model::{DeviceId, MessageId, Priority};
use http::{HeaderValue, Method, header};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{Client, ClientError, rest::parse};

/// A file on its way to somebody.
#[derive(Clone, Debug)]
pub struct FileUpload {
    /// Names it: a chunk that comes again under the same id counts once.
    pub id: MessageId,
    /// To whom.
    pub recipient: DeviceId,
    /// What the recipient sees as its name; nothing for an empty one.
    pub name: String,
    /// The priority of the message that tells of it.
    pub priority: Priority,
    /// How many chunks it has.
    pub total_chunks: u32,
}

/// How far an upload is.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct UploadStatus {
    /// The file's id, by which it is fetched.
    pub file_id: String,
    /// Whether all chunks are there, and the recipient knows.
    pub complete: bool,
}

/// What a message says that tells of a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FileNotification {
    /// By which it is fetched.
    pub file_id: String,
    /// Its length in bytes.
    pub size: u64,
    /// What its sender calls it.
    #[serde(default)]
    pub file_name: String,
}

/// What so many bytes may take, on a line that carries a KiB a second.
fn transfer_time(bytes: u64) -> Duration {
    Duration::from_secs(bytes / 1024)
}

impl Client {
    /// Sends a chunk, counted from 0: on disk on a majority when this answers.
    ///
    /// # Errors
    /// As all calls.
    pub async fn upload_chunk(
        &self,
        upload: &FileUpload,
        index: u32,
        data: &[u8],
    ) -> Result<UploadStatus, ClientError> {
        let mut body = json!({
            "message_id": upload.id.as_str(),
            "recipient_id": upload.recipient.as_str(),
            "priority": upload.priority.name(),
            "chunk_index": index,
            "total_chunks": upload.total_chunks,
            "chunk_data": STANDARD.encode(data),
        });
        if !upload.name.is_empty() {
            body["file_name"] = upload.name.as_str().into();
        }
        let path = "/api/v1/files/chunk";
        parse(
            &self
                .call_authenticated(
                    Method::POST,
                    path,
                    Some(&body),
                    transfer_time(data.len() as u64),
                )
                .await?,
        )
    }

    /// Fetches a part of a file: less where that ends before, and nothing behind its end.
    ///
    /// # Errors
    /// As all calls; `not_found` where there is no such file for this device.
    pub async fn download_range(
        &self,
        id: &str,
        byte_range: Range<u64>,
    ) -> Result<Bytes, ClientError> {
        let path = format!("/api/v1/files/{}", utf8_percent_encode(id, NON_ALPHANUMERIC));
        let mut request = self.build_request(Method::GET, &path, None)?;
        let range = format!("bytes={}-{}", byte_range.start, byte_range.end.saturating_sub(1));
        let range = HeaderValue::from_str(&range).expect("numbers are a header value");
        request.headers_mut().insert(header::RANGE, range);
        let transfer_time = transfer_time(byte_range.end.saturating_sub(byte_range.start));
        match self.execute(request, self.timeout + transfer_time).await {
            Err(ClientError::Rejected(rejection)) if rejection.status == 416 => Ok(Bytes::new()),
            result => result,
        }
    }
}
