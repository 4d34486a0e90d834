//! Tests for the details of HTTP/1.1 that real clients depend on, with raw sockets.

use std::time::Duration;

use axum::response::IntoResponse;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use heliograph_server::{
    ClientContext, Frontend, FrontendContext, HttpResponse, Io, ListenerConfig, ListenerLimits,
    Path, Port, Problem, RequestBody, Security, Server, ServerBuilder, codes, sse_response,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::{pause, resume, sleep},
};
use utoipa_axum::routes;

use crate::{TestNode, start_server, with_timeout};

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

fn start_plaintext(limits: ListenerLimits) -> Server {
    let config = ListenerConfig::new("127.0.0.1:0".parse().unwrap(), Security::Plaintext);
    start_server(vec![Box::new(ProtocolFrontend)], ListenerConfig { limits, ..config }).unwrap().0
}

async fn connect(server: &Server) -> Box<dyn Io> {
    let stream = TcpStream::connect(server.local_addr()).await.unwrap();
    // Otherwise the kernel holds back small writes while a test skips time.
    stream.set_nodelay(true).unwrap();
    Box::new(stream)
}

/// Sends a request head. `headers` ends with CRLF unless it is empty.
async fn send(stream: &mut Box<dyn Io>, line: &str, headers: &str) {
    let head = format!("{line} HTTP/1.1\r\nhost: a\r\n{headers}\r\n");
    stream.write_all(head.as_bytes()).await.unwrap();
}

/// Reads one response and returns its text, which is empty if the connection is closed.
async fn receive(stream: &mut Box<dyn Io>) -> String {
    let mut text = String::new();
    while !text.ends_with("\r\n\r\n") {
        let Ok(byte) = with_timeout(stream.read_u8()).await else { return text };
        text.push(byte.into());
    }
    let length = text.lines().find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
    with_timeout(stream.read_exact(&mut body)).await.unwrap();
    text + str::from_utf8(&body).unwrap()
}

#[track_caller]
fn assert_status(response: &str, status: u16) {
    assert_eq!(response.get(9..12), Some(status.to_string().as_str()), "{response:?}");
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
        for expect in ["", "expect: 100-continue\r\n"] {
            for mut stream in [connect(&plaintext).await, Box::new(tls.connect("http/1.1").await)] {
                let headers = format!("content-length: {}\r\n{expect}", body.len());
                send(&mut stream, &format!("PUT /upload/{status}"), &headers).await;
                for part in body.chunks(64 * 1024) {
                    with_timeout(stream.write_all(part)).await.unwrap();
                    tokio::task::yield_now().await;
                }
                let response = receive(&mut stream).await;
                assert_status(&response, status);
                assert!(response.contains("connection: close"), "{response}");
            }
        }
    }
}

#[tokio::test]
async fn rejected_upload_that_never_ends_is_closed() {
    let server = start_plaintext(ListenerLimits::default());
    let mut stream = connect(&server).await;
    send(&mut stream, "PUT /upload/401", "content-length: 4000000\r\n").await;
    assert_status(&receive(&mut stream).await, 401);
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
    send(&mut stream, "PUT /upload/429", "content-length: 2\r\n").await;
    tokio::task::yield_now().await;
    skip(0).await;
    stream.write_all(b"hi").await.unwrap();
    assert_status(&receive(&mut stream).await, 429);
    send(&mut stream, "GET /file", "").await;
    assert_status(&receive(&mut stream).await, 200);
}

#[tokio::test]
async fn continue_is_sent_only_if_the_body_is_wanted() {
    let server = start_plaintext(ListenerLimits::default());
    let (mut stream, headers) =
        (connect(&server).await, "content-length: 2\r\nexpect: 100-continue\r\n");
    send(&mut stream, "PUT /upload/200", headers).await;
    assert_status(&receive(&mut stream).await, 100);
    stream.write_all(b"hi").await.unwrap();
    assert_status(&receive(&mut stream).await, 200);
    send(&mut stream, "PUT /upload/401", headers).await;
    assert_status(&receive(&mut stream).await, 401);
}

#[tokio::test]
async fn idle_connection_outlasts_load_balancer_timeouts_but_slow_head_does_not() {
    let server = start_plaintext(ListenerLimits::default());
    let mut streams = [connect(&server).await, connect(&server).await];
    for idle_seconds in [0, 600] {
        skip(idle_seconds).await;
        for stream in &mut streams {
            send(stream, "GET /file", "").await;
            assert_status(&receive(stream).await, 200);
        }
    }
    let [idle, slow] = &mut streams;
    slow.write_all(b"GET /file HT").await.unwrap();
    skip(1).await;
    skip(16).await;
    assert_status(&receive(slow).await, 408);
    skip(610).await;
    assert_eq!(receive(idle).await, "");
}

#[tokio::test]
async fn idle_connections_make_room_for_new_clients() {
    let server = start_plaintext(ListenerLimits { max_connections: 8, ..Default::default() });
    let mut idle = Vec::new();
    for _ in 0..24 {
        let mut stream = connect(&server).await;
        send(&mut stream, "GET /file", "").await;
        assert_status(&receive(&mut stream).await, 200);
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
        send(&mut stream, "PUT /upload/401", "content-length: 4000000\r\n").await;
        assert_status(&receive(&mut stream).await, 401);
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
        send(&mut stream, "GET /file", "").await;
        assert_status(&receive(&mut stream).await, 200);
        stream.write_all(b"\r\n").await.unwrap();
        skip(1).await;
        skip(60).await;
    }
}

#[tokio::test]
async fn half_closed_client_gets_its_response() {
    let (plaintext, tls) = (start_plaintext(ListenerLimits::default()), TestNode::start());
    for mut stream in [connect(&plaintext).await, Box::new(tls.connect("http/1.1").await)] {
        send(&mut stream, "PUT /upload/200", "content-length: 2\r\n").await;
        stream.write_all(b"hi").await.unwrap();
        stream.shutdown().await.unwrap();
        assert!(receive(&mut stream).await.ends_with("\r\n\r\nhi"));
        assert_eq!(receive(&mut stream).await, "");
    }
    for path in ["/large", "/wait/poll", "/wait/stream"] {
        let mut stream = connect(&plaintext).await;
        send(&mut stream, &format!("GET {path}"), "").await;
        stream.shutdown().await.unwrap();
        assert_status(&receive(&mut stream).await, 200);
    }
}

#[tokio::test]
async fn disconnect_frees_waiting_requests() {
    let server = start_plaintext(ListenerLimits::default());
    // An event stream must end at once, or messages would count as delivered to it.
    for (kind, max_millis) in [("poll", 3_000), ("stream", 500), ("forever", 17_000)] {
        let mut stream = connect(&server).await;
        send(&mut stream, &format!("GET /wait/{kind}"), "").await;
        skip(1).await;
        skip(1).await;
        assert_eq!(server.task_count(), 2, "{kind}");
        stream.shutdown().await.unwrap();
        pause();
        for _ in 0..max_millis / 100 {
            sleep(Duration::from_millis(100)).await;
        }
        resume();
        assert_eq!(server.task_count(), 1, "{kind}");
    }
}

#[tokio::test]
async fn json_and_problem_responses_name_their_charset() {
    let node = TestNode::start();
    let mut stream: Box<dyn Io> = Box::new(node.connect("http/1.1").await);
    for (path, subtype) in [("/echo/me", "json"), ("/openapi.json", "json"), ("/x", "problem+json")]
    {
        send(&mut stream, &format!("GET {path}"), "").await;
        let expected = format!("content-type: application/{subtype}; charset=utf-8\r\n");
        assert!(receive(&mut stream).await.contains(&expected), "{path}");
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
        ("GET /file HTTP/1.1\r\n\r\n".to_owned(), "400"),
        ("GET /file HTTP/1.1\r\nhost: a b\r\n\r\n".to_owned(), "400"),
        ("GET /file HTTP/1.0\r\n\r\n".to_owned(), "200"),
        (get("host: b"), "400"),
        (put("expect: miracle"), "417"),
        (put("content-encoding: gzip"), "415"),
        (put("content-encoding: UTF-8"), "200"),
        (put("content-range: bytes 0-1/4"), "400"),
        (put("if-match: \"v1\""), "412"),
        (put("if-none-match: *"), "412"),
        (put("if-none-match: \"v1\""), "200"),
        (put("if-unmodified-since: Thu, 01 Jan 1970 00:00:00 GMT"), "200"),
        (chunked("chunked"), "200"),
        (chunked("gzip, chunked"), "501"),
        (chunked("gzip"), "400"),
        (get("if-match: \"v0\", \"v1\""), "200"),
        (get("if-match: W/\"v1\""), "412"),
        (get("if-none-match: \"v0\", W/\"v1\""), "304"),
        (get("if-none-match: \"v0\""), "200"),
        (get("range: bytes=0-1"), "200"),
        (get("te: trailers, gzip\r\naccept-encoding: gzip"), "200"),
        (get("connection: upgrade\r\nupgrade: h2c"), "200"),
    ] {
        let mut stream = connect(&server).await;
        stream.write_all(request.as_bytes()).await.unwrap();
        let response = receive(&mut stream).await;
        if response.get(9..12) != Some(status) {
            wrong.push((request, response));
        }
    }
    assert_eq!(wrong, []);
}
