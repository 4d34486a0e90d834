//! The proof of zero knowledge: what clients say is marked in every part, and goes through three nodes that log all
//! they can. No mark may stand in a log, a metric, a trace or an answer to an operator. Whoever has a node's disk and its keys
//! reads what waits, and once it is settled and the forgetting time is over finds nothing but who is registered.

mod marks;
mod thief;
mod traffic;

use std::{collections::BTreeSet, fs, io::Write as _, path::Path, sync::mpsc, time::Duration};

use rustix::process::Signal;

use self::{
    marks::{Life, Marks, Search},
    thief::Told,
    traffic::Phone,
};
use crate::{
    support::{self, Dev, HttpNode, Node},
    traces,
};

/// Of all nodes: so short that the test sees the end of some.
const SETTINGS: [(&str, &str); 5] = [
    ("HELIOGRAPH_TRACES__RATIO", "1.0"),
    ("HELIOGRAPH_LOG__LEVEL", "trace"),
    ("HELIOGRAPH_STORAGE__KEY_EPOCH", "8s"),
    ("HELIOGRAPH_STORAGE__LOG_SEGMENT_SIZE", "1MiB"),
    // Where the test has a push service.
    ("HELIOGRAPH_PUSH__NETWORKS", "[\"127.0.0.0/8\"]"),
];

/// What a thief finds who comes while the node does nothing.
fn look(node: &Node, search: &Search) -> Told {
    support::signal(node.pid, Signal::STOP);
    let told = thief::look(Path::new(&node.data_dir), search);
    support::signal(node.pid, Signal::CONT);
    told
}

/// All that nodes say to those who run them.
fn said(dir: &Path, nodes: &[Node], token: &str) -> Vec<(String, Vec<u8>)> {
    let mut said = Vec::new();
    for (number, node) in (1..).zip(nodes) {
        for name in ["log", "log.1", "heliograph.toml"] {
            if let Ok(text) = fs::read(dir.join(format!("node-{number}/{name}"))) {
                said.push((format!("{name} of node {number}"), text));
            }
        }
        let (door, admin) = (HttpNode::new(&node.url), HttpNode::new(&node.admin_url));
        for path in ["/metrics", "/readyz", "/api/v1/gateway/status", "/openapi.json"] {
            let (_, answer) = door.get(path, "").unwrap();
            said.push((format!("{path} of node {number}"), answer.to_string().into_bytes()));
        }
        for path in ["/admin/v1/status", "/admin/v1/stuck", "/admin/v1/devices"] {
            let (status, answer) = admin.get(path, token).unwrap();
            assert_eq!(status, 200, "{answer}");
            said.push((format!("{path} of node {number}"), answer.to_string().into_bytes()));
        }
    }
    said
}

/// All that a collector got, in which each step of a message must be legible.
fn traced(traces: &mpsc::Receiver<Vec<u8>>) -> (String, Vec<u8>) {
    let mut bytes = Vec::new();
    support::within(20, || {
        bytes.extend(traces.try_iter().flatten());
        let text = String::from_utf8_lossy(&bytes);
        let steps = ["accept", "store", "disk", "deliver"];
        steps.into_iter().find(|step| !text.contains(step)).map_or(Ok(()), Err)
    });
    ("traces".to_owned(), bytes)
}

#[test]
fn nobody_who_runs_a_node_learns_what_it_carries_and_it_forgets() {
    let dir = tempfile::tempdir().unwrap();
    let (url, traces) = traces::collector();
    let settings = [&SETTINGS[..], &[("HELIOGRAPH_TRACES__COLLECTOR_URL", &*url)]].concat();
    let mut dev = Dev::start_with(dir.path(), 3, &settings);
    let nodes = dev.wait_until_ready();
    let token = fs::read_to_string(dir.path().join("admin-token")).unwrap();
    let (token, mut marks) = (token.trim(), Marks::default());
    let phones = traffic::speak(&nodes, token, &mut marks);
    let search = marks.search();

    let (waits, stays) = (marks.with(Life::Message), marks.with(Life::Device));
    for node in &nodes {
        let all: BTreeSet<_> = waits.union(&stays).copied().collect();
        support::within(20, || {
            let told = look(node, &search);
            assert!(told.plain.is_subset(&stays), "not sealed: {:?}", told.places);
            assert!(told.opened.is_disjoint(&marks.with(Life::None)), "{:?}", told.places);
            if told.opened.is_superset(&all) { Ok(()) } else { Err(told) }
        });
    }

    phones.iter().for_each(Phone::take_back);
    phones.iter().for_each(Phone::settle);
    // Each node forgets from when it has heard so; what is committed the others hear with the next beat.
    support::idle(Duration::from_secs(2));
    let dooms = |node: &Node| thief::keys(&Path::new(&node.data_dir).join("keys"));
    let doomed: Vec<_> = nodes.iter().map(dooms).collect();
    for (node, mut doomed) in nodes.iter().zip(doomed) {
        let mut forget = || {
            support::within(60, || match dooms(node).keys().find(|key| doomed.contains_key(key)) {
                None => Ok(()),
                left => Err(left.copied()),
            });
            doomed = dooms(node);
            look(node, &search)
        };
        let mut told = forget();
        // What a busy machine dropped a moment later goes with the next keys.
        if told.opened != stays {
            told = forget();
        }
        assert!(told.plain.is_subset(&stays), "not sealed: {:?}", told.places);
        assert_eq!(told.opened, stays, "{:?}", told.places);
    }

    for (what, text) in said(dir.path(), &nodes, token).into_iter().chain([traced(&traces)]) {
        let lines = search.lines(&text);
        assert!(lines.is_empty(), "{what}:\n{}", lines.join("\n"));
    }
    // Whoever finds nothing must be able to: one mark in a log, and one in a file, would have been found.
    let key = phones[0].key.as_bytes();
    let log = dir.path().join("node-1/log");
    let mut log = fs::OpenOptions::new().append(true).open(log).unwrap();
    // At once: the node writes, too.
    log.write_all(format!("got {key:?}\n").as_bytes()).unwrap();
    let found = said(dir.path(), &nodes, token)
        .into_iter()
        .filter(|(_, text)| !search.lines(text).is_empty());
    assert_eq!(found.map(|(what, _)| what).collect::<Vec<_>>(), ["log of node 1"]);
    fs::write(Path::new(&nodes[0].data_dir).join("planted"), hex::encode(key)).unwrap();
    assert!(look(&nodes[0], &search).plain.contains("bob's API key"));
}
