//! Tests what web users notice when an operator replaces a cluster secret.

use heliograph_cluster_api::SecretName;
use heliograph_mesh::MeshConfig;
use heliograph_mesh_sim::{RadioSimConfig, Seed};
use heliograph_server::Subnet;
use heliograph_testkit::eventually;
use http::Response;
use http_body_util::{BodyExt as _, Full};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::support::{
    MeshTestNode, TEST_TIMEOUT, TestSender, fake_cluster_with_secrets, free_addr, spawn_http_server,
};

#[tokio::test]
async fn old_stream_and_webhook_get_no_event_after_replacement() {
    let (cluster, backend) = fake_cluster_with_secrets();
    let config = MeshConfig { networks: Subnet::LOOPBACK.to_vec(), ..MeshConfig::new(free_addr()) };
    let node = MeshTestNode::start_with(&cluster, config);
    let paths = std::sync::Arc::new(Mutex::new(Vec::new()));
    let sink = paths.clone();
    let endpoint = spawn_http_server(move |request| {
        sink.lock().push(request.uri().path().to_owned());
        Ok(Response::new(Full::default()))
    })
    .await;
    let webhook = |path: &str| json!({ "url": format!("http://{endpoint}/{path}") });
    let thief = TestSender::register(node.client_addr, 1).await.user;
    assert_eq!(thief.request("POST", "webhooks", webhook("thief")).await.0, 201);
    let stream = thief.open_stream(0).await;

    backend.replace_secret(SecretName::MeshTokens);
    backend.replace_secret(SecretName::MeshWebhooks);
    assert_eq!(thief.request("GET", "account", Value::Null).await.0, 401);
    let owner = TestSender::register(node.client_addr, 1).await;
    assert_eq!(owner.user.request("POST", "webhooks", webhook("owner")).await.0, 201);
    let (seed, urls) = (Seed { identity: [5; 32], run: [6; 32] }, vec![node.mqtt_url.clone()]);
    let radio = heliograph_mesh_sim::start(RadioSimConfig::default(), &seed, urls).unwrap();
    assert_eq!(owner.send_text(radio.node_numbers()[0], "hello").await.0, 202);

    let events = timeout(TEST_TIMEOUT, stream.collect()).await.unwrap().unwrap().to_bytes();
    assert!(!String::from_utf8_lossy(&events).contains("data:"), "{events:?}");
    eventually("one webhook is disabled and the other is called", TEST_TIMEOUT, async || {
        let list = owner.user.request("GET", "webhooks", Value::Null).await.1;
        let is_done = list.to_string().contains(r#""is_off":true"#) && !paths.lock().is_empty();
        if is_done { Ok(()) } else { Err(list) }
    })
    .await;
    assert!(paths.lock().iter().all(|path| path == "/owner"));
}
