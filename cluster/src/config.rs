//! What a node of the cluster is told at its start.

use std::{sync::Arc, time::Duration};

use heliograph_cluster_api::{
    JoinToken,
    admin::{Host, NullHost},
    entities::HandlerRegistry,
};
use heliograph_storage::{BlobStore, Keyring, LogStore, SnapshotStore, StateStore, StoreHealth};
use heliograph_transport::NodeId;

use crate::{
    metadata::{features::SUPPORTED_FEATURES, topology::ClusterSettings},
    node::traces::Tracer,
    raft::{HEARTBEAT_LEAD_TIME, MIN_HEARTBEAT_INTERVAL},
};

/// Longer than an upgrade of a node takes with its restart, and far shorter than it takes on
/// average for a second disk to die.
const DEFAULT_REPLACE_AFTER: Duration = Duration::from_secs(10 * 60);
/// Shorter, restarts alone would move replicas.
const MIN_REPLACE_AFTER: Duration = Duration::from_secs(10);

/// A node that the cluster is formed of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialMember {
    /// The node.
    pub id: NodeId,
    /// Where its peers reach it, "host:port".
    pub address: String,
    /// Where it stands: replicas are spread over zones. May be empty.
    pub zone: String,
}

impl InitialMember {
    /// A first member without a zone.
    pub fn new(id: NodeId, address: String) -> Self {
        Self { id, address, zone: String::new() }
    }
}

/// When checkpoints and snapshots are written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckpointConfig {
    /// A group with changes is checkpointed after this long at the latest.
    pub max_age: Duration,
    /// A group whose changes take this many bytes is checkpointed now.
    pub max_memtable_bytes: usize,
    /// Snapshots are written while the log behind them, of all groups together, exceeds this and
    /// twice the state's size: that of all groups' last snapshots. As much as this, in equal shares, is
    /// kept for followers that are a little behind.
    pub snapshot_log_bytes: u64,
    /// A snapshot of a group is written once its log holds this many entries more than the last
    /// one, however small they are.
    pub snapshot_entries: u64,
    /// A snapshot of a changed group is written after this long at the latest.
    pub max_snapshot_age: Duration,
}

impl Default for CheckpointConfig {
    fn default() -> Self {
        Self {
            // A crash replays at most this much of the log.
            max_age: Duration::from_secs(30),
            // 16 shards of it stay far below the memory bar of a node.
            max_memtable_bytes: 8 * 1024 * 1024,
            // Design decision 8.
            snapshot_log_bytes: 256 * 1024 * 1024,
            // The log keeps some 50 bytes of memory for each: 10 MiB a group.
            snapshot_entries: 200_000,
            max_snapshot_age: Duration::from_secs(60 * 60),
        }
    }
}

/// How everything on disk is read again and again, to find damage early.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScrubConfig {
    /// From the begin of one pass to that of the next.
    pub interval: Duration,
    /// How fast it reads.
    pub bytes_per_second: u64,
}

impl Default for ScrubConfig {
    fn default() -> Self {
        Self {
            interval: Duration::from_secs(24 * 60 * 60),
            // 340 GiB a day; a hundredth of what a disk gives.
            bytes_per_second: 4 * 1024 * 1024,
        }
    }
}

/// Raft's timings (design decision 2).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftConfig {
    /// How often a leader without traffic shows that it lives; at least 500 ms, and in whole quarters
    /// of a second.
    pub heartbeat_interval: Duration,
    /// The shortest silence after which a follower runs for leader by itself. The failure detector
    /// is quicker; this is the net below it.
    pub election_timeout_min: Duration,
    /// The longest such silence.
    pub election_timeout_max: Duration,
    /// How many snapshots this node sends to peers at a time, of all groups it leads; the others
    /// wait their turn.
    pub max_concurrent_snapshots: usize,
}

impl Default for RaftConfig {
    fn default() -> Self {
        Self {
            heartbeat_interval: Duration::from_millis(500),
            election_timeout_min: Duration::from_secs(2),
            election_timeout_max: Duration::from_secs(4),
            // One keeps a link busy; a second one goes on where the first one's peer is slow.
            max_concurrent_snapshots: 2,
        }
    }
}

/// A day: what waits is written anew that often.
const DEFAULT_KEY_EPOCH: Duration = Duration::from_secs(24 * 60 * 60);
/// One day gives the operator time to see the alarm and to correct a wrong clock.
const CLOCK_JUMP_CONFIRM_DELAY: Duration = Duration::from_secs(24 * 60 * 60);
/// Below this a node would do nothing but seal anew.
const MIN_KEY_EPOCH: Duration = Duration::from_secs(1);

/// What a node is told at its start.
#[derive(Clone, Debug)]
pub struct Config {
    /// This node.
    pub node: NodeId,
    /// The cluster: chosen once, the same on every node.
    pub cluster_id: [u8; 16],
    /// The nodes the cluster is formed of. A node that is not among them joins them: they tell it
    /// where the cluster is.
    pub members: Vec<InitialMember>,
    /// How many shards the cluster is formed with (1 to 256).
    pub shards: u16,
    /// How many replicas a shard has (1, 3 or 5).
    pub replicas: u8,
    /// Settings the cluster is formed with; the keys are drawn anew.
    pub settings: ClusterSettings,
    /// How long a node may be silent before its replicas are made anew on others.
    pub replace_after: Duration,
    /// The one-use token with which a node joins that is not one of `members`, or comes back after
    /// its disk was lost.
    pub join_token: Option<JoinToken>,
    /// See [`RaftConfig`].
    pub raft: RaftConfig,
    /// See [`CheckpointConfig`].
    pub checkpoint: CheckpointConfig,
    /// See [`ScrubConfig`].
    pub scrub: ScrubConfig,
    /// With fewer free bytes than this the node takes no new messages and leads nothing; 0 for no
    /// bound.
    pub min_free_disk_bytes: u64,
    /// How long a storage key seals before it is replaced. What was acknowledged is unreadable on
    /// this node's disk after this and the time it takes to seal anew what lives.
    pub key_epoch: Duration,
    /// The time for which a forward jump of the wall clock must last to be confirmed automatically.
    /// Only simulations change this value.
    pub clock_jump_confirm_delay: Duration,
    /// What the process knows of itself, for operators.
    pub host: Arc<dyn Host>,
    /// Who receives what entities are told, by their kind. The same on every node of a release.
    pub entity_handlers: HandlerRegistry,
    /// The WebSocket address of this very node, for clients of a node that goes away.
    pub client_url: Option<String>,
    /// Follows messages on their way, if somebody wants to know.
    pub tracer: Option<Tracer>,
    /// The features this process knows and announces: [`SUPPORTED_FEATURES`]. Less only in tests, to
    /// be of the release before.
    pub features: u64,
}

impl Config {
    /// The defaults for `node` of a cluster formed of `members`.
    pub fn new(node: NodeId, cluster_id: [u8; 16], members: Vec<InitialMember>) -> Self {
        Self {
            node,
            cluster_id,
            members,
            shards: 16,
            replicas: 3,
            settings: ClusterSettings::default(),
            replace_after: DEFAULT_REPLACE_AFTER,
            join_token: None,
            raft: RaftConfig::default(),
            checkpoint: CheckpointConfig::default(),
            scrub: ScrubConfig::default(),
            min_free_disk_bytes: 0,
            key_epoch: DEFAULT_KEY_EPOCH,
            clock_jump_confirm_delay: CLOCK_JUMP_CONFIRM_DELAY,
            host: Arc::new(NullHost),
            entity_handlers: HandlerRegistry::default(),
            client_url: None,
            tracer: None,
            features: SUPPORTED_FEATURES,
        }
    }

    pub(crate) fn raft_config(&self) -> Arc<openraft::Config> {
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let config = openraft::Config {
            cluster_name: "heliograph".to_owned(),
            heartbeat_interval: millis(self.raft.heartbeat_interval - HEARTBEAT_LEAD_TIME),
            // Under traffic replication itself shows that the leader lives.
            heartbeat_min_interval: Some(millis(self.raft.heartbeat_interval / 2)),
            election_timeout_min: millis(self.raft.election_timeout_min),
            election_timeout_max: millis(self.raft.election_timeout_max),
            snapshot_policy: openraft::SnapshotPolicy::Never,
            // A follower that missed a little is better served from the log than by a snapshot.
            max_in_snapshot_log_to_keep: 1000,
            purge_batch_size: 256,
            // Only a follower behind the purged log needs a snapshot.
            replication_lag_threshold: u64::MAX,
            max_payload_entries: 64,
            install_snapshot_timeout: 20_000,
            enable_pre_vote: Some(true),
            enable_leader_restore: Some(false),
            allow_log_reversion: Some(false),
            // A follower that is back may be the one that a quorum needs: its leaders must not let
            // it wait for long.
            backoff: "20ms 40ms 80ms ..160ms".to_owned(),
            ..openraft::Config::default()
        };
        Arc::new(config.validate().expect("Config::validate checked the timings"))
    }

    /// Checks what can be wrong.
    ///
    /// # Errors
    /// Names the first thing that is.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let ids: std::collections::BTreeSet<_> =
            self.members.iter().map(|member| member.id).collect();
        if self.members.is_empty() {
            return Err(ConfigError::NoMembers);
        }
        if ids.len() != self.members.len() {
            return Err(ConfigError::DuplicateMember);
        }
        if !(1..=256).contains(&self.shards) {
            return Err(ConfigError::InvalidShardCount { shards: self.shards });
        }
        if ![1, 3, 5].contains(&self.replicas) {
            return Err(ConfigError::InvalidReplicaCount { replicas: self.replicas });
        }
        if self.replace_after < MIN_REPLACE_AFTER {
            return Err(ConfigError::ReplaceAfterTooShort);
        }
        if self.key_epoch < MIN_KEY_EPOCH {
            return Err(ConfigError::KeyEpochTooShort);
        }
        let raft = &self.raft;
        if raft.heartbeat_interval < MIN_HEARTBEAT_INTERVAL
            || raft.heartbeat_interval * 2 >= raft.election_timeout_min
            || raft.election_timeout_min >= raft.election_timeout_max
        {
            return Err(ConfigError::InvalidRaftTimings);
        }
        Ok(())
    }
}

/// What is wrong with a [`Config`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// Nobody to form a cluster with, nobody to join.
    #[error("members must list the nodes the cluster is formed of")]
    NoMembers,
    /// A node id stands twice.
    #[error("members lists a node id twice")]
    DuplicateMember,
    /// Too few or too many shards.
    #[error("shards must be 1 to 256, not {shards}")]
    InvalidShardCount {
        /// What was given.
        shards: u16,
    },
    /// An unusable number of replicas.
    #[error("replicas must be 1, 3 or 5, not {replicas}")]
    InvalidReplicaCount {
        /// What was given.
        replicas: u8,
    },
    /// Nodes would be replaced while they restart.
    #[error("replace-after must be at least 10s: a restart takes some seconds")]
    ReplaceAfterTooShort,
    /// Storage keys would be replaced all the time.
    #[error("the key epoch must be a second at least")]
    KeyEpochTooShort,
    /// The timings contradict each other.
    #[error(
        "raft timings must satisfy 500 ms <= heartbeat-interval and 2 x heartbeat-interval < election-timeout-min < election-timeout-max"
    )]
    InvalidRaftTimings,
}

/// A node's stores.
#[derive(Clone)]
pub struct Stores {
    /// The log of all groups.
    pub log: Arc<dyn LogStore>,
    /// The rows of all groups.
    pub state: Arc<dyn StateStore>,
    /// The snapshot files of all groups.
    pub snapshots: Arc<dyn SnapshotStore>,
    /// Pieces of blobs of all groups.
    pub blobs: Arc<dyn BlobStore>,
    /// What all but the last seal with.
    pub keys: Keyring,
}

impl Stores {
    /// Why one of them takes no more writes; `None` while all do.
    pub(crate) fn failure(&self) -> Option<Arc<str>> {
        let healths =
            [self.log.health(), self.state.health(), self.snapshots.health(), self.blobs.health()];
        healths.into_iter().find_map(|health| match health {
            StoreHealth::Healthy => None,
            StoreHealth::FailSafe(error) => Some(error.to_string().into()),
        })
    }
}

impl std::fmt::Debug for Stores {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Storages")
    }
}
