//! Benchmark adapter for Heliograph.
//!
//! Load tests use Heliograph's own load generator. This program publishes messages only for the
//! failover test.

use std::{
    fs,
    net::SocketAddr,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use heliograph_chaos_tests::wire::{
    AckMode, Device, DialOptions, RestClient, SendSocket, WireError, WsClient, message_frame,
    register,
};
use serde_json::{Value, json};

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
/// Maximum time for one HTTP request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The priority `normal`, which the load generator also uses.
const NORMAL_PRIORITY: u8 = 1;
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
            fs::create_dir_all(directory.join(format!("data-{node}")))?;
            fs::write(directory.join(format!("data-{node}/new-cluster")), "")?;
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
        let mut rest = RestClient::new(self.address(CLIENT_PORT_OFFSET, node), None);
        wait_until(
            &format!("Heliograph node {node} to be ready (see {})", log.display()),
            async || {
                let has_exited = self.nodes[node].as_mut().is_none_or(ServerProcess::has_exited);
                ensure!(!has_exited, "the node exited");
                rest.get_raw("/readyz", REQUEST_TIMEOUT).await?.success()?;
                Ok(true)
            },
        )
        .await
    }

    /// Returns the address of one of a node's ports.
    fn address(&self, port_offset: u16, node: usize) -> SocketAddr {
        ([127, 0, 0, 1], self.first_port + port_offset + node as u16).into()
    }

    async fn status(&self) -> Result<Value> {
        let mut admin = RestClient::new(self.address(ADMIN_PORT_OFFSET, 0), Some(ADMIN_TOKEN));
        Ok(admin.get_raw("/admin/v1/status", REQUEST_TIMEOUT).await?.success()?.parse()?.body)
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
            Some(json!({
                "id": node + 1,
                "pid": process.as_ref()?.pid(),
                "http_url": format!("http://{}", self.address(CLIENT_PORT_OFFSET, node)),
                "data_dir": self.directory.join(format!("data-{node}")),
                "config": file("toml"),
                "log": file("log"),
            }))
        };
        let nodes: Vec<Value> = self.nodes.iter().enumerate().filter_map(node).collect();
        let manifest = json!({"format": 1, "nodes": nodes});
        Ok(fs::write(self.directory.join("cluster.json"), manifest.to_string())?)
    }

    async fn register(&self, node: usize, id: &str) -> Result<Device> {
        let mut rest = RestClient::new(self.address(CLIENT_PORT_OFFSET, node), None);
        Ok(register(&mut rest, id, REQUEST_TIMEOUT).await?)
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
         [client]\nlisten = \"127.0.0.1:{http}\"\ntls = \"off\"\n\
         websocket-url = \"ws://127.0.0.1:{http}/ws\"\n\n\
         [test-hooks]\nregistrations-per-hour = 0\nconnections-per-address = 10000\n\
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
        // The load generator fails if a message is duplicated or reordered.
        out_of_order: 0,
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
        let key = self.register(node, &id).await?.api_key;
        let dial = DialOptions::new(self.address(CLIENT_PORT_OFFSET, node), REQUEST_TIMEOUT);
        let socket = WsClient::connect(dial, &key, AckMode::Explicit).await?;
        Ok(DevicePublisher(Arc::new(SendSocket::new(socket))))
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

/// A publisher that uses a device's authenticated WebSocket.
pub struct DevicePublisher(Arc<SendSocket>);

impl Publisher for DevicePublisher {
    async fn send(&self, mailbox: u32, _message: Bytes) -> Result<ConfirmFuture> {
        let (socket, id) = (self.0.clone(), format!("{:032x}", rand::random::<u128>()));
        // The content is all zeros in Base64. The final `AA==` encodes the one leftover byte.
        let content = format!("{}AA==", "A".repeat(MESSAGE_BYTES.div_ceil(3) * 4 - 4));
        let frame = message_frame(&mailbox_id(mailbox), &id, NORMAL_PRIORITY, &content);
        Ok(Box::pin(async move {
            match socket.send(id, frame).await {
                Ok(()) => Ok(true),
                Err(WireError::UnexpectedResponse { .. }) => Ok(false),
                Err(error) => Err(error.into()),
            }
        }))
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
}
