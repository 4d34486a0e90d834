//! Web users write to radios while nodes die: what was accepted arrives, once. And what operators do with `heliograph mesh`.

use std::{
    collections::BTreeMap,
    fs,
    io::{Read as _, Write as _},
    path::Path,
    time::Duration,
};

use heliograph_client::{Client, ClientConfig, ClientError, MeshUser};
use heliograph_mesh_radio::{Config, Event, Seed, start};
use hyper::Method;
use rustls::version::TLS12;
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout};

use crate::{
    support::{self, Dev, Serve, kill, text},
    trio,
};

/// A packet takes the air for two seconds, and each text brings two others.
const PATIENCE: Duration = Duration::from_secs(90);
const TEXTS: usize = 3;
const PLANS: &str = r#"[{name="free",messages=5},{name="wanderer",messages=50}]"#;

/// Until it is answered: the gateway has to hear the radio first, and nodes go away.
async fn until<T>(mut ask: impl AsyncFnMut() -> Result<T, ClientError>) -> T {
    let until = Instant::now() + PATIENCE;
    loop {
        match ask().await {
            Ok(answer) => return answer,
            Err(error) => assert!(Instant::now() < until, "{error}"),
        }
        sleep(Duration::from_millis(200)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_web_users_write_reaches_radios_though_their_node_dies() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = Dev::start_with(dir.path(), 3, &[("HELIOGRAPH_MESH__PLANS", PLANS)]);
    let nodes = dev.wait_until_ready();
    let file = fs::read(dir.path().join("cluster.json")).unwrap();
    let cluster: Value = serde_json::from_slice(&file).unwrap();
    let url = |node: &Value| node["mqtt_url"].as_str().unwrap().to_owned();
    let doors = cluster["nodes"].as_array().unwrap().iter().map(url).collect();

    let config = Config { nodes: 3, pause: Duration::from_secs(1), ..Config::default() };
    let seed = Seed { identity: [1; 32], run: [2; 32] };
    let mut radios = start(config, &seed, doors).unwrap();
    let mut users = Vec::new();
    // The gateway is at the first node, they are at the others.
    for (node, radio) in [(1, 1), (2, 2)] {
        let client = Client::new(&nodes[node].url, &ClientConfig::default()).unwrap();
        let secret = [u8::try_from(node).unwrap(); 16];
        let sign_in = async || MeshUser::sign_in(client.clone(), &secret, "Ann").await;
        users.push((until(sign_in).await, radios.numbers()[radio].to_string()));
    }
    for (at, (user, radio)) in users.iter().enumerate() {
        for text in 0..TEXTS {
            let text = format!("{at}-{text}");
            let sealed = until(async || user.seal(radio, &text, &text).await).await;
            until(async || user.send(&sealed).await).await;
        }
    }
    let mut read = BTreeMap::<String, u32>::new();
    let reading = async {
        while read.len() < users.len() * TEXTS {
            if let Event::Text { text, .. } = radios.event().await.expect("they are on") {
                *read.entry(text).or_default() += 1;
                if read.len() == 1 {
                    kill(nodes[0].pid);
                }
            }
        }
    };
    timeout(PATIENCE, reading).await.expect("all texts arrive");
    dev.bring_back();
    for (user, _) in &users {
        let (mut after, mut delivered) = (0, 0);
        while delivered < TEXTS {
            let ask = async || user.changes(after, Duration::from_secs(5)).await;
            let (messages, next) = until(ask).await;
            delivered += messages.iter().filter(|message| message.state == "DELIVERED").count();
            assert!(messages.iter().all(|message| message.text.is_some()));
            after = next;
        }
    }
    assert!(read.values().all(|times| *times == 1), "{read:?}");
    operators_help(&users[0].0, &radios.numbers()[0].to_string(), dir.path()).await;
}

/// `heliograph mesh`: what it prints, or why it fails.
fn mesh(command: &[&str], target: &[&str]) -> Result<String, String> {
    let said = support::heliograph(&[&["mesh"], command, target].concat());
    if said.status.success() { Ok(text(&said.stdout)) } else { Err(text(&said.stderr)) }
}

/// Operators find a message of somebody who has written three, give two back, and a plan.
async fn operators_help(user: &MeshUser, gateway: &str, dir: &Path) {
    let account = user.node_id();
    let target = ["--account", &account, "--data-dir", dir.to_str().unwrap()];
    // A node is on its way back.
    let way = support::within(60, || mesh(&["message", "0-0"], &target));
    let words: Vec<_> = way.lines().filter_map(|line| line.split(' ').next()).collect();
    assert_eq!(words, ["PENDING", "QUEUED", "TRANSMITTED", "DELIVERED", "through"], "{way}");
    assert!(way.contains("says the radio") && way.contains(gateway), "{way}");
    let unknown = mesh(&["message", "other"], &target).unwrap_err();
    assert!(unknown.contains("no message of this id"), "{unknown}");

    let ask = async || user.call(Method::GET, "billing/subscription", None, None).await;
    assert_eq!(until(ask).await["messages_left"], 2);
    mesh(&["refund", "--messages", "2"], &target).unwrap();
    assert_eq!(until(ask).await["messages_left"], 4);
    mesh(&["grant", "--plan", "wanderer"], &target).unwrap();
    assert_eq!(until(ask).await["messages_left"], 50);
}

/// Signs in as firmware does, which knows nothing newer than TLS 1.2 and MQTT 3.1.1. Answers the connection, or the
/// code of the refusal.
fn sign_in(tls: &Path, port: u16, (radio, password): (&str, &str)) -> Result<trio::Tls, u8> {
    let mut body = b"\0\x04MQTT\x04\xc2\0\x3c".to_vec();
    for field in [radio, radio, password] {
        body.extend(u16::try_from(field.len()).unwrap().to_be_bytes());
        body.extend(field.bytes());
    }
    let mut stream = trio::connect(tls, port, &[&TLS12]).unwrap();
    stream.sock.set_read_timeout(Some(PATIENCE)).unwrap();
    stream.write_all(&[&[0x10, u8::try_from(body.len()).unwrap()], &body[..]].concat()).unwrap();
    let mut answer = [0; 4];
    stream.read_exact(&mut answer).unwrap();
    assert_eq!(answer[..3], [0x20, 2, 0]);
    if answer[3] == 0 { Ok(stream) } else { Err(answer[3]) }
}

#[test]
fn a_radio_comes_in_over_tls_with_what_is_printed_until_it_is_removed() {
    const RADIO: &str = "!a1b2c3d4";
    let dir = tempfile::tempdir().unwrap();
    trio::init_tls(dir.path(), &["--node", &format!("1=127.0.0.1,{}", trio::HOST)]);
    let (tls, token) = (dir.path().join("tls"), dir.path().join("token"));
    fs::write(&token, "0123456789abcdef".repeat(2)).unwrap();
    let [http, admin, mqtt] = [(); 3].map(|()| support::free_port());
    let sections = format!(
        "[client]\nlisten = \"127.0.0.1:{http}\"\npublic-url = \"https://relay.example.org\"\n\
         certificate-file = \"node-1-https.crt\"\nprivate-key-file = \"node-1-https.key\"\n\
         [admin]\nlisten = \"127.0.0.1:{admin}\"\ntoken-file = \"../token\"\n\
         [mesh]\nlisten = \"127.0.0.1:{mqtt}\"\nchannel = \"Ann's hut\"\n"
    );
    let config = support::configure_alone(dir.path(), "replicas = 1\nshards = 1", &sections);
    let _node = Serve::start(&config);
    let url = format!("http://127.0.0.1:{admin}");
    let target = ["--url", &url, "--token-file", token.to_str().unwrap()];
    let list = || mesh(&["gateway", "list"], &target);
    let gateway = |verb| mesh(&["gateway", verb, RADIO], &target);
    assert!(support::within(60, list).contains("no radio has signed in"));

    // As the radio's own tool gets it from a shell.
    let said = gateway("add").unwrap();
    let line = said.lines().find_map(|line| line.strip_prefix("  meshtastic ")).unwrap();
    let words = support::shell(&format!("printf '%s\\n' {line}"));
    let set = |name| words.lines().skip_while(|word| *word != name).nth(1).expect(name);
    assert_eq!(set("mqtt.address"), format!("relay.example.org:{mqtt}"));
    let others = ["mqtt.tls_enabled", "lora.ignore_mqtt", "name"].map(set);
    assert_eq!(others, ["true", "false", "Ann's hut"]);

    let login = (set("mqtt.username"), set("mqtt.password"));
    assert_eq!(sign_in(&tls, mqtt, (RADIO, "large4cats")).err(), Some(4), "a wrong password");
    let _connection = sign_in(&tls, mqtt, login).unwrap();
    support::within(30, || list().and_then(|all| all.contains(RADIO).then_some(()).ok_or(all)));
    for (verb, is_paused) in [("pause", true), ("resume", false)] {
        gateway(verb).unwrap();
        assert_eq!(list().unwrap().contains("paused"), is_paused);
    }
    gateway("remove").unwrap();
    assert_eq!(sign_in(&tls, mqtt, login).err(), Some(4), "the same code as for a wrong password");
    assert!(gateway("remove").unwrap_err().contains("has no password"));
}
