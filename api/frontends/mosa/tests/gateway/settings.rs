//! Tests for changing settings at run time while clients are connected.

use heliograph_testkit::eventually;
use serde_json::{Value, json};

use super::support::{
    TEST_TIMEOUT, TestServer,
    http::{Response, get, post},
    start_server,
    ws::WsClient,
};

const REGISTER: &str = "/api/v1/auth/register";

/// Registers a device through a proxy that reports `address` as the client address.
pub(super) async fn register(server: &TestServer, device: &str, address: &str) -> Response {
    let body = json!({ "device_id": device, "public_key": "ab".repeat(32) });
    post(REGISTER, &body).header("x-forwarded-for", address).send(server.address).await
}

async fn capabilities(server: &TestServer) -> Value {
    let status = get("/api/v1/gateway/status").send(server.address).await.json();
    status["capabilities"].clone()
}

#[tokio::test]
async fn disabled_features_are_rejected_and_messages_still_work() {
    let server = start_server();
    let alice = server.relay.device("alice");
    let bob = server.relay.device("bob");
    let mut socket = WsClient::open(server.address, &alice).await;
    let file = json!({
        "recipient_id": "bob", "message_id": "f1", "file_name": "a", "file_data": "aGk=",
    });
    let send = || post("/api/v1/files/send", &file).bearer(&alice).send(server.address);
    assert_eq!(send().await.status, 202);
    let reported = capabilities(&server).await;
    assert_eq!(
        (&reported["files_enabled"], &reported["live_frames_enabled"]),
        (&json!(true), &json!(true))
    );

    server
        .relay
        .update_settings(|settings| (settings.files, settings.ephemeral_frames) = (false, false));
    let reported = capabilities(&server).await;
    assert_eq!(
        (&reported["files_enabled"], &reported["live_frames_enabled"]),
        (&json!(false), &json!(false))
    );
    let rejected = send().await;
    assert_eq!((rejected.status, rejected.problem_code().as_str()), (403, "feature_disabled"));
    // Send 20 audio frames while real-time frames are disabled. The server must respond with only
    // one error, and must keep the connection open.
    for _ in 0..20 {
        socket.send(&json!({"type": "audio_stream", "recipient_id": "bob", "data": "x"})).await;
    }
    socket.send(&json!({"type": "message", "recipient_id": "bob", "content": "aGk=", "message_id": "m1"})).await;
    let responses = [socket.next_json().await, socket.next_json().await];
    assert_eq!(
        (&responses[0]["type"], &responses[0]["code"]),
        (&json!("error"), &json!("feature_disabled"))
    );
    assert_eq!(responses[1]["type"], "accepted", "{responses:?}");
    // A file that was accepted before files were disabled can still be downloaded.
    let received =
        get("/api/v1/messages/receive/bob").bearer(&bob).send(server.address).await.json();
    let url = received[0]["url"].as_str().unwrap();
    let path = &url[url.find("/api/").unwrap()..];
    assert_eq!(get(path).bearer(&bob).send(server.address).await.body, b"hi");

    server.relay.update_settings(|settings| settings.files = true);
    assert_eq!(send().await.status, 202);
}

#[tokio::test]
async fn registrations_are_limited_per_address() {
    let server = start_server();
    server.relay.update_settings(|settings| settings.registrations_per_hour = 6);
    for device in ["a", "b", "c"] {
        assert_eq!(register(&server, device, "192.0.2.1").await.status, 200);
    }
    let rejected = register(&server, "d", "192.0.2.1").await;
    assert_eq!(
        (rejected.status, rejected.problem_code().as_str()),
        (429, "too_many_registrations")
    );
    let wait: u32 = rejected.header("retry-after").unwrap().parse().unwrap();
    assert!(
        (590..=600).contains(&wait),
        "6 registrations per hour should give a Retry-After of about 600 s, got {wait}"
    );
    let expected = format!("\"registrations\";r=0;t={wait}");
    assert_eq!(rejected.header("ratelimit"), Some(expected.as_str()));
    assert_eq!(rejected.header("ratelimit-policy"), Some("\"registrations\";q=3;w=1800"));
    assert_eq!(
        register(&server, "a", "192.0.2.1").await.status,
        200,
        "an existing device should be exempt from the registration limit"
    );
    assert_eq!(register(&server, "d", "192.0.2.2").await.status, 200);
    server.relay.update_settings(|settings| settings.registrations_per_hour = 0);
    assert_eq!(register(&server, "e", "192.0.2.1").await.status, 200);
}

#[tokio::test]
async fn registration_limit_applies_to_loopback() {
    let server = start_server();
    server.relay.update_settings(|settings| settings.registrations_per_hour = 2);
    let register_status = async |device: &str| {
        let body = json!({ "device_id": device, "public_key": "ab".repeat(32) });
        post(REGISTER, &body).send(server.address).await.status
    };
    assert_eq!(
        (register_status("a").await, register_status("b").await),
        (200, 429),
        "the limit should also apply to loopback clients without a forwarded address"
    );
    server.relay.update_settings(|settings| settings.registrations_per_hour = 0);
    assert_eq!(register_status("b").await, 200);
}

#[tokio::test]
async fn banned_network_is_rejected_on_client_port() {
    let server = start_server();
    assert_eq!(register(&server, "a", "203.0.113.7").await.status, 200);
    server.relay.update_settings(|settings| {
        settings.banned_networks = vec!["203.0.113.0/24".parse().unwrap()]
    });
    let rejected = register(&server, "b", "203.0.113.9").await;
    assert_eq!((rejected.status, rejected.problem_code().as_str()), (403, "address_banned"));
    assert_eq!(register(&server, "b", "192.0.2.1").await.status, 200);
    server
        .relay
        .update_settings(|settings| settings.banned_networks = vec!["127.0.0.1".parse().unwrap()]);
    assert_eq!(get("/api/v1/gateway/status").send(server.address).await.status, 403);
    assert_eq!(get("/admin/v1/devices").send(server.admin_addr()).await.status, 200);
}

#[tokio::test]
async fn shared_network_gets_higher_limits() {
    let server = start_server();
    server.relay.update_settings(|settings| {
        (settings.registrations_per_hour, settings.connections_per_address) = (2, 1)
    });
    let shared_network = "203.0.113.0/24".parse().unwrap();
    assert_eq!(register(&server, "a", "203.0.113.7").await.status, 200);
    assert_eq!(register(&server, "b", "203.0.113.7").await.status, 429);
    server.relay.update_settings(|settings| settings.shared_networks = vec![shared_network]);
    for number in 0..30 {
        assert_eq!(register(&server, &format!("pupil-{number}"), "203.0.113.7").await.status, 200);
    }
    assert_eq!(register(&server, "c", "192.0.2.1").await.status, 200);
    assert_eq!(
        register(&server, "d", "192.0.2.1").await.status,
        429,
        "an address outside the shared network should keep the normal limit"
    );

    let alice = server.relay.device("alice");
    let poll = |address: &str, wait: u32| {
        let path = format!("/api/v1/messages/receive/alice?wait={wait}");
        get(&path).bearer(&alice).header("x-forwarded-for", address).send(server.address)
    };
    for (address, status) in [("192.0.2.1", 503), ("203.0.113.7", 200)] {
        let before = server.relay.polls_started.load(std::sync::atomic::Ordering::SeqCst);
        let checks = async {
            eventually("the long poll has started", TEST_TIMEOUT, async || {
                server.relay.polls_started.load(std::sync::atomic::Ordering::SeqCst) != before
            })
            .await;
            assert_eq!(poll(address, 0).await.status, status, "{address}");
        };
        tokio::select! {
            _ = poll(address, 10) => panic!("the long poll should still be waiting"),
            () = checks => {}
        }
    }
}

#[tokio::test]
async fn connection_limit_applies_to_forwarded_address() {
    let server = start_server();
    let alice = server.relay.device("alice");
    server.relay.update_settings(|settings| settings.connections_per_address = 2);
    let poll = |address: &str| {
        let path = "/api/v1/messages/receive/alice?wait=10";
        get(path).bearer(&alice).header("x-forwarded-for", address).send(server.address)
    };
    let long_polls = async { tokio::join!(poll("192.0.2.1"), poll("192.0.2.1")) };
    let checks = async {
        eventually("both long polls have started", TEST_TIMEOUT, async || {
            server.relay.polls_started.load(std::sync::atomic::Ordering::SeqCst) >= 2
        })
        .await;
        let rejected = poll("192.0.2.1").await;
        assert_eq!((rejected.status, rejected.problem_code().as_str()), (503, "connection_limit"));
        let probe = get("/readyz").header("x-forwarded-for", "192.0.2.1");
        assert_eq!(
            probe.send(server.address).await.status,
            200,
            "health probes should be exempt from the connection limit"
        );
        let status = get("/api/v1/gateway/status").header("x-forwarded-for", "192.0.2.2");
        assert_eq!(status.send(server.address).await.status, 200);
        server.relay.update_settings(|settings| settings.connections_per_address = 0);
        let status = get("/api/v1/gateway/status").header("x-forwarded-for", "192.0.2.1");
        assert_eq!(status.send(server.address).await.status, 200);
    };
    // Run the checks while the long polls keep their connections open. `select!` cancels the long
    // polls when the checks finish.
    tokio::select! {
        _ = long_polls => panic!("the long poll should still be waiting"),
        () = checks => {}
    }
}
