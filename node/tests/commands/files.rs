//! A file on its way through a cluster of real processes, one of which dies meanwhile.

use std::{fmt::Write as _, io::Read as _};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};

use crate::support::{self, Dev, HttpNode, Node};

/// Bytes of a chunk.
const CHUNK: usize = 4 << 20;
/// By how much a node's memory may grow, in KiB, however large the file is.
const GROWTH_KIB: u64 = 32 << 10;
/// The same while it is fetched: a third of the file, so that a node that held it whole would be found.
const FETCH_GROWTH_KIB: u64 = 16 << 10;

/// Text, of which no two pieces are alike.
fn piece(index: usize) -> String {
    let mut text = String::with_capacity(CHUNK + 32);
    for line in 0.. {
        if text.len() >= CHUNK {
            break;
        }
        writeln!(text, "chunk {index} line {line}").unwrap();
    }
    text.truncate(CHUNK);
    text
}

/// What a node has in memory, in KiB, but for pages of files.
fn memory_kib(node: &Node) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid)).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    line.trim().trim_end_matches(" kB").parse().unwrap()
}

/// Fetches the file by one request, with an eye on the node; then its end, as who was cut off.
fn fetch(node: &Node, path: &str, key: &str, total: usize) {
    let (door, before) = (HttpNode::new(&node.url), memory_kib(node));
    let (mut body, mut got) = (door.download(path, key, None), vec![0; CHUNK]);
    for index in 0..total {
        for part in got.chunks_mut(CHUNK / 16) {
            body.read_exact(part).unwrap();
            let grown = memory_kib(node).saturating_sub(before);
            assert!(grown <= FETCH_GROWTH_KIB, "by {grown} KiB, at chunk {index}");
        }
        assert!(got == piece(index).as_bytes(), "chunk {index} is another one");
    }
    let mut end = [0; 100];
    door.download(path, key, Some(total * CHUNK - end.len())).read_exact(&mut end).unwrap();
    assert!(got.ends_with(&end));
}

/// `FILE_MIB` is how large the file is.
#[test]
fn a_file_survives_the_node_that_took_it_and_fills_no_memory() {
    let mib = std::env::var("FILE_MIB").map_or(48, |mib| mib.parse::<usize>().unwrap());
    let total = (mib << 20) / CHUNK;
    let dir = tempfile::tempdir().unwrap();
    let mut dev = Dev::start(dir.path(), 3);
    let nodes = dev.wait_until_ready();
    let doors: Vec<HttpNode> = nodes.iter().map(|node| HttpNode::new(&node.url)).collect();
    let (alice, bob) = (doors[1].register("alice"), doors[2].register("bob"));
    let send = |at: usize, index: usize| {
        let body = json!({
            "message_id": "film", "recipient_id": "bob", "chunk_index": index,
            "total_chunks": total, "chunk_data": STANDARD.encode(piece(index)),
        });
        match doors[at].post("/api/v1/files/chunk", &alice, &body.to_string()) {
            Some((200, answer)) => Ok(answer),
            other => Err(other),
        }
    };
    // As much as the first chunks take, all that follow take again.
    let half = total / 2;
    for index in 0..4 {
        support::within(60, || send(index % 3, index));
    }
    let before: Vec<u64> = nodes.iter().map(memory_kib).collect();
    for index in 4..half {
        support::within(60, || send(0, index));
    }
    support::kill(nodes[0].pid);
    let mut answer = Value::Null;
    for index in half - 1..total {
        answer = support::within(60, || send(1, index));
    }
    assert_eq!(answer["complete"], true, "{answer}");

    let message = support::within(30, || {
        let (_, received) = doors[2].get("/api/v1/messages/receive/bob", &bob).unwrap();
        received.as_array().and_then(|all| all.first().cloned()).ok_or(received)
    });
    assert_eq!((&message["type"], &message["size"]), (&json!("file"), &json!(total * CHUNK)));
    let path = format!("/api/v1/files/{}", message["file_id"].as_str().unwrap());
    fetch(&nodes[2], &path, &bob, total);
    for (node, before) in nodes.iter().zip(before).skip(1) {
        let grown = memory_kib(node).saturating_sub(before);
        println!("the memory of a node grew by {} MiB", grown >> 10);
        assert!(grown <= GROWTH_KIB, "by {grown} KiB, with a file of {mib} MiB");
    }
}
