//! The Helm chart by `helm` itself: Kubernetes takes what it makes of its values, and values that would not work are
//! refused with what to do. Needs what `.ci/run` installs, or the same elsewhere.

use std::{
    env, fs,
    io::{BufRead as _, BufReader, Write as _},
    net::TcpListener,
    path::{Path, PathBuf},
    process::{Command, Output},
    thread,
};

use serde_json::{Value, json};

const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../helm/heliograph");
const PACKAGES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../target/strangers/python");
/// The oldest Kubernetes that the chart is for, and the newest that the check knows.
const KUBERNETES: [&str; 2] = ["1.28", "1.37"];
/// What is not Kubernetes' own, and has no schema there.
const OTHERS: [&str; 2] = ["gateway.networking.k8s.io/", "monitoring.coreos.com/"];

/// Runs a program with the packages; none where it is not there.
fn run(program: &str, arguments: &[&str]) -> Option<Output> {
    let with = |variable: &str, first: PathBuf| {
        let more = env::var_os(variable).unwrap_or_default();
        env::join_paths([first].into_iter().chain(env::split_paths(&more))).unwrap()
    };
    let ran = Command::new(program)
        .args(arguments)
        .env("PATH", with("PATH", Path::new(PACKAGES).join("bin")))
        .env("PYTHONPATH", with("PYTHONPATH", PACKAGES.into()))
        .output();
    ran.inspect_err(|error| eprintln!("skipped: there is no {program}: {error}")).ok()
}

fn text(output: &Output) -> String {
    [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes)).concat()
}

/// What the chart makes of these values, beside an id; none without `helm`.
fn made(values: &Value) -> Option<Result<String, String>> {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("values.yaml");
    // JSON is YAML.
    fs::write(&file, values.to_string()).unwrap();
    let id = format!("clusterId={}", "ab".repeat(16));
    let values = ["--set", &id, "--values", file.to_str().unwrap()];
    let output = run("helm", &[&["template", "heliograph", CHART], &values[..]].concat())?;
    if output.status.success() {
        // It also looks at what is said after an installation.
        let lint = run("helm", &[&["lint", "--strict", CHART], &values[..]].concat())?;
        assert!(lint.status.success(), "{}", text(&lint));
        return Some(Ok(String::from_utf8(output.stdout).unwrap()));
    }
    Some(Err(text(&output)))
}

/// All that can be on at once.
fn everything() -> Value {
    json!({
        "client": { "publicUrl": "https://relay.example.org", "trustedProxies": ["10.0.0.0/8"] },
        "calls": { "turnUrls": ["turn:turn.example.org:3478"], "turnSecretName": "turn" },
        "mesh": {
            "enabled": true,
            "channelSecretName": "channel",
            "issuers": [{ "issuer": "school", "audience": "a", "secretName": "school" }],
            "billing": { "url": "https://pay.example.org", "secretName": "btcpay" },
        },
        "mosaic": { "enabled": true },
        "admin": { "secretName": "admin", "service": { "enabled": true } },
        "backup": {
            "schedule": "30 2 * * *",
            "into": "s3://backups/relay",
            "secretName": "store",
            "keysClaimName": "backup-keys",
        },
        "restore": { "from": "s3://backups/relay/a", "secretName": "store", "keysSecretName": "k" },
        "zones": [{ "name": "east", "storageClass": "e" }, { "name": "west", "storageClass": "w" }],
        "service": { "type": "LoadBalancer", "port": 443, "annotations": { "a": "b" } },
        "ingress": { "enabled": true, "className": "outside", "tlsSecretName": "relay" },
        "gateway": { "enabled": true, "name": "outside", "namespace": "gateways" },
        "networkPolicy": { "enabled": true, "healthNamespace": { "name": "monitoring" } },
        "joinSecretName": "join",
        "persistence": { "storageClass": "local" },
        "hostAntiAffinity": "preferred",
        "nodeSelector": { "disk": "fast" },
        "tolerations": [{ "key": "relay", "operator": "Exists" }],
        "priorityClassName": "high",
        "podAnnotations": { "a": "b" },
        "imagePullSecrets": [{ "name": "registry" }],
        "extraEnv": [{ "name": "HELIOGRAPH_LIMITS__MAILBOX_SIZE", "value": "128MiB" }],
        "serviceMonitor": { "enabled": true },
        "alerts": { "enabled": true },
        "dashboards": { "enabled": true },
    })
}

/// These values, and a certificate for clients from elsewhere.
fn with_certificate(mut values: Value, key: &str, value: Value) -> Value {
    values[key] = value;
    values["admin"]["service"] = json!({ "enabled": false });
    values["backup"] = json!({});
    values["gateway"]["kind"] = json!("TLSRoute");
    // Long, and the same whatever the certificate is.
    values["dashboards"] = json!({ "enabled": false });
    values
}

/// Each pod and each container is as Kubernetes' standard "restricted" wants it, and volumes outlive their pods.
fn assert_restricted_and_retained(made: &str) {
    let count = |start: &str| made.lines().filter(|line| line.trim().starts_with(start)).count();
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
fn kubernetes_takes_what_the_chart_makes() {
    let acme = json!({ "names": ["relay.example.org"], "http": true });
    let mut client = everything()["client"].clone();
    client["tlsSecretName"] = json!("relay");
    let all_values = [
        json!({}),
        everything(),
        with_certificate(everything(), "acme", acme),
        with_certificate(everything(), "client", client),
    ];
    let dir = tempfile::tempdir().unwrap();
    let mut files = Vec::new();
    for (index, values) in all_values.iter().enumerate() {
        let Some(made) = made(values) else { return };
        let file = dir.path().join(format!("{index}.yaml"));
        let made = made.unwrap();
        assert_restricted_and_retained(&made);
        fs::write(&file, made).unwrap();
        files.push(file.to_str().unwrap().to_owned());
    }
    let package = run("python3", &["-c", "import kubernetes_validate"]);
    if package.is_none_or(|output| !output.status.success()) {
        eprintln!("skipped: there is no kubernetes-validate");
        return;
    }
    let files: Vec<&str> = files.iter().map(String::as_str).collect();
    let versions = KUBERNETES.iter().flat_map(|version| ["-k", version]);
    let arguments = ["-m", "kubernetes_validate", "--strict"].into_iter().chain(versions);
    let checked = run("python3", &arguments.chain(files.iter().copied()).collect::<Vec<_>>());
    let checked = checked.unwrap();
    let said = text(&checked);
    assert!(checked.status.success(), "{said}");
    let passed = said.matches("passed for resource statefulset/").count();
    assert_eq!(passed, files.len() * KUBERNETES.len(), "{said}");
    let unknown = said.lines().filter(|line| line.contains("find schema"));
    let ours = unknown.filter(|line| !OTHERS.iter().any(|other| line.contains(other)));
    assert_eq!(ours.collect::<Vec<_>>(), [""; 0]);
}

#[test]
fn the_chart_refuses_what_would_not_work() {
    let proxied = json!({ "publicUrl": "https://relay.example.org" });
    let turn = json!({ "turnUrls": ["turn:turn.example.org:3478"] });
    let both = json!({ "tlsSecretName": "relay" });
    let names = json!({ "names": ["relay.example.org"] });
    let open = json!({ "secretName": "admin", "service": { "enabled": true } });
    for (values, said) in [
        (json!({ "nodes": 2 }), "raise nodes, or lower replicas"),
        (json!({ "nodes": 4, "replicas": 4 }), "must be 1, 3 or 5"),
        (json!({ "calls": turn }), "name the secret that the TURN servers have"),
        (
            json!({ "mesh": { "billing": { "url": "https://a.example" } } }),
            "mesh.billing.secretName",
        ),
        (json!({ "client": both, "acme": names }), "leave one of them empty"),
        (json!({ "admin": { "service": { "enabled": true } } }), "needs admin.secretName"),
        (json!({ "admin": open, "acme": names }), "leave admin.service.enabled false"),
        (json!({ "backup": { "schedule": "@daily" } }), "backup.keysClaimName"),
        (json!({ "ingress": { "enabled": true } }), "set the address that clients use"),
        (json!({ "ingress": { "enabled": true }, "client": proxied }), "client.trustedProxies"),
        (json!({ "gateway": { "enabled": true }, "client": proxied }), "name the Gateway"),
        (json!({ "restore": { "from": "s3://a/b" } }), "needs restore.keysSecretName"),
        (json!({ "restore": { "from": "a", "keysSecretName": "k" } }), "restore.claimName"),
        (json!({ "zones": [{ "name": "east" }] }), "storageClass is required"),
        (json!({ "colour": "red" }), "colour is not allowed"),
        (json!({ "admin": { "service": { "colour": "red" } } }), "colour is not allowed"),
    ] {
        let Some(made) = made(&values) else { return };
        let refusal = made.expect_err(&values.to_string());
        assert!(refusal.contains(said), "{values}: {refusal}");
    }
    for id in ["", "ab", "the id of the cluster, as it is read"] {
        let id = format!("clusterId={id}");
        let Some(output) = run("helm", &["template", CHART, "--set-literal", &id]) else { return };
        assert!(text(&output).contains("take the id from the cluster.toml"), "{}", text(&output));
    }
}

#[test]
fn a_nodes_claim_is_in_the_zone_that_the_cluster_is_told() {
    let Some(made) = made(&json!({ "zones": everything()["zones"] })) else { return };
    let made = made.unwrap();
    for (node, zone, class) in [(1, "east", "e"), (2, "west", "w"), (3, "east", "e")] {
        let member = made.lines().find(|line| line.contains(&format!("{{ id = {node},"))).unwrap();
        assert!(member.contains(&format!("zone = \"{zone}\"")), "{member}");
        let name = format!("name: data-heliograph-{node}\n");
        let claim = made.split("\n---\n").find(|part| part.contains(&name)).unwrap();
        assert!(claim.contains(&format!("storageClassName: \"{class}\"")), "{claim}");
        assert!(claim.contains("helm.sh/resource-policy: keep"), "{claim}");
    }
}

#[test]
fn no_upgrade_restores() {
    let id = "ab".repeat(16);
    let values = format!("clusterId={id},restore.from=s3://a/b,restore.keysSecretName=k");
    let Some(output) = run("helm", &["template", CHART, "--is-upgrade", "--set", &values]) else {
        return;
    };
    assert!(text(&output).contains("for `helm install` alone"), "{}", text(&output));
}

/// As much of Kubernetes as tells that five nodes run; answers its address.
fn kubernetes_with_five_nodes() -> String {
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
                    json!({ "apiVersion": "apps/v1", "kind": "StatefulSet", "spec": { "replicas": 5 } })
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
fn the_chart_ends_no_node_that_is_not_said_to_be_removed() {
    let kubernetes = kubernetes_with_five_nodes();
    let live = ["--dry-run=server", "--kubeconfig=/dev/null", "--kube-apiserver", &kubernetes];
    for (values, refusal) in [
        ("nodes=5", None),
        ("nodes=6", None),
        ("nodes=4", Some("cluster remove 5")),
        ("nodes=3,removedNodes={5}", Some("cluster remove 4")),
        ("nodes=3,removedNodes={4,5}", None),
        ("nodes=5,removedNodes={5}", Some("take it out there")),
    ] {
        let values = format!("clusterId={},{values}", "ab".repeat(16));
        let command = ["template", "heliograph", CHART, "-n", "relay", "--set", &values];
        let Some(output) = run("helm", &[&command[..], &live].concat()) else { return };
        let said = text(&output);
        assert_eq!(output.status.success(), refusal.is_none(), "{values}: {said}");
        assert!(refusal.is_none_or(|refusal| said.contains(refusal)), "{values}: {said}");
    }
}

/// `helm test` runs in an image that has no shell: each container is one command of ours.
#[test]
fn commands_of_the_charts_own_test_are_understood() {
    let Some(made) = made(&everything()) else { return };
    let made = made.unwrap();
    let commands = made.lines().filter_map(|line| line.trim().strip_prefix("args: "));
    let commands = commands.map(|line| serde_json::from_str::<Vec<String>>(line).unwrap());
    let commands: Vec<_> = commands.filter(|command| command[0] != "serve").collect();
    assert_eq!(commands.len(), 6, "a restore, a backup, one a node, and one that receives");
    let dir = tempfile::tempdir().unwrap();
    for command in commands {
        let here =
            |argument: &String| argument.replace("/keys/", &format!("{}/", dir.path().display()));
        let heliograph = Command::new(env!("CARGO_BIN_EXE_heliograph"))
            .args(command.iter().map(here))
            .output()
            .unwrap();
        // It gets as far as what the pod has.
        let lacks = match &*command[0] {
            "backup" => "--url",
            "restore" => "/etc/heliograph/heliograph.toml",
            _ => "cannot read /tls/client-ca.crt",
        };
        assert!(text(&heliograph).contains(lacks), "{}", text(&heliograph));
    }
}

#[test]
fn acme_challenges_reach_pods_that_have_no_certificate_yet() {
    let acme = json!({ "acme": { "names": ["relay.example.org"] } });
    for (values, is_excluded) in [(acme, true), (json!({}), false)] {
        let Some(made) = made(&values) else { return };
        assert_eq!(made.unwrap().contains("/readyz?exclude=certificate"), is_excluded);
    }
}

/// A default in the nodes' configuration would be reported as drift after `cluster set`.
#[test]
fn chart_writes_cluster_settings_only_if_they_are_set() {
    let set = json!({
        "client": { "registration": "open", "acknowledgement": "pong" },
        "push": { "enabled": true },
        "calls": { "stunUrls": [], "turnUrls": [] },
    });
    for (values, is_written) in [(json!({}), false), (set, true)] {
        let Some(made) = made(&values) else { return };
        let made = made.unwrap();
        for key in ["registration", "acknowledgement", "enabled", "stun-urls", "turn-urls"] {
            assert_eq!(made.contains(&format!("    {key} = ")), is_written, "{key}");
        }
    }
}

#[test]
fn notes_do_not_claim_that_values_are_in_force() {
    let notes = fs::read_to_string(Path::new(CHART).join("templates/NOTES.txt")).unwrap();
    assert!(!notes.contains("each mailbox on"), "{notes}");
    assert!(notes.contains("existing cluster") && notes.contains("heliograph doctor"), "{notes}");
}
