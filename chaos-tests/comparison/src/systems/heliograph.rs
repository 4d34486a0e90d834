//! Benchmark adapter for Heliograph.
//!
//! Load tests use Heliograph's own load generator. This program publishes messages only for the
//! failover test.

use std::{
    collections::HashMap,
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::Command,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures_util::{SinkExt as _, StreamExt as _};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    sync::{mpsc, oneshot},
    time::timeout,
};
use tokio_tungstenite::{client_async, tungstenite::Message};

use crate::{
    cluster::{Cluster, ClusterEnv, ConfirmFuture, NODES, Publisher},
    message::MESSAGE_BYTES,
    process::{ServerProcess, run_command},
    results::LoadResult,
    wait::wait_until,
    workload::{LoadMode, LoadPlan},
};

/// Admin token of the cluster. A fixed value is safe because the cluster is short-lived and listens
/// only on loopback.
const ADMIN_TOKEN: &str = "comparison-comparison-comparison";
/// A valid Ed25519 public key in Base64 (RFC 8032, test 1). Registration validates the key, but
/// nothing is signed with it.
const PUBLIC_KEY: &str = "11qYAYKxCrfVS/7TyWQHOg7hcvPapiMlrwIaaPcHURo=";
/// Maximum time for one HTTP request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of frames queued for a WebSocket.
const SEND_QUEUE_CAPACITY: usize = 4_096;
/// Offset of the client ports from the cluster's first port.
const CLIENT_PORT_OFFSET: u16 = 0;
const PEER_PORT_OFFSET: u16 = 8;
const ADMIN_PORT_OFFSET: u16 = 16;

/// A local three-node Heliograph cluster.
pub struct HeliographCluster {
    directory: PathBuf,
    first_port: u16,
    programs: PathBuf,
    nodes: Vec<Option<ServerProcess>>,
}

impl HeliographCluster {
    /// Starts a cluster with default settings.
    ///
    /// # Errors
    /// Returns an error if setup fails or the cluster does not become healthy in time.
    pub async fn start(env: ClusterEnv<'_>) -> Result<Self> {
        let directory = env.directory.to_owned();
        let mut tls = Command::new(env.programs.join("heliograph"));
        tls.arg("init-tls").arg("--dir").arg(directory.join("tls"));
        for id in 1..=NODES {
            tls.arg("--node").arg(format!("{id}=127.0.0.1"));
        }
        run_command(tls).await?;
        let token = directory.join("token");
        fs::write(&token, ADMIN_TOKEN)?;
        fs::set_permissions(&token, fs::Permissions::from_mode(0o600))?;
        let roster = fs::read_to_string(directory.join("tls/cluster.toml"))?;
        let cluster_id =
            find_cluster_id(&roster).context("cannot find the cluster id in tls/cluster.toml")?;
        for node in 0..NODES {
            let text = node_config(&directory, env.first_port, node, cluster_id);
            fs::write(directory.join(format!("node-{node}.toml")), text)?;
        }
        let (first_port, programs) = (env.first_port, env.programs.to_owned());
        let mut cluster = Self { directory, first_port, programs, nodes: Vec::new() };
        for node in 0..NODES {
            let process = cluster.start_node(node)?;
            cluster.nodes.push(Some(process));
        }
        for node in 0..NODES {
            cluster.wait_until_ready(node).await?;
        }
        cluster.wait_until_healthy().await?;
        cluster.write_manifest()?;
        Ok(cluster)
    }

    fn start_node(&self, node: usize) -> Result<ServerProcess> {
        let mut command = Command::new(self.programs.join("heliograph"));
        command.arg("serve").arg("--config").arg(self.directory.join(format!("node-{node}.toml")));
        command.arg("--until-stdin-ends");
        ServerProcess::spawn(&mut command, &self.directory.join(format!("node-{node}.log")))
    }

    /// Waits until a node is ready to serve clients.
    async fn wait_until_ready(&mut self, node: usize) -> Result<()> {
        let log = self.directory.join(format!("node-{node}.log"));
        let port = self.first_port + CLIENT_PORT_OFFSET + node as u16;
        wait_until(
            &format!("Heliograph node {node} to be ready (see {})", log.display()),
            async || {
                let has_exited = self.nodes[node].as_mut().is_none_or(ServerProcess::has_exited);
                ensure!(!has_exited, "the node exited");
                let (status, body) = http_request(port, "GET", "/readyz", "", None).await?;
                ensure!(status == 200, "{status} {body}");
                Ok(true)
            },
        )
        .await
    }

    async fn status(&self) -> Result<Value> {
        let port = self.first_port + ADMIN_PORT_OFFSET;
        let (status, body) =
            http_request(port, "GET", "/admin/v1/status", ADMIN_TOKEN, None).await?;
        ensure!(status == 200, "{status} {body}");
        Ok(body)
    }

    /// Waits until the cluster is healthy and no replica is being moved.
    async fn wait_until_healthy(&self) -> Result<()> {
        wait_until("the Heliograph cluster to be healthy and balanced", async || {
            let status = self.status().await?;
            let no_moves = status["moves"].as_array().is_some_and(Vec::is_empty);
            Ok(status["health"] == "healthy" && no_moves && status["progress"]["to_do"] == 0)
        })
        .await
    }

    /// Writes `cluster.json`, which describes the running nodes to the load generator.
    fn write_manifest(&self) -> Result<()> {
        let node = |(node, process): (usize, &Option<ServerProcess>)| {
            let file = |extension| self.directory.join(format!("node-{node}.{extension}"));
            let port = self.first_port + CLIENT_PORT_OFFSET + node as u16;
            Some(json!({
                "id": node + 1,
                "pid": process.as_ref()?.pid(),
                "http_url": format!("http://127.0.0.1:{port}"),
                "data_dir": self.directory.join(format!("data-{node}")),
                "config": file("toml"),
                "log": file("log"),
            }))
        };
        let nodes: Vec<Value> = self.nodes.iter().enumerate().filter_map(node).collect();
        let manifest = json!({"format": 1, "nodes": nodes});
        Ok(fs::write(self.directory.join("cluster.json"), manifest.to_string())?)
    }

    /// Registers a device and returns its API key.
    async fn register(&self, node: usize, id: &str) -> Result<String> {
        let port = self.first_port + CLIENT_PORT_OFFSET + node as u16;
        let body = json!({"device_id": id, "public_key": PUBLIC_KEY});
        let (status, body) =
            http_request(port, "POST", "/api/v1/auth/register", "", Some(&body)).await?;
        let key = body["api_key"].as_str().with_context(|| format!("{status} {body}"))?;
        Ok(key.to_owned())
    }
}

fn mailbox_id(mailbox: u32) -> String {
    format!("mailbox-{mailbox}")
}

/// Finds the cluster id (32 hexadecimal digits) in the `cluster.toml` that `init-tls` writes.
fn find_cluster_id(roster: &str) -> Option<&str> {
    let is_id = |text: &&str| text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    roster.split('"').find(is_id)
}

/// Returns a node's configuration. It sets addresses and files, and lets all devices register and
/// connect from one IP address. Everything else has its default value.
fn node_config(directory: &Path, first_port: u16, node: usize, cluster_id: &str) -> String {
    let id = node + 1;
    let port = |base: u16| first_port + base + node as u16;
    let member = |id: usize| {
        format!(
            "{{ id = {id}, address = \"127.0.0.1:{}\" }}",
            first_port + PEER_PORT_OFFSET + id as u16 - 1
        )
    };
    let members: Vec<String> = (1..=NODES).map(member).collect();
    let tls = directory.join("tls");
    format!(
        "[node]\nid = {id}\ndata-dir = {data:?}\n\n\
         [cluster]\nid = \"{cluster_id}\"\nmembers = [{members}]\n\n\
         [peer]\nlisten = \"127.0.0.1:{peer}\"\ncertificate-file = {certificate:?}\n\
         private-key-file = {key:?}\nca-file = {ca:?}\n\n\
         [client]\nlisten = \"127.0.0.1:{http}\"\ntls = \"off\"\nregistration = \"open\"\n\
         websocket-url = \"ws://127.0.0.1:{http}/ws\"\n\n\
         [limits]\nregistrations-per-hour = 0\nconnections-per-address = 10000\n\
         network-disk-share = 100\n\n\
         [admin]\nlisten = \"127.0.0.1:{admin}\"\ntoken-file = {token:?}\n",
        data = directory.join(format!("data-{node}")),
        members = members.join(", "),
        peer = port(PEER_PORT_OFFSET),
        certificate = tls.join(format!("node-{id}.crt")),
        key = tls.join(format!("node-{id}.key")),
        ca = tls.join("cluster-ca.crt"),
        http = port(CLIENT_PORT_OFFSET),
        admin = port(ADMIN_PORT_OFFSET),
        token = directory.join("token"),
    )
}

/// Sends one HTTP request on a new connection and returns the status and JSON body.
async fn http_request(
    port: u16,
    method: &str,
    path: &str,
    token: &str,
    body: Option<&Value>,
) -> Result<(u16, Value)> {
    let body = body.map(Value::to_string).unwrap_or_default();
    let head = format!(
        "{method} {path} HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\nConnection: close\r\n\
         Accept: application/json\r\nContent-Type: application/json\r\n\
         Content-Length: {}\r\nX-MOSA-Timestamp: {}\r\nAuthorization: Bearer {token}\r\n\r\n",
        body.len(),
        unix_seconds(),
    );
    let call = async {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
        stream.write_all((head + &body).as_bytes()).await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        anyhow::Ok(response)
    };
    let response = timeout(REQUEST_TIMEOUT, call).await.context("the HTTP request timed out")??;
    parse_response(&response).with_context(|| format!("cannot parse the HTTP response: {response}"))
}

fn parse_response(response: &str) -> Option<(u16, Value)> {
    let (head, body) = response.split_once("\r\n\r\n")?;
    let status = head.split(' ').nth(1)?.parse().ok()?;
    Some((status, serde_json::from_str(body).unwrap_or_default()))
}

/// Returns the Unix time in seconds for the request timestamp header. No measurement depends on it.
#[expect(clippy::disallowed_methods, reason = "MOSA requests need a wall clock timestamp")]
fn unix_seconds() -> u64 {
    std::time::SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// Converts the JSON report of Heliograph's load generator to a `LoadResult`.
fn parse_report(plan: LoadPlan, report: &Value) -> Option<LoadResult> {
    let nodes = report["nodes"].as_array()?;
    let cores = nodes.iter().map(|node| node["cores"].as_f64());
    let resident_bytes = nodes.iter().map(|node| node["resident_bytes"].as_u64());
    let rejected = report["rejected"].as_object()?.values().map(Value::as_u64);
    Some(LoadResult {
        name: plan.name(),
        fixed_rate: matches!(plan.mode, LoadMode::OpenLoop(_)),
        accepted_per_second: report["accepted_per_second"].as_f64()?,
        delivered_per_second: report["delivered_per_second"].as_f64()?,
        rejected: rejected.sum::<Option<u64>>()?,
        out_of_order: report["out_of_order"].as_u64()?,
        deliver: serde_json::from_value(report["deliver"].clone()).ok()?,
        generator_cores: report["generator"]["cores"].as_f64()?,
        nodes_cores: cores.sum::<Option<f64>>()?,
        resident_bytes: resident_bytes.sum::<Option<u64>>()?,
    })
}

impl Cluster for HeliographCluster {
    type Publisher = DevicePublisher;

    async fn version(&self) -> Result<String> {
        let mut version = Command::new(self.programs.join("heliograph"));
        version.arg("--version");
        Ok(run_command(version).await?.trim().trim_start_matches("heliograph ").to_owned())
    }

    fn pids(&self) -> Vec<u32> {
        self.nodes.iter().flatten().map(ServerProcess::pid).collect()
    }

    async fn create_mailboxes(&mut self, mailboxes: u32) -> Result<()> {
        for mailbox in 0..mailboxes {
            self.register(mailbox as usize % NODES, &mailbox_id(mailbox)).await?;
        }
        Ok(())
    }

    async fn run_load(&mut self, plan: LoadPlan) -> Result<LoadResult> {
        let mut command = Command::new(self.programs.join("load"));
        command.arg("--cluster").arg(&self.directory);
        match plan.mode {
            LoadMode::ClosedLoop(in_flight) => {
                command.args(["closed", "--in-flight", &in_flight.to_string()])
            }
            LoadMode::OpenLoop(rate) => command.args(["open", "--rate", &rate.to_string()]),
        };
        command.args(["--mailboxes", &plan.mailboxes.to_string()]);
        command.args(["--content-bytes", &MESSAGE_BYTES.to_string()]);
        command.args(["--warm-up", &plan.warm_up.as_secs().to_string()]);
        command.args(["--seconds", &plan.duration.as_secs().to_string()]);
        let report = serde_json::from_str(&run_command(command).await?)?;
        parse_report(plan, &report).context("cannot parse the load generator's report")
    }

    async fn connect_publisher(&self, node: usize) -> Result<DevicePublisher> {
        let id = format!("publisher-{:016x}", rand::random::<u64>());
        let key = self.register(node, &id).await?;
        DevicePublisher::connect(self.first_port + CLIENT_PORT_OFFSET + node as u16, &key).await
    }

    async fn leader_counts(&self) -> Result<[u32; NODES]> {
        let status = self.status().await?;
        count_leaders(&status).context("cannot parse the cluster status")
    }

    fn kill(&mut self, node: usize) -> Result<()> {
        self.nodes[node].take().context("the node to kill is not running")?.kill()
    }
}

/// Counts the shards that each node leads. Group 0 is the metadata group, which has no mailboxes.
fn count_leaders(status: &Value) -> Option<[u32; NODES]> {
    let mut counts = [0; NODES];
    for group in status["groups"].as_array()?.iter().filter(|group| group["id"] != 0) {
        if let Some(leader) = group["leader"].as_u64() {
            *counts.get_mut(usize::try_from(leader).ok()?.checked_sub(1)?)? += 1;
        }
    }
    Some(counts)
}

/// Response channels of in-flight messages, by message id. Set to `None` when the connection
/// closes.
type PendingResponses = Arc<Mutex<Option<HashMap<String, oneshot::Sender<bool>>>>>;

/// A publisher that uses a device's authenticated WebSocket.
pub struct DevicePublisher {
    frames: mpsc::Sender<String>,
    pending: PendingResponses,
    content: String,
}

impl DevicePublisher {
    async fn connect(port: u16, key: &str) -> Result<Self> {
        let stream = TcpStream::connect(("127.0.0.1", port)).await?;
        stream.set_nodelay(true)?;
        let (mut socket, _) = client_async(format!("ws://127.0.0.1:{port}/ws"), stream).await?;
        let auth = json!({"type": "auth", "token": key, "ack": "explicit"});
        socket.send(Message::text(auth.to_string())).await?;
        let response = socket
            .next()
            .await
            .context("the connection closed during authentication")??
            .into_text()?;
        let response: Value = serde_json::from_str(&response)?;
        ensure!(response["type"] == "auth_success", "{response}");
        let (mut sink, mut source) = socket.split();
        let (frames, mut queue) = mpsc::channel::<String>(SEND_QUEUE_CAPACITY);
        let pending: PendingResponses = Arc::new(Mutex::new(Some(HashMap::new())));
        let reader_pending = pending.clone();
        // Both tasks end when the connection closes. The writer task also ends when the publisher
        // is dropped.
        tokio::spawn(async move {
            while let Some(frame) = queue.recv().await {
                if sink.send(Message::text(frame)).await.is_err() {
                    break;
                }
            }
            // An error means that the socket is already closed.
            let _ = sink.close().await;
        });
        tokio::spawn(async move {
            while let Some(Ok(message)) = source.next().await {
                let Message::Text(text) = message else { continue };
                dispatch_response(&reader_pending, &text);
            }
            // Dropping the channels fails all in-flight messages.
            reader_pending.lock().unwrap_or_else(PoisonError::into_inner).take();
        });
        // The content is all zeros in Base64. The final `AA==` encodes the one leftover byte.
        let content = format!("{}AA==", "A".repeat(MESSAGE_BYTES.div_ceil(3) * 4 - 4));
        Ok(Self { frames, pending, content })
    }
}

/// Passes a response frame to the caller that waits for its message id.
fn dispatch_response(pending: &PendingResponses, text: &str) {
    let Ok(frame) = serde_json::from_str::<Value>(text) else { return };
    let Some(id) = frame["message_id"].as_str() else { return };
    let mut pending = pending.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(response) = pending.as_mut().and_then(|pending| pending.remove(id)) {
        // The caller may have stopped waiting.
        let _ = response.send(frame["type"] == "accepted");
    }
}

impl Publisher for DevicePublisher {
    async fn send(&self, mailbox: u32, _message: Bytes) -> Result<ConfirmFuture> {
        let id = format!("{:032x}", rand::random::<u128>());
        let frame = format!(
            r#"{{"type":"message","recipient_id":"{}","message_id":"{id}","content":"{}"}}"#,
            mailbox_id(mailbox),
            self.content,
        );
        let (sender, response) = oneshot::channel();
        match &mut *self.pending.lock().unwrap_or_else(PoisonError::into_inner) {
            Some(pending) => pending.insert(id, sender),
            None => bail!("the connection is closed"),
        };
        self.frames.send(frame).await.context("the connection is closed")?;
        Ok(Box::pin(async { response.await.context("the connection is closed") }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_load_generator_report() {
        // The load generator's own test checks its report format against this fixture.
        let report = include_str!("../../fixtures/load_report.json");
        let report = serde_json::from_str(report).unwrap();
        let (mode, duration) = (LoadMode::ClosedLoop(128), Duration::ZERO);
        let plan = LoadPlan { mode, mailboxes: 100, warm_up: duration, duration };
        let result = parse_report(plan, &report).unwrap();
        assert_eq!((result.throughput(), result.nodes_cores, result.rejected), (99.0, 0.75, 4));
        assert_eq!((result.deliver.p99_ms, result.resident_bytes), (2.0, 16_384));
        assert_eq!(parse_report(plan, &json!({"nodes": []})), None);
    }

    #[test]
    fn leader_count_excludes_metadata_group() {
        let status = json!({"groups": [{"id": 0, "leader": 1}, {"id": 1, "leader": 3},
            {"id": 2, "leader": 3}, {"id": 3, "leader": null}, {"id": 4, "leader": 2}]});
        assert_eq!(count_leaders(&status), Some([0, 1, 2]));
        assert_eq!(count_leaders(&json!({})), None);
    }

    #[test]
    fn finds_cluster_id_in_roster() {
        let id = "00112233445566778899aabbccddeeff";
        let roster = format!("[cluster]\nname = \"heliograph\"\nid = \"{id}\"\n");
        assert_eq!(find_cluster_id(&roster), Some(id));
        assert_eq!(find_cluster_id("name = \"x\""), None);
    }

    #[test]
    fn parses_http_responses() {
        let response = "HTTP/1.1 200 OK\r\ncontent-length: 13\r\n\r\n{\"moves\": []}";
        assert_eq!(parse_response(response), Some((200, json!({"moves": []}))));
        assert_eq!(parse_response("HTTP/1.1 204 No Content\r\n\r\n"), Some((204, Value::Null)));
        assert_eq!(parse_response("nonsense"), None);
    }

    #[tokio::test]
    async fn response_is_dispatched_to_pending_request() {
        let pending: PendingResponses = Arc::new(Mutex::new(Some(HashMap::new())));
        let wait_for = |id: &str| {
            let (sender, response) = oneshot::channel();
            pending.lock().unwrap().as_mut().unwrap().insert(id.to_owned(), sender);
            response
        };
        let (first, second) = (wait_for("a"), wait_for("b"));
        dispatch_response(&pending, r#"{"type":"accepted","message_id":"a"}"#);
        dispatch_response(&pending, r#"{"type":"error","message_id":"b"}"#);
        assert_eq!((first.await, second.await), (Ok(true), Ok(false)));
        for unrelated in ["", "{}", r#"{"type":"accepted","message_id":"c"}"#] {
            dispatch_response(&pending, unrelated);
        }
    }
}
