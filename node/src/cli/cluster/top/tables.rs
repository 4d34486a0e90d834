//! The dashboard's lists of nodes, shards and problems.

use std::cmp::Reverse;

use heliograph_cluster_api::admin::{
    ClusterStatus, Liveness, NodeState, NodeStatus, RaftGroupStatus, ReplicaLag,
};
use indicatif::HumanBytes;

use super::charts::{UNKNOWN, format_age, format_count, format_latency, format_rate};
use crate::cli::{cluster::render, console::sanitize};

/// The columns of the node table. A narrow terminal drops columns from the end.
pub(super) const NODE_COLUMNS: &[&str] = &[
    "NODE",
    "STATE",
    "CONNS",
    "IN/s",
    "OUT/s",
    "P99",
    "LAG",
    "LEADS",
    "REPLICAS",
    "DISK FREE",
    "ZONE",
    "VERSION",
    "ADDRESS",
];
/// The columns of the shard table. A narrow terminal drops columns from the end.
pub(super) const SHARD_COLUMNS: &[&str] =
    &["GROUP", "STATE", "LEADER", "WAITING", "OLDEST", "LAG", "SIZE", "VOTERS", "TERM"];

/// The severity of the state of a node or a shard, from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Severity {
    Critical,
    Warning,
    /// A planned change is in progress.
    Info,
    Healthy,
}

/// The value by which a cell is sorted. Each kind sorts its most interesting values first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum SortKey {
    Severity(Severity),
    Ascending(u64),
    Descending(Reverse<u64>),
    Text(String),
    Unknown,
}

pub(super) struct Cell {
    pub(super) text: String,
    key: SortKey,
}

impl Cell {
    fn text(text: &str) -> Self {
        match text {
            "" => Self::unknown(),
            _ => Self { text: sanitize(text), key: SortKey::Text(text.to_owned()) },
        }
    }

    fn unknown() -> Self {
        Self { text: UNKNOWN.to_owned(), key: SortKey::Unknown }
    }

    /// Creates a cell whose lowest value is sorted first.
    fn ascending(value: Option<u64>, format: impl FnOnce(u64) -> String) -> Self {
        let cell = |value| Self { text: format(value), key: SortKey::Ascending(value) };
        value.map_or_else(Self::unknown, cell)
    }

    /// Creates a cell whose highest value is sorted first.
    fn descending(value: Option<u64>, format: impl FnOnce(u64) -> String) -> Self {
        let cell = |value| Self { text: format(value), key: SortKey::Descending(Reverse(value)) };
        value.map_or_else(Self::unknown, cell)
    }
}

pub(super) struct Row {
    pub(super) severity: Severity,
    pub(super) cells: Vec<Cell>,
}

/// The order of a table's rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Sort {
    pub(super) column: usize,
    pub(super) is_reversed: bool,
}

impl Sort {
    /// Sorts by state, which is the second column of both tables.
    pub(super) const PROBLEMS_FIRST: Self = Self { column: 1, is_reversed: false };

    /// Sorts `rows`. Unknown values come last in both directions.
    pub(super) fn apply(self, rows: &mut [Row]) {
        rows.sort_by(|a, b| {
            let (a, b) = (&a.cells[self.column].key, &b.cells[self.column].key);
            let is_known = *a != SortKey::Unknown && *b != SortKey::Unknown;
            if self.is_reversed && is_known { b.cmp(a) } else { a.cmp(b) }
        });
    }
}

pub(super) fn node_rows(status: &ClusterStatus) -> Vec<Row> {
    let row = |node: &NodeStatus| {
        let (severity, state) = node_state(node, status);
        let traffic = node.traffic;
        let rate = |count| format_rate(count, traffic.map_or(1, |it| it.window_seconds));
        let followers = status.groups.iter().flat_map(|group| &group.followers);
        let own = followers.filter(|lag| lag.replica.node == node.id);
        let lag = own.filter_map(|lag| lag.behind_entries).max();
        let cells = vec![
            Cell::ascending(Some(node.id.into()), |id| id.to_string()),
            Cell { text: state, key: SortKey::Severity(severity) },
            Cell::descending(traffic.map(|it| it.connections), format_count),
            Cell::descending(traffic.map(|it| it.accepted), rate),
            Cell::descending(traffic.map(|it| it.delivered), rate),
            Cell::descending(traffic.and_then(|it| it.latency_p99_us), format_latency),
            Cell::descending(lag, format_count),
            Cell::descending(Some(node.leader_count.into()), format_count),
            Cell::descending(Some(node.replica_count.into()), format_count),
            Cell::ascending(node.disk_free_bytes, format_bytes),
            Cell::text(&node.zone),
            Cell::text(node.version.as_deref().unwrap_or_default()),
            Cell::text(&node.address),
        ];
        Row { severity, cells }
    };
    status.nodes.iter().map(row).collect()
}

fn node_state(node: &NodeStatus, status: &ClusterStatus) -> (Severity, String) {
    let silence = node.silent_ms.map_or(String::new(), |ms| format!(" {}", format_age(ms / 1000)));
    let has_alarm = status.alarms.iter().any(|alarm| alarm.node == node.id);
    let mut unhealthy = status.groups.iter().flat_map(|group| &group.unhealthy);
    match (node.state, node.liveness) {
        (NodeState::Invited, _) => (Severity::Info, node.state.to_string()),
        (_, Liveness::Gone) => (Severity::Critical, format!("down{silence}")),
        (_, Liveness::Suspected) => (Severity::Warning, format!("down{silence}")),
        _ if has_alarm => (Severity::Warning, "alarm".to_owned()),
        (state, _) if state != NodeState::Active => (Severity::Info, state.to_string()),
        _ if !node.ready => (Severity::Warning, "not ready".to_owned()),
        _ if unhealthy.any(|it| it.node == node.id) => (Severity::Warning, "unhealthy".to_owned()),
        _ => (Severity::Healthy, "ready".to_owned()),
    }
}

pub(super) fn shard_rows(status: &ClusterStatus) -> Vec<Row> {
    let row = |group: &RaftGroupStatus| {
        let (severity, state) = group_state(group, status);
        let oldest = group.backlog.filter(|it| it.messages > 0).map(|it| it.oldest_age_seconds);
        let voters: Vec<_> = group.voters.iter().map(|voter| voter.node.to_string()).collect();
        let cells = vec![
            Cell::ascending(Some(group.id.into()), |_| sanitize(&group.name)),
            Cell { text: state, key: SortKey::Severity(severity) },
            Cell::ascending(group.leader.map(u64::from), |id| id.to_string()),
            Cell::descending(group.backlog.map(|it| it.messages), format_count),
            Cell::descending(oldest, format_age),
            lag_cell(&group.followers),
            Cell::descending(group.backlog.map(|it| it.bytes), format_bytes),
            Cell::text(&voters.join(",")),
            Cell::descending(Some(group.term), |term| term.to_string()),
        ];
        Row { severity, cells }
    };
    status.groups.iter().map(row).collect()
}

/// Shows how many log entries the slowest follower lacks, and which node it is on.
fn lag_cell(followers: &[ReplicaLag]) -> Cell {
    let lags = followers.iter().filter_map(|lag| Some((lag.behind_entries?, lag.replica.node)));
    let Some((entries, node)) = lags.max() else { return Cell::unknown() };
    Cell::descending(Some(entries), |entries| match entries {
        0 => "0".to_owned(),
        _ => format!("{} (node {node})", format_count(entries)),
    })
}

fn group_state(group: &RaftGroupStatus, status: &ClusterStatus) -> (Severity, String) {
    let (healthy, wanted) =
        (group.healthy().count(), group.voters.len().max(group.configured_voters));
    if group.leader.is_none() {
        (Severity::Critical, "no leader".to_owned())
    } else if healthy < wanted {
        (Severity::Warning, format!("{healthy}/{wanted} healthy"))
    } else if status.moves.iter().any(|moving| moving.group == group.id) {
        (Severity::Info, "moving".to_owned())
    } else {
        (Severity::Healthy, "healthy".to_owned())
    }
}

fn format_bytes(bytes: u64) -> String {
    HumanBytes(bytes).to_string()
}

/// Returns the lines of the problem list: the reasons why the cluster is not healthy, followed by
/// the details of its alarms.
pub(super) fn problem_lines(status: &ClusterStatus) -> Vec<String> {
    let mut lines: Vec<_> = status.reasons.iter().map(|reason| format!("- {reason}")).collect();
    let alarms = render::format_alarms(status);
    if !alarms.is_empty() {
        lines.push(String::new());
        lines.extend(alarms.trim_end().lines().map(str::to_owned));
    }
    lines
}
