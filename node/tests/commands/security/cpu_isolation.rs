//! Checks that MOSA stays responsive while a client of another frontend uses as much CPU as it can.
//!
//! The node has one worker thread, so every frontend competes for it. Latency under attack is
//! compared with that of an idle node. Requests alternate between the two nodes, so other load on
//! the machine affects both alike.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use bytes::BytesMut;
use futures_util::{SinkExt as _, StreamExt as _};
use heliograph_http_testkit::Request;
use heliograph_mosaic_client::MosaicConnection;
use heliograph_mosaic_wire::{
    Filter, FilterElement, Kind, MosaicMessage, PublicKey, RecordDraft, SecretKey, Timestamp,
};
use heliograph_testkit::{eventually_blocking, secs};
use serde_json::Value;
use tokio::{
    io::{AsyncWriteExt as _, copy, sink},
    net::TcpStream,
    runtime::Runtime,
    time::Instant,
};
use tokio_tungstenite::{client_async, tungstenite};

use crate::{
    node_process::NodeProcess,
    support::{self, HttpClient},
};

/// Number of requests whose latency is measured in each test.
const SAMPLES: usize = 41;
/// Highest allowed ratio between the median latency of a node under attack and that of an idle
/// node.
const MAX_SLOWDOWN: u32 = 10;
/// The idle node's latency counts as at least this value. With a smaller value, one time slice of
/// the OS scheduler could fail the comparison.
const MIN_BASELINE: Duration = Duration::from_millis(5);
/// Number of connections that the attacker opens for each kind of flooding attack.
const CONNECTIONS: u8 = 10;

struct SingleThreadNode {
    _process: NodeProcess,
    _dir: tempfile::TempDir,
    http: HttpClient,
    api_key: String,
    mqtt: SocketAddr,
    mosaic: SocketAddr,
}

impl SingleThreadNode {
    fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        support::init_tls(dir.path());
        let [http, mqtt, mosaic] =
            [(); 3].map(|()| SocketAddr::from(([127, 0, 0, 1], support::free_port())));
        let sections = format!(
            "[client]\nlisten = \"{http}\"\ntls = \"off\"\n[mosaic]\nlisten = \"{mosaic}\"\n\
             [mesh]\nlisten = \"{mqtt}\"\ntrusted-networks = [\"127.0.0.0/8\"]\n"
        );
        let path = support::configure_single_node(dir.path(), "shards = 1", &sections);
        let config = std::fs::read_to_string(&path).unwrap();
        std::fs::write(&path, config.replace("[node]", "[node]\nworker-threads = 1")).unwrap();
        let (process, http) =
            (NodeProcess::start(&path), HttpClient::new(&format!("http://{http}")));
        eventually_blocking(secs(120), || match http.get("/api/v1/mosaic", "") {
            Some((200, _)) => Ok(()),
            other => Err(other),
        });
        let api_key = http.register("alice");
        Self { _process: process, _dir: dir, http, api_key, mqtt, mosaic }
    }

    /// Returns the time that reading a mailbox takes. A read does not wait for the disk.
    fn latency(&self) -> Duration {
        support::idle(Duration::from_millis(20));
        let start = Instant::now();
        let response = self.http.get("/api/v1/messages/receive/alice", &self.api_key);
        assert!(matches!(response, Some((200, _))), "{response:?}");
        start.elapsed()
    }

    fn throttled_count(&self) -> u64 {
        let Some((200, Value::String(metrics))) = self.http.get("/metrics", "") else { return 0 };
        let name = "heliograph_server_cpu_throttled_total ";
        metrics.lines().find_map(|line| line.strip_prefix(name)?.parse().ok()).unwrap_or(0)
    }

    /// Runs `attack` against the protocol server named `frontend`, and checks that requests to the
    /// MOSA messaging API stay fast. The `attack` future only starts the attack: the tasks that it
    /// spawns keep running after it completes.
    fn assert_survives(&self, frontend: &str, attack: impl Future<Output = ()>) {
        let idle = Self::start();
        let runtime = Runtime::new().unwrap();
        let attack = async { tokio::time::timeout(Duration::from_secs(120), attack).await };
        runtime.block_on(attack).expect("the attack should start within 120 s");
        let throttled_before = self.throttled_count();
        let samples = (0..SAMPLES).map(|_| (self.latency(), idle.latency()));
        let (mut attacked, mut baseline): (Vec<_>, Vec<_>) = samples.unzip();
        attacked.sort();
        baseline.sort();
        let (attacked, baseline) = (attacked[SAMPLES / 2], baseline[SAMPLES / 2]);
        eprintln!("{frontend}: median of {attacked:?} under attack, {baseline:?} when idle");
        assert!(
            attacked <= baseline.max(MIN_BASELINE) * MAX_SLOWDOWN,
            "MOSA latency under attack exceeds the allowed slowdown"
        );
        let was_throttled = self.throttled_count() > throttled_before;
        assert!(was_throttled, "the attack did not reach the CPU limit");
    }
}

/// Returns `count` encoded Mosaic tags of 4 bytes each. Their tag types are consecutive, starting
/// at `first`.
fn tiny_tags(first: u16, count: u16) -> Vec<u8> {
    (first..first + count).flat_map(|kind| [[4, 0], kind.to_le_bytes()]).flatten().collect()
}

/// Attack: stores Mosaic records that only their author may read. Then repeatedly sends queries
/// that are expensive to evaluate against those records, on many streams at once.
async fn flood_with_queries(address: SocketAddr, server: PublicKey) {
    let author = SecretKey::new(&[1; 32]);
    let connection = Arc::new(MosaicConnection::connect(address, server, None).await.unwrap());
    for nonce in 0..126 {
        // Submit Mosaic records with 4,000 tags, then with 64 tags, and then with none. The node
        // rejects the first kind, because a record may have at most 64 tags. The node's rate limit
        // allows only a few records of the second kind.
        let (tags, payload) = match nonce {
            0..63 => (4_000, 0),
            63..69 => (64, 15_000),
            _ => (0, 15_000),
        };
        let (tags, payload) = (tiny_tags(0x100, tags), vec![7; payload]);
        let draft = RecordDraft {
            kind: Kind(0),
            nonce: [nonce; 8],
            author: author.public_key(),
            timestamp: Timestamp(1),
            is_from_author: false,
            tags: &tags,
            payload: &payload,
        };
        let submission = MosaicMessage::Submission(draft.sign(&author).unwrap().bytes().clone());
        connection.request(&submission).await.unwrap().recv().await.unwrap();
    }
    let excluded =
        (0..8).map(|part| FilterElement::ExcludedTags(tiny_tags(0x2000 + part * 500, 500).into()));
    let elements: Vec<_> =
        excluded.chain([FilterElement::Authors(vec![author.public_key()])]).collect();
    let query = MosaicMessage::Query([1, 0], 0, Filter::new(&elements).unwrap());
    for _ in 0..CONNECTIONS {
        let (mut stream, query) = (connection.request(&query).await.unwrap(), query.clone());
        let connection = Arc::clone(&connection);
        tokio::spawn(async move {
            let _open = connection;
            while stream.recv().await.is_ok() && stream.send(&query).await.is_ok() {}
        });
    }
}

/// Sends Hello messages, which no rate limit covers, as fast as the node reads them.
async fn flood_with_hellos(address: SocketAddr) {
    let mut hellos = BytesMut::new();
    (0..2_000).for_each(|_| MosaicMessage::Hello(0, Vec::new()).encode(&mut hellos));
    let hellos = tungstenite::Message::Binary(hellos.freeze());
    let mut sockets = Vec::new();
    // Open many connections. The node spends little CPU time on one connection before it switches
    // to another task, so a few connections would not delay other clients.
    for _ in 0..10 * CONNECTIONS {
        let uri = format!("ws://{address}/").parse().unwrap();
        let request = tungstenite::ClientRequestBuilder::new(uri).with_sub_protocol("mosaic2025");
        let tcp = TcpStream::connect(address).await.unwrap();
        sockets.push(client_async(request, tcp).await.unwrap().0);
    }
    for socket in sockets {
        let ((mut output, input), hellos) = (socket.split(), hellos.clone());
        tokio::spawn(input.count());
        tokio::spawn(async move { while output.send(hellos.clone()).await.is_ok() {} });
    }
}

/// Signs in as several gateways, then sends pings as fast as the node reads them.
async fn flood_with_pings(address: SocketAddr) {
    let mut sockets = Vec::new();
    for number in 0..CONNECTIONS {
        let mut socket = TcpStream::connect(address).await.unwrap();
        let id = format!("!a1b2c3{number:02x}");
        let connect = [b"\x10\x15\0\x04MQTT\x04\x02\0\x3c\0\x09", id.as_bytes()].concat();
        socket.write_all(&connect).await.unwrap();
        let connack = tokio::io::AsyncReadExt::read_u32(&mut socket).await.unwrap();
        assert_eq!(connack, 0x2002_0000);
        sockets.push(socket);
    }
    for socket in sockets {
        let ((mut input, mut output), pings) = (socket.into_split(), [0xc0, 0].repeat(8_192));
        tokio::spawn(async move { copy(&mut input, &mut sink()).await });
        tokio::spawn(async move { while output.write_all(&pings).await.is_ok() {} });
    }
}

/// Pipelines requests for `path` on many connections, from the same address as the honest device.
async fn flood_with_requests(address: SocketAddr, path: &str) {
    let requests = Request::get(path).to_bytes().repeat(100);
    for _ in 0..15 * CONNECTIONS {
        let (mut input, mut output) = TcpStream::connect(address).await.unwrap().into_split();
        let requests = requests.clone();
        tokio::spawn(async move { copy(&mut input, &mut sink()).await });
        tokio::spawn(async move { while output.write_all(&requests).await.is_ok() {} });
    }
}

#[test]
#[ignore = "slow"]
fn mosa_latency_stays_bounded_under_http_flood() {
    let node = SingleThreadNode::start();
    let qr_code = format!("/page/code.svg?text={}", "a".repeat(384));
    node.assert_survives("web", async {
        flood_with_requests(node.http.address(), &qr_code).await;
        flood_with_requests(node.http.address(), "/missing").await;
    });
}

#[test]
#[ignore = "slow"]
fn mosa_latency_stays_bounded_under_mosaic_flood() {
    let node = SingleThreadNode::start();
    let (_, description) = node.http.get("/api/v1/mosaic", "").unwrap();
    let server = description["server_key"].as_str().unwrap().parse().unwrap();
    node.assert_survives("mosaic", async {
        flood_with_queries(node.mosaic, server).await;
        flood_with_hellos(node.http.address()).await;
    });
}

#[test]
#[ignore = "slow"]
fn mosa_latency_stays_bounded_under_mqtt_flood() {
    let node = SingleThreadNode::start();
    node.assert_survives("mesh", flood_with_pings(node.mqtt));
}
