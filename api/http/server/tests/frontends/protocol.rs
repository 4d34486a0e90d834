//! Tests for the details of HTTP/1.1 that real clients depend on, with raw sockets.

use std::time::Duration;

use axum::response::IntoResponse;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use heliograph_http_testkit::{Request, Response, TestServer, raw, with_timeout};
use heliograph_server::{
    ClientContext, Frontend, FrontendContext, HttpResponse, Io, ListenerConfig, ListenerLimits,
    Path, Port, Problem, RequestBody, ServerBuilder, codes, sse_response,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::{pause, resume, sleep},
};
use utoipa_axum::routes;

use crate::TestNode;

/// A frontend with routes that reject, wait or stream.
pub(crate) struct ProtocolFrontend;

impl Frontend for ProtocolFrontend {
    fn name(&self) -> &'static str {
        "protocol"
    }

    fn register(self: Box<Self>, _: &FrontendContext, builder: &mut ServerBuilder<'_>) {
        let mut routes = builder.routes(Port::Client);
        routes.add("upload", &(), routes!(upload)).page("/wait/{kind}", "wait", &(), wait);
        routes.page("/file", "file", &(), async || ([("etag", "\"v1\"")], "content"));
        routes.page("/large", "large", &(), async || "x".repeat(4_000_000));
    }
}

/// Rejects the upload with `status` without reading it, or echoes it after a delay.
#[utoipa::path(put, path = "/upload/{status}")]
async fn upload(Path(status): Path<u16>, body: RequestBody) -> Result<Bytes, Problem> {
    let body = match status {
        401 => Err(codes::TOKEN_INVALID)?,
        429 => Err(codes::RATE_LIMITED)?,
        503 => Err(codes::UNAVAILABLE)?,
        201 => body.bytes(1 << 20).await?,
        _ => body.bytes(1000).await?,
    };
    sleep(Duration::from_millis(50)).await;
    Ok(body)
}

async fn wait(Path(kind): Path<String>, client: ClientContext) -> HttpResponse {
    match kind.as_str() {
        "poll" => {
            client.eviction_requested().await;
            http::StatusCode::OK.into_response()
        }
        "stream" => sse_response(stream::iter([Ok(Bytes::new())]).chain(stream::pending())),
        _ => std::future::pending().await,
    }
}

fn start_plaintext(limits: ListenerLimits) -> TestServer {
    let port = ListenerConfig { limits, ..TestServer::plaintext() };
    TestServer::builder().client_port(port).frontend(ProtocolFrontend).start()
}

async fn connect(server: &TestServer) -> Box<dyn Io> {
    let stream = TcpStream::connect(server.address).await.unwrap();
    // Otherwise the kernel holds back small writes while a test skips time.
    stream.set_nodelay(true).unwrap();
    Box::new(stream)
}

/// Returns the head of an upload that announces `length` bytes and asks for the response `status`.
fn upload_head(status: u16, length: usize) -> Request {
    Request::new("PUT", &format!("/upload/{status}")).header("content-length", length)
}

async fn send(stream: &mut Box<dyn Io>, request: Request) {
    stream.write_all(&request.to_bytes()).await.unwrap();
}

/// Reads one response and asserts its status.
async fn receive(stream: &mut Box<dyn Io>, status: u16) -> Response {
    raw::read_response(stream).await.expect("the connection should be open").expect_status(status)
}

async fn assert_closed(stream: &mut Box<dyn Io>) {
    assert!(with_timeout(stream.read_u8()).await.is_err(), "the connection should be closed");
}

/// Lets the server run, then moves the clock forward.
async fn skip(seconds: u64) {
    pause();
    sleep(Duration::from_secs(seconds)).await;
    resume();
}

#[tokio::test]
async fn early_rejection_of_large_upload_reaches_the_client() {
    let (plaintext, tls) = (start_plaintext(ListenerLimits::default()), TestNode::start());
    let body = vec![b'x'; 4_000_000];
    for status in [401, 413, 429, 503] {
        for expect in ["", "100-continue"] {
            for mut stream in [connect(&plaintext).await, Box::new(tls.connect("http/1.1").await)] {
                send(&mut stream, upload_head(status, body.len()).header("expect", expect)).await;
                for part in body.chunks(64 * 1024) {
                    with_timeout(stream.write_all(part)).await.unwrap();
                    tokio::task::yield_now().await;
                }
                let response = receive(&mut stream, status).await;
                assert_eq!(response.header("connection"), Some("close"));
            }
        }
    }
}

#[tokio::test]
async fn plain_http_on_tls_port_gets_explanation() {
    let node = TestNode::start();
    let response =
        Request::new("POST", "/").body("x".repeat(20_000)).send(node.server.address).await;
    assert_eq!(response.status, 400);
    assert!(String::from_utf8_lossy(&response.body).contains("https://"));
}

#[tokio::test]
async fn rejected_upload_that_never_ends_is_closed() {
    let server = start_plaintext(ListenerLimits::default());
    let mut stream = connect(&server).await;
    send(&mut stream, upload_head(401, 4_000_000)).await;
    receive(&mut stream, 401).await;
    let mut seconds = 0;
    while stream.write_all(b"x").await.is_ok() {
        assert!(seconds < 70, "the server should stop reading after 60 s");
        skip(1).await;
        seconds += 1;
    }
    assert!(seconds > 30, "a slow client should have time to finish, but had {seconds} s");
}

#[tokio::test]
async fn rejected_small_request_keeps_the_connection_open() {
    let server = start_plaintext(ListenerLimits::default());
    let mut stream = connect(&server).await;
    send(&mut stream, upload_head(429, 2)).await;
    tokio::task::yield_now().await;
    skip(0).await;
    stream.write_all(b"hi").await.unwrap();
    receive(&mut stream, 429).await;
    send(&mut stream, Request::get("/file")).await;
    receive(&mut stream, 200).await;
}

#[tokio::test]
async fn continue_is_sent_only_if_the_body_is_wanted() {
    let server = start_plaintext(ListenerLimits::default());
    let mut stream = connect(&server).await;
    send(&mut stream, upload_head(200, 2).header("expect", "100-continue")).await;
    receive(&mut stream, 100).await;
    stream.write_all(b"hi").await.unwrap();
    receive(&mut stream, 200).await;
    send(&mut stream, upload_head(401, 2).header("expect", "100-continue")).await;
    receive(&mut stream, 401).await;
}

#[tokio::test]
async fn idle_connection_outlasts_load_balancer_timeouts_but_slow_head_does_not() {
    let server = start_plaintext(ListenerLimits::default());
    let mut streams = [connect(&server).await, connect(&server).await];
    for idle_seconds in [0, 600] {
        skip(idle_seconds).await;
        for stream in &mut streams {
            send(stream, Request::get("/file")).await;
            receive(stream, 200).await;
        }
    }
    let [idle, slow] = &mut streams;
    slow.write_all(b"GET /file HT").await.unwrap();
    skip(1).await;
    skip(16).await;
    receive(slow, 408).await;
    skip(610).await;
    assert_closed(idle).await;
}

#[tokio::test]
async fn idle_connections_make_room_for_new_clients() {
    let server = start_plaintext(ListenerLimits { max_connections: 8, ..Default::default() });
    let mut idle = Vec::new();
    for _ in 0..24 {
        let mut stream = connect(&server).await;
        send(&mut stream, Request::get("/file")).await;
        receive(&mut stream, 200).await;
        idle.push(stream);
        skip(3).await;
    }
}

#[tokio::test]
async fn rejected_uploads_make_room_for_new_clients() {
    let server = start_plaintext(ListenerLimits { max_connections: 8, ..Default::default() });
    let mut uploads: Vec<Box<dyn Io>> = Vec::new();
    for _ in 0..24 {
        let mut stream = connect(&server).await;
        send(&mut stream, upload_head(401, 4_000_000)).await;
        receive(&mut stream, 401).await;
        uploads.push(stream);
        for _ in 0..3 {
            for upload in &mut uploads {
                // The write fails once the server has evicted the connection.
                let _ = upload.write_all(b"x").await;
            }
            skip(1).await;
        }
    }
}

#[tokio::test]
async fn empty_line_after_a_request_does_not_start_the_head_timeout() {
    let server = start_plaintext(ListenerLimits::default());
    let mut stream = connect(&server).await;
    for _ in 0..2 {
        send(&mut stream, Request::get("/file")).await;
        receive(&mut stream, 200).await;
        stream.write_all(b"\r\n").await.unwrap();
        skip(1).await;
        skip(60).await;
    }
}

#[tokio::test]
async fn half_closed_client_gets_its_response() {
    let (plaintext, tls) = (start_plaintext(ListenerLimits::default()), TestNode::start());
    for mut stream in [connect(&plaintext).await, Box::new(tls.connect("http/1.1").await)] {
        send(&mut stream, upload_head(200, 2)).await;
        stream.write_all(b"hi").await.unwrap();
        stream.shutdown().await.unwrap();
        assert_eq!(receive(&mut stream, 200).await.body, b"hi");
        assert_closed(&mut stream).await;
    }
    for path in ["/large", "/wait/poll", "/wait/stream"] {
        let mut stream = connect(&plaintext).await;
        send(&mut stream, Request::get(path)).await;
        stream.shutdown().await.unwrap();
        receive(&mut stream, 200).await;
    }
}

#[tokio::test]
async fn disconnect_frees_waiting_requests() {
    let server = start_plaintext(ListenerLimits::default());
    // An event stream must end at once, or messages would count as delivered to it.
    for (kind, max_millis) in [("poll", 3_000), ("stream", 500), ("forever", 17_000)] {
        let mut stream = connect(&server).await;
        send(&mut stream, Request::get(&format!("/wait/{kind}"))).await;
        skip(1).await;
        skip(1).await;
        assert_eq!(server.inner().task_count(), 2, "{kind}");
        stream.shutdown().await.unwrap();
        pause();
        for _ in 0..max_millis / 100 {
            sleep(Duration::from_millis(100)).await;
        }
        resume();
        assert_eq!(server.inner().task_count(), 1, "{kind}");
    }
}

#[tokio::test]
async fn json_and_problem_responses_name_their_charset() {
    let node = TestNode::start();
    for (path, subtype) in [("/echo/me", "json"), ("/openapi.json", "json"), ("/x", "problem+json")]
    {
        let expected = format!("application/{subtype}; charset=utf-8");
        let response = node.send(Request::get(path)).await;
        assert_eq!(response.header("content-type"), Some(&*expected), "{path}");
    }
}

#[tokio::test]
async fn standard_request_headers_are_handled_or_rejected() {
    let server = start_plaintext(ListenerLimits::default());
    let put = |header| {
        format!("PUT /upload/200 HTTP/1.1\r\nhost: a\r\n{header}\r\ncontent-length: 2\r\n\r\nhi")
    };
    let get = |header| format!("GET /file HTTP/1.1\r\nhost: a\r\n{header}\r\n\r\n");
    let chunked = |coding| {
        format!(
            "PUT /upload/200 HTTP/1.1\r\nhost: a\r\ntransfer-encoding: {coding}\r\n\r\n2\r\nhi\r\n0\r\n\r\n"
        )
    };
    let mut wrong = Vec::new();
    for (request, status) in [
        ("GET /file HTTP/1.1\r\n\r\n".to_owned(), 400),
        ("GET /file HTTP/1.1\r\nhost: a b\r\n\r\n".to_owned(), 400),
        ("GET /file HTTP/1.0\r\n\r\n".to_owned(), 200),
        (get("host: b"), 400),
        (put("expect: miracle"), 417),
        (put("content-encoding: gzip"), 415),
        (put("content-encoding: UTF-8"), 200),
        (put("content-range: bytes 0-1/4"), 400),
        (put("if-match: \"v1\""), 412),
        (put("if-none-match: *"), 412),
        (put("if-none-match: \"v1\""), 200),
        (put("if-unmodified-since: Thu, 01 Jan 1970 00:00:00 GMT"), 200),
        (chunked("chunked"), 200),
        (chunked("gzip, chunked"), 501),
        (chunked("gzip"), 400),
        (get("if-match: \"v0\", \"v1\""), 200),
        (get("if-match: W/\"v1\""), 412),
        (get("if-none-match: \"v0\", W/\"v1\""), 304),
        (get("if-none-match: \"v0\""), 200),
        (get("range: bytes=0-1"), 200),
        (get("te: trailers, gzip\r\naccept-encoding: gzip"), 200),
        (get("connection: upgrade\r\nupgrade: h2c"), 200),
    ] {
        let response = raw::read_response(&mut raw::send(server.address, &request).await).await;
        if response.as_ref().is_none_or(|response| response.status != status) {
            wrong.push((request, response));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}
