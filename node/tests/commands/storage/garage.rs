//! Tests backups against Garage, a real S3 server that checks signatures and enforces quotas.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
};

use heliograph_testkit::{eventually_blocking, secs};

use super::backup::{parse_json, send};
use crate::{
    support::{self, BackupKey, DevCluster, HttpClient, TestProcess, utf8},
    tls_cluster::{self, TlsNode},
};

const ACCESS_KEY_ID: &str = "GK0123456789abcdef01234567";
const SECRET_KEY: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";
const FOLDER: &str = "s3://backups/relay";
/// The S3 client uploads a larger file in several parts.
const PART_BYTES: u64 = 10 << 20;

/// A Garage server with the bucket `backups`.
struct Garage {
    _process: TestProcess,
    config: PathBuf,
    url: String,
}

impl Garage {
    fn start(dir: &Path) -> Self {
        let [rpc, s3] = [0; 2].map(|_| format!("127.0.0.1:{}", support::free_port()));
        let config = dir.join("garage.toml");
        let [meta, data] = ["garage-meta", "garage-data"].map(|name| dir.join(name));
        let text = format!(
            "metadata_dir = {meta:?}\ndata_dir = {data:?}\ndb_engine = \"sqlite\"\n\
             replication_factor = 1\nrpc_bind_addr = {rpc:?}\nrpc_public_addr = {rpc:?}\n\
             rpc_secret = {SECRET_KEY:?}\n[s3_api]\ns3_region = \"garage\"\napi_bind_addr = {s3:?}\n"
        );
        fs::write(&config, text).unwrap();
        let mut server = Command::new("garage");
        server.arg("--config").arg(&config).arg("server").stderr(Stdio::null());
        let process = TestProcess(server.spawn().expect("cannot run garage"));
        let garage = Self { _process: process, config, url: format!("http://{s3}") };
        let node = garage.admin("node id --quiet");
        garage.admin(&format!("layout assign --zone here --capacity 1G {}", &node[..16]));
        garage.admin("layout apply --version 1");
        garage.admin(&format!("key import --yes {ACCESS_KEY_ID} {SECRET_KEY}"));
        garage.admin("bucket create backups");
        garage.admin(&format!("bucket allow --read --write backups --key {ACCESS_KEY_ID}"));
        garage
    }

    /// Runs an admin command. Retries it, because the server may still be starting.
    fn admin(&self, line: &str) -> String {
        eventually_blocking(secs(60), || {
            let mut command = Command::new("garage");
            command.arg("--config").arg(&self.config).args(line.split(' '));
            let output = command.output().unwrap();
            if output.status.success() { Ok(utf8(&output.stdout)) } else { Err(output) }
        })
    }

    /// Sends a signed request for `path` in the bucket with curl, and returns the response body.
    fn request(&self, path: &str, args: &[&str]) -> String {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--fail-with-body", "--noproxy", "*"]).args(args);
        curl.args(["--aws-sigv4", "aws:amz:garage:s3", "--user"]);
        curl.arg(format!("{ACCESS_KEY_ID}:{SECRET_KEY}"));
        curl.args(["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]);
        let output = curl.arg(format!("{}/backups{path}", self.url)).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        utf8(&output.stdout)
    }

    /// Returns the names of all complete and incomplete backups, oldest first.
    fn backups(&self) -> Vec<String> {
        let listing = self.request("", &[]);
        let keys = listing.split("<Key>relay/").skip(1);
        let mut names = Vec::from_iter(keys.map(|key| key.split('/').next().unwrap().to_owned()));
        names.dedup();
        names
    }

    /// Runs `heliograph` with the credentials of the bucket.
    fn heliograph(&self, args: &[&[&str]]) -> Output {
        let mut command = support::command();
        command.env("AWS_ENDPOINT_URL", &self.url).env("AWS_REGION", "garage");
        command.env("AWS_ACCESS_KEY_ID", ACCESS_KEY_ID).env("AWS_SECRET_ACCESS_KEY", SECRET_KEY);
        command.args(args.concat()).output().unwrap()
    }
}

/// Sends more than [`PART_BYTES`] to Alice, in messages that are stored in the shard's snapshot.
fn fill_snapshot(node: &HttpClient, alice: &str) -> u64 {
    let (content, count) = ("aGVsbG8h".repeat(7_000), 260);
    for id in 0..count {
        let body =
            format!(r#"{{"recipient_id":"alice","content":"{content}","message_id":"f{id}"}}"#);
        eventually_blocking(secs(60), || match node.post("/api/v1/messages/send", alice, &body) {
            Some((200..=202, _)) => Ok(()),
            other => Err(other),
        });
    }
    count
}

#[test]
#[ignore = "requires Garage and curl"]
fn interop_failed_uploads_are_removed_and_do_not_block_the_next_backup() {
    let dir = tempfile::tempdir().unwrap();
    let (garage, key) = (Garage::start(dir.path()), BackupKey::generate(dir.path()));
    let cluster = dir.path().join("cluster");
    let mut dev = DevCluster::start(&cluster, 1);
    let node = HttpClient::new(&dev.wait_until_ready()[0].url);
    let alice = node.register("alice");
    eventually_blocking(secs(60), || send(&node, &alice, "alice", "m10").ok_or(()));
    let back_up = || {
        garage.heliograph(&[
            &["backup", "--data-dir", cluster.to_str().unwrap(), "--into", FOLDER, "--keep", "1"],
            &["--public-key", &key.public, "--output", "json"],
        ])
    };
    parse_json(&back_up());
    let status = ["cluster", "status", "--data-dir", cluster.to_str().unwrap(), "--output", "json"];
    let status = parse_json(&garage.heliograph(&[&status]));
    let first = garage.backups();
    assert_eq!(first.len(), 1);

    // The bucket becomes full during an upload. The only good backup must stay.
    let messages = fill_snapshot(&node, &alice) + 1;
    garage.admin("bucket set-quotas backups --max-size 1MiB");
    let failed = back_up();
    assert!(!failed.status.success() && utf8(&failed.stderr).contains("quota"), "{failed:?}");
    assert_eq!(garage.backups(), first);
    garage.admin("bucket set-quotas backups --max-size none");

    // Killed processes of this cluster and of another cluster have left incomplete backups.
    let [killed, foreign] = ["2020-01-01T00-00-00.000Z", "2020-01-02T00-00-00.000Z"];
    for (name, owner) in [(killed, status["instance_id"].as_str().unwrap()), (foreign, "other")] {
        garage.request(&format!("/relay/{name}/instance-id"), &["-X", "PUT", "--data", owner]);
    }
    let manifest = parse_json(&back_up());
    let sizes = manifest["groups"].as_array().unwrap().iter().map(|it| &it["copy"]["bytes"]);
    assert!(sizes.filter_map(|size| size.as_u64()).max() > Some(PART_BYTES), "{manifest}");
    let [kept, newest] = garage.backups().try_into().unwrap();
    assert!(kept == foreign && newest > first[0], "{kept} {newest}");
    let verified = garage.heliograph(&[
        &["backup", "verify", "--from", &format!("{FOLDER}/{newest}")],
        &["--private-key-file", &key.private_file, "--output", "json"],
    ]);
    assert_eq!(parse_json(&verified)["manifest"]["total"]["messages"], messages);
}

/// The drill for a lost site. `.ci/kubernetes` runs the same drill with the Helm chart.
#[test]
#[ignore = "requires Garage and curl"]
fn interop_deleted_cluster_is_restored_from_the_bucket_and_one_private_key() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let (garage, key) = (Garage::start(dir.path()), BackupKey::generate(dir.path()));
    let succeed = |args: &[&[&str]]| {
        let output = garage.heliograph(args);
        assert!(output.status.success(), "{output:?}");
    };
    let as_bob = |node: &TlsNode, args: &[&str]| {
        let (url, ca_file) = (format!("https://127.0.0.1:{}", node.http), path("trusted.crt"));
        let key_file = path("bob.key");
        let device = ["--device", "bob", "--key-file", &key_file];
        eventually_blocking(secs(60), || {
            let output =
                garage.heliograph(&[args, &["--url", &url, "--ca-file", &ca_file], &device]);
            if output.status.success() { Ok(utf8(&output.stdout)) } else { Err(output) }
        })
    };
    let nodes = tls_cluster::start(path("old").as_ref(), 397);
    nodes.iter().for_each(TlsNode::wait_until_ready);
    fs::copy(path("old/tls/client-ca.crt"), path("trusted.crt")).unwrap();
    as_bob(&nodes[0], &["send", "--to", "bob", "--text", "survivor", "--unencrypted"]);
    succeed(&[
        &["backup", "--url", &format!("http://127.0.0.1:{}", nodes[0].admin), "--into", FOLDER],
        &["--token-file", &path("old/token"), "--client-ca-dir", &path("old/tls")],
        &["--public-key", &key.public],
    ]);
    drop(nodes);
    fs::remove_dir_all(path("old")).unwrap();

    // Keep only the certificates and configuration files of a new cluster.
    let mut nodes = tls_cluster::start(path("new").as_ref(), 397);
    for (id, node) in (1..).zip(&mut nodes) {
        node.process.kill();
        fs::remove_dir_all(path(&format!("new/data-{id}"))).ok();
    }
    let backup = format!("{FOLDER}/{}", garage.backups()[0]);
    let source = ["--from", &backup, "--private-key-file", &key.private_file];
    succeed(&[&["backup", "restore-ca", "--dir", &path("new/tls")], &source]);
    succeed(&[&["restore", "--config", &path("new/tls/heliograph-1.toml")], &source]);
    nodes.iter_mut().for_each(|node| node.process.restart());
    nodes.iter().for_each(TlsNode::wait_until_ready);
    assert!(as_bob(&nodes[2], &["receive"]).contains("survivor"));
}
