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
    cluster::{LocalCluster, Options, heliograph_binary, run_directory},
    wire::{AckMode, Device, Dial, Frame, Rest, Socket, register},
};
use hyper::StatusCode;
use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use crate::support::metric;

/// Far longer than anything here takes.
const DEADLINE: Duration = Duration::from_secs(90);
const QUESTION: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(100);
const NODES: [u16; 3] = [1, 2, 3];

/// Open files that a node may have, and silent sockets that want to stay at each.
const FILES_MAX: usize = 768;
const SILENT: usize = 700;
/// Until one of them comes back when it was closed.
const PAUSE: Duration = Duration::from_secs(10);
/// Of a message's content, in Base64.
const CONTENT_BYTES: usize = 60_000;

const REFUSED: &str = "heliograph_server_connections_refused_total";
const PANICS: &str = "heliograph_server_panics_total";
const FAIL_SAFE: &str = "heliograph_cluster_fail_safe";

/// A program that runs the product's with few open files.
fn binary() -> Result<PathBuf> {
    let path = run_directory()?.join(format!("few-files-{}", std::process::id()));
    let text =
        format!("#!/bin/sh\nulimit -n {FILES_MAX}\nexec {:?} \"$@\"\n", heliograph_binary()?);
    fs::write(&path, text)?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
    Ok(path)
}

/// Opens a socket again and again that says `text` and nothing more.
async fn sit(node: SocketAddr, text: &'static str) {
    loop {
        if let Ok(mut stream) = TcpStream::connect(node).await
            && stream.write_all(text.as_bytes()).await.is_ok()
        {
            let mut answer = [0; 1024];
            while matches!(stream.read(&mut answer).await, Ok(read) if read > 0) {}
        }
        sleep(PAUSE).await;
    }
}

/// Asks until there is an answer: a probe may meet a crowd at the door.
async fn probe(node: SocketAddr, path: &str, wanted: StatusCode) -> Result<()> {
    let until = Instant::now() + DEADLINE;
    loop {
        let reply = Rest::new(node, None).get(path, QUESTION).await;
        if reply.as_ref().is_ok_and(|reply| reply.status == wanted) {
            return Ok(());
        }
        ensure!(Instant::now() < until, "{path} is answered {reply:?}, not {wanted}");
        sleep(POLL).await;
    }
}

/// A metric, asked for in the same way.
async fn measured(cluster: &LocalCluster, node: u16, name: &str) -> Result<f64> {
    let until = Instant::now() + DEADLINE;
    loop {
        match metric(cluster, node, name, "").await {
            Ok(value) => return Ok(value),
            Err(error) => ensure!(Instant::now() < until, "{name} of node {node}: {error:#}"),
        }
        sleep(POLL).await;
    }
}

/// Sends messages over a connection that is there, each once the one before is accepted.
async fn send(socket: &mut Socket, who: &str, count: usize) -> Result<()> {
    let content = "A".repeat(CONTENT_BYTES);
    for number in 0..count {
        let (id, to) = (format!("{who}-{number}"), format!("box-{who}-{}", number % 16));
        let frame = json!({"type": "message", "recipient_id": to, "message_id": id,
            "content": content});
        socket.send(&frame).await?;
        let answer = timeout(DEADLINE, socket.next()).await??;
        ensure!(answer == Frame::Accepted { message_id: id }, "{answer:?}");
    }
    Ok(())
}

/// The newest file of a node's log.
fn newest(data: &Path) -> Result<String> {
    let names = fs::read_dir(data.join("log"))?.map(|entry| Ok(entry?.file_name()));
    let names: Vec<_> = names.collect::<Result<_>>()?;
    let names = names.into_iter().filter_map(|name| name.into_string().ok());
    names.filter(|name| name.ends_with(".log")).max().context("a log has a file")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crowd_of_sockets_takes_no_file_from_the_log() -> Result<()> {
    let mut options = Options::three("few-files");
    options.binary = Some(binary()?);
    options.settings = vec![("HELIOGRAPH_STORAGE__LOG_SEGMENT_SIZE".into(), "1MiB".into())];
    let mut cluster = LocalCluster::start(options).await?;
    let shown = crowd(&mut cluster).await;
    if shown.is_err() {
        cluster.keep_logs();
    }
    shown
}

async fn crowd(cluster: &mut LocalCluster) -> Result<()> {
    let nodes = cluster.addresses();
    let device = register(&mut Rest::new(nodes[0], None), "early", DEADLINE).await?;
    let early = nodes
        .iter()
        .map(|node| Socket::connect(Dial::to(*node, DEADLINE), &device.key, AckMode::Explicit));
    let mut early = try_join_all(early).await?;
    let mut sitting = JoinSet::new();
    for node in &nodes {
        for number in 0..SILENT {
            sitting.spawn(sit(*node, ["", "GET /api/v1/gat"][number % 2]));
        }
    }
    // All places are taken: whoever comes is told so, and how the node does is told all the same.
    for node in &nodes {
        probe(*node, "/api/v1/gateway/status", StatusCode::SERVICE_UNAVAILABLE).await?;
        probe(*node, "/readyz", StatusCode::OK).await?;
    }
    let files = |cluster: &LocalCluster| {
        NODES.into_iter().map(|id| newest(&cluster.node(id)?.data_dir)).collect::<Result<Vec<_>>>()
    };
    let before = files(cluster)?;
    let sends = early.iter_mut().zip(["a", "b", "c"]).map(|(socket, who)| send(socket, who, 60));
    try_join_all(sends).await?;
    for (before, after) in before.iter().zip(files(cluster)?) {
        ensure!(*before < after, "the log goes on in a new file: {before}, {after}");
    }
    cluster.standing().await.context("operators are answered")?;
    for id in NODES {
        ensure!(measured(cluster, id, FAIL_SAFE).await? == 0.0, "node {id} took it for its disk");
        ensure!(measured(cluster, id, REFUSED).await? > 0.0, "node {id} was not crowded");
        let files = cluster.usage(id)?.descriptors as usize;
        eprintln!("node {id} has {files} files open, of {FILES_MAX}");
        ensure!(files < FILES_MAX, "node {id} has nothing left");
    }
    drop(sitting);
    // With room again everybody is let in.
    for node in &nodes {
        probe(*node, "/api/v1/gateway/status", StatusCode::OK).await?;
    }
    Ok(())
}

/// What clients may hold together, and those who want much of it.
const MEMORY: &str = "16MiB";
const GREEDY: usize = 400;
/// What a node's heap may grow by: what clients hold, and what 800 connections cost in an unoptimised
/// build. Without a bound the bodies and frames alone are 150 MB.
const GROWTH_MAX: u64 = 64 << 20;
const BODY_BYTES: usize = 250_000;
const FRAME_BYTES: usize = 125_000;

/// Sends most of a body, and holds on.
async fn half_body(node: SocketAddr, path: &str, key: &str) -> Result<TcpStream> {
    let head = format!(
        "POST {path} HTTP/1.1\r\nhost: x\r\nx-mosa-timestamp: {}\r\nauthorization: Bearer {key}\r\n\
         content-type: application/json\r\ncontent-length: {BODY_BYTES}\r\n\r\n",
        unix_seconds()
    );
    let mut stream = TcpStream::connect(node).await?;
    stream.write_all(head.as_bytes()).await?;
    // The node may have heard enough at any time.
    let _ = timeout(QUESTION, stream.write_all(&vec![b' '; BODY_BYTES - 1])).await;
    Ok(stream)
}

/// Sends most of a WebSocket message, and holds on.
async fn half_frame(node: SocketAddr, key: &str) -> Result<TcpStream> {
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
    let _ = timeout(QUESTION, stream.write_all(&frames)).await;
    Ok(stream)
}

#[tokio::test(flavor = "multi_thread")]
async fn greedy_clients_get_no_more_than_their_share_of_memory() -> Result<()> {
    let mut options = Options { nodes: 1, ..Options::three("little-memory") };
    options.settings = vec![("HELIOGRAPH_CLIENT__MEMORY_MAX".into(), MEMORY.into())];
    let cluster = LocalCluster::start(options).await?;
    let node = cluster.addresses()[0];
    let device = register(&mut Rest::new(node, None), "early", DEADLINE).await?;
    let mut early =
        Socket::connect(Dial::to(node, DEADLINE), &device.key, AckMode::Explicit).await?;
    send(&mut early, "before", 20).await?;
    let before = cluster.usage(1)?.anonymous_bytes;
    let held = greed(node, &device).await?;
    let after = cluster.usage(1)?.anonymous_bytes;
    let refused = metric(&cluster, 1, "heliograph_server_client_memory_refusals_total", "").await?;
    let used = metric(&cluster, 1, "heliograph_server_client_memory_bytes", "").await?;
    eprintln!("heap {before} to {after}, {used} bytes held, {refused} refusals");
    ensure!(after < before + GROWTH_MAX, "the heap grew from {before} to {after}");
    ensure!(refused > 0.0 && used <= (16 << 20) as f64, "{refused} refusals, {used} bytes");
    // Those who were there, and those who come, are served while the others hold on.
    send(&mut early, "after", 20).await?;
    let late = register(&mut Rest::new(node, None), "late", DEADLINE).await?;
    let body = json!({"recipient_id": "early", "message_id": "late",
        "content": "A".repeat(CONTENT_BYTES / 4)});
    let reply = late.rest(node).post("/api/v1/messages/send", &body, QUESTION).await?;
    ensure!(reply.status == StatusCode::ACCEPTED, "{reply:?}");
    ensure!(metric(&cluster, 1, PANICS, "").await? == 0.0, "nothing panics for it");
    drop(held);
    Ok(())
}

/// Everybody takes what is to be had; answers what they hold on with.
async fn greed(node: SocketAddr, device: &Device) -> Result<Vec<TcpStream>> {
    let mut held = Vec::new();
    let send = "/api/v1/messages/send";
    for (path, key) in [("/api/v1/auth/register", "none"), (send, "none"), (send, &device.key)] {
        let bodies = (0..GREEDY / 4).map(|_| half_body(node, path, key));
        held.extend(try_join_all(bodies).await.context(path)?);
    }
    let frames = (0..GREEDY).map(|_| half_frame(node, &device.key));
    held.extend(try_join_all(frames).await.context("frames")?);
    Ok(held)
}
