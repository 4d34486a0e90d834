//! Chunked file uploads and ranged downloads. Every request is safe to retry.

use std::{ops::Range, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use heliograph_cluster_api::model::{DeviceId, MessageId, Priority};
use http::{HeaderValue, Method, header};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde_json::json;

use crate::{Client, ClientError, rest::parse};

/// The description of a file that is uploaded in chunks and sent to another device.
#[derive(Clone, Debug)]
pub struct FileUpload {
    /// The id that the sender chose for this upload. If a chunk is sent twice with the same upload
    /// id, the server stores it only once.
    pub id: MessageId,
    /// The id of the recipient device.
    pub recipient: DeviceId,
    /// The file name that the recipient sees. If it is empty, the file is sent without a name.
    pub name: String,
    /// The priority of the message that notifies the recipient of the file.
    pub priority: Priority,
    /// The number of chunks into which the uploaded file is split.
    pub total_chunks: u32,
}

/// The server's response to an uploaded chunk, which shows whether the whole file has arrived.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct UploadStatus {
    /// The id with which the recipient downloads the uploaded file.
    pub file_id: String,
    /// Whether the server has stored all chunks of the file and has notified the recipient.
    pub complete: bool,
}

/// Returns the time needed to transfer `bytes` over a slow link of 1 KiB/s. This time is added to
/// the timeout of a file request.
fn transfer_time(bytes: u64) -> Duration {
    Duration::from_secs(bytes / 1024)
}

impl Client {
    /// Uploads one chunk of a file. `index` is the chunk's position, starting at 0. Returns when a
    /// majority of replicas has stored the chunk on disk.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected.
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

    /// Downloads a byte range of a file. The result is shorter or empty if the range passes the end
    /// of the file.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `not_found` if this device has no such file.
    pub async fn download_range(
        &self,
        id: &str,
        byte_range: Range<u64>,
    ) -> Result<Bytes, ClientError> {
        let path = format!("/api/v1/files/{}", utf8_percent_encode(id, NON_ALPHANUMERIC));
        let mut request = self.build_request(Method::GET, &path, None)?;
        let range = format!("bytes={}-{}", byte_range.start, byte_range.end.saturating_sub(1));
        let range = HeaderValue::from_str(&range).expect("a numeric range is a valid header value");
        request.headers_mut().insert(header::RANGE, range);
        let transfer_time = transfer_time(byte_range.end.saturating_sub(byte_range.start));
        match self.execute(request, self.timeout + transfer_time).await {
            Err(ClientError::Rejected(rejection)) if rejection.status == 416 => Ok(Bytes::new()),
            result => result,
        }
    }
}
