//! A configured value that is not in force shows in status, the log, `doctor` and a metric.

use std::fs;

use crate::support::{self, Dev, HttpNode, Serve, heliograph, text, within};

/// Far longer than any step takes, even on a busy machine.
const SECONDS: u64 = 120;

fn wait_for(look: impl Fn() -> String, is_expected: impl Fn(&str) -> bool) {
    within(SECONDS, || match look() {
        seen if is_expected(&seen) => Ok(()),
        seen => Err(seen),
    });
}

/// The changes of a `helm upgrade` from one node to three with closed registration.
#[test]
fn changed_configuration_is_reported_until_it_is_in_force() {
    let dir = tempfile::tempdir().unwrap();
    support::init_tls(dir.path());
    let token = dir.path().join("token");
    fs::write(&token, "0123456789abcdef".repeat(2)).unwrap();
    let [client, admin] = [0; 2].map(|_| format!("127.0.0.1:{}", support::free_port()));
    let sections = |more: &str| {
        format!(
            "[admin]\nlisten = \"{admin}\"\ntoken-file = \"../token\"\n\
             [client]\nlisten = \"{client}\"\ntls = \"off\"\n{more}\n"
        )
    };
    let start = |cluster, more| Serve(support::serve_alone(dir.path(), cluster, &sections(more)));
    let url = format!("http://{admin}");
    let cluster = |args: &[&str]| {
        let target = ["--url", &url, "--token-file", token.to_str().unwrap()];
        text(&heliograph(&[&["cluster"], args, &target].concat()).stdout)
    };
    let status = || cluster(&["status"]);
    let config = dir.path().join("tls/heliograph.toml");
    let doctor = || text(&heliograph(&["doctor", "--config", config.to_str().unwrap()]).stdout);
    let port = HttpNode::new(&format!("http://{client}"));
    let metrics = || port.get("/metrics", "").unwrap().1.as_str().unwrap().to_owned();

    let node = start("replicas = 1\nshards = 1", "");
    wait_for(doctor, |said| said.contains("the configuration matches the cluster"));
    drop(node);
    let roster = dir.path().join("tls/cluster.toml");
    let one_node = fs::read_to_string(&roster).unwrap();
    let member = |id| format!("\n[[cluster.members]]\nid = {id}\naddress = \"127.0.0.{id}:9\"\n");
    fs::write(&roster, format!("{one_node}{}{}", member(2), member(3))).unwrap();

    let node = start("replicas = 3\nshards = 1", "registration = \"closed\"");
    wait_for(status, |said| said.contains(": degraded, ") && said.contains("ALARM config-drift"));
    for report in [status(), doctor(), fs::read_to_string(dir.path().join("log")).unwrap()] {
        for expected in [
            "`cluster.replicas` is 3, but 1 is in force.",
            "`heliograph cluster join 3 --address 127.0.0.3:9`",
            "`heliograph cluster set registration closed`",
        ] {
            assert!(report.contains(expected), "{expected} is not in {report}");
        }
    }
    assert!(metrics().contains("heliograph_node_config_drift{key=\"client.registration\"} 1"));
    wait_for(|| cluster(&["set", "registration", "closed"]), |said| said.contains("in force"));
    wait_for(metrics, |said| said.contains("config_drift{key=\"client.registration\"} 0"));
    assert!(metrics().contains("heliograph_node_config_drift{key=\"cluster.replicas\"} 1"));
    drop(node);

    // The setting is in force and no longer in the file, which is not drift.
    fs::write(&roster, one_node).unwrap();
    let _node = start("replicas = 1\nshards = 1", "");
    wait_for(status, |said| said.contains(": healthy, "));
    wait_for(doctor, |said| said.contains("the configuration matches the cluster"));
}

#[test]
fn cluster_set_causes_no_drift_in_a_development_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = Dev::start(dir.path(), 1);
    let node = dev.wait_until_ready().remove(0);
    for (name, value) in [("registration", "closed"), ("sender-share", "37")] {
        let set = ["cluster", "set", name, value, "--data-dir", dir.path().to_str().unwrap()];
        wait_for(|| text(&heliograph(&set).stdout), |said| said.contains("in force"));
    }
    let saved =
        || fs::read_to_string(format!("{}/in-force.json", node.data_dir)).unwrap_or_default();
    wait_for(saved, |saved| saved.contains("\"sender-share\": \"37\""));
    let doctor = text(&heliograph(&["doctor", "--config", &node.config]).stdout);
    assert!(doctor.contains("the configuration matches the cluster"), "{doctor}");
}
