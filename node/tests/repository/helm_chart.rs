//! Tests the Helm chart with the `helm` CLI.
//!
//! Rendered manifests must be valid for Kubernetes, and invalid values must fail with a helpful
//! error. The tests need the tools that `.ci/run` installs.

use std::{
    env, fs,
    io::{BufRead as _, BufReader, Write as _},
    net::TcpListener,
    path::{Path, PathBuf},
    process::{Command, Output},
    thread,
};

use serde_json::{Value, json};

/// The public key from the documentation of age.
pub(crate) const BACKUP_PUBLIC_KEY: &str =
    "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p";
pub(crate) const CHART_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../helm/heliograph");
const PYTHON_PACKAGES_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../target/interop/python");
/// The oldest Kubernetes version that the chart supports, and the newest that the validator
/// supports.
const KUBERNETES_VERSIONS: [&str; 2] = ["1.28", "1.37"];
/// API groups of custom resources, for which the validator has no schema.
const CRD_API_GROUPS: [&str; 3] =
    ["gateway.networking.k8s.io/", "monitoring.coreos.com/", "cert-manager.io/"];

/// Returns a `heliograph` command that, like one in a pod, finds no context and no development
/// cluster of the person who runs the test.
pub(crate) fn heliograph_command() -> Command {
    let home = Path::new(env!("CARGO_TARGET_TMPDIR")).join("empty-home");
    let mut command = Command::new(env!("CARGO_BIN_EXE_heliograph"));
    command.env_clear().env("XDG_CONFIG_HOME", home.join("config"));
    command.env("XDG_STATE_HOME", home.join("state"));
    command
}

/// Runs a program with the test's Python packages available.
pub(crate) fn run(program: &str, args: &[&str]) -> Output {
    let prepend_path = |variable: &str, first: PathBuf| {
        let existing = env::var_os(variable).unwrap_or_default();
        env::join_paths([first].into_iter().chain(env::split_paths(&existing))).unwrap()
    };
    let result = Command::new(program)
        .args(args)
        .env("PATH", prepend_path("PATH", Path::new(PYTHON_PACKAGES_DIR).join("bin")))
        .env("PYTHONPATH", prepend_path("PYTHONPATH", PYTHON_PACKAGES_DIR.into()))
        .output();
    result.unwrap_or_else(|error| panic!("cannot run {program}: {error}"))
}

pub(crate) fn combined_output(output: &Output) -> String {
    [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes)).concat()
}

/// Renders the chart with `values` and a cluster id. Returns the manifests or Helm's error.
pub(crate) fn render_chart(values: &Value) -> Result<String, String> {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("values.yaml");
    // Helm accepts JSON as a values file, because JSON is valid YAML.
    fs::write(&file, values.to_string()).unwrap();
    let id = format!("clusterId={}", "ab".repeat(16));
    let values = ["--set", &id, "--values", file.to_str().unwrap()];
    let output = run("helm", &[&["template", "heliograph", CHART_DIR], &values[..]].concat());
    if output.status.success() {
        // Unlike `helm template`, `helm lint` also checks the post-install notes.
        let lint = run("helm", &[&["lint", "--strict", CHART_DIR], &values[..]].concat());
        assert!(lint.status.success(), "{}", combined_output(&lint));
        return Ok(String::from_utf8(output.stdout).unwrap());
    }
    Err(combined_output(&output))
}

/// Returns chart values that enable all features that can be combined.
pub(crate) fn all_features_values() -> Value {
    json!({
        "client": { "publicUrl": "https://relay.example.org", "trustedProxies": ["10.0.0.0/8"] },
        "calls": { "turnSecretName": "turn" },
        "mesh": {
            "enabled": true,
            "channels": [{ "name": "LongFast", "secretName": "club" }],
            "issuers": [{ "issuer": "school", "audience": "a", "secretName": "school" }],
            "billing": { "url": "https://pay.example.org", "secretName": "btcpay" },
        },
        "mosaic": {
            "enabled": true,
            "admission": { "url": "http://spam-filter:8000", "secretName": "spam-filter" },
        },
        "admin": {
            "secretName": "admin",
            "service": { "enabled": true },
            "trustedProxies": ["10.0.0.0/8"],
            "oidc": {
                "issuer": "https://login.example.org",
                "clientId": "heliograph",
                "secretName": "oidc",
                "consoleUrl": "https://console.example.org",
                "admins": ["sre"],
            },
        },
        "backup": {
            "tokenSecretName": "backup-token",
            "schedule": "30 2 * * *",
            "destination": "s3://backups/relay",
            "secretName": "store",
            "publicKeys": [BACKUP_PUBLIC_KEY],
        },
        "chaos": { "enabled": true },
        "restore": { "from": "s3://a/b/c", "secretName": "store", "privateKeySecretName": "k" },
        "persistence": { "wrappingKeySecretName": "wrapping-key" },
        "zones": [{ "name": "east", "storageClass": "e" }, { "name": "west", "storageClass": "w" }],
        "service": { "type": "LoadBalancer", "port": 443, "annotations": { "a": "b" } },
        "ingress": { "enabled": true, "className": "outside", "tlsSecretName": "relay" },
        "gateway": { "enabled": true, "name": "outside", "namespace": "gateways" },
        "networkPolicy": { "enabled": true, "healthNamespace": { "name": "monitoring" } },
        "proxyProtocol": { "trustedNetworks": ["10.0.0.0/8"], "optional": true },
        "outbound": { "caConfigMapName": "company", "caKey": "bundle.pem" },
        "joinSecretName": "join",
        "persistence": { "storageClass": "local" },
        "hostAntiAffinity": "preferred",
        "nodeSelector": { "disk": "fast" },
        "tolerations": [{ "key": "relay", "operator": "Exists" }],
        "priorityClassName": "high",
        "podAnnotations": { "a": "b" },
        "imagePullSecrets": [{ "name": "registry" }],
        "extraEnv": [{ "name": "HELIOGRAPH_CLIENT__MAX_MEMORY", "value": "128MiB" }],
        "serviceMonitor": { "enabled": true },
        "alerts": { "enabled": true },
        "dashboards": { "enabled": true },
    })
}

/// Returns chart values that enable all features of automatic membership, except the admission
/// policy, which needs a newer Kubernetes version than the rest of the chart.
pub(crate) fn automatic_values() -> Value {
    json!({
        "membership": "automatic",
        "admin": { "secretName": "admin" },
        "admissionPolicy": { "enabled": false },
        "nodeZones": { "1": "east" },
        "settings": { "message-size": "32KiB" },
        "quorumRecovery": { "survivors": [1, 3], "confirmPlan": "plan-0123456789ab" },
        "tls": { "certManager": { "enabled": true } },
        "networkPolicy": { "enabled": true },
        "client": { "tlsSecretName": "relay" },
        "chaos": { "enabled": true },
    })
}

/// Returns the values of one of three releases that share a cluster. East is the owner.
pub(crate) fn region_values(region: &str) -> Value {
    let entry = |ids, name| json!({ "nodeIds": ids, "address": format!("n{{id}}.{name}.example") });
    json!({
        "clusterId": "ab".repeat(16),
        "nodes": 2,
        "admin": { "secretName": "admin" },
        "admissionPolicy": { "enabled": false },
        "networkPolicy": { "enabled": true },
        "multiRegion": {
            "region": region,
            "regions": {
                "east": entry("1-99", "east"),
                "west": entry("101-199", "west"),
                "north": entry("201-299", "north"),
            },
            "owner": "east",
            "networks": ["10.0.0.0/8"],
            "podServices": { "enabled": true, "annotations": { "dns": "{address} {id}" } },
        },
    })
}

/// Returns `values` with `key` set to another source of the client certificate, and with
/// conflicting features disabled.
fn with_certificate(mut values: Value, key: &str, value: Value) -> Value {
    values[key] = value;
    values["admin"]["service"] = json!({ "enabled": false });
    values["backup"] = json!({});
    values["chaos"] = json!({});
    values["gateway"]["kind"] = json!("TLSRoute");
    // Skip the dashboards, which are large and do not depend on the certificate.
    values["dashboards"] = json!({ "enabled": false });
    values
}

/// Asserts that all pods and containers meet the "restricted" Pod Security Standard, and that
/// volumes outlive their pods.
fn assert_restricted_and_retained(rendered: &str) {
    let count =
        |prefix: &str| rendered.lines().filter(|line| line.trim().starts_with(prefix)).count();
    let (pods, containers) = (count("containers:"), count("image:"));
    assert!(pods > 0 && containers >= pods);
    for (line, times) in [
        ("runAsNonRoot: true", pods),
        ("type: RuntimeDefault", pods),
        ("allowPrivilegeEscalation: false", containers),
        ("readOnlyRootFilesystem: true", containers),
        (r#"drop: ["ALL"]"#, containers),
        ("whenDeleted: Retain", 1),
        ("whenScaled: Retain", 1),
    ] {
        assert_eq!(count(line), times, "{line}");
    }
}

#[test]
#[ignore = "requires helm and kubernetes-validate"]
fn interop_rendered_manifests_pass_kubernetes_validation() {
    let acme = json!({ "names": ["relay.example.org"], "http": true });
    let mut client = all_features_values()["client"].clone();
    client["tlsSecretName"] = json!("relay");
    let all_values = [
        json!({}),
        all_features_values(),
        automatic_values(),
        region_values("west"),
        with_certificate(all_features_values(), "acme", acme),
        with_certificate(all_features_values(), "client", client),
    ];
    let dir = tempfile::tempdir().unwrap();
    let mut files = Vec::new();
    for (index, values) in all_values.iter().enumerate() {
        let rendered = render_chart(values);
        let file = dir.path().join(format!("{index}.yaml"));
        let rendered = rendered.unwrap();
        assert_restricted_and_retained(&rendered);
        fs::write(&file, rendered).unwrap();
        files.push(file.to_str().unwrap().to_owned());
    }
    let files: Vec<&str> = files.iter().map(String::as_str).collect();
    let versions = KUBERNETES_VERSIONS.iter().flat_map(|version| ["-k", version]);
    let args = ["-m", "kubernetes_validate", "--strict"].into_iter().chain(versions);
    let checked = run("python3", &args.chain(files.iter().copied()).collect::<Vec<_>>());
    let printed = combined_output(&checked);
    assert!(checked.status.success(), "{printed}");
    let passed = printed.matches("passed for resource statefulset/").count();
    assert_eq!(passed, files.len() * KUBERNETES_VERSIONS.len(), "{printed}");
    let unknown = printed.lines().filter(|line| line.contains("find schema"));
    let unexpected =
        unknown.filter(|line| !CRD_API_GROUPS.iter().any(|other| line.contains(other)));
    assert_eq!(unexpected.collect::<Vec<_>>(), [""; 0]);
}

#[test]
#[ignore = "requires helm"]
fn interop_chart_rejects_invalid_values() {
    let proxied = json!({ "publicUrl": "https://relay.example.org" });
    let turn = json!({ "turn-urls": ["turn:turn.example.org:3478"] });
    let with_tls_secret = json!({ "tlsSecretName": "relay" });
    let names = json!({ "names": ["relay.example.org"] });
    let exposed_admin = json!({ "secretName": "admin", "service": { "enabled": true } });
    for (values, expected) in [
        (json!({ "nodes": 2 }), "increase nodes or decrease replicas"),
        (json!({ "nodes": 4, "replicas": 4 }), "must be 1, 3 or 5"),
        (
            json!({ "settings": turn, "membership": "automatic", "admin": { "secretName": "admin" } }),
            "requires calls.turnSecretName",
        ),
        (
            json!({ "mesh": { "billing": { "url": "https://a.example" } } }),
            "mesh.billing.secretName",
        ),
        (json!({ "client": with_tls_secret, "acme": names }), "set only one of them"),
        (json!({ "admin": { "service": { "enabled": true } } }), "requires admin.secretName"),
        (json!({ "admin": exposed_admin, "acme": names }), "set admin.service.enabled to false"),
        (json!({ "admin": { "oidc": { "issuer": "https://a" } } }), "admin.oidc.clientId"),
        (json!({ "backup": { "schedule": "@daily" } }), "backup.publicKeys"),
        (json!({ "chaos": { "enabled": true } }), "requires admin.service.enabled"),
        (json!({ "ingress": { "enabled": true } }), "set it to the URL that clients use"),
        (json!({ "ingress": { "enabled": true }, "client": proxied }), "client.trustedProxies"),
        (json!({ "gateway": { "enabled": true }, "client": proxied }), "requires gateway.name"),
        (json!({ "restore": { "from": "s3://a/b" } }), "requires restore.privateKeySecretName"),
        (json!({ "restore": { "from": "a", "privateKeySecretName": "k" } }), "restore.claimName"),
        (json!({ "zones": [{ "name": "east" }] }), "storageClass is required"),
        (json!({ "membership": "automatic" }), "admin.secretName is required"),
        (json!({ "settings": { "files": false } }), "settings requires automatic membership"),
        (json!({ "colour": "red" }), "colour is not allowed"),
        (json!({ "admin": { "service": { "colour": "red" } } }), "colour is not allowed"),
    ] {
        let error = render_chart(&values).expect_err(&values.to_string());
        assert!(error.contains(expected), "{values}: {error}");
    }
    for id in ["", "ab", "the id of the cluster, as it is read"] {
        let id = format!("clusterId={id}");
        let output =
            run("helm", &["template", CHART_DIR, "--set=membership=manual", "--set-literal", &id]);
        assert!(
            combined_output(&output).contains("copy the id from the cluster.toml"),
            "{}",
            combined_output(&output)
        );
    }
}

#[test]
#[ignore = "requires helm"]
fn interop_volume_claim_matches_configured_node_zone() {
    let rendered = render_chart(&json!({ "zones": all_features_values()["zones"] })).unwrap();
    for (node, zone, class) in [(1, "east", "e"), (2, "west", "w"), (3, "east", "e")] {
        let member =
            rendered.lines().find(|line| line.contains(&format!("{{ id = {node},"))).unwrap();
        assert!(member.contains(&format!("zone = \"{zone}\"")), "{member}");
        let name = format!("name: data-heliograph-{node}\n");
        let claim = rendered.split("\n---\n").find(|part| part.contains(&name)).unwrap();
        assert!(claim.contains(&format!("storageClassName: \"{class}\"")), "{claim}");
        assert!(claim.contains("helm.sh/resource-policy: keep"), "{claim}");
    }
}

#[test]
#[ignore = "requires helm"]
fn interop_chart_rejects_restore_on_upgrade() {
    let id = "ab".repeat(16);
    let values = format!("clusterId={id},restore.from=s3://a/b,restore.privateKeySecretName=k");
    let output = run("helm", &["template", CHART_DIR, "--is-upgrade", "--set", &values]);
    assert!(
        combined_output(&output).contains("can only be used with `helm install`"),
        "{}",
        combined_output(&output)
    );
}

/// Starts a fake Kubernetes API server that reports `stateful_set` as `relay/heliograph`. Returns
/// its URL.
pub(crate) fn start_fake_api_server(mut stateful_set: Value) -> String {
    stateful_set["apiVersion"] = json!("apps/v1");
    stateful_set["kind"] = json!("StatefulSet");
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: String = lines.take_while(|line| !line.is_empty()).collect();
            let body = match head.split([' ', '?']).nth(1) {
                Some("/apis/apps/v1") => json!({
                    "resources": [{ "name": "statefulsets", "kind": "StatefulSet", "namespaced": true }],
                }),
                Some("/apis/apps/v1/namespaces/relay/statefulsets/heliograph") => {
                    stateful_set.clone()
                }
                _ => json!({}),
            };
            write!(stream, "HTTP/1.0 200 OK\r\ncontent-type: application/json\r\n\r\n{body}")
                .unwrap();
        }
    });
    address
}

#[test]
#[ignore = "requires helm"]
fn interop_chart_rejects_scale_down_without_removed_nodes() {
    let kubernetes = start_fake_api_server(json!({ "spec": { "replicas": 5 } }));
    let server_args =
        ["--dry-run=server", "--kubeconfig=/dev/null", "--kube-apiserver", &kubernetes];
    for (values, error) in [
        ("nodes=5", None),
        ("nodes=6", None),
        ("nodes=4", Some("cluster remove 5")),
        ("nodes=3,removedNodes={5}", Some("cluster remove 4")),
        ("nodes=3,removedNodes={4,5}", None),
        ("nodes=5,removedNodes={5}", Some("delete it from removedNodes")),
    ] {
        let values = format!("clusterId={},{values}", "ab".repeat(16));
        let command = ["template", "heliograph", CHART_DIR, "-n", "relay", "--set", &values];
        let output = run("helm", &[&command[..], &server_args].concat());
        let printed = combined_output(&output);
        assert_eq!(output.status.success(), error.is_none(), "{values}: {printed}");
        assert!(error.is_none_or(|error| printed.contains(error)), "{values}: {printed}");
    }
}

/// The image has no shell, so each container, including those of `helm test`, must run one valid
/// `heliograph` command.
#[test]
#[ignore = "requires helm"]
fn interop_chart_container_commands_are_accepted_by_cli() {
    let rendered = render_chart(&all_features_values()).unwrap();
    let commands = rendered.lines().filter_map(|line| line.trim().strip_prefix("args: "));
    let commands = commands.map(|line| serde_json::from_str::<Vec<String>>(line).unwrap());
    let commands: Vec<_> = commands.filter(|command| command[0] != "serve").collect();
    assert_eq!(
        commands.len(),
        6,
        "expected one restore, one backup, one send per node, and one receive"
    );
    for command in commands {
        let heliograph = heliograph_command().args(&command).output().unwrap();
        // The arguments must parse. Each command then fails only because the pod's files or
        // services are missing.
        let expected_error = match &*command[0] {
            "backup" => "--url",
            "restore" => "/etc/heliograph/heliograph.toml",
            _ => "cannot read /tls/client-ca.crt",
        };
        assert!(
            combined_output(&heliograph).contains(expected_error),
            "{}",
            combined_output(&heliograph)
        );
    }
}

#[test]
#[ignore = "requires helm"]
fn interop_readiness_probe_excludes_certificate_with_acme() {
    let acme = json!({ "acme": { "names": ["relay.example.org"] } });
    for (values, is_excluded) in [(acme, true), (json!({}), false)] {
        let rendered = render_chart(&values);
        assert_eq!(rendered.unwrap().contains("/readyz?exclude=certificate"), is_excluded);
    }
}

#[test]
fn notes_do_not_claim_values_are_applied() {
    let notes = fs::read_to_string(Path::new(CHART_DIR).join("templates/NOTES.txt")).unwrap();
    assert!(!notes.contains("each mailbox on"), "{notes}");
    assert!(notes.contains("existing cluster") && notes.contains("heliograph doctor"), "{notes}");
}
