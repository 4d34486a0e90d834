//! Formats the cluster status as aligned text tables.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    iter::once,
};

use heliograph_cluster_api::{
    SettingValues,
    admin::{
        CertificateKind, ClusterStatus, Comparison, DesiredStatus, LinkState, Liveness, NodeNumber,
        NodeStatus, RaftGroupStatus, ReplicaStatus, UpgradeStatus, ZoneLink, ZoneStatus,
    },
};
use indicatif::HumanBytes;

use super::wait_condition::removal_blocker;
use crate::{
    cli::{console::plural, table::format_table},
    clock,
    pki::certificate::EXPIRY_WARNING_DAYS,
};

/// The status lists every Raft group only if the cluster has at most this many groups. Otherwise it
/// lists only unhealthy groups, so that problems do not scroll off the screen.
const MAX_LISTED_HEALTHY_GROUPS: usize = 4;

/// Remaining validity, in days, below which an ACME certificate is overdue for renewal. The
/// Prometheus alert uses the same value.
///
/// The cluster renews ACME certificates when a third of their lifetime remains, which can be less
/// than the usual warning period.
const ACME_WARNING_DAYS: u64 = 7;

/// A footnote in the cluster status that explains replica names such as `2#1`, which
/// [`format_replicas`] produces. The number after `#` increases when the replica is discarded and
/// copied again. The footnote is printed only if the status contains such a name.
const INCARNATION_LEGEND: &str = "\nReplicas are listed by node id. 2#1 is incarnation 1 of the \
    replica on node 2.\nThe incarnation increases when a replica is re-seeded.\n";

/// Formats the full cluster status. `now` is in seconds since the Unix epoch.
pub(super) fn format_status(status: &ClusterStatus, now: u64) -> String {
    let mut text = String::new();
    // Writing into a string cannot fail.
    let _ = writeln!(
        text,
        "cluster {}: {}, {}, {}\n",
        status.cluster_id,
        status.health,
        plural(status.nodes.len(), "node"),
        plural(status.groups.len(), "group")
    );
    if !status.reasons.is_empty() {
        text += "Why the cluster is not healthy:\n";
        text.extend(status.reasons.iter().map(|reason| format!("  - {reason}\n")));
        text.push('\n');
    }
    text += &format_alarms(status);
    text += &format_nodes(&status.nodes);
    let blockers = status.nodes.iter().filter_map(|node| removal_blocker(status, node.id));
    text.extend(blockers.map(|reason| reason + "\n"));
    text += &format_certificates(&status.nodes, now);
    text.extend(status.upgrade.as_ref().map(format_upgrade));
    text.push('\n');
    text += &format_zones(status);
    text.extend(status.desired.as_ref().map(format_desired));
    text += &format_groups(&status.groups);
    if let Some(split) = status.split {
        let is_listed = status.groups.len() > usize::from(split.new_shard) + 1;
        let phase = if is_listed { "switching" } else { "preparing" };
        let _ = writeln!(
            text,
            "\nsplitting shard {} to create shard {}: {phase}",
            split.shard, split.new_shard
        );
    }
    if !status.moves.is_empty() {
        text.push('\n');
        text += &format_moves(status);
    }
    if text.as_bytes().windows(2).any(|pair| pair[0].is_ascii_digit() && pair[1] == b'#') {
        text += INCARNATION_LEGEND;
    }
    text
}

/// Formats the section "Zones", which is empty if no node has a zone.
fn format_zones(status: &ClusterStatus) -> String {
    let Some(summary) = &status.zone_summary else { return String::new() };
    let header = ["ZONE", "REACHABLE NODES", "LEADERS", "LEADER PREFERENCE", "SURVIVES ITS LOSS"];
    let row = |zone: &ZoneStatus| {
        vec![
            zone.name.clone(),
            format!("{} of {}", zone.live.len(), zone.nodes.len()),
            zone.leader_count.to_string(),
            or_dash(zone.leader_preference),
            zone.survives_loss.to_string(),
        ]
    };
    let table = format_table(header, status.zones.iter().map(row));
    // Print one sentence per line, so that the text fits a terminal.
    let mut text = format!("Zones\n{table}{}\n\n", summary.replace(". ", ".\n"));
    if !status.zone_links.is_empty() {
        text += &format_round_trips(&status.zones, &status.zone_links);
        text.push('\n');
    }
    text
}

/// Formats the round-trip times as a table with one row and one column for each zone.
fn format_round_trips(zones: &[ZoneStatus], links: &[ZoneLink]) -> String {
    let cell = |row: &String, column: &String| {
        let (from, to) = (row.min(column), row.max(column));
        let link = links.iter().find(|link| link.from == *from && link.to == *to);
        match link.map(|link| (link.state, link.round_trip_us)) {
            None => "-".to_owned(),
            Some((_, Some(micros))) => format!("{:.1} ms", micros as f64 / 1e3),
            Some((LinkState::Unreachable, None)) => "unreachable".to_owned(),
            Some((_, None)) => "unknown".to_owned(),
        }
    };
    let names = || zones.iter().map(|zone| &zone.name);
    let row = |row: &String| once(row.clone()).chain(names().map(|to| cell(row, to))).collect();
    format_table(once("ROUND TRIP").chain(names().map(String::as_str)), names().map(row))
}

/// Formats the desired state beside the actual state. Lists a setting only if it differs.
fn format_desired(desired: &DesiredStatus) -> String {
    let shown = || desired.comparisons.iter().filter(|it| !(it.is_setting() && it.is_equal()));
    let rows = shown().map(|it| vec![it.key.clone(), it.desired.clone(), it.actual.clone()]);
    let table = shown().next().map(|_| format_table(["KEY", "DESIRED", "ACTUAL"], rows));
    let mut text = table.unwrap_or_default();
    text.extend(desired.waiting.iter().map(|reason| format!("waiting: {reason}\n")));
    if shown().any(Comparison::is_setting) {
        text +=
            "`cluster set` has changed these settings; the next `cluster apply` restores them\n";
    } else if desired.converged {
        text += "the cluster has reached the desired state\n";
    }
    text + "\n"
}

/// Formats the cluster settings as a table of names, values and descriptions.
pub(super) fn format_settings(settings: &SettingValues) -> String {
    let rows = settings.texts().map(|(it, text)| vec![it.name().into(), text, it.summary().into()]);
    format_table(["SETTING", "VALUE", "DESCRIPTION"], rows)
}

/// Formats the cluster's active alarms as text. Alarms that have the same kind and description are
/// merged into one entry, which lists all affected nodes and groups.
fn format_alarms(status: &ClusterStatus) -> String {
    let mut merged = BTreeMap::<_, (BTreeSet<_>, BTreeSet<_>)>::new();
    for alarm in &status.alarms {
        let (nodes, groups) =
            merged.entry((alarm.kind, alarm.detail.replace('\n', "\n  "))).or_default();
        nodes.insert(alarm.node);
        groups.extend(alarm.group);
    }
    let entry = |((kind, detail), (nodes, groups)): (_, (BTreeSet<NodeNumber>, BTreeSet<u32>))| {
        let nodes = nodes.iter().map(|node| format!("node {node}"));
        let groups = status.groups.iter().filter(|group| groups.contains(&group.id));
        let scope: Vec<_> = nodes.chain(groups.map(|group| group.name.clone())).collect();
        format!("ALARM {kind} ({})\n  {detail}\n\n", scope.join(", "))
    };
    merged.into_iter().map(entry).collect()
}

fn format_nodes(nodes: &[NodeStatus]) -> String {
    let header = [
        "NODE",
        "ADDRESS",
        "ZONE",
        "STATE",
        "LIVENESS",
        "LEADERS",
        "REPLICAS",
        "DISK FREE",
        "LOG SIZE",
        "VERSION",
    ];
    let rows = nodes.iter().map(|node| {
        let silence = node.silent_ms.map_or(String::new(), |ms| format!(" {}s", ms / 1000));
        let liveness = match node.liveness {
            Liveness::Gone => "unreachable".to_owned(),
            liveness => liveness.to_string(),
        };
        vec![
            node.id.to_string(),
            node.address.clone(),
            if node.zone.is_empty() { "-".to_owned() } else { node.zone.clone() },
            node.state.to_string(),
            format!("{liveness}{silence}"),
            node.leader_count.to_string(),
            node.replica_count.to_string(),
            or_dash(node.disk_free_bytes.map(HumanBytes)),
            or_dash(node.log_bytes.map(HumanBytes)),
            or_dash(node.version.as_ref()),
        ]
    });
    let mut text = format_table(header, rows);
    for node in nodes.iter().filter(|node| !node.ready) {
        let reason = node.reason.as_deref().unwrap_or("reason unknown");
        let _ = writeln!(text, "node {} is not ready: {reason}", node.id);
    }
    text
}

/// Formats one line for each kind of TLS certificate. The line names the node whose certificate of
/// that kind expires first.
fn format_certificates(nodes: &[NodeStatus], now: u64) -> String {
    use CertificateKind::{Acme, Ca, Client, Peer};
    let line = |kind| {
        let expiries = nodes.iter().filter_map(|node| {
            Some((node.certificates.iter().find(|it| it.kind == kind)?.not_after, node.id))
        });
        let (not_after, node) = expiries.min()?;
        let advice = match (kind, not_after.saturating_sub(now) / clock::SECS_PER_DAY) {
            (_, EXPIRY_WARNING_DAYS..) | (Acme, ACME_WARNING_DAYS..) => "",
            (Acme, _) => ": check the node logs for renewal errors",
            (Ca, _) => ": rotate the certificate authority (docs/guides/certificates.md)",
            (Peer | Client, _) => {
                ": renew it (if init-tls issued it, run `heliograph init-tls --dir . --renew` in \
                 the directory that holds the CA)"
            }
        };
        Some(format!(
            "next {kind} certificate to expire: node {node}, {}{advice}\n",
            format_expiry(not_after, now)
        ))
    };
    [Peer, Ca, Client, Acme].into_iter().filter_map(line).collect()
}

/// Formats the time until a certificate expires. Both arguments are in seconds since the Unix
/// epoch.
pub(super) fn format_expiry(not_after: u64, now: u64) -> String {
    match not_after.checked_sub(now) {
        Some(remaining) => format!("expires in {}", plural(remaining / clock::SECS_PER_DAY, "day")),
        None => "expired".to_owned(),
    }
}

fn format_upgrade(UpgradeStatus { older, unreachable }: &UpgradeStatus) -> String {
    let state = match (older.as_slice(), unreachable.as_slice()) {
        ([], []) => {
            "can be finished: run `heliograph cluster finish-upgrade` (prevents rollback)".into()
        }
        ([], unreachable) => {
            format!("is in progress: node {} is unreachable", format_node_ids(unreachable))
        }
        (older, _) => {
            format!("is in progress: node {} runs an older release", format_node_ids(older))
        }
    };
    format!("the upgrade {state}\n")
}

fn is_healthy(group: &RaftGroupStatus) -> bool {
    // Compare the planned replicas with the current voters, ignoring their order. The order shows
    // the preferred leader, which can change without moving any replica.
    let is_in_place = group.target.len() == group.voters.len()
        && group.target.iter().all(|replica| group.voters.contains(replica));
    let voters = group.voters.len().max(group.configured_voters);
    group.leader.is_some() && group.healthy().count() == voters && is_in_place
}

fn format_groups(groups: &[RaftGroupStatus]) -> String {
    let healthy = groups.iter().filter(|group| is_healthy(group)).count();
    let show_all = groups.len() <= MAX_LISTED_HEALTHY_GROUPS;
    let listed: Vec<_> = groups.iter().filter(|group| show_all || !is_healthy(group)).collect();
    let mut text = String::new();
    if !listed.is_empty() {
        let header = ["GROUP", "LEADER", "TERM", "COMMIT INDEX", "VOTERS", "REACHABLE", "LEARNERS"];
        let rows = listed.iter().map(|group| {
            vec![
                group.name.clone(),
                group.leader.map_or("none".to_owned(), |leader| leader.to_string()),
                group.term.to_string(),
                or_dash(group.commit_index),
                format_replicas(&group.voters),
                format!("{} of {}", group.live.len(), group.voters.len()),
                format_replicas(&group.learners.iter().map(|l| l.replica).collect::<Vec<_>>()),
            ]
        });
        text += &format_table(header, rows);
    }
    let _ = writeln!(text, "{healthy} of {} groups have a leader and all voters", groups.len());
    text + &format_blocked_groups(groups)
}

/// Formats lines that name the nodes that Raft groups need in order to elect a leader. This applies
/// to groups that have no leader and have corrupt replicas, which cannot vote.
fn format_blocked_groups(groups: &[RaftGroupStatus]) -> String {
    let mut counts: BTreeMap<(String, String), usize> = BTreeMap::new();
    for group in groups.iter().filter(|g| g.leader.is_none() && !g.corrupt.is_empty()) {
        let is_missing = |replica: &&ReplicaStatus| {
            !group.live.contains(&replica.node) && !group.corrupt.contains(&replica.node)
        };
        let missing: Vec<_> = group.voters.iter().filter(is_missing).map(|r| r.node).collect();
        let nodes = (format_node_ids(&missing), format_node_ids(&group.corrupt));
        *counts.entry(nodes).or_default() += 1;
    }
    let line = |((missing, corrupt), count): (&(String, String), &usize)| match count {
        _ if missing.is_empty() => {
            format!("{count} group(s) have no leader: the replicas on node {corrupt} are corrupt\n")
        }
        1 => format!(
            "1 group is waiting for node {missing}: its replica on node {corrupt} is corrupt\n"
        ),
        _ => format!(
            "{count} groups are waiting for node {missing}: their replicas on node {corrupt} \
             are corrupt\n"
        ),
    };
    counts.iter().map(line).collect()
}

fn format_node_ids(nodes: &[NodeNumber]) -> String {
    nodes.iter().map(NodeNumber::to_string).collect::<Vec<_>>().join(",")
}

fn format_moves(status: &ClusterStatus) -> String {
    let rows = status.moves.iter().map(|it| {
        let group = status.groups.iter().find(|group| group.id == it.group);
        let name = group.map_or(it.group.to_string(), |group| group.name.clone());
        let (to, from) = (format_replicas(&it.adding), format_replicas(&it.removing));
        vec![name, to, from, or_dash(it.behind_entries)]
    });
    format_table(["MOVING GROUP", "TO", "FROM", "ENTRIES BEHIND"], rows)
}

fn format_replicas(replicas: &[ReplicaStatus]) -> String {
    let format_replica = |replica: &ReplicaStatus| match replica.incarnation {
        0 => replica.node.to_string(),
        incarnation => format!("{}#{incarnation}", replica.node),
    };
    format_list(&Vec::from_iter(replicas.iter().map(format_replica)))
}

/// Joins `items` with commas. Returns a dash if there are none.
pub(super) fn format_list(items: &[impl ToString]) -> String {
    or_dash(items.iter().map(ToString::to_string).reduce(|text, item| text + "," + &item))
}

/// Formats a table cell, which shows a dash for a missing value.
pub(super) fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or("-".to_owned(), |value| value.to_string())
}

#[cfg(test)]
mod tests {
    use heliograph_cluster_api::admin::CertificateExpiry;
    use serde_json::json;

    use super::*;

    fn group(id: u32, name: &str, leader: Option<u16>, live: &[u16]) -> serde_json::Value {
        let held = json!([{"node": 1, "incarnation": 0}, {"node": 2, "incarnation": 3}]);
        json!({"id": id, "name": name, "leader": leader, "term": 4, "target": held, "held": held,
            "learners": [], "commit_index": 77, "live": live})
    }

    fn sample_status() -> ClusterStatus {
        let node = |id: u16, ready: bool| {
            json!({"id": id, "address": format!("relay-{id}.example.org:7400"), "zone": "",
                "state": "active", "liveness": if ready { "live" } else { "gone" },
                "silent_ms": (!ready).then_some(65_500), "version": ready.then_some("0.1.0"),
                "ready": ready, "reason": (!ready).then_some("no response"),
                "leads": 2, "holds": 2, "disk_free_bytes": 1u64 << 30, "log_bytes": null})
        };
        serde_json::from_value(json!({
            "cluster_id": "ab", "topology_version": 1, "answered_by": 1, "health": "degraded",
            "nodes": [node(1, true), node(2, false)],
            "groups": [group(0, "metadata", Some(1), &[1]), group(1, "shard 0", None, &[])],
            "moves": [{"group": 1, "adding": [{"node": 3, "incarnation": 0}], "removing": [],
                "behind_entries": 12}],
        }))
        .unwrap()
    }

    #[test]
    fn status_renders_as_aligned_tables() {
        let expected = "\
cluster ab: degraded, 2 nodes, 2 groups

NODE  ADDRESS                   ZONE  STATE   LIVENESS         LEADERS  REPLICAS  DISK FREE  LOG SIZE  VERSION
1     relay-1.example.org:7400  -     active  live             2        2         1.00 GiB   -         0.1.0
2     relay-2.example.org:7400  -     active  unreachable 65s  2        2         1.00 GiB   -         -
node 2 is not ready: no response

GROUP     LEADER  TERM  COMMIT INDEX  VOTERS  REACHABLE  LEARNERS
metadata  1       4     77            1,2#3   1 of 2     -
shard 0   none    4     77            1,2#3   0 of 2     -
0 of 2 groups have a leader and all voters

MOVING GROUP  TO  FROM  ENTRIES BEHIND
shard 0       3   -     12

Replicas are listed by node id. 2#1 is incarnation 1 of the replica on node 2.
The incarnation increases when a replica is re-seeded.
";
        assert_eq!(format_status(&sample_status(), 0), expected);
    }

    #[test]
    fn zones_render_with_survival_and_round_trip_times() {
        let zone = |name: &str, live: &[u16], preference: Option<u8>, survives: &str| {
            json!({"name": name, "nodes": [1], "live": live, "unreachable": live.is_empty(),
                "leads": live.len(), "leader_preference": preference, "survives_loss": survives,
                "groups_at_risk": 0})
        };
        let zones = [
            zone("a", &[1], Some(1), "no"),
            zone("b", &[1], None, "unknown"),
            zone("c", &[], None, "yes"),
        ];
        let links = json!([
            {"from": "a", "to": "b", "state": "connected", "round_trip_us": 30_240},
            {"from": "a", "to": "c", "state": "unreachable"},
            {"from": "b", "to": "c", "state": "unknown"},
        ]);
        let status = ClusterStatus {
            zones: serde_json::from_value(json!(zones)).unwrap(),
            zone_links: serde_json::from_value(links).unwrap(),
            zone_summary: Some("This is the result. This is the advice.".to_owned()),
            ..sample_status()
        };
        let expected = "

Zones
ZONE  REACHABLE NODES  LEADERS  LEADER PREFERENCE  SURVIVES ITS LOSS
a     1 of 1           1        1                  no
b     1 of 1           1        -                  unknown
c     0 of 1           0        -                  yes
This is the result.
This is the advice.

ROUND TRIP  a            b        c
a           -            30.2 ms  unreachable
b           30.2 ms      -        unknown
c           unreachable  unknown  -

GROUP ";
        let text = format_status(&status, 0);
        assert!(text.contains(expected), "{text}");
    }

    #[test]
    fn identical_alarms_are_printed_once() {
        let alarm = |node: u16| json!({"node": node, "kind": "blobs-lost", "group": 1, "detail": "Restore a backup."});
        let alarms = serde_json::from_value(json!([alarm(1), alarm(2)])).unwrap();
        let text = format_status(&ClusterStatus { alarms, ..sample_status() }, 0);
        let expected = "\nALARM blobs-lost (node 1, node 2, shard 0)\n  Restore a backup.\n\nNODE";
        assert!(text.contains(expected), "{text}");
    }

    #[test]
    fn status_shows_earliest_expiry_per_certificate_kind() {
        let mut sample = sample_status();
        let expiry = |kind, day: u64| CertificateExpiry { kind, not_after: day * 86_400 };
        sample.nodes[0].certificates =
            vec![expiry(CertificateKind::Peer, 100), expiry(CertificateKind::Acme, 25)];
        sample.nodes[1].certificates = vec![expiry(CertificateKind::Peer, 50)];
        let output_contains =
            |now: u64, line: &str| format_status(&sample, now * 86_400).contains(line);
        assert!(output_contains(
            10,
            "next peer certificate to expire: node 2, expires in 40 days\n"
        ));
        assert!(output_contains(
            10,
            "next acme certificate to expire: node 1, expires in 15 days\n"
        ));
        assert!(output_contains(
            21,
            "expires in 29 days: renew it (if init-tls issued it, run `heliograph init-tls"
        ));
        assert!(output_contains(26, "node 1, expired: check the node logs"));
    }

    #[test]
    fn status_shows_what_blocks_upgrade() {
        let output_contains = |older, unreachable, line: &str| {
            let upgrade = Some(UpgradeStatus { older, unreachable });
            format_status(&ClusterStatus { upgrade, ..sample_status() }, 0).contains(line)
        };
        assert!(output_contains(vec![1], vec![2], "in progress: node 1 runs an older release"));
        assert!(output_contains(vec![], vec![2], "in progress: node 2 is unreachable"));
        assert!(output_contains(
            vec![],
            vec![],
            "can be finished: run `heliograph cluster finish-upgrade`"
        ));
    }

    #[test]
    fn status_shows_why_node_cannot_leave() {
        use heliograph_cluster_api::admin::NodeState;
        let mut sample = sample_status();
        sample.nodes[0].state = NodeState::Leaving;
        let output_contains =
            |sample: &ClusterStatus, line: &str| format_status(sample, 0).contains(line);
        assert!(output_contains(&sample, "node 1 cannot leave: too few other nodes"));
        let third = NodeStatus { id: 3, ..sample.nodes[1].clone() };
        sample.nodes.push(third);
        sample.nodes[1].liveness = Liveness::Live;
        assert!(output_contains(&sample, "waiting for node 3, which is unreachable"));
        sample.nodes[2].liveness = Liveness::Live;
        sample.nodes[2].state = NodeState::Draining;
        assert!(
            !output_contains(&sample, "cannot leave"),
            "a replica move in progress should not count as blocked"
        );
        sample.moves.clear();
        assert!(output_contains(&sample, "waiting for node 3, which is drained"));
    }

    #[test]
    fn group_health_ignores_voter_order() {
        let mut group = RaftGroupStatus { live: vec![1, 2], ..sample_status().groups.remove(0) };
        group.target.reverse();
        assert!(is_healthy(&group));
        group.target.pop();
        assert!(!is_healthy(&group));
    }

    #[test]
    fn leaderless_corrupt_groups_name_missing_node() {
        let mut sample = sample_status();
        let group = |id| serde_json::from_value(group(id, "shard", None, &[])).unwrap();
        sample.groups = (0..17).map(group).collect();
        assert_eq!(format_blocked_groups(&sample.groups), "");
        sample.groups.iter_mut().for_each(|group| group.corrupt = vec![2]);
        let expected = "17 groups are waiting for node 1: their replicas on node 2 are corrupt\n";
        assert_eq!(format_blocked_groups(&sample.groups), expected);
        sample.groups.iter_mut().for_each(|group| group.corrupt = vec![1, 2]);
        assert!(format_blocked_groups(&sample.groups).starts_with("17 group(s) have no leader"));
    }

    #[test]
    fn many_healthy_groups_collapse_to_one_line() {
        let mut sample = sample_status();
        let group = |id| serde_json::from_value(group(id, "shard", Some(1), &[1, 2])).unwrap();
        sample.groups = (0..17).map(group).collect();
        assert_eq!(format_groups(&sample.groups), "17 of 17 groups have a leader and all voters\n");
    }
}
