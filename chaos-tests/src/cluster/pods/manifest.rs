//! Renders the Helm chart and parses the parts of its manifests that are needed to run pods.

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

use super::{NAMESPACE, RELEASE_NAME};

/// The root directory of the Cargo workspace that this program was built from.
pub(super) const WORKSPACE_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
/// The directory of the Helm chart.
pub(super) const CHART_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../helm/heliograph");
/// The directory in which `.ci/run` installs `helm` and the Python YAML parser.
const PYTHON_PACKAGES_DIR: &str = "target/interop/python";
/// A Python script that converts a stream of YAML documents to one JSON array.
const YAML_TO_JSON_SCRIPT: &str = "import json, sys, yaml; json.dump([part for part in yaml.safe_load_all(sys.stdin) if part], sys.stdout)";
/// The field path of the label that holds a StatefulSet pod's ordinal.
const POD_INDEX_FIELD: &str = "metadata.labels['apps.kubernetes.io/pod-index']";

/// A rendered Helm release: its StatefulSet, test pod and ConfigMaps.
#[derive(Clone, Debug)]
pub struct HelmRelease {
    pub(super) stateful_set: StatefulSet,
    pub(super) values: Value,
    /// The pod that `helm test` runs.
    pub(super) test_pod: Option<PodSpec>,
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
    metadata: ObjectMeta,
    data: BTreeMap<String, String>,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub(super) struct ObjectMeta {
    pub(super) name: String,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct StatefulSet {
    pub(super) metadata: ObjectMeta,
    pub(super) spec: StatefulSetSpec,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct StatefulSetSpec {
    pub(super) replicas: u16,
    pub(super) ordinals: Ordinals,
    pod_management_policy: String,
    /// The StatefulSet's pod template. It is kept as raw JSON, so that a change to any field is
    /// detected and triggers a rolling update.
    template: Value,
    pub(super) volume_claim_templates: Vec<PersistentVolumeClaim>,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct Ordinals {
    pub(super) start: u16,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct PersistentVolumeClaim {
    pub(super) metadata: ObjectMeta,
}

/// The supported subset of a Kubernetes pod spec.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct PodSpec {
    #[serde(default = "default_grace_period_seconds")]
    pub(super) termination_grace_period_seconds: u64,
    pub(super) security_context: PodSecurityContext,
    #[serde(default)]
    pub(super) init_containers: Vec<Container>,
    pub(super) containers: Vec<Container>,
    #[serde(default)]
    pub(super) volumes: Vec<Volume>,
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct PodSecurityContext {
    pub(super) run_as_user: u32,
    pub(super) run_as_group: u32,
    pub(super) fs_group: u32,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Container {
    pub(super) name: String,
    #[serde(default)]
    pub(super) image: String,
    pub(super) args: Vec<String>,
    #[serde(default)]
    env: Vec<EnvVar>,
    #[serde(default)]
    ports: Vec<ContainerPort>,
    pub(super) startup_probe: Option<Probe>,
    pub(super) liveness_probe: Option<Probe>,
    pub(super) readiness_probe: Option<Probe>,
    #[serde(default)]
    pub(super) lifecycle: Lifecycle,
    #[serde(default)]
    pub(super) volume_mounts: Vec<VolumeMount>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct EnvVar {
    name: String,
    value: Option<String>,
    value_from: Option<EnvVarSource>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct EnvVarSource {
    field_ref: FieldRef,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct FieldRef {
    field_path: String,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ContainerPort {
    name: String,
    container_port: u16,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Lifecycle {
    pub(super) pre_stop: Option<LifecycleHandler>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct LifecycleHandler {
    pub(super) exec: ExecAction,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct ExecAction {
    pub(super) command: Vec<String>,
}

/// A Kubernetes HTTP probe (startup, liveness or readiness). Omitted fields take the Kubernetes
/// defaults.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Probe {
    pub(super) http_get: HttpGetAction,
    #[serde(default = "default_period_seconds")]
    pub(super) period_seconds: u64,
    #[serde(default = "default_one")]
    pub(super) timeout_seconds: u64,
    #[serde(default = "default_one")]
    pub(super) success_threshold: u64,
    #[serde(default = "default_failure_threshold")]
    pub(super) failure_threshold: u32,
}

const fn default_grace_period_seconds() -> u64 {
    30
}

const fn default_period_seconds() -> u64 {
    10
}

const fn default_one() -> u64 {
    1
}

const fn default_failure_threshold() -> u32 {
    3
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct HttpGetAction {
    pub(super) path: String,
    pub(super) port: String,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct VolumeMount {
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
    pub(super) config_map: Option<ObjectMeta>,
    pub(super) secret: Option<SecretVolumeSource>,
    pub(super) empty_dir: Option<Value>,
    pub(super) persistent_volume_claim: Option<ClaimVolumeSource>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ClaimVolumeSource {
    pub(super) claim_name: String,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct KeyToPath {
    pub(super) key: String,
    pub(super) path: String,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct SecretVolumeSource {
    pub(super) secret_name: String,
    pub(super) default_mode: u32,
    /// The keys of the Kubernetes Secret to mount as files. `None` mounts all keys.
    pub(super) items: Option<Vec<KeyToPath>>,
    #[serde(default)]
    pub(super) optional: bool,
}

impl HelmRelease {
    /// Renders the chart with the given values, using `helm template`.
    ///
    /// # Errors
    /// Returns an error if `helm` is missing or rejects the values, or if the manifests use an
    /// unsupported feature.
    pub fn render(values: &Value) -> Result<Self> {
        let mut helm = tool_command("helm")?;
        helm.args(["template", RELEASE_NAME, "--namespace", NAMESPACE, "--values", "-"])
            .arg(CHART_DIR);
        // `helm` accepts the values as JSON, which is a subset of YAML.
        let yaml = run_with_input(&mut helm, values.to_string().as_bytes())?;
        let json =
            run_with_input(tool_command("python3")?.args(["-c", YAML_TO_JSON_SCRIPT]), &yaml)?;
        Self::from_json(&json, values)
    }

    fn from_json(json: &[u8], values: &Value) -> Result<Self> {
        let mut test_pod = None;
        let (mut sets, mut config_maps) = (Vec::new(), BTreeMap::new());
        for manifest in serde_json::from_slice::<Vec<Manifest>>(json)? {
            match manifest {
                Manifest::StatefulSet(stateful_set) => sets.push(stateful_set),
                Manifest::ConfigMap(map) => {
                    config_maps.insert(map.metadata.name, map.data);
                }
                Manifest::Pod { spec } => test_pod = Some(spec),
                Manifest::Other => {}
            }
        }
        let stateful_set = sets.pop().context("the chart has no StatefulSet")?;
        ensure!(sets.is_empty(), "the chart has several StatefulSets");
        ensure!(
            stateful_set.spec.pod_management_policy == "Parallel",
            "only podManagementPolicy: Parallel is supported"
        );
        Ok(Self { stateful_set, values: values.clone(), test_pod, config_maps })
    }

    /// Returns the pod spec from the StatefulSet's template.
    pub(super) fn pod_spec(&self) -> Result<PodSpec> {
        let spec = self.stateful_set.spec.template["spec"].clone();
        serde_json::from_value(spec).context("the chart's pod spec uses an unsupported feature")
    }

    /// Returns `true` if both releases have the same pod template, so that no pod needs to restart.
    pub(super) fn has_same_template(&self, other: &Self) -> bool {
        self.stateful_set.spec.template == other.stateful_set.spec.template
    }

    /// Returns the ordinals of the release's pods.
    pub(super) fn ordinals(&self) -> std::ops::Range<u16> {
        let start = self.stateful_set.spec.ordinals.start;
        start..start + self.stateful_set.spec.replicas
    }

    /// Returns the name of the pod with the given ordinal.
    pub(super) fn pod_name(&self, ordinal: u16) -> String {
        format!("{}-{ordinal}", self.stateful_set.metadata.name)
    }
}

impl Container {
    /// Returns the number of the container port called `name`.
    pub(super) fn port(&self, name: &str) -> Result<u16> {
        let port = self.ports.iter().find(|port| port.name == name);
        Ok(port.with_context(|| format!("the container has no port named {name}"))?.container_port)
    }

    /// Returns the container's environment variables in the pod with the given ordinal and UID.
    pub(super) fn environment(
        &self,
        ordinal: Option<u16>,
        uid: &str,
    ) -> Result<BTreeMap<String, String>> {
        let mut vars = BTreeMap::new();
        for variable in &self.env {
            let value = match (&variable.value, &variable.value_from) {
                (Some(value), None) => expand_vars(value, &vars),
                (None, Some(source)) if source.field_ref.field_path == POD_INDEX_FIELD => {
                    ordinal.context("the pod has no ordinal")?.to_string()
                }
                (None, Some(source)) if source.field_ref.field_path == "metadata.uid" => {
                    uid.to_owned()
                }
                _ => bail!("unsupported source of the variable {}", variable.name),
            };
            vars.insert(variable.name.clone(), value);
        }
        Ok(vars)
    }
}

impl VolumeMount {
    /// Returns the path inside the volume that should be mounted into the container. Returns `None`
    /// if the whole volume should be mounted.
    pub(super) fn resolve_sub_path(
        &self,
        environment: &BTreeMap<String, String>,
    ) -> Option<String> {
        let expanded = self.sub_path_expr.as_deref().map(|text| expand_vars(text, environment));
        expanded.or_else(|| self.sub_path.clone())
    }
}

/// Expands `$(NAME)` references in `text`. References to unknown variables are left unchanged.
pub(super) fn expand_vars(text: &str, vars: &BTreeMap<String, String>) -> String {
    vars.iter()
        .fold(text.to_owned(), |text, (name, value)| text.replace(&format!("$({name})"), value))
}

/// Returns a command whose search paths include the tools that `.ci/run` installs.
pub(super) fn tool_command(name: &str) -> Result<Command> {
    let packages = Path::new(WORKSPACE_DIR).join(PYTHON_PACKAGES_DIR);
    let prepend_path = |variable: &str, first: PathBuf| {
        let existing = env::var_os(variable).unwrap_or_default();
        env::join_paths([first].into_iter().chain(env::split_paths(&existing)))
    };
    let mut command = Command::new(name);
    command
        .env("PATH", prepend_path("PATH", packages.join("bin"))?)
        .env("PYTHONPATH", prepend_path("PYTHONPATH", packages)?);
    Ok(command)
}

/// Runs a command with `input` on stdin and returns its stdout.
pub(super) fn run_with_input(command: &mut Command, input: &[u8]) -> Result<Vec<u8>> {
    let name = command.get_program().to_string_lossy().into_owned();
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("cannot run {name}: install it with `.ci/run --tools`"))?;
    // This cannot deadlock, because these tools read all input before they write output.
    child.stdin.take().context("the child's stdin is not a pipe")?.write_all(input)?;
    let output = child.wait_with_output()?;
    ensure!(output.status.success(), "{name}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(output.stdout)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn env_vars_expand_earlier_vars_and_probes_get_defaults() {
        let container: Container = serde_json::from_value(serde_json::json!({
            "name": "node", "args": [], "ports": [], "volumeMounts": [],
            "startupProbe": { "httpGet": { "path": "/", "port": "health" } },
            "livenessProbe": { "httpGet": { "path": "/", "port": "health" } },
            "readinessProbe": { "httpGet": { "path": "/", "port": "health" }, "periodSeconds": 2 },
            "env": [
                { "name": "ID", "valueFrom": { "fieldRef": { "fieldPath": POD_INDEX_FIELD } } },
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
