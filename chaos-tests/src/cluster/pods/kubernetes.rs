//! The kubelet of all hosts of a real control plane (`.ci/kubernetes`): `helm` speaks to its API server, its controllers make
//! and delete pods, and here those run that its scheduler has given a host. Secrets stay files of this program.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep},
};

use super::{
    NAMESPACE, Pods, RELEASE,
    manifest::{PodSpec, filter, program},
};
use crate::history::{Fault, Phase};

/// Between two looks at the pods: each starts a `kubectl`.
const POLL: Duration = Duration::from_secs(1);
/// As long as `helm` waits.
const PATIENCE: Duration = Duration::from_secs(300);

/// A control plane, and what it was told.
#[derive(Debug)]
pub(super) struct Kubernetes {
    config: PathBuf,
    /// Whether a pod was said to be ready.
    told: BTreeMap<u16, bool>,
    /// Pods that were deleted, and are to come back.
    away: BTreeSet<u16>,
}

impl Kubernetes {
    pub(super) fn new(config: &Path) -> Self {
        Self { config: config.to_owned(), told: BTreeMap::new(), away: BTreeSet::new() }
    }

    fn command(&self, name: &str, args: &[&str]) -> Result<Command> {
        let mut command = program(name)?;
        command.env("KUBECONFIG", &self.config).args(["--namespace", NAMESPACE]).args(args);
        Ok(command)
    }

    pub(super) fn kubectl(&self, args: &[&str], input: &str) -> Result<Vec<u8>> {
        filter(&mut self.command("kubectl", args)?, input.as_bytes())
    }

    fn get(&self, what: &str) -> Result<Value> {
        Ok(serde_json::from_slice(&self.kubectl(&["get", what, "--output=json"], "")?)?)
    }

    fn tell(&self, pod: &str, phase: &str, is_ready: bool) -> Result<()> {
        let ready = json!({ "type": "Ready", "status": if is_ready { "True" } else { "False" } });
        let status = json!({ "status": { "phase": phase, "conditions": [ready] } }).to_string();
        self.kubectl(&["patch", "pod", pod, "--subresource=status", "-p", &status], "").map(drop)
    }

    /// Makes a claim that pods on all hosts can read, and its volume.
    pub(super) fn share(&self, name: &str) -> Result<()> {
        let (size, modes) = (json!({ "storage": "1Gi" }), ["ReadOnlyMany"]);
        let volume =
            json!({ "accessModes": modes, "capacity": size, "hostPath": { "path": "/shared" } });
        let claim = json!({ "accessModes": modes, "resources": { "requests": size } });
        for (kind, spec) in [("PersistentVolume", volume), ("PersistentVolumeClaim", claim)] {
            let object = json!({
                "apiVersion": "v1", "kind": kind, "metadata": { "name": name }, "spec": spec,
            });
            self.kubectl(&["create", "--filename=-"], &object.to_string())?;
        }
        Ok(())
    }
}

impl Pods {
    /// Whether a real control plane decides.
    pub fn has_control_plane(&self) -> bool {
        self.kubernetes.is_some()
    }

    fn plane(&mut self) -> Result<&mut Kubernetes> {
        self.kubernetes.as_mut().context("there is no control plane")
    }

    /// The zone of the host that the scheduler has given a pod.
    ///
    /// # Errors
    /// When it has none.
    pub fn zone(&mut self, number: u16) -> Result<String> {
        let pod = self.plane()?.get(&format!("pod/{RELEASE}-{number}"))?;
        let host = self.plane()?.get(&format!("node/{}", text(&pod["spec"]["nodeName"])?))?;
        Ok(text(&host["metadata"]["labels"]["topology.kubernetes.io/zone"])?.to_owned())
    }

    /// Asks for a pod's end as `kubectl drain` does; [`Self::settle`] carries it out.
    ///
    /// # Errors
    /// Why it is refused.
    pub fn evict(&mut self, number: u16) -> Result<()> {
        let name = self.release.name(number);
        let path = format!("/api/v1/namespaces/{NAMESPACE}/pods/{name}/eviction");
        let body =
            json!({ "apiVersion": "policy/v1", "kind": "Eviction", "metadata": { "name": name } });
        self.plane()?
            .kubectl(&["create", "--raw", &path, "--filename=-"], &body.to_string())
            .map(drop)
    }

    /// Does what the control plane says until the release's pods are ready, and there are no others.
    ///
    /// # Errors
    /// When that takes too long, or a pod cannot be run.
    pub async fn settle(&mut self) -> Result<()> {
        self.follow(|pods| {
            let wanted = pods.release.numbers().map(|number| (number, true)).collect();
            pods.kubernetes.as_ref().is_some_and(|plane| plane.told == wanted)
        })
        .await
    }

    /// Runs `helm` with this input, and does what the control plane says meanwhile.
    pub(super) async fn helm(&mut self, args: &[&str], input: String) -> Result<()> {
        let mut command = self.plane()?.command("helm", args)?;
        let helm = spawn_blocking(move || filter(&mut command, input.as_bytes()));
        self.follow(|_| helm.is_finished()).await?;
        helm.await?.map(drop)
    }

    pub(super) async fn follow(&mut self, is_done: impl Fn(&Self) -> bool) -> Result<()> {
        let until = Instant::now() + PATIENCE;
        while Instant::now() < until {
            let pods = self.plane()?.get("pods")?;
            for pod in pods["items"].as_array().context("no list of pods")? {
                if pod["spec"]["nodeName"].is_string() {
                    self.attend(pod).await?;
                }
            }
            if is_done(self) {
                return Ok(());
            }
            sleep(POLL).await;
        }
        let events = self.plane()?.kubectl(&["events", "--types=Warning"], "")?;
        bail!("pods are not as wanted after {PATIENCE:?}: {}", String::from_utf8_lossy(&events))
    }

    /// Starts or ends a pod, and tells how it does.
    async fn attend(&mut self, pod: &Value) -> Result<()> {
        let (metadata, spec) = (&pod["metadata"], PodSpec::deserialize(&pod["spec"])?);
        let name = text(&metadata["name"])?;
        let Some(index) = metadata["labels"]["apps.kubernetes.io/pod-index"].as_str() else {
            if pod["status"]["phase"] != "Pending" {
                return Ok(());
            }
            let ran = self.run_test(&spec, text(&metadata["uid"])?).await;
            self.plane()?.tell(name, if ran.is_ok() { "Succeeded" } else { "Failed" }, false)?;
            return ran;
        };
        let number = index.parse()?;
        if metadata["deletionTimestamp"].is_string() {
            if self.running.contains_key(&number) {
                if self.release.numbers().contains(&number) {
                    let away = &mut self.plane()?.away;
                    ensure!(away.is_empty(), "{name} is deleted while {away:?} are away");
                    away.insert(number);
                    self.interrupt(number).await?;
                    self.note(Phase::Invoke, Fault::Restart { nodes: vec![number] });
                } else {
                    self.end(&[number]).await?;
                }
            }
            let plane = self.plane()?;
            plane.told.remove(&number);
            return plane
                .kubectl(&["delete", "pod", name, "--force", "--wait=false"], "")
                .map(drop);
        }
        // Not one that was ended here, and is yet to be deleted.
        if pod["status"]["phase"] == "Pending" && !self.running.contains_key(&number) {
            for map in spec.volumes.iter().filter_map(|volume| volume.config_map.as_ref()) {
                let found = self.plane()?.get(&format!("configmap/{}", map.name))?;
                let files = BTreeMap::deserialize(&found["data"])?;
                self.release.config_maps.insert(map.name.clone(), files);
            }
            self.create(number, &spec).await?;
        }
        let is_ready = self.endpoints.borrow().contains_key(&number);
        let plane = self.plane()?;
        if plane.told.insert(number, is_ready) != Some(is_ready) {
            plane.tell(name, "Running", is_ready)?;
        }
        if is_ready && plane.away.remove(&number) {
            self.note(Phase::Ok, Fault::Restart { nodes: vec![number] });
        }
        Ok(())
    }
}

fn text(value: &Value) -> Result<&str> {
    value.as_str().with_context(|| format!("{value} is no text"))
}
