//! Benchmark adapter for RabbitMQ: one quorum queue per mailbox, publisher confirms, and consumer
//! acknowledgments.
//!
//! RabbitMQ is not tuned. The configuration sets only names, ports, directories and loopback
//! addresses.

use std::{
    fs, future::ready, os::unix::fs::PermissionsExt as _, path::PathBuf, process::Command,
    sync::Arc, task::Poll,
};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures_util::{
    FutureExt as _, StreamExt as _, TryStreamExt as _, future::try_join_all, poll, stream,
};
use lapin::{
    BasicProperties, Channel, Connection, ConnectionProperties, Consumer,
    options::{
        BasicAckOptions, BasicConsumeOptions, BasicPublishOptions, BasicQosOptions,
        ConfirmSelectOptions, QueueDeclareOptions,
    },
    types::{AMQPValue, FieldTable},
};
use serde::Deserialize;
use tokio::task::JoinSet;

use crate::{
    cluster::{Cluster, ClusterEnv, ConfirmFuture, ConsumableCluster, Consumers, NODES, Publisher},
    process::{ServerProcess, run_command},
    results::LoadResult,
    stats::{DeliveryTracker, LoadStats},
    wait::wait_until,
    workload::{self, LoadPlan},
};

/// Maximum number of messages per acknowledgment, as in Heliograph's load generator.
const MAX_ACK_BATCH: usize = 64;
/// Number of queues that are declared concurrently, on as many connections. It is a multiple of
/// the number of nodes, so that queue `n` is declared on node `n % NODES`.
const CREATE_CONCURRENCY: u32 = 12;
/// Maximum number of unacknowledged messages per consumer. It exceeds the messages in flight to any
/// mailbox, so it never limits throughput.
const PREFETCH: u16 = 2_048;
/// The `delivery_mode` value for persistent messages. Quorum queues persist all messages anyway.
const PERSISTENT: u8 = 2;
/// Offset of the client ports from the cluster's first port.
const CLIENT_PORT_OFFSET: u16 = 0;
const PEER_PORT_OFFSET: u16 = 8;
const EPMD_PORT_OFFSET: u16 = 16;
const CLI_PORT_OFFSET: u16 = 20;

/// A local three-node RabbitMQ cluster and its Erlang port mapper (`epmd`).
pub struct RabbitMqCluster {
    directory: PathBuf,
    programs: PathBuf,
    first_port: u16,
    nodes: Vec<Option<ServerProcess>>,
    mailbox_count: u32,
    _epmd: ServerProcess,
}

/// A publishing channel in confirm mode, with a dedicated connection.
pub struct RabbitPublisher {
    channel: Channel,
    _connection: Connection,
}

impl RabbitMqCluster {
    /// Starts the port mapper and all nodes.
    ///
    /// # Errors
    /// Returns an error if setup fails or the nodes do not become ready in time.
    pub async fn start(env: ClusterEnv<'_>) -> Result<Self> {
        let directory = env.directory.to_owned();
        let home = directory.join("home");
        fs::create_dir_all(&home)?;
        let cookie = home.join(".erlang.cookie");
        fs::write(&cookie, format!("{:032x}", rand::random::<u128>()))?;
        fs::set_permissions(&cookie, fs::Permissions::from_mode(0o400))?;
        fs::write(directory.join("env.conf"), "")?;
        fs::write(directory.join("plugins"), "[].\n")?;
        for node in 0..NODES {
            fs::write(
                directory.join(format!("node-{node}.conf")),
                node_config(env.first_port, node),
            )?;
        }
        let mut epmd = Command::new(env.programs.join("usr/bin/epmd"));
        epmd.args(["-address", "127.0.0.1", "-port"]);
        epmd.arg((env.first_port + EPMD_PORT_OFFSET).to_string());
        let epmd = ServerProcess::spawn(&mut epmd, &directory.join("epmd.log"))?;
        let mut cluster = Self {
            directory,
            programs: env.programs.to_owned(),
            first_port: env.first_port,
            nodes: Vec::new(),
            mailbox_count: 0,
            _epmd: epmd,
        };
        // Start all nodes before waiting for any, because they wait for each other to form the
        // cluster.
        for node in 0..NODES {
            let process = cluster.start_node(node)?;
            cluster.nodes.push(Some(process));
        }
        for node in 0..NODES {
            cluster.wait_until_ready(node).await?;
        }
        let mut online = cluster.rabbitmqctl();
        online.args(["await_online_nodes", &NODES.to_string(), "--timeout", "60"]);
        run_command(online).await?;
        Ok(cluster)
    }

    fn start_node(&self, node: usize) -> Result<ServerProcess> {
        let mut command = self.command("rabbitmq-server", node);
        ServerProcess::spawn(&mut command, &self.directory.join(format!("node-{node}.out")))
    }

    /// Builds a command for a RabbitMQ program, with only the environment variables of the given
    /// node.
    fn command(&self, program: &str, node: usize) -> Command {
        let port = |base: u16| (self.first_port + base + node as u16).to_string();
        let mut command = Command::new(self.programs.join("usr/lib/rabbitmq/bin").join(program));
        command
            .env_clear()
            .env("PATH", format!("{}/usr/lib/erlang/bin:/usr/bin:/bin", self.programs.display()))
            .env("LANG", "C.UTF-8")
            .env("HOME", self.directory.join("home"))
            .env("ERL_EPMD_ADDRESS", "127.0.0.1")
            .env("ERL_EPMD_PORT", (self.first_port + EPMD_PORT_OFFSET).to_string())
            .env("RABBITMQ_NODENAME", node_name(node))
            .env("RABBITMQ_DIST_PORT", port(PEER_PORT_OFFSET))
            .env("RABBITMQ_MNESIA_BASE", self.directory.join("data"))
            .env("RABBITMQ_LOG_BASE", self.directory.join("log"))
            .env("RABBITMQ_CONFIG_FILE", self.directory.join(format!("node-{node}.conf")))
            .env("RABBITMQ_CONF_ENV_FILE", self.directory.join("env.conf"))
            .env("RABBITMQ_ENABLED_PLUGINS_FILE", self.directory.join("plugins"))
            .env("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", LOOPBACK_ERL_ARGS)
            .env("RABBITMQ_CTL_ERL_ARGS", LOOPBACK_ERL_ARGS)
            .env("RABBITMQ_CTL_DIST_PORT_MIN", (self.first_port + CLI_PORT_OFFSET).to_string())
            .env("RABBITMQ_CTL_DIST_PORT_MAX", (self.first_port + CLI_PORT_OFFSET + 8).to_string());
        command
    }

    fn rabbitmqctl(&self) -> Command {
        let mut command = self.command("rabbitmqctl", 0);
        command.args(["--silent", "--node", &node_name(0)]);
        command
    }

    async fn connect(&self, node: usize) -> Result<Connection> {
        let port = self.first_port + CLIENT_PORT_OFFSET + node as u16;
        let uri = format!("amqp://guest:guest@127.0.0.1:{port}/%2f");
        Ok(Connection::connect(&uri, ConnectionProperties::default()).await?)
    }

    /// Waits until a node is ready to serve clients.
    async fn wait_until_ready(&mut self, node: usize) -> Result<()> {
        let out = self.directory.join(format!("node-{node}.out"));
        wait_until(
            &format!("RabbitMQ node {node} to be ready (see {})", out.display()),
            async || {
                let has_exited = self.nodes[node].as_mut().is_none_or(ServerProcess::has_exited);
                ensure!(!has_exited, "the node exited");
                self.connect(node).await?;
                Ok(true)
            },
        )
        .await
    }

    /// Declares quorum queues on `node`, which becomes their leader.
    async fn declare_queues(
        &self,
        node: usize,
        mailboxes: impl Iterator<Item = u32>,
    ) -> Result<()> {
        let connection = self.connect(node).await?;
        let channel = connection.create_channel().await?;
        for mailbox in mailboxes {
            let mut arguments = FieldTable::default();
            arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
            let size = AMQPValue::LongInt(NODES as i32);
            arguments.insert("x-quorum-initial-group-size".into(), size);
            let options = QueueDeclareOptions::durable();
            channel.queue_declare(queue_name(mailbox).into(), options, arguments).await?;
        }
        Ok(connection.close(200, "done".into()).await?)
    }

    async fn queue_depth(&self, mailbox: u32, channel: &Channel) -> Result<u64> {
        let options = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::durable() };
        let name = queue_name(mailbox).into();
        Ok(channel
            .queue_declare(name, options, FieldTable::default())
            .await?
            .message_count()
            .into())
    }
}

/// Erlang arguments that bind the distribution protocol to loopback.
const LOOPBACK_ERL_ARGS: &str = "-kernel inet_dist_use_interface {127,0,0,1}";

fn node_name(node: usize) -> String {
    format!("hg{}@localhost", node + 1)
}

fn queue_name(mailbox: u32) -> String {
    format!("mailbox-{mailbox}")
}

/// Returns a node's configuration: its listen address and its cluster peers.
fn node_config(first_port: u16, node: usize) -> String {
    let mut text = format!(
        "listeners.tcp.1 = 127.0.0.1:{}\n\
         cluster_formation.peer_discovery_backend = classic_config\n",
        first_port + CLIENT_PORT_OFFSET + node as u16,
    );
    for peer in 0..NODES {
        let line =
            format!("cluster_formation.classic_config.nodes.{} = {}\n", peer + 1, node_name(peer));
        text.push_str(&line);
    }
    text
}

impl Cluster for RabbitMqCluster {
    type Publisher = RabbitPublisher;

    async fn version(&self) -> Result<String> {
        let mut version = self.rabbitmqctl();
        version.arg("version");
        Ok(run_command(version).await?.trim().to_owned())
    }

    fn pids(&self) -> Vec<u32> {
        self.nodes.iter().flatten().map(ServerProcess::pid).collect()
    }

    async fn create_mailboxes(&mut self, mailboxes: u32) -> Result<()> {
        let declare = |first: u32| {
            let missing = (first..mailboxes).step_by(CREATE_CONCURRENCY as usize);
            self.declare_queues(first as usize % NODES, missing)
        };
        try_join_all(
            (self.mailbox_count..mailboxes).take(CREATE_CONCURRENCY as usize).map(declare),
        )
        .await?;
        self.mailbox_count = self.mailbox_count.max(mailboxes);
        Ok(())
    }

    async fn run_load(&mut self, plan: LoadPlan) -> Result<LoadResult> {
        workload::run(self, plan).await
    }

    async fn connect_publisher(&self, node: usize) -> Result<RabbitPublisher> {
        let connection = self.connect(node).await?;
        let channel = connection.create_channel().await?;
        channel.confirm_select(ConfirmSelectOptions::default()).await?;
        Ok(RabbitPublisher { channel, _connection: connection })
    }

    async fn leader_counts(&self) -> Result<[u32; NODES]> {
        let mut list = self.rabbitmqctl();
        list.args(["list_queues", "leader", "--formatter", "json"]);
        Ok(count_leaders(&run_command(list).await?)?)
    }

    fn kill(&mut self, node: usize) -> Result<()> {
        self.nodes[node].take().context("the node to kill is not running")?.kill()
    }
}

#[derive(Deserialize)]
struct QueueInfo {
    leader: String,
}

/// Counts the queues that each node leads in the JSON output of `rabbitmqctl list_queues`.
fn count_leaders(json: &str) -> serde_json::Result<[u32; NODES]> {
    let queues: Vec<QueueInfo> = serde_json::from_str(json)?;
    let leader_count =
        |node| queues.iter().filter(|queue| queue.leader == node_name(node)).count() as u32;
    Ok(std::array::from_fn(leader_count))
}

impl Publisher for RabbitPublisher {
    async fn send(&self, mailbox: u32, message: Bytes) -> Result<ConfirmFuture> {
        let channel = self.channel.clone();
        let mut response: ConfirmFuture = Box::pin(async move {
            let properties = BasicProperties::default().with_delivery_mode(PERSISTENT);
            // Without `mandatory`, RabbitMQ would confirm a message that reached no queue.
            let options = BasicPublishOptions { mandatory: true, ..BasicPublishOptions::default() };
            let key = queue_name(mailbox).into();
            let sent = channel.basic_publish("".into(), key, options, &message, properties).await?;
            let confirmation = sent.await?;
            Ok(confirmation.is_ack() && confirmation.take_message().is_none())
        });
        // The first poll queues the frames. Waiting until they are written would cost a round trip
        // to the client's I/O thread per message.
        match poll!(&mut response) {
            Poll::Ready(result) => Ok(Box::pin(ready(result))),
            Poll::Pending => Ok(response),
        }
    }
}

impl ConsumableCluster for RabbitMqCluster {
    type Connections = Vec<(Connection, Channel)>;

    async fn start_consumers(
        &self,
        mailboxes: u32,
        senders: u32,
        stats: Arc<LoadStats>,
    ) -> Result<Consumers<Self::Connections>> {
        let mut connections = Vec::new();
        let mut tasks = JoinSet::new();
        let opened: Vec<Connection> = stream::iter(0..mailboxes)
            .map(|mailbox| self.connect(mailbox as usize % NODES))
            .buffered(CREATE_CONCURRENCY as usize)
            .try_collect()
            .await?;
        for (mailbox, connection) in (0..).zip(opened) {
            let channel = connection.create_channel().await?;
            channel.basic_qos(PREFETCH, BasicQosOptions::default()).await?;
            let (name, tag) = (queue_name(mailbox).into(), "reader".into());
            let options = BasicConsumeOptions::default();
            let consumer = channel.basic_consume(name, tag, options, FieldTable::default()).await?;
            let tracker = DeliveryTracker::new(stats.clone(), senders);
            connections.push((connection, channel.clone()));
            tasks.spawn(run_consumer(consumer, channel, tracker));
        }
        Ok(Consumers { tasks, connections })
    }

    async fn stop_consumers(&self, connections: Self::Connections) -> Result<()> {
        for (connection, channel) in connections {
            // The close follows all sent acknowledgments. RabbitMQ requeues any unacknowledged
            // messages.
            channel.close(200, "done".into()).await?;
            connection.close(200, "done".into()).await?;
        }
        Ok(())
    }

    async fn stored_messages(&self, mailboxes: u32) -> Result<u64> {
        let connection = self.connect(0).await?;
        let channel = connection.create_channel().await?;
        let mut stored = 0;
        for mailbox in 0..mailboxes {
            stored += self.queue_depth(mailbox, &channel).await?;
        }
        connection.close(200, "done".into()).await?;
        Ok(stored)
    }
}

/// Consumes messages and acknowledges them in batches. A batch is sent as soon as no further
/// message is ready.
async fn run_consumer(
    mut consumer: Consumer,
    channel: Channel,
    mut tracker: DeliveryTracker,
) -> Result<()> {
    let (mut unacknowledged, mut last_tag) = (0, 0);
    let ack_multiple = BasicAckOptions { multiple: true };
    loop {
        let ready =
            if unacknowledged < MAX_ACK_BATCH { consumer.next().now_or_never() } else { None };
        let delivery = match ready {
            Some(delivery) => delivery,
            None if unacknowledged == 0 => consumer.next().await,
            None => {
                channel.basic_ack(last_tag, ack_multiple).await?;
                tracker.record_acks(unacknowledged);
                unacknowledged = 0;
                continue;
            }
        };
        let delivery = delivery.context("the RabbitMQ consumer closed unexpectedly")??;
        tracker.record_delivery(&delivery.data);
        last_tag = delivery.delivery_tag;
        unacknowledged += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_queue_leaders_per_node() {
        let json = r#"[{"leader":"hg3@localhost"},{"leader":"hg1@localhost"},{"leader":""},
            {"leader":"hg3@localhost"}]"#;
        assert_eq!(count_leaders(json).unwrap(), [1, 0, 2]);
        assert!(count_leaders("Error").is_err());
    }

    #[test]
    fn config_binds_loopback_and_lists_all_peers() {
        let text = node_config(21_000, 1);
        assert!(text.contains("listeners.tcp.1 = 127.0.0.1:21001\n"), "{text}");
        for peer in ["1 = hg1", "2 = hg2", "3 = hg3"] {
            assert!(text.contains(&format!("classic_config.nodes.{peer}@localhost\n")), "{text}");
        }
    }
}
