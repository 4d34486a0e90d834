//! Tests common operations on the Helm chart under traffic, using the commands in
//! `docs/guides/kubernetes.md`.
//!
//! The test installs a cluster, changes a setting, kills a container, and scales to 5 nodes and
//! back to 3. It then deletes the cluster and restores it from a backup.

use std::{
    fs,
    net::SocketAddr,
    ops::RangeInclusive,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{ProgressListener, RunResult, observer};
use crate::{
    checker::Expectation,
    cluster::{
        LIMIT_OVERRIDES,
        pods::{HelmRelease, PodCluster},
        run_checked, run_directory,
    },
    recorder::Recorder,
    workload::{Workload, WorkloadConfig},
};

/// The ids of the nodes that form the cluster at the start of the test. `ADDED_NODES` holds the ids
/// of the nodes that join later.
const INITIAL_NODES: RangeInclusive<u16> = 1..=3;
const ADDED_NODES: RangeInclusive<u16> = 4..=5;
/// The host name that clients use. Every node's certificate includes it.
const HOST: &str = "heliograph";
/// The name of the Kubernetes Secret with the TLS certificates. The Helm chart mounts this Secret
/// and the two below.
const TLS_SECRET: &str = "heliograph-tls";
const ADMIN_SECRET: &str = "heliograph-admin";
const JOIN_SECRET: &str = "heliograph-join";
/// The names of the availability zones, which are assigned to nodes in turn. `.ci/kubernetes`
/// provides hosts and a storage class for each zone, plus one storage class that works in any zone.
const ZONES: [&str; 3] = ["west", "east", "north"];
const ANY_ZONE_STORAGE_CLASS: &str = "anywhere";
/// The time for which client traffic runs between two steps of the Helm chart test. After that
/// time, the test waits up to `RECOVERY_TIMEOUT` for the cluster to accept another message.
const QUIET_PERIOD: Duration = Duration::from_secs(2);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum downtime allowed after a pod stops. The limit is high enough for a debug build on a
/// busy machine.
const MAX_DOWNTIME: Duration = Duration::from_secs(15);
/// The maximum number of `cluster status` calls while the test waits for the cluster to become
/// healthy. The test makes one call per second.
const MAX_STATUS_ATTEMPTS: u32 = 60;

/// Runs the Helm chart test with `binary` and checks the history. Copies the node logs to
/// `run_dir`. If `kubeconfig` is given, its control plane manages the pods.
///
/// # Errors
/// Returns an error if `helm` is missing or this process has no private mount namespace. A later
/// failure aborts the run, and the history so far is still checked.
pub async fn run_helm_chart(
    binary: &Path,
    run_dir: &Path,
    kubeconfig: Option<&Path>,
    listener: &mut impl ProgressListener,
) -> Result<RunResult> {
    let dir = tempfile::Builder::new().prefix("chart").tempdir_in(run_directory()?)?;
    let recorder = Recorder::new(Instant::now());
    let operator = Operator::prepare(binary, dir.path())?;
    let pods =
        PodCluster::new(binary, dir.path(), operator.render_release()?, kubeconfig, &recorder)?;
    let mut runner = ChartRunner { pods, operator, workload: None, listener };
    let mut error = runner.run_steps(&recorder).await.err();
    if let Some(workload) = runner.workload.take() {
        runner.listener.on_step("waiting for the remaining messages to be delivered");
        error = error.or(workload.finish().await.err());
    }
    if error.is_none() {
        error = runner.restore(&dir.path().join("restored")).await.err();
    }
    let logs = runner.pods.log_paths();
    error = error.or(runner.pods.stop().await.err());
    for (node, log) in logs {
        observer::scan_log(node, &log, &[], &recorder)?;
        fs::copy(&log, run_dir.join(format!("node-{node}.log")))?;
    }
    Ok(RunResult::new(&recorder, &Expectation::three_nodes(MAX_DOWNTIME, MAX_DOWNTIME), error))
}

/// The simulated operator's certificates and chart values.
struct Operator<'a> {
    binary: &'a Path,
    tls_dir: PathBuf,
    values: Value,
}

impl<'a> Operator<'a> {
    fn prepare(binary: &'a Path, dir: &Path) -> Result<Self> {
        let tls_dir = dir.join("tls");
        let mut command = Command::new(binary);
        command.args(["init-tls", "--cluster-name", "relay", "--dir"]).arg(&tls_dir);
        for number in INITIAL_NODES {
            command.arg("--node").arg(node_san_arg(number));
        }
        run_checked(&mut command)?;
        let cluster_config: toml::Table =
            fs::read_to_string(tls_dir.join("cluster.toml"))?.parse()?;
        let limits = LIMIT_OVERRIDES.map(|(key, value)| {
            let key = key.to_uppercase().replace('-', "_");
            json!({ "name": format!("HELIOGRAPH_TEST_HOOKS__{key}"), "value": value })
        });
        let values = json!({
            "clusterId": cluster_config["cluster"]["id"].as_str().context("cluster.toml contains no cluster id")?,
            "nodes": INITIAL_NODES.end(),
            "admin": { "secretName": ADMIN_SECRET },
            "log": { "format": "text" },
            "persistence": { "storageClass": ANY_ZONE_STORAGE_CLASS },
            "extraEnv": limits,
        });
        Ok(Self { binary, tls_dir, values })
    }

    /// Renders the chart with the current values.
    fn render_release(&self) -> Result<HelmRelease> {
        HelmRelease::render(&self.values)
    }

    /// Stores the certificates of the given nodes in the TLS secret.
    fn install_certificates(&self, pods: &PodCluster, numbers: RangeInclusive<u16>) -> Result<()> {
        let nodes = numbers.flat_map(|number| {
            ["crt", "key"].into_iter().flat_map(move |kind| {
                [format!("node-{number}.{kind}"), format!("node-{number}-https.{kind}")]
            })
        });
        for file in nodes.chain(["cluster-ca.crt", "client-ca.crt"].map(str::to_owned)) {
            pods.put_secret(TLS_SECRET, &file, &fs::read(self.tls_dir.join(&file))?)?;
        }
        Ok(())
    }
}

/// Formats a node's id and subject alternative names as an argument for `init-tls`.
fn node_san_arg(number: u16) -> String {
    format!("{number}={},heliograph.relay.svc.cluster.local,{HOST}", PodCluster::hostname(number))
}

fn zone(number: u16) -> &'static str {
    ZONES[usize::from(number - 1) % ZONES.len()]
}

/// Checks that `outcome` is an error whose message contains `reason`.
fn ensure_rejected(outcome: Result<()>, reason: &str) -> Result<()> {
    let error = outcome.err().with_context(|| {
        format!("expected a rejection containing `{reason}`, but the operation succeeded")
    })?;
    ensure!(
        format!("{error:#}").contains(reason),
        "expected a rejection containing `{reason}`, but got: {error:#}"
    );
    Ok(())
}

/// The state of a running Helm chart test.
struct ChartRunner<'a, W> {
    pods: PodCluster,
    operator: Operator<'a>,
    workload: Option<Workload>,
    listener: &'a mut W,
}

impl<W: ProgressListener> ChartRunner<'_, W> {
    async fn run_steps(&mut self, recorder: &Recorder) -> Result<()> {
        self.listener.on_step("installing a cluster of 3 pods");
        let zones = ZONES.map(|zone| json!({ "name": zone, "storageClass": zone }));
        self.operator.values["zones"] = json!(zones);
        self.operator.install_certificates(&self.pods, INITIAL_NODES)?;
        self.pods.put_secret(
            ADMIN_SECRET,
            "token",
            &fs::read(self.operator.tls_dir.join("admin-token"))?,
        )?;
        self.upgrade().await?;
        let ca_pem = fs::read(self.operator.tls_dir.join("client-ca.crt"))?;
        let service: SocketAddr = self.pods.expose(HOST, &ca_pem).await?;
        let mut workload = Workload::start(&[service], WorkloadConfig::light(), recorder).await?;
        workload.driver.start_recipients();
        self.workload = Some(workload);
        self.run_traffic().await?;

        self.listener.on_step("changing a setting with a rolling update");
        self.operator.values["operator"] = json!({ "name": "Harbour club" });
        self.upgrade().await?;
        self.run_traffic().await?;

        self.listener.on_step("killing a container");
        self.pods.kill(2).await?;
        self.run_traffic().await?;

        if self.pods.has_control_plane() {
            self.listener.on_step("evicting a pod and checking that a second eviction is blocked");
            self.pods.evict_when_allowed(3).await?;
            ensure_rejected(self.pods.evict(1), "disruption budget")?;
            self.pods.wait_for_rollout().await?;
            self.run_traffic().await?;
        }

        self.listener.on_step("scaling up to 5 nodes");
        self.scale_up().await?;
        self.run_traffic().await?;

        self.listener.on_step("checking zone placement and running `helm test`");
        self.check_zones().await?;
        self.pods.helm_test().await?;

        if self.pods.has_control_plane() {
            self.listener
                .on_step("checking that upgrades which would drop or move a node are rejected");
            self.ensure_upgrade_rejected("nodes", json!(INITIAL_NODES.end()), "cluster remove 5")
                .await?;
            self.ensure_upgrade_rejected("zones", json!(zones[1..]), "cannot change its zone")
                .await?;
        }

        self.listener.on_step("scaling down to 3 nodes");
        for number in ADDED_NODES.rev() {
            let number = number.to_string();
            self.pods.exec_heliograph(1, &["cluster", "remove", &number, "--wait"]).await?;
        }
        self.operator.values["nodes"] = json!(INITIAL_NODES.end());
        self.operator.values["removedNodes"] = ADDED_NODES.collect();
        self.upgrade().await?;
        self.run_traffic().await
    }

    async fn scale_up(&mut self) -> Result<()> {
        for number in ADDED_NODES {
            let mut sign = Command::new(self.operator.binary);
            sign.args(["init-tls", "--dir"]).arg(&self.operator.tls_dir);
            run_checked(sign.arg("--add-node").arg(node_san_arg(number)))?;
            let address = format!("{}:7400", PodCluster::hostname(number));
            let join = [
                "cluster",
                "join",
                &number.to_string(),
                "--address",
                &address,
                "--zone",
                zone(number),
            ];
            let output = self.pods.exec_heliograph(1, &join).await?;
            let token = output.split_whitespace().find(|word| word.starts_with("hgj1_"));
            let token = token
                .with_context(|| format!("cannot find a join token in the output: {output}"))?;
            self.pods.put_secret(JOIN_SECRET, &number.to_string(), token.as_bytes())?;
        }
        self.operator.install_certificates(&self.pods, ADDED_NODES)?;
        self.operator.values["nodes"] = json!(ADDED_NODES.end());
        self.upgrade().await
    }

    /// Checks that the cluster status shows the expected zone for each node. With a real Kubernetes
    /// control plane, also checks that each node's pod runs in that zone.
    async fn check_zones(&mut self) -> Result<()> {
        // Wait for rebalancing first, because `cluster status` fails while replicas are still
        // moving to the new nodes.
        self.pods.exec_heliograph(1, &["cluster", "rebalance", "--wait"]).await?;
        let mut status = Err(anyhow::anyhow!("the cluster status was never requested"));
        for _ in 0..MAX_STATUS_ATTEMPTS {
            status = self.pods.exec_heliograph(1, &["cluster", "status", "--output=json"]).await;
            if status.is_ok() {
                break;
            }
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        }
        let status = status?;
        let status: Value = serde_json::from_str(&status)?;
        for number in INITIAL_NODES.chain(ADDED_NODES) {
            let (node, expected) = (&status["nodes"][usize::from(number - 1)], zone(number));
            ensure!(
                node["zone"] == expected,
                "the status does not list node {number} in zone {expected}: {node}"
            );
            if self.pods.has_control_plane() {
                let actual = self.pods.zone(number)?;
                ensure!(actual == expected, "node {number} runs in {actual}, not in {expected}");
            }
        }
        Ok(())
    }

    /// Sends messages, backs up the cluster and restores the backup as a new cluster. Then checks
    /// that the new cluster delivers those messages. The new cluster's certificates are created
    /// under `dir`.
    async fn restore(&mut self, dir: &Path) -> Result<()> {
        self.listener.on_step("deleting the cluster and restoring it from a backup");
        let sent = self.pods.helm_test_send().await?;
        let (claim, backup_name, key) = ("backups", "monday", "backup-key");
        self.pods.back_up(claim, backup_name, key).await?;
        self.pods.uninstall().await?;
        // Configure the new cluster without availability zones. In that configuration, the
        // StatefulSet creates the persistent volume claims itself.
        self.operator = Operator::prepare(self.operator.binary, dir)?;
        self.operator.install_certificates(&self.pods, INITIAL_NODES)?;
        self.operator.values["restore"] =
            json!({ "from": backup_name, "claimName": claim, "privateKeySecretName": key });
        self.upgrade().await?;
        self.operator.values["restore"]["from"] = json!("");
        self.upgrade().await?;
        self.pods.helm_test_receive(&sent).await
    }

    /// Checks that an upgrade which sets `key` to `value` is rejected with `reason`.
    async fn ensure_upgrade_rejected(
        &mut self,
        key: &str,
        value: Value,
        reason: &str,
    ) -> Result<()> {
        let mut values = self.operator.values.clone();
        values[key] = value;
        ensure_rejected(self.pods.apply(HelmRelease::render(&values)?).await, reason)
    }

    /// Applies the current values, like `helm upgrade`.
    async fn upgrade(&mut self) -> Result<()> {
        self.pods.apply(self.operator.render_release()?).await
    }

    /// Runs the workload briefly, then waits until another message is accepted.
    async fn run_traffic(&mut self) -> Result<()> {
        self.listener.on_step("running traffic");
        sleep(QUIET_PERIOD).await;
        let workload = self.workload.as_mut().context("the workload has not been started")?;
        workload.driver.wait_for_accepted(1, RECOVERY_TIMEOUT).await?;
        self.listener.on_accepted(workload.driver.accepted());
        Ok(())
    }
}
