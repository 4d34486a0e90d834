//! Tests for customer integrations: webhooks and tokens from external issuers.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use ed25519_dalek::SigningKey;
use heliograph_mesh::{ExternalIssuer, IssuerKeys, MeshConfig, Plan};
use heliograph_mesh_sim::Seed;
use heliograph_server::Subnet;
use heliograph_testkit::eventually;
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Bytes;
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use ring::hmac;
use serde_json::{Value, json};
use tokio::sync::oneshot;

use crate::support::{
    MeshTestNode, TEST_TIMEOUT, TestSender, TestUser, fake_cluster, free_addr, spawn_http_server,
};

/// Returns a configuration that allows outbound requests to loopback addresses.
fn loopback_config() -> MeshConfig {
    MeshConfig { networks: Subnet::LOOPBACK.to_vec(), ..MeshConfig::new(free_addr()) }
}

#[tokio::test]
#[ignore = "slow"]
async fn webhook_receives_signed_status_without_content() {
    let received = Arc::<Mutex<Vec<Request<Bytes>>>>::default();
    let sink = Arc::clone(&received);
    let address = spawn_http_server(move |request| {
        let mut received = sink.lock().unwrap();
        received.push(request);
        // Fail the first delivery to check that the webhook is retried.
        let status = if received.len() == 1 { StatusCode::BAD_GATEWAY } else { StatusCode::OK };
        Ok(Response::builder().status(status).body(Full::default()).unwrap())
    })
    .await;
    let node = MeshTestNode::start_with(&fake_cluster(), loopback_config());
    let alice = TestSender::register(node.client_addr, 1).await;
    let (status, webhook) = alice
        .user
        .request("POST", "webhooks", json!({ "url": format!("http://{address}/") }))
        .await;
    assert_eq!(status, 201, "{webhook}");

    let seed = Seed { identity: [5; 32], run: [6; 32] };
    let config = heliograph_mesh_sim::RadioSimConfig::default();
    let radio = heliograph_mesh_sim::start(config, &seed, vec![node.mqtt_url.clone()]).unwrap();
    let sent = alice.send_text(radio.node_numbers()[0], "hello").await;
    assert_eq!(sent.0, 202, "{sent:?}");
    let received = eventually("the webhook reports the delivery", TEST_TIMEOUT, async || {
        let received = received.lock().unwrap().clone();
        let body =
            |request: &Request<Bytes>| -> Value { serde_json::from_slice(request.body()).unwrap() };
        let is_delivered =
            received.iter().any(|request| body(request)["type"] == "message.delivered");
        if is_delivered { Ok(received) } else { Err(received) }
    })
    .await;
    let secret = webhook["secret"].as_str().unwrap().strip_prefix("whsec_").unwrap();
    let key = hmac::Key::new(hmac::HMAC_SHA256, &STANDARD.decode(secret).unwrap());
    for request in &received {
        let header = |name| request.headers()[name].to_str().unwrap();
        let body = std::str::from_utf8(request.body()).unwrap();
        let signed = format!("{}.{}.{body}", header("webhook-id"), header("webhook-timestamp"));
        let signature = header("webhook-signature").strip_prefix("v1,").unwrap();
        hmac::verify(&key, signed.as_bytes(), &STANDARD.decode(signature).unwrap()).unwrap();
        assert!(!body.contains("sealed") && !body.contains("payload"), "{body}");
    }

    // Webhook URLs must not point to internal addresses (SSRF protection).
    let strict_node = MeshTestNode::start(&fake_cluster());
    let bob = TestUser::sign_in(strict_node.client_addr, 2).await;
    for url in ["http://127.0.0.1/", "https://169.254.169.254/latest", "ftp://a.example", "x"] {
        let (status, problem) = bob.request("POST", "webhooks", json!({ "url": url })).await;
        assert_eq!((status, &problem["code"]), (422, &json!("validation_failed")), "{url}");
    }
}

#[tokio::test(start_paused = true)]
async fn idle_frontend_does_not_busy_loop() {
    let _node = MeshTestNode::start(&fake_cluster());
    let (timeout_tx, timeout_rx) = oneshot::channel();
    std::thread::spawn(move || {
        std::thread::park_timeout(Duration::from_secs(10));
        timeout_tx.send(())
    });
    // Tokio's paused clock advances only while all tasks are idle. The one-hour sleep therefore
    // finishes only if no task is in a busy loop.
    tokio::select! {
        () = tokio::time::sleep(Duration::from_secs(3600)) => {}
        _ = timeout_rx => panic!("a frontend task is busy-looping"),
    }
}

#[tokio::test]
async fn external_tokens_are_verified_against_configured_jwks() {
    let key = SigningKey::from_bytes(&[3; 32]);
    let public = URL_SAFE_NO_PAD.encode(key.verifying_key().as_bytes());
    // The fixture contains RS256 and ES256 keys and tokens.
    let mut fixture: Value = serde_json::from_str(include_str!("issuer.json")).unwrap();
    let keys = fixture["keys"].as_array_mut().unwrap();
    keys.push(json!({ "kty": "OKP", "crv": "Ed25519", "kid": "1", "alg": "EdDSA", "use": "sig", "x": public }));
    let jwks = fixture.to_string();
    let address = spawn_http_server(move |_| Ok(Response::new(Full::from(jwks.clone())))).await;
    let issuer = ExternalIssuer {
        issuer: "https://id.example.org".into(),
        audience: "heliograph".into(),
        keys: IssuerKeys::Url(format!("http://{address}/jwks")),
    };
    let plan = |name: &str| Plan { name: name.into(), api: true, ..Plan::default() };
    let plans = vec![plan("free"), plan("sanctuary")];
    let node = MeshTestNode::start_with(
        &fake_cluster(),
        MeshConfig { issuers: vec![issuer], plans, ..loopback_config() },
    );
    // The PKCS#8 prefix of an Ed25519 private key (RFC 8410).
    let mut pkcs8 = vec![0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];
    pkcs8.extend(key.to_bytes());
    let get_account = async |iss: &str, aud: &str, sub: &str, exp: u64, kid: &str| {
        let mut header = Header::new(Algorithm::EdDSA);
        header.kid = Some(kid.to_owned());
        let claims = json!({ "iss": iss, "aud": aud, "sub": sub, "exp": exp });
        let token = jsonwebtoken::encode(&header, &claims, &EncodingKey::from_ed_der(&pkcs8));
        let user = TestUser { addr: node.client_addr, token: token.unwrap() };
        let (status, account) = user.request("GET", "account", Value::Null).await;
        (status, account["account"].clone())
    };
    let (trusted_issuer, far_future) = ("https://id.example.org", 4_000_000_000);
    let (status, alice) = get_account(trusted_issuer, "heliograph", "alice", far_future, "1").await;
    assert_eq!((status, alice.as_str().unwrap().len()), (200, 43));
    assert_eq!(
        get_account(trusted_issuer, "heliograph", "alice", far_future, "1").await,
        (200, alice.clone())
    );
    assert_ne!(get_account(trusted_issuer, "heliograph", "bob", far_future, "1").await.1, alice);
    for (iss, aud, exp, kid) in [
        ("https://id.example.com", "heliograph", far_future, "1"),
        (trusted_issuer, "another", far_future, "1"),
        (trusted_issuer, "heliograph", 1_000_000_000, "1"),
        (trusted_issuer, "heliograph", far_future, "2"),
    ] {
        assert_eq!(
            get_account(iss, aud, "alice", exp, kid).await.0,
            401,
            "{iss} {aud} {exp} {kid}"
        );
    }
    // Operators identify the account by its subject at the external issuer.
    let grant = json!({ "account": "alice", "plan": "sanctuary" });
    assert_eq!(node.admin_post("grants", grant).await.0, 200);
    for token in fixture["tokens"].as_array().unwrap() {
        let mut user =
            TestUser { addr: node.client_addr, token: token.as_str().unwrap().to_owned() };
        let (_, subscription) = user.request("GET", "billing/subscription", Value::Null).await;
        assert_eq!(subscription["plan"]["name"], "sanctuary", "{subscription}");
        // Change the token's subject but keep its signature, which must then be rejected.
        let (head, rest) = user.token.split_once('.').unwrap();
        let claims =
            json!({ "iss": trusted_issuer, "aud": "heliograph", "sub": "bob", "exp": far_future });
        let claims = URL_SAFE_NO_PAD.encode(claims.to_string());
        user.token = format!("{head}.{claims}.{}", rest.split_once('.').unwrap().1);
        assert_eq!(user.request("GET", "account", Value::Null).await.0, 401);
    }
}
