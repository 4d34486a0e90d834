//! The pods of the Helm chart on this machine, as Kubernetes would run them: what `helm` makes of the chart is read, and its
//! StatefulSet carried out. Each pod has its own network, mounts and processes, the image's files and no others, the
//! environment, volumes, user, probes and end that the chart gives it, and another address each time it is made.
//!
//! What Kubernetes does beside that is not here: no scheduler, no limits, no policies, unless a real control plane is
//! given. Needs to be root, `ip` and `helm`.

mod container;
mod ingress;
mod kubernetes;
mod manifest;
mod network;
mod pod;
mod tester;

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

pub use self::manifest::Release;
use self::{
    container::{Container, Mounted},
    ingress::Ingress,
    kubernetes::Kubernetes,
    manifest::{CHART, PodSpec, Volume, expand},
    network::{GATEWAY, Network},
    pod::{Endpoints, Pod},
};
use super::{READY_WITHIN, carry_out};
use crate::history::{Fault, OPERATOR, Operation, Phase, Recorder};

/// What the release of the chart is called, and where it is installed.
const RELEASE: &str = "heliograph";
const NAMESPACE: &str = "relay";
/// The port at which clients reach a pod.
const CLIENTS: &str = "https";

/// Pods that run, and all that they stand on. They are gone when it is dropped.
#[derive(Debug)]
pub struct Pods {
    release: Release,
    dir: PathBuf,
    network: Network,
    endpoints: Endpoints,
    running: BTreeMap<u16, Pod>,
    ingress: Option<Ingress>,
    /// The numbers of all pods that there were.
    numbers: BTreeSet<u16>,
    /// What is done to nodes is taken down here.
    recorder: Recorder,
    /// Who decides which pods there are, where this program does not.
    kubernetes: Option<Kubernetes>,
}

impl Pods {
    /// Gets ready to run pods of this build, with all that is kept below `dir`; under the control plane of `kubeconfig`, if any.
    ///
    /// # Errors
    /// When this program is not in a [namespace with mounts](crate::namespace::enter_with_mounts) of its own.
    pub fn new(
        binary: &Path,
        dir: &Path,
        release: Release,
        kubeconfig: Option<&Path>,
        recorder: &Recorder,
    ) -> Result<Self> {
        container::image(binary, &dir.join("image"))?;
        Ok(Self {
            release,
            dir: dir.to_owned(),
            network: Network::new(&dir.join("hosts"))?,
            endpoints: Endpoints::default(),
            running: BTreeMap::new(),
            ingress: None,
            numbers: BTreeSet::new(),
            recorder: recorder.clone(),
            kubernetes: kubeconfig.map(Kubernetes::new),
        })
    }

    /// The full name of a pod, by which others reach it.
    pub fn host(number: u16) -> String {
        format!("{RELEASE}-{number}.{RELEASE}-peers.{NAMESPACE}.svc.cluster.local")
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
    pub async fn expose(&mut self, host: &str, authority: &[u8]) -> Result<SocketAddr> {
        let pod = self.release.pod()?;
        let port = pod.containers.first().context("a pod has a container")?.port(CLIENTS)?;
        let ingress = Ingress::begin(GATEWAY, port, host, authority, &self.endpoints).await?;
        Ok(self.ingress.insert(ingress).address)
    }

    /// `helm install` or `upgrade`, with `--wait`: makes and ends pods until they are those of this release, all ready.
    ///
    /// # Errors
    /// When a pod cannot be made, or is not ready in time.
    pub async fn apply(&mut self, release: Release) -> Result<()> {
        let is_new = !self.release.has_template_of(&release);
        let before = std::mem::replace(&mut self.release, release);
        if self.has_control_plane() {
            let upgrade = ["upgrade", "--install", RELEASE, CHART, "--wait", "--values=-"];
            let done = self.helm(&upgrade, self.release.values.to_string()).await;
            done.inspect_err(|_| self.release = before)?;
            return self.settle().await;
        }
        let wanted = self.release.numbers();
        let surplus: Vec<u16> =
            self.running.keys().copied().filter(|number| !wanted.contains(number)).collect();
        let old: Vec<u16> =
            self.running.keys().copied().filter(|number| wanted.contains(number)).collect();
        self.end(&surplus).await?;
        // Parallel: none waits for another.
        for number in wanted.clone() {
            if !self.running.contains_key(&number) {
                self.create(number, &self.release.pod()?).await?;
            }
        }
        // Where the template changed one after the other, the last one first. It waits for those that it made, and no others.
        for number in old.into_iter().rev().filter(|_| is_new) {
            self.ready_from(number + 1).await?;
            self.replace(number).await?;
        }
        self.ready_from(0).await
    }

    /// `helm uninstall`, and the nodes' claims are deleted. The history ends here: what follows is another cluster.
    ///
    /// # Errors
    /// When a pod does not end, or a claim went with the release.
    pub async fn uninstall(&mut self) -> Result<()> {
        self.recorder = Recorder::new(Instant::now());
        self.release.set.spec.replicas = 0;
        self.end(&self.running.keys().copied().collect::<Vec<_>>()).await?;
        if self.has_control_plane() {
            self.helm(&["uninstall", RELEASE], String::new()).await?;
            self.settle().await?;
        }
        for claim in self.numbers.iter().map(|number| self.data_claim(*number)) {
            if let Some(plane) = &self.kubernetes {
                plane.kubectl(&["delete", "pvc", &claim, "--timeout=60s"], "")?;
            }
            fs::remove_dir_all(self.claimed(&claim))?;
        }
        Ok(())
    }

    /// Takes a backup within the first pod, and puts it into this folder of a claim that all pods can read; its keys into a secret.
    ///
    /// # Errors
    /// When it cannot be taken.
    pub async fn back_up(&self, claim: &str, folder: &str, secret: &str) -> Result<()> {
        let [to, keys] =
            ["--to=/var/lib/heliograph/taken", "--keys=/var/lib/heliograph/taken-keys"];
        self.heliograph(1, &["backup", to, keys]).await?;
        let data = self.claimed(&self.data_claim(1));
        fs::create_dir(self.claimed(claim))?;
        fs::rename(data.join("taken"), self.claimed(claim).join(folder))?;
        fs::rename(data.join("taken-keys"), self.dir.join("secrets").join(secret))?;
        self.kubernetes.as_ref().map_or(Ok(()), |plane| plane.share(claim))
    }

    fn data_claim(&self, number: u16) -> String {
        format!("data-{}", self.release.name(number))
    }

    /// The folder of a claim's volume.
    fn claimed(&self, claim: &str) -> PathBuf {
        self.dir.join("volumes").join(claim)
    }

    /// Deletes a pod, and waits for the one that the StatefulSet makes in its place.
    async fn replace(&mut self, number: u16) -> Result<()> {
        self.interrupt(number).await?;
        self.create(number, &self.release.pod()?).await?;
        self.back(number).await
    }

    /// Ends a pod that is to come back.
    async fn interrupt(&mut self, number: u16) -> Result<()> {
        self.note(Phase::Invoke, Fault::Stop { node: number });
        self.end(&[number]).await?;
        self.note(Phase::Ok, Fault::Stop { node: number });
        Ok(())
    }

    /// `kill -9` of a pod's container, and waits until it is there again.
    ///
    /// # Errors
    /// When it does not run, or does not come back in time.
    pub async fn kill(&self, number: u16) -> Result<()> {
        self.note(Phase::Invoke, Fault::Kill { nodes: vec![number] });
        self.pod(number)?.kill()?;
        let mut endpoints = self.endpoints.subscribe();
        let gone = endpoints.wait_for(|ready| !ready.contains_key(&number));
        timeout(READY_WITHIN, gone).await.context("nobody noticed")??;
        self.note(Phase::Ok, Fault::Kill { nodes: vec![number] });
        self.back(number).await
    }

    async fn back(&self, number: u16) -> Result<()> {
        self.note(Phase::Invoke, Fault::Restart { nodes: vec![number] });
        self.ready_from(number).await?;
        self.note(Phase::Ok, Fault::Restart { nodes: vec![number] });
        Ok(())
    }

    fn note(&self, phase: Phase, fault: Fault) {
        let operation = Operation::Fault { fault, hit: Vec::new(), why: None };
        self.recorder.record(OPERATOR, phase, operation);
    }

    /// Runs `heliograph` within a pod, as `kubectl exec` does; answers what it prints.
    ///
    /// # Errors
    /// What it says when it fails.
    pub async fn heliograph(&self, number: u16, args: &[&str]) -> Result<String> {
        self.pod(number)?.heliograph(args).await
    }

    /// Waits until all pods from this number on are ready.
    async fn ready_from(&self, number: u16) -> Result<()> {
        let mut endpoints = self.endpoints.subscribe();
        let wanted = || self.release.numbers().filter(|pod| *pod >= number);
        let all = endpoints.wait_for(|ready| wanted().all(|number| ready.contains_key(&number)));
        if timeout(READY_WITHIN, all).await.is_ok() {
            return Ok(());
        }
        let ready = self.endpoints.borrow().keys().copied().collect::<Vec<_>>();
        let wanted: Vec<u16> = wanted().collect();
        anyhow::bail!("of the pods {wanted:?} only {ready:?} are ready after {READY_WITHIN:?}")
    }

    /// Ends all pods in order.
    ///
    /// # Errors
    /// When one does not end.
    pub async fn stop(mut self) -> Result<()> {
        let pods: Vec<u16> = self.running.keys().copied().collect();
        self.end(&pods).await
    }

    /// The log of each pod, over all its lives.
    pub fn logs(&self) -> Vec<(u16, PathBuf)> {
        self.numbers.iter().map(|number| (*number, self.log(*number))).collect()
    }

    fn log(&self, number: u16) -> PathBuf {
        self.dir.join(format!("{}.log", self.release.name(number)))
    }

    fn pod(&self, number: u16) -> Result<&Pod> {
        self.running.get(&number).with_context(|| format!("there is no pod {number}"))
    }

    /// Ends these pods at the same time.
    async fn end(&mut self, numbers: &[u16]) -> Result<()> {
        let pods = numbers.iter().map(|number| {
            let pod = self.running.remove(number);
            pod.with_context(|| format!("there is no pod {number}"))
        });
        let pods: Vec<Pod> = pods.collect::<Result<_>>()?;
        let spaces: Vec<String> = pods.iter().map(|pod| pod.space.clone()).collect();
        try_join_all(pods.into_iter().map(Pod::terminate)).await?;
        for (space, number) in spaces.iter().zip(numbers) {
            self.network.detach(space, &Self::host(*number))?;
        }
        Ok(())
    }

    async fn create(&mut self, number: u16, spec: &PodSpec) -> Result<()> {
        let [container] = &spec.containers[..] else {
            anyhow::bail!("a pod has one container here")
        };
        let uid = self.network.next_uid();
        let (space, address) = self.network.attach(&Self::host(number))?;
        for first in &spec.init_containers {
            self.container(spec, first, &space, (Some(number), &uid))?.complete().await?;
        }
        let mut started = self.container(spec, container, &space, (Some(number), &uid))?;
        started.log = self.log(number);
        self.numbers.insert(number);
        let grace = Duration::from_secs(spec.termination_grace_period_seconds);
        let pod = Pod::start((number, address), started, container, grace, &self.endpoints)?;
        self.running.insert(number, pod);
        Ok(())
    }

    /// Makes the files of a container, in the pod of this network namespace, number and id.
    fn container(
        &self,
        spec: &PodSpec,
        container: &manifest::Container,
        space: &str,
        (number, uid): (Option<u16>, &str),
    ) -> Result<Container> {
        let environment = container.environment(number, uid)?;
        // No name of a namespace comes back.
        let dir = self.dir.join(space).join(&container.name);
        let root = dir.join("root");
        fs::create_dir_all(&dir)?;
        // Names of the same files: they are not written to.
        carry_out(Command::new("cp").args(["-al"]).arg(self.dir.join("image")).arg(&root))?;
        let volumes = self.volumes(spec, number, &self.dir.join(uid))?;
        let mut mounts = vec![Mounted {
            source: self.network.hosts().to_owned(),
            place: "/etc/hosts".to_owned(),
            is_writable: false,
        }];
        for mount in &container.volume_mounts {
            let volume = volumes.get(&mount.name);
            let volume = volume.with_context(|| format!("there is no volume {}", mount.name))?;
            let source = mount.file(&environment).map_or(volume.clone(), |file| volume.join(file));
            ensure!(source.exists(), "{} has no {}", mount.name, source.display());
            mounts.push(Mounted {
                source,
                place: mount.mount_path.clone(),
                is_writable: !mount.read_only,
            });
        }
        let started = Container {
            space: space.to_owned(),
            root,
            mounts,
            args: container.args.iter().map(|arg| expand(arg, &environment)).collect(),
            environment,
            identity: spec.security_context,
            log: dir.join("log"),
        };
        started.prepare()?;
        Ok(started)
    }

    /// The folders of a pod's volumes.
    fn volumes(
        &self,
        spec: &PodSpec,
        number: Option<u16>,
        dir: &Path,
    ) -> Result<BTreeMap<String, PathBuf>> {
        let group = spec.security_context.fs_group;
        let mut volumes = BTreeMap::new();
        for claim in &self.release.set.spec.volume_claim_templates {
            let Some(number) = number else { break };
            let name = &claim.metadata.name;
            // The same for each pod of this number.
            let volume = self.claimed(&format!("{name}-{}", self.release.name(number)));
            container::hand_over(&volume, group)?;
            volumes.insert(name.clone(), volume);
        }
        for volume in &spec.volumes {
            if let Some(claim) = &volume.persistent_volume_claim {
                volumes.insert(volume.name.clone(), self.claimed(&claim.claim_name));
                continue;
            }
            let folder = dir.join(&volume.name);
            container::hand_over(&folder, group)?;
            for (file, content, mode) in self.files(volume)? {
                container::write(&folder.join(file), &content, mode, group)?;
            }
            volumes.insert(volume.name.clone(), folder);
        }
        Ok(volumes)
    }

    /// What lies in a volume: names, contents, and who may read them.
    fn files(&self, volume: &Volume) -> Result<Vec<(String, Vec<u8>, u32)>> {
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
            let file = |item: &manifest::Item| {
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
