//! A file on its way through a cluster of real processes, one of which dies meanwhile.

use std::{fmt::Write as _, io::Read as _};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};

use crate::support::{self, DevCluster, DevNode, HttpClient};

/// Bytes of a chunk.
const CHUNK_BYTES: usize = 4 << 20;
/// By how much a node's memory may grow, in KiB, however large the file is.
const MAX_GROWTH_KIB: u64 = 32 << 10;
/// The same while it is fetched: a third of the file, so that a node that held it whole would be found.
const MAX_DOWNLOAD_GROWTH_KIB: u64 = 16 << 10;

/// Text, of which no two pieces are alike.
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

/// What a node has in memory, in KiB, but for pages of files.
fn memory_kib(node: &DevNode) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid)).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    line.trim().trim_end_matches(" kB").parse().unwrap()
}

/// Fetches the file by one request, with an eye on the node; then its end, as who was cut off.
fn assert_download(node: &DevNode, path: &str, key: &str, total_chunks: usize) {
    let (client, before) = (HttpClient::new(&node.url), memory_kib(node));
    let (mut body, mut buf) = (client.download(path, key, None), vec![0; CHUNK_BYTES]);
    for index in 0..total_chunks {
        for part in buf.chunks_mut(CHUNK_BYTES / 16) {
            body.read_exact(part).unwrap();
            let growth = memory_kib(node).saturating_sub(before);
            assert!(growth <= MAX_DOWNLOAD_GROWTH_KIB, "by {growth} KiB, at chunk {index}");
        }
        assert!(buf == chunk_content(index).as_bytes(), "chunk {index} is another one");
    }
    let mut tail = [0; 100];
    client
        .download(path, key, Some(total_chunks * CHUNK_BYTES - tail.len()))
        .read_exact(&mut tail)
        .unwrap();
    assert!(buf.ends_with(&tail));
}

/// `FILE_MIB` is how large the file is.
#[test]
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
    // As much as the first chunks take, all that follow take again.
    let half = total_chunks / 2;
    for index in 0..4 {
        support::eventually(60, || send(index % 3, index));
    }
    let before: Vec<u64> = nodes.iter().map(memory_kib).collect();
    for index in 4..half {
        support::eventually(60, || send(0, index));
    }
    support::kill(nodes[0].pid);
    let mut response = Value::Null;
    for index in half - 1..total_chunks {
        response = support::eventually(60, || send(1, index));
    }
    assert_eq!(response["complete"], true, "{response}");

    let message = support::eventually(30, || {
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
        println!("the memory of a node grew by {} MiB", growth >> 10);
        assert!(growth <= MAX_GROWTH_KIB, "by {growth} KiB, with a file of {mib} MiB");
    }
}
