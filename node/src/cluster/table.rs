//! Status for people: short aligned tables.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
};

use heliograph_contracts::{
    Setting,
    admin::{
        CertificateKind, ClusterStatus, GroupStatus, NodeNumber, NodeStatus, ReplicaStatus, Upgrade,
    },
};
use indicatif::HumanBytes;

use crate::{clock, pki::certificate::WARNING_DAYS};

/// The most groups that are shown one by one when they are well: more would scroll the trouble away.
const WELL_GROUPS_MAX: usize = 4;

/// Days before its end at which a certificate by ACME is overdue, as the alert has it: the cluster
/// renews it with a third of its time left, which may be less than a month.
const ACME_WARNING_DAYS: u64 = 7;

/// The whole status at `now`, in seconds since the Unix epoch.
pub(super) fn status(status: &ClusterStatus, now: u64) -> String {
    let mut text = String::new();
    // Writing into a string cannot fail.
    let _ = writeln!(
        text,
        "cluster {}: {}, {} nodes, {} groups\n",
        status.cluster_id,
        status.health,
        status.nodes.len(),
        status.groups.len()
    );
    if !status.reasons.is_empty() {
        text += "Why the cluster is not healthy:\n";
        text.extend(status.reasons.iter().map(|reason| format!("  - {reason}\n")));
        text.push('\n');
    }
    text += &alarms(status);
    text += &nodes(&status.nodes);
    let obstacles = status.nodes.iter().filter_map(|node| super::goal::obstacle(status, node.id));
    text.extend(obstacles.map(|why| why + "\n"));
    text += &certificates(&status.nodes, now);
    text.extend(status.upgrade.as_ref().map(upgrade));
    text.push('\n');
    text += &groups(&status.groups);
    if !status.moves.is_empty() {
        text.push('\n');
        text += &moves(status);
    }
    text
}

/// All settings at `settings`, each with what it is.
pub(super) fn settings(settings: &[Setting]) -> String {
    let mut rows = vec![["SETTING", "VALUE", "WHAT IT IS"].map(str::to_owned).to_vec()];
    rows.extend(settings.iter().map(|setting| {
        let about = Setting::ALL.iter().find(|(name, _)| *name == setting.name());
        let about = about.map_or("", |(_, about)| about.trim());
        vec![setting.name().to_owned(), setting.text(), about.to_owned()]
    }));
    table(&rows)
}

/// Lists the active alarms. Alarms with the same kind and detail share one entry.
fn alarms(status: &ClusterStatus) -> String {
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

fn nodes(nodes: &[NodeStatus]) -> String {
    let mut rows = vec![
        [
            "NODE",
            "ADDRESS",
            "ZONE",
            "STATE",
            "LIVE",
            "LEADS",
            "HOLDS",
            "DISK FREE",
            "LOG",
            "VERSION",
        ]
        .map(str::to_owned)
        .to_vec(),
    ];
    let bytes = |bytes: Option<u64>| bytes.map_or("-".to_owned(), |b| HumanBytes(b).to_string());
    for node in nodes {
        let silent = node.silent_ms.map_or(String::new(), |ms| format!(" {}s", ms / 1000));
        rows.push(vec![
            node.id.to_string(),
            node.address.clone(),
            if node.zone.is_empty() { "-".to_owned() } else { node.zone.clone() },
            node.state.to_string(),
            format!("{}{silent}", node.liveness),
            node.leads.to_string(),
            node.holds.to_string(),
            bytes(node.disk_free_bytes),
            bytes(node.log_bytes),
            node.version.clone().unwrap_or("-".to_owned()),
        ]);
    }
    let mut text = table(&rows);
    for node in nodes.iter().filter(|node| !node.ready) {
        let reason = node.reason.as_deref().unwrap_or("it is not ready");
        let _ = writeln!(text, "node {} does not serve: {reason}", node.id);
    }
    text
}

/// Of each kind the one that ends first.
fn certificates(nodes: &[NodeStatus], now: u64) -> String {
    use CertificateKind::{Acme, Ca, Client, Peer};
    let line = |kind| {
        let ends = nodes.iter().filter_map(|node| {
            Some((node.certificates.iter().find(|one| one.kind == kind)?.end, node.id))
        });
        let (end, node) = ends.min()?;
        let advice = match (kind, end.saturating_sub(now) / clock::DAY) {
            (_, WARNING_DAYS..) | (Acme, ACME_WARNING_DAYS..) => "",
            (Acme, _) => ": the nodes' logs say why it is not renewed",
            (Ca, _) => ": change the authority (docs/operations.md, Certificates)",
            (Peer | Client, _) => ": renew it, with `heliograph init-tls --renew` if that made it",
        };
        Some(format!(
            "the first {kind} certificate, of node {node}, {}{advice}\n",
            ending(end, now)
        ))
    };
    [Peer, Ca, Client, Acme].into_iter().filter_map(line).collect()
}

/// What is to be said at `now` of a certificate with this end.
pub(super) fn ending(end: u64, now: u64) -> String {
    match end.checked_sub(now) {
        Some(left) => format!("ends in {} days", left / clock::DAY),
        None => "has ended".to_owned(),
    }
}

fn upgrade(Upgrade { older, silent }: &Upgrade) -> String {
    let how = match (older.as_slice(), silent.as_slice()) {
        ([], []) => "can be finished: `heliograph cluster finish-upgrade` ends the way back".into(),
        ([], silent) => format!("is under way: node {} does not answer", list(silent)),
        (older, _) => format!("is under way: node {} runs an older release", list(older)),
    };
    format!("an upgrade {how}\n")
}

fn is_well(group: &GroupStatus) -> bool {
    // In any order: the preferred leader changes without a move.
    let is_in_place = group.target.len() == group.held.len()
        && group.target.iter().all(|replica| group.held.contains(replica));
    let voters = group.held.len().max(group.configured_voters);
    group.leader.is_some() && group.healthy().count() == voters && is_in_place
}

fn groups(groups: &[GroupStatus]) -> String {
    let well = groups.iter().filter(|group| is_well(group)).count();
    let shows_all = groups.len() <= WELL_GROUPS_MAX;
    let shown: Vec<_> = groups.iter().filter(|group| shows_all || !is_well(group)).collect();
    let mut text = String::new();
    if !shown.is_empty() {
        let head = ["GROUP", "LEADER", "TERM", "COMMITTED", "VOTERS", "ANSWER", "LEARNERS"];
        let mut rows = vec![head.map(str::to_owned).to_vec()];
        rows.extend(shown.iter().map(|group| {
            vec![
                group.name.clone(),
                group.leader.map_or("none".to_owned(), |leader| leader.to_string()),
                group.term.to_string(),
                group.commit_index.map_or("-".to_owned(), |index| index.to_string()),
                replicas(&group.held),
                format!("{} of {}", group.live.len(), group.held.len()),
                replicas(&group.learners.iter().map(|l| l.replica).collect::<Vec<_>>()),
            ]
        }));
        text += &table(&rows);
    }
    let _ = writeln!(text, "{well} of {} groups have a leader and all voters", groups.len());
    text + &waiting(groups)
}

/// For whom groups without a leader wait, where replicas that are there have no say.
fn waiting(groups: &[GroupStatus]) -> String {
    let mut alike: BTreeMap<(String, String), usize> = BTreeMap::new();
    for group in groups.iter().filter(|g| g.leader.is_none() && !g.damaged.is_empty()) {
        let is_missing = |replica: &&ReplicaStatus| {
            !group.live.contains(&replica.node) && !group.damaged.contains(&replica.node)
        };
        let missing: Vec<_> = group.held.iter().filter(is_missing).map(|r| r.node).collect();
        *alike.entry((list(&missing), list(&group.damaged))).or_default() += 1;
    }
    let line = |((missing, damaged), count): (&(String, String), &usize)| {
        format!(
            "{count} groups wait for node {missing}: their replicas on node {damaged} are damaged\n"
        )
    };
    alike.iter().map(line).collect()
}

fn list(nodes: &[NodeNumber]) -> String {
    nodes.iter().map(NodeNumber::to_string).collect::<Vec<_>>().join(",")
}

fn moves(status: &ClusterStatus) -> String {
    let names: BTreeMap<u32, &str> =
        status.groups.iter().map(|group| (group.id, group.name.as_str())).collect();
    let mut rows = vec![["MOVING", "TO", "FROM", "ENTRIES BEHIND"].map(str::to_owned).to_vec()];
    rows.extend(status.moves.iter().map(|moving| {
        vec![
            names.get(&moving.group).map_or(moving.group.to_string(), |name| (*name).to_owned()),
            replicas(&moving.adding),
            replicas(&moving.removing),
            moving.behind_entries.map_or("-".to_owned(), |entries| entries.to_string()),
        ]
    }));
    table(&rows)
}

fn replicas(replicas: &[ReplicaStatus]) -> String {
    let one = |replica: &ReplicaStatus| match replica.incarnation {
        0 => replica.node.to_string(),
        life => format!("{}.{life}", replica.node),
    };
    match replicas {
        [] => "-".to_owned(),
        replicas => replicas.iter().map(one).collect::<Vec<_>>().join(","),
    }
}

/// Columns as wide as their widest cell, two spaces between them.
pub(super) fn table(rows: &[Vec<String>]) -> String {
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let width = |column: usize| {
        rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max()
    };
    let widths: Vec<usize> = (0..columns).map(|column| width(column).unwrap_or(0)).collect();
    let mut text = String::new();
    for row in rows {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}"));
        text += cells.collect::<Vec<_>>().join("  ").trim_end();
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use heliograph_contracts::admin::CertificateEnd;
    use serde_json::json;

    use super::*;

    fn group(id: u32, name: &str, leader: Option<u16>, live: &[u16]) -> serde_json::Value {
        let held = json!([{"node": 1, "incarnation": 0}, {"node": 2, "incarnation": 3}]);
        json!({"id": id, "name": name, "leader": leader, "term": 4, "target": held, "held": held,
            "learners": [], "commit_index": 77, "live": live})
    }

    fn example() -> ClusterStatus {
        let node = |id: u16, ready: bool| {
            json!({"id": id, "address": format!("relay-{id}.example.org:7400"), "zone": "",
                "state": "active", "liveness": if ready { "live" } else { "gone" },
                "silent_ms": (!ready).then_some(65_500), "version": ready.then_some("0.1.0"),
                "ready": ready, "reason": (!ready).then_some("it does not answer"),
                "leads": 2, "holds": 2, "disk_free_bytes": 1u64 << 30, "log_bytes": null})
        };
        serde_json::from_value(json!({
            "cluster_id": "ab", "topology_version": 1, "answered_by": 1, "health": "degraded",
            "nodes": [node(1, true), node(2, false)],
            "groups": [group(0, "meta", Some(1), &[1]), group(1, "shard 0", None, &[])],
            "moves": [{"group": 1, "adding": [{"node": 3, "incarnation": 0}], "removing": [],
                "behind_entries": 12}],
        }))
        .unwrap()
    }

    #[test]
    fn a_person_reads_aligned_tables() {
        let expected = "\
cluster ab: degraded, 2 nodes, 2 groups

NODE  ADDRESS                   ZONE  STATE   LIVE      LEADS  HOLDS  DISK FREE  LOG  VERSION
1     relay-1.example.org:7400  -     active  live      2      2      1.00 GiB   -    0.1.0
2     relay-2.example.org:7400  -     active  gone 65s  2      2      1.00 GiB   -    -
node 2 does not serve: it does not answer

GROUP    LEADER  TERM  COMMITTED  VOTERS  ANSWER  LEARNERS
meta     1       4     77         1,2.3   1 of 2  -
shard 0  none    4     77         1,2.3   0 of 2  -
0 of 2 groups have a leader and all voters

MOVING   TO  FROM  ENTRIES BEHIND
shard 0  3   -     12
";
        assert_eq!(status(&example(), 0), expected);
    }

    #[test]
    fn identical_alarms_are_printed_once() {
        let alarm = |node: u16| json!({"node": node, "kind": "blobs-lost", "group": 1, "detail": "Restore a backup."});
        let alarms = serde_json::from_value(json!([alarm(1), alarm(2)])).unwrap();
        let text = status(&ClusterStatus { alarms, ..example() }, 0);
        let expected = "\nALARM blobs-lost (node 1, node 2, shard 0)\n  Restore a backup.\n\nNODE";
        assert!(text.contains(expected), "{text}");
    }

    #[test]
    fn the_first_certificate_that_ends_is_named() {
        let mut example = example();
        let ends = |kind, day: u64| CertificateEnd { kind, end: day * 86_400 };
        example.nodes[0].certificates =
            vec![ends(CertificateKind::Peer, 100), ends(CertificateKind::Acme, 25)];
        example.nodes[1].certificates = vec![ends(CertificateKind::Peer, 50)];
        let says = |now: u64, line: &str| status(&example, now * 86_400).contains(line);
        assert!(says(10, "the first peer certificate, of node 2, ends in 40 days\n"));
        assert!(says(10, "the first acme certificate, of node 1, ends in 15 days\n"));
        assert!(says(21, "ends in 29 days: renew it, with `heliograph init-tls --renew`"));
        assert!(says(26, "of node 1, has ended: the nodes' logs say why"));
    }

    #[test]
    fn an_upgrade_says_what_it_waits_for() {
        let says = |older, silent, line: &str| {
            let upgrade = Some(Upgrade { older, silent });
            status(&ClusterStatus { upgrade, ..example() }, 0).contains(line)
        };
        assert!(says(vec![1], vec![2], "under way: node 1 runs an older release"));
        assert!(says(vec![], vec![2], "under way: node 2 does not answer"));
        assert!(says(vec![], vec![], "can be finished: `heliograph cluster finish-upgrade`"));
    }

    #[test]
    fn a_node_that_cannot_leave_says_why() {
        use heliograph_contracts::admin::{Liveness, NodeState};
        let mut example = example();
        example.nodes[0].state = NodeState::Leaving;
        let says = |example: &ClusterStatus, line: &str| status(example, 0).contains(line);
        assert!(says(&example, "node 1 cannot leave: too few other nodes"));
        let third = NodeStatus { id: 3, ..example.nodes[1].clone() };
        example.nodes.push(third);
        example.nodes[1].liveness = Liveness::Live;
        assert!(says(&example, "it waits for node 3, which does not answer"));
        example.nodes[2].liveness = Liveness::Live;
        example.nodes[2].state = NodeState::Draining;
        assert!(!says(&example, "cannot leave"), "a replica is on its way");
        example.moves.clear();
        assert!(says(&example, "it waits for node 3, which is drained"));
    }

    #[test]
    fn a_group_is_well_whichever_of_its_voters_is_to_lead() {
        let mut group = GroupStatus { live: vec![1, 2], ..example().groups.remove(0) };
        group.target.reverse();
        assert!(is_well(&group));
        group.target.pop();
        assert!(!is_well(&group));
    }

    #[test]
    fn groups_say_for_whom_they_wait() {
        let mut example = example();
        let group = |id| serde_json::from_value(group(id, "shard", None, &[])).unwrap();
        example.groups = (0..17).map(group).collect();
        assert_eq!(waiting(&example.groups), "");
        example.groups.iter_mut().for_each(|group| group.damaged = vec![2]);
        let expected = "17 groups wait for node 1: their replicas on node 2 are damaged\n";
        assert_eq!(waiting(&example.groups), expected);
    }

    #[test]
    fn many_groups_that_are_well_are_one_line() {
        let mut example = example();
        let group = |id| serde_json::from_value(group(id, "shard", Some(1), &[1, 2])).unwrap();
        example.groups = (0..17).map(group).collect();
        assert_eq!(groups(&example.groups), "17 of 17 groups have a leader and all voters\n");
    }
}
