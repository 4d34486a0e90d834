//! Tests a large file transfer through a real cluster in which one node crashes during the upload.

use std::{fmt::Write as _, io::Read as _};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_testkit::{eventually_blocking, secs};
use serde_json::{Value, json};

use crate::support::{self, DevCluster, DevNode, HttpClient};

/// Size of each uploaded chunk.
const CHUNK_BYTES: usize = 4 << 20;
/// Maximum growth of a node's memory in KiB, regardless of the file size.
const MAX_GROWTH_KIB: u64 = 32 << 10;
/// Maximum growth of a node's memory during a download, in KiB. This is a third of the file size,
/// so the test detects a node that buffers the whole file.
const MAX_DOWNLOAD_GROWTH_KIB: u64 = 16 << 10;

/// Returns the content of the test file's chunk with this index. Each line of text appears only
/// once in the whole file.
fn chunk_content(index: usize) -> String {
    let mut text = String::with_capacity(CHUNK_BYTES + 32);
    for line in 0.. {
        if text.len() >= CHUNK_BYTES {
            break;
        }
        writeln!(text, "chunk {index} line {line}").unwrap();
    }
    text.truncate(CHUNK_BYTES);
    text
}

/// Returns a node's resident memory in KiB, excluding file-backed pages.
fn memory_kib(node: &DevNode) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid)).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    line.trim().trim_end_matches(" kB").parse().unwrap()
}

/// Downloads the file in one request while checking the node's memory use. Then downloads the end
/// of the file with a range request.
fn assert_download(node: &DevNode, path: &str, key: &str, total_chunks: usize) {
    let (client, before) = (HttpClient::new(&node.url), memory_kib(node));
    let (mut body, mut buf) = (client.download(path, key, None), vec![0; CHUNK_BYTES]);
    for index in 0..total_chunks {
        for part in buf.chunks_mut(CHUNK_BYTES / 16) {
            body.read_exact(part).unwrap();
            let growth = memory_kib(node).saturating_sub(before);
            assert!(
                growth <= MAX_DOWNLOAD_GROWTH_KIB,
                "memory grew by {growth} KiB at chunk {index}"
            );
        }
        assert!(
            buf == chunk_content(index).as_bytes(),
            "chunk {index} differs from the uploaded data"
        );
    }
    let mut tail = [0; 100];
    client
        .download(path, key, Some(total_chunks * CHUNK_BYTES - tail.len()))
        .read_exact(&mut tail)
        .unwrap();
    assert!(buf.ends_with(&tail));
}

/// Set the `FILE_MIB` environment variable to change the file size from the default of 48 MiB.
#[test]
#[ignore = "slow"]
fn large_upload_survives_node_kill_with_bounded_memory() {
    let mib = std::env::var("FILE_MIB").map_or(48, |mib| mib.parse::<usize>().unwrap());
    let total_chunks = (mib << 20) / CHUNK_BYTES;
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start(dir.path(), 3);
    let nodes = dev.wait_until_ready();
    let clients: Vec<HttpClient> = nodes.iter().map(|node| HttpClient::new(&node.url)).collect();
    let (alice, bob) = (clients[1].register("alice"), clients[2].register("bob"));
    let send = |node_index: usize, index: usize| {
        let body = json!({
            "message_id": "film", "recipient_id": "bob", "chunk_index": index,
            "total_chunks": total_chunks, "chunk_data": STANDARD.encode(chunk_content(index)),
        });
        match clients[node_index].post("/api/v1/files/chunk", &alice, &body.to_string()) {
            Some((200, response)) => Ok(response),
            other => Err(other),
        }
    };
    // Upload the first chunks of the file, and then record each node's memory use for later
    // comparison. The remaining chunks should reuse the memory that the first chunks allocated.
    let half = total_chunks / 2;
    for index in 0..4 {
        eventually_blocking(secs(60), || send(index % 3, index));
    }
    let before: Vec<u64> = nodes.iter().map(memory_kib).collect();
    for index in 4..half {
        eventually_blocking(secs(60), || send(0, index));
    }
    support::kill(nodes[0].pid);
    let mut response = Value::Null;
    for index in half - 1..total_chunks {
        response = eventually_blocking(secs(60), || send(1, index));
    }
    assert_eq!(response["complete"], true, "{response}");

    let message = eventually_blocking(secs(30), || {
        let (_, received) = clients[2].get("/api/v1/messages/receive/bob", &bob).unwrap();
        received.as_array().and_then(|messages| messages.first().cloned()).ok_or(received)
    });
    assert_eq!(
        (&message["type"], &message["size"]),
        (&json!("file"), &json!(total_chunks * CHUNK_BYTES))
    );
    let path = format!("/api/v1/files/{}", message["file_id"].as_str().unwrap());
    assert_download(&nodes[2], &path, &bob, total_chunks);
    for (node, before) in nodes.iter().zip(before).skip(1) {
        let growth = memory_kib(node).saturating_sub(before);
        println!("node memory grew by {} MiB", growth >> 10);
        assert!(growth <= MAX_GROWTH_KIB, "memory grew by {growth} KiB for a file of {mib} MiB");
    }
}
