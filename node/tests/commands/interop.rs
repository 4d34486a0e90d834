//! Interoperability tests with independent clients, whose scripts are in `node/tests/interop`.
//!
//! The clients are written from the published specifications alone. They must work on the first
//! attempt with a cluster that is configured as in the operations guide.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use crate::{
    support::{self, DevCluster, TestProcess, utf8},
    tls_cluster::{self, TlsNode},
};

/// Returns the directory in which `.ci/run` installs the scripts' Python and npm packages.
pub(crate) fn packages_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/interop")
}

/// Runs an interop script, asserts that it succeeds, and returns its standard output. Returns
/// `None` if `program` or `required_package` is not installed.
pub(crate) fn run_script(
    program: &str,
    script: &str,
    required_package: &str,
    args: &[&str],
    ca_file: &Path,
) -> Option<String> {
    let packages = packages_dir();
    if !support::is_installed(program) || !packages.join(required_package).exists() {
        eprintln!("skipped: {program} or {required_package} is not installed");
        return None;
    }
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/interop").join(script);
    let output = Command::new(program)
        .arg(script)
        .args(args)
        .env("PYTHONPATH", packages.join("python"))
        .env("NODE_PATH", packages.join("node_modules"))
        .env("NODE_EXTRA_CA_CERTS", ca_file)
        .output()
        .unwrap();
    assert!(output.status.success(), "{program}: {}{}", utf8(&output.stdout), utf8(&output.stderr));
    Some(utf8(&output.stdout).trim().to_owned())
}

#[test]
fn clients_written_from_mosa_spec_register_and_exchange_messages() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = tls_cluster::start(dir.path(), 397);
    nodes.iter().for_each(TlsNode::wait_until_ready);
    let ca_file = dir.path().join("tls/client-ca.crt");
    // Users often type the URL with a trailing slash.
    let gateway = |node: &TlsNode| format!("https://127.0.0.1:{}/", node.http);
    let args = [&gateway(&nodes[0]), ca_file.to_str().unwrap(), &gateway(&nodes[2])];
    let python = run_script("python3", "phone.py", "python/websockets", &args, &ca_file);
    let node = run_script("node", "phone.js", "node_modules/ws", &[&gateway(&nodes[1])], &ca_file);
    for output in [python, node].into_iter().flatten() {
        assert_eq!(output, "passed");
    }
}

#[test]
fn web_app_encryption_interoperates_with_pyhpke() {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../api/web/files");
    let output = run_script("python3", "web_hpke.py", "python/pyhpke", &[page], Path::new(""));
    assert!(output.is_none_or(|output| output == "passed"));
}

#[test]
fn web_app_encryption_interoperates_with_meshtastic() {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../api/web/files");
    let output = run_script("node", "web_crypto.mjs", "node_modules", &[page], Path::new(""));
    assert!(output.is_none_or(|output| output == "passed"));
}

#[test]
fn cli_encryption_interoperates_with_pyhpke() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start(dir.path(), 1);
    let nodes = dev.wait_until_ready();
    let args = [env!("CARGO_BIN_EXE_heliograph"), &nodes[0].url];
    let output = run_script("python3", "cli_hpke.py", "python/pyhpke", &args, Path::new(""));
    assert!(output.is_none_or(|output| output == "passed"));
}

#[test]
fn clients_generated_from_openapi_exchange_messages() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start(dir.path(), 1);
    let nodes = dev.wait_until_ready();
    for (program, script, required_package) in [
        ("python3", "generated.py", "python/openapi_python_client"),
        ("node", "generated.js", "node_modules/openapi-fetch"),
    ] {
        let output = run_script(program, script, required_package, &[&nodes[0].url], Path::new(""));
        assert!(output.is_none_or(|output| output == "passed"), "{script}");
    }
}

#[test]
fn mqtt_listener_interoperates_with_paho() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start(dir.path(), 1);
    dev.wait_until_ready();
    let cluster = dir.path().join("cluster.json");
    let args = [cluster.to_str().unwrap()];
    let output = run_script("python3", "mqtt_clients.py", "python/paho", &args, Path::new(""));
    assert!(output.is_none_or(|output| output == "passed"));
}

/// Follows the README in a real browser, with two users on different nodes.
#[test]
fn two_browsers_exchange_messages_in_web_app() {
    if !support::is_installed("chromium") {
        eprintln!("skipped: chromium is not installed");
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start(dir.path(), 3);
    let nodes = dev.wait_until_ready();
    let output = run_script(
        "node",
        "web_home.js",
        "node_modules/playwright-core",
        &[&nodes[0].url],
        Path::new(""),
    );
    assert!(output.is_none_or(|output| output == "passed"));
}

/// Tests the Meshtastic web app in a real browser, with `heliograph radio` as a simulated radio.
#[test]
fn web_app_exchanges_messages_with_radio() {
    if !support::is_installed("chromium") {
        eprintln!("skipped: chromium is not installed");
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let tiles = ("HELIOGRAPH_OPERATOR__MAP_TILES", "https://tiles.example.org/{z}/{x}/{y}.png");
    let mut dev = DevCluster::start_with_env(dir.path(), 3, &[tiles]);
    let nodes = dev.wait_until_ready();
    let (name, reply) = ("Alp Hut", "Kommt herauf!");
    let _radio = TestProcess::spawn(&["radio", "--name", name, "--auto-reply", reply], dir.path());
    let args = [&nodes[0].url, name, reply];
    let packages_dir = "node_modules/playwright-core";
    let output = run_script("node", "web_messages.js", packages_dir, &args, Path::new(""));
    assert!(output.is_none_or(|output| output == "passed"));
}
