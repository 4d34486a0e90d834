//! Serves HTTP on one client connection. After an upgrade, the new protocol runs in the same task.

use std::{
    convert::Infallible,
    future::{Future, poll_fn},
    io,
    net::IpAddr,
    panic::AssertUnwindSafe,
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use axum::body::Body;
use bytes::Bytes;
use futures_util::{FutureExt as _, future::BoxFuture};
use heliograph_websocket::with_read_buffer;
use http::{HeaderValue, Request, StatusCode, header};
use http_body_util::BodyExt as _;
use hyper::{body::Incoming, server::conn::http1, service::Service};
use hyper_util::rt::{TokioIo, TokioTimer};
use metrics::counter;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf},
    time::timeout,
};
use tokio_util::{sync::CancellationToken, task::task_tracker::TaskTrackerToken};

use crate::{
    ConnectionContext, HttpResponse, ListenerLimits, MemoryBudget, MemoryReservation, Problem,
    codes,
    connection::{
        admission::ListenerState,
        drain::DrainController,
        stream::{Stream, StreamHandler},
        write_timeout::{WriteTimeoutStream, is_memory_exhausted},
    },
    http::{
        client::{ClientContext, PeerInfo},
        dispatcher::Dispatcher,
        upgrade::{OnUpgrade, PendingUpgrade},
    },
    listener::stage::Stage,
    metrics::PANICS,
    response::body::with_reservation,
};

/// Maximum number of request headers that hyper accepts. It is higher than the server's own limit,
/// so that the server rejects the request first and can send an error with a JSON body.
const HYPER_MAX_HEADERS: usize = 128;
/// Maximum time to keep reading a rejected upload, so that the client receives the response instead
/// of a TCP reset.
const LINGER_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum idle time while reading the rest of a rejected upload.
const LINGER_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum bytes to read and discard after an upload has been rejected. A user might plausibly try
/// to upload 100 MB, and this limit is twice that size.
const MAX_LINGER_BYTES: usize = 200 * 1024 * 1024;

/// State shared by all connections of a TCP listener.
pub(crate) struct Shared {
    pub(crate) state: Arc<ListenerState>,
    /// The HTTP handler, if the listener serves HTTP.
    pub(crate) handler: Option<Arc<Dispatcher>>,
    /// Whether the connections exceed the connection limit. They may only make health probes.
    pub(crate) is_overflow: bool,
    /// Handlers for other protocols, keyed by ALPN name.
    pub(crate) stream_handlers: Vec<(&'static str, StreamHandler)>,
    /// Canceled at shutdown. Connections finish their current request and close.
    pub(crate) shutdown: CancellationToken,
    /// Signals connections to close while the node drains.
    pub(crate) drain: Arc<DrainController>,
    /// Canceled when the remaining connections must be aborted.
    pub(crate) kill: CancellationToken,
}

impl Shared {
    fn connection_context(
        &self,
        address: IpAddr,
        budget: MemoryBudget,
        stream: &Stream,
    ) -> ConnectionContext {
        let (client_addr, round) = (self.state.client_addr_for_ip(address), self.drain.current());
        let peer_certs = match stream {
            Stream::Right(tls) => tls.get_ref().1.peer_certificates(),
            Stream::Left(_) => None,
        };
        let certificate = peer_certs.and_then(|peer_certs| peer_certs.first()).cloned();
        ConnectionContext { address, client_addr, budget, round, certificate }
    }
}

#[derive(Default)]
struct PostHttpState {
    on_upgrade: Mutex<Option<OnUpgrade>>,
    linger: AtomicBool,
}

struct HttpService {
    shared: Arc<Shared>,
    handler: Arc<Dispatcher>,
    post_http: Arc<PostHttpState>,
    peer: PeerInfo,
}

impl Service<Request<Incoming>> for HttpService {
    type Response = HttpResponse;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<HttpResponse, Infallible>>;

    fn call(&self, mut request: Request<Incoming>) -> Self::Future {
        let client = ClientContext::new(&self.shared.state, self.peer.clone(), request.headers());
        request.extensions_mut().insert(client);
        let (shared, post_http) = (Arc::clone(&self.shared), Arc::clone(&self.post_http));
        let (handler, reservation) = (Arc::clone(&self.handler), self.peer.budget.reservation());
        Box::pin(async move {
            let mut response =
                handle_request(&shared, handler, &post_http, request, reservation).await;
            response.headers_mut().insert(header::DATE, crate::http::date::now());
            Ok(response)
        })
    }
}

async fn handle_request(
    shared: &Shared,
    handler: Arc<Dispatcher>,
    post_http: &PostHttpState,
    request: Request<Incoming>,
    reservation: MemoryReservation,
) -> HttpResponse {
    if let Err(problem) = check_head(&shared.state.limits, &request) {
        post_http.linger.store(true, Ordering::Relaxed);
        return handler.reject(problem);
    }
    if shared.is_overflow && !handler.is_probe(request.uri().path()) {
        post_http.linger.store(true, Ordering::Relaxed);
        return handler.reject(codes::CONNECTION_LIMIT.into());
    }
    let future = handler.handle(request.map(Body::new));
    let mut response = match AssertUnwindSafe(future).catch_unwind().await {
        Ok(response) => response,
        Err(_panic) => {
            counter!(PANICS).increment(1);
            tracing::error!("request handler panicked, this is a bug");
            handler.reject(codes::INTERNAL.into())
        }
    };
    if let Some(upgrade) = response.extensions_mut().remove::<PendingUpgrade>() {
        *post_http.on_upgrade.lock() = upgrade.take();
        return response;
    }
    response = match with_reservation(response, reservation) {
        Ok(response) => response,
        // There is not enough memory to send the response, so send an overload error instead. The
        // client can safely retry, because only read-only requests have responses this large.
        Err(_exhausted) => handler.reject(codes::OVERLOADED.into()),
    };
    let is_closing = response.headers().get(header::CONNECTION).is_some();
    if is_closing {
        post_http.linger.store(true, Ordering::Relaxed);
    } else if shared.drain.is_draining() {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

fn check_head(limits: &ListenerLimits, request: &Request<Incoming>) -> Result<(), Problem> {
    let headers = request.headers();
    let line = request.method().as_str().len() + request.uri().path().len();
    let query = request.uri().query().map_or(0, str::len);
    let fields: usize =
        headers.iter().map(|(name, value)| name.as_str().len() + value.len() + 4).sum();
    if headers.len() > limits.max_headers || line + query + fields > limits.max_head_bytes {
        return Err(Problem::from(codes::HEAD_TOO_LARGE).detail(format!(
            "Send at most {} headers, and at most {} bytes for the request line and headers.",
            limits.max_headers, limits.max_head_bytes
        )));
    }
    Ok(())
}

/// The next step for a connection after HTTP has finished.
enum NextStage {
    Close,
    Upgrade(Stream, Bytes, OnUpgrade),
    Linger(Stream),
}

/// Serves a connection until it closes. `alpn` is the protocol negotiated in the TLS handshake.
pub(crate) fn serve(
    stream: Stream,
    alpn: Option<&[u8]>,
    peer: PeerInfo,
    shared: Arc<Shared>,
) -> Stage {
    let alpn_handler =
        shared.stream_handlers.iter().find(|(name, _)| Some(name.as_bytes()) == alpn);
    match (alpn_handler, shared.handler.clone()) {
        (None, Some(handler)) => Stage::new(async move {
            let (address, budget) = (peer.address, peer.budget.clone());
            match serve_http(stream, handler, peer, &shared).await {
                NextStage::Close => None,
                NextStage::Linger(stream) => Some(Stage::last(linger(stream))),
                NextStage::Upgrade(stream, read_buf, on_upgrade) => {
                    let conn = shared.connection_context(address, budget, &stream);
                    Some(frontend_stage(on_upgrade(stream, read_buf, conn), &shared))
                }
            }
        }),
        _ if shared.state.is_banned(peer.address) => Stage::last(std::future::ready(())),
        (alpn_handler, _) => {
            let (_, serve) = alpn_handler.unwrap_or_else(|| &shared.stream_handlers[0]);
            let PeerInfo { address, budget } = peer;
            let conn = shared.connection_context(address, budget, &stream);
            frontend_stage(serve(Box::new(stream), conn), &shared)
        }
    }
}

/// Wraps `task`, in which a frontend serves the connection itself, as the last step of the
/// connection's task. A drain waits for `task`, and a forced shutdown aborts it.
fn frontend_stage(task: BoxFuture<'static, ()>, shared: &Shared) -> Stage {
    Stage::last(until_killed(task, shared.kill.clone(), shared.drain.track_connection()))
}

/// Runs a connection's `task` until it finishes or the `kill` token is canceled.
async fn until_killed(
    mut task: BoxFuture<'static, ()>,
    kill: CancellationToken,
    _drain_token: TaskTrackerToken,
) {
    let mut killed = pin!(kill.cancelled());
    poll_fn(|cx: &mut Context<'_>| {
        if killed.as_mut().poll(cx).is_ready() {
            return Poll::Ready(());
        }
        task.as_mut().poll(cx)
    })
    .await;
}

async fn serve_http(
    stream: Stream,
    handler: Arc<Dispatcher>,
    peer: PeerInfo,
    shared: &Arc<Shared>,
) -> NextStage {
    let limits = &shared.state.limits;
    let post_http = Arc::new(PostHttpState::default());
    let io = TokioIo::new(WriteTimeoutStream::new(
        stream,
        limits.write_timeout,
        peer.budget.reservation(),
    ));
    let service = HttpService {
        shared: Arc::clone(shared),
        handler: Arc::clone(&handler),
        post_http: Arc::clone(&post_http),
        peer,
    };
    let mut connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(limits.head_timeout)
        .max_headers(HYPER_MAX_HEADERS.max(limits.max_headers * 2))
        .max_buf_size(limits.max_head_bytes.saturating_mul(2).max(16 * 1024))
        .serve_connection(io, service);
    let result = {
        let mut shutdown = pin!(shared.shutdown.cancelled());
        let mut kill = pin!(shared.kill.cancelled());
        let mut draining = false;
        poll_fn(|cx| {
            if kill.as_mut().poll(cx).is_ready() {
                return Poll::Ready(None);
            }
            if !draining && shutdown.as_mut().poll(cx).is_ready() {
                draining = true;
                Pin::new(&mut connection).graceful_shutdown();
            }
            Pin::new(&mut connection).poll(cx).map(Some)
        })
        .await
    };
    let parts = connection.into_parts();
    let stream = parts.io.into_inner().into_inner();
    let on_upgrade = post_http.on_upgrade.lock().take();
    match (result, on_upgrade) {
        (Some(Ok(())), Some(on_upgrade)) => NextStage::Upgrade(stream, parts.read_buf, on_upgrade),
        (Some(Ok(())), None) if post_http.linger.load(Ordering::Relaxed) => {
            NextStage::Linger(stream)
        }
        (Some(Err(error)), None) if error.is_timeout() && !parts.read_buf.is_empty() => {
            reject_incomplete_head(stream, handler.reject(codes::REQUEST_TIMEOUT.into())).await
        }
        (Some(Err(error)), None) if is_memory_exhausted(&error) => {
            reject_incomplete_head(stream, handler.reject(codes::OVERLOADED.into())).await
        }
        // The request could not be parsed, and hyper has already sent a 400 or 431 response. Keep
        // the connection open briefly, so that the client can read that response.
        (Some(Err(error)), None) if error.is_parse() => NextStage::Linger(stream),
        _ => NextStage::Close,
    }
}

/// Sends an error response to a client whose request head is incomplete.
async fn reject_incomplete_head(mut stream: Stream, response: HttpResponse) -> NextStage {
    match timeout(LINGER_IDLE_TIMEOUT, write_raw_response(&mut stream, response)).await {
        Ok(Ok(())) => NextStage::Linger(stream),
        _ => NextStage::Close,
    }
}

/// Writes an HTTP response directly to a stream that hyper no longer serves.
async fn write_raw_response(
    stream: &mut (impl AsyncWrite + Unpin),
    response: HttpResponse,
) -> io::Result<()> {
    let (head, body) = response.into_parts();
    let body = body.collect().await.map_err(io::Error::other)?.to_bytes();
    let mut text = format!("HTTP/1.1 {}\r\n", status_line(head.status)).into_bytes();
    for (name, value) in &head.headers {
        text.extend_from_slice(name.as_str().as_bytes());
        text.extend_from_slice(b": ");
        text.extend_from_slice(value.as_bytes());
        text.extend_from_slice(b"\r\n");
    }
    text.extend_from_slice(format!("content-length: {}\r\n\r\n", body.len()).as_bytes());
    text.extend_from_slice(&body);
    stream.write_all(&text).await?;
    stream.shutdown().await
}

fn status_line(status: StatusCode) -> String {
    format!("{} {}", status.as_u16(), status.canonical_reason().unwrap_or(""))
}

/// Discards incoming data, so that closing the socket does not reset the connection before the
/// client has read the response.
async fn linger(mut stream: impl AsyncRead + Unpin) {
    let mut discard_some = |cx: &mut Context<'_>| {
        with_read_buffer(|buffer| {
            let mut read = ReadBuf::new(buffer);
            let poll = Pin::new(&mut stream).poll_read(cx, &mut read);
            poll.map_ok(|()| read.filled().len())
        })
    };
    let discard = async {
        let mut bytes = 0;
        while bytes < MAX_LINGER_BYTES {
            match timeout(LINGER_IDLE_TIMEOUT, poll_fn(&mut discard_some)).await {
                Ok(Ok(read)) if read > 0 => bytes += read,
                _ => break,
            }
        }
    };
    // Read and discard the client's remaining data for at most `LINGER_TIMEOUT`. After this
    // timeout, close the connection even if the client is still sending.
    let _ = timeout(LINGER_TIMEOUT, discard).await;
}
