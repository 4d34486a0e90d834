//! Tests that memory counts toward the real client when all connections come from one proxy.

use std::{sync::Arc, task::Context};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use heliograph_http_testkit::{Request, TestServer, raw, with_timeout};
use heliograph_server::{
    ClientContext, Frontend, FrontendContext, HttpResponse, MemoryReservation, Path, Port, Problem,
    RequestBody, ServerBuilder, sse_response, stream_response,
};
use heliograph_testkit::{eventually, secs};
use heliograph_websocket::{
    Protocol, SendBuffer, WebSocketConfig,
    codec::{Opcode, write_masked_frame},
};
use tokio::{io::AsyncWriteExt as _, net::TcpStream};
use utoipa_axum::routes;

const MAX_MEMORY_BYTES: usize = 4 << 20;
/// The memory that the greedy client holds.
const HELD_BYTES: usize = 1 << 20;
/// A reservation that fits beside [`HELD_BYTES`] only if another client holds those bytes.
const PROBE_BYTES: usize = HELD_BYTES + HELD_BYTES / 4;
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
