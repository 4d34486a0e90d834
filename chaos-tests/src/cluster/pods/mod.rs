//! The pods of the Helm chart on this machine, as Kubernetes would run them: what `helm` makes of the chart is read, and its
//! StatefulSet carried out. Each pod has its own network, mounts and processes, the image's files and no others, the
//! environment, volumes, user, probes and end that the chart gives it, and another address each time it is made.
//!
//! What Kubernetes does beside that is not here: no scheduler, no limits, no policies, unless a real control plane is
//! given. Needs to be root, `ip` and `helm`.

mod container;
mod control_plane;
mod ingress;
mod manifest;
mod network;
mod pod;
mod test_hook;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use futures_util::future::try_join_all;
use tokio::time::{Instant, timeout};

pub use self::manifest::HelmRelease;
use self::{
    container::{BindMount, ContainerInstance},
    control_plane::ControlPlane,
    ingress::Ingress,
    manifest::{CHART_DIR, PodSpec, Volume, expand_vars},
    network::{GATEWAY, PodNetwork},
    pod::{Endpoints, Pod},
};
use super::{READY_TIMEOUT, run_checked};
use crate::history::{Fault, NEMESIS_PROCESS, Operation, Phase, Recorder};

/// What the release of the chart is called, and where it is installed.
const RELEASE_NAME: &str = "heliograph";
const NAMESPACE: &str = "relay";
/// The port at which clients reach a pod.
const CLIENT_PORT_NAME: &str = "https";

/// Pods that run, and all that they stand on. They are gone when it is dropped.
#[derive(Debug)]
pub struct PodCluster {
    release: HelmRelease,
    dir: PathBuf,
    network: PodNetwork,
    endpoints: Endpoints,
    running: BTreeMap<u16, Pod>,
    ingress: Option<Ingress>,
    /// The numbers of all pods that there were.
    ordinals: BTreeSet<u16>,
    /// What is done to nodes is taken down here.
    recorder: Recorder,
    /// Who decides which pods there are, where this program does not.
    control_plane: Option<ControlPlane>,
}

impl PodCluster {
    /// Gets ready to run pods of this build, with all that is kept below `dir`; under the control plane of `kubeconfig`, if any.
    ///
    /// # Errors
    /// When this program is not in a [namespace with mounts](crate::namespace::enter_with_mounts) of its own.
    pub fn new(
        binary: &Path,
        dir: &Path,
        release: HelmRelease,
        kubeconfig: Option<&Path>,
        recorder: &Recorder,
    ) -> Result<Self> {
        container::build_image(binary, &dir.join("image"))?;
        Ok(Self {
            release,
            dir: dir.to_owned(),
            network: PodNetwork::new(&dir.join("hosts"))?,
            endpoints: Endpoints::default(),
            running: BTreeMap::new(),
            ingress: None,
            ordinals: BTreeSet::new(),
            recorder: recorder.clone(),
            control_plane: kubeconfig.map(ControlPlane::new),
        })
    }

    /// The full name of a pod, by which others reach it.
    pub fn hostname(ordinal: u16) -> String {
        format!("{RELEASE_NAME}-{ordinal}.{RELEASE_NAME}-peers.{NAMESPACE}.svc.cluster.local")
    }

    /// Puts a file into a secret, as `kubectl create secret` does; pods find it when they are made.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn put_secret(&self, secret: &str, key: &str, content: &[u8]) -> Result<()> {
        let dir = self.dir.join("secrets").join(secret);
        fs::create_dir_all(&dir)?;
        Ok(fs::write(dir.join(key), content)?)
    }

    /// Begins to take clients in, who need no TLS; answers where. Pods have to have the certificate of `host` by this authority.
    ///
    /// # Errors
    /// When the certificate is none.
    pub async fn expose(&mut self, host: &str, ca_pem: &[u8]) -> Result<SocketAddr> {
        let pod = self.release.pod_spec()?;
        let port =
            pod.containers.first().context("a pod has a container")?.port(CLIENT_PORT_NAME)?;
        let ingress = Ingress::start(GATEWAY, port, host, ca_pem, &self.endpoints).await?;
        Ok(self.ingress.insert(ingress).address)
    }

    /// `helm install` or `upgrade`, with `--wait`: makes and ends pods until they are those of this release, all ready.
    ///
    /// # Errors
    /// When a pod cannot be made, or is not ready in time.
    pub async fn apply(&mut self, release: HelmRelease) -> Result<()> {
        let template_changed = !self.release.has_same_template(&release);
        let previous = std::mem::replace(&mut self.release, release);
        if self.has_control_plane() {
            let upgrade = ["upgrade", "--install", RELEASE_NAME, CHART_DIR, "--wait", "--values=-"];
            let result = self.helm(&upgrade, self.release.values.to_string()).await;
            result.inspect_err(|_| self.release = previous)?;
            return self.wait_for_rollout().await;
        }
        let desired = self.release.ordinals();
        let surplus: Vec<u16> =
            self.running.keys().copied().filter(|ordinal| !desired.contains(ordinal)).collect();
        let old: Vec<u16> =
            self.running.keys().copied().filter(|ordinal| desired.contains(ordinal)).collect();
        self.terminate_pods(&surplus).await?;
        // Parallel: none waits for another.
        for ordinal in desired.clone() {
            if !self.running.contains_key(&ordinal) {
                self.create_pod(ordinal, &self.release.pod_spec()?).await?;
            }
        }
        // Where the template changed one after the other, the last one first. It waits for those that it made, and no others.
        for ordinal in old.into_iter().rev().filter(|_| template_changed) {
            self.wait_ready_from(ordinal + 1).await?;
            self.recreate_pod(ordinal).await?;
        }
        self.wait_ready_from(0).await
    }

    /// `helm uninstall`, and the nodes' claims are deleted. The history ends here: what follows is another cluster.
    ///
    /// # Errors
    /// When a pod does not end, or a claim went with the release.
    pub async fn uninstall(&mut self) -> Result<()> {
        self.recorder = Recorder::new(Instant::now());
        self.release.stateful_set.spec.replicas = 0;
        self.terminate_pods(&self.running.keys().copied().collect::<Vec<_>>()).await?;
        if self.has_control_plane() {
            self.helm(&["uninstall", RELEASE_NAME], String::new()).await?;
            self.wait_for_rollout().await?;
        }
        for claim in self.ordinals.iter().map(|ordinal| self.data_claim(*ordinal)) {
            if let Some(control_plane) = &self.control_plane {
                control_plane.kubectl(&["delete", "pvc", &claim, "--timeout=60s"], "")?;
            }
            fs::remove_dir_all(self.claim_dir(&claim))?;
        }
        Ok(())
    }

    /// Takes a backup within the first pod, and puts it into this folder of a claim that all pods can read; its keys into a secret.
    ///
    /// # Errors
    /// When it cannot be taken.
    pub async fn back_up(&self, claim: &str, path: &str, secret: &str) -> Result<()> {
        let [to, keys] =
            ["--to=/var/lib/heliograph/taken", "--keys=/var/lib/heliograph/taken-keys"];
        self.exec_heliograph(1, &["backup", to, keys]).await?;
        let data = self.claim_dir(&self.data_claim(1));
        fs::create_dir(self.claim_dir(claim))?;
        fs::rename(data.join("taken"), self.claim_dir(claim).join(path))?;
        fs::rename(data.join("taken-keys"), self.dir.join("secrets").join(secret))?;
        self.control_plane
            .as_ref()
            .map_or(Ok(()), |control_plane| control_plane.create_shared_claim(claim))
    }

    fn data_claim(&self, ordinal: u16) -> String {
        format!("data-{}", self.release.pod_name(ordinal))
    }

    /// The folder of a claim's volume.
    fn claim_dir(&self, claim: &str) -> PathBuf {
        self.dir.join("volumes").join(claim)
    }

    /// Deletes a pod, and waits for the one that the StatefulSet makes in its place.
    async fn recreate_pod(&mut self, ordinal: u16) -> Result<()> {
        self.stop_for_restart(ordinal).await?;
        self.create_pod(ordinal, &self.release.pod_spec()?).await?;
        self.wait_restarted(ordinal).await
    }

    /// Ends a pod that is to come back.
    async fn stop_for_restart(&mut self, ordinal: u16) -> Result<()> {
        self.record_fault(Phase::Invoke, Fault::Stop { node: ordinal });
        self.terminate_pods(&[ordinal]).await?;
        self.record_fault(Phase::Ok, Fault::Stop { node: ordinal });
        Ok(())
    }

    /// `kill -9` of a pod's container, and waits until it is there again.
    ///
    /// # Errors
    /// When it does not run, or does not come back in time.
    pub async fn kill(&self, ordinal: u16) -> Result<()> {
        self.record_fault(Phase::Invoke, Fault::Kill { nodes: vec![ordinal] });
        self.pod(ordinal)?.kill()?;
        let mut endpoints = self.endpoints.subscribe();
        let removed = endpoints.wait_for(|ready| !ready.contains_key(&ordinal));
        timeout(READY_TIMEOUT, removed).await.context("nobody noticed")??;
        self.record_fault(Phase::Ok, Fault::Kill { nodes: vec![ordinal] });
        self.wait_restarted(ordinal).await
    }

    async fn wait_restarted(&self, ordinal: u16) -> Result<()> {
        self.record_fault(Phase::Invoke, Fault::Restart { nodes: vec![ordinal] });
        self.wait_ready_from(ordinal).await?;
        self.record_fault(Phase::Ok, Fault::Restart { nodes: vec![ordinal] });
        Ok(())
    }

    fn record_fault(&self, phase: Phase, fault: Fault) {
        let operation = Operation::Fault { fault, targets: Vec::new(), reason: None };
        self.recorder.record(NEMESIS_PROCESS, phase, operation);
    }

    /// Runs `heliograph` within a pod, as `kubectl exec` does; answers what it prints.
    ///
    /// # Errors
    /// What it says when it fails.
    pub async fn exec_heliograph(&self, ordinal: u16, args: &[&str]) -> Result<String> {
        self.pod(ordinal)?.exec_heliograph(args).await
    }

    /// Waits until all pods from this number on are ready.
    async fn wait_ready_from(&self, ordinal: u16) -> Result<()> {
        let mut endpoints = self.endpoints.subscribe();
        let desired = || self.release.ordinals().filter(|pod| *pod >= ordinal);
        let all_ready =
            endpoints.wait_for(|ready| desired().all(|ordinal| ready.contains_key(&ordinal)));
        if timeout(READY_TIMEOUT, all_ready).await.is_ok() {
            return Ok(());
        }
        let ready = self.endpoints.borrow().keys().copied().collect::<Vec<_>>();
        let desired: Vec<u16> = desired().collect();
        anyhow::bail!("of the pods {desired:?} only {ready:?} are ready after {READY_TIMEOUT:?}")
    }

    /// Ends all pods in order.
    ///
    /// # Errors
    /// When one does not end.
    pub async fn stop(mut self) -> Result<()> {
        let pods: Vec<u16> = self.running.keys().copied().collect();
        self.terminate_pods(&pods).await
    }

    /// The log of each pod, over all its lives.
    pub fn log_paths(&self) -> Vec<(u16, PathBuf)> {
        self.ordinals.iter().map(|ordinal| (*ordinal, self.log_path(*ordinal))).collect()
    }

    fn log_path(&self, ordinal: u16) -> PathBuf {
        self.dir.join(format!("{}.log", self.release.pod_name(ordinal)))
    }

    fn pod(&self, ordinal: u16) -> Result<&Pod> {
        self.running.get(&ordinal).with_context(|| format!("there is no pod {ordinal}"))
    }

    /// Ends these pods at the same time.
    async fn terminate_pods(&mut self, ordinals: &[u16]) -> Result<()> {
        let pods = ordinals.iter().map(|ordinal| {
            let pod = self.running.remove(ordinal);
            pod.with_context(|| format!("there is no pod {ordinal}"))
        });
        let pods: Vec<Pod> = pods.collect::<Result<_>>()?;
        let namespaces: Vec<String> = pods.iter().map(|pod| pod.netns.clone()).collect();
        try_join_all(pods.into_iter().map(Pod::terminate)).await?;
        for (netns, ordinal) in namespaces.iter().zip(ordinals) {
            self.network.detach(netns, &Self::hostname(*ordinal))?;
        }
        Ok(())
    }

    async fn create_pod(&mut self, ordinal: u16, spec: &PodSpec) -> Result<()> {
        let [container] = &spec.containers[..] else {
            anyhow::bail!("a pod has one container here")
        };
        let uid = self.network.next_uid();
        let (netns, address) = self.network.attach(&Self::hostname(ordinal))?;
        for init_container in &spec.init_containers {
            self.prepare_container(spec, init_container, &netns, (Some(ordinal), &uid))?
                .run_to_completion()
                .await?;
        }
        let mut instance =
            self.prepare_container(spec, container, &netns, (Some(ordinal), &uid))?;
        instance.log = self.log_path(ordinal);
        self.ordinals.insert(ordinal);
        let grace_period = Duration::from_secs(spec.termination_grace_period_seconds);
        let pod =
            Pod::start((ordinal, address), instance, container, grace_period, &self.endpoints)?;
        self.running.insert(ordinal, pod);
        Ok(())
    }

    /// Makes the files of a container, in the pod of this network namespace, number and id.
    fn prepare_container(
        &self,
        spec: &PodSpec,
        container: &manifest::Container,
        netns: &str,
        (ordinal, uid): (Option<u16>, &str),
    ) -> Result<ContainerInstance> {
        let environment = container.environment(ordinal, uid)?;
        // No name of a namespace comes back.
        let dir = self.dir.join(netns).join(&container.name);
        let root = dir.join("root");
        fs::create_dir_all(&dir)?;
        // Names of the same files: they are not written to.
        run_checked(Command::new("cp").args(["-al"]).arg(self.dir.join("image")).arg(&root))?;
        let volumes = self.prepare_volumes(spec, ordinal, &self.dir.join(uid))?;
        let mut mounts = vec![BindMount {
            source: self.network.hosts_file().to_owned(),
            target: "/etc/hosts".to_owned(),
            is_writable: false,
        }];
        for mount in &container.volume_mounts {
            let volume = volumes.get(&mount.name);
            let volume = volume.with_context(|| format!("there is no volume {}", mount.name))?;
            let source = mount
                .resolve_sub_path(&environment)
                .map_or(volume.clone(), |file| volume.join(file));
            ensure!(source.exists(), "{} has no {}", mount.name, source.display());
            mounts.push(BindMount {
                source,
                target: mount.mount_path.clone(),
                is_writable: !mount.read_only,
            });
        }
        let instance = ContainerInstance {
            netns: netns.to_owned(),
            root,
            mounts,
            args: container.args.iter().map(|arg| expand_vars(arg, &environment)).collect(),
            environment,
            security_context: spec.security_context,
            log: dir.join("log"),
        };
        instance.create_mount_points()?;
        Ok(instance)
    }

    /// The folders of a pod's volumes.
    fn prepare_volumes(
        &self,
        spec: &PodSpec,
        ordinal: Option<u16>,
        dir: &Path,
    ) -> Result<BTreeMap<String, PathBuf>> {
        let group = spec.security_context.fs_group;
        let mut volumes = BTreeMap::new();
        for claim in &self.release.stateful_set.spec.volume_claim_templates {
            let Some(ordinal) = ordinal else { break };
            let name = &claim.metadata.name;
            // The same for each pod of this number.
            let volume = self.claim_dir(&format!("{name}-{}", self.release.pod_name(ordinal)));
            container::create_volume_dir(&volume, group)?;
            volumes.insert(name.clone(), volume);
        }
        for volume in &spec.volumes {
            if let Some(claim) = &volume.persistent_volume_claim {
                volumes.insert(volume.name.clone(), self.claim_dir(&claim.claim_name));
                continue;
            }
            let path = dir.join(&volume.name);
            container::create_volume_dir(&path, group)?;
            for (file, content, mode) in self.volume_files(volume)? {
                container::write_volume_file(&path.join(file), &content, mode, group)?;
            }
            volumes.insert(volume.name.clone(), path);
        }
        Ok(volumes)
    }

    /// What lies in a volume: names, contents, and who may read them.
    fn volume_files(&self, volume: &Volume) -> Result<Vec<(String, Vec<u8>, u32)>> {
        if volume.empty_dir.is_some() {
            return Ok(Vec::new());
        }
        if let Some(map) = &volume.config_map {
            let map =
                self.release.config_maps.get(&map.name).context("there is no such ConfigMap")?;
            let files =
                map.iter().map(|(name, text)| (name.clone(), text.clone().into_bytes(), 0o644));
            return Ok(files.collect());
        }
        let secret = volume.secret.as_ref().context("a volume is of no kind")?;
        let dir = self.dir.join("secrets").join(&secret.secret_name);
        if !dir.exists() && secret.optional {
            return Ok(Vec::new());
        }
        if let Some(items) = &secret.items {
            let file = |item: &manifest::KeyToPath| {
                Ok((item.path.clone(), fs::read(dir.join(&item.key))?, secret.default_mode))
            };
            return items.iter().map(file).collect();
        }
        let files = fs::read_dir(&dir)
            .with_context(|| format!("there is no secret {}", secret.secret_name))?;
        let file = |entry: std::io::Result<fs::DirEntry>| {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            Ok((name, fs::read(entry.path())?, secret.default_mode))
        };
        files.map(file).collect()
    }
}
