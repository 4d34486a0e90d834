//! Helpers that build HTTP responses.

use axum::body::Body;
use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};

use crate::BodyError;

/// An HTTP response. This is axum's `Response` type.
pub type HttpResponse = Response<Body>;

/// The `Content-Type` of JSON responses. JSON is always UTF-8, but some clients assume Latin-1
/// unless the charset is named.
pub const JSON_CONTENT_TYPE: &str = "application/json; charset=utf-8";

/// Builds a Server-Sent Events response (WHATWG HTML, section 9.2). Each event counts toward the
/// client's memory from when `events` yields it until it is sent.
pub fn sse_response(
    events: impl futures_util::Stream<Item = Result<Bytes, BodyError>> + Send + 'static,
) -> HttpResponse {
    let mut response = bytes_response(StatusCode::OK, "text/event-stream", Bytes::new());
    *response.body_mut() = Body::from_stream(events);
    // Disable response buffering in nginx. Otherwise, an nginx proxy collects several kilobytes of
    // events before it forwards them.
    response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
    response
}

/// Builds a response with the given content type and `Cache-Control: no-store`.
pub fn bytes_response(
    status: StatusCode,
    content_type: &'static str,
    body: impl Into<Bytes>,
) -> HttpResponse {
    let mut response = Response::new(Body::from(body.into()));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
