//! Tests for MOSA device registration under each registration policy.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use ed25519_dalek::{Signer as _, SigningKey};
use heliograph_client::{Client, ClientConfig, DeviceEncryptionKey, DeviceKey};
use heliograph_cluster_api::{
    ApiKey, Auth as _, Registration, RegistrationPolicy, RegistrationProof, model::DeviceId,
};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::support::{
    TestServer,
    http::{get, post},
    set_registration_policy, start_server, start_server_with, test_config,
};

const REGISTER: &str = "/api/v1/auth/register";

fn key(number: u8) -> SigningKey {
    SigningKey::from_bytes(&[number; 32])
}

fn unsigned(device: &str, key: &SigningKey) -> Value {
    json!({ "device_id": device, "public_key": STANDARD.encode(key.verifying_key().to_bytes()) })
}

/// Builds a registration body that is signed over a fresh challenge from the server.
pub(super) async fn signed(server: &TestServer, device: &str, key: &SigningKey) -> Value {
    let path = format!("/api/v1/auth/challenge?device_id={device}");
    let issued = get(&path).send(server.address).await.json();
    let text = issued["text"].as_str().unwrap();
    assert_eq!(text.lines().nth(1), Some(device));
    let mut body = unsigned(device, key);
    body["signature"] = STANDARD.encode(key.sign(text.as_bytes()).to_bytes()).into();
    body["challenge"] = issued["challenge"].clone();
    body
}

/// Registers a device and returns its API key or the error code.
pub(super) async fn register(server: &TestServer, body: &Value) -> Result<ApiKey, String> {
    let response = post(REGISTER, body).send(server.address).await;
    match response.status {
        200 => Ok(ApiKey::from_text(response.json()["api_key"].as_str().unwrap())),
        _ => Err(response.problem_code()),
    }
}

async fn receive_status(server: &TestServer, device: &str, key: &ApiKey) -> u16 {
    get(&format!("/api/v1/messages/receive/{device}")).bearer(key).send(server.address).await.status
}

fn rejected(code: &str) -> Result<ApiKey, String> {
    Err(code.to_owned())
}

#[tokio::test]
async fn signed_registration_requires_private_key() {
    let server = start_server();
    set_registration_policy(&server, RegistrationPolicy::Signed);
    let valid = signed(&server, "alice", &key(7)).await;
    let first = register(&server, &valid).await.unwrap();
    assert_eq!(receive_status(&server, "alice", &first).await, 200);
    assert_eq!(
        register(&server, &valid).await,
        rejected("signature_invalid"),
        "a challenge should be usable only once"
    );
    let second = register(&server, &signed(&server, "alice", &key(7)).await).await.unwrap();
    assert_ne!(first, second);

    let response = post(REGISTER, &unsigned("alice", &key(7))).send(server.address).await;
    assert_eq!((response.status, response.error_fields()), (400, vec!["signature".to_owned()]));
    let with_api_key = post(REGISTER, &unsigned("alice", &key(7))).bearer(&first);
    assert_eq!(with_api_key.send(server.address).await.status, 200);
    let other_key = signed(&server, "alice", &key(8)).await;
    assert_eq!(register(&server, &other_key).await, rejected("device_taken"));
    let mut forged = signed(&server, "alice", &key(8)).await;
    forged["public_key"] = valid["public_key"].clone();
    let mut other_device = signed(&server, "bob", &key(7)).await;
    other_device["device_id"] = "alice".into();
    let mut fake_challenge = signed(&server, "alice", &key(7)).await;
    fake_challenge["challenge"] = "ab".repeat(32).into();
    // Build a challenge in which a multibyte character spans byte offset 16. Slicing the string at
    // that offset would panic.
    let mut split_char = signed(&server, "alice", &key(7)).await;
    split_char["challenge"] = format!("{}é{}", "a".repeat(15), "a".repeat(15)).into();
    for invalid in [forged, other_device, fake_challenge, split_char] {
        assert_eq!(register(&server, &invalid).await, rejected("signature_invalid"));
    }
}

/// The text that a client signs to register includes the server's host name. An intercepted
/// registration therefore cannot be replayed on another server.
#[tokio::test]
async fn challenge_text_names_public_host() {
    let mut config = test_config();
    config.mosa.public_url = Some("https://relay.example.org:8443/".into());
    let server = start_server_with(config);
    let issued = get("/api/v1/auth/challenge?device_id=alice").send(server.address).await.json();
    let challenge = issued["challenge"].as_str().unwrap();
    assert_eq!(issued["text"], format!("relay.example.org\nalice\n{challenge}"));
    let missing = get("/api/v1/auth/challenge").send(server.address).await;
    assert_eq!(missing.error_fields(), ["device_id"]);
}

#[tokio::test]
async fn challenge_without_public_url_names_only_configured_host() {
    let mut config = test_config();
    config.mosa.hosts = vec!["gateway.test".into()];
    let server = start_server_with(config);
    let get_challenge = async |host| {
        let issued = get("/api/v1/auth/challenge?device_id=alice").header("x-forwarded-host", host);
        let issued = issued.send(server.address).await.json();
        ["text", "challenge"].map(|name| issued[name].as_str().unwrap().to_owned())
    };
    assert!(get_challenge("hostile.test").await[0].starts_with("heliograph-"));
    let [text, challenge] = get_challenge("gateway.test:8443").await;
    assert_eq!(text.lines().next(), Some("gateway.test"));
    // Simulate a malicious server that passes this server's challenge on to its own clients. They
    // sign a text with the malicious server's host name, so this server must reject the signature.
    let renamed = challenge.replace(&hex::encode("gateway"), &hex::encode("hostile"));
    for challenge in [challenge, renamed] {
        let signature = key(7).sign(format!("hostile.test\nalice\n{challenge}").as_bytes());
        let mut body = unsigned("alice", &key(7));
        body["signature"] = STANDARD.encode(signature.to_bytes()).into();
        body["challenge"] = challenge.into();
        assert_eq!(register(&server, &body).await, rejected("signature_invalid"));
    }
    let valid = signed(&server, "alice", &key(7)).await;
    assert!(register(&server, &valid).await.is_ok());
    assert_eq!(
        register(&server, &valid).await,
        rejected("signature_invalid"),
        "a challenge should be usable only once"
    );
}

#[tokio::test]
async fn first_api_key_use_binds_id_until_signed_registration() {
    let server = start_server();
    let alice = unsigned("alice", &key(7));
    let first_key = register(&server, &alice).await.unwrap();
    let second_key = register(&server, &alice).await.unwrap();
    assert_eq!(receive_status(&server, "alice", &second_key).await, 200);
    assert_eq!(
        receive_status(&server, "alice", &first_key).await,
        401,
        "the unused API key should be revoked, because another client may hold it"
    );
    assert_eq!(register(&server, &alice).await, rejected("device_taken"));
    // Anyone who knows alice's public key could have made the unsigned registrations above. So when
    // alice registers with a signature, the server must revoke the API keys from those
    // registrations.
    assert!(register(&server, &signed(&server, "alice", &key(7)).await).await.is_ok());
    assert_eq!(receive_status(&server, "alice", &second_key).await, 401);

    // In these registrations, the client signs a text of its own choice instead of a challenge from
    // the server. The server accepts the signature only if the text matches a template in
    // `signature_texts`. Otherwise, it treats the registration as unsigned.
    let custom_signed = |device: &str| {
        let mut body = unsigned(device, &key(9));
        let text = format!("MOSA {device} {}", body["public_key"].as_str().unwrap());
        body["signature"] = STANDARD.encode(key(9).sign(text.as_bytes()).to_bytes()).into();
        body
    };
    let carol = register(&server, &custom_signed("carol")).await.unwrap();
    assert_eq!(receive_status(&server, "carol", &carol).await, 200);
    assert_eq!(register(&server, &custom_signed("carol")).await, rejected("device_taken"));
    let mut config = test_config();
    config.mosa.signature_texts = vec!["MOSA {device_id} {public_key}".into()];
    let server = start_server_with(config);
    set_registration_policy(&server, RegistrationPolicy::Signed);
    for _ in 0..2 {
        let dave = register(&server, &custom_signed("dave")).await.unwrap();
        assert_eq!(receive_status(&server, "dave", &dave).await, 200);
    }
}

#[tokio::test]
async fn operator_releases_taken_id_to_new_key() {
    let server = start_server();
    let old = register(&server, &signed(&server, "alice", &key(7)).await).await.unwrap();
    let reset = unsigned("alice", &key(8));
    let response = post(REGISTER, &reset).send(server.address).await;
    assert_eq!((response.status, response.problem_code().as_str()), (409, "device_taken"));
    let code = response.json()["release_code"].as_str().unwrap().to_owned();
    assert!(response.json()["detail"].as_str().unwrap().contains(&code));
    let admin_addr = server.admin_addr();
    let waiting = get("/admin/v1/devices/waiting").send(admin_addr).await.json();
    assert_eq!(waiting["waiting"][0]["code"], code.as_str());

    assert_eq!(waiting["waiting"][0]["device"], "alice");

    let release = async |code: &str, device: &str| {
        let body = json!({ "code": code, "device": device });
        post("/admin/v1/devices/release", &body).send(admin_addr).await.status
    };
    assert_eq!(release("0000-0000", "alice").await, 404);
    assert_eq!(
        release(&code, "bob").await,
        409,
        "a release code should not work for a different device id"
    );
    assert_eq!(release(&format!(" {} ", code.replace('-', " ")), "alice").await, 200);
    assert_eq!(release(&code, "alice").await, 404, "a release code should be usable only once");
    assert_eq!(receive_status(&server, "alice", &old).await, 401);
    let new = register(&server, &reset).await.unwrap();
    assert_eq!(receive_status(&server, "alice", &new).await, 200);
}

#[tokio::test]
async fn registration_validates_each_field() {
    let server = start_server();
    let valid = unsigned("alice", &key(7));
    assert!(register(&server, &valid).await.is_ok());
    // A registration without a signature accepts a 32-byte public key even if it is not a valid
    // Ed25519 curve point.
    let no_point = json!({"device_id": "bob", "public_key": "02".to_owned() + &"00".repeat(31)});
    assert!(register(&server, &no_point).await.is_ok());
    let weak = "01".to_owned() + &"00".repeat(31);
    for (name, value) in [
        ("device_id", json!("x".repeat(10_000))),
        ("device_id", json!(null)),
        ("device_id", json!("..")),
        ("device_id", json!("policy")),
        ("device_id", json!("alice ")),
        ("device_id", json!("alice\u{200b}")),
        ("public_key", json!("00")),
        ("public_key", json!(weak)),
        ("public_key", json!(17)),
        ("signature", json!("no signature")),
        ("signature", json!(17)),
        ("challenge", json!(true)),
    ] {
        let mut body = valid.clone();
        body[name] = value;
        let response = post(REGISTER, &body).send(server.address).await;
        assert_eq!(
            (response.status, response.error_fields()),
            (400, vec![name.to_owned()]),
            "{body:.60}"
        );
    }
}

#[tokio::test]
async fn closed_registration_admits_only_imported_devices() {
    let server = start_server();
    set_registration_policy(&server, RegistrationPolicy::Closed);
    let (alice, reset) = (unsigned("alice", &key(7)), unsigned("alice", &key(8)));
    let response = post(REGISTER, &alice).send(server.address).await;
    assert_eq!((response.status, response.problem_code().as_str()), (403, "registration_closed"));
    let added = json!({"devices": [{"device": "alice", "public_key": alice["public_key"]}]});
    post("/admin/v1/devices/import", &added).send(server.admin_addr()).await;
    assert_eq!(register(&server, &reset).await, rejected("device_taken"));
    let first = register(&server, &alice).await.unwrap();
    assert_eq!(receive_status(&server, "alice", &first).await, 200);
    let bob = signed(&server, "bob", &key(7)).await;
    assert_eq!(register(&server, &bob).await, rejected("registration_closed"));

    let rejection = post(REGISTER, &reset).send(server.address).await.json();
    let release = json!({"code": rejection["release_code"], "device": "alice"});
    post("/admin/v1/devices/release", &release).send(server.admin_addr()).await;
    assert!(register(&server, &reset).await.is_ok());
}

#[tokio::test]
async fn confusable_or_invisible_ids_are_rejected() {
    let server = start_server();
    for real in ["alice", "Маша", "Ivan"] {
        assert!(register(&server, &unsigned(real, &key(1))).await.is_ok());
    }
    // The ids imitate existing ones with Cyrillic, full-width, Greek and capital letters, and
    // digits.
    for confusable in [
        "\u{430}lice",
        "\u{ff41}lice",
        "\u{3b1}lice",
        "\u{1d00}lice",
        "Alice",
        "a1ice",
        "aIice",
        "\u{406}van",
        "\u{399}van",
        "lvan",
        "ivan",
    ] {
        let response = post(REGISTER, &unsigned(confusable, &key(2))).send(server.address).await;
        assert_eq!(
            (response.status, response.error_fields()),
            (400, vec!["device_id".to_owned()]),
            "{confusable}"
        );
    }
    for invisible in
        ["al\u{200d}ice", "alice\u{e0100}", "alice\u{3164}", "alice\u{2800}", "Zoe\u{308}"]
    {
        let response = post(REGISTER, &unsigned(invisible, &key(2))).send(server.address).await;
        assert_eq!(
            (response.status, response.error_fields()),
            (400, vec!["device_id".to_owned()]),
            "{invisible:?}"
        );
    }
    // Device ids with non-ASCII letters are accepted if they are already registered, or if they do
    // not look like another device's id.
    for other in ["роса", "Алиса-iPhone", "Zoë", "Маша", "愛"] {
        assert!(register(&server, &unsigned(other, &key(1))).await.is_ok(), "{other}");
    }
}

#[tokio::test]
async fn rotated_key_is_valid_until_replacement_is_used() {
    let server = start_server();
    let first = register(&server, &unsigned("alice", &key(7))).await.unwrap();
    assert_eq!(receive_status(&server, "alice", &first).await, 200);
    let rotated = post("/api/v1/auth/rotate", &json!({})).bearer(&first).send(server.address).await;
    let second = ApiKey::from_text(rotated.json()["api_key"].as_str().unwrap());
    assert_eq!(receive_status(&server, "alice", &first).await, 200);
    assert_eq!(receive_status(&server, "alice", &second).await, 200);
    assert_eq!(receive_status(&server, "alice", &first).await, 401);
    let response =
        post("/api/v1/auth/rotate", &json!({})).bearer(&first).send(server.address).await;
    assert_eq!(response.problem_code(), "token_invalid");
}

#[tokio::test]
async fn x25519_key_registers_by_decrypting_challenge() {
    let server = start_server();
    set_registration_policy(&server, RegistrationPolicy::Signed);
    let device = DeviceId::new("bob").unwrap();
    let key = DeviceEncryptionKey::new(device.clone(), &DeviceKey::from_secret(&[7; 32]));
    let client =
        Client::new(&format!("http://{}", server.address), &ClientConfig::default()).unwrap();
    client.register_with_encryption_key(&key).await.unwrap();
    let again = client.register_with_encryption_key(&key).await.unwrap();
    assert_eq!(
        receive_status(&server, "bob", &again).await,
        200,
        "the device should be able to register repeatedly"
    );

    let public = key.contact().key;
    let path = format!("/api/v1/auth/challenge?device_id=bob&public_key={}", hex::encode(public));
    let issued = get(&path).send(server.address).await.json();
    let ciphertext = STANDARD.decode(issued["sealed"].as_str().unwrap()).unwrap();
    let plaintext = key.decrypt_challenge(&ciphertext).unwrap();
    assert!(plaintext.starts_with(issued["text"].as_str().unwrap()));
    let other = DeviceEncryptionKey::new(device, &DeviceKey::from_secret(&[8; 32]));
    assert!(other.decrypt_challenge(&ciphertext).is_err());
    let body = |key: [u8; 32], plaintext: &str| json!({ "device_id": "bob", "public_key": hex::encode(key), "opened": plaintext });
    let text = issued["text"].as_str().unwrap();
    for invalid in ["", "opened", text, &format!("{text}\n{}", "0".repeat(32))] {
        assert_eq!(
            register(&server, &body(public, invalid)).await,
            rejected("signature_invalid"),
            "{invalid}"
        );
    }
    assert_eq!(
        register(&server, &body(other.contact().key, &plaintext)).await,
        rejected("signature_invalid")
    );
    assert!(register(&server, &body(public, &plaintext)).await.is_ok());
    assert_eq!(
        register(&server, &body(public, &plaintext)).await,
        rejected("signature_invalid"),
        "once"
    );
    let empty_key =
        get("/api/v1/auth/challenge?device_id=bob&public_key=").send(server.address).await;
    assert_eq!(empty_key.error_fields(), ["public_key"]);
}

#[tokio::test]
async fn already_registered_confusable_id_keeps_working() {
    let server = start_server();
    assert!(register(&server, &unsigned("alice", &key(1))).await.is_ok());
    // A newer Unicode table can make a registered id a look-alike. The HTTP API rejects such an id,
    // so register it directly with the relay.
    let registration = Registration {
        device: DeviceId::new("\u{1d00}lice").unwrap(),
        public_key: key(2).verifying_key().to_bytes(),
        proof: RegistrationProof::None,
        network: Default::default(),
    };
    let api_key = server.relay.register(registration, Instant::now()).await.unwrap();
    let receive = get("/api/v1/messages/receive/%E1%B4%80lice").bearer(&api_key);
    assert_eq!(receive.send(server.address).await.status, 200);
    let again = post(REGISTER, &unsigned("\u{1d00}lice", &key(2))).bearer(&api_key);
    assert_eq!(again.send(server.address).await.status, 200);
}
