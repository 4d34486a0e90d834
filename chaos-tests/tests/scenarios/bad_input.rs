//! Checks that invalid input on real sockets gets a clear error and does not affect other clients.
//!
//! A normal workload runs in the background, and its history is checked at the end.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context as _, Result, ensure};
use futures_util::future::try_join_all;
use heliograph_chaos_tests::{
    checker::Expectation,
    clock::unix_seconds,
    cluster::ClusterOptions,
    scenario::Scenario,
    wire::{AckMode, Device, DialOptions, RestClient, ServerFrame, WireError, WsClient, register},
    workload::WorkloadConfig,
};
use hyper::StatusCode;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};

use crate::support::assert_passed;

/// Maximum time to wait for a response on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum time for the server to close an idle socket. The server's own timeouts are 10 s and 15
/// s.
const IDLE_CLOSE_TIMEOUT: Duration = Duration::from_secs(40);
/// Number of sockets per node that send nothing or an incomplete request.
const IDLE_SOCKETS: usize = 150;
/// Maximum heap growth of a node during the test. Buffering one oversized body would take 100 MB.
const MAX_HEAP_GROWTH_BYTES: u64 = 80 << 20;

const EXPECTATION: Expectation =
    Expectation::three_nodes(Duration::from_secs(5), Duration::from_secs(10));

/// The status and problem document of a response to a raw request.
#[derive(Debug)]
struct RawResponse {
    status: u16,
    problem: Value,
}

impl RawResponse {
    fn assert_problem(&self, status: u16, code: &str) -> Result<()> {
        ensure!(
            self.status == status && self.problem["code"] == code,
            "expected {status} {code}, got {self:?}"
        );
        for field in ["type", "title", "detail"] {
            ensure!(self.problem[field].is_string(), "{field} is missing: {self:?}");
        }
        ensure!(self.problem["status"] == status, "{self:?}");
        Ok(())
    }
}

/// Sends raw bytes and reads one response. The server may stop reading at any time.
async fn send_raw(node: SocketAddr, bytes: &[u8]) -> Result<RawResponse> {
    let exchange = async {
        let stream = TcpStream::connect(node).await?;
        let (mut reader, mut writer) = stream.into_split();
        // A write error only means that the server stopped reading. The response is what matters.
        let write = async { writer.write_all(bytes).await.err() };
        let (_, response) = tokio::join!(write, read_response(&mut reader));
        response
    };
    timeout(TIMEOUT, exchange).await.context("timed out waiting for a response")?
}

async fn read_response(reader: &mut (impl tokio::io::AsyncRead + Unpin)) -> Result<RawResponse> {
    let mut bytes = Vec::new();
    let mut chunk = [0; 4096];
    loop {
        let head_end = bytes.windows(4).position(|window| window == b"\r\n\r\n");
        if let Some(end) = head_end {
            let head = std::str::from_utf8(&bytes[..end])?.to_ascii_lowercase();
            let status =
                head.split(' ').nth(1).context("the response has no status code")?.parse()?;
            let length = head
                .lines()
                .find_map(|line| line.strip_prefix("content-length:"))
                .map_or(Ok(0), |length| length.trim().parse::<usize>())?;
            if bytes.len() >= end + 4 + length {
                let body = &bytes[end + 4..end + 4 + length];
                let problem = serde_json::from_slice(body).unwrap_or(Value::Null);
                let has_problem_type = head.contains("content-type: application/problem+json");
                ensure!(
                    has_problem_type || problem.is_null(),
                    "the problem document has the wrong content type: {head}"
                );
                return Ok(RawResponse { status, problem });
            }
        }
        let read = reader.read(&mut chunk).await?;
        ensure!(
            read > 0,
            "the connection closed after {} bytes, without a complete response",
            bytes.len()
        );
        bytes.extend_from_slice(&chunk[..read]);
    }
}

fn request_head(method: &str, path: &str, key: &str, extra: &str) -> String {
    format!(
        "{method} {path} HTTP/1.1\r\nhost: x\r\nx-mosa-timestamp: {}\r\n\
         authorization: Bearer {key}\r\n{extra}",
        unix_seconds()
    )
}

fn post_request(path: &str, key: &str, body: &str) -> Vec<u8> {
    let extra =
        format!("content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    request_head("POST", path, key, &extra).into_bytes()
}

const SEND_PATH: &str = "/api/v1/messages/send";

async fn check_invalid_bodies(node: SocketAddr, key: &str) -> Result<()> {
    let long = "x".repeat(10_000);
    let deep = "[".repeat(50_000);
    let bad = |body: Value| (body.to_string(), "validation_failed");
    let cases = [
        ("not json".to_owned(), "bad_json"),
        (String::new(), "bad_json"),
        ("[]".to_owned(), "bad_json"),
        (deep, "bad_json"),
        ("{\"recipient_id\":\"\\ud800\"}".to_owned(), "validation_failed"),
        bad(json!({})),
        bad(json!({"recipient_id": true, "message_id": "m", "content": "AA=="})),
        bad(json!({"recipient_id": "r", "message_id": "m"})),
        bad(json!({"recipient_id": "r", "message_id": "m", "content": "not base64!"})),
        bad(json!({"recipient_id": "r", "message_id": "m", "content": "A"})),
        bad(json!({"recipient_id": "r", "message_id": "m", "content": "AA==", "priority": [1]})),
        bad(json!({"recipient_id": long, "message_id": "m", "content": "AA=="})),
        bad(json!({"recipient_id": "r", "message_id": long, "content": "AA=="})),
        bad(json!({"recipient_id": "a\u{0}b", "message_id": "m", "content": "AA=="})),
    ];
    for (body, code) in cases {
        let preview: String = body.chars().take(80).collect();
        let response =
            send_raw(node, &post_request(SEND_PATH, key, &body)).await.context(preview.clone())?;
        // The server may also reject an empty body with 411 Length Required.
        if body.is_empty() && response.status == 411 {
            continue;
        }
        response.assert_problem(400, code).context(preview)?;
    }
    let register = json!({"device_id": long, "public_key": "zz"}).to_string();
    let response = send_raw(node, &post_request("/api/v1/auth/register", "", &register)).await?;
    response.assert_problem(400, "validation_failed")?;
    let acknowledge = json!({"message_ids": [true]}).to_string();
    let response =
        send_raw(node, &post_request("/api/v1/messages/acknowledge", key, &acknowledge)).await?;
    response.assert_problem(400, "validation_failed")
}

async fn check_invalid_headers(node: SocketAddr, key: &str) -> Result<()> {
    let flood: String = (0..100_000).map(|i| format!("x-{i}: y\r\n")).collect();
    let response =
        send_raw(node, request_head("GET", "/api/v1/gateway/status", key, &flood).as_bytes())
            .await?;
    ensure!(response.status == 431, "{response:?}");
    let oversized = format!("x-fat: {}\r\n\r\n", "y".repeat(1 << 20));
    let response =
        send_raw(node, request_head("GET", "/api/v1/gateway/status", key, &oversized).as_bytes())
            .await?;
    ensure!(response.status == 431, "{response:?}");
    let many_headers: String = (0..90).map(|i| format!("x-{i}: y\r\n")).collect();
    let many_headers =
        request_head("GET", "/api/v1/gateway/status", key, &format!("{many_headers}\r\n"));
    send_raw(node, many_headers.as_bytes()).await?.assert_problem(431, "headers_too_large")?;
    let long = format!("/api/v1/messages/receive/{}", "x".repeat(10_000));
    let response = send_raw(node, request_head("GET", &long, key, "\r\n").as_bytes()).await?;
    ensure!(
        (400..500).contains(&response.status) && response.problem["code"].is_string(),
        "{response:?}"
    );

    let json = "content-type: application/json\r\ncontent-length: 2\r\n\r\n{}";
    let with_timestamp = |header: &str| {
        format!("GET /api/v1/messages/receive/x HTTP/1.1\r\nhost: x\r\n{header}\r\n").into_bytes()
    };
    send_raw(node, &with_timestamp("")).await?.assert_problem(401, "timestamp_missing")?;
    send_raw(node, &with_timestamp("x-mosa-timestamp: soon\r\n"))
        .await?
        .assert_problem(401, "timestamp_invalid")?;
    send_raw(node, &with_timestamp("x-mosa-timestamp: 5\r\n"))
        .await?
        .assert_problem(401, "timestamp_skewed")?;
    let text =
        request_head("POST", SEND_PATH, key, &json.replace("application/json", "text/plain"));
    send_raw(node, text.as_bytes()).await?.assert_problem(415, "unsupported_media_type")?;
    let html = request_head("POST", SEND_PATH, key, &format!("accept: text/html\r\n{json}"));
    send_raw(node, html.as_bytes()).await?.assert_problem(406, "not_acceptable")?;
    let path = request_head("GET", "/api/v1/nothing", key, "\r\n");
    send_raw(node, path.as_bytes()).await?.assert_problem(404, "not_found")?;
    let method = request_head("GET", SEND_PATH, key, "\r\n");
    send_raw(node, method.as_bytes()).await?.assert_problem(405, "method_not_allowed")
}

async fn check_malformed_http(node: SocketAddr) -> Result<()> {
    for bytes in [
        &b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03 a TLS hello on a plain port\r\n\r\n"[..],
        b"\x00\x01\x02\x03\r\n\r\n",
        b"GET\r\n\r\n",
        b"GET / HTTP/9.9\r\nhost: x\r\n\r\n",
        b"POST / HTTP/1.1\r\nhost: x\r\ncontent-length: -1\r\n\r\n",
    ] {
        let response = send_raw(node, bytes).await.with_context(|| format!("{bytes:?}"))?;
        ensure!((400..600).contains(&response.status), "{response:?}");
    }
    Ok(())
}

/// Checks that an oversized body gets 413, both before any of it is sent and while it is being
/// sent.
async fn check_oversized_bodies(node: SocketAddr, key: &str) -> Result<()> {
    const BODY_BYTES: usize = 100_000_000;
    let extra = format!("content-type: application/json\r\ncontent-length: {BODY_BYTES}\r\n\r\n");
    let head_only = request_head("POST", SEND_PATH, key, &extra).into_bytes();
    send_raw(node, &head_only).await?.assert_problem(413, "body_too_large")?;
    let mut with_body = head_only.clone();
    with_body.resize(head_only.len() + BODY_BYTES, b'x');
    send_raw(node, &with_body).await?.assert_problem(413, "body_too_large")?;
    let extra = "content-type: application/json\r\ntransfer-encoding: chunked\r\n\r\n";
    let mut chunked = request_head("POST", SEND_PATH, key, extra).into_bytes();
    for _ in 0..BODY_BYTES / 0x10000 {
        chunked.extend_from_slice(b"10000\r\n");
        chunked.resize(chunked.len() + 0x10000, b'x');
        chunked.extend_from_slice(b"\r\n");
    }
    send_raw(node, &chunked).await?.assert_problem(413, "body_too_large")
}

async fn expect_close_code(socket: &mut WsClient, expected: u16) -> Result<()> {
    let closed = async {
        loop {
            match socket.next().await {
                Ok(_) => {}
                Err(WireError::Closed { code }) => {
                    ensure!(code == Some(expected), "expected close code {expected}, got {code:?}");
                    return Ok(());
                }
                Err(error) => return Err(error.into()),
            }
        }
    };
    timeout(TIMEOUT, closed)
        .await
        .with_context(|| format!("timed out waiting for close code {expected}"))?
}

async fn assert_key_rejected(node: SocketAddr, key: &str) -> Result<()> {
    send_raw(node, &post_request(SEND_PATH, key, "{}"))
        .await?
        .assert_problem(401, "token_invalid")?;
    match WsClient::connect(DialOptions::new(node, TIMEOUT), key, AckMode::Explicit).await {
        Err(WireError::UnexpectedResponse { body, .. }) => {
            ensure!(body["type"] == "auth_error" && body["code"] == "token_invalid", "{body}");
        }
        other => anyhow::bail!("expected the invalid API key to be rejected, got {other:?}"),
    }
    let mut socket = WsClient::connect_unauthenticated(DialOptions::new(node, TIMEOUT)).await?;
    socket.send(&json!({"type": "auth", "token": key})).await?;
    expect_close_code(&mut socket, 3000).await
}

async fn check_invalid_keys(nodes: &[SocketAddr], device: &Device) -> Result<()> {
    // Try a well-formed but wrong API key, two malformed keys, and a huge key.
    let ending_in_a = format!("{}A", &device.api_key[..device.api_key.len() - 1]);
    let ending_in_b = format!("{}B", &device.api_key[..device.api_key.len() - 1]);
    let wrong_key = if ending_in_a == device.api_key { ending_in_b } else { ending_in_a };
    for key in [wrong_key.as_str(), "hg1_", "x", &"k".repeat(10_000)] {
        assert_key_rejected(nodes[0], key)
            .await
            .with_context(|| format!("API key of {} bytes", key.len()))?;
    }
    let without_key = request_head("GET", "/api/v1/messages/receive/x", "", "\r\n");
    let without_key = without_key.replace("authorization: Bearer \r\n", "");
    send_raw(nodes[0], without_key.as_bytes()).await?.assert_problem(401, "token_missing")?;

    // A valid API key must not give access to another device's mailbox.
    let reply = device.rest_client(nodes[1]).get("/api/v1/messages/receive/other", TIMEOUT).await?;
    ensure!(reply.status == StatusCode::FORBIDDEN && reply.code() == "forbidden", "{reply:?}");

    // Revoking an API key closes its WebSocket on another node, and all nodes reject the key
    // afterward.
    let revoked = register(&mut RestClient::new(nodes[1], None), "to-be-revoked", TIMEOUT).await?;
    let mut live =
        WsClient::connect(DialOptions::new(nodes[2], TIMEOUT), &revoked.api_key, AckMode::Explicit)
            .await?;
    let mut rest = revoked.rest_client(nodes[0]);
    let reply = rest.post("/api/v1/auth/revoke", &json!({}), TIMEOUT).await?;
    ensure!(reply.status.is_success(), "{reply:?}");
    expect_close_code(&mut live, 4401).await?;
    for node in nodes {
        assert_key_rejected(*node, &revoked.api_key).await.context("revoked")?;
    }
    Ok(())
}

async fn check_invalid_frames(node: SocketAddr, device: &Device) -> Result<()> {
    let dial = DialOptions::new(node, TIMEOUT);
    let mut unauthenticated = WsClient::connect_unauthenticated(dial.clone()).await?;
    unauthenticated
        .send(&json!({"type": "message", "recipient_id": "r", "content": "AA=="}))
        .await?;
    match timeout(TIMEOUT, unauthenticated.next()).await?? {
        ServerFrame::Other(response) => {
            ensure!(response["type"] == "auth_error", "{response}");
            ensure!(response["code"] == "auth_required", "{response}");
        }
        other => anyhow::bail!("{other:?}"),
    }
    expect_close_code(&mut unauthenticated, 3000).await?;

    let mut socket = WsClient::connect(dial.clone(), &device.api_key, AckMode::Explicit).await?;
    let long = "x".repeat(10_000);
    for (frame, code) in [
        (json!({"type": "no-such"}), "unknown_type"),
        (json!({}), "unknown_type"),
        (json!({"type": "message", "content": "AA=="}), "validation_failed"),
        (json!({"type": "message", "recipient_id": long, "content": "AA=="}), "validation_failed"),
        (json!({"type": "message", "recipient_id": "r", "content": "?"}), "validation_failed"),
        (json!({"type": "ack", "message_ids": 7}), "validation_failed"),
        (json!({"type": "auth", "token": device.api_key}), "already_authenticated"),
    ] {
        socket.send(&frame).await?;
        match timeout(TIMEOUT, socket.next()).await?? {
            ServerFrame::Other(response) => {
                ensure!(
                    response["type"] == "error" && response["code"] == code,
                    "{code}: {response}"
                );
            }
            other => anyhow::bail!("{frame}: {other:?}"),
        }
    }
    // The WebSocket must still accept a valid message after the invalid frames.
    let id = format!("alive-{}", node.port());
    let frame = json!({"type": "message", "recipient_id": "r", "content": "AA==",
        "message_id": id});
    socket.send(&frame).await?;
    let response = timeout(TIMEOUT, socket.next()).await??;
    ensure!(response == ServerFrame::Accepted { message_id: id }, "{response:?}");
    socket.send_text("{not json".to_owned()).await?;
    expect_close_code(&mut socket, 1007).await?;

    let mut socket = WsClient::connect(dial, &device.api_key, AckMode::Explicit).await?;
    // The server may close the connection before the whole frame is written.
    let _ = socket.send_text("x".repeat(4 << 20)).await;
    match expect_close_code(&mut socket, 1009).await {
        Ok(()) => Ok(()),
        // The client may fail to read the close frame because its own frame is only partly written.
        Err(error) if error.downcast_ref::<WireError>().is_some() => Ok(()),
        Err(error) => Err(error),
    }
}

/// Checks that numbers at the limits of their range do not cause an overflow panic.
async fn check_extreme_numbers(node: SocketAddr, device: &Device) -> Result<()> {
    const MAX: u64 = u64::MAX;
    let key = &device.api_key;
    for ttl in [json!(0), json!(-1), json!(MAX), json!(1e300), json!("9".repeat(40))] {
        let body = json!({"recipient_id": "r", "message_id": "m", "content": "AA==",
            "ttl_seconds": ttl});
        let response = send_raw(node, &post_request(SEND_PATH, key, &body.to_string())).await?;
        response.assert_problem(400, "validation_failed").with_context(|| ttl.to_string())?;
    }
    let mut rest = device.rest_client(node);
    let receive_path = format!("/api/v1/messages/receive/{}", device.id);
    for query in [format!("limit={MAX}"), format!("wait={MAX}"), "after=low:-1".to_owned()] {
        let reply = rest.get(&format!("{receive_path}?{query}"), TIMEOUT).await?;
        ensure!(reply.code() == "validation_failed", "{query}: {reply:?}");
    }
    let positions = ["low", "normal", "high", "urgent"].map(|priority| (priority, MAX));
    for (priority, seq) in positions {
        let reply = rest.get(&format!("{receive_path}?after={priority}:{seq}"), TIMEOUT).await?;
        ensure!(reply.status == StatusCode::OK, "{reply:?}");
    }
    let seqs = json!(positions.map(|(priority, seq)| json!({"priority": priority, "seq": seq})));
    let path = "/api/v1/messages/acknowledge";
    let reply = rest.post(path, &json!({"seqs": seqs}), TIMEOUT).await?;
    ensure!(reply.status == StatusCode::OK && reply.body["acknowledged"] == 0, "{reply:?}");

    // Connect as a device that reports `u64::MAX` as the last sequence number it has received. The
    // device must still get new messages.
    let mut socket = WsClient::connect_unauthenticated(DialOptions::new(node, TIMEOUT)).await?;
    let auth = json!({"type": "auth", "token": key, "ack": "explicit", "received": seqs});
    socket.send(&auth).await?;
    socket.send(&json!({"type": "ack", "seqs": seqs})).await?;
    let id = format!("numbers-{}", node.port());
    let to_self = json!({"type": "message", "recipient_id": device.id, "content": "AA==",
        "message_id": id});
    socket.send(&to_self).await?;
    loop {
        match timeout(TIMEOUT, socket.next()).await?? {
            ServerFrame::Message(message) if message.message_id == id => break,
            ServerFrame::Other(response) if response["type"] == "error" => {
                anyhow::bail!("{response}")
            }
            _ => {}
        }
    }
    // Acknowledge the message so that it is not delivered to the next connection.
    let reply = rest.post(path, &json!({"message_ids": [id]}), TIMEOUT).await?;
    ensure!(reply.body["acknowledged"] == 1, "{reply:?}");
    Ok(())
}

/// Opens sockets that send nothing, half a request, or nothing after a WebSocket upgrade.
async fn open_idle_sockets(node: SocketAddr) -> Result<Vec<TcpStream>> {
    const UPGRADE: &str = "GET /ws HTTP/1.1\r\nhost: x\r\nupgrade: websocket\r\n\
        connection: upgrade\r\nsec-websocket-version: 13\r\n\
        sec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
    let body = format!(
        "POST {SEND_PATH} HTTP/1.1\r\nhost: x\r\nx-mosa-timestamp: {}\r\n\
         content-type: application/json\r\ncontent-length: 50\r\n\r\n{{\"half\":",
        unix_seconds()
    );
    let texts = ["", "GET /api/v1/gat", UPGRADE, &body];
    let open = (0..IDLE_SOCKETS).map(|i| {
        let text = texts[i % texts.len()];
        async move {
            let mut stream = TcpStream::connect(node).await?;
            stream.write_all(text.as_bytes()).await?;
            Ok::<_, anyhow::Error>(stream)
        }
    });
    try_join_all(open).await
}

/// Waits until the server has closed all of the given sockets.
async fn wait_for_close(streams: Vec<TcpStream>) -> Result<()> {
    let drains = streams.into_iter().map(|mut stream| async move {
        let mut chunk = [0; 1024];
        // Read and discard data until the server closes the socket, because the server may send a
        // response first. A connection reset also counts as closed.
        while matches!(stream.read(&mut chunk).await, Ok(read) if read > 0) {}
    });
    let all = futures_util::future::join_all(drains);
    timeout(IDLE_CLOSE_TIMEOUT, all).await.context("the server did not close the idle sockets")?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn bad_input_is_rejected_without_affecting_other_clients() -> Result<()> {
    let mut scenario =
        Scenario::start(ClusterOptions::three_nodes("bad-input"), WorkloadConfig::light()).await?;
    scenario.workload.driver.start_recipients();
    scenario.run_traffic(Duration::from_secs(1)).await?;
    let nodes = scenario.cluster.client_addresses();
    let device = register(&mut RestClient::new(nodes[0], None), "rude", TIMEOUT).await?;
    let before: Vec<u64> = heap_sizes(&scenario)?;
    let idle_sockets = try_join_all(nodes.iter().map(|node| open_idle_sockets(*node))).await?;
    let outcome = run_all_checks(&nodes, &device).await;
    if outcome.is_err() {
        scenario.cluster.keep_logs();
    }
    outcome?;
    // Check that no node has restarted, and that no node has kept the oversized request bodies in
    // memory.
    for (before, after) in before.iter().zip(heap_sizes(&scenario)?) {
        ensure!(
            after < before + MAX_HEAP_GROWTH_BYTES,
            "a node's heap grew from {before} to {after}"
        );
    }
    wait_for_close(idle_sockets.into_iter().flatten().collect()).await?;
    for node in scenario.cluster.nodes() {
        let log = std::fs::read_to_string(&node.log)?;
        ensure!(!log.contains("panicked"), "node {} panicked: {log}", node.id);
    }
    scenario.run_traffic(Duration::from_secs(1)).await?;
    let (verdict, report) = scenario.finish(&EXPECTATION).await?;
    assert_passed(&verdict, &report)
}

async fn run_all_checks(nodes: &[SocketAddr], device: &Device) -> Result<()> {
    let mut outcomes = vec![
        check_invalid_bodies(nodes[0], &device.api_key).await.context("bodies"),
        check_invalid_headers(nodes[1], &device.api_key).await.context("headers"),
        check_malformed_http(nodes[2]).await.context("garbage"),
        check_oversized_bodies(nodes[0], &device.api_key).await.context("oversized bodies"),
        check_invalid_keys(nodes, device).await.context("keys"),
        check_extreme_numbers(nodes[1], device).await.context("numbers"),
    ];
    for node in nodes {
        outcomes.push(check_invalid_frames(*node, device).await.context("frames"));
    }
    // Report all failed checks, not only the first.
    let errors: Vec<_> = outcomes.into_iter().filter_map(Result::err).collect();
    ensure!(errors.is_empty(), "{errors:#?}");
    Ok(())
}

fn heap_sizes(scenario: &Scenario) -> Result<Vec<u64>> {
    let ids = scenario.cluster.nodes().iter().map(|node| node.id);
    ids.map(|id| Ok(scenario.cluster.usage(id)?.anonymous_bytes)).collect()
}
