//! A bridge of somebody else's, which speaks the documents alone: texts as JSON, no envelopes, and not what became of them.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_mesh::Config;
use heliograph_mesh_wire::NodeNumber;
use heliograph_server::Subnet;
use http::{Request, Response};
use hyper::body::Bytes;
use mqtt_proto::v3::Packet;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    sync::mpsc,
    time::timeout,
};

use crate::support::{Node, PATIENCE, User, Writer, cluster, free, serve};

const GATEWAY: NodeNumber = NodeNumber(0xa1b2_c3d4);
const RADIO: NodeNumber = NodeNumber(0x55b5_52b4);
const CONNECT: &[u8] = b"\x10\x19\0\x04MQTT\x04\xc2\0\x0f\0\x09!a1b2c3d4\0\0\0\0";
const SUBSCRIBE: &[u8] = b"\x82\x14\0\x01\0\x0fmesh/outbound/+\x01";

struct Bridge(TcpStream, Vec<u8>);

impl Bridge {
    async fn new(node: &Node) -> Self {
        let address = node.mqtt.strip_prefix("mqtt://").unwrap();
        let mut socket = TcpStream::connect(address).await.unwrap();
        socket.write_all(&[CONNECT, SUBSCRIBE].concat()).await.unwrap();
        Self(socket, Vec::new())
    }

    /// Somebody has written this to its radio. It is over once the relay has it.
    async fn hears(&mut self, id: &str, text: &str) {
        let inbound = json!({
            "message_id": id, "source_node_id": RADIO, "gateway_node_id": GATEWAY, "text": text,
            "hop_count": 3, "rssi": -90, "snr": 8.5, "received_at": "2026-04-12T09:25:00Z",
        });
        let topic = "kosmo/mesh/inbound";
        let body = [&[0, 18], topic.as_bytes(), &[0, 9], inbound.to_string().as_bytes()].concat();
        let length = [(body.len() % 128) as u8 | 0x80, u8::try_from(body.len() / 128).unwrap()];
        self.0.write_all(&[&[0x32], &length[..], &body].concat()).await.unwrap();
        while !matches!(self.next().await, Packet::Puback(_)) {}
    }

    async fn next(&mut self) -> Packet {
        let next = async {
            loop {
                if let Ok(Some(packet)) = Packet::decode(&self.1) {
                    self.1.drain(..packet.encode_len().unwrap());
                    return packet;
                }
                assert!(self.0.read_buf(&mut self.1).await.unwrap() > 0, "the relay is gone");
            }
        };
        timeout(PATIENCE, next).await.expect("the relay says something")
    }
}

/// Subscribes a browser at a push service; answers what that is asked for.
async fn subscribe(user: &User) -> mpsc::Receiver<Request<Bytes>> {
    let (push, pushed) = mpsc::channel(8);
    let service = serve(move |request| {
        push.try_send(request).unwrap();
        Ok(Response::default())
    });
    // Those of RFC 8291, appendix A.
    let keys = json!({
        "p256dh": "BCVxsr7N_eNgVRqvHtD0zTZsEc6-VV-JvLexhqUzORcxaOzi6-AYWXvTBHm4bjyPjs7Vd8pZGH6SRpkNtoIAiw4",
        "auth": "BTBZMqHH6r4Tts7J_aSIgg",
    });
    let wish = json!({ "endpoint": format!("http://{}/browser", service.await), "keys": keys });
    assert_eq!(user.ask("PUT", "push", wish).await.0, 200);
    pushed
}

/// The radio answers: that, and nothing else, is in the inbox, with how it was heard, and the browser is woken.
async fn it_answers(bridge: &mut Bridge, user: &User) {
    let mut pushed = subscribe(user).await;
    assert_eq!(user.ask("GET", "inbox", Value::Null).await.1["messages"], json!([]));
    let waits = user.ask("GET", "inbox?wait=30", Value::Null);
    let ((_, inbox), ()) = tokio::join!(waits, bridge.hears("two", "hello yourself"));
    let [message] = &inbox["messages"].as_array().unwrap()[..] else { panic!("{inbox}") };
    let expected = json!({
        "source_node_id": RADIO, "gateway_node_id": GATEWAY, "text": "hello yourself",
        "hop_count": 3, "hops": 3, "rssi": -90, "snr": 8.5,
    });
    for (field, value) in expected.as_object().unwrap() {
        assert_eq!(&message[field], value, "{field}");
    }
    humantime::parse_rfc3339(message["received_at"].as_str().unwrap()).unwrap();
    let rest = format!("inbox?after={}", inbox["after"]);
    assert_eq!(user.ask("GET", &rest, Value::Null).await.1["messages"], json!([]));

    let push = timeout(PATIENCE, pushed.recv()).await.expect("the browser is woken").unwrap();
    assert_eq!(push.uri().path(), "/browser");
    assert_eq!(push.headers()["content-encoding"], "aes128gcm");
    let (_, ours) = user.ask("GET", "push", Value::Null).await;
    let signed = push.headers()["authorization"].to_str().unwrap();
    assert!(signed.contains(ours["push_key"].as_str().unwrap()), "{signed}");
}

#[tokio::test]
async fn a_bridge_may_speak_of_texts_alone() {
    let refused_words = vec!["casino".to_owned()];
    let networks = Subnet::LOOPBACK.to_vec();
    let config = Config { hops_max: 2, refused_words, networks, ..Config::at(free()) };
    let node = Node::with(&cluster(), config);
    let alice = Writer::join(node.web, 1).await;
    let mut bridge = Bridge::new(&node).await;
    let said = |id, text| json!({ "target_node_id": RADIO, "text": text, "message_id": id });
    let wish = |id| said(id, "hello");
    let (status, _) = alice.user.ask("POST", "messages", wish("early")).await;
    assert_eq!(status, 404, "nobody has heard of it");
    bridge.hears("one", "anybody there?").await;
    // It has not said that everybody may know of it.
    let (_, all) = alice.user.ask("GET", "nodes", Value::Null).await;
    assert_eq!(all["nodes"], json!([]));

    // The operator has said what nobody sends in clear.
    let (_, refused) = alice.user.ask("POST", "messages", said("c", "To the Casino!")).await;
    assert_eq!(refused["code"], "text_refused");
    let name = json!({ "public_key": STANDARD.encode(alice.key.public()), "name": "CASINO 24" });
    let (_, refused) = alice.user.ask("PUT", "account/node", name).await;
    assert_eq!(refused["errors"][0]["code"], "refused_word", "{refused}");

    let (status, sent) = alice.user.ask("POST", "messages", wish("m")).await;
    assert_eq!((status, &sent["state"]), (202, &json!("QUEUED")), "{sent}");
    let (id, text) = loop {
        if let Packet::Publish(publish) = bridge.next().await {
            let text: Value = serde_json::from_slice(&publish.payload).unwrap();
            break (publish.qos_pid.pid().unwrap().value(), text);
        }
    };
    assert_eq!(
        (&text["text"], &text["target_node_id"], &text["max_hops"]),
        (&json!("Alice [web]: hello"), &json!(RADIO), &json!(2))
    );
    let [high, low] = id.to_be_bytes();
    bridge.0.write_all(&[0x40, 2, high, low]).await.unwrap();
    alice.user.becomes("m", "TRANSMITTED").await;
    it_answers(&mut bridge, &alice.user).await;
    alice.user.becomes("m", "DELIVERED").await;
    let path = format!("messages/conversations/{RADIO}");
    let (_, talk) = alice.user.ask("GET", &path, Value::Null).await;
    assert_eq!(talk["messages"][0]["text"], "hello yourself", "{talk}");
}
