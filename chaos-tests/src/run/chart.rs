//! The Helm chart through what an operator does with it, under traffic: a cluster forms, gets other settings, loses a
//! container, grows to five nodes and shrinks to three, by the commands of `docs/operations.md`. Then it is lost,
//! and another one is made of its backup.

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

use super::{Finished, Watcher, observe};
use crate::{
    checker::{Expectation, check},
    cluster::{
        LIMITS, carry_out,
        pods::{Pods, Release},
        run_directory,
    },
    history::Recorder,
    workload::{Config, Workload},
};

/// The first members, and those that join later.
const FOUNDERS: RangeInclusive<u16> = 1..=3;
const NEWCOMERS: RangeInclusive<u16> = 4..=5;
/// The host that clients know: each node's certificate names it.
const HOST: &str = "heliograph";
/// The secrets that the chart mounts.
const TLS: &str = "heliograph-tls";
const ADMIN: &str = "heliograph-admin";
const JOIN: &str = "heliograph-join";
/// Where nodes stand, in turn. `.ci/kubernetes` has hosts and a storage class for each, and one for all.
const ZONES: [&str; 3] = ["west", "east", "north"];
const ANYWHERE: &str = "anywhere";
/// How long traffic flows between two steps, and how long it may take to do so again.
const QUIET: Duration = Duration::from_secs(2);
const RECOVERY: Duration = Duration::from_secs(60);
/// For how long no message may get through after a pod's end, of an unoptimised build on a busy machine.
const PAUSE_MAX: Duration = Duration::from_secs(15);
/// The number of status requests, one per second, after which the cluster must be healthy.
const STATUS_ATTEMPTS: u32 = 60;

/// Runs the chart's pods of a build, and judges what clients saw. The nodes' logs go to `folder`. With `kubeconfig`
/// a real control plane decides which pods there are.
///
/// # Errors
/// When there is no `helm`, or this program has no mounts of its own. What breaks later ends the run, and what was seen is
/// judged.
pub async fn chart(
    binary: &Path,
    folder: &Path,
    kubeconfig: Option<&Path>,
    watcher: &mut impl Watcher,
) -> Result<Finished> {
    let dir = tempfile::Builder::new().prefix("chart").tempdir_in(run_directory()?)?;
    let recorder = Recorder::new(Instant::now());
    let operator = Operator::prepare(binary, dir.path())?;
    let pods = Pods::new(binary, dir.path(), operator.release()?, kubeconfig, &recorder)?;
    let mut drive = Drive { pods, operator, workload: None, watcher };
    let mut error = drive.go_through(&recorder).await.err();
    let mut report = None;
    if let Some(workload) = drive.workload.take() {
        drive.watcher.step("waiting for the last messages");
        match workload.finish().await {
            Ok(seen) => report = Some(seen),
            Err(failed) => error = error.or(Some(failed)),
        }
    }
    if error.is_none() {
        error = drive.restore(&dir.path().join("restored")).await.err();
    }
    let logs = drive.pods.logs();
    error = error.or(drive.pods.stop().await.err());
    for (node, log) in logs {
        observe::log(node, &log, &[], &recorder)?;
        fs::copy(&log, folder.join(format!("node-{node}.log")))?;
    }
    let history = recorder.take_history();
    let verdict = check(&history, &Expectation::of_three(PAUSE_MAX, PAUSE_MAX));
    let cut_short = error.map(|error| format!("{error:#}"));
    Ok(Finished { history, verdict, report, cut_short })
}

/// Who installs the chart: has the certificates and the values.
struct Operator<'a> {
    binary: &'a Path,
    tls: PathBuf,
    values: Value,
}

impl<'a> Operator<'a> {
    fn prepare(binary: &'a Path, dir: &Path) -> Result<Self> {
        let tls = dir.join("tls");
        let mut command = Command::new(binary);
        command.args(["init-tls", "--cluster-name", "relay", "--dir"]).arg(&tls);
        for number in FOUNDERS {
            command.arg("--node").arg(names(number));
        }
        carry_out(&mut command)?;
        let roster: toml::Table = fs::read_to_string(tls.join("cluster.toml"))?.parse()?;
        let limits = LIMITS.map(|(key, value)| {
            let key = key.to_uppercase().replace('-', "_");
            json!({ "name": format!("HELIOGRAPH_LIMITS__{key}"), "value": value })
        });
        let values = json!({
            "clusterId": roster["cluster"]["id"].as_str().context("the roster has no id")?,
            "nodes": FOUNDERS.end(),
            "admin": { "secretName": ADMIN },
            "log": { "format": "text" },
            "persistence": { "storageClass": ANYWHERE },
            "extraEnv": limits,
        });
        Ok(Self { binary, tls, values })
    }

    /// What `helm` makes of the values as they are now.
    fn release(&self) -> Result<Release> {
        Release::render(&self.values)
    }

    /// Puts the certificates of these nodes into the secret.
    fn hand_out(&self, pods: &Pods, numbers: RangeInclusive<u16>) -> Result<()> {
        let nodes = numbers.flat_map(|number| {
            ["crt", "key"].into_iter().flat_map(move |kind| {
                [format!("node-{number}.{kind}"), format!("node-{number}-https.{kind}")]
            })
        });
        for file in nodes.chain(["cluster-ca.crt", "client-ca.crt"].map(str::to_owned)) {
            pods.put_secret(TLS, &file, &fs::read(self.tls.join(&file))?)?;
        }
        Ok(())
    }
}

/// A node and the names that its certificates have.
fn names(number: u16) -> String {
    format!("{number}={},heliograph.relay.svc.cluster.local,{HOST}", Pods::host(number))
}

fn zone(number: u16) -> &'static str {
    ZONES[usize::from(number - 1) % ZONES.len()]
}

/// Holds that something was refused, and for this reason.
fn refused(outcome: Result<()>, reason: &str) -> Result<()> {
    let error = outcome.err().with_context(|| format!("not refused with `{reason}`"))?;
    ensure!(format!("{error:#}").contains(reason), "not refused with `{reason}`, but: {error:#}");
    Ok(())
}

/// A run that goes on.
struct Drive<'a, W> {
    pods: Pods,
    operator: Operator<'a>,
    workload: Option<Workload>,
    watcher: &'a mut W,
}

impl<W: Watcher> Drive<'_, W> {
    async fn go_through(&mut self, recorder: &Recorder) -> Result<()> {
        self.watcher.step("three pods form a cluster");
        let zones = ZONES.map(|zone| json!({ "name": zone, "storageClass": zone }));
        self.operator.values["zones"] = json!(zones);
        self.operator.hand_out(&self.pods, FOUNDERS)?;
        self.pods.put_secret(ADMIN, "token", &fs::read(self.operator.tls.join("admin-token"))?)?;
        self.upgrade().await?;
        let authority = fs::read(self.operator.tls.join("client-ca.crt"))?;
        let service: SocketAddr = self.pods.expose(HOST, &authority).await?;
        let mut workload = Workload::start(&[service], Config::modest(), recorder).await?;
        workload.start_reading();
        self.workload = Some(workload);
        self.flow().await?;

        self.watcher.step("a setting changes: pod after pod");
        self.operator.values["operator"] = json!({ "name": "Harbour club" });
        self.upgrade().await?;
        self.flow().await?;

        self.watcher.step("a container is killed");
        self.pods.kill(2).await?;
        self.flow().await?;

        if self.pods.has_control_plane() {
            self.watcher.step("a pod is evicted, and a second one is not");
            self.pods.evict(3)?;
            refused(self.pods.evict(1), "disruption budget")?;
            self.pods.settle().await?;
            self.flow().await?;
        }

        self.watcher.step("two nodes more");
        self.grow().await?;
        self.flow().await?;

        self.watcher.step("each node is in its zone, and `helm test` sends through it");
        self.check_zones().await?;
        self.pods.test().await?;

        if self.pods.has_control_plane() {
            self.watcher.step("upgrades that would end or move a node are refused");
            self.refuse("nodes", json!(FOUNDERS.end()), "cluster remove 5").await?;
            self.refuse("zones", json!(zones[1..]), "stays in the zone").await?;
        }

        self.watcher.step("back to three nodes");
        for number in NEWCOMERS.rev() {
            let number = number.to_string();
            self.pods.heliograph(1, &["cluster", "remove", &number, "--wait"]).await?;
        }
        self.operator.values["nodes"] = json!(FOUNDERS.end());
        self.operator.values["removedNodes"] = NEWCOMERS.collect();
        self.upgrade().await?;
        self.flow().await
    }

    async fn grow(&mut self) -> Result<()> {
        for number in NEWCOMERS {
            let mut sign = Command::new(self.operator.binary);
            sign.args(["init-tls", "--dir"]).arg(&self.operator.tls);
            carry_out(sign.arg("--add-node").arg(names(number)))?;
            let address = format!("{}:7400", Pods::host(number));
            let join = [
                "cluster",
                "join",
                &number.to_string(),
                "--address",
                &address,
                "--zone",
                zone(number),
            ];
            let said = self.pods.heliograph(1, &join).await?;
            let token = said.split_whitespace().find(|word| word.starts_with("hgj1_"));
            let token = token.with_context(|| format!("no token in {said}"))?;
            self.pods.put_secret(JOIN, &number.to_string(), token.as_bytes())?;
        }
        self.operator.hand_out(&self.pods, NEWCOMERS)?;
        self.operator.values["nodes"] = json!(NEWCOMERS.end());
        self.upgrade().await
    }

    /// The cluster knows each node's zone, and a scheduler has put it there.
    async fn check_zones(&mut self) -> Result<()> {
        // The command fails until replicas have stopped moving to the new nodes.
        self.pods.heliograph(1, &["cluster", "rebalance", "--wait"]).await?;
        let mut status = Err(anyhow::anyhow!("status was not requested"));
        for _ in 0..STATUS_ATTEMPTS {
            status = self.pods.heliograph(1, &["cluster", "status", "--output=json"]).await;
            if status.is_ok() {
                break;
            }
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        }
        let status = status?;
        let status: Value = serde_json::from_str(&status)?;
        for number in FOUNDERS.chain(NEWCOMERS) {
            let (node, wanted) = (&status["nodes"][usize::from(number - 1)], zone(number));
            ensure!(node["zone"] == wanted, "node {number} is not known to be in {wanted}: {node}");
            if self.pods.has_control_plane() {
                let found = self.pods.zone(number)?;
                ensure!(found == wanted, "node {number} runs in {found}, not in {wanted}");
            }
        }
        Ok(())
    }

    /// What was sent before a backup arrives from a new cluster, whose certificates are made below `dir`.
    async fn restore(&mut self, dir: &Path) -> Result<()> {
        self.watcher.step("the cluster is lost, and another one is made of its backup");
        let sent = self.pods.test_send().await?;
        let (claim, folder, keys) = ("backups", "monday", "backup-keys");
        self.pods.back_up(claim, folder, keys).await?;
        self.pods.uninstall().await?;
        // Without zones: its claims are the StatefulSet's own.
        self.operator = Operator::prepare(self.operator.binary, dir)?;
        self.operator.hand_out(&self.pods, FOUNDERS)?;
        self.operator.values["restore"] =
            json!({ "from": folder, "claimName": claim, "keysSecretName": keys });
        self.upgrade().await?;
        self.operator.values["restore"]["from"] = json!("");
        self.upgrade().await?;
        self.pods.test_receive(&sent).await
    }

    /// An upgrade with this value has to be refused.
    async fn refuse(&mut self, key: &str, value: Value, reason: &str) -> Result<()> {
        let mut values = self.operator.values.clone();
        values[key] = value;
        refused(self.pods.apply(Release::render(&values)?).await, reason)
    }

    /// `helm upgrade`.
    async fn upgrade(&mut self) -> Result<()> {
        self.pods.apply(self.operator.release()?).await
    }

    /// Lets traffic flow, and waits until it does.
    async fn flow(&mut self) -> Result<()> {
        self.watcher.step("traffic flows");
        sleep(QUIET).await;
        let workload = self.workload.as_mut().context("somebody writes")?;
        workload.more_accepted(1, RECOVERY).await?;
        self.watcher.accepted(workload.accepted());
        Ok(())
    }
}
