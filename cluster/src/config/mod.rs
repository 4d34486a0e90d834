//! Startup configuration of a cluster node.

pub(crate) mod raft_timers;
mod stores;

pub use stores::Stores;

use std::{sync::Arc, time::Duration};

use heliograph_cluster_api::{
    JoinToken,
    admin::{NodeHost, NullHost},
    entities::HandlerRegistry,
};
use heliograph_transport::NodeId;
use smart_default::SmartDefault;

use self::raft_timers::{HEARTBEAT_LEAD_TIME, MIN_HEARTBEAT_INTERVAL};
use crate::{
    metadata::{features::SUPPORTED_FEATURES, settings::ClusterSettings},
    telemetry::traces::Tracer,
};

/// Default for `replace_after`. 10 minutes is longer than a node upgrade and restart, and far
/// shorter than the mean time until a second disk fails.
const DEFAULT_REPLACE_AFTER: Duration = Duration::from_secs(10 * 60);
/// Default for `replace_zone_after`. Almost all outages of a cloud region end within a day, and a
/// day leaves an operator time to decide.
const DEFAULT_REPLACE_ZONE_AFTER: Duration = Duration::from_secs(24 * 60 * 60);
/// Minimum for `replace_after`. With a shorter time, an ordinary restart would move replicas.
const MIN_REPLACE_AFTER: Duration = Duration::from_secs(10);

/// A node that takes part in bootstrapping the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialMember {
    /// The node's id.
    pub id: NodeId,
    /// The address at which peers reach the node, as `host:port`.
    pub address: String,
    /// The node's availability zone, which may be empty. Replicas are spread across zones.
    pub zone: String,
}

impl InitialMember {
    /// Creates an initial member without a zone.
    pub fn new(id: NodeId, address: String) -> Self {
        Self { id, address, zone: String::new() }
    }
}

/// Thresholds for writing checkpoints and Raft snapshots. A checkpoint writes a group's applied
/// changes from memory to the state store.
#[derive(Clone, Debug, PartialEq, Eq, SmartDefault)]
pub struct CheckpointConfig {
    /// Maximum time between checkpoints of a Raft group that has changes.
    ///
    /// With the default, a node replays at most 30 s of log entries after a crash.
    #[default(Duration::from_secs(30))]
    pub max_age: Duration,
    /// Memtable size in bytes above which a Raft group is checkpointed immediately.
    ///
    /// A checkpoint of the default size, 8 MiB, takes less than a second.
    #[default(8 * 1024 * 1024)]
    pub max_memtable_bytes: usize,
    /// Size in bytes of the changes that all groups together may keep in memory. Checkpoints are
    /// written early above half of this size, and log entries are applied more slowly above it.
    ///
    /// While a checkpoint writes the changes, they need about three times their size in memory. The
    /// default suits a node with 1 GiB or more.
    #[default(128 * 1024 * 1024)]
    pub max_unflushed_bytes: usize,
    /// Total size of new log entries, in bytes, that triggers a snapshot. The total covers the
    /// entries that all groups have appended since their last snapshots.
    ///
    /// A snapshot is triggered only if this total is also more than twice the total size of the
    /// existing snapshots.
    ///
    /// This value also limits how much of the log is kept after a snapshot, for followers that lag
    /// slightly. Each group keeps at most this value divided by the number of groups.
    ///
    /// The default is large so that snapshots are rare, because each snapshot rewrites a group's
    /// whole state.
    #[default(256 * 1024 * 1024)]
    pub snapshot_log_bytes: u64,
    /// Number of log entries since a group's last snapshot that triggers a new one, regardless of
    /// their size.
    ///
    /// Each log entry needs about 50 bytes of memory, so the default needs about 10 MiB per group.
    #[default(200_000)]
    pub snapshot_entries: u64,
    /// Maximum time between snapshots of a Raft group that has changes.
    #[default(Duration::from_secs(60 * 60))]
    pub max_snapshot_age: Duration,
}

/// Settings for the scrubber, which periodically reads all stored data to detect corruption early.
#[derive(Clone, Debug, PartialEq, Eq, SmartDefault)]
pub struct ScrubConfig {
    /// Time between the starts of two scrub passes.
    #[default(Duration::from_secs(24 * 60 * 60))]
    pub interval: Duration,
    /// Maximum read rate of the scrubber, in bytes per second.
    ///
    /// At the default of 4 MiB/s, the scrubber verifies 340 GiB per day and uses about 1% of a
    /// disk's bandwidth.
    #[default(4 * 1024 * 1024)]
    pub bytes_per_second: u64,
}

/// Raft timeouts and limits.
#[derive(Clone, Debug, PartialEq, Eq, SmartDefault)]
pub struct RaftConfig {
    /// Interval between heartbeats from an idle leader. Must be at least 500 ms and should be a
    /// multiple of 250 ms.
    #[default(Duration::from_millis(500))]
    pub heartbeat_interval: Duration,
    /// Lower bound of the Raft election timeout. This timeout is a fallback, because the failure
    /// detector normally starts an election sooner.
    #[default(Duration::from_secs(2))]
    pub election_timeout_min: Duration,
    /// Upper bound of the Raft election timeout.
    #[default(Duration::from_secs(4))]
    pub election_timeout_max: Duration,
    /// Maximum number of snapshots that this node sends to one peer concurrently. Further transfers
    /// are queued. Transfers under `catch-up-bandwidth` share one such limit for all peers.
    ///
    /// One transfer can already use the whole network bandwidth. The default allows two, so that
    /// the link stays in use while the peer installs a snapshot.
    #[default(2)]
    pub max_concurrent_snapshots: usize,
}

/// Default storage key rotation interval. Each rotation re-encrypts all pending messages.
const DEFAULT_KEY_ROTATION_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);
/// Default time before a clock jump is confirmed. One day lets the operator see the alarm and
/// correct a wrong clock.
const CLOCK_JUMP_CONFIRM_DELAY: Duration = Duration::from_secs(24 * 60 * 60);
/// Minimum storage key rotation interval. Below it, a node would re-encrypt data continuously.
const MIN_KEY_ROTATION_INTERVAL: Duration = Duration::from_secs(1);

/// Startup configuration of a node.
#[derive(Clone, Debug)]
pub struct Config {
    /// This node's id.
    pub node: NodeId,
    /// The cluster's id, which is chosen once and is the same on every node.
    pub cluster_id: [u8; 16],
    /// The initial members of the cluster. A node that is not in this list contacts them to join.
    /// If the list is empty, the node never creates a cluster without an operator's command.
    pub members: Vec<InitialMember>,
    /// Whether this node may take part in creating a cluster. Otherwise it only joins one.
    pub may_bootstrap: bool,
    /// The `host:port` names at which this node asks for admission without a join token.
    pub seeds: Vec<String>,
    /// The address at which peers reach this node. A new node needs it to join without a token.
    pub address: Option<String>,
    /// The availability zone with which this node joins without a token. May be empty.
    pub zone: String,
    /// Whether a member that returns with an empty disk is replaced without an operator, if that is
    /// safe. Both that node and the metadata leader must allow it.
    pub replace_lost_disks: bool,
    /// Number of shards to create at bootstrap (1 to 256).
    pub shards: u16,
    /// Number of replicas per shard (1, 3 or 5).
    pub replicas: u8,
    /// The settings with which a new cluster starts. When the cluster is bootstrapped, the secret
    /// keys in these settings are replaced with random keys.
    pub settings: ClusterSettings,
    /// Time that a node may be unreachable before its replicas are recreated on other nodes.
    pub replace_after: Duration,
    /// Time that a node may be unreachable while its whole zone is down. It never shortens
    /// `replace_after`.
    pub replace_zone_after: Duration,
    /// Single-use token for joining as a node that is not in `members`, or for rejoining after a
    /// disk loss.
    pub join_token: Option<JoinToken>,
    /// Raft timeouts and limits.
    pub raft: RaftConfig,
    /// Thresholds for writing checkpoints and snapshots.
    pub checkpoint: CheckpointConfig,
    /// Whether the shards that this node leads are split automatically.
    pub splits_automatically: bool,
    /// Interval and rate of background scrubbing.
    pub scrub: ScrubConfig,
    /// Minimum free disk space in bytes, in addition to the space that maintenance needs. Below it,
    /// the node rejects new messages and gives up its leaderships.
    pub min_free_disk_bytes: u64,
    /// Disk space that the log allocates at once. All other writers leave room for two segments.
    pub log_segment_bytes: u64,
    /// Storage key rotation interval. Acknowledged messages become unreadable on this node's disk
    /// after this interval plus the time needed to re-encrypt live data.
    pub key_rotation_interval: Duration,
    /// Time after which the cluster accepts a forward jump of the wall clock as correct. Until
    /// then, an operator can correct the clock or confirm the jump. Only simulations change this
    /// value.
    pub clock_jump_confirm_delay: Duration,
    /// Size above which the shard time follows a forward jump of the wall clock, so that data
    /// expires. Only tests set this value.
    pub expiring_clock_jump: Option<Duration>,
    /// Source of the process information that is shown to operators.
    pub host: Arc<dyn NodeHost>,
    /// Handlers for messages to entities, by entity kind. They are the same on every node of a
    /// release.
    pub entity_handlers: HandlerRegistry,
    /// A hash of each configured value that must be the same on every node, by key.
    pub shared_hashes: std::collections::BTreeMap<String, u64>,
    /// This node's own WebSocket URL. Draining peers redirect their clients to it.
    pub client_url: Option<String>,
    /// Optional tracer that records the progress of individual messages.
    pub tracer: Option<Tracer>,
    /// Bit set of the features that this process announces, normally [`SUPPORTED_FEATURES`]. Tests
    /// use fewer to imitate the previous release.
    pub features: u64,
}

impl Config {
    /// Creates the default configuration for `node` in a cluster with the given initial members.
    pub fn new(node: NodeId, cluster_id: [u8; 16], members: Vec<InitialMember>) -> Self {
        Self {
            node,
            cluster_id,
            members,
            may_bootstrap: true,
            seeds: Vec::new(),
            address: None,
            zone: String::new(),
            replace_lost_disks: true,
            shards: 16,
            replicas: 3,
            settings: ClusterSettings::default(),
            replace_after: DEFAULT_REPLACE_AFTER,
            replace_zone_after: DEFAULT_REPLACE_ZONE_AFTER,
            join_token: None,
            raft: RaftConfig::default(),
            checkpoint: CheckpointConfig::default(),
            splits_automatically: true,
            scrub: ScrubConfig::default(),
            min_free_disk_bytes: 0,
            log_segment_bytes: 0,
            key_rotation_interval: DEFAULT_KEY_ROTATION_INTERVAL,
            clock_jump_confirm_delay: CLOCK_JUMP_CONFIRM_DELAY,
            expiring_clock_jump: None,
            host: Arc::new(NullHost),
            entity_handlers: HandlerRegistry::default(),
            shared_hashes: Default::default(),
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
            // Skip a Raft heartbeat if log entries were sent to the follower recently, because
            // those entries serve the same purpose. This time, the heartbeat interval and a round
            // trip must together stay well below the leader lease of 1 s.
            heartbeat_min_interval: Some(millis(self.raft.heartbeat_interval / 4)),
            election_timeout_min: millis(self.raft.election_timeout_min),
            election_timeout_max: millis(self.raft.election_timeout_max),
            snapshot_policy: openraft::SnapshotPolicy::Never,
            // Keep some log entries after a snapshot, because a follower that lags slightly catches
            // up faster from the log than from the snapshot.
            max_in_snapshot_log_to_keep: 1000,
            purge_batch_size: 256,
            // Never send a snapshot only because a follower is far behind. Send one only if the
            // entries that the follower needs have been purged.
            replication_lag_threshold: u64::MAX,
            max_payload_entries: 64,
            install_snapshot_timeout: 20_000,
            enable_pre_vote: Some(true),
            enable_leader_restore: Some(false),
            // The reconciler transfers the leadership of a removed leader, because the leader must
            // release its lease first.
            removed_leader_step_down: openraft::StepDownPolicy::Never,
            allow_log_reversion: Some(false),
            // Keep the replication backoff short. When an unreachable follower returns, the leader
            // may need it for a quorum at once.
            backoff: Some("20ms 40ms 80ms ..160ms".to_owned()),
            ..openraft::Config::default()
        };
        Arc::new(config.validate().expect("Config::validate checked the timings"))
    }

    /// Validates the configuration.
    ///
    /// # Errors
    /// Returns a [`ConfigError`] for the first invalid value.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let ids: std::collections::BTreeSet<_> =
            self.members.iter().map(|member| member.id).collect();
        if self.members.is_empty() && self.seeds.is_empty() {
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
        if self.key_rotation_interval < MIN_KEY_ROTATION_INTERVAL {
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

/// The reason why a [`Config`] is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// There are neither initial members nor seeds.
    #[error("members must list the initial nodes of the cluster, unless seeds are set")]
    NoMembers,
    /// The list of initial members contains a node id twice.
    #[error("members lists a node id twice: give each initial node its own id")]
    DuplicateMember,
    /// The shard count is not between 1 and 256.
    #[error("shards must be 1 to 256, not {shards}")]
    InvalidShardCount {
        /// The invalid number of shards from the configuration.
        shards: u16,
    },
    /// The replica count is not 1, 3 or 5.
    #[error("replicas must be 1, 3 or 5, not {replicas}")]
    InvalidReplicaCount {
        /// The configured number of replicas.
        replicas: u8,
    },
    /// The `replace_after` setting is too short. The cluster would move the replicas of a node that
    /// is only restarting.
    #[error("replace-after must be at least 10s, so that restarting nodes are not replaced")]
    ReplaceAfterTooShort,
    /// The storage key rotation interval is shorter than 1 second.
    #[error("the storage key rotation interval must be at least 1s")]
    KeyEpochTooShort,
    /// The Raft heartbeat interval is too short or is inconsistent with the election timeouts.
    #[error(
        "raft timings must satisfy all of these rules: heartbeat-interval is at least 500 ms, \
         election-timeout-min is more than twice heartbeat-interval, and election-timeout-max \
         is more than election-timeout-min"
    )]
    InvalidRaftTimings,
}
