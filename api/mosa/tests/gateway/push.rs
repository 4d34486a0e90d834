//! Devices that sleep are woken by the push service that they name.

use heliograph_server::Subnet;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
};

use super::support::{
    Rig, config,
    http::{Request, Response, get, post, request},
    within,
    ws::Ws,
};

/// A P-256 public key and a secret, as a browser gives them: those of RFC 8291, appendix A.
const KEY: &str =
    "BCVxsr7N_eNgVRqvHtD0zTZsEc6-VV-JvLexhqUzORcxaOzi6-AYWXvTBHm4bjyPjs7Vd8pZGH6SRpkNtoIAiw4";
const SECRET: &str = "BTBZMqHH6r4Tts7J_aSIgg";

/// A push service in a network that the operator allows.
struct PushService(TcpListener);

impl PushService {
    async fn start() -> (Self, Rig) {
        let mut config = config();
        config.mosa.push.networks = vec!["127.0.0.0/8".parse::<Subnet>().unwrap()];
        (Self(TcpListener::bind("127.0.0.1:0").await.unwrap()), Rig::with(config))
    }

    fn endpoint(&self) -> String {
        format!("http://{}/wake/me", self.0.local_addr().unwrap())
    }

    /// Takes the next call and answers it; answers its head and its body.
    async fn called(&self, answer: &str) -> (String, Vec<u8>) {
        within(async {
            let (mut stream, _) = self.0.accept().await.unwrap();
            let mut got = Vec::new();
            let head = loop {
                got.push(stream.read_u8().await.unwrap());
                if got.ends_with(b"\r\n\r\n") {
                    break String::from_utf8(got).unwrap().to_lowercase();
                }
            };
            let (_, length) = head.split_once("content-length: ").unwrap();
            let length = length.lines().next().unwrap().parse().unwrap();
            let mut body = vec![0; length];
            stream.read_exact(&mut body).await.unwrap();
            let answer =
                format!("HTTP/1.1 {answer}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
            stream.write_all(answer.as_bytes()).await.unwrap();
            (head, body)
        })
        .await
    }
}

async fn ask(rig: &Rig, device: &str, request: Request) -> Response {
    request.key(&rig.relay.device(device)).send(rig.address).await
}

async fn put(rig: &Rig, body: &Value) -> Response {
    let request = request("PUT", "/api/v1/push").header("content-type", "application/json");
    ask(rig, "bob", request.body(body.to_string())).await
}

async fn send(rig: &Rig, id: &str) {
    let body = json!({"recipient_id": "bob", "message_id": id, "content": "aGVsbG8="});
    assert_eq!(ask(rig, "alice", post("/api/v1/messages/send", &body)).await.status, 202);
}

#[tokio::test]
async fn a_phone_that_sleeps_is_woken_until_it_wants_no_more() {
    let (service, rig) = PushService::start().await;
    let told = ask(&rig, "bob", get("/api/v1/push")).await.json();
    let key = told["push_key"].as_str().unwrap().to_owned();
    let subscription =
        json!({"endpoint": service.endpoint(), "keys": {"p256dh": KEY, "auth": SECRET}});
    assert_eq!(told["endpoint"], json!(null));
    assert_eq!(put(&rig, &subscription).await.json(), json!({"success": true}));
    let told = ask(&rig, "bob", get("/api/v1/push")).await.json();
    assert_eq!(told["endpoint"], service.endpoint());
    send(&rig, "m1").await;
    // Busy at first: it is called again.
    service.called("429 Too Many Requests").await;
    let (head, body) = service.called("201 Created").await;
    assert!(head.starts_with("post /wake/me http/1.1\r\n"), "{head}");
    for expected in ["ttl: 86400", "urgency: high", "content-encoding: aes128gcm", "k="] {
        assert!(head.contains(expected), "{head}");
    }
    assert!(head.contains(&format!("k={}", key.to_lowercase())), "who subscribed with this key");
    // Salt, size of records, key, and one sealed byte with its end and its tag: nobody learns more.
    assert_eq!(body.len(), 16 + 4 + 1 + 65 + 1 + 1 + 16);
    let mut plain = head.lines().filter(|line| !line.starts_with("authorization: "));
    assert!(plain.all(|line| !line.contains("alice") && !line.contains("bob")), "{head}");
    // It wants to be called there no more.
    send(&rig, "m2").await;
    service.called("410 Gone").await;
    rig.relay.until(|relay| !relay.wakes("bob")).await;
    // Another one, until it says otherwise.
    assert_eq!(put(&rig, &subscription).await.status, 200);
    assert!(rig.relay.wakes("bob"));
    assert_eq!(ask(&rig, "bob", request("DELETE", "/api/v1/push")).await.status, 200);
    assert!(!rig.relay.wakes("bob"));
}

/// A thief may have left the address.
#[tokio::test]
async fn nobody_is_woken_once_all_api_keys_are_revoked() {
    let (service, rig) = PushService::start().await;
    put(&rig, &json!({"endpoint": service.endpoint(), "p256dh": KEY, "auth": SECRET})).await;
    for (scope, is_woken) in [("key", true), ("all", false)] {
        let revoke = post("/api/v1/auth/revoke", &json!({"scope": scope}));
        assert_eq!(
            (ask(&rig, "bob", revoke).await.status, rig.relay.wakes("bob")),
            (200, is_woken)
        );
    }
}

#[tokio::test]
async fn a_phone_that_is_awake_is_not_called() {
    let (service, rig) = PushService::start().await;
    let subscription = json!({"endpoint": service.endpoint(), "p256dh": KEY, "auth": SECRET});
    put(&rig, &subscription).await;
    let mut bob = Ws::open(rig.address, &rig.relay.device("bob")).await;
    send(&rig, "m1").await;
    assert_eq!(bob.json().await["message_id"], "m1");
    drop(bob);
    rig.relay.until(|relay| relay.sessions("bob").is_empty()).await;
    send(&rig, "m2").await;
    service.called("201 Created").await;
    let none = std::time::Duration::from_millis(100);
    assert!(
        tokio::time::timeout(none, service.0.accept()).await.is_err(),
        "one call for one message"
    );
}

/// Whoever registers must not have nodes call what only they reach.
#[tokio::test]
async fn only_push_services_of_the_internet_are_called() {
    let rig = Rig::start();
    let inside =
        ["http://127.0.0.1/", "https://127.0.0.1/", "https://169.254.169.254/", "http://a.b/"];
    for endpoint in inside.into_iter().chain(["", "ftp://push.example"]) {
        let refused =
            put(&rig, &json!({"endpoint": endpoint, "p256dh": KEY, "auth": SECRET})).await;
        assert_eq!(
            (refused.status, refused.fields()),
            (400, vec!["endpoint".to_owned()]),
            "{endpoint}"
        );
    }
    for (key, secret, field) in [("AAAA", SECRET, "p256dh"), (KEY, "AAAA", "auth")] {
        let body = json!({"endpoint": "https://push.example", "p256dh": key, "auth": secret});
        assert_eq!(put(&rig, &body).await.fields(), [field]);
    }
    assert!(!rig.relay.wakes("bob"));
}

#[tokio::test]
async fn operators_may_want_none() {
    let rig = Rig::start();
    rig.relay.set_terms(|terms| terms.push = false);
    assert_eq!(ask(&rig, "bob", get("/api/v1/push")).await.problem(), "switched_off");
    let status = get("/api/v1/gateway/status").send(rig.address).await.json();
    assert_eq!(status["capabilities"]["push_enabled"], false);
}
