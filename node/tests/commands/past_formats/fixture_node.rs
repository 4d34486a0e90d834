//! Runs the current binary on the data of a fixture, with the fixture's clock.

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
};

use heliograph_testkit::{eventually_blocking, secs};
use serde_json::Value;
use tempfile::TempDir;

use super::replay::{Endpoints, Recording};
use crate::{
    accounting::tour::{SECRET, start_service},
    node_process::NodeProcess,
    support::{self, HttpClient},
};

/// Size of a log segment. The node reserves several segments, so a small size keeps tests fast.
const LOG_SEGMENT_SIZE: &str = "1MiB";

/// A cluster of one node with all frontends, in a temporary directory.
///
/// The node gets new certificates, because those of a fixture would expire. It may not call private
/// addresses, so it never contacts the ports that a fixture's webhooks and push subscriptions name.
pub(crate) struct FixtureNode {
    // Fields are dropped in order, so the process ends before its directory is deleted.
    /// The process that [`Self::start`] has started.
    pub(crate) process: Option<NodeProcess>,
    /// The path of the configuration file.
    pub(crate) config: String,
    pub(crate) mqtt: SocketAddr,
    endpoints: Endpoints,
    dir: TempDir,
}

/// Returns the path of a file in the repository's `fixtures` directory.
pub(crate) fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../fixtures").join(name)
}

/// Unpacks a `.tar.gz` archive into the directory `to`, which is created if necessary.
pub(crate) fn unpack(archive: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    let mut tar = Command::new("tar");
    let output = tar.arg("-xozf").arg(archive).arg("-C").arg(to).output().unwrap();
    assert!(output.status.success(), "{}: {output:?}", archive.display());
}

impl FixtureNode {
    /// Configures a node of a new cluster, without data. The fixture's clock starts to run now.
    pub(crate) fn configure(recording: &Recording) -> Self {
        let dir = tempfile::tempdir().unwrap();
        support::init_tls(dir.path());
        Self::configure_in(dir, recording)
    }

    /// Configures the node that owns the data directory in `archive`, and unpacks that directory.
    pub(crate) fn with_data_dir(archive: &Path, recording: &Recording) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (data, tls) = (dir.path().join("data"), dir.path().join("tls"));
        unpack(archive, &data);
        support::init_tls(dir.path());
        // A certificate names its cluster, so sign the certificates again for the fixture's id.
        let identity = fs::read(data.join("identity.json")).unwrap();
        let identity: Value = serde_json::from_slice(&identity).unwrap();
        let text = fs::read_to_string(tls.join("cluster.toml")).unwrap();
        let file: toml::Table = text.parse().unwrap();
        let [new_id, id] = [file["cluster"]["id"].as_str(), identity["cluster-id"].as_str()];
        fs::write(tls.join("cluster.toml"), text.replace(new_id.unwrap(), id.unwrap())).unwrap();
        let output = support::heliograph(&["init-tls", "--renew", "--dir", tls.to_str().unwrap()]);
        assert!(output.status.success(), "{output:?}");
        Self::configure_in(dir, recording)
    }

    fn configure_in(dir: TempDir, recording: &Recording) -> Self {
        fs::write(dir.path().join("secret"), SECRET).unwrap();
        let [client, admin, mqtt, mosaic] =
            [(); 4].map(|()| SocketAddr::from(([127, 0, 0, 1], support::free_port())));
        let sections = format!(
            "[client]\nlisten = \"{client}\"\ntls = \"off\"\n\
             [admin]\nlisten = \"{admin}\"\ntoken-file = \"../secret\"\n\
             [mosaic]\nlisten = \"{mosaic}\"\n\
             [mesh]\nlisten = \"{mqtt}\"\n{}\n\
             [mesh.billing]\nurl = \"{}\"\nstore = \"store\"\n\
             api-key-file = \"../secret\"\nwebhook-secret-file = \"../secret\"\n\
             [test-hooks]\nlog-segment-size = \"{LOG_SEGMENT_SIZE}\"\n",
            recording.mesh_config,
            start_service(),
        );
        let shards = format!("shards = {}", recording.shards);
        let config = support::configure_single_node(dir.path(), &shards, &sections);
        // Without this file, a node that does not find the fixture's data cannot start empty.
        fs::remove_file(dir.path().join("data/new-cluster")).unwrap();
        let start_secs = recording.clock_ms.div_ceil(1000);
        let clock_offset_secs = start_secs.checked_signed_diff(support::unix_seconds()).unwrap();
        let endpoints = Endpoints { client, admin, mosaic, admin_token: SECRET, clock_offset_secs };
        Self { process: None, config, mqtt, endpoints, dir }
    }

    pub(crate) fn endpoints(&self) -> Endpoints {
        self.endpoints
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// Unpacks the archive of a backup beside the data directory, and returns the backup's path.
    pub(crate) fn unpack(&self, archive: &Path) -> PathBuf {
        let backup = self.dir.path().join("backup");
        unpack(archive, &backup);
        backup
    }

    /// Returns the `restore` command for this node. The caller can add flags, and must run it.
    pub(crate) fn restore_command(&self, backup: &Path, private_key_file: &Path) -> Command {
        let mut command = support::command();
        command.args(["restore", "--config", &self.config, "--from"]).arg(backup);
        command.arg("--private-key-file").arg(private_key_file).envs([self.clock_hook()]);
        command
    }

    /// Returns a `heliograph` command that uses this node's admin API.
    pub(crate) fn admin_command(&self, args: &[&str]) -> Command {
        let mut command = support::command();
        command.args(args).args(["--url", &format!("http://{}", self.endpoints.admin)]);
        command.arg("--token-file").arg(self.dir.path().join("secret"));
        command
    }

    /// Starts the node and waits until it is ready. Kills a running process with SIGKILL first.
    pub(crate) fn start(&mut self) {
        self.process = None;
        let ((name, value), log) = (self.clock_hook(), self.dir.path().join("log"));
        let process = NodeProcess::start_with_env(&log, &self.config, &[(name, &value)]);
        let process = self.process.insert(process);
        let client = HttpClient { address: self.endpoints.client };
        eventually_blocking(secs(150), || {
            assert_eq!(process.exit_status(), None, "the node should keep running");
            match client.get("/readyz", "") {
                Some((200, _)) => Ok(()),
                other => Err(other),
            }
        });
    }

    /// Stops the node with SIGTERM.
    pub(crate) fn stop(&mut self) {
        self.process.take().expect("the node should be running").stop();
    }

    /// Returns the environment variable that gives a new process the fixture's current time.
    fn clock_hook(&self) -> (&'static str, String) {
        // The next full second is never earlier than the time at which the last process ended.
        let time = std::time::UNIX_EPOCH + secs(self.endpoints.unix_seconds() + 1);
        ("HELIOGRAPH_TEST_HOOKS__CLOCK_START", humantime::format_rfc3339(time).to_string())
    }
}
