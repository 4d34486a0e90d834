//! Tests that a frontend's handlers are reachable over HTTP, WebSocket, TCP, TLS and QUIC.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod echo;
mod limits;
mod protocol;
mod proxy_protocol;
mod routing;
mod supervision;

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use echo::EchoFrontend;
use futures_util::{SinkExt as _, StreamExt as _};

use heliograph_cluster_api::Connectivity;
use heliograph_server::{
    Frontend, HealthFrontend, ListenerConfig, ListenerLimits, PemSource, Port, Security, Server,
    ServerConfig, ServerStartError, Subnet, TlsConfig,
};
use heliograph_testkit::{InMemoryRelay, free_addr};
use metrics_exporter_prometheus::PrometheusBuilder;
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::{TcpSocket, TcpStream},
    time::timeout,
};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_tungstenite::{
    client_async,
    tungstenite::{Error as WsError, Message, client::IntoClientRequest as _},
};
use tokio_util::sync::CancellationToken;

const SERVER_NAME: &str = "relay.test";

/// A server with the echo frontend, and the root certificate that clients need to trust it.
struct TestNode {
    server: Server,
    root: CertificateDer<'static>,
    dedicated_addr: SocketAddr,
    stop: tokio_util::sync::DropGuard,
}

fn start_server(
    frontends: Vec<Box<dyn Frontend>>,
    port: ListenerConfig,
) -> Result<(Server, CancellationToken), ServerStartError> {
    let stop = CancellationToken::new();
    let config =
        ServerConfig { client: port, admin: None, health: Some("127.0.0.1:0".parse().unwrap()) };
    Ok((Server::start(config, heliograph_testkit::cluster(), frontends, stop.clone())?, stop))
}

impl TestNode {
    fn start() -> Self {
        Self::with_limits(ListenerLimits::default())
    }

    fn with_limits(limits: ListenerLimits) -> Self {
        let generated = rcgen::generate_simple_self_signed(vec![SERVER_NAME.to_owned()]).unwrap();
        let tls = TlsConfig {
            certificate: PemSource::Bytes(generated.cert.pem().into_bytes()),
            key: PemSource::Bytes(generated.signing_key.serialize_pem().into_bytes()),
        };
        let dedicated_addr = free_addr();
        let metrics = PrometheusBuilder::new().build_recorder().handle();
        let health = HealthFrontend::new(metrics, Subnet::private());
        let listen = "127.0.0.1:0".parse().unwrap();
        let tls = Security::Tls(tls);
        let port = ListenerConfig { limits, ..ListenerConfig::new(listen, tls.clone()) };
        let (server, stop) = start_server(
            vec![
                Box::new(EchoFrontend(dedicated_addr, tls)),
                Box::new(health),
                Box::new(routing::RoutingFrontend),
                Box::new(protocol::ProtocolFrontend),
            ],
            port,
        )
        .unwrap();
        Self { server, root: generated.cert.der().clone(), dedicated_addr, stop: stop.drop_guard() }
    }

    fn client_tls_config(&self, protocol: &str) -> rustls::ClientConfig {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(self.root.clone()).unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = rustls::ClientConfig::builder_with_provider(provider);
        let config = config.with_safe_default_protocol_versions().unwrap();
        let mut config = config.with_root_certificates(roots).with_no_client_auth();
        config.alpn_protocols = vec![protocol.into()];
        config
    }

    async fn connect(&self, protocol: &str) -> TlsStream<TcpStream> {
        let tcp = TcpStream::connect(self.server.local_addr()).await.unwrap();
        self.tls_handshake(protocol, tcp).await.unwrap()
    }

    async fn tls_handshake(
        &self,
        protocol: &str,
        tcp: TcpStream,
    ) -> io::Result<TlsStream<TcpStream>> {
        let connector = TlsConnector::from(Arc::new(self.client_tls_config(protocol)));
        connector.connect(ServerName::try_from(SERVER_NAME).unwrap(), tcp).await
    }

    /// Returns a QUIC client endpoint that offers `protocol` through ALPN.
    fn quic_endpoint(&self, protocol: &str) -> quinn::Endpoint {
        let crypto =
            quinn::crypto::rustls::QuicClientConfig::try_from(self.client_tls_config(protocol))
                .unwrap();
        let mut client = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
        client.set_default_client_config(quinn::ClientConfig::new(Arc::new(crypto)));
        client
    }

    async fn connect_quic(
        &self,
        protocol: &str,
    ) -> Result<quinn::Connection, quinn::ConnectionError> {
        let connecting =
            self.quic_endpoint(protocol).connect(self.server.local_addr(), SERVER_NAME).unwrap();
        with_timeout(connecting.into_future()).await
    }

    /// Sends an HTTP request and returns the response's status and body.
    async fn request(&self, request: &str) -> (u16, String) {
        exchange(self.connect("http/1.1").await, request).await
    }
}

async fn exchange(mut stream: impl AsyncRead + AsyncWrite + Unpin, request: &str) -> (u16, String) {
    let (line, rest) = request.split_once('\n').unwrap_or((request, "\n"));
    let text = format!("{line} HTTP/1.1\r\nhost: {SERVER_NAME}\r\nconnection: close\r\n{rest}");
    stream.write_all(text.as_bytes()).await.unwrap();
    let mut response = Vec::new();
    // The server may close the connection without a TLS `close_notify`.
    let _ = with_timeout(stream.read_to_end(&mut response)).await;
    let response = String::from_utf8(response).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}

async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    timeout(Duration::from_secs(20), future).await.expect("the operation should finish within 20 s")
}

async fn assert_echoes(mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    for payload in [b"first", b"again"] {
        stream.write_all(payload).await.unwrap();
        let mut echoed = [0; 5];
        with_timeout(stream.read_exact(&mut echoed)).await.unwrap();
        assert_eq!(&echoed, payload);
    }
}

#[tokio::test]
async fn http_routes_respond_and_idempotent_retry_counts_once() {
    let node = TestNode::start();
    let post = "POST /echo/me\nidempotency-key: 1\r\ncontent-length: 2\r\n\r\nhi";
    for _ in 0..4 {
        assert_eq!(node.request(post).await, (200, "hi".into()));
    }
    let other = post.replace("key: 1", "key: 2");
    assert_eq!(node.request(&other).await.0, 200);
    assert_eq!(node.request("GET /echo/me").await, (200, "2".into()));
    assert_eq!(node.request(&post.replace("POST", "PUT")).await.0, 200);
    assert_eq!(
        node.request("GET /echo/me").await,
        (200, "3".into()),
        "the same idempotency key with another method should count separately"
    );
    assert_eq!(
        node.request("GET /echo/%6De").await,
        (200, "3".into()),
        "the path parameter should be percent-decoded"
    );
    assert_eq!(node.request("GET /echo/other").await, (200, "0".into()));
    let (status, body) = node.request("GET /nowhere").await;
    assert_eq!((status, body.contains("not_found")), (404, true));
    assert_eq!(node.request("DELETE /echo/me").await.0, 405);
}

#[tokio::test]
async fn websocket_echoes_text_and_binary() {
    let node = TestNode::start();
    let mut request = format!("wss://{SERVER_NAME}/echo").into_client_request().unwrap();
    request.headers_mut().insert("sec-websocket-protocol", "unknown, echo".parse().unwrap());
    let (mut socket, response) =
        client_async(request, node.connect("http/1.1").await).await.unwrap();
    assert_eq!(response.headers()["sec-websocket-protocol"], "echo");
    for message in [Message::text("héllo"), Message::binary(vec![0, 255])] {
        socket.send(message.clone()).await.unwrap();
        assert_eq!(with_timeout(socket.next()).await.unwrap().unwrap(), message);
    }
    assert_eq!(node.request("GET /echo/websocket").await, (200, "2".into()));
}

#[tokio::test]
async fn streams_are_routed_by_alpn_or_dedicated_port() {
    let node = TestNode::start();
    assert_echoes(node.connect("echo").await).await;
    assert_echoes(TcpStream::connect(node.dedicated_addr).await.unwrap()).await;
    assert_eq!(node.request("GET /echo/stream").await, (200, "4".into()));
}

/// Connects from 127.0.0.2, which is not allowed to use plaintext.
async fn connect_from_other_ip(port: SocketAddr) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.2:0".parse().unwrap()).unwrap();
    socket.connect(port).await.unwrap()
}

#[tokio::test]
async fn plaintext_is_accepted_only_from_allowed_networks() {
    let node = TestNode::start();
    let local = TcpStream::connect(node.dedicated_addr).await.unwrap();
    assert_echoes(node.tls_handshake("echo port", local).await.unwrap()).await;
    assert_echoes(
        node.tls_handshake("echo port", connect_from_other_ip(node.dedicated_addr).await)
            .await
            .unwrap(),
    )
    .await;
    let mut plaintext = connect_from_other_ip(node.dedicated_addr).await;
    plaintext.write_all(b"first").await.unwrap();
    let mut response = Vec::new();
    let _ = with_timeout(plaintext.read_to_end(&mut response)).await;
    assert!(!response.ends_with(b"first"), "{response:?}");
}

#[tokio::test]
async fn quic_is_served_on_client_port() {
    let node = TestNode::start();
    let connection = node.connect_quic("echo").await.unwrap();
    let (send, recv) = connection.open_bi().await.unwrap();
    assert_echoes(tokio::io::join(recv, send)).await;
    assert!(
        node.connect_quic("other").await.is_err(),
        "an unregistered protocol should be rejected"
    );
}

#[tokio::test]
async fn open_quic_connection_does_not_block_shutdown() {
    let limits =
        ListenerLimits { drain_timeout: Duration::from_millis(100), ..ListenerLimits::default() };
    let node = TestNode::with_limits(limits);
    let connection = node.connect_quic("patient").await.unwrap();
    // The frontend opens a stream when it starts to serve the connection. Wait for that stream
    // before shutting down.
    connection.accept_bi().await.unwrap();
    drop(node.stop);
    with_timeout(node.server.stopped()).await;
}

#[tokio::test]
async fn health_routes_are_served_and_public_metrics_are_restricted() {
    let node = TestNode::start();
    let address = node.server.address(Port::Health).unwrap();
    for path in ["/livez", "/readyz", "/metrics"] {
        let stream = TcpStream::connect(address).await.unwrap();
        assert_eq!(exchange(stream, &format!("GET {path}")).await.0, 200, "{path}");
        assert_eq!(
            node.request(&format!("GET {path}")).await.0,
            200,
            "{path}: request from loopback"
        );
        // Simulate a local proxy that forwards a request from the internet.
        let external = format!("GET {path}\nx-forwarded-for: 192.0.2.7\r\n\r\n");
        let expected = if path == "/metrics" { 403 } else { 200 };
        assert_eq!(
            node.request(&external).await.0,
            expected,
            "{path}: request from an external address"
        );
        let spoofed = external.replace("\r\n\r\n", "\r\nforwarded: for=127.0.0.1\r\n\r\n");
        assert_eq!(
            node.request(&spoofed).await.0,
            expected,
            "{path}: request with a spoofed header"
        );
    }
    let stream = TcpStream::connect(address).await.unwrap();
    assert_eq!(exchange(stream, "GET /echo/me").await.0, 404);
}

#[tokio::test]
async fn start_rejects_duplicate_routes_missing_guard_and_plaintext_quic() {
    let port = || ListenerConfig::new("127.0.0.1:0".parse().unwrap(), Security::Plaintext);
    let echo = || Box::new(EchoFrontend(free_addr(), Security::Plaintext)) as Box<dyn Frontend>;
    let conflict = start_server(vec![echo(), echo()], port()).unwrap_err();
    let ServerStartError::DuplicateRegistration(conflict) = conflict else { panic!("{conflict}") };
    assert_eq!((conflict.resource.as_str(), conflict.frontend), ("GET /echo/{who}", "echo"));
    let config = ServerConfig { client: port(), admin: Some(port()), health: None };
    let unguarded =
        Server::start(config, heliograph_testkit::cluster(), [], CancellationToken::new());
    assert!(matches!(unguarded, Err(ServerStartError::MissingAdminGuard)));
    let plaintext = start_server(vec![echo()], port()).unwrap_err();
    assert!(matches!(plaintext, ServerStartError::QuicWithoutTls("patient")), "{plaintext}");
}

#[tokio::test]
async fn cut_off_node_closes_and_refuses_websockets_but_serves_its_other_ports() {
    let (relay, stop) = (Arc::<InMemoryRelay>::default(), CancellationToken::new());
    let cluster = heliograph_testkit::cluster_with(Arc::clone(&relay), Default::default());
    let listen = "127.0.0.1:0".parse().unwrap();
    let generated = rcgen::generate_simple_self_signed(vec![SERVER_NAME.to_owned()]).unwrap();
    let tls = Security::Tls(TlsConfig {
        certificate: PemSource::Bytes(generated.cert.pem().into_bytes()),
        key: PemSource::Bytes(generated.signing_key.serialize_pem().into_bytes()),
    });
    let (dedicated_addr, metrics) = (free_addr(), PrometheusBuilder::new().build_recorder());
    let frontends: [Box<dyn Frontend>; 2] = [
        Box::new(EchoFrontend(dedicated_addr, tls.clone())),
        Box::new(HealthFrontend::new(metrics.handle(), Vec::new())),
    ];
    let client = ListenerConfig::new(listen, tls);
    let config = ServerConfig { client, admin: None, health: Some(listen) };
    let server = Server::start(config, cluster, frontends, stop.clone()).unwrap();
    let root = generated.cert.der().clone();
    let node = TestNode { server, root, dedicated_addr, stop: stop.drop_guard() };
    let url = format!("wss://{SERVER_NAME}/echo");
    let open = async || client_async(url.as_str(), node.connect("http/1.1").await).await;
    let (mut socket, _) = open().await.unwrap();

    relay.set_connectivity(Connectivity::CutOff);
    let message = with_timeout(socket.next()).await.unwrap().unwrap();
    assert!(matches!(message, Message::Close(Some(frame)) if u16::from(frame.code) == 1012));
    assert!(matches!(open().await, Err(WsError::Http(response)) if response.status() == 503));
    let health = TcpStream::connect(node.server.address(Port::Health).unwrap()).await.unwrap();
    assert_eq!(exchange(health, "GET /livez").await.0, 200);
    relay.set_connectivity(Connectivity::Connected);
    open().await.unwrap();
}
