//! Benchmark adapter for NATS JetStream: replicated file streams, with one durable push consumer
//! per mailbox.
//!
//! Each mailbox is a subject of a stream. Work-queue retention deletes acknowledged messages, as a
//! mailbox does. A consumer has as many replicas as its stream.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
};

use anyhow::{Context as _, Result, ensure};
use async_nats::{
    Client, ConnectOptions, Subscriber,
    jetstream::{self, Context},
};
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::{
    cluster::{Cluster, ClusterEnv, ConfirmFuture, ConsumableCluster, Consumers, NODES, Publisher},
    process::{ServerProcess, run_command},
    results::LoadResult,
    stats::{DeliveryTracker, LoadStats},
    wait::wait_until,
    workload::{self, LoadPlan},
};

/// Maximum number of unacknowledged messages per consumer. It is far above the messages in flight,
/// so that it does not limit throughput.
const MAX_ACK_PENDING: u32 = 20_000;
/// Number of streams or consumers that are created concurrently.
const CREATE_CONCURRENCY: usize = 16;
/// Offset of the client ports from the cluster's first port.
const CLIENT_PORT_OFFSET: u16 = 0;
const PEER_PORT_OFFSET: u16 = 8;

/// A way to configure and use NATS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Variant {
    /// Default settings, which confirm a message before it is synced to disk.
    Default,
    /// `sync_interval: always`, which syncs each write.
    SyncAlways,
    /// Default settings, with one consumer for all mailboxes of a stream.
    SharedConsumer,
}

/// A local three-node NATS cluster.
pub struct NatsCluster {
    directory: PathBuf,
    program: PathBuf,
    first_port: u16,
    streams: u32,
    variant: Variant,
    nodes: Vec<Option<ServerProcess>>,
    mailbox_count: u32,
}

/// A publishing connection to JetStream.
pub struct NatsPublisher {
    context: Context,
    streams: u32,
}

impl NatsCluster {
    /// Starts a cluster that spreads its mailboxes over `streams` streams.
    ///
    /// # Errors
    /// Returns an error if setup fails or the nodes do not become ready in time.
    pub async fn start(env: ClusterEnv<'_>, streams: u32, variant: Variant) -> Result<Self> {
        let directory = env.directory.to_owned();
        for node in 0..NODES {
            let store = directory.join(format!("data-{node}"));
            let text = node_config(env.first_port, node, &store, variant);
            fs::write(directory.join(format!("node-{node}.conf")), text)?;
        }
        let mut cluster = Self {
            directory,
            first_port: env.first_port,
            program: env.programs.join("usr/sbin/nats-server"),
            streams,
            variant,
            nodes: Vec::new(),
            mailbox_count: 0,
        };
        for node in 0..NODES {
            let process = cluster.start_node(node)?;
            cluster.nodes.push(Some(process));
        }
        for node in 0..NODES {
            cluster.wait_until_ready(node).await?;
        }
        Ok(cluster)
    }

    fn start_node(&self, node: usize) -> Result<ServerProcess> {
        let mut command = Command::new(&self.program);
        command.arg("--config").arg(self.directory.join(format!("node-{node}.conf")));
        ServerProcess::spawn(&mut command, &self.directory.join(format!("node-{node}.log")))
    }

    async fn connect(&self, node: usize) -> Result<Client> {
        let port = self.first_port + CLIENT_PORT_OFFSET + node as u16;
        // Keep the client on this node instead of letting it fail over to another.
        let options = ConnectOptions::new().ignore_discovered_servers();
        Ok(options.connect(format!("nats://127.0.0.1:{port}")).await?)
    }

    /// Waits until a node accepts connections and its JetStream API responds.
    async fn wait_until_ready(&mut self, node: usize) -> Result<()> {
        let log = self.directory.join(format!("node-{node}.log"));
        wait_until(&format!("NATS node {node} to be ready (see {})", log.display()), async || {
            let has_exited = self.nodes[node].as_mut().is_none_or(ServerProcess::has_exited);
            ensure!(!has_exited, "the node exited");
            api_request(&self.connect(node).await?, "INFO", &Value::Null).await?;
            Ok(true)
        })
        .await
    }

    /// Returns the number of streams created so far.
    fn stream_count(&self) -> u32 {
        self.streams.min(self.mailbox_count)
    }

    /// Returns the number of consumers that read `mailboxes` mailboxes.
    fn consumer_count(&self, mailboxes: u32) -> u32 {
        match self.variant {
            Variant::SharedConsumer => mailboxes.min(self.streams),
            Variant::Default | Variant::SyncAlways => mailboxes,
        }
    }

    async fn create_stream(&self, client: &Client, number: u32) -> Result<()> {
        let name = stream_name(number);
        let config = json!({"name": name, "subjects": [format!("box.{number}.*")],
            "retention": "workqueue", "storage": "file", "num_replicas": NODES,
            "max_consumers": -1, "max_msgs": -1, "max_bytes": -1});
        // NATS rejects the request until all nodes have joined the cluster.
        wait_until("NATS to create a stream", async || {
            api_request(client, &format!("STREAM.CREATE.{name}"), &config).await?;
            Ok(true)
        })
        .await
    }

    async fn create_consumer(&self, client: &Client, mailbox: u32) -> Result<()> {
        let (stream, name) = (stream_name(mailbox % self.streams), format!("mailbox-{mailbox}"));
        let filter = match self.variant {
            Variant::SharedConsumer => String::new(),
            Variant::Default | Variant::SyncAlways => subject(self.streams, mailbox),
        };
        let config = json!({"durable_name": name, "deliver_subject": delivery_subject(mailbox),
            "filter_subject": filter, "deliver_policy": "all",
            "ack_policy": "explicit", "max_ack_pending": MAX_ACK_PENDING,
            "replay_policy": "instant"});
        let body = json!({"stream_name": stream, "config": config});
        wait_until("NATS to create a consumer", async || {
            api_request(client, &format!("CONSUMER.DURABLE.CREATE.{stream}.{name}"), &body).await?;
            Ok(true)
        })
        .await
    }
}

/// Sends a request to the JetStream API.
async fn api_request(client: &Client, endpoint: &str, body: &Value) -> Result<Value> {
    let body = if body.is_null() { Bytes::new() } else { body.to_string().into() };
    let reply = client.request(format!("$JS.API.{endpoint}"), body).await?;
    let response: Value = serde_json::from_slice(&reply.payload)?;
    ensure!(response["error"].is_null(), "{endpoint}: {}", response["error"]);
    Ok(response)
}

async fn info(client: &Client, stream: u32) -> Result<Value> {
    api_request(client, &format!("STREAM.INFO.{}", stream_name(stream)), &Value::Null).await
}

/// Returns the index of the node that leads a stream.
fn leader(info: &Value) -> Option<usize> {
    let name = info["cluster"]["leader"].as_str()?;
    (0..NODES).find(|node| node_name(*node) == name)
}

fn node_name(node: usize) -> String {
    format!("n{}", node + 1)
}

fn stream_name(number: u32) -> String {
    format!("stream-{number}")
}

fn delivery_subject(mailbox: u32) -> String {
    format!("deliver.{mailbox}")
}

fn subject(streams: u32, mailbox: u32) -> String {
    format!("box.{}.{mailbox}", mailbox % streams)
}

fn node_config(first_port: u16, node: usize, store: &Path, variant: Variant) -> String {
    let sync = if variant == Variant::SyncAlways { ", sync_interval: always" } else { "" };
    let route =
        |peer| format!("nats-route://127.0.0.1:{}", first_port + PEER_PORT_OFFSET + peer as u16);
    let routes: Vec<String> = (0..NODES).map(route).collect();
    format!(
        "server_name: {}\nlisten: \"127.0.0.1:{}\"\njetstream {{ store_dir: {store:?}{sync} }}\n\
         cluster {{ name: comparison, listen: \"127.0.0.1:{}\", routes: {routes:?} }}\n",
        node_name(node),
        first_port + CLIENT_PORT_OFFSET + node as u16,
        first_port + PEER_PORT_OFFSET + node as u16,
    )
}

impl Cluster for NatsCluster {
    type Publisher = NatsPublisher;

    async fn version(&self) -> Result<String> {
        let mut version = Command::new(&self.program);
        version.arg("--version");
        let text = run_command(version).await?;
        Ok(text.trim().trim_start_matches("nats-server: v").to_owned())
    }

    fn pids(&self) -> Vec<u32> {
        self.nodes.iter().flatten().map(ServerProcess::pid).collect()
    }

    async fn create_mailboxes(&mut self, mailboxes: u32) -> Result<()> {
        let client = self.connect(0).await?;
        let existing_streams = self.stream_count();
        let before = self.mailbox_count;
        self.mailbox_count = before.max(mailboxes);
        let (this, client) = (&*self, &client);
        // Each request returns only after the new Raft group has elected a leader.
        let streams = stream::iter(existing_streams..this.stream_count());
        streams
            .map(|stream| this.create_stream(client, stream))
            .buffer_unordered(CREATE_CONCURRENCY)
            .try_collect::<()>()
            .await?;
        let consumers = stream::iter(this.consumer_count(before)..this.consumer_count(mailboxes));
        consumers
            .map(|mailbox| this.create_consumer(client, mailbox))
            .buffer_unordered(CREATE_CONCURRENCY)
            .try_collect::<()>()
            .await
    }

    async fn run_load(&mut self, plan: LoadPlan) -> Result<LoadResult> {
        workload::run(self, plan).await
    }

    async fn connect_publisher(&self, node: usize) -> Result<NatsPublisher> {
        let context = jetstream::new(self.connect(node).await?);
        Ok(NatsPublisher { context, streams: self.streams })
    }

    async fn leader_counts(&self) -> Result<[u32; NODES]> {
        let client = self.connect(0).await?;
        let mut counts = [0; NODES];
        for stream in 0..self.stream_count() {
            let leader = leader(&info(&client, stream).await?);
            counts[leader.with_context(|| format!("stream {stream} has no leader"))?] += 1;
        }
        Ok(counts)
    }

    fn kill(&mut self, node: usize) -> Result<()> {
        self.nodes[node].take().context("the node to kill is not running")?.kill()
    }
}

impl Publisher for NatsPublisher {
    async fn send(&self, mailbox: u32, message: Bytes) -> Result<ConfirmFuture> {
        let ack = self.context.publish(subject(self.streams, mailbox), message).await?;
        Ok(Box::pin(async move {
            // The acknowledgment arrives once a majority of the stream's replicas has the message.
            let _stored = ack.await?;
            Ok(true)
        }))
    }
}

impl ConsumableCluster for NatsCluster {
    type Connections = Vec<Client>;

    async fn start_consumers(
        &self,
        mailboxes: u32,
        senders: u32,
        stats: Arc<LoadStats>,
    ) -> Result<Consumers<Self::Connections>> {
        let mut connections = Vec::new();
        let mut tasks = JoinSet::new();
        for mailbox in 0..self.consumer_count(mailboxes) {
            let client = self.connect(mailbox as usize % NODES).await?;
            let messages = client.subscribe(delivery_subject(mailbox)).await?;
            connections.push(client.clone());
            tasks.spawn(run_consumer(
                messages,
                client,
                DeliveryTracker::new(stats.clone(), senders),
            ));
        }
        Ok(Consumers { tasks, connections })
    }

    async fn stop_consumers(&self, connections: Self::Connections) -> Result<()> {
        for client in connections {
            // Flush pending acknowledgments before closing the connection.
            client.flush().await?;
            client.drain().await?;
        }
        Ok(())
    }

    async fn stored_messages(&self, _mailboxes: u32) -> Result<u64> {
        let client = self.connect(0).await?;
        let mut stored = 0;
        for stream in 0..self.stream_count() {
            let info = info(&client, stream).await?;
            stored += info["state"]["messages"]
                .as_u64()
                .context("the stream info has no message count")?;
        }
        Ok(stored)
    }
}

/// Consumes messages and acknowledges each one, because work-queue retention does not support
/// cumulative acknowledgments.
async fn run_consumer(
    mut messages: Subscriber,
    client: Client,
    mut tracker: DeliveryTracker,
) -> Result<()> {
    loop {
        let message = messages.next().await.context("the NATS subscription closed unexpectedly")?;
        tracker.record_delivery(&message.payload);
        let reply =
            message.reply.context("cannot acknowledge a message that has no reply subject")?;
        client.publish(reply, Bytes::from_static(b"+ACK")).await?;
        tracker.record_acks(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mailbox_maps_to_subject_of_its_stream() {
        assert_eq!(subject(16, 5), "box.5.5");
        assert_eq!(subject(16, 37), "box.5.37");
        assert_eq!(subject(1, 37), "box.0.37");
    }

    #[test]
    fn parses_leader_from_stream_info() {
        assert_eq!(leader(&json!({"cluster": {"leader": "n2"}})), Some(1));
        assert_eq!(leader(&json!({})), None);
    }

    #[test]
    fn config_binds_loopback_and_lists_all_peers() {
        let text = node_config(21_000, 2, Path::new("/data/x"), Variant::SyncAlways);
        assert!(text.contains("listen: \"127.0.0.1:21002\"\n"), "{text}");
        assert!(text.contains("store_dir: \"/data/x\", sync_interval: always"), "{text}");
        for port in 21_008..21_011 {
            assert!(text.contains(&format!("\"nats-route://127.0.0.1:{port}\"")), "{text}");
        }
    }
}
