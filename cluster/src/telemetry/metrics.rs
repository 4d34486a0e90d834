//! Names and descriptions of this crate's metrics, and cached handles for the hot path.

use std::sync::LazyLock;

use heliograph_cluster_api::admin::AlarmKind;
use metrics::{Counter, Gauge, Histogram};

/// Number of commands per Raft entry.
pub(crate) const ENTRY_COMMANDS: &str = "heliograph_cluster_entry_commands";
/// Number of shards that this node leads.
pub(crate) const SHARDS_LED: &str = "heliograph_cluster_shards_led";
pub(crate) const SHARDS_WITHOUT_LEADER: &str = "heliograph_cluster_shards_without_leader";
pub(crate) const READY: &str = "heliograph_cluster_ready";
/// Name of the gauge for this node's active alarms, labeled by kind. An alarm is a condition that
/// puts data or availability at risk.
pub(crate) const ALARMS: &str = "heliograph_cluster_alarms";
/// Elections that this node started because a leader was dead or missing.
pub(crate) const ELECTIONS_TOTAL: &str = "heliograph_cluster_elections_total";
/// Number of times that this node began to suspect a peer of having failed.
pub(crate) const SUSPICIONS_TOTAL: &str = "heliograph_cluster_suspicions_total";
/// Applied log entries, summed over all groups on this node.
pub(crate) const APPLIED_ENTRIES: &str = "heliograph_cluster_applied_entries";
/// Name of the gauge that is 1 after this node's disk has failed and its replicas have stopped.
pub(crate) const FAIL_SAFE: &str = "heliograph_cluster_fail_safe";
/// Free bytes on the file system of the data directory.
pub(crate) const DISK_FREE_BYTES: &str = "heliograph_cluster_disk_free_bytes";
/// Bytes that clients can still fill.
pub(crate) const DISK_AVAILABLE_BYTES: &str = "heliograph_cluster_disk_available_bytes";
/// Free inodes on the file system of the data directory.
pub(crate) const DISK_FREE_INODES: &str = "heliograph_cluster_disk_free_inodes";
/// Name of the gauge for how far this node's cluster metadata is behind a peer's, as a number of
/// changes.
pub(crate) const METADATA_LAG: &str = "heliograph_cluster_metadata_lag_changes";
/// Bytes read by the scrubber.
pub(crate) const SCRUB_BYTES_TOTAL: &str = "heliograph_cluster_scrub_bytes_total";
/// Corruptions found by the scrubber.
pub(crate) const SCRUB_CORRUPTIONS_TOTAL: &str = "heliograph_cluster_scrub_corruptions_total";
/// Seconds since the last scrub pass finished, or since startup.
pub(crate) const SCRUB_PASS_AGE_SECONDS: &str = "heliograph_cluster_scrub_pass_age_seconds";
/// Name of the counter of replicas on this node whose stored data was found to be corrupt.
pub(crate) const CORRUPT_REPLICAS_TOTAL: &str = "heliograph_cluster_corrupt_replicas_total";
/// Rollbacks of this node's disk that peers have reported.
pub(crate) const DISK_ROLLBACKS_TOTAL: &str = "heliograph_cluster_disk_rollbacks_total";
/// Duration of a checkpoint, in seconds.
pub(crate) const CHECKPOINT_SECONDS: &str = "heliograph_cluster_checkpoint_duration_seconds";
/// Seconds from a key rotation until the old storage keys are destroyed.
pub(crate) const KEY_RETIREMENT_SECONDS: &str =
    "heliograph_cluster_key_retirement_duration_seconds";
/// Bytes of changes that await a checkpoint, summed over all groups.
pub(crate) const MEMTABLE_BYTES: &str = "heliograph_cluster_memtable_bytes";
/// Groups whose replicas are moving. Only the metadata leader reports a value other than 0.
pub(crate) const GROUPS_MOVING: &str = "heliograph_cluster_groups_moving";
/// Nodes that have been unreachable for `replace_after`. Only the metadata leader reports a value
/// other than 0.
pub(crate) const NODES_LOST: &str = "heliograph_cluster_lost_nodes";
/// Differences between the desired state and the actual state, labeled by kind.
pub(crate) const DESIRED_STATE_DIFFERENCES: &str = "heliograph_cluster_desired_state_differences";
/// Nodes that the desired state lists.
pub(crate) const DESIRED_NODES: &str = "heliograph_cluster_desired_nodes";
/// Nodes that have joined the cluster.
pub(crate) const MEMBER_NODES: &str = "heliograph_cluster_member_nodes";
/// Name of the counter of changes that this node has made to the assignment of replicas to nodes,
/// labeled by reason.
pub(crate) const PLACEMENT_CHANGES_TOTAL: &str = "heliograph_cluster_placement_changes_total";
/// Round-trip time from this node to each other zone.
pub(crate) const ZONE_ROUND_TRIP_SECONDS: &str = "heliograph_cluster_zone_round_trip_seconds";
/// Groups that may have no quorum after the loss of a zone, labeled by that zone.
pub(crate) const ZONE_LOSS_GROUPS_AT_RISK: &str = "heliograph_cluster_zone_loss_groups_at_risk";
/// Blobs that are missing from this node's replicas.
pub(crate) const BLOBS_MISSING: &str = "heliograph_cluster_missing_blobs";
/// Blobs fetched from other replicas.
pub(crate) const BLOBS_FETCHED_TOTAL: &str = "heliograph_cluster_fetched_blobs_total";
/// Bytes of snapshots sent and of missing blobs fetched, labeled by the zone of the peer.
pub(crate) const CATCH_UP_BYTES_TOTAL: &str = "heliograph_cluster_catch_up_bytes_total";
/// Name of the counter of blob reads that failed because no replica has a copy of the blob.
pub(crate) const LOST_BLOB_READS_TOTAL: &str = "heliograph_cluster_lost_blob_reads_total";

// Traffic metrics. Each event and each shard is reported by only one node.

pub(crate) const ACCEPTED_TOTAL: &str = "heliograph_cluster_messages_accepted_total";
pub(crate) const DELIVERED_TOTAL: &str = "heliograph_cluster_messages_delivered_total";
pub(crate) const ACKNOWLEDGED_TOTAL: &str = "heliograph_cluster_messages_acknowledged_total";
pub(crate) const EXPIRED_TOTAL: &str = "heliograph_cluster_messages_expired_total";
pub(crate) const REJECTED_TOTAL: &str = "heliograph_cluster_messages_rejected_total";
/// The values of the label `reason` of [`REJECTED_TOTAL`].
pub(crate) const REJECTION_REASONS: &[&str] = &[
    "mailbox-full",
    "sender-quota",
    "network-quota",
    "contacts",
    "unauthorized",
    "conflict",
    "too-large",
    "disk-space",
    "overloaded",
    "unavailable",
];
pub(crate) const ACCEPT_SECONDS: &str = "heliograph_cluster_message_accept_duration_seconds";
pub(crate) const WAITING_MESSAGES: &str = "heliograph_cluster_waiting_messages";
pub(crate) const WAITING_BYTES: &str = "heliograph_cluster_waiting_bytes";
pub(crate) const OLDEST_WAITING_SECONDS: &str =
    "heliograph_cluster_oldest_waiting_message_age_seconds";
pub(crate) const DEDUP_ENTRIES: &str = "heliograph_cluster_dedup_entries";
pub(crate) const DEDUP_WINDOW_SECONDS: &str = "heliograph_cluster_dedup_window_seconds";
pub(crate) const REPLICA_LAG_ENTRIES: &str = "heliograph_cluster_replica_lag_entries";
pub(crate) const REPLICA_LAG_SECONDS: &str = "heliograph_cluster_replica_lag_seconds";
pub(crate) const UNDER_REPLICATED_SHARDS: &str = "heliograph_cluster_under_replicated_shards";

// Message delivery metrics.

/// Mailbox actors running on this node.
pub(crate) const MAILBOX_ACTORS: &str = "heliograph_cluster_mailbox_actors";
/// Name of the gauge for the subscribed or recently used mailboxes in shards that this node leads.
/// It includes idle mailboxes whose actor has been stopped.
pub(crate) const MAILBOXES: &str = "heliograph_cluster_mailboxes";
/// Client connections on this node that are subscribed to a mailbox.
pub(crate) const SESSIONS: &str = "heliograph_cluster_sessions";
/// Messages pushed to client connections on this node.
pub(crate) const PUSHED_TOTAL: &str = "heliograph_cluster_pushed_messages_total";
/// Mailbox subscription requests, including resubscriptions.
pub(crate) const SUBSCRIPTIONS_TOTAL: &str = "heliograph_cluster_subscriptions_total";
/// Name of the counter of times that this node noticed that messages from a shard leader did not
/// arrive.
pub(crate) const DELIVERY_GAPS_TOTAL: &str = "heliograph_cluster_lost_deliveries_total";
/// Client connections closed because their send queue was full.
pub(crate) const SLOW_READERS_TOTAL: &str = "heliograph_cluster_slow_readers_total";
/// Client connections closed because of a panic.
pub(crate) const SESSION_PANICS_TOTAL: &str = "heliograph_cluster_session_panics_total";
/// Messages between nodes that could not be decoded, and commands with an impossible outcome.
pub(crate) const PROTOCOL_ERRORS_TOTAL: &str = "heliograph_cluster_protocol_errors_total";
/// Requests in flight from this node to shard leaders.
pub(crate) const REQUESTS_IN_FLIGHT: &str = "heliograph_cluster_requests_in_flight";
/// Requests rejected because too many were in flight.
pub(crate) const REQUESTS_SHED_TOTAL: &str = "heliograph_cluster_shed_requests_total";
/// Name of the counter of requests to shard leaders that this node had to retry. A retry goes to
/// another node, or to the same node after a backoff.
pub(crate) const REQUESTS_REROUTED_TOTAL: &str = "heliograph_cluster_rerouted_requests_total";
/// Name of the counter of ephemeral frames (client data that is never stored) that were forwarded
/// to the node to which the recipient is connected.
pub(crate) const EPHEMERAL_FORWARDED_TOTAL: &str =
    "heliograph_cluster_ephemeral_frames_forwarded_total";
/// Name of the counter of ephemeral frames (client data that is never stored) that were dropped
/// because a queue was full.
pub(crate) const EPHEMERAL_DROPPED_TOTAL: &str =
    "heliograph_cluster_ephemeral_frames_dropped_total";
/// Name of the counter of resume tickets that this node issued while it was draining. A client
/// presents the ticket when it reconnects to another node.
pub(crate) const TICKETS_ISSUED_TOTAL: &str = "heliograph_cluster_tickets_issued_total";
/// Resume tickets presented to this node, by outcome.
pub(crate) const TICKETS_TOTAL: &str = "heliograph_cluster_tickets_total";

/// Entity transactions requested by this node, by outcome.
pub(crate) const ENTITY_CHANGES_TOTAL: &str = "heliograph_cluster_entity_changes_total";
/// Messages waiting in entity inboxes, in shards led by this node.
pub(crate) const ENTITY_INBOX: &str = "heliograph_cluster_entity_inbox_messages";
/// Messages waiting in entity outboxes, in shards led by this node.
pub(crate) const ENTITY_OUTBOX: &str = "heliograph_cluster_entity_outbox_messages";
/// Idempotency keys of entity transactions, in shards led by this node.
pub(crate) const ENTITY_IDEMPOTENCY_KEYS: &str = "heliograph_cluster_entity_idempotency_keys";
/// Active entity watches on this node.
pub(crate) const ENTITY_WATCHES: &str = "heliograph_cluster_entity_watches";
/// Name of the gauge for problems that an operator must resolve, such as dead-lettered messages. It
/// is labeled by reason.
pub(crate) const PENDING_ISSUES: &str = "heliograph_cluster_pending_issues";
/// Work that this node did for other nodes and for itself, labeled by unit. A test compares it with
/// the work that clients are charged for, so the two must not share code.
pub(crate) const SERVED_WORK_TOTAL: &str = "heliograph_cluster_served_work_total";

// The metric handles below are cached, because looking up a metric by name for every message would
// be a large part of the cost of counting. Each handle is created on first use, from the metrics
// recorder that is installed at that time.

/// Cached handle for [`ENTRY_COMMANDS`].
pub(crate) static ENTRY_COMMANDS_HISTOGRAM: LazyLock<Histogram> =
    LazyLock::new(|| metrics::histogram!(ENTRY_COMMANDS));
/// Cached handle for [`REQUESTS_IN_FLIGHT`].
pub(crate) static IN_FLIGHT_GAUGE: LazyLock<Gauge> =
    LazyLock::new(|| metrics::gauge!(REQUESTS_IN_FLIGHT));
/// Cached handle for [`PUSHED_TOTAL`].
pub(crate) static PUSHED_COUNTER: LazyLock<Counter> =
    LazyLock::new(|| metrics::counter!(PUSHED_TOTAL));
/// Cached handle for the calls in [`SERVED_WORK_TOTAL`].
pub(crate) static SERVED_CALLS: LazyLock<Counter> =
    LazyLock::new(|| metrics::counter!(SERVED_WORK_TOTAL, "unit" => "calls"));
/// Cached handle for the rows in [`SERVED_WORK_TOTAL`].
pub(crate) static SERVED_ROWS: LazyLock<Counter> =
    LazyLock::new(|| metrics::counter!(SERVED_WORK_TOTAL, "unit" => "rows"));
/// Cached handle for the bytes in [`SERVED_WORK_TOTAL`].
pub(crate) static SERVED_BYTES: LazyLock<Counter> =
    LazyLock::new(|| metrics::counter!(SERVED_WORK_TOTAL, "unit" => "bytes"));

/// Counts rows that a read returns, given the size of each row in bytes.
pub(crate) fn record_read_rows(sizes: impl ExactSizeIterator<Item = usize>) {
    SERVED_ROWS.increment(sizes.len() as u64);
    SERVED_BYTES.increment(sizes.sum::<usize>() as u64);
}

// Every metric listed below is exported from startup.

/// Names and descriptions of all counters.
pub const COUNTERS: &[(&str, &str)] = &[
    (ELECTIONS_TOTAL, "Elections that this node started because a leader was dead or missing"),
    (SUSPICIONS_TOTAL, "Times that this node began to suspect a peer of having failed"),
    (
        SERVED_WORK_TOTAL,
        "Work that this node did, by unit: calls to its shard leaders, rows that they read or \
         changed, and bytes of read rows and of blobs",
    ),
    (SCRUB_BYTES_TOTAL, "Bytes read by the scrubber"),
    (SCRUB_CORRUPTIONS_TOTAL, "Corruptions found by the scrubber"),
    (DISK_ROLLBACKS_TOTAL, "Rollbacks of this node's disk that peers have reported"),
    (CORRUPT_REPLICAS_TOTAL, "Replicas on this node that were found corrupt and must be re-seeded"),
    (
        PLACEMENT_CHANGES_TOTAL,
        "Replica placement changes made by this node, by reason (replace, evacuate, grow, \
         shrink, zones, balance, leaders)",
    ),
    (BLOBS_FETCHED_TOTAL, "Missing blobs that this node fetched from another replica"),
    (
        CATCH_UP_BYTES_TOTAL,
        "Bytes of snapshots that this node sent and of missing blobs that it fetched, by whether \
         the peer is in the same zone",
    ),
    (
        LOST_BLOB_READS_TOTAL,
        "Reads that found every copy of a blob lost, excluding losses that an operator has \
         accepted",
    ),
    (
        ACCEPTED_TOTAL,
        "Messages stored in shards led by this node, including receipts. Duplicates are not counted",
    ),
    (
        DELIVERED_TOTAL,
        "Messages sent to clients of this node over WebSocket, SSE or REST, including repeated \
         deliveries",
    ),
    (
        ACKNOWLEDGED_TOTAL,
        "Messages confirmed by an acknowledgement or a WebSocket Pong, in shards led by this node",
    ),
    (EXPIRED_TOTAL, "Messages that expired unacknowledged, in shards led by this node"),
    (
        REJECTED_TOTAL,
        "Valid messages from clients of this node that were not accepted, by reason: \
         mailbox-full, sender-quota, network-quota, contacts, unauthorized, conflict, too-large, \
         disk-space, overloaded, unavailable",
    ),
    (PUSHED_TOTAL, "Messages pushed to client connections on this node"),
    (SUBSCRIPTIONS_TOTAL, "Mailbox subscription requests, including resubscriptions"),
    (
        DELIVERY_GAPS_TOTAL,
        "Times that this node noticed that messages sent by a shard leader for one of its \
         clients did not arrive",
    ),
    (
        SESSION_PANICS_TOTAL,
        "Client connections closed because of a panic, which always indicates a bug",
    ),
    (
        PROTOCOL_ERRORS_TOTAL,
        "Messages between nodes that violated the protocol, which indicates a bug or an \
         incompatible release",
    ),
    (SLOW_READERS_TOTAL, "Client connections closed because their send queue was full"),
    (REQUESTS_SHED_TOTAL, "Requests rejected because too many were in flight"),
    (
        REQUESTS_REROUTED_TOTAL,
        "Requests retried on another node, or on the same node after a backoff",
    ),
    (
        EPHEMERAL_FORWARDED_TOTAL,
        "Ephemeral frames (client data that is never stored) forwarded to the node to which the \
         recipient is connected",
    ),
    (
        EPHEMERAL_DROPPED_TOTAL,
        "Ephemeral frames (client data that is never stored) dropped because a queue was full",
    ),
    (TICKETS_ISSUED_TOTAL, "Resume tickets issued to clients while this node was draining"),
    (
        TICKETS_TOTAL,
        "Resume tickets that clients presented when they reconnected from a draining node, by \
         outcome (accepted or rejected)",
    ),
    (
        ENTITY_CHANGES_TOTAL,
        "Transactions on entities (such as accounts and uploads) requested by this node, by \
         outcome: applied, duplicate, conflict, rejected, overloaded, unavailable",
    ),
];
/// Names and descriptions of all gauges.
pub const GAUGES: &[(&str, &str)] = &[
    (
        ALARMS,
        "Active alarms on this node, by kind. An alarm means that data or availability is at \
         risk. `heliograph cluster status` lists them",
    ),
    (SHARDS_LED, "Shards led by this node"),
    (SHARDS_WITHOUT_LEADER, "Shards in the cluster whose leader is unknown to this node"),
    (READY, "1 while this node is ready for clients, as reported by /readyz"),
    (
        METADATA_LAG,
        "Metadata changes that a peer has applied but this node has not. A value above 0 for \
         more than a few seconds means that this node is not receiving them",
    ),
    (
        APPLIED_ENTRIES,
        "Applied log entries, summed over all groups. Equal on nodes that host the same groups \
         and are caught up",
    ),
    (FAIL_SAFE, "1 if this node's disk has failed and its replicas have stopped"),
    (DISK_FREE_BYTES, "Free bytes for the data directory"),
    (
        DISK_AVAILABLE_BYTES,
        "Bytes that clients can still fill, after all reserves. Lower if inodes are scarce",
    ),
    (DISK_FREE_INODES, "Free inodes for the data directory. 0 if the file system has no limit"),
    (MEMTABLE_BYTES, "Bytes of changes that await a checkpoint, summed over all groups"),
    (SCRUB_PASS_AGE_SECONDS, "Seconds since the last scrub pass finished, or since startup"),
    (
        GROUPS_MOVING,
        "Raft groups whose replicas are moving. Always 0 except on the metadata leader",
    ),
    (
        DESIRED_STATE_DIFFERENCES,
        "Nodes, Raft groups or settings that differ from the desired state, by kind. Always 0 \
         except on the metadata leader",
    ),
    (DESIRED_NODES, "Nodes that the desired state lists. Always 0 except on the metadata leader"),
    (MEMBER_NODES, "Nodes that have joined the cluster. Always 0 except on the metadata leader"),
    (
        NODES_LOST,
        "Nodes that have been unreachable for longer than `cluster.replace-after`. Their replicas \
         are being replaced, unless their whole zone is down. Always 0 except on the metadata leader",
    ),
    (
        ZONE_ROUND_TRIP_SECONDS,
        "Median round-trip time from this node to the nodes of another zone. 0 if that zone is \
         unreachable or no longer exists",
    ),
    (
        ZONE_LOSS_GROUPS_AT_RISK,
        "Raft groups that are not certain to keep a quorum if the zone is lost now. Always 0 \
         except on the metadata leader of a cluster with at least two zones",
    ),
    (
        BLOBS_MISSING,
        "Blobs missing from this node's replicas. Check the node's log if the value stays above \
         0 for minutes",
    ),
    (WAITING_MESSAGES, "Messages that await an acknowledgement, in shards led by this node"),
    (WAITING_BYTES, "Bytes of messages that await an acknowledgement, in shards led by this node"),
    (DEDUP_ENTRIES, "Message ids that this node's replicas remember to detect duplicates"),
    (
        DEDUP_WINDOW_SECONDS,
        "Shortest time for which a shard on this node detects duplicate messages. It is below \
         1 hour while a shard's table of ids is full",
    ),
    (
        OLDEST_WAITING_SECONDS,
        "Age of the oldest message that awaits an acknowledgement, in shards led by this node",
    ),
    (
        REPLICA_LAG_ENTRIES,
        "Log entries that the slowest reachable voter lacks, in shards led by this node",
    ),
    (
        REPLICA_LAG_SECONDS,
        "Time for which the slowest reachable voter has lacked a log entry, in shards led by \
         this node",
    ),
    (
        UNDER_REPLICATED_SHARDS,
        "Shards led by this node that have fewer than the configured number of voters that are \
         reachable and less than 10 s behind",
    ),
    (MAILBOX_ACTORS, "Mailbox actors running on this node"),
    (
        MAILBOXES,
        "Subscribed or recently used mailboxes in shards led by this node, including idle ones \
         whose actor has stopped (at most 200,000)",
    ),
    (SESSIONS, "Client connections on this node that are subscribed to a mailbox"),
    (REQUESTS_IN_FLIGHT, "Requests in flight from this node to shard leaders"),
    (
        ENTITY_INBOX,
        "Messages waiting in entity inboxes, in shards led by this node. At 100,000, a shard \
         stops accepting messages from other shards",
    ),
    (
        ENTITY_OUTBOX,
        "Entity messages waiting to be sent to other shards, in shards led by this node",
    ),
    (
        ENTITY_IDEMPOTENCY_KEYS,
        "Idempotency keys of entity transactions (kept for 1 day), in shards led by this node. \
         At 5 million, a shard rejects new ones",
    ),
    (ENTITY_WATCHES, "Active entity watches on this node (at most 100,000)"),
    (
        PENDING_ISSUES,
        "Issues that need an operator, on this node or in shards that it leads, by reason: \
         message-refused, message-faulty, disk-space. `heliograph cluster dead-letters list` lists them",
    ),
];
/// Names and descriptions of all histograms.
pub const HISTOGRAMS: &[(&str, &str)] = &[
    (ENTRY_COMMANDS, "Commands per Raft entry"),
    (ACCEPT_SECONDS, "Time from a client's send on this node until the message is accepted"),
    (CHECKPOINT_SECONDS, "Duration of a checkpoint"),
    (KEY_RETIREMENT_SECONDS, "Time from a key rotation until the old storage keys are destroyed"),
];
/// The metrics that have a label. Each tuple holds the metric name, the label name, and the label
/// values that are exported from startup.
pub const LABELS: &[(&str, &str, &[&str])] = &[
    (
        PLACEMENT_CHANGES_TOTAL,
        "reason",
        &["replace", "evacuate", "grow", "shrink", "zones", "balance", "leaders"],
    ),
    (
        DESIRED_STATE_DIFFERENCES,
        "kind",
        &["joining-nodes", "leaving-nodes", "replicas", "zones", "leader-zones", "settings"],
    ),
    // The zones are unknown at startup. Prometheus treats an empty label as absent.
    (ZONE_ROUND_TRIP_SECONDS, "from_zone", &[""]),
    (ZONE_ROUND_TRIP_SECONDS, "to_zone", &[""]),
    (ZONE_LOSS_GROUPS_AT_RISK, "lost_zone", &[""]),
    (ALARMS, "kind", AlarmKind::NAMES),
    (SERVED_WORK_TOTAL, "unit", &["calls", "rows", "bytes"]),
    (REJECTED_TOTAL, "reason", REJECTION_REASONS),
    (CATCH_UP_BYTES_TOTAL, "peer_zone", &["same", "other"]),
    (TICKETS_TOTAL, "outcome", &["accepted", "rejected"]),
    (
        ENTITY_CHANGES_TOTAL,
        "outcome",
        &["applied", "duplicate", "conflict", "rejected", "overloaded", "unavailable"],
    ),
    (PENDING_ISSUES, "reason", &["message-refused", "message-faulty", "disk-space"]),
];
