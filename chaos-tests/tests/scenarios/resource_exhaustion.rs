//! Clients that take all they can get, at nodes whose limits are low. Whoever was there before goes on
//! sending, the log goes on, and nobody is called a failed disk.

use std::{
    fs,
    net::SocketAddr,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use futures_util::future::try_join_all;
use heliograph_chaos_tests::{
    clock::unix_seconds,
    cluster::{ClusterOptions, LocalCluster, heliograph_binary, run_directory},
    wire::{AckMode, Device, DialOptions, RestClient, ServerFrame, WsClient, register},
};
use hyper::StatusCode;
use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use crate::support::read_metric;

/// Far longer than anything here takes.
const TIMEOUT: Duration = Duration::from_secs(90);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const NODES: [u16; 3] = [1, 2, 3];

/// Open files that a node may have, and silent sockets that want to stay at each.
const MAX_OPEN_FILES: usize = 768;
const IDLE_SOCKETS: usize = 700;
/// Until one of them comes back when it was closed.
const RECONNECT_DELAY: Duration = Duration::from_secs(10);
/// Of a message's content, in Base64.
const CONTENT_BYTES: usize = 60_000;

const REJECTED_CONNECTIONS_METRIC: &str = "heliograph_server_connections_rejected_total";
const PANICS_METRIC: &str = "heliograph_server_panics_total";
const FAIL_SAFE_METRIC: &str = "heliograph_cluster_fail_safe";

/// A program that runs the product's with few open files.
fn write_ulimit_wrapper() -> Result<PathBuf> {
    let path = run_directory()?.join(format!("few-files-{}", std::process::id()));
    let text =
        format!("#!/bin/sh\nulimit -n {MAX_OPEN_FILES}\nexec {:?} \"$@\"\n", heliograph_binary()?);
    fs::write(&path, text)?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
    Ok(path)
}

/// Opens a socket again and again that says `text` and nothing more.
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

/// Asks until there is an answer: a probe may meet a crowd at the door.
async fn wait_for_status(node: SocketAddr, path: &str, expected: StatusCode) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let reply = RestClient::new(node, None).get(path, REQUEST_TIMEOUT).await;
        if reply.as_ref().is_ok_and(|reply| reply.status == expected) {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "{path} is answered {reply:?}, not {expected}");
        sleep(POLL_INTERVAL).await;
    }
}

/// A metric, asked for in the same way.
async fn read_metric_with_retry(cluster: &LocalCluster, node: u16, name: &str) -> Result<f64> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match read_metric(cluster, node, name, "").await {
            Ok(value) => return Ok(value),
            Err(error) => ensure!(Instant::now() < deadline, "{name} of node {node}: {error:#}"),
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Sends messages over a connection that is there, each once the one before is accepted.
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

/// The newest file of a node's log.
fn newest_segment(data_dir: &Path) -> Result<String> {
    let names = fs::read_dir(data_dir.join("log"))?.map(|entry| Ok(entry?.file_name()));
    let names: Vec<_> = names.collect::<Result<_>>()?;
    let names = names.into_iter().filter_map(|name| name.into_string().ok());
    names.filter(|name| name.ends_with(".log")).max().context("a log has a file")
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_flood_leaves_file_descriptors_for_log() -> Result<()> {
    let mut options = ClusterOptions::three_nodes("few-files");
    options.binary = Some(write_ulimit_wrapper()?);
    options.settings = vec![("HELIOGRAPH_STORAGE__LOG_SEGMENT_SIZE".into(), "1MiB".into())];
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
    // All places are taken: whoever comes is told so, and how the node does is told all the same.
    for node in &nodes {
        wait_for_status(*node, "/api/v1/gateway/status", StatusCode::SERVICE_UNAVAILABLE).await?;
        wait_for_status(*node, "/readyz", StatusCode::OK).await?;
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
        ensure!(*before < after, "the log goes on in a new file: {before}, {after}");
    }
    cluster.status().await.context("operators are answered")?;
    for id in NODES {
        ensure!(
            read_metric_with_retry(cluster, id, FAIL_SAFE_METRIC).await? == 0.0,
            "node {id} took it for its disk"
        );
        ensure!(
            read_metric_with_retry(cluster, id, REJECTED_CONNECTIONS_METRIC).await? > 0.0,
            "node {id} was not crowded"
        );
        let files = cluster.usage(id)?.open_fds as usize;
        eprintln!("node {id} has {files} files open, of {MAX_OPEN_FILES}");
        ensure!(files < MAX_OPEN_FILES, "node {id} has nothing left");
    }
    drop(idle_tasks);
    // With room again everybody is let in.
    for node in &nodes {
        wait_for_status(*node, "/api/v1/gateway/status", StatusCode::OK).await?;
    }
    Ok(())
}

/// What clients may hold together, and those who want much of it.
const CLIENT_MEMORY_LIMIT: &str = "16MiB";
const GREEDY_CLIENTS: usize = 400;
/// What a node's heap may grow by: what clients hold, and what 800 connections cost in an unoptimised
/// build. Without a bound the bodies and frames alone are 150 MB.
const MAX_HEAP_GROWTH_BYTES: u64 = 64 << 20;
const BODY_BYTES: usize = 250_000;
const FRAME_BYTES: usize = 125_000;

/// Sends most of a body, and holds on.
async fn send_partial_body(node: SocketAddr, path: &str, key: &str) -> Result<TcpStream> {
    let head = format!(
        "POST {path} HTTP/1.1\r\nhost: x\r\nx-mosa-timestamp: {}\r\nauthorization: Bearer {key}\r\n\
         content-type: application/json\r\ncontent-length: {BODY_BYTES}\r\n\r\n",
        unix_seconds()
    );
    let mut stream = TcpStream::connect(node).await?;
    stream.write_all(head.as_bytes()).await?;
    // The node may have heard enough at any time.
    let _ = timeout(REQUEST_TIMEOUT, stream.write_all(&vec![b' '; BODY_BYTES - 1])).await;
    Ok(stream)
}

/// Sends most of a WebSocket message, and holds on.
async fn send_partial_frame(node: SocketAddr, key: &str) -> Result<TcpStream> {
    let upgrade = "GET /ws HTTP/1.1\r\nhost: x\r\nupgrade: websocket\r\nconnection: upgrade\r\n\
        sec-websocket-version: 13\r\nsec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
    let mut stream = TcpStream::connect(node).await?;
    stream.write_all(upgrade.as_bytes()).await?;
    let auth = json!({"type": "auth", "token": key}).to_string();
    // Masked with zeros: the payload as it is.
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
async fn greedy_clients_cannot_exceed_client_memory_limit() -> Result<()> {
    let mut options = ClusterOptions { nodes: 1, ..ClusterOptions::three_nodes("little-memory") };
    options.settings = vec![("HELIOGRAPH_CLIENT__MAX_MEMORY".into(), CLIENT_MEMORY_LIMIT.into())];
    let cluster = LocalCluster::start(options).await?;
    let node = cluster.client_addresses()[0];
    let device = register(&mut RestClient::new(node, None), "early", TIMEOUT).await?;
    let mut established =
        WsClient::connect(DialOptions::new(node, TIMEOUT), &device.api_key, AckMode::Explicit)
            .await?;
    send(&mut established, "before", 20).await?;
    let before = cluster.usage(1)?.anonymous_bytes;
    let held = open_greedy_connections(node, &device).await?;
    let after = cluster.usage(1)?.anonymous_bytes;
    let rejections =
        read_metric(&cluster, 1, "heliograph_server_client_memory_rejections_total", "").await?;
    let used = read_metric(&cluster, 1, "heliograph_server_client_memory_bytes", "").await?;
    eprintln!("heap {before} to {after}, {used} bytes held, {rejections} refusals");
    ensure!(after < before + MAX_HEAP_GROWTH_BYTES, "the heap grew from {before} to {after}");
    ensure!(rejections > 0.0 && used <= (16 << 20) as f64, "{rejections} refusals, {used} bytes");
    // Those who were there, and those who come, are served while the others hold on.
    send(&mut established, "after", 20).await?;
    let new_device = register(&mut RestClient::new(node, None), "late", TIMEOUT).await?;
    let body = json!({"recipient_id": "early", "message_id": "late",
        "content": "A".repeat(CONTENT_BYTES / 4)});
    let reply =
        new_device.rest_client(node).post("/api/v1/messages/send", &body, REQUEST_TIMEOUT).await?;
    ensure!(reply.status == StatusCode::ACCEPTED, "{reply:?}");
    ensure!(read_metric(&cluster, 1, PANICS_METRIC, "").await? == 0.0, "nothing panics for it");
    drop(held);
    Ok(())
}

/// Everybody takes what is to be had; answers what they hold on with.
async fn open_greedy_connections(node: SocketAddr, device: &Device) -> Result<Vec<TcpStream>> {
    let mut held = Vec::new();
    let send_path = "/api/v1/messages/send";
    for (path, key) in
        [("/api/v1/auth/register", "none"), (send_path, "none"), (send_path, &device.api_key)]
    {
        let bodies = (0..GREEDY_CLIENTS / 4).map(|_| send_partial_body(node, path, key));
        held.extend(try_join_all(bodies).await.context(path)?);
    }
    let frames = (0..GREEDY_CLIENTS).map(|_| send_partial_frame(node, &device.api_key));
    held.extend(try_join_all(frames).await.context("frames")?);
    Ok(held)
}
