//! Checks that a configured value that is not in effect is reported by `cluster status`, the log,
//! `doctor` and a metric.

use std::{fs, time::Duration};

use heliograph_testkit::{eventually_blocking, secs};

use crate::{
    node_process::NodeProcess,
    support::{self, HttpClient, heliograph, utf8},
};

/// Timeout for each step. No step takes nearly this long, even on a busy machine.
const TIMEOUT: Duration = secs(120);

fn wait_for(poll: impl Fn() -> String, is_expected: impl Fn(&str) -> bool) {
    eventually_blocking(TIMEOUT, || match poll() {
        value if is_expected(&value) => Ok(()),
        value => Err(value),
    });
}

/// Simulates a `helm upgrade` that scales from one node to three.
#[test]
#[ignore = "slow"]
fn config_drift_is_reported_until_resolved() {
    let dir = tempfile::tempdir().unwrap();
    support::init_tls(dir.path());
    let token = dir.path().join("token");
    fs::write(&token, "0123456789abcdef".repeat(2)).unwrap();
    let [client, admin] = [0; 2].map(|_| format!("127.0.0.1:{}", support::free_port()));
    let sections = {
        format!(
            "[admin]\nlisten = \"{admin}\"\ntoken-file = \"../token\"\n\
             [client]\nlisten = \"{client}\"\ntls = \"off\"\n"
        )
    };
    let start =
        || NodeProcess::start(support::configure_single_node(dir.path(), "shards = 1", &sections));
    let url = format!("http://{admin}");
    let cluster = |args: &[&str]| {
        let target = ["--url", &url, "--token-file", token.to_str().unwrap()];
        utf8(&heliograph(&[&["cluster"], args, &target].concat()).stdout)
    };
    let status = || cluster(&["status"]);
    let config = dir.path().join("tls/heliograph.toml");
    let doctor = || utf8(&heliograph(&["doctor", "--config", config.to_str().unwrap()]).stdout);
    let http = HttpClient::new(&format!("http://{client}"));
    let metrics = || http.get("/metrics", "").unwrap().1.as_str().unwrap().to_owned();

    let node = start();
    wait_for(doctor, |output| output.contains("the configuration matches the cluster"));
    drop(node);
    let cluster_toml = dir.path().join("tls/cluster.toml");
    let one_node = fs::read_to_string(&cluster_toml).unwrap();
    let member = |id| format!("\n[[cluster.members]]\nid = {id}\naddress = \"127.0.0.{id}:9\"\n");
    let three_nodes = format!("{one_node}{}{}", member(2), member(3));
    fs::write(&cluster_toml, three_nodes.replace("replicas = 1", "replicas = 3")).unwrap();

    let node = start();
    wait_for(status, |output| {
        output.contains(": degraded, ") && output.contains("ALARM config-drift")
    });
    for report in [status(), doctor(), node.log()] {
        for expected in [
            "`cluster.replicas` is 3, but 1 is in force.",
            "`heliograph cluster join 3 --address 127.0.0.3:9`",
        ] {
            assert!(report.contains(expected), "expected {expected} in {report}");
        }
    }
    assert!(metrics().contains("heliograph_node_config_drift{key=\"cluster.replicas\"} 1"));
    drop(node);

    fs::write(&cluster_toml, one_node).unwrap();
    let _node = start();
    wait_for(status, |output| output.contains(": healthy, "));
    wait_for(doctor, |output| output.contains("the configuration matches the cluster"));
}
