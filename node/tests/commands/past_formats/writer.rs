//! Has the binary of a release write the server fixtures of its format.
//!
//! ```sh
//! HELIOGRAPH_FIXTURE_BINARY=/path/to/heliograph HELIOGRAPH_FIXTURE_DIR=fixtures/format-3 \
//!   cargo test -p heliograph-node --test commands -- --ignored manual_write_server_fixtures
//! ```
//!
//! A relative directory starts at the repository's root. The writer needs GNU tar and Pebble.

use std::{collections::BTreeSet, env, fs, path::Path, process::Command};

use heliograph_testkit::{eventually_blocking, secs};

use super::{
    checkpoint::Checkpoint,
    fixture_node::fixture,
    replay::{Endpoints, Exchange, Port, Recording},
    workload::Workload,
};
use crate::{
    accounting::tour::{MESH_CONFIG, SECRET, SHARDS, Tour, TourOptions},
    support::{self, HttpClient, utf8},
    tls::acme::start_pebble,
    tls_cluster::HOST,
};

/// The files that the writer creates.
const FILES: [&str; 6] = [
    "backup.key",
    "backup.tar.gz",
    "backup.responses.json",
    "data-dir.tar.gz",
    "data-dir.responses.json",
    "entity-kinds.json",
];

/// The node writes no checkpoint after the last backup, and deletes most of its log before it.
const HOOKS: &str = "checkpoint-age = '1h'\nlog-segment-size = '64KiB'\nsnapshot-log-size = '1B'\n";

/// The reads of the tour that are not recorded. The first two show no stored data, and timers
/// change the order of the third.
const SKIPPED: [&str; 3] = ["/challenge?", "/gateway/status", "/mesh/messages/changes"];
/// The fields of responses that do not show stored data, separated by spaces, for the requests that
/// contain a text.
const VOLATILE: &[(&str, &str)] = &[
    // Texts for people, and cursors, which are opaque.
    ("", "title detail advice effect next"),
    // Estimates that depend on the layout of the rows.
    ("", "disk_bytes allowance_bytes"),
    ("/admin/v1/status", "nodes groups traffic backlog topology_version health moves progress"),
    ("/admin/v1/status", "upgrade alarms reasons answered_by desired"),
    // These change within a minute, when a message to a radio is late or gets no response.
    ("/mesh/", "is_waiting_for_radio"),
    ("/mesh/messages/", "is_late seq"),
    ("/mesh/inbox", "after"),
    ("/mesh/webhooks", "failures"),
    // A gateway's queue also holds the node's own periodic packets.
    ("/mesh/gateways", "waiting waiting_since airtime_seconds"),
];
/// The further fields that a restore changes, as `docs/reference/epochs.md` describes.
const CHANGED_BY_RESTORE: &[(&str, &str)] = &[
    ("/admin/v1/status", "cluster_id instance_id restored"),
    ("/key-packages", "single_use"),
    ("/mesh/", "epoch"),
];

#[test]
#[ignore = "writes fixtures"]
fn manual_write_server_fixtures() {
    let variable = |name: &str| env::var(name).unwrap_or_else(|_| panic!("set {name}"));
    let to = fixture("..").join(variable("HELIOGRAPH_FIXTURE_DIR"));
    for path in FILES.map(|name| to.join(name)) {
        assert!(!path.exists(), "{} exists, and fixtures are never regenerated", path.display());
    }
    let mut tour = Tour::start(TourOptions {
        binary: variable("HELIOGRAPH_FIXTURE_BINARY").into(),
        is_compact: true,
        hooks: HOOKS.to_owned(),
    });
    obtain_acme_certificate(&mut tour);
    let mut workload = Workload::run(&tour);
    let keygen = ["backup", "keygen", "--private-key-file", &tour.path("backup.key")];
    let public_key = utf8(&tour.command().args(keygen).output().unwrap().stdout);
    let back_up = |flag: &str, name: &str| {
        let (path, key) = (tour.path(name), public_key.trim());
        tour.operate(&format!("backup {flag} {path} --public-key {key}"))
    };
    // The first backup gives the second one a row that describes the last backup.
    back_up("--into", "backups");
    record(&tour, &workload, "backup", &[VOLATILE, CHANGED_BY_RESTORE].concat());
    back_up("--to", "backup");
    workload.run_after_backup();
    record(&tour, &workload, "data-dir", VOLATILE);
    tour.node.kill();

    fs::remove_dir_all(tour.data_dir().join("ballast")).unwrap();
    pack(&tour.data_dir(), &tour.path("data-dir.tar.gz"));
    pack(tour.path("backup").as_ref(), &tour.path("backup.tar.gz"));
    let kinds = Checkpoint::read(&tour.data_dir(), SHARDS).entity_kinds();
    fs::write(tour.path("entity-kinds.json"), format!("{:?}\n", Vec::from_iter(kinds))).unwrap();
    fs::create_dir_all(&to).unwrap();
    for name in FILES {
        fs::write(to.join(name), fs::read(tour.path(name)).unwrap()).unwrap();
    }
    let log = tour.node.log();
    let types = log.split("row_type=\"").skip(1).flat_map(|rest| rest.split('"').next());
    println!("The node has written these row types: {:#?}", BTreeSet::from_iter(types));
}

/// Runs the node with ACME until it has stored an account and a certificate.
fn obtain_acme_certificate(tour: &mut Tour) {
    let (dir, port) = (tour.path(""), tour.client.address().port());
    let (acme_port, _, _pebble) = start_pebble(dir.as_ref(), port, port);
    let acme = format!(
        "\n[outbound]\nca-file = 'client-ca.crt'\n\
         [acme]\nnames = ['{HOST}']\ndirectory = 'https://127.0.0.1:{acme_port}/dir'\n"
    );
    tour.node.stop();
    tour.restart_with(|config| config.replace("tls = \"off\"\n", "") + &acme);
    let admin = HttpClient { address: tour.admin };
    eventually_blocking(secs(150), || match admin.get("/admin/v1/status", SECRET) {
        Some((200, status)) if status.to_string().contains(r#""kind":"acme""#) => Ok(()),
        other => Err(other),
    });
    tour.node.stop();
    tour.restart_with(str::to_owned);
    tour.wait_until_ready();
}

/// Writes `NAME.responses.json`, with the responses to the reads of the tour and of the workload.
fn record(tour: &Tour, workload: &Workload<'_>, name: &str, volatile: &[(&str, &str)]) {
    let (client, admin, mosaic) = (tour.client.address(), tour.admin, tour.mosaic);
    let node = Endpoints { client, admin, mosaic, admin_token: SECRET, clock_offset_secs: 0 };
    let reads = tour.reads.borrow();
    let reads = reads.iter().filter(|(request, _)| !SKIPPED.iter().any(|it| request.contains(it)));
    let reads = reads.map(|(request, token)| Exchange::http(Port::Client, token, request));
    let mut seen = BTreeSet::new();
    let mut reads = Vec::from_iter(reads.chain(workload.reads.iter().cloned()));
    reads.retain(|read| seen.insert(serde_json::to_string(read).unwrap()));
    // The status `delivered` is not stored, so the mailboxes must be read before it.
    reads.sort_by_key(|read| !read.request.contains("/messages/receive/"));
    let record = |read: &Exchange| {
        let fields = volatile.iter().filter(|(text, _)| read.request.contains(text));
        let fields = Vec::from_iter(fields.flat_map(|(_, names)| names.split(' ')));
        read.clone().record(&node, &fields)
    };
    // The first read can change the data, as when it marks a file as downloaded.
    for read in &reads {
        read.send(&node);
    }
    tour.wait_until_ready();
    let recording = Recording {
        exchanges: reads.iter().map(record).collect(),
        clock_ms: (support::unix_seconds() + 1) * 1000,
        shards: SHARDS,
        mesh_config: MESH_CONFIG.to_owned(),
        values: workload.values.clone(),
    };
    let text = serde_json::to_string_pretty(&recording).unwrap();
    fs::write(tour.path(&format!("{name}.responses.json")), text + "\n").unwrap();
}

/// Packs the contents of `dir`, without the names of this machine's users.
fn pack(dir: &Path, archive: &str) {
    let mut tar = Command::new("tar");
    tar.args(["--sort=name", "--owner=0", "--group=0", "--numeric-owner", "-czf", archive, "-C"]);
    let output = tar.arg(dir).arg(".").output().unwrap();
    assert!(output.status.success(), "{output:?}");
}
