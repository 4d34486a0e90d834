//! Tests what the chart renders for three releases that share one cluster. The scenarios `regions`
//! and `expansion` of `.ci/kubernetes` test how they behave.

use serde_json::{Value, json};

use crate::{
    helm_chart::{
        BACKUP_PUBLIC_KEY, CHART_DIR, combined_output, region_values, render_chart, run,
        start_fake_api_server,
    },
    helm_customization::{find, items, named, node_config, render_objects},
};

/// Returns the values of `region`, with each dotted key in `changes` replaced.
fn values(region: &str, changes: &Value) -> Value {
    let mut values = region_values(region);
    for (path, value) in changes.as_object().unwrap() {
        *path.split('.').fold(&mut values, |parent, key| &mut parent[key]) = value.clone();
    }
    values
}

fn render(region: &str, changes: &Value) -> Vec<Value> {
    render_objects(CHART_DIR, &values(region, changes), &["--namespace=relay"])
}

fn annotation<'a>(objects: &'a [Value], name: &str) -> &'a str {
    find(objects, "StatefulSet", "heliograph")["metadata"]["annotations"][name].as_str().unwrap()
}

#[test]
#[ignore = "requires helm"]
fn interop_only_the_owner_applies_cluster_wide_values_but_all_regions_can_take_backups() {
    let shared = json!({
        "leaderZones": ["west"],
        "settings.files": false,
        "backup": { "schedule": "@daily", "destination": "s3://a", "publicKeys": [BACKUP_PUBLIC_KEY] },
        "multiRegion.owner": "west",
        "multiRegion.ownerGeneration": 2,
        "multiRegion.removedNodeIds": ["301-399"],
    });
    for (region, first) in [("east", 1), ("west", 101), ("north", 201)] {
        let objects = render(region, &shared);
        let ranges = json!({ "east": "1-99", "west": "101-199", "north": "201-299" });
        let mut expected = json!({
            "nodes": [first, first + 1],
            "zones": { first.to_string(): region, (first + 1).to_string(): region },
            "scope": { "name": region, "ranges": ranges },
        });
        if region == "west" {
            expected["replicas"] = json!(3);
            expected["leader-zones"] = json!(["west"]);
            expected["settings"] = json!({ "files": false });
            expected["scope"]["owner-generation"] = json!(2);
            expected["scope"]["removed-ranges"] = json!(["301-399"]);
        }
        let state = annotation(&objects, "heliograph/desired-state");
        assert_eq!(toml::from_str::<Value>(state).unwrap(), expected);
        let plan: Value = serde_json::from_str(annotation(&objects, "heliograph/plan")).unwrap();
        assert_eq!((&plan["pods"], &plan["range"]), (&json!(2), &ranges[region]));
        let backup = find(&objects, "CronJob", "heliograph-backup").to_string();
        assert!(backup.contains(&format!(r#""--only-if-owner","{region}""#)), "{backup}");
    }
}

#[test]
#[ignore = "requires helm"]
fn interop_takeover_and_scaling_restart_no_pod() {
    let takeover = json!({
        "nodes": 3, "multiRegion.owner": "west", "multiRegion.ownerGeneration": 2,
    });
    let [before, after] = [json!({}), takeover].map(|changes| render("west", &changes));
    let spec = |objects| find(objects, "StatefulSet", "heliograph")["spec"].clone();
    assert_eq!(spec(&before), spec(&after));
}

#[test]
#[ignore = "requires helm"]
fn interop_removing_the_range_of_a_listed_region_restarts_no_pod() {
    let removal = json!({ "nodes": 3, "multiRegion.removedNodeIds": ["201-299"] });
    for region in ["east", "west"] {
        let [before, after] = [&json!({}), &removal].map(|changes| render(region, changes));
        let spec = |objects| find(objects, "StatefulSet", "heliograph")["spec"].clone();
        assert_eq!(spec(&before), spec(&after));
        let state: Value = toml::from_str(annotation(&after, "heliograph/desired-state")).unwrap();
        assert_eq!(state["scope"]["ranges"], json!({ "east": "1-99", "west": "101-199" }));
    }
}

#[test]
#[ignore = "requires helm"]
fn interop_other_regions_reach_each_pod_at_its_address() {
    let objects = render("west", &json!({}));
    let config: Value = toml::from_str(&node_config(&objects)).unwrap();
    let local = "heliograph-peers.relay.svc.cluster.local";
    let seeds = [local, "n1.east.example", "n201.north.example"].map(|it| format!("{it}:7400"));
    assert_eq!(config["cluster"]["seeds"], json!(seeds));
    assert_eq!(config["node"]["zone"], "west");

    let pod = &find(&objects, "StatefulSet", "heliograph")["spec"]["template"]["spec"];
    let variable = |name| named(&pod["containers"][0]["env"], name)["value"].as_str().unwrap();
    assert_eq!(variable("HELIOGRAPH_NODE__ADDRESS"), "n$(HELIOGRAPH_NODE__ID).west.example:7400");
    let pod_name = format!("heliograph-$(HELIOGRAPH_NODE__ID).{local}");
    assert!(variable("HELIOGRAPH_CLIENT__CERTIFICATE_NAMES").contains(&pod_name));

    let service = find(&objects, "Service", "heliograph-node-102");
    assert_eq!(service["metadata"]["annotations"]["dns"], "n102.west.example 102");
    assert_eq!(service["metadata"]["annotations"]["helm.sh/resource-policy"], "keep");
    assert_eq!(service["spec"]["selector"]["statefulset.kubernetes.io/pod-name"], "heliograph-102");
    let rule = &find(&objects, "NetworkPolicy", "heliograph")["spec"]["ingress"][0];
    assert_eq!(rule["from"][1], json!({ "ipBlock": { "cidr": "10.0.0.0/8" } }));
    for ports in [&service["spec"]["ports"], &rule["ports"]] {
        let ports = items(ports).map(|port| json!([port["port"], port["protocol"]]));
        assert_eq!(Value::from_iter(ports), json!([[7400, "UDP"], [7400, "TCP"]]));
    }
}

#[test]
#[ignore = "requires helm"]
fn interop_objects_name_the_nodes_of_their_own_range() {
    let changes = json!({
        "admissionPolicy.enabled": true, "zones": [{ "name": "west-1a", "storageClass": "a" }],
    });
    let objects = render("west", &changes);
    assert_eq!(find(&objects, "StatefulSet", "heliograph")["spec"]["ordinals"]["start"], 101);
    find(&objects, "PersistentVolumeClaim", "data-heliograph-102");
    assert!(!annotation(&objects, "heliograph/desired-state").contains("west-1a"));
    let rules = Vec::from_iter(objects.iter().flat_map(|object| items(&object["rules"])));
    for prefix in ["heliograph", "data-heliograph"] {
        let names = json!([101, 102].map(|node| format!("{prefix}-{node}")));
        assert!(rules.iter().any(|rule| rule["resourceNames"] == names), "{names}");
    }
    let policy = find(&objects, "ValidatingAdmissionPolicy", "heliograph.relay.pods");
    assert!(policy.to_string().contains("params.spec.replicas >= 2"), "{policy}");
}

#[test]
#[ignore = "requires helm"]
fn interop_chart_rejects_values_that_would_not_form_one_cluster() {
    for (changes, expected) in [
        (json!({ "multiRegion.region": "" }), "a cluster of its own"),
        (json!({ "multiRegion.region": "south" }), "does not list that region"),
        (json!({ "multiRegion.owner": "" }), "multiRegion.owner must name"),
        (json!({ "multiRegion.regions.north.nodeIds": "199-299" }), "overlap"),
        (json!({ "multiRegion.regions.north.nodeIds": "299-201" }), "not a range"),
        (json!({ "multiRegion.regions.north.address": "north.example" }), "address"),
        (json!({ "multiRegion.regions.west.nodeIds": "101-101" }), "decrease nodes"),
        (json!({ "multiRegion.removedNodeIds": ["1-99"] }), "removes east"),
        (json!({ "multiRegion.removedNodeIds": ["101-199"] }), "removes west"),
        (
            json!({ "multiRegion.removedNodeIds": ["201-299"], "leaderZones": ["north"] }),
            "removes north",
        ),
        (json!({ "multiRegion.removedNodeIds": ["201-250"] }), "overlap"),
        (json!({ "leaderZones": ["eats"] }), "leaderZones contains eats"),
        (json!({ "multiRegion.networks": [] }), "would block the other regions"),
        (json!({ "multiRegion.networks": [], "networkPolicy.enabled": false }), "open port 7400"),
        (json!({ "removedNodes": [101, 102] }), "without nodes"),
        (json!({ "quorumRecovery.survivors": [1] }), "starting at id 101"),
        (json!({ "tls.certManager.enabled": true }), "another CA"),
        (json!({ "restore.from": "s3://a/b" }), "restore the backup in one region"),
    ] {
        let error = render_chart(&values("west", &changes)).expect_err(&changes.to_string());
        assert!(error.contains(expected), "{changes}: {error}");
    }
}

#[test]
#[ignore = "requires helm"]
fn interop_existing_release_keeps_its_first_node_id_and_needs_its_cluster_id() {
    let server = format!("--kube-apiserver={}", start_fake_api_server(json!({})));
    for (values, error) in [
        (region_values("east"), None),
        (region_values("west"), Some("node ids start at 1")),
        (values("east", &json!({ "clusterId": "" })), Some("the same clusterId")),
    ] {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, values.to_string()).unwrap();
        let command = ["template", "heliograph", CHART_DIR, "-n=relay", "--dry-run=server"];
        let flags = ["--kubeconfig=/dev/null", &server, "-f", file.path().to_str().unwrap()];
        let output = run("helm", &[&command[..], &flags].concat());
        let printed = combined_output(&output);
        assert_eq!(output.status.success(), error.is_none(), "{printed}");
        assert!(error.is_none_or(|error| printed.contains(error)), "{printed}");
    }
}
