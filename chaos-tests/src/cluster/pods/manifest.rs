//! What `helm` makes of the chart, as far as it says how pods run.

use std::{
    collections::BTreeMap,
    env,
    io::Write as _,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Context as _, Result, bail, ensure};
use serde::Deserialize;
use serde_json::Value;

use super::{NAMESPACE, RELEASE};

/// The workspace this program was built from.
pub(super) const SOURCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
/// The chart in it.
pub(super) const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../helm/heliograph");
/// Where `.ci/run` installs `helm`, and what reads YAML.
const PACKAGES: &str = "target/strangers/python";
/// YAML documents to one JSON array.
const CONVERT: &str = "import json, sys, yaml; json.dump([part for part in yaml.safe_load_all(sys.stdin) if part], sys.stdout)";
/// The label that Kubernetes gives each pod of a StatefulSet: its number.
const INDEX: &str = "metadata.labels['apps.kubernetes.io/pod-index']";

/// What the chart is to do, and the files that its pods read.
#[derive(Clone, Debug)]
pub struct Release {
    pub(super) set: StatefulSet,
    pub(super) values: Value,
    /// The pod of `helm test`.
    pub(super) test: Option<PodSpec>,
    pub(super) config_maps: BTreeMap<String, BTreeMap<String, String>>,
}

#[derive(Deserialize)]
#[serde(tag = "kind")]
enum Manifest {
    StatefulSet(StatefulSet),
    ConfigMap(ConfigMap),
    Pod {
        spec: PodSpec,
    },
    #[serde(other)]
    Other,
}

#[derive(Deserialize)]
struct ConfigMap {
    metadata: Named,
    data: BTreeMap<String, String>,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub(super) struct Named {
    pub(super) name: String,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct StatefulSet {
    pub(super) metadata: Named,
    pub(super) spec: SetSpec,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct SetSpec {
    pub(super) replicas: u16,
    pub(super) ordinals: Ordinals,
    pod_management_policy: String,
    /// As it came: a change of it, whatever it is, means new pods.
    template: Value,
    pub(super) volume_claim_templates: Vec<Claim>,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct Ordinals {
    pub(super) start: u16,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct Claim {
    pub(super) metadata: Named,
}

/// How a pod runs.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct PodSpec {
    #[serde(default = "thirty")]
    pub(super) termination_grace_period_seconds: u64,
    pub(super) security_context: PodSecurity,
    #[serde(default)]
    pub(super) init_containers: Vec<Container>,
    pub(super) containers: Vec<Container>,
    #[serde(default)]
    pub(super) volumes: Vec<Volume>,
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct PodSecurity {
    pub(super) run_as_user: u32,
    pub(super) run_as_group: u32,
    pub(super) fs_group: u32,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Container {
    pub(super) name: String,
    pub(super) args: Vec<String>,
    #[serde(default)]
    env: Vec<Variable>,
    #[serde(default)]
    ports: Vec<Port>,
    pub(super) startup_probe: Option<Probe>,
    pub(super) liveness_probe: Option<Probe>,
    pub(super) readiness_probe: Option<Probe>,
    #[serde(default)]
    pub(super) lifecycle: Lifecycle,
    pub(super) volume_mounts: Vec<Mount>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Variable {
    name: String,
    value: Option<String>,
    value_from: Option<Source>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Source {
    field_ref: FieldRef,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct FieldRef {
    field_path: String,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Port {
    name: String,
    container_port: u16,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Lifecycle {
    pub(super) pre_stop: Option<Hook>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Hook {
    pub(super) exec: Exec,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct Exec {
    pub(super) command: Vec<String>,
}

/// With Kubernetes' own defaults.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Probe {
    pub(super) http_get: HttpGet,
    #[serde(default = "ten")]
    pub(super) period_seconds: u64,
    #[serde(default = "one")]
    pub(super) timeout_seconds: u64,
    #[serde(default = "one")]
    pub(super) success_threshold: u64,
    #[serde(default = "three")]
    pub(super) failure_threshold: u32,
}

const fn thirty() -> u64 {
    30
}

const fn ten() -> u64 {
    10
}

const fn one() -> u64 {
    1
}

const fn three() -> u32 {
    3
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct HttpGet {
    pub(super) path: String,
    pub(super) port: String,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Mount {
    pub(super) name: String,
    pub(super) mount_path: String,
    sub_path: Option<String>,
    sub_path_expr: Option<String>,
    #[serde(default)]
    pub(super) read_only: bool,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Volume {
    pub(super) name: String,
    pub(super) config_map: Option<Named>,
    pub(super) secret: Option<SecretVolume>,
    pub(super) empty_dir: Option<Value>,
    pub(super) persistent_volume_claim: Option<ClaimVolume>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ClaimVolume {
    pub(super) claim_name: String,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct Item {
    pub(super) key: String,
    pub(super) path: String,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct SecretVolume {
    pub(super) secret_name: String,
    pub(super) default_mode: u32,
    /// These keys alone.
    pub(super) items: Option<Vec<Item>>,
    #[serde(default)]
    pub(super) optional: bool,
}

impl Release {
    /// Has `helm` make the chart's manifests of these values.
    ///
    /// # Errors
    /// When there is no `helm`, it refuses the values, or a pod wants something that is not known here.
    pub fn render(values: &Value) -> Result<Self> {
        let mut helm = program("helm")?;
        helm.args(["template", RELEASE, "--namespace", NAMESPACE, "--values", "-"]).arg(CHART);
        // JSON is YAML.
        let yaml = filter(&mut helm, values.to_string().as_bytes())?;
        let json = filter(program("python3")?.args(["-c", CONVERT]), &yaml)?;
        Self::read(&json, values)
    }

    fn read(json: &[u8], values: &Value) -> Result<Self> {
        let mut test = None;
        let (mut sets, mut config_maps) = (Vec::new(), BTreeMap::new());
        for manifest in serde_json::from_slice::<Vec<Manifest>>(json)? {
            match manifest {
                Manifest::StatefulSet(set) => sets.push(set),
                Manifest::ConfigMap(map) => {
                    config_maps.insert(map.metadata.name, map.data);
                }
                Manifest::Pod { spec } => test = Some(spec),
                Manifest::Other => {}
            }
        }
        let set = sets.pop().context("the chart has no StatefulSet")?;
        ensure!(sets.is_empty(), "the chart has several StatefulSets");
        ensure!(set.spec.pod_management_policy == "Parallel", "only Parallel is known here");
        Ok(Self { set, values: values.clone(), test, config_maps })
    }

    /// How its pods run.
    pub(super) fn pod(&self) -> Result<PodSpec> {
        let spec = self.set.spec.template["spec"].clone();
        serde_json::from_value(spec).context("a pod of the chart wants what is not known here")
    }

    /// Whether pods of this one may go on under the other.
    pub(super) fn has_template_of(&self, other: &Self) -> bool {
        self.set.spec.template == other.set.spec.template
    }

    /// The numbers of its pods.
    pub(super) fn numbers(&self) -> std::ops::Range<u16> {
        let start = self.set.spec.ordinals.start;
        start..start + self.set.spec.replicas
    }

    /// The name of a pod.
    pub(super) fn name(&self, number: u16) -> String {
        format!("{}-{number}", self.set.metadata.name)
    }
}

impl Container {
    /// Its port of this name.
    pub(super) fn port(&self, name: &str) -> Result<u16> {
        let port = self.ports.iter().find(|port| port.name == name);
        Ok(port.with_context(|| format!("the container has no port {name}"))?.container_port)
    }

    /// What the pod of this number and id finds in its environment.
    pub(super) fn environment(
        &self,
        number: Option<u16>,
        uid: &str,
    ) -> Result<BTreeMap<String, String>> {
        let mut known = BTreeMap::new();
        for variable in &self.env {
            let value = match (&variable.value, &variable.value_from) {
                (Some(value), None) => expand(value, &known),
                (None, Some(source)) if source.field_ref.field_path == INDEX => {
                    number.context("the pod has no number")?.to_string()
                }
                (None, Some(source)) if source.field_ref.field_path == "metadata.uid" => {
                    uid.to_owned()
                }
                _ => bail!("{variable:?} is not known here"),
            };
            known.insert(variable.name.clone(), value);
        }
        Ok(known)
    }
}

impl Mount {
    /// Which file of its volume it is; none for all of it.
    pub(super) fn file(&self, environment: &BTreeMap<String, String>) -> Option<String> {
        let expanded = self.sub_path_expr.as_deref().map(|text| expand(text, environment));
        expanded.or_else(|| self.sub_path.clone())
    }
}

/// Puts in the values of `$(NAME)`, for those that are known.
pub(super) fn expand(text: &str, known: &BTreeMap<String, String>) -> String {
    known
        .iter()
        .fold(text.to_owned(), |text, (name, value)| text.replace(&format!("$({name})"), value))
}

/// A program, also one of those that `.ci/run` installs.
pub(super) fn program(name: &str) -> Result<Command> {
    let packages = Path::new(SOURCE).join(PACKAGES);
    let with = |variable: &str, first: PathBuf| {
        let more = env::var_os(variable).unwrap_or_default();
        env::join_paths([first].into_iter().chain(env::split_paths(&more)))
    };
    let mut command = Command::new(name);
    command
        .env("PATH", with("PATH", packages.join("bin"))?)
        .env("PYTHONPATH", with("PYTHONPATH", packages)?);
    Ok(command)
}

/// What a program makes of this.
pub(super) fn filter(command: &mut Command, input: &[u8]) -> Result<Vec<u8>> {
    let name = command.get_program().to_string_lossy().into_owned();
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("{name} cannot be run: `.ci/run` installs it"))?;
    // It reads all before it writes.
    child.stdin.take().context("its input is a pipe")?.write_all(input)?;
    let output = child.wait_with_output()?;
    ensure!(output.status.success(), "{name}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(output.stdout)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_put_into_what_follows_them() {
        let container: Container = serde_json::from_value(serde_json::json!({
            "name": "node", "args": [], "ports": [], "volumeMounts": [],
            "startupProbe": { "httpGet": { "path": "/", "port": "health" } },
            "livenessProbe": { "httpGet": { "path": "/", "port": "health" } },
            "readinessProbe": { "httpGet": { "path": "/", "port": "health" }, "periodSeconds": 2 },
            "env": [
                { "name": "ID", "valueFrom": { "fieldRef": { "fieldPath": INDEX } } },
                { "name": "TOKEN", "value": "/join/$(ID) $(NOBODY)" },
            ],
        }))
        .unwrap();
        assert_eq!(container.environment(Some(3), "").unwrap()["TOKEN"], "/join/3 $(NOBODY)");
        assert_eq!(
            (
                container.readiness_probe.as_ref().unwrap().period_seconds,
                container.liveness_probe.as_ref().unwrap().period_seconds
            ),
            (2, 10)
        );
        assert!(container.port("health").is_err());
    }
}
