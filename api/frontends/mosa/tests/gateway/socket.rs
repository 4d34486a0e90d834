//! Tests for the MOSA WebSocket protocol, using a third-party client library.

use std::{sync::atomic::Ordering, time::Duration};

use heliograph_cluster_api::{AckPolicy, Push, RelayError, model::Priority};
use heliograph_websocket::codec::Opcode;
use serde_json::{Value, json};
use tokio_tungstenite::{
    client_async,
    tungstenite::{
        Message,
        client::IntoClientRequest as _,
        protocol::frame::{
            Frame, FrameHeader,
            coding::{Control, Data, OpCode},
        },
    },
};

use super::support::{
    TestServer, approve_contact,
    http::get,
    start_server, start_server_with, test_config, with_timeout,
    ws::{RawWsClient, WsClient, WsEvent},
};

pub(super) fn message(recipient: &str, id: &str) -> Value {
    json!({"type": "message", "recipient_id": recipient, "content": "aGVsbG8=", "message_id": id})
}

#[tokio::test]
async fn message_is_delivered_between_two_connections() {
    let server = start_server();
    let mut alice = WsClient::open(server.address, &server.relay.device("alice")).await;
    let mut bob = WsClient::open(server.address, &server.relay.device("bob")).await;
    alice.send(&message("bob", "m1")).await;
    let accepted = alice.next_json().await;
    assert_eq!((&accepted["type"], &accepted["message_id"]), (&json!("accepted"), &json!("m1")));
    let frame = bob.next_json().await;
    assert_eq!((&frame["type"], &frame["message_id"]), (&json!("message"), &json!("m1")));
    assert_eq!((&frame["sender_id"], &frame["content"]), (&json!("alice"), &json!("aGVsbG8=")));
    assert_eq!((&frame["recipient_id"], &frame["priority"]), (&json!("bob"), &json!("normal")));
    let mut without_id = message("bob", "");
    without_id.as_object_mut().unwrap().remove("message_id");
    alice.send(&without_id).await;
    let generated_id = alice.next_json().await["message_id"].as_str().unwrap().to_owned();
    assert_eq!(generated_id.len(), 32);
    assert_eq!(bob.next_json().await["message_id"], generated_id.as_str());
}

#[tokio::test]
async fn connected_device_does_not_wait_for_burst_of_logins() {
    const BURST: usize = 200;
    let server = start_server();
    let mut alice = WsClient::open(server.address, &server.relay.device("alice")).await;
    let names: Vec<_> = (0..BURST).map(|number| format!("device-{number}")).collect();
    let mut sockets = Vec::new();
    for name in &names {
        let auth = json!({"type": "auth", "token": server.relay.device(name).expose()});
        sockets.push((WsClient::connect(server.address).await, auth));
    }
    // The server shares this thread, so it runs only after all frames have been sent.
    tokio::task::unconstrained(async {
        for (socket, auth) in &mut sockets {
            socket.send(auth).await;
        }
    })
    .await;
    for id in ["m1", "m2", "m3"] {
        alice.send(&message("device-0", id)).await;
        assert_eq!(alice.next_json().await["type"], "accepted");
    }
    let logins = names.iter().filter(|name| !server.relay.sessions(name).is_empty()).count();
    assert!(logins < BURST / 2, "{logins} logins ran before the messages were accepted");
    for (socket, _) in &mut sockets {
        assert_eq!(socket.next_json().await["type"], "auth_success");
    }
}

#[tokio::test]
async fn standard_client_acknowledges_with_automatic_pongs() {
    let server = start_server();
    let mut ws = WsClient::open(server.address, &server.relay.device("bob")).await;
    ws.send(&message("bob", "m1")).await;
    let mut alice = WsClient::open(server.address, &server.relay.device("alice")).await;
    // The client only has to keep reading, because its WebSocket library replies to Pings.
    let mut ids = Vec::new();
    while ids.len() < 2 {
        let frame = ws.next_json().await;
        if frame["type"] == "message" {
            ids.push(frame["message_id"].clone());
            alice.send(&message("bob", "m2")).await;
        }
    }
    assert_eq!(ids, ["m1", "m2"]);
    let keep_reading = async {
        loop {
            let frame = ws.next().await;
            assert!(matches!(frame, WsEvent::Ping(_) | WsEvent::Json(_)), "{frame:?}");
        }
    };
    tokio::select! {
        () = server.relay.wait_until(|relay| relay.pending("bob") == 0) => {}
        () = keep_reading => {}
    }
}

#[tokio::test]
async fn only_matching_pong_acknowledges() {
    let server = start_server();
    let mut bob = RawWsClient::open(server.address, &server.relay.device("bob")).await;
    let mut alice = WsClient::open(server.address, &server.relay.device("alice")).await;
    let mut nonces = Vec::new();
    for id in ["m1", "m2", "m3"] {
        alice.send(&message("bob", id)).await;
        assert!(matches!(bob.next().await, WsEvent::Json(frame) if frame["message_id"] == id));
        let WsEvent::Ping(nonce) = bob.next().await else {
            panic!("a Ping should follow each batch of messages")
        };
        nonces.push(nonce);
    }
    for unsolicited in [vec![], vec![0; 8], vec![1; 125], b"m1".to_vec()] {
        bob.send(Opcode::Pong, &unsolicited).await;
    }
    // Send an invalid frame and wait for its error response. Frames are handled in order, so the
    // server has then processed the Pongs above.
    bob.send(Opcode::Text, b"{\"type\":\"nothing\"}").await;
    assert!(matches!(bob.next().await, WsEvent::Json(error) if error["code"] == "unknown_type"));
    assert_eq!(server.relay.pending("bob"), 3);
    // A Pong for a later Ping also covers all earlier Pings (RFC 6455 section 5.5.3).
    bob.send(Opcode::Pong, &nonces[1]).await;
    server.relay.wait_until(|relay| relay.pending("bob") == 1).await;
    bob.send(Opcode::Pong, &nonces[0]).await;
    bob.send(Opcode::Pong, &nonces[2]).await;
    server.relay.wait_until(|relay| relay.pending("bob") == 0).await;
}

/// A client may answer only the most recent Ping. Its Pong must then acknowledge all earlier
/// messages. This must also work if the server sent that Ping after real-time frames, and not after
/// a message.
#[tokio::test]
async fn pong_to_any_later_ping_acknowledges() {
    let server = start_server();
    let mut bob = RawWsClient::open(server.address, &server.relay.device("bob")).await;
    let mut alice = WsClient::open(server.address, &server.relay.device("alice")).await;
    alice.send(&message("bob", "m1")).await;
    assert!(matches!(bob.next().await, WsEvent::Json(frame) if frame["message_id"] == "m1"));
    assert!(matches!(bob.next().await, WsEvent::Ping(_)));
    let audio = "x".repeat(20_000);
    for _ in 0..2 {
        alice.send(&json!({"type": "audio_stream", "recipient_id": "bob", "chunk": audio})).await;
    }
    let nonce = loop {
        match bob.next().await {
            WsEvent::Ping(payload) | WsEvent::Pong(payload) if payload.is_empty() => {}
            WsEvent::Ping(nonce) => break nonce,
            WsEvent::Json(frame) => assert_eq!(frame["type"], "audio_stream"),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(server.relay.pending("bob"), 1);
    bob.send(Opcode::Pong, &nonce).await;
    server.relay.wait_until(|relay| relay.pending("bob") == 0).await;
}

#[tokio::test]
async fn explicit_mode_acknowledges_only_by_ack_frame() {
    let server = start_server();
    let (alice, bob) = (server.relay.device("alice"), server.relay.device("bob"));
    let mut ws = WsClient::connect(server.address).await;
    ws.send(&json!({"type": "auth", "token": bob.expose(), "ack": "explicit"})).await;
    let auth = ws.next_json().await;
    assert_eq!((&auth["type"], &auth["ack"]), (&json!("auth_success"), &json!("explicit")));
    assert_eq!(auth["device_id"], "bob");
    let mut sender = WsClient::open(server.address, &alice).await;
    for id in ["m1", "m2", "m3"] {
        sender.send(&message("bob", id)).await;
        match ws.next().await {
            WsEvent::Json(frame) => assert_eq!(frame["message_id"], id),
            other => {
                panic!("expected a JSON frame and no Ping in explicit ack mode, got {other:?}")
            }
        }
    }
    assert_eq!(server.relay.pending("bob"), 3);
    ws.send(&json!({"type": "ack", "message_ids": ["m1"]})).await;
    server.relay.wait_until(|relay| relay.pending("bob") == 2).await;
    ws.send(&json!({"type": "ack", "seqs": [{"priority": "normal", "seq": 3}]})).await;
    server.relay.wait_until(|relay| relay.pending("bob") == 1).await;
    ws.send(&json!({"type": "ack"})).await;
    let error = ws.next_json().await;
    assert_eq!(error["code"], "validation_failed");
    assert_eq!(error["errors"][0]["field"], "message_ids");
}

#[tokio::test]
async fn first_ack_frame_switches_to_explicit() {
    let server = start_server();
    let bob = server.relay.device("bob");
    let mut ws = WsClient::open(server.address, &bob).await;
    ws.send(&json!({"type": "ack", "message_ids": ["none"]})).await;
    assert_delivered_without_ping(&server, ws).await;
}

#[tokio::test]
async fn policy_switches_open_connection_to_explicit() {
    let server = start_server();
    let ws = WsClient::open(server.address, &server.relay.device("bob")).await;
    server.relay.update_settings(|settings| settings.acknowledgement = AckPolicy::Explicit);
    assert_delivered_without_ping(&server, ws).await;
}

/// Lets Bob send himself two messages, because a Ping would follow the first one.
async fn assert_delivered_without_ping(server: &TestServer, mut ws: WsClient) {
    let mut kinds = Vec::new();
    for step in 0..4 {
        if step % 2 == 0 {
            ws.send(&message("bob", &format!("m{step}"))).await;
        }
        match ws.next().await {
            WsEvent::Json(frame) => kinds.push(frame["type"].as_str().unwrap().to_owned()),
            other => {
                panic!("expected a JSON frame and no Ping in explicit ack mode, got {other:?}")
            }
        }
    }
    kinds.sort();
    assert_eq!(kinds, ["accepted", "accepted", "message", "message"]);
    assert_eq!(server.relay.pending("bob"), 2);
}

#[tokio::test]
async fn policy_can_force_explicit_acks() {
    let server = start_server();
    server.relay.update_settings(|settings| settings.acknowledgement = AckPolicy::Explicit);
    let mut ws = WsClient::connect(server.address).await;
    let bob = server.relay.device("bob");
    ws.send(&json!({"type": "auth", "token": bob.expose()})).await;
    assert_eq!(ws.next_json().await["ack"], "explicit");
}

#[tokio::test]
async fn written_message_is_marked_delivered() {
    let server = start_server();
    let mut bob = WsClient::open(server.address, &server.relay.device("bob")).await;
    bob.send(&message("bob", "m1")).await;
    server
        .relay
        .wait_until(|relay| {
            relay.sessions("bob").iter().any(|s| *s.delivered.lock() == [(Priority::Normal, 1)])
        })
        .await;
}

#[tokio::test]
async fn ephemeral_frames_carry_authenticated_sender() {
    let server = start_server();
    let mut alice = WsClient::open(server.address, &server.relay.device("alice")).await;
    let mut bob = WsClient::open(server.address, &server.relay.device("bob")).await;
    let sent = json!({
        "type": "audio_stream", "recipient_id": "bob", "sender_id": "mallory",
        "chunk": "AAAA", "n": 7, "nested": {"a": [1, 2.5, null]},
    });
    alice.send(&sent).await;
    let mut expected = sent.clone();
    expected["sender_id"] = json!("alice");
    assert_eq!(bob.next_json().await, expected);
    bob.send(&json!({"type": "video_signal", "recipient_id": "alice", "sdp": "v=0\r\n"})).await;
    let frame = alice.next_json().await;
    assert_eq!((&frame["type"], &frame["sdp"]), (&json!("video_signal"), &json!("v=0\r\n")));
    assert_eq!(server.relay.pending("bob"), 0);
    let nested = (0..100).fold(json!(0), |inner, _| json!([inner]));
    alice.send(&json!({"type": "audio_stream", "recipient_id": "bob", "x": nested})).await;
    assert_eq!(alice.next_json().await["code"], "validation_failed");
    alice.send(&json!({"type": "audio_stream"})).await;
    assert_eq!(alice.next_json().await["errors"][0]["field"], "recipient_id");
}

#[tokio::test]
async fn caller_cannot_set_the_expiry_of_a_signal() {
    let server = start_server();
    let mut alice = WsClient::open(server.address, &server.relay.device("alice")).await;
    let mut bob = WsClient::open(server.address, &server.relay.device("bob")).await;
    for (kind, has_expiry) in [("candidate", false), ("offer", true)] {
        let signal = json!({
            "type": "video_signal", "recipient_id": "bob", "signal_type": kind,
            "offer_expires_ms": "never",
        });
        alice.send(&signal).await;
        let frame = bob.next_json().await;
        let expiry = frame.get("offer_expires_ms").map(|expiry| expiry.is_u64());
        assert_eq!(expiry, has_expiry.then_some(true), "{frame}");
    }
}

#[tokio::test]
async fn approved_sender_gets_one_unavailable_notice_per_second() {
    let server = start_server();
    approve_contact(&server, "bob", "alice").await;
    let mut alice = WsClient::open(server.address, &server.relay.device("alice")).await;
    let start = tokio::time::Instant::now();
    for _ in 0..50 {
        alice.send(&json!({"type": "audio_stream", "recipient_id": "bob"})).await;
        alice.send(&json!({"type": "audio_stream", "recipient_id": "carol"})).await;
    }
    alice.send(&json!({"type": "end"})).await;
    let mut notices = 0;
    loop {
        let frame = alice.next_json().await;
        match frame["type"].as_str().unwrap() {
            "unavailable" => {
                assert_eq!(frame["recipient_id"], "bob");
                notices += 1;
            }
            _ => break,
        }
    }
    let seconds = start.elapsed().as_secs();
    assert!(
        notices >= 1 && notices <= 1 + seconds,
        "expected at most one notice per second, got {notices} in {seconds} s"
    );
}

#[tokio::test]
async fn unacknowledged_messages_count_toward_client_memory() {
    let mut config = test_config();
    config.port.limits.max_memory_bytes = 256 * 1024;
    let server = start_server_with(config);
    let key = server.relay.device("bob");
    let received: Vec<_> = (1..=1000).map(|n| json!({"priority": "low", "seq": n})).collect();
    let mut bob = WsClient::connect(server.address).await;
    let auth =
        json!({"type": "auth", "token": key.expose(), "ack": "explicit", "received": received});
    bob.send(&auth).await;
    assert_eq!(bob.next_json().await["type"], "auth_success");
    assert_eq!(bob.wait_for_close().await, 1013);
}

#[tokio::test]
async fn skipped_range_is_sent_to_client() {
    let server = start_server();
    let mut bob = WsClient::open(server.address, &server.relay.device("bob")).await;
    let skipped = Push::Skipped { priority: Priority::High, from: 3, to: 9, reason: "expired" };
    assert_eq!(server.relay.push("bob", &skipped), 1);
    let expected =
        json!({"type": "skipped", "priority": "high", "from": 3, "to": 9, "reason": "expired"});
    assert_eq!(bob.next_json().await, expected);
}

#[tokio::test]
async fn pipelined_sends_keep_order() {
    let mut config = test_config();
    config.mosa.socket.max_in_flight = 8;
    let server = start_server_with(config);
    let mut alice = WsClient::open(server.address, &server.relay.device("alice")).await;
    let guard = server.relay.send_gate.clone().write_owned().await;
    let ids: Vec<_> = (0..20).map(|n| format!("m{n}")).collect();
    for id in &ids {
        alice.send(&message("bob", id)).await;
    }
    server.relay.wait_until(|relay| relay.sends_started.load(Ordering::SeqCst) == 8).await;
    drop(guard);
    let mut accepted = Vec::new();
    for _ in &ids {
        accepted.push(alice.next_json().await["message_id"].as_str().unwrap().to_owned());
    }
    assert_eq!(server.relay.sent_order(), ids);
    accepted.sort();
    let mut expected = ids.clone();
    expected.sort();
    assert_eq!(accepted, expected);
}

#[tokio::test]
async fn error_frame_names_message_and_keeps_connection_open() {
    let server = start_server();
    let mut alice = WsClient::open(server.address, &server.relay.device("alice")).await;
    server.relay.fail_next([RelayError::MailboxFull]);
    alice.send(&message("bob", "m1")).await;
    let error = alice.next_json().await;
    assert_eq!((&error["type"], &error["code"]), (&json!("error"), &json!("mailbox_full")));
    assert_eq!(error["message_id"], "m1");
    assert!(error["retry_after"].as_u64().unwrap() > 0);
    let mut invalid = message("bob", "m2");
    invalid["content"] = json!("***");
    alice.send(&invalid).await;
    let error = alice.next_json().await;
    assert_eq!((&error["code"], &error["message_id"]), (&json!("validation_failed"), &json!("m2")));
    for (frame, code) in [
        (json!({"type": "dance"}), "unknown_type"),
        (json!({"no": "type"}), "unknown_type"),
        (json!({"type": 7}), "unknown_type"),
        (json!({"type": "subscribe_presence"}), "not_supported"),
        (json!({"type": "auth", "token": "x"}), "already_authenticated"),
    ] {
        alice.send(&frame).await;
        assert_eq!(alice.next_json().await["code"], code, "{frame}");
    }
    alice.send(&message("bob", "m3")).await;
    assert_eq!(alice.next_json().await["type"], "accepted");
}

#[tokio::test]
async fn invalid_key_or_frame_before_auth_is_rejected() {
    let server = start_server();
    for (frame, code) in [
        (json!({"type": "auth", "token": "nobody"}), "token_invalid"),
        (json!({"type": "auth", "token": "x".repeat(10_000)}), "token_invalid"),
        (json!({"type": "auth"}), "validation_failed"),
        (json!({"type": "auth", "token": 5}), "validation_failed"),
        (message("bob", "m1"), "auth_required"),
        (json!({}), "auth_required"),
    ] {
        let mut ws = WsClient::connect(server.address).await;
        ws.send(&frame).await;
        let error = ws.next_json().await;
        assert_eq!((&error["type"], &error["code"]), (&json!("auth_error"), &json!(code)));
        assert_eq!(ws.wait_for_close().await, 3000);
    }
    assert_eq!(server.relay.sends_started.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn missing_auth_frame_times_out() {
    let mut config = test_config();
    config.mosa.socket.auth_timeout = Duration::from_millis(200);
    let server = start_server_with(config);
    let mut ws = WsClient::connect(server.address).await;
    assert_eq!(ws.next_json().await["code"], "auth_timeout");
    assert_eq!(ws.wait_for_close().await, 3000);
}

#[tokio::test]
async fn invalid_frames_close_with_matching_code() {
    let server = start_server();
    let alice = server.relay.device("alice");
    let frame = |opcode, fin, payload: &[u8]| {
        let header = FrameHeader { is_final: fin, opcode, ..FrameHeader::default() };
        Message::Frame(Frame::from_payload(header, payload.to_vec().into()))
    };
    let text = OpCode::Data(Data::Text);
    let cases = [
        (Message::text("not json"), 1007),
        (Message::text("[1,2]"), 1007),
        (frame(text, true, b"\xff\xfe"), 1007),
        (Message::text("x".repeat(1_600_000)), 1009),
        (Message::binary(vec![1, 2, 3]), 1003),
        (frame(OpCode::Data(Data::Continue), true, b"x"), 1002),
        (frame(OpCode::Control(Control::Ping), true, &[0; 126]), 1002),
        (frame(OpCode::Control(Control::Close), true, &[0x03]), 1002),
        (frame(OpCode::Control(Control::Close), true, &[0x03, 0xED]), 1002),
    ];
    for (invalid, code) in cases {
        let mut ws = WsClient::open(server.address, &alice).await;
        ws.send_raw(invalid).await;
        assert_eq!(ws.wait_for_close().await, code);
    }
    assert_eq!(get("/livez").send(server.address).await.status, 200);
}

#[tokio::test]
async fn fragmented_message_with_interleaved_pings_is_accepted() {
    let server = start_server();
    let mut ws = WsClient::open(server.address, &server.relay.device("alice")).await;
    let text = message("bob", "m\u{1F600}1").to_string();
    let bytes = text.as_bytes();
    let mut opcode = OpCode::Data(Data::Text);
    for chunk in bytes.chunks(7) {
        ws.send_raw(Message::Frame(Frame::message(chunk.to_vec(), opcode, false))).await;
        opcode = OpCode::Data(Data::Continue);
        ws.send_raw(Message::Ping(b"between".to_vec().into())).await;
    }
    ws.send_raw(Message::Frame(Frame::message(vec![], opcode, true))).await;
    let mut pongs = 0;
    loop {
        match ws.next().await {
            WsEvent::Pong(payload) => {
                assert_eq!(payload, b"between");
                pongs += 1;
            }
            WsEvent::Json(accepted) => {
                assert_eq!(accepted["message_id"], "m\u{1F600}1");
                break;
            }
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(pongs, bytes.chunks(7).count());
}

#[tokio::test]
async fn upgrade_headers_are_validated() {
    let server = start_server();
    let valid_upgrade = || {
        get("/ws")
            .header("x-mosa-timestamp", "")
            .header("connection", "keep-alive, Upgrade")
            .header("upgrade", "WebSocket")
            .header("sec-websocket-version", "13")
            .header("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ==")
    };
    let response = valid_upgrade().send(server.address).await;
    assert_eq!(response.status, 101);
    let accept = response.header("sec-websocket-accept");
    assert_eq!(accept, Some("s3pPLMBiTxaQ9kYGzzhZRbK+xOo="));
    for (name, value, status, code) in [
        ("upgrade", "", 426, "upgrade_required"),
        ("sec-websocket-version", "8", 426, "upgrade_required"),
        ("sec-websocket-key", "short", 400, "bad_handshake"),
        ("connection", "keep-alive", 400, "bad_handshake"),
    ] {
        let response = valid_upgrade().header(name, value).send(server.address).await;
        assert_eq!((response.status, response.problem_code().as_str()), (status, code), "{name}");
    }
}

#[tokio::test]
async fn first_supported_subprotocol_is_selected() {
    let server = start_server();
    for (offered, chosen) in [
        (Some("mosa.v1.json"), Some("mosa.v1.json")),
        (Some("mosa.v9.json, mosa.v1.json"), Some("mosa.v1.json")),
        (None, None),
    ] {
        let mut request = format!("ws://{}/ws", server.address).into_client_request().unwrap();
        if let Some(offered) = offered {
            request.headers_mut().insert("sec-websocket-protocol", offered.parse().unwrap());
        }
        let stream = tokio::net::TcpStream::connect(server.address).await.unwrap();
        let (_, response) = with_timeout(client_async(request, stream)).await.unwrap();
        let frame = response.headers().get("sec-websocket-protocol");
        assert_eq!(frame.map(|value| value.to_str().unwrap()), chosen);
    }
}

/// Valid WebSocket frames with random content get an error or close their own connection. Other
/// connections are not affected.
#[tokio::test]
async fn random_frames_do_not_affect_other_connections() {
    let server = start_server();
    let key = server.relay.device("mallory");
    let mut alice = WsClient::open(server.address, &server.relay.device("alice")).await;
    let mut seed = 0x9E37_79B9_7F4A_7C15_u64;
    let mut next = || {
        seed ^= seed << 13;
        seed ^= seed >> 7;
        seed ^= seed << 17;
        seed
    };
    let words = [
        "{",
        "}",
        "[",
        "]",
        ":",
        ",",
        "\"type\"",
        "\"message\"",
        "\"ack\"",
        "null",
        "1e999",
        "\"recipient_id\"",
        "\"seqs\"",
        "-1",
        "\"\\ud800\"",
        "\"content\"",
        " ",
        "true",
    ];
    for _ in 0..200 {
        let mut mallory = RawWsClient::open(server.address, &key).await;
        for _ in 0..5 {
            let length = next() % 12;
            let text: String =
                (0..length).map(|_| words[(next() % words.len() as u64) as usize]).collect();
            let opcode = if next() % 8 == 0 { Opcode::Binary } else { Opcode::Text };
            if !mallory.try_send(opcode, text.as_bytes()).await {
                break;
            }
        }
    }
    alice.send(&message("bob", "m1")).await;
    assert_eq!(alice.next_json().await["type"], "accepted");
}

#[tokio::test]
async fn deeply_nested_json_gets_error_frame() {
    let server = start_server();
    let mut ws = WsClient::open(server.address, &server.relay.device("alice")).await;
    let deep = format!("{}1{}", "[".repeat(50_000), "]".repeat(50_000));
    ws.send_raw(Message::text(format!("{{\"type\":\"x\",\"deep\":{deep}}}"))).await;
    assert_eq!(ws.next_json().await["code"], "unknown_type");
    let ack = format!("{{\"type\":\"ack\",\"message_ids\":{deep}}}");
    ws.send_raw(Message::text(ack)).await;
    assert_eq!(ws.next_json().await["code"], "validation_failed");
}

#[tokio::test]
async fn custom_field_that_breaks_json_parsers_is_rejected() {
    let server = start_server();
    server.relay.device("bob");
    let mut alice = WsClient::open(server.address, &server.relay.device("alice")).await;
    let nested = |depth| format!("{}{}", "[".repeat(depth), "]".repeat(depth));
    let mut send = async |value: &str| {
        let frame = message("bob", "m1").to_string().replacen('{', &format!("{{\"x\":{value},"), 1);
        alice.send_raw(Message::text(frame)).await;
        alice.next_json().await
    };
    let long_integer = "9".repeat(5_000);
    for value in ["1e999", &long_integer, r#""\ud800""#, r#"{"\udc00":1}"#, &nested(33)] {
        assert_eq!(send(value).await["code"], "validation_failed", "{value}");
    }
    let valid = format!(r#"[null,true,-1,1e308,{{"a":"\ud83d\ude00"}},{}]"#, nested(31));
    assert_eq!(send(&valid).await["type"], "accepted");
}
