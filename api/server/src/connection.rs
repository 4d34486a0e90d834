//! One client connection while it speaks HTTP; afterwards its new owner runs in the same task.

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
    Answer, Budget, Claim, Limits, Problem, Visitor,
    call::Asker,
    codes,
    departure::Departures,
    facts::Facts,
    guarded::{Guarded, is_exhausted},
    handler::{Handler, Reply, Takeover},
    metrics::PANICS,
    step::Step,
    stream::ServeStream,
    stream::Stream,
};

/// hyper's own limits lie above ours, so that ours can answer in full.
const HYPER_HEADER_FIELDS: usize = 128;
/// How long a refused upload may go on after its answer, so that the client reads the answer
/// instead of a reset.
const LINGER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long it may pause meanwhile.
const LINGER_PAUSE: Duration = Duration::from_secs(1);
/// How much of it is thrown away: twice the 100 MB somebody may well try.
const LINGER_BYTES_MAX: usize = 200 * 1024 * 1024;

/// Counts, tokens and limits of all connections of a port.
pub(crate) struct Shared {
    pub(crate) facts: Arc<Facts>,
    /// Who answers HTTP, where that is spoken.
    pub(crate) handler: Option<Arc<dyn Handler>>,
    /// Who serves other protocols, by their names in TLS.
    pub(crate) streams: Vec<(&'static str, ServeStream)>,
    /// Finish what is under way.
    pub(crate) drain: CancellationToken,
    /// Who has to go before that.
    pub(crate) departures: Arc<Departures>,
    /// End now.
    pub(crate) kill: CancellationToken,
}

impl Shared {
    fn visitor(&self, address: IpAddr, budget: Budget, stream: &Stream) -> Visitor {
        let (source, departure) = (self.facts.source_at(address), self.departures.current());
        let shown = match stream {
            Stream::Right(tls) => tls.get_ref().1.peer_certificates(),
            Stream::Left(_) => None,
        };
        let certificate = shown.and_then(|shown| shown.first()).cloned();
        Visitor { address, source, budget, departure, certificate }
    }
}

#[derive(Default)]
struct Slot {
    takeover: Mutex<Option<Takeover>>,
    linger: AtomicBool,
}

struct HttpService {
    shared: Arc<Shared>,
    handler: Arc<dyn Handler>,
    slot: Arc<Slot>,
    asker: Asker,
}

impl Service<Request<Incoming>> for HttpService {
    type Response = Answer;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Answer, Infallible>>;

    fn call(&self, mut request: Request<Incoming>) -> Self::Future {
        request.extensions_mut().insert(self.asker.clone());
        let (shared, slot) = (Arc::clone(&self.shared), Arc::clone(&self.slot));
        let (handler, claim) = (Arc::clone(&self.handler), self.asker.budget.claim());
        Box::pin(async move {
            let mut response = answer(&shared, handler, &slot, request, claim).await;
            response.headers_mut().insert(header::DATE, crate::date::now());
            Ok(response)
        })
    }
}

async fn answer(
    shared: &Shared,
    handler: Arc<dyn Handler>,
    slot: &Slot,
    request: Request<Incoming>,
    claim: Claim,
) -> Answer {
    if let Err(problem) = check_head(&shared.facts.limits, &request) {
        slot.linger.store(true, Ordering::Relaxed);
        return handler.refuse(problem);
    }
    let handled = Arc::clone(&handler).handle(request);
    let mut response = match AssertUnwindSafe(handled).catch_unwind().await {
        Ok(Reply::Answer(response)) => response,
        Ok(Reply::Upgrade(response, takeover)) => {
            *slot.takeover.lock() = Some(takeover);
            return response;
        }
        Err(_panic) => {
            counter!(PANICS).increment(1);
            tracing::error!("a request handler panicked; this is a defect");
            handler.refuse(codes::INTERNAL.into())
        }
    };
    let (head, content) = response.into_parts();
    response = match content.counted(claim) {
        Ok(content) => Answer::from_parts(head, content),
        // The client may ask again: only what was read is so large.
        Err(_exhausted) => handler.refuse(codes::OVERLOADED.into()),
    };
    let closes = response.headers().get(header::CONNECTION).is_some();
    if closes {
        slot.linger.store(true, Ordering::Relaxed);
    } else if shared.departures.is_leaving() {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

fn check_head(limits: &Limits, request: &Request<Incoming>) -> Result<(), Problem> {
    let headers = request.headers();
    let line = request.method().as_str().len() + request.uri().path().len();
    let query = request.uri().query().map_or(0, str::len);
    let fields: usize =
        headers.iter().map(|(name, value)| name.as_str().len() + value.len() + 4).sum();
    if headers.len() > limits.header_fields_max || line + query + fields > limits.head_bytes_max {
        return Err(Problem::from(codes::HEAD_TOO_LARGE).detail(format!(
            "Send at most {} header fields and {} bytes of head.",
            limits.header_fields_max, limits.head_bytes_max
        )));
    }
    Ok(())
}

/// What is left to do when HTTP is over.
enum Next {
    Nothing,
    Takeover(Stream, Bytes, Takeover),
    Linger(Stream),
}

/// Serves one connection to its end. `named` is the protocol that it named in its TLS handshake.
pub(crate) fn serve(
    stream: Stream,
    named: Option<&[u8]>,
    asker: Asker,
    shared: Arc<Shared>,
) -> Step {
    let other = shared.streams.iter().find(|(name, _)| Some(name.as_bytes()) == named);
    match (other, shared.handler.clone()) {
        (None, Some(handler)) => Step::new(async move {
            let (address, budget) = (asker.address, asker.budget.clone());
            match serve_http(stream, handler, asker, &shared).await {
                Next::Nothing => None,
                Next::Linger(stream) => Some(Step::last(linger(stream))),
                Next::Takeover(stream, read, takeover) => {
                    let visitor = shared.visitor(address, budget, &stream);
                    Some(owned(takeover(stream, read, visitor), &shared))
                }
            }
        }),
        _ if shared.facts.is_banned(asker.address) => Step::last(std::future::ready(())),
        (other, _) => {
            let (_, serve) = other.unwrap_or_else(|| &shared.streams[0]);
            let Asker { address, budget } = asker;
            let visitor = shared.visitor(address, budget, &stream);
            owned(serve(Box::new(stream), visitor), &shared)
        }
    }
}

/// The life of a connection that a door serves by itself.
fn owned(owner: BoxFuture<'static, ()>, shared: &Shared) -> Step {
    Step::last(until_killed(owner, shared.kill.clone(), shared.departures.websocket()))
}

/// Runs `owner` until it ends or the server must.
async fn until_killed(
    mut owner: BoxFuture<'static, ()>,
    kill: CancellationToken,
    _counted: TaskTrackerToken,
) {
    let mut killed = pin!(kill.cancelled());
    poll_fn(|cx: &mut Context<'_>| {
        if killed.as_mut().poll(cx).is_ready() {
            return Poll::Ready(());
        }
        owner.as_mut().poll(cx)
    })
    .await;
}

async fn serve_http(
    stream: Stream,
    handler: Arc<dyn Handler>,
    asker: Asker,
    shared: &Arc<Shared>,
) -> Next {
    let limits = &shared.facts.limits;
    let slot = Arc::new(Slot::default());
    let io = TokioIo::new(Guarded::new(stream, limits.write_timeout, asker.budget.claim()));
    let service = HttpService {
        shared: Arc::clone(shared),
        handler: Arc::clone(&handler),
        slot: Arc::clone(&slot),
        asker,
    };
    let mut connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(limits.head_timeout)
        .max_headers(HYPER_HEADER_FIELDS.max(limits.header_fields_max * 2))
        .max_buf_size(limits.head_bytes_max.saturating_mul(2).max(16 * 1024))
        .serve_connection(io, service);
    let result = {
        let mut drain = pin!(shared.drain.cancelled());
        let mut kill = pin!(shared.kill.cancelled());
        let mut draining = false;
        poll_fn(|cx| {
            if kill.as_mut().poll(cx).is_ready() {
                return Poll::Ready(None);
            }
            if !draining && drain.as_mut().poll(cx).is_ready() {
                draining = true;
                Pin::new(&mut connection).graceful_shutdown();
            }
            Pin::new(&mut connection).poll(cx).map(Some)
        })
        .await
    };
    let parts = connection.into_parts();
    let stream = parts.io.into_inner().into_inner();
    let takeover = slot.takeover.lock().take();
    match (result, takeover) {
        (Some(Ok(())), Some(takeover)) => Next::Takeover(stream, parts.read_buf, takeover),
        (Some(Ok(())), None) if slot.linger.load(Ordering::Relaxed) => Next::Linger(stream),
        (Some(Err(error)), None) if error.is_timeout() && !parts.read_buf.is_empty() => {
            refuse_head(stream, handler.refuse(codes::REQUEST_TIMEOUT.into())).await
        }
        (Some(Err(error)), None) if is_exhausted(&error) => {
            refuse_head(stream, handler.refuse(codes::OVERLOADED.into())).await
        }
        // hyper answered 400 or 431 itself; let the client read that.
        (Some(Err(error)), None) if error.is_parse() => Next::Linger(stream),
        _ => Next::Nothing,
    }
}

/// Answers a head that began and did not end.
async fn refuse_head(mut stream: Stream, response: Answer) -> Next {
    match timeout(LINGER_PAUSE, write_bare(&mut stream, response)).await {
        Ok(Ok(())) => Next::Linger(stream),
        _ => Next::Nothing,
    }
}

/// Writes a response to a connection that hyper has given up.
async fn write_bare(stream: &mut (impl AsyncWrite + Unpin), response: Answer) -> io::Result<()> {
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

/// Throws away what the client still sends, so that closing does not reset the connection before
/// the client has read its answer.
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
        while bytes < LINGER_BYTES_MAX {
            match timeout(LINGER_PAUSE, poll_fn(&mut discard_some)).await {
                Ok(Ok(read)) if read > 0 => bytes += read,
                _ => break,
            }
        }
    };
    // Past the time the client has had its chance: closing is all that is left.
    let _ = timeout(LINGER_TIMEOUT, discard).await;
}
