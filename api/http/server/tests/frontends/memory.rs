//! Tests that memory counts toward the real client when all connections come from one proxy, and
//! that the server closes the connections of the largest holders when memory is exhausted.

use std::{io::ErrorKind, net::UdpSocket, sync::Arc, task::Context};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use heliograph_http_testkit::{Request, TestServer, raw, with_timeout};
use heliograph_server::{
    ClientContext, Frontend, FrontendContext, HttpResponse, ListenerLimits, MemoryReservation,
    Path, Port, Problem, RequestBody, ServerBuilder, sse_response, stream_response,
};
use heliograph_testkit::{eventually, secs};
use heliograph_websocket::{
    Protocol, SendBuffer, WebSocketConfig,
    codec::{Opcode, write_masked_frame},
};
use tokio::{io::AsyncWriteExt as _, net::TcpStream};
use utoipa_axum::routes;

use crate::{SERVER_NAME, TestNode};

const MAX_MEMORY_BYTES: usize = 4 << 20;
/// The memory that the greedy client holds.
const HELD_BYTES: usize = 1 << 20;
/// A reservation that fits beside [`HELD_BYTES`] only if another client holds those bytes.
const PROBE_BYTES: usize = HELD_BYTES + HELD_BYTES / 4;
/// An upload just below 1/16 of the memory, which may evict holders that are smaller than itself.
const UPLOAD_BYTES: usize = 240 << 10;
const GREEDY: &str = "192.0.2.1";
const HONEST: &str = "192.0.2.2";

/// A frontend that holds memory in each of the ways that the real frontends do.
struct MemoryFrontend;

impl Frontend for MemoryFrontend {
    fn name(&self) -> &'static str {
        "memory"
    }

    fn register(self: Box<Self>, _: &FrontendContext, builder: &mut ServerBuilder<'_>) {
        let mut routes = builder.routes(Port::Client);
        routes.add("upload", &(), routes!(upload));
        routes.page("/probe", "probe", &(), probe).page("/events/{bytes}", "events", &(), events);
        routes.page("/download", "download", &(), async || {
            stream_response(HELD_BYTES as u64, HELD_BYTES, stream::pending())
        });
        for (path, bytes) in [("/socket", 0), ("/session", HELD_BYTES)] {
            let config = WebSocketConfig::default();
            routes.websocket(path, "idle", config, &Arc::new(()), move |_, upgrade| {
                let mut reservation = upgrade.budget.reservation();
                reservation.try_resize(bytes).unwrap();
                Ok(Box::new(IdleProtocol { _reservation: reservation }))
            });
        }
    }
}

/// Reads the request body.
#[utoipa::path(put, path = "/upload")]
async fn upload(body: RequestBody) -> Result<(), Problem> {
    body.bytes(MAX_MEMORY_BYTES).await.map(drop)
}

async fn probe(client: ClientContext) -> Result<(), Problem> {
    client.reserve_memory(PROBE_BYTES).map(drop)
}

async fn events(Path(bytes): Path<usize>, client: ClientContext) -> HttpResponse {
    let reservation = client.reserve_memory(bytes).unwrap();
    sse_response(stream::pending().map(move |()| {
        let _held = &reservation;
        Ok(Bytes::new())
    }))
}

/// Holds memory from the handshake's budget, like a MOSA, MQTT or Mosaic session.
struct IdleProtocol {
    _reservation: MemoryReservation,
}

impl Protocol for IdleProtocol {
    fn poll(&mut self, _: &mut SendBuffer, _: &mut Context<'_>) {}
}

/// Starts a server that accepts both forwarding headers and the PROXY protocol from loopback.
fn start() -> TestServer {
    let mut port = TestServer::plaintext();
    port.limits.max_memory_bytes = MAX_MEMORY_BYTES;
    port.proxy_protocol.trusted_networks = vec!["127.0.0.1".parse().unwrap()];
    port.proxy_protocol.listeners = vec![port.listen];
    port.proxy_protocol.is_optional = true;
    TestServer::builder().client_port(port).frontend(MemoryFrontend).start()
}

/// Encodes a request as a proxy sends it for the client with the given address.
type Proxy = fn(Request, &str) -> Vec<u8>;

fn forwarding_header(request: Request, client: &str) -> Vec<u8> {
    request.header("x-forwarded-for", client).to_bytes()
}

fn proxy_protocol(request: Request, client: &str) -> Vec<u8> {
    [format!("PROXY TCP4 {client} 10.0.0.1 9 443\r\n").into_bytes(), request.to_bytes()].concat()
}

async fn read_status(stream: &mut TcpStream) -> u16 {
    raw::read_response(stream).await.unwrap().status
}

fn upgrade(path: &str) -> Request {
    Request::get(path)
        .header("upgrade", "websocket")
        .header("connection", "upgrade")
        .header("sec-websocket-version", 13)
        .header("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ==")
}

/// Sends `request` and then `data` for the greedy client, which must make the server hold
/// [`HELD_BYTES`]. Asserts that this memory limits the greedy client and no other client.
async fn assert_counts_toward_client(request: Request, data: &[u8]) {
    for proxy in [proxy_protocol as Proxy, forwarding_header] {
        let server = start();
        let probe = async |client: &str| {
            let request = proxy(Request::get("/probe"), client);
            read_status(&mut raw::send(server.address, request).await).await
        };
        assert_eq!(probe(GREEDY).await, 200);
        let mut held = raw::send(server.address, proxy(request.clone(), GREEDY)).await;
        with_timeout(held.write_all(data)).await.unwrap();
        eventually("the greedy client is rejected", secs(20), async || probe(GREEDY).await == 503)
            .await;
        assert_eq!(probe(HONEST).await, 200);
    }
}

#[tokio::test]
async fn incomplete_request_counts_toward_client_behind_proxy() {
    let request = Request::new("PUT", "/upload").header("content-length", HELD_BYTES + 1);
    assert_counts_toward_client(request, &vec![0; HELD_BYTES]).await;
}

#[tokio::test]
async fn unsent_response_counts_toward_client_behind_proxy() {
    assert_counts_toward_client(Request::get("/download"), &[]).await;
}

#[tokio::test]
async fn event_stream_counts_toward_client_behind_proxy() {
    assert_counts_toward_client(Request::get(&format!("/events/{HELD_BYTES}")), &[]).await;
}

#[tokio::test]
async fn websocket_session_counts_toward_client_behind_proxy() {
    assert_counts_toward_client(upgrade("/session"), &[]).await;
}

#[tokio::test]
async fn incomplete_websocket_message_counts_toward_client_behind_proxy() {
    let mut frame = Vec::new();
    write_masked_frame(&mut frame, Opcode::Binary, &vec![0; HELD_BYTES], [0; 4]);
    frame.pop();
    assert_counts_toward_client(upgrade("/socket"), &frame).await;
}

#[tokio::test]
async fn reused_proxy_connection_charges_each_request_to_its_own_client() {
    let server = start();
    let whole_share = Request::get(&format!("/events/{}", MAX_MEMORY_BYTES / 2));
    let mut held = raw::send(server.address, forwarding_header(whole_share, GREEDY)).await;
    assert_eq!(read_status(&mut held).await, 200);
    let mut reused = TcpStream::connect(server.address).await.unwrap();
    for (client, bytes, status) in [(GREEDY, 10, 200), (HONEST, 50_000, 200), (GREEDY, 50_000, 503)]
    {
        let request = Request::new("PUT", "/upload").body(vec![0; bytes]);
        with_timeout(reused.write_all(&forwarding_header(request, client))).await.unwrap();
        assert_eq!(read_status(&mut reused).await, status, "{bytes} bytes from {client}");
    }
}

/// Returns `true` if the server has neither sent more data nor closed the connection.
fn is_waiting(stream: &TcpStream) -> bool {
    stream.try_read(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
}

async fn assert_one_is_closed(streams: &[TcpStream]) {
    eventually("a hoarder is closed", secs(20), async || !streams.iter().all(is_waiting)).await;
}

/// Leaves a request body of `bytes` unfinished for each address in `hoarders`. Asserts that a large
/// upload from `honest` then succeeds, and that the server closes a hoarder's connection for it.
async fn assert_upload_evicts(hoarders: impl Iterator<Item = String>, bytes: usize, honest: &str) {
    let (server, mut held) = (start(), Vec::new());
    for hoarder in hoarders {
        let request = Request::new("PUT", "/upload").header("content-length", bytes + 1);
        let mut stream = raw::send(server.address, forwarding_header(request, &hoarder)).await;
        // The write may fail if the server has already rejected the request.
        let _ = with_timeout(stream.write_all(&vec![0; bytes])).await;
        held.push(stream);
        // The server runs on this thread and needs a few turns per read. Let it read the body.
        for _ in 0..bytes / 256 {
            tokio::task::yield_now().await;
        }
        held.retain(is_waiting);
    }
    // After 5 s, a holder can be evicted even for a client that holds more memory.
    tokio::time::pause();
    tokio::time::advance(secs(5)).await;
    tokio::time::resume();
    held.retain(is_waiting);
    let upload = Request::new("PUT", "/upload").body(vec![0; UPLOAD_BYTES]);
    let mut stream = raw::send(server.address, forwarding_header(upload, honest)).await;
    assert_eq!(read_status(&mut stream).await, 200);
    assert_one_is_closed(&held).await;
}

#[tokio::test]
async fn unfinished_bodies_from_14_addresses_do_not_block_upload() {
    let hoarders = (0..140).map(|number| format!("198.18.0.{}", number % 14));
    assert_upload_evicts(hoarders, 32 << 10, HONEST).await;
}

#[tokio::test]
async fn unfinished_bodies_from_300_addresses_do_not_block_upload() {
    let hoarders = (0..300).map(|number| format!("198.18.{}.{}", number / 100, number % 100));
    assert_upload_evicts(hoarders, 16 << 10, HONEST).await;
}

#[tokio::test]
async fn unfinished_bodies_from_ipv6_40_bit_prefix_do_not_block_upload_from_same_provider() {
    let hoarders = (0..256).map(|number| format!("2001:db8:1{number:02x}::1"));
    assert_upload_evicts(hoarders, 16 << 10, "2001:db8:200::1").await;
}

#[tokio::test]
async fn unfinished_bodies_do_not_block_upload_from_same_address() {
    assert_upload_evicts((0..70).map(|_| GREEDY.to_owned()), 32 << 10, GREEDY).await;
}

#[tokio::test]
async fn evicted_websocket_is_closed() {
    let (server, mut held) = (start(), Vec::new());
    for hoarder in ["198.18.0.1", "198.18.0.2", "198.18.0.3"] {
        let request = forwarding_header(upgrade("/session"), hoarder);
        let mut stream = raw::send(server.address, request).await;
        assert_eq!(read_status(&mut stream).await, 101);
        held.push(stream);
    }
    let request = Request::get(&format!("/events/{}", HELD_BYTES * 3 / 4));
    let mut stream = raw::send(server.address, forwarding_header(request, HONEST)).await;
    assert_eq!(read_status(&mut stream).await, 200);
    assert_one_is_closed(&held).await;
}

#[tokio::test]
async fn evicted_quic_connection_is_closed() {
    // Each connection reserves 128 KiB, so the fourth connection does not fit.
    let limits = ListenerLimits { max_memory_bytes: 512 << 10, ..ListenerLimits::default() };
    let (node, mut held) = (TestNode::with_limits(limits), Vec::new());
    for source in ["127.0.0.1:0", "127.0.0.1:0", "127.0.0.2:0", "127.0.0.3:0"] {
        let endpoint = node.quic_endpoint("echo");
        endpoint.rebind(UdpSocket::bind(source).unwrap()).unwrap();
        let connecting = endpoint.connect(node.dedicated_addr, SERVER_NAME).unwrap();
        held.push(with_timeout(connecting.into_future()).await.unwrap());
    }
    let is_closed = |connection: &quinn::Connection| connection.close_reason().is_some();
    eventually("a hoarder is closed", secs(20), async || held[..2].iter().any(is_closed)).await;
    assert!(!held[2..].iter().any(is_closed));
}

#[tokio::test]
async fn quic_connection_whose_tiny_frames_exceed_the_memory_is_closed() {
    let limits = ListenerLimits { max_memory_bytes: 512 << 10, ..ListenerLimits::default() };
    let node = TestNode::with_limits(limits);
    let connection = node.connect_quic("echo").await.unwrap();
    // The echo frontend never reads the second stream.
    let _first = connection.open_bi().await.unwrap();
    let (mut unread, _) = connection.open_bi().await.unwrap();
    for _ in 0..5_000 {
        let _ = unread.write(b"x").await;
        tokio::time::sleep(std::time::Duration::from_micros(100)).await;
        if connection.close_reason().is_some() {
            return;
        }
    }
    panic!("the connection is still open after {:?}", connection.stats().frame_tx);
}

#[tokio::test]
async fn read_buffers_of_idle_connections_count_toward_their_client() {
    let mut port = TestServer::plaintext();
    (port.limits.max_memory_bytes, port.trusted_proxies) = (MAX_MEMORY_BYTES, Vec::new());
    let server = TestServer::builder().client_port(port).frontend(MemoryFrontend).start();
    let probe = async || Request::get("/probe").send(server.address).await.status;
    assert_eq!(probe().await, 200);
    let request = Request::new("PUT", "/upload").body(vec![0; 64 << 10]).to_bytes();
    let mut idle = Vec::new();
    for _ in 0..HELD_BYTES / (64 << 10) {
        let mut stream = raw::send(server.address, request.clone()).await;
        assert_eq!(read_status(&mut stream).await, 200);
        idle.push(stream);
    }
    assert_eq!(probe().await, 503);
}

#[tokio::test]
async fn large_request_header_is_not_repeated_in_the_response() {
    let server = start();
    for (bytes, status) in [(100, 204), (20_000, 431)] {
        let request = Request::new("OPTIONS", "/upload");
        let request = request.header("access-control-request-headers", "x".repeat(bytes));
        request.send(server.address).await.expect_status(status);
    }
}

#[tokio::test]
async fn large_request_closes_its_connection_if_memory_is_short() {
    let (server, mut held) = (start(), Vec::new());
    let upload = async || {
        let request = Request::new("PUT", "/upload").body(vec![0; 64 << 10]);
        let request = proxy_protocol(request, HONEST);
        let response = raw::read_response(&mut raw::send(server.address, request).await).await;
        response.unwrap().expect_status(200).header("connection") == Some("close")
    };
    assert!(!upload().await);
    for hoarder in ["198.18.0.1", "198.18.0.2", "198.18.0.3"] {
        let request = forwarding_header(upgrade("/session"), hoarder);
        let mut stream = raw::send(server.address, request).await;
        assert_eq!(read_status(&mut stream).await, 101);
        held.push(stream);
    }
    assert!(upload().await);
}
