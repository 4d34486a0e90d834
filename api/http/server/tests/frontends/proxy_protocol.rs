//! Tests that limits and bans apply to the client address in a PROXY protocol header.

use std::net::SocketAddr;

use heliograph_http_testkit::{Request, TestServer, raw, with_timeout};
use heliograph_server::{
    ConnectionContext, Frontend, FrontendContext, HealthFrontend, Io, ProxyProtocolConfig,
    Security, ServerBuilder,
};
use heliograph_testkit::free_addr;
use metrics_exporter_prometheus::PrometheusBuilder;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
};

/// A frontend whose port responds to the first line with the client's address and that line.
struct AddressFrontend(SocketAddr);

impl Frontend for AddressFrontend {
    fn name(&self) -> &'static str {
        "address"
    }

    fn register(self: Box<Self>, _: &FrontendContext, builder: &mut ServerBuilder<'_>) {
        let serve = |stream: Box<dyn Io>, connection: ConnectionContext| async move {
            let (mut stream, mut line) = (BufReader::new(stream), String::new());
            while stream.read_line(&mut line).await.is_ok_and(|length| length > 0) {
                let response = format!("{} {line}", connection.address());
                let _ = stream.write_all(response.as_bytes()).await;
            }
        };
        builder.listen("address port", self.0, Security::Plaintext, None, serve);
    }
}

struct Node {
    server: TestServer,
    port: SocketAddr,
}

impl Node {
    /// Starts a server with 64 connections whose ports trust the load balancers on IPv4 loopback.
    fn start(configure: impl FnOnce(&mut ProxyProtocolConfig)) -> Self {
        let (port, mut client) = (free_addr(), TestServer::plaintext());
        client.limits.max_connections = 64;
        client.trusted_proxies.clear();
        client.proxy_protocol.trusted_networks = vec!["127.0.0.1".parse().unwrap()];
        client.proxy_protocol.listeners = vec![client.listen, port];
        configure(&mut client.proxy_protocol);
        let metrics = PrometheusBuilder::new().build_recorder().handle();
        let health = HealthFrontend::new(metrics, vec!["10.0.0.0/8".parse().unwrap()]);
        let server = TestServer::builder().client_port(client).frontend(AddressFrontend(port));
        Self { server: server.frontend(health).start(), port }
    }

    /// Sends `text` to the frontend's port. Returns the first line of the response, which is empty
    /// if the server closes the connection, and the connection.
    async fn send(&self, text: &str) -> (String, BufReader<TcpStream>) {
        let mut stream = BufReader::new(raw::send(self.port, text).await);
        let mut line = String::new();
        let _ = with_timeout(stream.read_line(&mut line)).await;
        (line, stream)
    }

    async fn greet_as(&self, client: &str) -> (String, BufReader<TcpStream>) {
        self.send(&format!("{}hello\n", header(client))).await
    }
}

fn header(client: &str) -> String {
    match client.contains(':') {
        true => format!("PROXY TCP6 {client} ::1 9 443\r\n"),
        false => format!("PROXY TCP4 {client} 10.0.0.1 9 443\r\n"),
    }
}

#[tokio::test]
async fn connection_limit_and_bans_apply_to_each_client() {
    let node = Node::start(|_| {});
    node.server.relay.update_settings(|settings| settings.connections_per_address = 1);
    node.server
        .relay
        .update_settings(|settings| settings.banned_networks = vec!["192.0.2.9".parse().unwrap()]);
    let mut open = Vec::new();
    for (client, expected) in [
        ("192.0.2.1", "192.0.2.1 hello\n"),
        ("2001:db8::1", "2001:db8::1 hello\n"),
        ("::ffff:192.0.2.2", "192.0.2.2 hello\n"),
        ("192.0.2.1", ""),
        ("192.0.2.2", ""),
        ("192.0.2.9", ""),
    ] {
        let (response, stream) = node.greet_as(client).await;
        assert_eq!(response, expected, "{client}");
        open.push(stream);
    }
}

#[tokio::test]
async fn trusted_proxy_is_exempt_from_connection_limit_and_bans_only_for_http() {
    let port = free_addr();
    let server = TestServer::builder().frontend(AddressFrontend(port)).start();
    let node = Node { server, port };
    let relay = &node.server.relay;
    relay.update_settings(|settings| settings.connections_per_address = 1);
    let (response, _open) = node.send("hello\n").await;
    assert_eq!(response, "127.0.0.1 hello\n");
    assert_eq!(node.send("hello\n").await.0, "");
    let forwarded = Request::get("/missing").header("x-forwarded-for", "192.0.2.1");
    assert_eq!(forwarded.clone().send(node.server.address).await.status, 404);

    relay.update_settings(|settings| settings.connections_per_address = 0);
    relay.update_settings(|settings| settings.banned_networks = vec!["127.0.0.1".parse().unwrap()]);
    assert_eq!(node.send("hello\n").await.0, "");
    assert_eq!(forwarded.send(node.server.address).await.status, 404);
}

#[tokio::test]
async fn one_ipv6_provider_cannot_take_all_connections() {
    let (node, mut held) = (Node::start(|_| {}), Vec::new());
    for network in 0..64 {
        held.push(node.greet_as(&format!("2001:db8:{network:x}::1")).await);
    }
    let served = held.iter().filter(|(response, _)| !response.is_empty()).count();
    assert!((16..32).contains(&served), "{served} of 64 connections were served");
    assert_eq!(node.greet_as("2001:db9::1").await.0, "2001:db9::1 hello\n");
}

#[tokio::test]
async fn http_routes_see_the_client_and_not_its_forwarding_headers() {
    let node = Node::start(|_| {});
    let forged = Request::get("/metrics").header("x-forwarded-for", "10.0.0.7");
    for (header, request, is_served) in [
        (header("10.0.0.7"), Request::get("/metrics"), true),
        (header("192.0.2.1"), Request::get("/metrics"), false),
        (header("192.0.2.1"), forged, false),
        ("PROXY UNKNOWN\r\n".to_owned(), Request::get("/livez"), true),
    ] {
        let stream = raw::send(node.server.address, &header).await;
        let response = request.clone().send_over(stream).await.unwrap();
        assert_eq!(response.status == 200, is_served, "{header} {request:?}");
    }
}

#[tokio::test]
async fn header_is_plain_data_unless_peer_and_listener_are_configured() {
    let expected = format!("127.0.0.1 {}", header("192.0.2.1"));
    let node = Node::start(|config| config.trusted_networks = vec!["10.0.0.0/8".parse().unwrap()]);
    assert_eq!(node.greet_as("192.0.2.1").await.0, expected);
    let node = Node::start(|config| config.listeners.truncate(1));
    assert_eq!(node.greet_as("192.0.2.1").await.0, expected);
}

#[tokio::test]
async fn client_cannot_add_a_second_header() {
    let (node, forged) = (Node::start(|_| {}), header("10.0.0.7"));
    let (response, _) = node.send(&format!("{}{forged}", header("192.0.2.1"))).await;
    assert_eq!(response, format!("192.0.2.1 {forged}"));
}

#[tokio::test]
async fn missing_header_is_accepted_only_if_optional() {
    assert_eq!(Node::start(|_| {}).send("POST\n").await.0, "");
    let node = Node::start(|config| config.is_optional = true);
    assert_eq!(node.send("POST\n").await.0, "127.0.0.1 POST\n");
    assert_eq!(node.greet_as("192.0.2.1").await.0, "192.0.2.1 hello\n");
    assert_eq!(node.send("PROXY TCP4 nonsense\r\nhello\n").await.0, "");
}

#[tokio::test]
async fn silent_connections_do_not_keep_clients_out() {
    let (node, mut silent) = (Node::start(|_| {}), Vec::new());
    for _ in 0..100 {
        silent.push(TcpStream::connect(node.port).await.unwrap());
    }
    assert_eq!(node.greet_as("192.0.2.1").await.0, "192.0.2.1 hello\n");
}
