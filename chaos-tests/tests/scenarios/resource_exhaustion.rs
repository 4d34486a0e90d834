//! Tests clients that try to exhaust the file descriptors and memory of nodes with low limits.
//!
//! Established clients must still be able to send, the log must keep growing, and no node may
//! report a disk failure.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use futures_util::future::try_join_all;
use heliograph_chaos_tests::{
    clock::unix_seconds,
    cluster::{ClusterOptions, LocalCluster, heliograph_binary, run_directory},
    wire::{
        AckMode, ClientEndpoint, Device, DialOptions, RestClient, ServerFrame, WsClient, register,
    },
};
use heliograph_testkit::eventually;
use hyper::StatusCode;
use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpSocket, TcpStream},
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::support::read_metric;

/// Maximum time for any wait, far longer than any step should take.
const TIMEOUT: Duration = Duration::from_secs(90);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const NODES: [u16; 3] = [1, 2, 3];

/// File descriptor limit of each node. The idle sockets per node almost reach this limit.
const MAX_OPEN_FILES: usize = 768;
const IDLE_SOCKETS: usize = 700;
/// Time that the attacking client waits before it reconnects, after the server has closed its idle
/// connection.
const RECONNECT_DELAY: Duration = Duration::from_secs(10);
/// Length of each message's Base64 content in bytes.
const CONTENT_BYTES: usize = 60_000;

const REJECTED_CONNECTIONS_METRIC: &str = "heliograph_server_connections_rejected_total";
const PANICS_METRIC: &str = "heliograph_server_panics_total";
const FAIL_SAFE_METRIC: &str = "heliograph_cluster_fail_safe";

/// Writes a wrapper script that runs `heliograph` with a low file descriptor limit.
fn write_ulimit_wrapper() -> Result<PathBuf> {
    let path = run_directory()?.join(format!("few-files-{}", std::process::id()));
    let text =
        format!("#!/bin/sh\nulimit -n {MAX_OPEN_FILES}\nexec {:?} \"$@\"\n", heliograph_binary()?);
    fs::write(&path, text)?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
    Ok(path)
}

/// Keeps a connection open that sends only `text`, and reconnects whenever it is closed.
async fn hold_idle_connection(node: SocketAddr, text: &'static str) {
    loop {
        if let Ok(mut stream) = TcpStream::connect(node).await
            && stream.write_all(text.as_bytes()).await.is_ok()
        {
            let mut buf = [0; 1024];
            while matches!(stream.read(&mut buf).await, Ok(read) if read > 0) {}
        }
        sleep(RECONNECT_DELAY).await;
    }
}

/// Polls `path` until it returns the expected status. Single requests may fail during the
/// connection flood.
async fn wait_for_status(node: SocketAddr, path: &str, expected: StatusCode) {
    eventually(&format!("{path} returns {expected}"), TIMEOUT, async || {
        match RestClient::new(node, None).get(path, REQUEST_TIMEOUT).await {
            Ok(reply) if reply.status == expected => Ok(()),
            other => Err(other),
        }
    })
    .await;
}

/// Reads a metric, retrying requests that fail during the connection flood.
async fn read_metric_with_retry(cluster: &LocalCluster, node: u16, name: &str) -> f64 {
    let condition = format!("node {node} reports {name}");
    eventually(&condition, TIMEOUT, async || read_metric(cluster, node, name, "").await).await
}

/// Sends `count` messages over an open WebSocket, waiting for each to be accepted.
async fn send(socket: &mut WsClient, prefix: &str, count: usize) -> Result<()> {
    let content = "A".repeat(CONTENT_BYTES);
    for number in 0..count {
        let (id, to) = (format!("{prefix}-{number}"), format!("box-{prefix}-{}", number % 16));
        let frame = json!({"type": "message", "recipient_id": to, "message_id": id,
            "content": content});
        socket.send(&frame).await?;
        let response = timeout(TIMEOUT, socket.next()).await??;
        ensure!(response == ServerFrame::Accepted { message_id: id }, "{response:?}");
    }
    Ok(())
}

/// Returns the file name of a node's newest log segment.
fn newest_segment(data_dir: &Path) -> Result<String> {
    let names = fs::read_dir(data_dir.join("log"))?.map(|entry| Ok(entry?.file_name()));
    let names: Vec<_> = names.collect::<Result<_>>()?;
    let names = names.into_iter().filter_map(|name| name.into_string().ok());
    names
        .filter(|name| name.ends_with(".log"))
        .max()
        .context("the log directory has no segment files")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn connection_flood_leaves_file_descriptors_for_log() -> Result<()> {
    let mut options = ClusterOptions::three_nodes("few-files");
    options.binary = Some(write_ulimit_wrapper()?);
    options.settings = vec![("HELIOGRAPH_TEST_HOOKS__LOG_SEGMENT_SIZE".into(), "1MiB".into())];
    let mut cluster = LocalCluster::start(options).await?;
    let result = run_connection_flood(&mut cluster).await;
    if result.is_err() {
        cluster.keep_logs();
    }
    result
}

async fn run_connection_flood(cluster: &mut LocalCluster) -> Result<()> {
    let nodes = cluster.client_addresses();
    let device = register(&mut RestClient::new(nodes[0], None), "early", TIMEOUT).await?;
    let established = nodes.iter().map(|node| {
        WsClient::connect(DialOptions::new(*node, TIMEOUT), &device.api_key, AckMode::Explicit)
    });
    let mut established = try_join_all(established).await?;
    let mut idle_tasks = JoinSet::new();
    for node in &nodes {
        for number in 0..IDLE_SOCKETS {
            idle_tasks.spawn(hold_idle_connection(*node, ["", "GET /api/v1/gat"][number % 2]));
        }
    }
    // With all connection slots in use, new clients get 503, but the readiness probe still
    // succeeds.
    for node in &nodes {
        wait_for_status(*node, "/api/v1/gateway/status", StatusCode::SERVICE_UNAVAILABLE).await;
        wait_for_status(*node, "/readyz", StatusCode::OK).await;
    }
    let files = |cluster: &LocalCluster| {
        NODES
            .into_iter()
            .map(|id| newest_segment(&cluster.node(id)?.data_dir))
            .collect::<Result<Vec<_>>>()
    };
    let before = files(cluster)?;
    let sends = established
        .iter_mut()
        .zip(["a", "b", "c"])
        .map(|(socket, prefix)| send(socket, prefix, 60));
    try_join_all(sends).await?;
    for (before, after) in before.iter().zip(files(cluster)?) {
        ensure!(*before < after, "the log should have opened a new segment: {before}, {after}");
    }
    cluster.status().await.context("the admin API should respond during the flood")?;
    for id in NODES {
        ensure!(
            read_metric_with_retry(cluster, id, FAIL_SAFE_METRIC).await == 0.0,
            "node {id} entered fail-safe mode as if its disk had failed"
        );
        ensure!(
            read_metric_with_retry(cluster, id, REJECTED_CONNECTIONS_METRIC).await > 0.0,
            "node {id} should have rejected some connections"
        );
        let files = cluster.usage(id)?.open_fds as usize;
        eprintln!("node {id} uses {files} of {MAX_OPEN_FILES} file descriptors");
        ensure!(files < MAX_OPEN_FILES, "node {id} ran out of file descriptors");
    }
    drop(idle_tasks);
    // New clients are accepted again once the flood stops.
    for node in &nodes {
        wait_for_status(*node, "/api/v1/gateway/status", StatusCode::OK).await;
    }
    Ok(())
}

/// Total memory that all clients of the node may use.
const CLIENT_MEMORY_BYTES: usize = 32 << 20;
/// Maximum memory in use during the attack. The attacker may hold 50% of the limit, and 1 MiB is
/// left for request heads that the node has read but not yet attributed to their client.
const MAX_HELD_BYTES: usize = CLIENT_MEMORY_BYTES / 2 + (1 << 20);
const GREEDY_CLIENTS: usize = 400;
/// Maximum heap growth: the attacker's share plus the cost of 800 connections in a debug build.
/// Without the limit, the bodies and frames alone would take 150 MB.
const MAX_HEAP_GROWTH_BYTES: u64 = 64 << 20;
const BODY_BYTES: usize = 250_000;
const FRAME_BYTES: usize = 125_000;

/// The only trusted proxy. By default, the node would trust all loopback addresses.
const PROXY_IP: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const ATTACKER_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 64, 0, 1));
const EARLY_CLIENT_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 32, 0, 1));
const LATE_CLIENT_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 32, 0, 2));

/// The way in which the attacker and the honest clients reach the node.
#[derive(Clone, Copy)]
enum Route {
    /// Each client connects from its own address.
    Direct,
    /// All connections come from [`PROXY_IP`], and a forwarding header names the client.
    Proxied,
}

async fn connect_from(source: IpAddr, node: SocketAddr) -> Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind(SocketAddr::new(source, 0))?;
    Ok(socket.connect(node).await?)
}

/// Adds a forwarding header for `client` if `bytes` are the start of an HTTP request.
fn add_forwarding_header(bytes: &[u8], client: IpAddr) -> Vec<u8> {
    let is_request = bytes.starts_with(b"GET /") || bytes.starts_with(b"POST /");
    let line_end = bytes.iter().position(|byte| *byte == b'\n').filter(|_| is_request);
    let Some(line_end) = line_end else { return bytes.to_vec() };
    let (line, rest) = bytes.split_at(line_end + 1);
    [line, format!("x-forwarded-for: {client}\r\n").as_bytes(), rest].concat()
}

/// Acts as a reverse proxy for one connection, until either side closes it.
async fn forward(mut client: TcpStream, node: SocketAddr) -> Result<()> {
    let client_ip = client.peer_addr()?.ip();
    let mut upstream = connect_from(PROXY_IP, node).await?;
    let (mut request, mut response) = (vec![0; 1 << 16], vec![0; 1 << 16]);
    loop {
        tokio::select! {
            read = client.read(&mut request) => match read? {
                0 => return Ok(()),
                read => {
                    upstream.write_all(&add_forwarding_header(&request[..read], client_ip)).await?;
                }
            },
            read = upstream.read(&mut response) => match read? {
                0 => return Ok(()),
                read => client.write_all(&response[..read]).await?,
            },
        }
    }
}

/// Starts a reverse proxy in front of `node`, which runs until the test ends.
async fn start_proxy(node: SocketAddr) -> Result<SocketAddr> {
    let listener = TcpListener::bind((PROXY_IP, 0)).await?;
    let address = listener.local_addr()?;
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(forward(client, node));
        }
    });
    Ok(address)
}

/// Opens a connection for the attacker and sends a request head. The connection bypasses
/// [`start_proxy`], which would triple the test's file descriptors.
async fn send_attacker_head(node: SocketAddr, route: Route, head: &str) -> Result<TcpStream> {
    let (source, head) = match route {
        Route::Direct => (ATTACKER_IP, head.as_bytes().to_vec()),
        Route::Proxied => (PROXY_IP, add_forwarding_header(head.as_bytes(), ATTACKER_IP)),
    };
    let mut stream = connect_from(source, node).await?;
    stream.write_all(&head).await?;
    Ok(stream)
}

/// Sends a request without the last byte of its body and returns the open connection.
async fn send_partial_body(
    node: SocketAddr,
    route: Route,
    path: &str,
    key: &str,
) -> Result<TcpStream> {
    let head = format!(
        "POST {path} HTTP/1.1\r\nhost: x\r\nx-mosa-timestamp: {}\r\nauthorization: Bearer {key}\r\n\
         content-type: application/json\r\ncontent-length: {BODY_BYTES}\r\n\r\n",
        unix_seconds()
    );
    let mut stream = send_attacker_head(node, route, &head).await?;
    // The write may fail, because the node can reject the request at any time.
    let _ = timeout(REQUEST_TIMEOUT, stream.write_all(&vec![b' '; BODY_BYTES - 1])).await;
    Ok(stream)
}

/// Sends a WebSocket message without its last byte and returns the open connection.
async fn send_partial_frame(node: SocketAddr, route: Route, key: &str) -> Result<TcpStream> {
    let upgrade = "GET /ws HTTP/1.1\r\nhost: x\r\nupgrade: websocket\r\nconnection: upgrade\r\n\
        sec-websocket-version: 13\r\nsec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
    let mut stream = send_attacker_head(node, route, upgrade).await?;
    let auth = json!({"type": "auth", "token": key}).to_string();
    // An all-zero mask leaves the payload unchanged.
    let mut frames = vec![0x81, 0xfe];
    frames.extend_from_slice(&(auth.len() as u16).to_be_bytes());
    frames.extend_from_slice(&[0; 4]);
    frames.extend_from_slice(auth.as_bytes());
    frames.extend_from_slice(&[0x81, 0xff]);
    frames.extend_from_slice(&(FRAME_BYTES as u64).to_be_bytes());
    frames.extend_from_slice(&[0; 4]);
    frames.resize(frames.len() + FRAME_BYTES - 1, b' ');
    let _ = timeout(REQUEST_TIMEOUT, stream.write_all(&frames)).await;
    Ok(stream)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn greedy_clients_cannot_exceed_client_memory_limit() -> Result<()> {
    run_memory_attack("little-memory", Route::Direct).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn greedy_clients_behind_proxy_cannot_exceed_client_memory_limit() -> Result<()> {
    run_memory_attack("little-memory-proxied", Route::Proxied).await
}

async fn run_memory_attack(name: &'static str, route: Route) -> Result<()> {
    let mut options = ClusterOptions { nodes: 1, ..ClusterOptions::three_nodes(name) };
    options.settings = vec![
        ("HELIOGRAPH_CLIENT__MAX_MEMORY".into(), format!("{CLIENT_MEMORY_BYTES}B")),
        ("HELIOGRAPH_CLIENT__TRUSTED_PROXIES".into(), format!("[\"{PROXY_IP}\"]")),
    ];
    let cluster = LocalCluster::start(options).await?;
    let node = cluster.client_addresses()[0];
    let entrance = match route {
        Route::Direct => node,
        Route::Proxied => start_proxy(node).await?,
    };
    let [early, late] = [EARLY_CLIENT_IP, LATE_CLIENT_IP]
        .map(|ip| ClientEndpoint { source: Some(ip), ..ClientEndpoint::plain(entrance) });
    let attacker = register(&mut RestClient::new(node, None), "attacker", TIMEOUT).await?;
    let device = register(&mut early.rest_client(None), "early", TIMEOUT).await?;
    let mut established =
        WsClient::connect(early.dial_options(TIMEOUT), &device.api_key, AckMode::Explicit).await?;
    send(&mut established, "before", 20).await?;
    let before = cluster.usage(1)?.anonymous_bytes;
    let held = open_greedy_connections(node, route, &attacker).await?;
    // The attacker's data may still be in the kernel's buffers, so wait until the node has read it.
    let rejections = eventually("the node rejects greedy clients", TIMEOUT, async || {
        let metric = "heliograph_server_client_memory_rejections_total";
        match read_metric(&cluster, 1, metric, "").await {
            Ok(rejections) if rejections > 0.0 => Ok(rejections),
            other => Err(other),
        }
    })
    .await;
    let after = cluster.usage(1)?.anonymous_bytes;
    let used = read_metric(&cluster, 1, "heliograph_server_client_memory_bytes", "").await?;
    eprintln!(
        "heap grew from {before} to {after}, {used} bytes held by clients, {rejections} \
         rejections"
    );
    ensure!(after < before + MAX_HEAP_GROWTH_BYTES, "the heap grew from {before} to {after}");
    ensure!(used <= MAX_HELD_BYTES as f64, "the attacker exceeded its share with {used} bytes");
    // While the attacker's connections still hold memory, the node must serve both an already
    // connected client and a new client, without retries.
    send(&mut established, "after", 20).await?;
    let new_device = register(&mut late.rest_client(None), "late", TIMEOUT).await?;
    let body = json!({"recipient_id": "early", "message_id": "late",
        "content": "A".repeat(CONTENT_BYTES)});
    let mut rest = late.rest_client(Some(&new_device.api_key));
    let reply = rest.post("/api/v1/messages/send", &body, REQUEST_TIMEOUT).await?;
    ensure!(reply.status == StatusCode::ACCEPTED, "{reply:?}");
    ensure!(read_metric(&cluster, 1, PANICS_METRIC, "").await? == 0.0, "the node should not panic");
    drop(held);
    Ok(())
}

/// Opens many connections that each hold as much server memory as possible, and returns them.
async fn open_greedy_connections(
    node: SocketAddr,
    route: Route,
    device: &Device,
) -> Result<Vec<TcpStream>> {
    let mut held = Vec::new();
    let send_path = "/api/v1/messages/send";
    for (path, key) in
        [("/api/v1/auth/register", "none"), (send_path, "none"), (send_path, &device.api_key)]
    {
        let bodies = (0..GREEDY_CLIENTS / 4).map(|_| send_partial_body(node, route, path, key));
        held.extend(try_join_all(bodies).await.context(path)?);
    }
    let frames = (0..GREEDY_CLIENTS).map(|_| send_partial_frame(node, route, &device.api_key));
    held.extend(try_join_all(frames).await.context("frames")?);
    Ok(held)
}
