//! The I/O that an SDK performs for this crate.

use serde::{Deserialize, Serialize};

use crate::bytes::Bytes;

/// The networking, storage and clock of one device.
pub trait Host: Send {
    /// Sends an authenticated request to the relay, and returns the body of a successful response.
    ///
    /// Every request is safe to repeat, so the host retries and fails over as for its own requests.
    fn request(
        &mut self,
        request: Request,
    ) -> impl Future<Output = Result<Vec<u8>, HostError>> + Send;

    /// Atomically and durably replaces the record `name`, or deletes it if `record` is `None`.
    ///
    /// The name has at most 64 ASCII letters, digits and dashes. The store must not keep earlier
    /// versions of a record, because they hold the keys of messages that were already read. Writes
    /// must take effect in order, even if the caller stopped waiting for one of them.
    fn write(
        &mut self,
        name: String,
        record: Option<Bytes>,
    ) -> impl Future<Output = Result<(), HostError>> + Send;

    /// Returns the wall clock's time in milliseconds since the Unix epoch.
    fn now_ms(&self) -> u64;
}

/// An HTTP request to the relay.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Request {
    /// The HTTP method, in uppercase.
    pub method: &'static str,
    /// The percent-encoded path and query.
    pub path: String,
    /// The JSON body, if the request has a body.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub body: Option<serde_json::Value>,
    /// The offsets of the first and last byte to download. The response is then binary, not JSON.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub range: Option<[u64; 2]>,
}

/// A failed request or write.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct HostError {
    /// The `code` of the relay's response, or the SDK's own error code.
    pub code: String,
    /// A description for people.
    pub message: String,
    /// The HTTP status, if the relay responded.
    #[serde(default)]
    pub status: Option<u16>,
}
