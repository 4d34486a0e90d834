//! Tests for bearer tokens and MQTT logins that must be rejected.

use std::{net::SocketAddr, time::Duration};

use futures_util::{SinkExt as _, StreamExt as _};
use heliograph_cluster_api::Env;
use heliograph_http_testkit::raw;
use heliograph_mesh::{ExternalIssuer, IssuerKeys, MeshConfig};
use heliograph_mesh_wire::NodeNum;
use jsonwebtoken::{EncodingKey, Header};
use serde_json::{Value, json};
use tokio::{io::AsyncWriteExt as _, time::timeout};
use tokio_tungstenite::tungstenite::{Message, client::IntoClientRequest as _};

use crate::support::{MeshTestNode, TEST_TIMEOUT, TestUser, fake_cluster, free_addr};

const ISSUER: &str = "https://id.example.org";
const SECRET: &str = "a secret that the issuer shares with the relay";

/// CONNACK return codes of MQTT 3.1.1.
const ACCEPTED: u8 = 0;
const UNAVAILABLE: u8 = 3;
const BAD_LOGIN: u8 = 4;

fn node_with_issuer() -> MeshTestNode {
    let keys = IssuerKeys::Secret(SECRET.to_owned().into());
    let issuer = ExternalIssuer { issuer: ISSUER.into(), audience: "heliograph".into(), keys };
    MeshTestNode::start_with(
        &fake_cluster(),
        MeshConfig { issuers: vec![issuer], ..MeshConfig::new(free_addr()) },
    )
}

fn now() -> u64 {
    Env::system().clock.wall_ms() / 1000
}

/// Returns a user whose token is valid except that `claim` is replaced, or removed for `None`.
fn user_with(node: &MeshTestNode, claim: &str, value: Option<Value>) -> TestUser {
    let mut claims = json!({
        "iss": ISSUER, "aud": "heliograph", "sub": "alice", "iat": now(), "exp": now() + 3600,
    });
    let claims = claims.as_object_mut().unwrap();
    claims.remove(claim);
    claims.extend(value.map(|value| (claim.to_owned(), value)));
    let key = EncodingKey::from_secret(SECRET.as_bytes()).unwrap();
    TestUser {
        addr: node.client_addr,
        token: jsonwebtoken::encode(&Header::default(), claims, &key).unwrap(),
    }
}

async fn account_status(user: &TestUser) -> u16 {
    user.request("GET", "account", Value::Null).await.0
}

#[tokio::test]
async fn external_token_with_invalid_claim_is_rejected() {
    let node = node_with_issuer();
    for (claim, value) in [
        ("aud", None),
        ("aud", Some(Value::Null)),
        ("aud", Some(json!(7))),
        ("aud", Some(json!([]))),
        ("aud", Some(json!([7]))),
        ("aud", Some(json!({ "heliograph": true }))),
        ("sub", None),
        ("sub", Some(json!(""))),
        ("sub", Some(json!(" "))),
        ("exp", None),
        ("exp", Some(json!(u64::MAX))),
        ("exp", Some(json!(-1))),
        ("nbf", Some(json!(u64::MAX))),
        ("nbf", Some(json!("soon"))),
        ("iat", Some(json!(now() + 3600))),
    ] {
        let user = user_with(&node, claim, value.clone());
        assert_eq!(account_status(&user).await, 401, "{claim}: {value:?}");
    }
}

#[tokio::test]
async fn external_token_with_any_rfc_7519_claim_form_is_accepted() {
    let node = node_with_issuer();
    for (claim, value) in [
        ("aud", Some(json!(["another", "heliograph"]))),
        ("exp", Some(json!(now() as f64 + 3600.5))),
        ("iat", None),
    ] {
        let user = user_with(&node, claim, value.clone());
        assert_eq!(account_status(&user).await, 200, "{claim}: {value:?}");
    }
}

#[tokio::test]
async fn account_deletion_revokes_tokens_on_every_node() {
    let cluster = fake_cluster();
    let (first, second) = (MeshTestNode::start(&cluster), MeshTestNode::start(&cluster));
    let (laptop, phone) = (
        TestUser::sign_in(first.client_addr, 1).await,
        TestUser::sign_in(second.client_addr, 1).await,
    );
    let other_user = TestUser::sign_in(first.client_addr, 2).await;
    assert_eq!(laptop.request("DELETE", "account", Value::Null).await.0, 200);
    assert_eq!((account_status(&laptop).await, account_status(&phone).await), (401, 401));
    assert_eq!(account_status(&other_user).await, 200);

    // Signing in after the deletion creates a new account. The tokens from before the deletion stay
    // invalid.
    let returned = TestUser::sign_in(second.client_addr, 1).await;
    assert_eq!((account_status(&returned).await, account_status(&phone).await), (200, 401));
    assert_eq!(returned.request("DELETE", "account", Value::Null).await.0, 200);
    assert_eq!(account_status(&returned).await, 401);
}

#[tokio::test]
async fn account_deletion_revokes_earlier_external_tokens() {
    let node = node_with_issuer();
    let issued_at = |seconds: u64| user_with(&node, "iat", Some(json!(seconds)));
    // Simulate a token issuer whose clock is 20 s ahead.
    let (older, current) = (issued_at(now() - 100), issued_at(now() + 20));
    assert_eq!(current.request("DELETE", "account", Value::Null).await.0, 200);
    for revoked in [older, current, user_with(&node, "iat", None)] {
        assert_eq!(account_status(&revoked).await, 401);
    }
    assert_eq!(account_status(&issued_at(now() + 50)).await, 200);
}

#[tokio::test]
async fn request_completing_after_account_deletion_is_rejected() {
    let node = MeshTestNode::start(&fake_cluster());
    let user = TestUser::sign_in(node.client_addr, 1).await;
    let body = r#"{"count":1}"#;
    let head = user
        .new_request("POST", "packet-ids")
        .header("expect", "100-continue")
        .header("content-length", body.len());
    let mut stream = raw::send(node.client_addr, head.to_bytes()).await;
    // The server sends `100 Continue` after it has checked the token, when it starts to read the
    // body.
    raw::read_response(&mut stream).await.unwrap().expect_status(100);

    assert_eq!(user.request("DELETE", "account", Value::Null).await.0, 200);
    stream.write_all(body.as_bytes()).await.unwrap();
    raw::read_response(&mut stream).await.unwrap().expect_status(401);
}

#[tokio::test]
async fn long_poll_fails_on_account_deletion() {
    let node = MeshTestNode::start(&fake_cluster());
    let user = TestUser::sign_in(node.client_addr, 1).await;
    let poll = user.request("GET", "messages/changes?wait=25", Value::Null);
    let delete = async {
        // The long poll must fail with 401, whether it starts before or after the account is
        // deleted. The delay makes it likely that the poll is already waiting at the time of the
        // deletion.
        tokio::time::sleep(Duration::from_millis(200)).await;
        user.request("DELETE", "account", Value::Null).await
    };
    let (poll, delete) = tokio::join!(poll, delete);
    assert_eq!((poll.0, delete.0), (401, 200));
}

/// Logs in over WebSocket, where a password is always required. Returns the CONNACK code.
async fn log_in(node: SocketAddr, gateway: u32, password: &str) -> u8 {
    let field = |text: &str| [&[0, u8::try_from(text.len()).unwrap()], text.as_bytes()].concat();
    let id = NodeNum(gateway).to_string();
    let body = [b"\0\x04MQTT\x04\xc2\0\x0f".to_vec(), field(&id), field(&id), field(password)];
    let body = body.concat();
    let connect = [vec![0x10, u8::try_from(body.len()).unwrap()], body].concat();
    let mut request = format!("ws://{node}/mqtt").into_client_request().unwrap();
    request.headers_mut().insert("sec-websocket-protocol", "mqtt".parse().unwrap());
    let (mut socket, _) = tokio_tungstenite::connect_async(request).await.unwrap();
    socket.send(Message::binary(connect)).await.unwrap();
    timeout(TEST_TIMEOUT, socket.next()).await.unwrap().unwrap().unwrap().into_data()[3]
}

#[tokio::test]
async fn connack_does_not_reveal_gateway_existence() {
    let node = MeshTestNode::start(&fake_cluster());
    node.add_gateway(NodeNum(100)).await;
    assert_eq!(log_in(node.client_addr, 100, "wrong").await, BAD_LOGIN);
    assert_eq!(log_in(node.client_addr, 101, "wrong").await, BAD_LOGIN);
}

#[tokio::test]
async fn password_guesses_are_limited_without_locking_out_known_gateways() {
    let node = MeshTestNode::start(&fake_cluster());
    let password = node.add_gateway(NodeNum(100)).await;
    node.add_gateway(NodeNum(101)).await;
    assert_eq!(log_in(node.client_addr, 100, &password).await, ACCEPTED);
    let mut codes = Vec::new();
    for guess in 0..60 {
        codes.push(log_in(node.client_addr, 101 + guess % 30, "guess").await);
    }
    let checked = codes.iter().filter(|code| **code == BAD_LOGIN).count();
    assert!((20..40).contains(&checked) && codes.contains(&UNAVAILABLE), "{codes:?}");
    assert_eq!(log_in(node.client_addr, 100, &password).await, ACCEPTED);
}
