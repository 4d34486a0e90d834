//! The interface between a listener and its HTTP handler.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::Request;
use hyper::body::Incoming;

use crate::{ConnectionContext, HttpResponse, Problem, connection::stream::Stream};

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
