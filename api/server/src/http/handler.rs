//! The interface between a listener and its HTTP handler, and helpers that build responses.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{HeaderValue, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use serde::Serialize;

use crate::{BodyError, ConnectionContext, Problem, ResponseBody, listener::stream::Stream};

/// An HTTP response with a [`ResponseBody`].
pub type HttpResponse = Response<ResponseBody>;

/// Callback that takes over a connection after an upgrade. It receives the stream and any bytes
/// read past the request.
pub(crate) type OnUpgrade =
    Box<dyn FnOnce(Stream, Bytes, ConnectionContext) -> BoxFuture<'static, ()> + Send>;

/// The result of handling an HTTP request.
pub(crate) enum Reply {
    /// A normal HTTP response.
    Response(HttpResponse),
    /// A `101 Switching Protocols` response and the callback that takes over the connection.
    Upgrade(HttpResponse, OnUpgrade),
}

/// Handles the HTTP requests of one listener.
pub(crate) trait HttpHandler: Send + Sync + 'static {
    /// Handles one request. The future is dropped if the client disconnects.
    fn handle(self: Arc<Self>, request: Request<Incoming>) -> BoxFuture<'static, Reply>;

    /// Builds an error response for a request that never reached [`HttpHandler::handle`], or whose
    /// response cannot be sent.
    fn reject(&self, problem: Problem) -> HttpResponse {
        problem.into_response()
    }

    /// Returns `true` if the path is a health probe. Probes are served even above the connection
    /// limit.
    fn is_probe(&self, _path: &str) -> bool {
        false
    }
}

/// Builds a JSON response.
pub fn json_response(status: StatusCode, value: &impl Serialize) -> HttpResponse {
    bytes_response(
        status,
        "application/json",
        serde_json::to_vec(value).expect("response types serialize to JSON"),
    )
}

/// Builds a Server-Sent Events response (WHATWG HTML, section 9.2). The caller must account for the
/// memory of the events.
pub fn sse_response(
    events: impl futures_util::Stream<Item = Result<Bytes, BodyError>> + Send + 'static,
) -> HttpResponse {
    let mut response = bytes_response(StatusCode::OK, "text/event-stream", Bytes::new());
    *response.body_mut() = ResponseBody::from_stream(events);
    // Without this header, nginx buffers several kilobytes before forwarding events.
    response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
    response
}

/// Builds a response with the given content type and `Cache-Control: no-store`.
pub fn bytes_response(
    status: StatusCode,
    content_type: &'static str,
    body: impl Into<Bytes>,
) -> HttpResponse {
    let mut response = Response::new(ResponseBody::from(body.into()));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
