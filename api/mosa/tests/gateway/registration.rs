//! Registration over the REST call of the MOSA front door, in each of its modes.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use ed25519_dalek::{Signer as _, SigningKey};
use heliograph_client::{Client, ClientConfig, DeviceKey, SealingKey};
use heliograph_contracts::{Admission, ApiKey, Proof, Registration, Relay as _, model::DeviceId};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::support::{
    Rig, config,
    http::{get, post},
};

const REGISTER: &str = "/api/v1/auth/register";

fn key(number: u8) -> SigningKey {
    SigningKey::from_bytes(&[number; 32])
}

fn unsigned(device: &str, key: &SigningKey) -> Value {
    json!({ "device_id": device, "public_key": STANDARD.encode(key.verifying_key().to_bytes()) })
}

/// The same with a signature over what the gateway asks for.
async fn signed(rig: &Rig, device: &str, key: &SigningKey) -> Value {
    let path = format!("/api/v1/auth/challenge?device_id={device}");
    let asked = get(&path).send(rig.address).await.json();
    let text = asked["text"].as_str().unwrap();
    assert_eq!(text.lines().nth(1), Some(device));
    let mut body = unsigned(device, key);
    body["signature"] = STANDARD.encode(key.sign(text.as_bytes()).to_bytes()).into();
    body["challenge"] = asked["challenge"].clone();
    body
}

/// What a registration comes to: an API key, or the code of the problem.
async fn register(rig: &Rig, body: &Value) -> Result<ApiKey, String> {
    let answer = post(REGISTER, body).send(rig.address).await;
    match answer.status {
        200 => Ok(ApiKey::from_text(answer.json()["api_key"].as_str().unwrap())),
        _ => Err(answer.problem()),
    }
}

async fn status_of(rig: &Rig, device: &str, key: &ApiKey) -> u16 {
    get(&format!("/api/v1/messages/receive/{device}")).key(key).send(rig.address).await.status
}

fn refused(code: &str) -> Result<ApiKey, String> {
    Err(code.to_owned())
}

#[tokio::test]
async fn signed_registration_needs_the_private_key() {
    let rig = Rig::start();
    rig.admit(Admission::Signed);
    let good = signed(&rig, "alice", &key(7)).await;
    let first = register(&rig, &good).await.unwrap();
    assert_eq!(status_of(&rig, "alice", &first).await, 200);
    assert_eq!(register(&rig, &good).await, refused("signature_invalid"), "it works once");
    let second = register(&rig, &signed(&rig, "alice", &key(7)).await).await.unwrap();
    assert_ne!(first, second);

    let answer = post(REGISTER, &unsigned("alice", &key(7))).send(rig.address).await;
    assert_eq!((answer.status, answer.fields()), (400, vec!["signature".to_owned()]));
    let with_its_key = post(REGISTER, &unsigned("alice", &key(7))).key(&first);
    assert_eq!(with_its_key.send(rig.address).await.status, 200);
    let of_another = signed(&rig, "alice", &key(8)).await;
    assert_eq!(register(&rig, &of_another).await, refused("device_taken"));
    let mut forged = signed(&rig, "alice", &key(8)).await;
    forged["public_key"] = good["public_key"].clone();
    let mut for_another = signed(&rig, "bob", &key(7)).await;
    for_another["device_id"] = "alice".into();
    let mut made_up = signed(&rig, "alice", &key(7)).await;
    made_up["challenge"] = "ab".repeat(32).into();
    // Sixteen bytes in there is half a character.
    let mut half = signed(&rig, "alice", &key(7)).await;
    half["challenge"] = format!("{}é{}", "a".repeat(15), "a".repeat(15)).into();
    for wrong in [forged, for_another, made_up, half] {
        assert_eq!(register(&rig, &wrong).await, refused("signature_invalid"));
    }
}

/// A registration that somebody hears is worth nothing at another gateway, nor at this one.
#[tokio::test]
async fn what_is_signed_names_the_gateway() {
    let mut config = config();
    config.mosa.public_url = Some("https://relay.example.org:8443/".into());
    let rig = Rig::with(config);
    let asked = get("/api/v1/auth/challenge?device_id=alice").send(rig.address).await.json();
    let challenge = asked["challenge"].as_str().unwrap();
    assert_eq!(asked["text"], format!("relay.example.org\nalice\n{challenge}"));
    let missing = get("/api/v1/auth/challenge").send(rig.address).await;
    assert_eq!(missing.fields(), ["device_id"]);
}

#[tokio::test]
async fn without_a_public_address_it_names_a_host_of_its_own_and_no_other() {
    let mut config = config();
    config.mosa.hosts = vec!["gateway.test".into()];
    let rig = Rig::with(config);
    let ask = async |host| {
        let asked = get("/api/v1/auth/challenge?device_id=alice").header("x-forwarded-host", host);
        let asked = asked.send(rig.address).await.json();
        ["text", "challenge"].map(|name| asked[name].as_str().unwrap().to_owned())
    };
    assert!(ask("hostile.test").await[0].starts_with("heliograph-"));
    let [text, challenge] = ask("gateway.test:8443").await;
    assert_eq!(text.lines().next(), Some("gateway.test"));
    // Another gateway passes it on under the only name that its clients sign.
    let renamed = challenge.replace(&hex::encode("gateway"), &hex::encode("hostile"));
    for challenge in [challenge, renamed] {
        let signature = key(7).sign(format!("hostile.test\nalice\n{challenge}").as_bytes());
        let mut body = unsigned("alice", &key(7));
        body["signature"] = STANDARD.encode(signature.to_bytes()).into();
        body["challenge"] = challenge.into();
        assert_eq!(register(&rig, &body).await, refused("signature_invalid"));
    }
    let good = signed(&rig, "alice", &key(7)).await;
    assert!(register(&rig, &good).await.is_ok());
    assert_eq!(register(&rig, &good).await, refused("signature_invalid"), "once");
}

#[tokio::test]
async fn whoever_uses_a_key_first_has_the_id() {
    let rig = Rig::start();
    let alice = unsigned("alice", &key(7));
    let lost = register(&rig, &alice).await.unwrap();
    let came = register(&rig, &alice).await.unwrap();
    assert_eq!(status_of(&rig, "alice", &came).await, 200);
    assert_eq!(status_of(&rig, "alice", &lost).await, 401, "somebody else may have got it");
    assert_eq!(register(&rig, &alice).await, refused("device_taken"));
    // Public keys are public: the one who used it first may be somebody else.
    assert!(register(&rig, &signed(&rig, "alice", &key(7)).await).await.is_ok());
    assert_eq!(status_of(&rig, "alice", &came).await, 401);

    // A signature over a text that nobody published counts as none, and as one where the operator knows the text.
    let strange = |device: &str| {
        let mut body = unsigned(device, &key(9));
        let text = format!("MOSA {device} {}", body["public_key"].as_str().unwrap());
        body["signature"] = STANDARD.encode(key(9).sign(text.as_bytes()).to_bytes()).into();
        body
    };
    let carol = register(&rig, &strange("carol")).await.unwrap();
    assert_eq!(status_of(&rig, "carol", &carol).await, 200);
    assert_eq!(register(&rig, &strange("carol")).await, refused("device_taken"));
    let mut config = config();
    config.mosa.signature_texts = vec!["MOSA {device_id} {public_key}".into()];
    let rig = Rig::with(config);
    rig.admit(Admission::Signed);
    for _ in 0..2 {
        let dave = register(&rig, &strange("dave")).await.unwrap();
        assert_eq!(status_of(&rig, "dave", &dave).await, 200);
    }
}

#[tokio::test]
async fn an_operator_lets_a_phone_in_that_was_reset() {
    let rig = Rig::start();
    let old = register(&rig, &signed(&rig, "alice", &key(7)).await).await.unwrap();
    let reset = unsigned("alice", &key(8));
    let answer = post(REGISTER, &reset).send(rig.address).await;
    assert_eq!((answer.status, answer.problem().as_str()), (409, "device_taken"));
    let code = answer.json()["release_code"].as_str().unwrap().to_owned();
    assert!(answer.json()["detail"].as_str().unwrap().contains(&code));
    let operators = rig.operators();
    let waiting = get("/admin/v1/devices/waiting").send(operators).await.json();
    assert_eq!(waiting["waiting"][0]["code"], code.as_str());

    assert_eq!(waiting["waiting"][0]["device"], "alice");

    let release = async |code: &str, device: &str| {
        let body = json!({ "code": code, "device": device });
        post("/admin/v1/devices/release", &body).send(operators).await.status
    };
    assert_eq!(release("0000-0000", "alice").await, 404);
    assert_eq!(release(&code, "bob").await, 409, "whoever asked for it said another name");
    assert_eq!(release(&format!(" {} ", code.replace('-', " ")), "alice").await, 200);
    assert_eq!(release(&code, "alice").await, 404, "once");
    assert_eq!(status_of(&rig, "alice", &old).await, 401);
    let new = register(&rig, &reset).await.unwrap();
    assert_eq!(status_of(&rig, "alice", &new).await, 200);
}

#[tokio::test]
async fn registration_judges_each_field() {
    let rig = Rig::start();
    let good = unsigned("alice", &key(7));
    assert!(register(&rig, &good).await.is_ok());
    // Not a point of the curve: an unsigned registration takes it, as it takes any 32 bytes.
    let no_point = json!({"device_id": "bob", "public_key": "02".to_owned() + &"00".repeat(31)});
    assert!(register(&rig, &no_point).await.is_ok());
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
        ("challenge", json!(17)),
    ] {
        let mut body = good.clone();
        body[name] = value;
        let response = post(REGISTER, &body).send(rig.address).await;
        assert_eq!(
            (response.status, response.fields()),
            (400, vec![name.to_owned()]),
            "{body:.60}"
        );
    }
}

#[tokio::test]
async fn closed_registration_is_for_those_whom_the_operator_adds() {
    let rig = Rig::start();
    rig.admit(Admission::Closed);
    let (alice, reset) = (unsigned("alice", &key(7)), unsigned("alice", &key(8)));
    let response = post(REGISTER, &alice).send(rig.address).await;
    assert_eq!((response.status, response.problem().as_str()), (403, "registration_closed"));
    let added = json!({"devices": [{"device": "alice", "public_key": alice["public_key"]}]});
    post("/admin/v1/devices/import", &added).send(rig.operators()).await;
    assert_eq!(register(&rig, &reset).await, refused("device_taken"));
    let first = register(&rig, &alice).await.unwrap();
    assert_eq!(status_of(&rig, "alice", &first).await, 200);
    let bob = signed(&rig, "bob", &key(7)).await;
    assert_eq!(register(&rig, &bob).await, refused("registration_closed"));

    let taken = post(REGISTER, &reset).send(rig.address).await.json();
    let release = json!({"code": taken["release_code"], "device": "alice"});
    post("/admin/v1/devices/release", &release).send(rig.operators()).await;
    assert!(register(&rig, &reset).await.is_ok());
}

#[tokio::test]
async fn nobody_passes_for_another_device_by_letters_that_look_alike() {
    let rig = Rig::start();
    for real in ["alice", "Маша", "Ivan"] {
        assert!(register(&rig, &unsigned(real, &key(1))).await.is_ok());
    }
    // A Cyrillic а; a wide one; Greek; a capital and a digit.
    for alike in [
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
        let answer = post(REGISTER, &unsigned(alike, &key(2))).send(rig.address).await;
        assert_eq!(
            (answer.status, answer.fields()),
            (400, vec!["device_id".to_owned()]),
            "{alike}"
        );
    }
    for hidden in
        ["al\u{200d}ice", "alice\u{e0100}", "alice\u{3164}", "alice\u{2800}", "Zoe\u{308}"]
    {
        let answer = post(REGISTER, &unsigned(hidden, &key(2))).send(rig.address).await;
        assert_eq!(
            (answer.status, answer.fields()),
            (400, vec!["device_id".to_owned()]),
            "{hidden:?}"
        );
    }
    // What looks like nobody is anybody's, in any script, and so is what was there before.
    for other in ["роса", "Алиса-iPhone", "Zoë", "Маша", "愛"] {
        assert!(register(&rig, &unsigned(other, &key(1))).await.is_ok(), "{other}");
    }
}

#[tokio::test]
async fn a_key_counts_until_the_one_that_takes_its_place_is_used() {
    let rig = Rig::start();
    let first = register(&rig, &unsigned("alice", &key(7))).await.unwrap();
    assert_eq!(status_of(&rig, "alice", &first).await, 200);
    let rotated = post("/api/v1/auth/rotate", &json!({})).key(&first).send(rig.address).await;
    let second = ApiKey::from_text(rotated.json()["api_key"].as_str().unwrap());
    assert_eq!(status_of(&rig, "alice", &first).await, 200);
    assert_eq!(status_of(&rig, "alice", &second).await, 200);
    assert_eq!(status_of(&rig, "alice", &first).await, 401);
    let refused = post("/api/v1/auth/rotate", &json!({})).key(&first).send(rig.address).await;
    assert_eq!(refused.problem(), "token_invalid");
}

#[tokio::test]
async fn a_key_that_signs_nothing_opens_what_is_sealed_for_it() {
    let rig = Rig::start();
    rig.admit(Admission::Signed);
    let device = DeviceId::new("bob").unwrap();
    let key = SealingKey::new(device.clone(), &DeviceKey::from_secret(&[7; 32]));
    let client = Client::new(&format!("http://{}", rig.address), &ClientConfig::default()).unwrap();
    client.register_sealing(&key).await.unwrap();
    let again = client.register_sealing(&key).await.unwrap();
    assert_eq!(status_of(&rig, "bob", &again).await, 200, "it comes as often as it likes");

    let public = key.contact().key;
    let path = format!("/api/v1/auth/challenge?device_id=bob&public_key={}", hex::encode(public));
    let asked = get(&path).send(rig.address).await.json();
    let sealed = STANDARD.decode(asked["sealed"].as_str().unwrap()).unwrap();
    let opened = key.open_challenge(&sealed).unwrap();
    assert!(opened.starts_with(asked["text"].as_str().unwrap()));
    let other = SealingKey::new(device, &DeviceKey::from_secret(&[8; 32]));
    assert!(other.open_challenge(&sealed).is_err());
    let body = |key: [u8; 32], opened: &str| json!({ "device_id": "bob", "public_key": hex::encode(key), "opened": opened });
    let text = asked["text"].as_str().unwrap();
    for wrong in ["", "opened", text, &format!("{text}\n{}", "0".repeat(32))] {
        assert_eq!(
            register(&rig, &body(public, wrong)).await,
            refused("signature_invalid"),
            "{wrong}"
        );
    }
    assert_eq!(
        register(&rig, &body(other.contact().key, &opened)).await,
        refused("signature_invalid")
    );
    assert!(register(&rig, &body(public, &opened)).await.is_ok());
    assert_eq!(register(&rig, &body(public, &opened)).await, refused("signature_invalid"), "once");
    let none = get("/api/v1/auth/challenge?device_id=bob&public_key=").send(rig.address).await;
    assert_eq!(none.fields(), ["public_key"]);
}

#[tokio::test]
async fn look_alike_id_that_is_already_registered_keeps_working() {
    let rig = Rig::start();
    assert!(register(&rig, &unsigned("alice", &key(1))).await.is_ok());
    // The relay is called directly, because release 0.2 accepted this id.
    let registration = Registration {
        device: DeviceId::new("\u{1d00}lice").unwrap(),
        public_key: key(2).verifying_key().to_bytes(),
        proof: Proof::None,
    };
    let api_key = rig.relay.register(registration, Instant::now()).await.unwrap();
    let receive = get("/api/v1/messages/receive/%E1%B4%80lice").key(&api_key);
    assert_eq!(receive.send(rig.address).await.status, 200);
    let again = post(REGISTER, &unsigned("\u{1d00}lice", &key(2))).key(&api_key);
    assert_eq!(again.send(rig.address).await.status, 200);
}
