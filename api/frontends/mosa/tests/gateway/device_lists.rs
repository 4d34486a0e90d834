//! Tests for the lists of a user's devices, and for their deletion together with key packages.

use futures_util::future::join_all;
use heliograph_client::{Client, ClientConfig, DeviceKey, RecoveryCode};
use heliograph_cluster_api::{ApiKey, Env, model::DeviceId};
use heliograph_testkit::eventually;
use serde_json::{Value, json};

use super::{
    key_packages::{Device, PACKAGES, start_server_with_conflicts},
    openapi::assert_described,
    support::{
        TEST_TIMEOUT, TestServer,
        http::{Response, get, post, request},
        start_server,
    },
};

const LIST: &str = "/api/v1/users/alice/devices";

async fn add(caller: &Device<'_>, device: &str) -> Response {
    caller.put(&format!("{LIST}/{device}"), json!({})).await
}

async fn remove(caller: &Device<'_>, device: &str) -> Response {
    caller.call("DELETE", &format!("{LIST}/{device}")).await
}

async fn listed(caller: &Device<'_>) -> Vec<Value> {
    let list = caller.call("GET", LIST).await.json();
    list["devices"].as_array().unwrap().iter().map(|entry| entry["device"].clone()).collect()
}

#[tokio::test]
async fn only_listed_devices_change_list_and_others_are_notified() {
    let server = start_server();
    let [alice, tablet, bob] = ["alice", "tablet", "bob"].map(|name| Device::new(&server, name));
    assert_eq!(bob.call("GET", LIST).await.json(), json!({ "devices": [{ "device": "alice" }] }));
    assert_eq!(add(&bob, "bob").await.problem_code(), "not_a_member");
    assert_eq!(remove(&alice, "alice").await.problem_code(), "last_device");

    let added = alice.put(&format!("{LIST}/tablet"), json!({ "credential": "aGk=" })).await;
    let spec = get("/openapi.json").send(server.address).await.json();
    assert_described(&spec, "put", "/api/v1/users/{user}/devices/{device}", &added);
    let expected =
        json!({ "devices": [{ "device": "alice" }, { "device": "tablet", "credential": "aGk=" }] });
    assert_eq!(added.json(), expected);
    assert_eq!(bob.call("GET", &format!("/invited/token{LIST}")).await.json(), expected);
    assert_eq!(tablet.mailbox().await, ["devices"]);
    assert!(alice.mailbox().await.is_empty());
    assert_eq!(add(&tablet, "tablet").await.json(), expected);
    assert_eq!(remove(&tablet, "unknown").await.json(), expected);
    assert_eq!(alice.mailbox().await, ["devices"]);

    assert_eq!(remove(&bob, "tablet").await.problem_code(), "not_a_member");
    for _ in 0..2 {
        remove(&alice, "alice").await.expect_status(200);
    }
    assert_eq!(tablet.mailbox().await, ["devices", "devices"]);
    assert_eq!(add(&alice, "alice").await.problem_code(), "not_a_member");
    assert_eq!(listed(&bob).await, ["tablet"]);
}

#[tokio::test]
async fn sender_policy_applies_to_adding_and_to_devices_without_key_packages() {
    let server = start_server();
    let [alice, tablet, bob] = ["alice", "tablet", "bob"].map(|name| Device::new(&server, name));
    add(&alice, "tablet").await.expect_status(200);
    for device in [&tablet, &bob] {
        let policy = device.put("/api/v1/contacts/policy", json!({ "accept": "listed" })).await;
        policy.expect_status(200);
    }
    assert_eq!(add(&alice, "bob").await.problem_code(), "not_accepted");
    add(&alice, "alice").await.expect_status(200);
    assert_eq!(tablet.mailbox().await.len(), 1);
    tablet.publish(1).await;
    add(&alice, "alice").await.expect_status(200);
    assert_eq!(tablet.mailbox().await.len(), 2);
}

#[tokio::test]
async fn concurrent_additions_stop_at_16_devices_and_notices_are_charged() {
    let server = start_server_with_conflicts();
    let alice = Device::new(&server, "alice");
    let names: Vec<_> = (0..17).map(|number| format!("device{number}")).collect();
    let responses = join_all(names.iter().map(|name| add(&alice, name))).await;
    let rejected = responses.iter().filter(|response| response.status != 200);
    assert_eq!(rejected.map(Response::problem_code).collect::<Vec<_>>(), ["too_many_devices"; 2]);
    let devices = listed(&alice).await;
    assert_eq!(devices.len(), 16);

    server.relay.update_settings(|settings| settings.requests_per_second = 1);
    let member = Device::new(&server, devices[1].as_str().unwrap());
    // Each change costs 16 s of the allowance. Without the notices, all 5 requests would pass.
    let mut statuses = Vec::new();
    for _ in 0..5 {
        statuses.push(add(&member, "alice").await.status);
    }
    assert!(statuses[0] == 200 && statuses.contains(&429), "{statuses:?}");
}

async fn publish_and_add_tablet(alice: &Device<'_>) {
    alice.publish(3).await;
    add(alice, "tablet").await.expect_status(200);
}

/// Returns whether alice has a key package, and the number of her devices.
async fn stored(server: &TestServer) -> (bool, usize) {
    let bob = Device::new(server, "bob");
    (bob.claim("alice").await["key_package"].is_string(), listed(&bob).await.len())
}

/// Waits for the next millisecond, because the relay tells owners apart by registration time.
async fn next_millisecond() {
    let clock = Env::system().clock;
    let start_ms = clock.wall_ms();
    eventually("the clock advances", TEST_TIMEOUT, || {
        std::future::ready(clock.wall_ms() > start_ms)
    })
    .await;
}

#[tokio::test]
async fn recovery_deletes_data_of_previous_owner_only() {
    let server = start_server();
    let url = format!("http://{}", server.address);
    let client = || Client::new(&url, &ClientConfig::default()).unwrap();
    let (id, old, new) =
        (DeviceId::new("alice").unwrap(), DeviceKey::generate(), DeviceKey::generate());
    let (key, code) =
        (client().register(&id, &old).await.unwrap(), RecoveryCode::generate(&Env::system()));
    client().with_key(key.clone()).set_recovery_code((&id, &old), &code, None).await.unwrap();
    publish_and_add_tablet(&Device { server: &server, name: "alice".into(), key }).await;
    client().recover(&id, &new, &RecoveryCode::generate(&Env::system())).await.unwrap_err();
    assert_eq!(stored(&server).await, (true, 2));

    next_millisecond().await;
    let key = client().recover(&id, &new, &code).await.unwrap();
    assert_eq!(stored(&server).await, (false, 1));
    publish_and_add_tablet(&Device { server: &server, name: "alice".into(), key }).await;
    client().recover(&id, &new, &code).await.unwrap();
    assert_eq!(stored(&server).await, (true, 2));
}

#[tokio::test]
async fn approved_takeover_deletes_key_packages_and_list() {
    let server = start_server();
    publish_and_add_tablet(&Device::new(&server, "alice")).await;
    next_millisecond().await;
    let registration = json!({ "device_id": "alice", "public_key": "ab".repeat(32) });
    let taken = post("/api/v1/auth/register", &registration).send(server.address).await.json();
    let approval = json!({ "device": "alice", "code": taken["release_code"] });
    post("/admin/v1/devices/release", &approval).send(server.admin_addr()).await.expect_status(200);
    assert_eq!(stored(&server).await, (false, 1));
}

#[tokio::test]
async fn ban_deletes_key_packages_and_deletion_also_deletes_list() {
    for bans_network in [false, true] {
        let server = start_server();
        // Only a device that has registered over HTTP has a network.
        let registration = json!({ "device_id": "alice", "public_key": "ab".repeat(32) });
        let registered = post("/api/v1/auth/register", &registration).send(server.address).await;
        let key = ApiKey::from_text(registered.json()["api_key"].as_str().unwrap());
        let alice = Device { server: &server, name: "alice".into(), key };
        publish_and_add_tablet(&alice).await;
        assert_eq!(alice.call("GET", PACKAGES).await.json()["single_use"], 3);
        let (admin, device) = (server.admin_addr(), "/admin/v1/devices/by-id/alice");
        let network = get(device).send(admin).await.json()["network"].take();
        let ban = match bans_network {
            true => post(
                "/admin/v1/networks/ban",
                &json!({ "network": network, "registered_since": 0 }),
            ),
            false => post("/admin/v1/devices/ban", &json!({ "device": "alice", "banned": true })),
        };
        ban.send(admin).await.expect_status(200);
        assert_eq!(stored(&server).await, (false, 2));
        request("DELETE", device).send(admin).await.expect_status(200);
        assert_eq!(stored(&server).await, (false, 1));
    }
}
