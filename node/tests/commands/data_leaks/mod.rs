//! Checks that client data does not leak into telemetry and is erased from disk.
//!
//! Every field that clients send contains a canary, a unique string. The requests go through three
//! nodes that log at trace level. No canary may appear in a log, a metric, a trace or an admin
//! response.
//!
//! An attacker with a node's disk and storage keys can read pending messages. After the messages
//! are acknowledged and the keys have rotated, only device registrations may remain readable.

mod canary;
mod disk_scanner;
mod workload;

use std::{collections::BTreeSet, fs, io::Write as _, path::Path, sync::mpsc, time::Duration};

use heliograph_testkit::{eventually_blocking, secs};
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

/// Settings for all nodes of the test cluster. Storage keys rotate often and log segments are
/// small, so that old keys and old segments are deleted during the test.
const SETTINGS: [(&str, &str); 5] = [
    ("HELIOGRAPH_TRACES__SAMPLE_RATIO", "1.0"),
    ("HELIOGRAPH_LOG__LEVEL", "trace"),
    ("HELIOGRAPH_STORAGE__KEY_ROTATION_INTERVAL", "8s"),
    ("HELIOGRAPH_TEST_HOOKS__LOG_SEGMENT_SIZE", "1MiB"),
    // The test's fake push service listens on loopback.
    ("HELIOGRAPH_PUSH__ALLOWED_PRIVATE_NETWORKS", "[\"127.0.0.0/8\"]"),
];

/// Pauses a node's process and searches its data directory for canaries (the unique marker strings
/// in the test's client data).
fn scan_node(node: &DevNode, matcher: &Matcher) -> ScanResult {
    support::signal(node.pid, Signal::STOP);
    let scan = disk_scanner::scan(Path::new(&node.data_dir), matcher);
    support::signal(node.pid, Signal::CONT);
    scan
}

/// Returns each node's logs, configuration, metrics and admin responses, labeled by source.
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
            // A scan pauses its node, so a shard may still be electing a new leader.
            let response =
                eventually_blocking(secs(60), || match admin.get(path, token).unwrap() {
                    (200, response) => Ok(response),
                    failure => Err(failure),
                });
            outputs.push((format!("{path} of node {number}"), response.to_string().into_bytes()));
        }
    }
    outputs
}

/// Returns the traces that the collector received. Waits until they include every step of a
/// message's delivery.
fn collect_traces(traces: &mpsc::Receiver<Vec<u8>>) -> (String, Vec<u8>) {
    let mut bytes = Vec::new();
    eventually_blocking(secs(20), || {
        bytes.extend(traces.try_iter().flatten());
        let text = String::from_utf8_lossy(&bytes);
        let steps = ["accept", "store", "disk", "deliver"];
        steps.into_iter().find(|step| !text.contains(step)).map_or(Ok(()), Err)
    });
    ("traces".to_owned(), bytes)
}

/// Waits until the node's disk has all expected canaries, and checks how they are stored.
fn wait_until_stored(node: &DevNode, canaries: &Canaries, matcher: &Matcher) {
    let (message_canaries, device_canaries) =
        (canaries.names_with(Retention::Message), canaries.names_with(Retention::Device));
    let expected: BTreeSet<_> = message_canaries.union(&device_canaries).copied().collect();
    eventually_blocking(secs(120), || {
        let scan = scan_node(node, matcher);
        assert!(
            scan.plaintext.is_subset(&device_canaries),
            "message data is stored unencrypted: {:?}",
            scan.locations
        );
        let never_stored = canaries.names_with(Retention::Never);
        assert!(scan.decrypted.is_disjoint(&never_stored), "{:?}", scan.locations);
        let missing: Vec<_> = expected.difference(&scan.decrypted).copied().collect();
        if missing.is_empty() {
            return Ok(());
        }
        // A scan pauses the node, so give the node time to catch up before the next scan.
        support::idle(secs(5));
        Err(missing)
    });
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

    let device_canaries = canaries.names_with(Retention::Device);
    for node in &nodes {
        wait_until_stored(node, &canaries, &matcher);
    }

    devices.iter().for_each(TestDevice::cancel_sent);
    devices.iter().for_each(TestDevice::ack_all);
    // Wait until every node has applied the acknowledgments. Followers learn of a commit with the
    // next heartbeat.
    support::idle(Duration::from_secs(2));
    let current_keys =
        |node: &DevNode| disk_scanner::read_keys(&Path::new(&node.data_dir).join("keys"));
    let old_keys: Vec<_> = nodes.iter().map(current_keys).collect();
    for (node, mut old_keys) in nodes.iter().zip(old_keys) {
        let mut scan_after_key_rotation = || {
            eventually_blocking(secs(60), || {
                match current_keys(node).keys().find(|key| old_keys.contains_key(key)) {
                    None => Ok(()),
                    remaining => Err(remaining.copied()),
                }
            });
            old_keys = current_keys(node);
            scan_node(node, &matcher)
        };
        let mut scan = scan_after_key_rotation();
        // A busy node may delete data just after a rotation of the storage keys. That data stays
        // readable until the next rotation, so scan once more.
        if scan.decrypted != device_canaries {
            scan = scan_after_key_rotation();
        }
        assert!(
            scan.plaintext.is_subset(&device_canaries),
            "message data is stored unencrypted: {:?}",
            scan.locations
        );
        assert_eq!(scan.decrypted, device_canaries, "{:?}", scan.locations);
    }

    let output = collect_operator_output(dir.path(), &nodes, token);
    for (source, text) in output.into_iter().chain([collect_traces(&traces)]) {
        let lines = matcher.matching_lines(&text);
        assert!(lines.is_empty(), "{source}:\n{}", lines.join("\n"));
    }
    // Check that this test can detect a leak. Write a device's API key into a node's log and into a
    // data file. The search must find the key in both places.
    let key = devices[0].key.as_bytes();
    let log = dir.path().join("node-1/log");
    let mut log = fs::OpenOptions::new().append(true).open(log).unwrap();
    // Use a single write, because the node appends to the same file.
    log.write_all(format!("got {key:?}\n").as_bytes()).unwrap();
    let found = collect_operator_output(dir.path(), &nodes, token)
        .into_iter()
        .filter(|(_, text)| !matcher.matching_lines(text).is_empty());
    assert_eq!(found.map(|(source, _)| source).collect::<Vec<_>>(), ["log of node 1"]);
    fs::write(Path::new(&nodes[0].data_dir).join("planted"), hex::encode(key)).unwrap();
    assert!(scan_node(&nodes[0], &matcher).plaintext.contains("bob's API key"));
}
