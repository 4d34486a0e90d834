//! Traits that each benchmarked system implements: a three-node cluster, publishers and consumers.

use std::{future::Future, path::Path, pin::Pin, sync::Arc};

use anyhow::Result;
use bytes::Bytes;
use tokio::task::JoinSet;

use crate::{results::LoadResult, stats::LoadStats, workload::LoadPlan};

/// Number of nodes in each cluster, which is also the replication factor.
pub const NODES: usize = 3;

/// Resolves to `true` if a message was accepted and `false` if it was rejected. An error means that
/// the outcome is unknown.
pub type ConfirmFuture = Pin<Box<dyn Future<Output = Result<bool>> + Send>>;

/// A connection that publishes messages.
pub trait Publisher: Send + Sync + 'static {
    /// Queues a message and returns a future for its confirmation. Messages are sent in call order.
    fn send(
        &self,
        mailbox: u32,
        message: Bytes,
    ) -> impl Future<Output = Result<ConfirmFuture>> + Send;
}

/// Running consumers that read and acknowledge every message.
pub struct Consumers<K> {
    /// The consumer tasks, which run until they fail.
    pub tasks: JoinSet<Result<()>>,
    /// The connections that the consumer tasks read from.
    pub connections: K,
}

/// A cluster of the system under test. Dropping the cluster kills its processes.
pub trait Cluster: Sized + Send + Sync + 'static {
    /// The system's publishing connection type.
    type Publisher: Publisher;

    /// Returns the version of the running server.
    async fn version(&self) -> Result<String>;

    /// Returns the process id of each running node.
    fn pids(&self) -> Vec<u32>;

    /// Creates any missing mailboxes in `0..mailboxes`, replicated to all nodes.
    async fn create_mailboxes(&mut self, mailboxes: u32) -> Result<()>;

    /// Runs one load test, and checks that the recipients got every accepted message.
    async fn run_load(&mut self, plan: LoadPlan) -> Result<LoadResult>;

    /// Opens a publishing connection to `node`.
    async fn connect_publisher(&self, node: usize) -> Result<Self::Publisher>;

    /// Returns how many shards, queues or streams each node leads.
    async fn leader_counts(&self) -> Result<[u32; NODES]>;

    /// Kills a node with `SIGKILL`.
    ///
    /// # Errors
    /// Returns an error if the node is not running or does not exit.
    fn kill(&mut self, node: usize) -> Result<()>;
}

/// A cluster whose messages this program consumes itself, without an external load generator.
pub trait ConsumableCluster: Cluster {
    /// The connections that the consumers keep open.
    type Connections: Send;

    /// Starts consumers for mailboxes `0..mailboxes`, which receive messages from `senders`
    /// publishers. Each consumer has its own connection, as each Heliograph device does.
    async fn start_consumers(
        &self,
        mailboxes: u32,
        senders: u32,
        stats: Arc<LoadStats>,
    ) -> Result<Consumers<Self::Connections>>;

    /// Closes the consumer connections gracefully, so that all pending acknowledgments reach the
    /// server.
    async fn stop_consumers(&self, connections: Self::Connections) -> Result<()>;

    /// Returns the number of messages still stored in mailboxes `0..mailboxes`.
    async fn stored_messages(&self, mailboxes: u32) -> Result<u64>;
}

/// The directory and ports assigned to a cluster.
#[derive(Clone, Debug)]
pub struct ClusterEnv<'a> {
    /// An empty directory for the cluster's configuration, data and logs.
    pub directory: &'a Path,
    /// The directory that contains the system's programs.
    pub programs: &'a Path,
    /// The first of 32 loopback ports reserved for the cluster.
    pub first_port: u16,
}
