//! The proof of zero knowledge: what clients say is marked in every part, and goes through three nodes that log all
//! they can. No mark may stand in a log, a metric, a trace or an answer to an operator. Whoever has a node's disk and its keys
//! reads what waits, and once it is settled and the forgetting time is over finds nothing but who is registered.

mod canary;
mod disk_scanner;
mod workload;

use std::{collections::BTreeSet, fs, io::Write as _, path::Path, sync::mpsc, time::Duration};

use rustix::process::Signal;

use self::{
    canary::{Canaries, Matcher, Retention},
    disk_scanner::ScanResult,
    workload::TestDevice,
};
use crate::{
    support::{self, DevCluster, DevNode, HttpClient},
    telemetry::traces,
};

/// Of all nodes: so short that the test sees the end of some.
const SETTINGS: [(&str, &str); 5] = [
    ("HELIOGRAPH_TRACES__SAMPLE_RATIO", "1.0"),
    ("HELIOGRAPH_LOG__LEVEL", "trace"),
    ("HELIOGRAPH_STORAGE__KEY_ROTATION_INTERVAL", "8s"),
    ("HELIOGRAPH_STORAGE__LOG_SEGMENT_SIZE", "1MiB"),
    // Where the test has a push service.
    ("HELIOGRAPH_PUSH__ALLOWED_PRIVATE_NETWORKS", "[\"127.0.0.0/8\"]"),
];

/// What a thief finds who comes while the node does nothing.
fn scan_node(node: &DevNode, matcher: &Matcher) -> ScanResult {
    support::signal(node.pid, Signal::STOP);
    let scan = disk_scanner::scan(Path::new(&node.data_dir), matcher);
    support::signal(node.pid, Signal::CONT);
    scan
}

/// All that nodes say to those who run them.
fn collect_operator_output(dir: &Path, nodes: &[DevNode], token: &str) -> Vec<(String, Vec<u8>)> {
    let mut outputs = Vec::new();
    for (number, node) in (1..).zip(nodes) {
        for name in ["log", "log.1", "heliograph.toml"] {
            if let Ok(text) = fs::read(dir.join(format!("node-{number}/{name}"))) {
                outputs.push((format!("{name} of node {number}"), text));
            }
        }
        let (client, admin) = (HttpClient::new(&node.url), HttpClient::new(&node.admin_url));
        for path in ["/metrics", "/readyz", "/api/v1/gateway/status", "/openapi.json"] {
            let (_, response) = client.get(path, "").unwrap();
            outputs.push((format!("{path} of node {number}"), response.to_string().into_bytes()));
        }
        for path in ["/admin/v1/status", "/admin/v1/stuck", "/admin/v1/devices"] {
            let (status, response) = admin.get(path, token).unwrap();
            assert_eq!(status, 200, "{response}");
            outputs.push((format!("{path} of node {number}"), response.to_string().into_bytes()));
        }
    }
    outputs
}

/// All that a collector got, in which each step of a message must be legible.
fn collect_traces(traces: &mpsc::Receiver<Vec<u8>>) -> (String, Vec<u8>) {
    let mut bytes = Vec::new();
    support::eventually(20, || {
        bytes.extend(traces.try_iter().flatten());
        let text = String::from_utf8_lossy(&bytes);
        let steps = ["accept", "store", "disk", "deliver"];
        steps.into_iter().find(|step| !text.contains(step)).map_or(Ok(()), Err)
    });
    ("traces".to_owned(), bytes)
}

#[test]
fn client_data_never_leaks_and_is_erased_after_ack() {
    let dir = tempfile::tempdir().unwrap();
    let (url, traces) = traces::start_collector();
    let settings = [&SETTINGS[..], &[("HELIOGRAPH_TRACES__COLLECTOR_URL", &*url)]].concat();
    let mut dev = DevCluster::start_with_env(dir.path(), 3, &settings);
    let nodes = dev.wait_until_ready();
    let token = fs::read_to_string(dir.path().join("admin-token")).unwrap();
    let (token, mut canaries) = (token.trim(), Canaries::default());
    let devices = workload::run_workload(&nodes, token, &mut canaries);
    let matcher = canaries.matcher();

    let (message_canaries, device_canaries) =
        (canaries.names_with(Retention::Message), canaries.names_with(Retention::Device));
    for node in &nodes {
        let expected: BTreeSet<_> = message_canaries.union(&device_canaries).copied().collect();
        support::eventually(20, || {
            let scan = scan_node(node, &matcher);
            assert!(scan.plaintext.is_subset(&device_canaries), "not sealed: {:?}", scan.locations);
            assert!(
                scan.decrypted.is_disjoint(&canaries.names_with(Retention::Never)),
                "{:?}",
                scan.locations
            );
            if scan.decrypted.is_superset(&expected) { Ok(()) } else { Err(scan) }
        });
    }

    devices.iter().for_each(TestDevice::cancel_sent);
    devices.iter().for_each(TestDevice::ack_all);
    // Each node forgets from when it has heard so; what is committed the others hear with the next beat.
    support::idle(Duration::from_secs(2));
    let current_keys =
        |node: &DevNode| disk_scanner::read_keys(&Path::new(&node.data_dir).join("keys"));
    let old_keys: Vec<_> = nodes.iter().map(current_keys).collect();
    for (node, mut old_keys) in nodes.iter().zip(old_keys) {
        let mut scan_after_key_rotation = || {
            support::eventually(60, || {
                match current_keys(node).keys().find(|key| old_keys.contains_key(key)) {
                    None => Ok(()),
                    remaining => Err(remaining.copied()),
                }
            });
            old_keys = current_keys(node);
            scan_node(node, &matcher)
        };
        let mut scan = scan_after_key_rotation();
        // What a busy machine dropped a moment later goes with the next keys.
        if scan.decrypted != device_canaries {
            scan = scan_after_key_rotation();
        }
        assert!(scan.plaintext.is_subset(&device_canaries), "not sealed: {:?}", scan.locations);
        assert_eq!(scan.decrypted, device_canaries, "{:?}", scan.locations);
    }

    for (source, text) in collect_operator_output(dir.path(), &nodes, token)
        .into_iter()
        .chain([collect_traces(&traces)])
    {
        let lines = matcher.matching_lines(&text);
        assert!(lines.is_empty(), "{source}:\n{}", lines.join("\n"));
    }
    // Whoever finds nothing must be able to: one mark in a log, and one in a file, would have been found.
    let key = devices[0].key.as_bytes();
    let log = dir.path().join("node-1/log");
    let mut log = fs::OpenOptions::new().append(true).open(log).unwrap();
    // At once: the node writes, too.
    log.write_all(format!("got {key:?}\n").as_bytes()).unwrap();
    let found = collect_operator_output(dir.path(), &nodes, token)
        .into_iter()
        .filter(|(_, text)| !matcher.matching_lines(text).is_empty());
    assert_eq!(found.map(|(source, _)| source).collect::<Vec<_>>(), ["log of node 1"]);
    fs::write(Path::new(&nodes[0].data_dir).join("planted"), hex::encode(key)).unwrap();
    assert!(scan_node(&nodes[0], &matcher).plaintext.contains("bob's API key"));
}
