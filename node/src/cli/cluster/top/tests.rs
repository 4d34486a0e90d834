//! Tests that draw the dashboard on an in-memory terminal.

use std::{ops::ControlFlow, time::Duration};

use expect_test::expect;
use heliograph_cluster_api::admin::{Backlog, ClusterStatus, Traffic};
use ratatui::{
    Terminal,
    backend::TestBackend,
    crossterm::event::{KeyCode, KeyEvent, KeyModifiers},
};
use serde_json::json;
use tokio::time::Instant;

use super::{
    charts,
    dashboard::{Dashboard, Tab},
    view,
};

fn traffic(per_second: u64) -> Traffic {
    Traffic {
        window_seconds: 5,
        accepted: per_second * 5,
        delivered: per_second * 4,
        acknowledged: per_second * 3,
        expired: 1,
        rejected: 0,
        latency_p50_us: Some(1_500),
        latency_p99_us: Some(12_000),
        connections: per_second * 10,
    }
}

/// Returns the status of a cluster whose last node is down. That node has a replica of the last
/// shard.
fn status(nodes: u16, shards: u32) -> ClusterStatus {
    let node = |id: u16| {
        let is_up = id < nodes;
        json!({"id": id, "address": format!("relay-{id}:7400"), "zone": "a", "state": "active",
            "liveness": if is_up { "live" } else { "gone" }, "ready": is_up, "leads": 1, "holds": 3,
            "silent_ms": (!is_up).then_some(65_000), "disk_free_bytes": is_up.then_some(1 << 30),
            "traffic": is_up.then(|| traffic(id.into()))})
    };
    let backlog = |messages| Backlog { messages, bytes: messages * 500, oldest_age_seconds: 7_300 };
    let group = |id: u32| {
        let voters = [1, 2, if id == shards { nodes } else { 3 }];
        let held = voters.map(|node| json!({"node": node, "incarnation": 0}));
        let live: Vec<_> = voters.into_iter().filter(|node| *node < nodes).collect();
        let name = id.checked_sub(1).map_or("metadata".to_owned(), |it| format!("shard {it}"));
        json!({"id": id, "name": name, "leader": 1, "term": 4, "target": held, "held": held,
            "followers": [{"replica": held[1], "behind_entries": id}], "learners": [], "live": live,
            "backlog": (id > 0).then(|| backlog(id.into()))})
    };
    serde_json::from_value(json!({
        "cluster_id": "0123456789abcdef", "topology_version": 1, "answered_by": 1,
        "health": "degraded", "reasons": [format!("node {nodes} does not respond")], "moves": [],
        "nodes": (1..=nodes).map(node).collect::<Vec<_>>(),
        "groups": (0..=shards).map(group).collect::<Vec<_>>(),
        "traffic": traffic(1_200), "backlog": backlog(45_678),
    }))
    .unwrap()
}

fn dashboard(nodes: u16, shards: u32) -> Dashboard {
    Dashboard::new(status(nodes, shards), Instant::now())
}

/// Returns the screen as it looks `age` after the last status was received.
fn screen_after(dashboard: &mut Dashboard, width: u16, height: u16, age: Duration) -> String {
    let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
    let now = dashboard.received_at + age;
    terminal.draw(|frame| view::draw(frame, dashboard, now)).unwrap();
    let buffer = terminal.backend().buffer();
    let line = |y| (0..width).map(|x| buffer[(x, y)].symbol()).collect::<String>();
    (0..height).map(|y| format!("{}\n", line(y).trim_end())).collect()
}

fn screen(dashboard: &mut Dashboard, width: u16, height: u16) -> String {
    screen_after(dashboard, width, height, Duration::ZERO)
}

/// Presses keys, and then returns the first cell of each table row on a small screen.
fn rows_after(dashboard: &mut Dashboard, keys: &[KeyCode]) -> Vec<String> {
    for key in keys {
        screen(dashboard, 80, 7);
        assert_eq!(dashboard.on_key((*key).into()), ControlFlow::Continue(()));
    }
    let screen = screen(dashboard, 80, 7);
    let first_cell = |line: &str| line.split("  ").next().unwrap().to_owned();
    screen.lines().skip(4).take(2).map(first_cell).collect()
}

#[test]
fn standard_terminal_shows_charts_and_problem_nodes_first() {
    let mut dashboard = dashboard(100, 256);
    for rate in [0, 300, 600, 900, 1_200] {
        let status = ClusterStatus { traffic: Some(traffic(rate)), ..status(100, 256) };
        dashboard.on_status(status, Instant::now());
    }
    expect![[r#"
         degraded  100 nodes, 256 shards  cluster 01234567, reported by node 1
        node 100 does not respond
        Accepted 1200/s           Delivered 960/s           Acknowledged 720/s
        rejected 0/s                                        expired 0.2/s
                          █   ▄█                    █   ▄█                    █   ▄█
                          █▁▄███                    █▁▄███                    █▁▄███
        Latency p99 12 ms         Waiting 45.7k             Connections 12.0k
        p50 1.5 ms                oldest 2 h, 21.78 MiB     on 99 of 100 nodes
                          ██████                    ██████                    █   ▄█
                          ██████                    ██████                    █▁▄███

         1 Nodes  2 Shards  3 Problems (1)  1-10 of 100
        NODE  STATE      CONNS  IN/s  OUT/s  P99    LAG  LEADS  REPLICAS  DISK FREE
        100   down 65 s  -      -     -      -      -    1      3         -
        1     ready      10     1.0   0.8    12 ms  -    1      3         1.00 GiB
        2     ready      20     2.0   1.6    12 ms  256  1      3         1.00 GiB
        3     ready      30     3.0   2.4    12 ms  -    1      3         1.00 GiB
        4     ready      40     4.0   3.2    12 ms  -    1      3         1.00 GiB
        5     ready      50     5.0   4.0    12 ms  -    1      3         1.00 GiB
        6     ready      60     6.0   4.8    12 ms  -    1      3         1.00 GiB
        7     ready      70     7.0   5.6    12 ms  -    1      3         1.00 GiB
        8     ready      80     8.0   6.4    12 ms  -    1      3         1.00 GiB
        9     ready      90     9.0   7.2    12 ms  -    1      3         1.00 GiB
        q quit  Tab next list  ↑↓ PgUp PgDn scroll  ←→ sort column  r reverse
    "#]]
    .assert_eq(&screen(&mut dashboard, 80, 24));
}

#[test]
fn small_terminal_drops_bars_and_last_columns() {
    let mut dashboard = dashboard(4, 3);
    dashboard.tab = Tab::Shards;
    expect![[r#"
         degraded  4 nodes, 3 shards  cluster 01234567, re
        node 4 does not respond
        Accepted 1200/s          Delivered 960/s
        Acknowledged 720/s       Latency p99 12 ms
        Waiting 45.7k            Connections 12.0k

         1 Nodes  2 Shards  3 Problems (1)
        GROUP     STATE        LEADER  WAITING  OLDEST
        shard 2   2/3 healthy  1       3        2 h
        metadata  healthy      1       -        -
        shard 0   healthy      1       1        2 h
        shard 1   healthy      1       2        2 h

        q quit  Tab list  ↑↓ scroll  ←→ r sort
    "#]]
    .assert_eq(&screen(&mut dashboard, 50, 14));
}

#[test]
fn every_list_can_be_drawn_at_any_size() {
    let mut dashboard = dashboard(4, 3);
    for tab in Tab::ALL {
        dashboard.tab = tab;
        for width in [0, 1, 2, 23, 48, 72, 144, 400] {
            for height in [0, 1, 2, 5, 8, 13, 60] {
                let _ = dashboard.on_key(KeyCode::End.into());
                let screen = screen(&mut dashboard, width, height);
                assert!(width < 23 || height < 5 || screen.contains("q quit"), "{screen}");
            }
        }
    }
}

#[test]
fn scrolling_stops_at_both_ends() {
    use KeyCode::{Down, End, Home, PageDown, Up};
    let mut dashboard = dashboard(100, 1);
    assert_eq!(rows_after(&mut dashboard, &[Up]), ["100", "1"]);
    assert_eq!(rows_after(&mut dashboard, &[Down, PageDown]), ["3", "4"]);
    assert_eq!(rows_after(&mut dashboard, &[End, Down, Up]), ["97", "98"]);
    assert!(screen(&mut dashboard, 80, 7).contains("98-99 of 100"));
    assert_eq!(rows_after(&mut dashboard, &[Home]), ["100", "1"]);
}

#[test]
fn sorting_is_numeric_and_keeps_unknown_values_last() {
    use KeyCode::{Char, End, Right, Tab};
    let mut dashboard = dashboard(100, 256);
    assert_eq!(rows_after(&mut dashboard, &[Right]), ["99", "98"]);
    assert_eq!(rows_after(&mut dashboard, &[Char('r')]), ["1", "2"]);
    assert_eq!(rows_after(&mut dashboard, &[End]), ["99", "100"]);
    assert_eq!(rows_after(&mut dashboard, &[Tab]), ["shard 255", "metadata"]);
    assert_eq!(rows_after(&mut dashboard, &[Right, Right]), ["shard 255", "shard 254"]);
}

#[test]
fn sorted_column_is_shown_even_if_it_would_not_fit() {
    let mut dashboard = dashboard(4, 1);
    assert!(!screen(&mut dashboard, 40, 10).contains("ADDRESS"));
    rows_after(&mut dashboard, &[KeyCode::Left, KeyCode::Left]);
    assert!(screen(&mut dashboard, 40, 10).contains("relay-1:7400"));
}

#[test]
fn failed_request_keeps_last_status_until_cluster_responds() {
    let mut dashboard = dashboard(4, 1);
    let hanging = screen_after(&mut dashboard, 80, 24, Duration::from_secs(9));
    assert!(hanging.starts_with(" no response for 9 s "), "{hanging}");
    dashboard.on_error("connection refused".to_owned());
    let failed = screen(&mut dashboard, 80, 24);
    assert!(failed.contains("Retrying: connection refused"), "{failed}");
    assert!(failed.contains("down 65 s") && !failed.contains("degraded"), "{failed}");
    dashboard.on_status(status(4, 1), Instant::now());
    let recovered = screen(&mut dashboard, 80, 24);
    assert!(recovered.starts_with(" degraded ") && recovered.contains("█ █"), "{recovered}");
}

#[test]
fn problems_are_wrapped_and_cannot_control_terminal() {
    let mut dashboard = dashboard(4, 1);
    let detail = "Free some disk space \u{1b}[2J or enlarge the volume.";
    let alarms = json!([{"node": 2, "kind": "blobs-lost", "group": 1, "detail": detail}]);
    dashboard.status.alarms = serde_json::from_value(alarms).unwrap();
    dashboard.tab = Tab::Problems;
    expect![[r#"
         degraded  4 nodes, 1 shard  cluster 012
        node 4 does not respond
         1 Nodes  2 Shards  3 Problems (1)
        - node 4 does not respond

        ALARM blobs-lost (node 2, shard 0)
          Free some disk space  [2J or enlarge
          the volume.

        q quit  Tab list  ↑↓ scroll  ←→ r sort
    "#]]
    .assert_eq(&screen(&mut dashboard, 40, 10));
}

#[test]
fn q_escape_and_control_c_quit() {
    let control_c = KeyEvent::new(KeyCode::Char('c'), KeyModifiers::CONTROL);
    for key in [KeyCode::Char('q').into(), KeyCode::Esc.into(), control_c] {
        assert_eq!(dashboard(4, 1).on_key(key), ControlFlow::Break(()));
    }
}

#[test]
fn summary_marks_unknown_and_partial_values() {
    let mut status = status(4, 3);
    status.traffic = None;
    status.groups[1].backlog = None;
    expect![[r#"
        Accepted      -
        Delivered     -
        Acknowledged  -
        Latency p99   -
        Waiting       45.7k (in 2 of 3 shards)
        Connections   - (on 3 of 4 nodes)
    "#]]
    .assert_eq(&charts::format_summary(&status));
}
