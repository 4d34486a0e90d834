//! Interoperability tests with independent clients, whose scripts are in `node/tests/interop`.
//!
//! The clients are written from the published specifications alone. They must work on the first
//! attempt with a cluster that is configured as in the operations guide.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use crate::{
    support::{DevCluster, HttpClient, TestProcess, isolate, utf8},
    tls_cluster::{self, TlsNode},
};

/// Returns the directory in which `.ci/run` installs the scripts' Python and npm packages.
pub(crate) fn packages_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/interop")
}

/// Runs an interop script, asserts that it succeeds, and returns its standard output.
pub(crate) fn run_script(program: &str, script: &str, args: &[&str], ca_file: &Path) -> String {
    let packages = packages_dir();
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/interop").join(script);
    let home = tempfile::tempdir().unwrap();
    let output = isolate(&mut Command::new(program), home.path())
        .arg(script)
        .args(args)
        .env("PYTHONPATH", packages.join("python"))
        .env("NODE_PATH", packages.join("node_modules"))
        .env("NODE_EXTRA_CA_CERTS", ca_file)
        .output()
        .unwrap_or_else(|error| panic!("cannot run {program}: {error}"));
    assert!(output.status.success(), "{program}: {}{}", utf8(&output.stdout), utf8(&output.stderr));
    utf8(&output.stdout).trim().to_owned()
}

#[test]
#[ignore = "requires Python and Node.js with WebSocket packages"]
fn clients_written_from_mosa_spec_register_and_exchange_messages() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = tls_cluster::start(dir.path(), 397);
    nodes.iter().for_each(TlsNode::wait_until_ready);
    let ca_file = dir.path().join("tls/client-ca.crt");
    // Users often type the URL with a trailing slash.
    let gateway = |node: &TlsNode| format!("https://127.0.0.1:{}/", node.http);
    let args = [&gateway(&nodes[0]), ca_file.to_str().unwrap(), &gateway(&nodes[2])];
    let python = run_script("python3", "phone.py", &args, &ca_file);
    let node = run_script("node", "phone.js", &[&gateway(&nodes[1])], &ca_file);
    assert_eq!([python, node], ["passed"; 2]);
}

/// Runs `phone.dart` against a new TLS cluster, once for each list of additional arguments.
fn run_dart_phone(runs: &[&[&str]]) {
    let dir = tempfile::tempdir().unwrap();
    let nodes = tls_cluster::start(dir.path(), 397);
    nodes.iter().for_each(TlsNode::wait_until_ready);
    let ca_file = dir.path().join("tls/client-ca.crt");
    let gateway = format!("https://127.0.0.1:{}", nodes[0].http);
    for run in runs {
        let mut args = vec![gateway.as_str(), ca_file.to_str().unwrap()];
        args.extend_from_slice(run);
        assert_eq!(run_script("dart", "phone.dart", &args, &ca_file), "passed");
    }
}

/// The second run simulates a slow link at 5 times its speed, which takes 10 s.
#[test]
#[ignore = "requires Dart"]
fn dart_client_written_from_mosa_spec_works_on_fast_and_slow_links() {
    run_dart_phone(&[&[], &["5"]]);
}

#[test]
#[ignore = "takes a minute and requires Dart"]
fn nightly_dart_client_transfers_300_kb_at_64_kbit_per_second() {
    run_dart_phone(&[&["1"]]);
}

#[test]
#[ignore = "requires Node.js"]
fn web_app_encryption_interoperates_with_meshtastic() {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../api/frontends/web/files");
    let output = run_script("node", "web_crypto.mjs", &[page], Path::new(""));
    assert_eq!(output, "passed");
}

#[test]
#[ignore = "requires pyhpke"]
fn cli_encryption_interoperates_with_pyhpke() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start(dir.path(), 1);
    let nodes = dev.wait_until_ready();
    let args = [env!("CARGO_BIN_EXE_heliograph"), &nodes[0].url];
    let output = run_script("python3", "cli_hpke.py", &args, Path::new(""));
    assert_eq!(output, "passed");
}

#[test]
#[ignore = "requires Node.js with ts-mls"]
fn ts_mls_client_written_from_reference_takes_part_in_group() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start(dir.path(), 3);
    let nodes = dev.wait_until_ready();
    let keys = dir.path().join("users");
    let group_binary = crate::group_binary::group_binary().to_str().unwrap();
    let args = [group_binary, keys.to_str().unwrap(), &nodes[0].url, &nodes[2].url];
    assert_eq!(run_script("node", "mls_group.mjs", &args, Path::new("")), "passed");
}

#[test]
#[ignore = "requires OpenAPI client generators"]
fn clients_generated_from_openapi_exchange_messages() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start(dir.path(), 1);
    let nodes = dev.wait_until_ready();
    for (program, script) in [("python3", "generated.py"), ("node", "generated.js")] {
        let output = run_script(program, script, &[&nodes[0].url], Path::new(""));
        assert_eq!(output, "passed", "{script}");
    }
}

#[test]
#[ignore = "requires paho-mqtt and the Mosquitto clients"]
fn mqtt_listener_interoperates_with_paho() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start(dir.path(), 1);
    dev.wait_until_ready();
    let cluster = dir.path().join("cluster.json");
    let args = [cluster.to_str().unwrap()];
    let output = run_script("python3", "mqtt_clients.py", &args, Path::new(""));
    assert_eq!(output, "passed");
}

/// Follows the README in a real browser, with two users on different nodes.
#[test]
#[ignore = "requires Chromium and Playwright"]
fn two_browsers_exchange_messages_in_web_app() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start(dir.path(), 3);
    let nodes = dev.wait_until_ready();
    let output = run_script("node", "web_home.js", &[&nodes[0].url], Path::new(""));
    assert_eq!(output, "passed");
}

#[test]
#[ignore = "requires Chromium and Playwright"]
fn api_reference_sends_requests_from_browser() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start(dir.path(), 1);
    let api_key = HttpClient::new(&dev.wait_until_ready()[0].url).register("bob");
    let cluster = dir.path().join("cluster.json");
    let args = [cluster.to_str().unwrap(), &api_key];
    assert_eq!(run_script("node", "api_reference.js", &args, Path::new("")), "passed");
}

#[test]
#[ignore = "requires Chromium and Playwright"]
fn mosaic_pages_link_to_home_page() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start(dir.path(), 1);
    let nodes = dev.wait_until_ready();
    assert_eq!(run_script("node", "mosaic_pages.js", &[&nodes[0].url], Path::new("")), "passed");
}

/// Tests the Meshtastic web app in a real browser, with `heliograph radio` as a simulated radio.
#[test]
#[ignore = "requires Chromium and Playwright"]
fn web_app_exchanges_messages_with_radio() {
    let dir = tempfile::tempdir().unwrap();
    let tiles = ("HELIOGRAPH_OPERATOR__MAP_TILES", "https://tiles.example.org/{z}/{x}/{y}.png");
    let mut dev = DevCluster::start_with_env(dir.path(), 3, &[tiles]);
    let nodes = dev.wait_until_ready();
    let (name, reply) = ("Alp Hut", "Message received. Over.");
    let _radio = TestProcess::spawn(&["radio", "--name", name], dir.path());
    let args = [&nodes[0].url, name, reply];
    let output = run_script("node", "web_messages.js", &args, Path::new(""));
    assert_eq!(output, "passed");
}

#[test]
#[ignore = "requires Chromium and Playwright"]
fn web_app_shows_channels_replies_and_weather() {
    let dir = tempfile::tempdir().unwrap();
    let channels = ("HELIOGRAPH_MESH__CHANNELS", r#"[{name = "LongFast", web-access = "post"}]"#);
    let mut dev = DevCluster::start_with_env(dir.path(), 1, &[channels]);
    let nodes = dev.wait_until_ready();
    let cluster = std::fs::read(dir.path().join("cluster.json")).unwrap();
    let cluster: serde_json::Value = serde_json::from_slice(&cluster).unwrap();
    let args = [&nodes[0].url, cluster["nodes"][0]["mqtt_url"].as_str().unwrap()];
    assert_eq!(run_script("node", "web_replies.js", &args, Path::new("")), "passed");
}
