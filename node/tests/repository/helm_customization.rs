//! Tests the chart values that `docs/guides/kubernetes.md` describes.

use std::{collections::BTreeSet, fs, os::unix::fs::symlink};

use serde_json::{Value, json};

use crate::helm_chart::{
    BACKUP_PUBLIC_KEY, CHART_DIR, all_features_values, combined_output, recovery_values,
    region_values, run,
};

const YAML_TO_JSON: &str = "import json, sys, yaml
json.dump([it for it in yaml.load_all(open(sys.argv[1]), yaml.CSafeLoader) if it], sys.stdout)";

/// Renders the chart in `chart_dir` as the release `heliograph`, and returns its objects.
pub(crate) fn render_objects(chart_dir: &str, values: &Value, flags: &[&str]) -> Vec<Value> {
    render_release("heliograph", chart_dir, values, flags)
}

fn render_release(release: &str, chart_dir: &str, values: &Value, flags: &[&str]) -> Vec<Value> {
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().to_str().unwrap();
    fs::write(path, values.to_string()).unwrap();
    let output = run("helm", &[&["template", release, chart_dir, "-f", path], flags].concat());
    assert!(output.status.success(), "{}", combined_output(&output));
    fs::write(path, output.stdout).unwrap();
    let output = run("python3", &["-c", YAML_TO_JSON, path]);
    assert!(output.status.success(), "{}", combined_output(&output));
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Renders the chart with all features. The top-level keys of `changes` replace their values.
fn render(changes: &Value, flags: &[&str]) -> Vec<Value> {
    let mut values = all_features_values();
    values["dashboards"] = json!({});
    values.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    render_objects(CHART_DIR, &values, flags)
}

pub(crate) fn find<'a>(objects: &'a [Value], kind: &str, name: &str) -> &'a Value {
    let found = objects.iter().find(|it| it["kind"] == kind && it["metadata"]["name"] == name);
    found.unwrap_or_else(|| panic!("the chart has no {kind} named {name}"))
}

/// Returns the nodes' configuration file.
pub(crate) fn node_config(objects: &[Value]) -> String {
    let pod = &find(objects, "StatefulSet", "heliograph")["spec"]["template"];
    pod["metadata"]["annotations"]["heliograph/config"].as_str().unwrap().to_owned()
}

pub(crate) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Returns the item of `list` that is called `name`, or null.
pub(crate) fn named<'a>(list: &'a Value, name: &str) -> &'a Value {
    items(list).find(|item| item["name"] == name).unwrap_or(&Value::Null)
}

/// Returns all pods and pod templates.
fn pods(objects: &[Value]) -> Vec<&Value> {
    let paths = ["", "/spec/template", "/spec/jobTemplate/spec/template"];
    let candidates = objects.iter().flat_map(|it| paths.map(|path| it.pointer(path))).flatten();
    let pods: Vec<_> = candidates.filter(|pod| pod["spec"]["containers"].is_array()).collect();
    assert!(pods.len() >= 3, "expected the pods of the nodes, the Job and the guard");
    pods
}

fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    items(&pod["spec"]["initContainers"]).chain(items(&pod["spec"]["containers"]))
}

#[test]
#[ignore = "requires helm"]
fn interop_gateway_and_ingress_route_only_https() {
    let objects = render(&json!({ "ingress": { "enabled": true } }), &[]);
    let route = &find(&objects, "HTTPRoute", "heliograph")["spec"];
    assert_eq!(route["parentRefs"][0]["sectionName"], "https");
    assert!(!objects.iter().any(|it| it["kind"] == "TCPRoute" || it["kind"] == "UDPRoute"));
    let ingress = &find(&objects, "Ingress", "heliograph")["spec"];
    assert_eq!(ingress["tls"], json!([{ "hosts": ["relay.example.org"] }]));
}

#[test]
#[ignore = "requires helm"]
fn interop_overrides_merge_append_replace_and_delete() {
    let container = json!({
        "name": "heliograph",
        "startupProbe": { "failureThreshold": 360 },
        "ports": [{ "name": "mqtt", "$patch": "delete" }],
        "volumeMounts": [{ "name": "config", "mountPath": "/other" }],
    });
    let spec = json!({
        "affinity": { "$patch": "delete" },
        "containers": [container, { "name": "sidecar", "image": "sidecar" }],
        "tolerations": [{ "key": "other" }],
    });
    let overrides = json!({
        "statefulSet": { "spec": { "template": { "spec": spec } } },
        "peersService": { "spec": { "publishNotReadyAddresses": false } },
    });
    let (before, after) =
        (render(&json!({}), &[]), render(&json!({ "overrides": overrides }), &[]));

    let mut expected = find(&before, "StatefulSet", "heliograph").clone();
    let spec = &mut expected["spec"]["template"]["spec"];
    spec.as_object_mut().unwrap().remove("affinity").unwrap();
    spec["tolerations"] = json!([{ "key": "other" }]);
    let list = spec["containers"].as_array_mut().unwrap();
    list.push(json!({ "name": "sidecar", "image": "sidecar" }));
    list[0]["startupProbe"]["failureThreshold"] = json!(360);
    list[0]["ports"].as_array_mut().unwrap().retain(|port| port["name"] != "mqtt");
    list[0]["volumeMounts"].as_array_mut().unwrap().push(container["volumeMounts"][0].clone());
    assert_eq!(find(&after, "StatefulSet", "heliograph")["spec"], expected["spec"]);
    let peers = find(&after, "Service", "heliograph-peers");
    assert_eq!(peers["spec"]["publishNotReadyAddresses"], false);
    assert_eq!(find(&after, "Service", "heliograph"), find(&before, "Service", "heliograph"));
}

#[test]
#[ignore = "requires helm"]
fn interop_every_override_reaches_an_object() {
    let schema = fs::read(format!("{CHART_DIR}/values.schema.json")).unwrap();
    let schema: Value = serde_json::from_slice(&schema).unwrap();
    let keys = schema["properties"]["overrides"]["properties"].as_object().unwrap().keys();
    let overrides: Value =
        keys.clone().map(|key| (key, json!({ "patched": { key: 1 } }))).collect();
    let mut objects = render(&json!({ "overrides": overrides }), &[]);
    for mut values in [recovery_values(), region_values("west")] {
        values["overrides"] = overrides.clone();
        objects.extend(render_objects(CHART_DIR, &values, &[]));
    }
    for key in keys.filter(|key| !key.starts_with("all")) {
        assert!(objects.iter().any(|object| object["patched"][key] == 1), "{key}");
    }
    for pod in pods(&objects) {
        assert_eq!(pod["patched"]["allPods"], 1);
        assert!(containers(pod).all(|container| container["patched"]["allContainers"] == 1));
    }
}

#[test]
#[ignore = "requires helm"]
fn interop_common_metadata_reaches_all_objects_but_no_selector() {
    let template = "apiVersion: v1\nkind: Secret\nmetadata: { name: {{ .Release.Name }}-extra }";
    let plain = json!({ "apiVersion": "v1", "kind": "Secret", "metadata": { "name": "{{ a }}" } });
    let values = json!({
        "commonLabels": { "team": "a", "app.kubernetes.io/instance": "other" },
        "commonAnnotations": { "owner": "b" },
        "extraObjects": [template, plain],
    });
    let objects = render(&values, &[]);
    find(&objects, "Secret", "heliograph-extra");
    find(&objects, "Secret", "{{ a }}");
    for object in &objects {
        assert_eq!(object["metadata"]["labels"]["team"], "a", "{object}");
        assert_eq!(object["metadata"]["annotations"]["owner"], "b", "{object}");
    }
    for pod in pods(&objects) {
        assert_eq!(pod["metadata"]["labels"]["team"], "a");
        assert_eq!(pod["metadata"]["labels"]["app.kubernetes.io/instance"], "heliograph");
    }
    let spec = &find(&objects, "StatefulSet", "heliograph")["spec"];
    assert!(!format!("{}{}", spec["selector"], spec["volumeClaimTemplates"]).contains("team"));
}

#[test]
#[ignore = "requires helm"]
fn interop_image_and_ip_family_values_reach_all_pods_and_services() {
    let digest = format!("sha256:{}", "0".repeat(64));
    let values = json!({
        "image": { "repository": "localhost:5000/team/heliograph", "tag": "1", "digest": digest },
        "global": { "imageRegistry": "mirror.example", "imagePullSecrets": ["mirror"] },
        "ipFamilyPolicy": "RequireDualStack",
        "ipFamilies": ["IPv6", "IPv4"],
    });
    let objects = render(&values, &[]);
    for pod in pods(&objects) {
        let secrets = json!([{ "name": "registry" }, { "name": "mirror" }]);
        assert_eq!(pod["spec"]["imagePullSecrets"], secrets);
        for container in containers(pod) {
            assert_eq!(container["image"], format!("mirror.example/team/heliograph:1@{digest}"));
        }
    }
    for service in objects.iter().filter(|object| object["kind"] == "Service") {
        assert_eq!(service["spec"]["ipFamilyPolicy"], values["ipFamilyPolicy"]);
        assert_eq!(service["spec"]["ipFamilies"], values["ipFamilies"]);
    }
}

#[test]
#[ignore = "requires helm"]
fn interop_pods_leave_ids_to_openshift() {
    let detected = ["--api-versions", "security.openshift.io/v1"];
    for (values, flags, id) in [
        (json!({}), &detected[..], Value::Null),
        (json!({ "openshift": true }), &[], Value::Null),
        (json!({ "openshift": false }), &detected[..], json!(10001)),
    ] {
        for pod in pods(&render(&values, flags)) {
            let context = &pod["spec"]["securityContext"];
            assert_eq!(["runAsUser", "runAsGroup", "fsGroup"].map(|key| &context[key]), [&id; 3]);
            assert_eq!(context["runAsNonRoot"], true);
        }
    }
}

#[test]
#[ignore = "requires helm"]
fn interop_only_backup_and_restore_get_the_web_identity_token() {
    let values = json!({
        "backup": { "schedule": "@daily", "destination": "s3://a", "publicKeys": [BACKUP_PUBLIC_KEY] },
        "restore": { "from": "s3://a/b/c", "privateKeySecretName": "key" },
        "objectStore": { "roleArn": "role", "tokenAudience": "store" },
    });
    let objects = render(&values, &[]);
    find(&objects, "ServiceAccount", "heliograph-backup");
    let job = &find(&objects, "CronJob", "heliograph-backup")["spec"]["jobTemplate"]["spec"];
    assert_eq!(job["template"]["spec"]["serviceAccountName"], "heliograph-backup");
    let mut users = Vec::new();
    for pod in pods(&objects) {
        for container in containers(pod) {
            let mount = named(&container["volumeMounts"], "object-store");
            let Some(dir) = mount["mountPath"].as_str() else { continue };
            let volume = named(&pod["spec"]["volumes"], "object-store");
            let token = &volume["projected"]["sources"][0]["serviceAccountToken"];
            assert_eq!(token, &json!({ "path": "token", "audience": "store" }));
            let variable = |name| &named(&container["env"], name)["value"];
            assert_eq!(*variable("AWS_WEB_IDENTITY_TOKEN_FILE"), format!("{dir}/token"));
            assert_eq!(variable("AWS_ROLE_ARN"), "role");
            assert!(container["envFrom"].is_null());
            users.push(container["name"].as_str().unwrap());
        }
    }
    users.sort_unstable();
    assert_eq!(users, ["backup", "backup", "check-id", "restore"]);
}

#[test]
#[ignore = "requires helm"]
fn interop_restore_checks_another_backup_destination_with_its_own_credentials() {
    for (from, expected) in [
        ("s3://old/relay/a", json!([["check-id", "new-store"], ["restore", "old-store"]])),
        ("s3://new/relay/a", json!([["restore", "old-store"]])),
    ] {
        let values = json!({
            "backup": {
                "schedule": "@daily", "destination": "s3://new/relay/", "secretName": "new-store",
                "publicKeys": [BACKUP_PUBLIC_KEY],
            },
            "restore": { "from": from, "privateKeySecretName": "key", "secretName": "old-store" },
        });
        let objects = render(&values, &[]);
        let pod = &find(&objects, "StatefulSet", "heliograph")["spec"]["template"]["spec"];
        let found = items(&pod["initContainers"])
            .map(|it| json!([it["name"], it["envFrom"][0]["secretRef"]["name"]]));
        assert_eq!(found.collect::<Value>(), expected, "{from}");
    }
}

#[test]
#[ignore = "requires helm"]
fn interop_nodes_backup_and_restore_trust_the_private_ca() {
    let objects = render(&json!({}), &[]);
    for name in ["heliograph", "backup", "restore"] {
        let (pod, container) = pods(&objects)
            .into_iter()
            .find_map(|pod| Some((pod, containers(pod).find(|it| it["name"] == name)?)))
            .unwrap();
        assert_eq!(named(&pod["spec"]["volumes"], "outbound-ca")["configMap"]["name"], "company");
        let dir = named(&container["volumeMounts"], "outbound-ca")["mountPath"].as_str().unwrap();
        let variable = named(&container["env"], "HELIOGRAPH_OUTBOUND__CA_FILE");
        assert_eq!(variable["value"], format!("{dir}/bundle.pem"), "{name}");
    }
}

#[test]
#[ignore = "requires helm"]
fn interop_nodes_backup_and_restore_use_the_proxy() {
    let url = "http://proxy.example.org:3128";
    let secret = json!({ "secretKeyRef": { "name": "proxy", "key": "url" } });
    for (outbound, field, expected) in [
        (json!({ "proxy": url }), "value", json!(url)),
        (json!({ "proxySecretName": "proxy" }), "valueFrom", secret),
    ] {
        let objects = render(&json!({ "outbound": outbound }), &[]);
        for name in ["heliograph", "backup", "restore"] {
            let mut all = pods(&objects).into_iter().flat_map(containers);
            let env = &all.find(|it| it["name"] == name).unwrap()["env"];
            assert_eq!(named(env, "HTTPS_PROXY")[field], expected, "{name}");
            assert_eq!(named(env, "HTTP_PROXY")[field], expected, "{name}");
            assert_eq!(named(env, "NO_PROXY")["value"], ".svc,.cluster.local", "{name}");
        }
    }
}

/// Renders the chart with backups and `changes`.
fn render_with_backups(changes: &Value) -> Vec<Value> {
    let mut values = json!({
        "clusterId": "ab".repeat(16),
        "admin": { "secretName": "admin" },
        "backup": { "schedule": "@daily", "destination": "s3://a", "publicKeys": [BACKUP_PUBLIC_KEY] },
    });
    values.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    render_objects(CHART_DIR, &values, &[])
}

#[test]
#[ignore = "requires helm"]
fn interop_exactly_the_containers_with_a_data_volume_get_the_wrapping_key() {
    let persistence = json!({ "wrappingKeySecretName": "wrap" });
    let mut users = Vec::new();
    for (name, value) in [
        ("restore", json!({ "from": "s3://a/b/c", "privateKeySecretName": "key" })),
        ("quorumRecovery", json!({ "survivors": [3] })),
    ] {
        let objects = render_with_backups(&json!({ "persistence": persistence, name: value }));
        for pod in pods(&objects) {
            for container in containers(pod) {
                let mounts = &container["volumeMounts"];
                let has_data =
                    items(mounts).any(|it| it["name"].as_str().unwrap().starts_with("data"));
                let dir = named(mounts, "wrapping-key")["mountPath"].as_str();
                assert_eq!(dir.is_some(), has_data, "{container}");
                let Some(dir) = dir else { continue };
                let variable = named(&container["env"], "HELIOGRAPH_STORAGE__WRAPPING_KEY_FILE");
                assert_eq!(variable["value"], format!("{dir}/wrapping-key"));
                let volume = named(&pod["spec"]["volumes"], "wrapping-key");
                assert_eq!(volume["secret"]["secretName"], "wrap");
                users.push(container["name"].as_str().unwrap().to_owned());
            }
        }
    }
    users.sort_unstable();
    users.dedup();
    assert_eq!(users, ["check-id", "heliograph", "recover", "restore"]);
}

#[test]
#[ignore = "requires helm"]
fn interop_backup_job_gets_the_client_ca_only_if_clients_trust_it() {
    for (values, is_included) in [
        (json!({}), true),
        (json!({ "config": { "acme": { "names": ["relay.example.org"] } } }), false),
        (json!({ "client": { "tlsSecretName": "public" } }), false),
        (json!({ "tls": { "certManager": { "enabled": true } } }), false),
    ] {
        let job = find(&render_with_backups(&values), "CronJob", "heliograph-backup").to_string();
        for text in ["--client-ca-dir", "client-ca.key"] {
            assert_eq!(job.contains(text), is_included, "{text} with {values}");
        }
        assert!(!job.contains("cluster-ca.key"));
    }
}

#[test]
#[ignore = "requires helm"]
fn interop_chart_works_as_dependency_with_aliases() {
    let parent = tempfile::tempdir().unwrap();
    // The range `*` would not match a prerelease.
    let version = env!("CARGO_PKG_VERSION");
    let dependencies = ["relayEU", "other", "unused"].map(|alias| {
        let condition = format!("{alias}.enabled");
        json!({ "name": "heliograph", "version": version, "alias": alias, "condition": condition })
    });
    let chart = json!({ "apiVersion": "v2", "name": "a", "version": "1.0.0", "dependencies": dependencies });
    fs::write(parent.path().join("Chart.yaml"), chart.to_string()).unwrap();
    fs::create_dir(parent.path().join("charts")).unwrap();
    symlink(CHART_DIR, parent.path().join("charts/heliograph")).unwrap();
    let values = json!({
        "global": { "imageRegistry": "mirror.example", "unrelated": 1 },
        "relayEU": { "enabled": true, "admin": { "secretName": "a" } },
        "other": { "admin": { "secretName": "a" }, "fullnameOverride": "second" },
        "unused": { "enabled": false },
    });
    let objects = render_objects(parent.path().to_str().unwrap(), &values, &[]);
    assert_eq!(objects.iter().filter(|object| object["kind"] == "StatefulSet").count(), 2);
    for (name, label) in [("heliograph-relayeu", "relayeu"), ("second", "other")] {
        let spec = &find(&objects, "StatefulSet", name)["spec"];
        assert_eq!(spec["selector"]["matchLabels"]["app.kubernetes.io/name"], label);
        let image = spec["template"]["spec"]["containers"][0]["image"].as_str().unwrap();
        assert!(image.starts_with("mirror.example/heliograph:"), "{image}");
    }
}

/// Asserts that YAML has not turned a name or a label into a number, a Boolean or null.
fn assert_names_are_strings(value: &Value) {
    for (key, child) in value.as_object().into_iter().flatten() {
        let is_name =
            key.to_lowercase().ends_with("name") || key == "namespace" || key.contains('/');
        assert!(!is_name || child.is_string(), "{key} is {child} in {value}");
        assert_names_are_strings(child);
    }
    items(value).for_each(assert_names_are_strings);
}

#[test]
#[ignore = "requires helm"]
fn interop_every_name_that_helm_accepts_gives_valid_objects() {
    let long = "a".repeat(52);
    let (first, second) = (format!("{long}b"), format!("{long}c"));
    let mut prefixes = Vec::new();
    for (release, name) in [
        ("123", ""),
        ("1e3", ""),
        ("a.b", ""),
        ("a-b", ""),
        ("true", "true"),
        ("null", "null"),
        (&first, ""),
        (&second, ""),
    ] {
        let mut values = all_features_values();
        values["nameOverride"] = json!(name);
        values["admissionPolicy"] = json!({ "enabled": true });
        values["dashboards"] = json!({});
        let objects = render_release(release, CHART_DIR, &values, &["--namespace=123"]);
        for object in &objects {
            assert_names_are_strings(object);
            let name = object["metadata"]["name"].as_str().unwrap();
            let max_length = match object["kind"].as_str().unwrap() {
                "CronJob" | "StatefulSet" => 52,
                "Service" | "Job" | "Pod" => 63,
                _ => continue,
            };
            let is_label =
                name.starts_with(|it: char| it.is_ascii_lowercase()) && !name.contains('.');
            assert!(is_label && name.len() <= max_length, "{name}");
            prefixes.extend((object["kind"] == "StatefulSet").then(|| name.to_owned()));
        }
    }
    assert_eq!(BTreeSet::from_iter(&prefixes).len(), prefixes.len(), "{prefixes:?}");
}
