//! What a port asks for, and how it is answered.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{HeaderValue, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use serde::Serialize;

use crate::{BodyError, ConnectionContext, Problem, ResponseBody, listener::stream::Stream};

/// A response.
pub type HttpResponse = Response<ResponseBody>;

/// Owns a connection after its upgrade: gets the stream, and what was read beyond the request.
pub(crate) type OnUpgrade =
    Box<dyn FnOnce(Stream, Bytes, ConnectionContext) -> BoxFuture<'static, ()> + Send>;

/// What becomes of a request.
pub(crate) enum Reply {
    /// A response.
    Response(HttpResponse),
    /// `101 Switching Protocols`, then the connection belongs to another.
    Upgrade(HttpResponse, OnUpgrade),
}

/// Answers requests.
pub(crate) trait HttpHandler: Send + Sync + 'static {
    /// Answers one request. The future is dropped when the client goes away.
    fn handle(self: Arc<Self>, request: Request<Incoming>) -> BoxFuture<'static, Reply>;

    /// Answers in place of [`HttpHandler::handle`]: for a request that does not get there, or whose answer is of no use.
    fn reject(&self, problem: Problem) -> HttpResponse {
        problem.into_response()
    }

    /// Whether this asks how the node does: answered although it has too many connections.
    fn is_probe(&self, _path: &str) -> bool {
        false
    }
}

/// A JSON answer.
pub fn json_response(status: StatusCode, value: &impl Serialize) -> HttpResponse {
    bytes_response(
        status,
        "application/json",
        serde_json::to_vec(value).expect("answers are plain JSON"),
    )
}

/// Server-Sent Events (WHATWG HTML, section 9.2) as they happen. Whoever hands them out counts what they hold.
pub fn sse_response(
    events: impl futures_util::Stream<Item = Result<Bytes, BodyError>> + Send + 'static,
) -> HttpResponse {
    let mut response = bytes_response(StatusCode::OK, "text/event-stream", Bytes::new());
    *response.body_mut() = ResponseBody::from_stream(events);
    // nginx would gather some kilobytes first.
    response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
    response
}

/// An answer of this media type, which nobody keeps.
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
