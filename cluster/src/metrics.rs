//! The names of what this crate measures, and handles of what is counted for each message.

use std::sync::LazyLock;

use heliograph_cluster_api::admin::AlarmKind;
use metrics::{Counter, Gauge, Histogram};

/// Commands in one Raft entry.
pub(crate) const ENTRY_COMMANDS: &str = "heliograph_cluster_entry_commands";
/// Shards this node leads.
pub(crate) const SHARDS_LED: &str = "heliograph_cluster_shards_led";
pub(crate) const SHARDS_WITHOUT_LEADER: &str = "heliograph_cluster_shards_without_leader";
pub(crate) const READY: &str = "heliograph_cluster_ready";
/// Active alarms on this node, by kind.
pub(crate) const ALARMS: &str = "heliograph_cluster_alarms";
/// Elections this node began after a peer was condemned.
pub(crate) const ELECTIONS_TOTAL: &str = "heliograph_cluster_elections_total";
/// Peers newly suspected.
pub(crate) const SUSPICIONS_TOTAL: &str = "heliograph_cluster_suspicions_total";
/// Log entries applied, all groups: equal on replicas of the same groups that are caught up.
pub(crate) const APPLIED_ENTRIES: &str = "heliograph_cluster_applied_entries";
/// 1 after this node's disk failed.
pub(crate) const FAIL_SAFE: &str = "heliograph_cluster_fail_safe";
/// Bytes free on the file system of the data directory.
pub(crate) const DISK_FREE_BYTES: &str = "heliograph_cluster_disk_free_bytes";
/// Changes of the registry that some peer has applied and this node has not.
pub(crate) const METADATA_LAG: &str = "heliograph_cluster_registry_lag_changes";
/// Bytes the scrub has read.
pub(crate) const SCRUB_BYTES_TOTAL: &str = "heliograph_cluster_scrub_bytes_total";
/// Damaged places the scrub has found.
pub(crate) const SCRUB_CORRUPTIONS_TOTAL: &str = "heliograph_cluster_scrub_damages_total";
/// Seconds since the scrub last ended a pass, or since the start.
pub(crate) const SCRUB_PASS_AGE_SECONDS: &str = "heliograph_cluster_scrub_pass_age_seconds";
/// Replicas that were found damaged.
pub(crate) const CORRUPT_REPLICAS_TOTAL: &str = "heliograph_cluster_damaged_replicas_total";
/// Rollbacks of this node's disk that peers have reported.
pub(crate) const DISK_ROLLBACKS_TOTAL: &str = "heliograph_cluster_disk_rollbacks_total";
/// Seconds a checkpoint took.
pub(crate) const CHECKPOINT_SECONDS: &str = "heliograph_cluster_checkpoint_duration_seconds";
/// Seconds from the end of a key epoch to the end of its keys.
pub(crate) const KEY_RETIREMENT_SECONDS: &str =
    "heliograph_cluster_key_retirement_duration_seconds";
/// Bytes of changes not yet checkpointed, all groups.
pub(crate) const MEMTABLE_BYTES: &str = "heliograph_cluster_overlay_bytes";
/// Groups whose replicas are moving; 0 where this node does not decide.
pub(crate) const GROUPS_MOVING: &str = "heliograph_cluster_groups_moving";
/// Nodes silent for so long that their replicas are made anew; 0 where this node does not decide.
pub(crate) const NODES_LOST: &str = "heliograph_cluster_nodes_gone";
/// Targets written, by reason.
pub(crate) const PLACEMENT_CHANGES_TOTAL: &str = "heliograph_cluster_targets_total";
/// Blobs that replicas of this node lack.
pub(crate) const BLOBS_MISSING: &str = "heliograph_cluster_missing_blobs";
/// Blobs fetched from other replicas.
pub(crate) const BLOBS_FETCHED_TOTAL: &str = "heliograph_cluster_fetched_blobs_total";
/// Reads that found every copy of a blob lost.
pub(crate) const LOST_BLOB_READS_TOTAL: &str = "heliograph_cluster_lost_blob_reads_total";

// Delivery.

/// Mailbox actors that run on this node.
pub(crate) const MAILBOX_ACTORS: &str = "heliograph_cluster_mailbox_actors";
/// Mailboxes led by this node that somebody listens to, or asked for lately: actors, and at rest.
pub(crate) const MAILBOXES: &str = "heliograph_cluster_mailboxes";
/// Connections whose mailboxes are subscribed from this node.
pub(crate) const SESSIONS: &str = "heliograph_cluster_sessions";
/// Messages handed to connections of this node.
pub(crate) const PUSHED_TOTAL: &str = "heliograph_cluster_pushed_messages_total";
/// Subscriptions asked for, first ones and those made again.
pub(crate) const SUBSCRIPTIONS_TOTAL: &str = "heliograph_cluster_subscriptions_total";
/// Deliveries noticed as lost on the way to this node.
pub(crate) const DELIVERY_GAPS_TOTAL: &str = "heliograph_cluster_lost_deliveries_total";
/// Connections closed because their queue was full.
pub(crate) const SLOW_READERS_TOTAL: &str = "heliograph_cluster_slow_readers_total";
/// Connections closed because work for them panicked.
pub(crate) const SESSION_PANICS_TOTAL: &str = "heliograph_cluster_session_panics_total";
/// Requests under way from this node to shard leaders.
pub(crate) const REQUESTS_IN_FLIGHT: &str = "heliograph_cluster_requests_in_flight";
/// Requests refused because too many were under way.
pub(crate) const REQUESTS_SHED_TOTAL: &str = "heliograph_cluster_shed_requests_total";
/// Requests asked again at another node, or of the same one after a pause.
pub(crate) const REQUESTS_REROUTED_TOTAL: &str = "heliograph_cluster_rerouted_requests_total";
/// Live frames sent to a node that holds the recipient's connection.
pub(crate) const EPHEMERAL_FORWARDED_TOTAL: &str = "heliograph_cluster_live_forwarded_frames_total";
/// Live frames dropped because a queue on their way was full.
pub(crate) const EPHEMERAL_DROPPED_TOTAL: &str = "heliograph_cluster_live_dropped_frames_total";
/// API keys told from a lease, without asking their shard.
pub(crate) const KEY_HITS_TOTAL: &str = "heliograph_cluster_key_lease_hits_total";
/// API keys asked of their shard.
pub(crate) const KEY_MISSES_TOTAL: &str = "heliograph_cluster_key_lease_misses_total";
/// Tickets written for connections of this node, which goes away.
pub(crate) const TICKETS_ISSUED_TOTAL: &str = "heliograph_cluster_tickets_issued_total";
/// Tickets presented to this node, by outcome.
pub(crate) const TICKETS_TOTAL: &str = "heliograph_cluster_tickets_total";

/// Changes of entities that this node had done, by outcome.
pub(crate) const ENTITY_CHANGES_TOTAL: &str = "heliograph_cluster_entity_changes_total";
/// Messages that wait for entities of shards led by this node.
pub(crate) const ENTITY_INBOX: &str = "heliograph_cluster_entity_inbox_messages";
/// Messages of entities that wait in shards led by this node to be sent to others.
pub(crate) const ENTITY_OUTBOX: &str = "heliograph_cluster_entity_outbox_messages";
/// Changes that shards led by this node remember, so as not to do them twice.
pub(crate) const ENTITY_IDEMPOTENCY_KEYS: &str = "heliograph_cluster_entity_remembered_changes";
/// Entities watched from this node.
pub(crate) const ENTITY_WATCHES: &str = "heliograph_cluster_entity_watches";
/// What waits for a person, by reason.
pub(crate) const PENDING_ISSUES: &str = "heliograph_cluster_stuck";

// Resolved once, at the recorder installed by then: a look-up for each message would be one of the
// larger costs of counting it.

/// [`ENTRY_COMMANDS`].
pub(crate) static ENTRY_COMMANDS_HISTOGRAM: LazyLock<Histogram> =
    LazyLock::new(|| metrics::histogram!(ENTRY_COMMANDS));
/// [`REQUESTS_IN_FLIGHT`].
pub(crate) static IN_FLIGHT_GAUGE: LazyLock<Gauge> =
    LazyLock::new(|| metrics::gauge!(REQUESTS_IN_FLIGHT));
/// [`PUSHED_TOTAL`].
pub(crate) static PUSHED_COUNTER: LazyLock<Counter> =
    LazyLock::new(|| metrics::counter!(PUSHED_TOTAL));

// Each of them is there from the start.

/// Counters and what they mean.
pub const COUNTERS: &[(&str, &str)] = &[
    (ELECTIONS_TOTAL, "Elections this node began after a peer was condemned"),
    (SUSPICIONS_TOTAL, "Peers newly suspected"),
    (SCRUB_BYTES_TOTAL, "Bytes the scrub has read"),
    (SCRUB_CORRUPTIONS_TOTAL, "Damaged places the scrub has found"),
    (DISK_ROLLBACKS_TOTAL, "Rollbacks of this node's disk that peers have reported"),
    (
        CORRUPT_REPLICAS_TOTAL,
        "Replicas of this node that were found damaged, each to be seeded anew",
    ),
    (
        PLACEMENT_CHANGES_TOTAL,
        "New places decided for a group's replicas by this node, by reason (replace, evacuate, grow, shrink, zones, balance, leaders)",
    ),
    (
        BLOBS_FETCHED_TOTAL,
        "Blobs that a replica of this node lacked and has fetched from another one",
    ),
    (
        LOST_BLOB_READS_TOTAL,
        "Reads that found every copy of a blob lost, unless the loss was accepted",
    ),
    (PUSHED_TOTAL, "Messages handed to connections of this node"),
    (SUBSCRIPTIONS_TOTAL, "Subscriptions asked for, first ones and those made again"),
    (DELIVERY_GAPS_TOTAL, "Deliveries noticed as lost on the way to this node"),
    (SESSION_PANICS_TOTAL, "Connections closed because work for them panicked; each is a defect"),
    (SLOW_READERS_TOTAL, "Connections closed because their queue was full"),
    (REQUESTS_SHED_TOTAL, "Requests refused because too many were under way"),
    (
        REQUESTS_REROUTED_TOTAL,
        "Requests asked again at another node, or of the same one after a pause",
    ),
    (EPHEMERAL_FORWARDED_TOTAL, "Live frames sent to a node that holds the recipient's connection"),
    (EPHEMERAL_DROPPED_TOTAL, "Live frames dropped because a queue on their way was full"),
    (KEY_HITS_TOTAL, "API keys told from a lease, without asking their shard"),
    (KEY_MISSES_TOTAL, "API keys asked of their shard"),
    (TICKETS_ISSUED_TOTAL, "Tickets written for connections of this node, which goes away"),
    (TICKETS_TOTAL, "Tickets presented to this node; outcome is taken or refused"),
    (
        ENTITY_CHANGES_TOTAL,
        "Changes of entities asked for by this node, by outcome: done, known (it was done before), stale (the entity had changed meanwhile, and the code ran again), refused, overloaded, unavailable",
    ),
];
/// Gauges and what they mean.
pub const GAUGES: &[(&str, &str)] = &[
    (ALARMS, "Active alarms on this node, by kind; `heliograph cluster status` lists them"),
    (SHARDS_LED, "Shards this node leads"),
    (SHARDS_WITHOUT_LEADER, "Shards of the cluster of which this node knows no leader"),
    (READY, "1 while this node is ready for clients, as /readyz tells"),
    (
        METADATA_LAG,
        "Changes of the registry that some peer has applied and this node has not; above 0 for more than seconds: it does not hear of changes",
    ),
    (
        APPLIED_ENTRIES,
        "Log entries applied, all groups; equal on nodes that hold the same groups and are caught up",
    ),
    (FAIL_SAFE, "1 after this node's disk failed: its replicas have stopped"),
    (DISK_FREE_BYTES, "Free space for the data directory, where storage.disk-free-min is set"),
    (MEMTABLE_BYTES, "Changes not yet checkpointed, all groups"),
    (SCRUB_PASS_AGE_SECONDS, "Seconds since the scrub last read everything, or since the start"),
    (GROUPS_MOVING, "Groups whose replicas are moving; 0 on nodes that do not lead meta"),
    (
        NODES_LOST,
        "Nodes silent for so long that their replicas are made anew; 0 on nodes that do not lead meta",
    ),
    (
        BLOBS_MISSING,
        "Blobs that replicas of this node lack and could not fetch yet; above 0 for minutes: see its log",
    ),
    (MAILBOX_ACTORS, "Mailbox actors that run on this node"),
    (
        MAILBOXES,
        "Mailboxes led by this node that somebody listens to, or asked for lately: those with an actor and those at rest; at most 200,000",
    ),
    (SESSIONS, "Connections whose mailboxes are subscribed from this node"),
    (REQUESTS_IN_FLIGHT, "Requests under way from this node to shard leaders"),
    (
        ENTITY_INBOX,
        "Messages that wait for entities, in shards led by this node; a shard takes in no more from others at 100,000",
    ),
    (
        ENTITY_OUTBOX,
        "Messages of entities that wait to be sent to other shards, in shards led by this node",
    ),
    (
        ENTITY_IDEMPOTENCY_KEYS,
        "Changes of entities that are remembered for a day, in shards led by this node; a shard refuses further ones at 5 million",
    ),
    (ENTITY_WATCHES, "Watches of entities on this node; at most 100,000"),
    (
        PENDING_ISSUES,
        "What waits for a person, in shards led by this node and on it, by reason: message-refused, message-faulty, disk-space; `heliograph cluster stuck` lists it",
    ),
];
/// Histograms and what they mean.
pub const HISTOGRAMS: &[(&str, &str)] = &[
    (ENTRY_COMMANDS, "Commands in one Raft entry"),
    (CHECKPOINT_SECONDS, "Time of a checkpoint"),
    (KEY_RETIREMENT_SECONDS, "From the end of a key epoch to the destruction of its storage keys"),
];
/// The labels of metrics that have some, with values that are there from the start.
pub const LABELS: &[(&str, &str, &[&str])] = &[
    (
        PLACEMENT_CHANGES_TOTAL,
        "reason",
        &["replace", "evacuate", "grow", "shrink", "zones", "balance", "leaders"],
    ),
    (ALARMS, "kind", AlarmKind::NAMES),
    (TICKETS_TOTAL, "outcome", &["taken", "refused"]),
    (
        ENTITY_CHANGES_TOTAL,
        "outcome",
        &["done", "known", "stale", "refused", "overloaded", "unavailable"],
    ),
    (PENDING_ISSUES, "reason", &["message-refused", "message-faulty", "disk-space"]),
];
