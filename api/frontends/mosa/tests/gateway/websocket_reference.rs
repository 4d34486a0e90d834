//! Checks `docs/reference/websocket.md` against the server.

use std::{collections::HashMap, time::Duration};

use heliograph_cluster_api::{Push, model::Priority};
use heliograph_mosa_wire::frames::ControlFrame;
use serde_json::Value;

use super::{
    groups::{Device, group_id},
    support::{approve_contact, start_server, ws::WsClient},
};

const REFERENCE: &str = include_str!("../../../../../docs/reference/websocket.md");
/// The fields whose values differ between runs, or which the examples abbreviate.
const VARIABLE_FIELDS: [&str; 6] =
    ["position", "timestamp", "timestamp_ms", "server_time", "detail", "ticket"];

/// A frame that an example shows as `CONNECTION → JSON` or `CONNECTION ← JSON`.
struct Example {
    connection: &'static str,
    is_from_client: bool,
    frame: Value,
}

fn examples() -> Vec<Example> {
    let blocks = REFERENCE.split("```").skip(1).step_by(2);
    let mut examples = Vec::new();
    for block in blocks {
        let mut rest = block.strip_prefix("text").unwrap().trim();
        while let Some((connection, after_name)) = rest.split_once(' ') {
            let (arrow, json) = after_name.split_once(' ').unwrap();
            assert!(["→", "←"].contains(&arrow), "{rest}");
            let mut frames = serde_json::Deserializer::from_str(json).into_iter();
            let frame = frames.next().unwrap().unwrap();
            examples.push(Example { connection, is_from_client: arrow == "→", frame });
            rest = json[frames.byte_offset()..].trim();
        }
    }
    examples
}

#[tokio::test]
async fn server_sends_the_frames_that_the_examples_show() {
    let server = start_server();
    let mut secrets = HashMap::new();
    Device::new(&server, "alice").await.found().await;
    for name in ["GROUP_ID", "ROSTER_HEAD"] {
        secrets.insert(name.to_owned(), Value::from(group_id().to_string()));
    }
    for device in ["alice", "bob", "carol"] {
        let key = Value::from(server.relay.device(device).expose());
        secrets.insert(format!("{}_API_KEY", device.to_uppercase()), key);
    }
    secrets.insert(
        "DAVE_TOKEN".to_owned(),
        super::attached::token_for(&server, "dave", "alice").await,
    );
    approve_contact(&server, "carol", "alice").await;
    server.relay.set_resume_url("wss://node2.example.org/ws");
    let mut connections = HashMap::new();
    for Example { connection, is_from_client, mut frame } in examples() {
        if frame["type"] == "auth" {
            connections.insert(connection, WsClient::connect(server.address).await);
        }
        let ws = connections.get_mut(connection).unwrap();
        if is_from_client {
            for value in frame.as_object_mut().unwrap().values_mut() {
                if let Some(secret) = value.as_str().and_then(|name| secrets.get(name)) {
                    *value = secret.clone();
                }
            }
            ws.send(&frame).await;
            continue;
        }
        // No client frame causes these two frames.
        if frame["type"] == "skipped" {
            let (priority, reason) = (Priority::Normal, "expired");
            server.relay.push(connection, &Push::Skipped { priority, from: 2, to: 4, reason });
        } else if frame["type"] == "resume" {
            server.inner().close_connections(Duration::ZERO).await;
        }
        let mut actual = ws.next_json().await;
        if let Some(ticket) = actual.get("ticket") {
            secrets.insert("TICKET".to_owned(), ticket.clone());
            ws.wait_for_close().await;
            server.inner().cancel_drain();
        }
        for name in VARIABLE_FIELDS {
            if let (Some(actual), Some(shown)) = (actual.get_mut(name), frame.get(name)) {
                *actual = shown.clone();
            }
        }
        assert_eq!(actual, frame, "on the connection {connection}");
    }
}

#[test]
fn every_frame_type_has_an_example() {
    let examples = examples();
    let assert_shown = |is_from_client, types: Vec<&str>| {
        assert!(types.len() > 7, "{types:?}");
        for kind in types {
            let mut examples = examples.iter().filter(|e| e.is_from_client == is_from_client);
            assert!(examples.any(|example| example.frame["type"] == kind), "{kind}");
        }
    };
    // The error for an unknown frame type lists all known types in backticks.
    let error = serde_json::from_str::<ControlFrame>(r#"{"type":"?"}"#).err().unwrap().to_string();
    let others = [
        "auth_error",
        "detached",
        "error",
        "message",
        "audio_stream",
        "video_signal",
        "group_result",
    ];
    assert_shown(false, error.split('`').skip(3).step_by(2).chain(others).collect());
    // The types that a client can send are the string literals of one `match`.
    let source = include_str!("../../src/socket/connection/mod.rs");
    let (_, arms) = source.split_once("let result = match kind.as_deref() {").unwrap();
    let (arms, _) = arms.split_once("_ =>").unwrap();
    assert_shown(true, arms.split('"').skip(1).step_by(2).collect());
}

#[test]
fn every_close_code_is_listed() {
    let codes = include_str!("../../../../http/websocket/src/codec/close_code.rs").split(" = ");
    let codes: Vec<u16> = codes.filter_map(|rest| rest.split_once(',')?.0.parse().ok()).collect();
    assert!(codes.len() > 9, "{codes:?}");
    for code in codes {
        assert!(REFERENCE.contains(&format!("\n| {code} | ")), "{code}");
    }
}
