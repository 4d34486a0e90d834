//! Measures resident memory per idle connection.
//!
//! Run with `--release -- --ignored --nocapture idle` to print the result.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
};

use heliograph_cluster_api::ApiKey;
use heliograph_websocket::codec::{Opcode, write_masked_frame};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::json;

use crate::support::{
    http::{raw, websocket_upgrade},
    start_server,
};

/// Number of measured connections: enough to outweigh allocator noise, but within the common limit
/// of 4,096 file descriptors.
const CONNECTIONS: usize = 1_900;
/// Memory budget of an idle plaintext connection and its in-memory relay subscription, in a debug
/// build.
const MAX_BYTES_PER_CONNECTION: usize = 4 * 1024;

/// Raises the soft limit, which is 1,024 on most systems. Each connection takes two descriptors.
pub(super) fn raise_file_descriptor_limit() {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
}

/// Returns the resident memory of this process in bytes.
fn resident_bytes() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse::<usize>().unwrap() * 1024
}

/// Upgrades `stream` to a WebSocket and authenticates. The client keeps no heap memory afterward.
pub(super) fn upgrade_and_authenticate(stream: &mut (impl Read + Write), key: &ApiKey) {
    stream.write_all(&websocket_upgrade().to_bytes()).unwrap();
    raw::read_head_blocking(stream).expect_status(101);
    let auth = json!({"type": "auth", "token": key.expose()}).to_string();
    let mut frame = Vec::new();
    write_masked_frame(&mut frame, Opcode::Text, auth.as_bytes(), [1, 2, 3, 4]);
    stream.write_all(&frame).unwrap();
    let mut buffer = [0; 1024];
    let bytes = stream.read(&mut buffer).unwrap();
    assert!(String::from_utf8_lossy(&buffer[..bytes]).contains("auth_success"));
}

fn connect(address: SocketAddr, key: &ApiKey) -> TcpStream {
    let mut stream = TcpStream::connect(address).unwrap();
    upgrade_and_authenticate(&mut stream, key);
    stream
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "measures resident memory, so it must run alone in the process"]
async fn manual_idle_connection_stays_within_rss_budget() {
    raise_file_descriptor_limit();
    let server = start_server();
    let key = server.relay.device("bob");
    let address = server.address;
    let (per_connection, streams) = tokio::task::spawn_blocking(move || {
        let mut streams: Vec<_> = (0..100).map(|_| connect(address, &key)).collect();
        let before = resident_bytes();
        streams.extend((0..CONNECTIONS).map(|_| connect(address, &key)));
        ((resident_bytes() - before) / CONNECTIONS, streams)
    })
    .await
    .unwrap();
    println!("{per_connection} bytes per idle connection");
    assert!(
        per_connection <= MAX_BYTES_PER_CONNECTION,
        "{per_connection} bytes per connection exceed the budget"
    );
    drop(streams);
    server.stop().await;
}
