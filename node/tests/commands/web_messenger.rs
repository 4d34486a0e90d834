//! Tests the web messenger in browsers.
//!
//! The first test uses a cluster that is set up as in the guide "Run three servers". In the guide,
//! all nodes use one port, and a shared DNS name resolves to all of them. A browser fails over by
//! trying the next address of that name. Here the shared name is `localhost`, which Chromium
//! resolves to the addresses of nodes 1 and 2. Node 3 only takes part in the quorum.

use std::{fs, path::Path};

use heliograph_testkit::{eventually_blocking, secs};
use serde_json::json;

use crate::{
    interop::run_script,
    support::{self, DevCluster, utf8},
    tls_cluster::{self, TlsNode},
};

/// The address of each node for clients. Nodes need one address family to reach each other, so
/// their peer addresses are 127.0.1.1 to 127.0.1.3.
const HOSTS: [&str; 3] = ["[::1]", "127.0.0.1", "127.0.0.3"];
/// One invitation for each user. Further devices need none.
const INVITATIONS: usize = 3;

/// Starts the nodes with the files from `init-tls`. Only the directories, the listen addresses and
/// the limits for one client address differ.
fn start_cluster(dir: &Path) -> Vec<TlsNode> {
    let flags = [1, 2, 3].map(|id| format!("--node={id}=127.0.1.{id},localhost,{}", HOSTS[id - 1]));
    tls_cluster::init_tls(dir, &flags.each_ref().map(String::as_str));
    let (peer, http) = (support::free_port(), support::free_port());
    let start = |(id, host): (u16, &str)| {
        let admin = support::free_port();
        let config = fs::read_to_string(dir.join(format!("tls/node-{id}.toml")))
            .unwrap()
            .replace("/var/lib/heliograph", &format!("../data-{id}"))
            .replace(":7400\"", &format!(":{peer}\""))
            .replace("[peer]", &format!("[peer]\nlisten = \"127.0.1.{id}:{peer}\""))
            .replace("[client]", &format!("[client]\nlisten = \"{host}:{http}\""))
            .replace("[admin]", &format!("[admin]\nlisten = \"127.0.0.1:{admin}\""));
        TlsNode::spawn(dir, id, &format!("{config}\n{}", support::LIMITS_CONFIG), http, admin)
    };
    (1..).zip(HOSTS).map(start).collect()
}

#[test]
#[ignore = "requires Chromium, Playwright and the address ::1"]
fn interop_web_messenger_survives_node_failure() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = start_cluster(dir.path());
    let admin = |node: &TlsNode, line: &str| {
        let mut command = support::command();
        command.args(line.split(' ')).args(["--url", &format!("http://127.0.0.1:{}", node.admin)]);
        command.arg("--token-file").arg(dir.path().join("tls/admin-token"));
        // The commands fail until the cluster has formed.
        eventually_blocking(secs(120), || match command.output().unwrap() {
            output if output.status.success() => Ok(utf8(&output.stdout)),
            output => Err(output),
        })
    };
    for node in &nodes {
        admin(node, "cluster status");
    }
    admin(&nodes[0], "cluster set registration invite");
    let invitations = [(); INVITATIONS].map(|()| {
        let output = admin(&nodes[0], "devices invite");
        let prefix = format!("https://localhost:{}/invited/", nodes[0].http);
        output.lines().find(|line| line.starts_with(&prefix)).expect(&output).to_owned()
    });

    let describe = |(node, host): (&TlsNode, &str)| {
        let url = format!("https://{host}:{}", node.http);
        json!({ "url": url, "pid": node.process.pid() })
    };
    let described = Vec::from_iter(nodes.iter().zip(HOSTS).map(describe));
    let cluster = json!({ "invitations": invitations, "nodes": described }).to_string();
    let ca_file = dir.path().join("tls/client-ca.crt");
    assert_eq!(run_script("node", "web_messenger.js", &[&cluster], &ca_file), "passed");
}

/// Runs `test` with an invitation link to a node that requires invitations and allows guests.
fn with_invitation(test: impl FnOnce(&str)) {
    let dir = tempfile::tempdir().unwrap();
    let push_network = ("HELIOGRAPH_PUSH__ALLOWED_PRIVATE_NETWORKS", r#"["127.0.0.0/8"]"#);
    let mut dev = DevCluster::start_with_env(dir.path(), 1, &[push_network]);
    dev.wait_until_ready();
    let admin = |line: &str| {
        let mut command = support::command_in_home(&dir.path().join("home"));
        let output = command.args(line.split(' ')).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        utf8(&output.stdout)
    };
    admin("cluster set registration invite");
    admin("cluster set guests-per-user 5");
    let output = admin("devices invite --devices 300");
    test(output.lines().find(|line| line.contains("/invited/")).expect(&output));
}

/// Runs a part of `web_family.js`.
fn run_family_test(part: &str) {
    with_invitation(|link| {
        assert_eq!(run_script("node", "web_family.js", &[part, link], Path::new("")), "passed");
    });
}

#[test]
#[ignore = "requires Chromium and Playwright"]
fn interop_messenger_shows_true_state_and_loses_nothing() {
    with_invitation(|link| {
        let report = run_script("node", "web_messenger_state.js", &[link], Path::new(""));
        assert!(report.contains(" fail 0"), "{report}");
    });
}

#[test]
#[ignore = "requires Chromium and Playwright"]
fn interop_guests_join_by_link_and_recover_lost_data() {
    run_family_test("link");
}

#[test]
#[ignore = "requires Firefox and Playwright"]
fn interop_guests_join_and_recover_in_firefox() {
    run_family_test("firefox");
}

#[test]
#[ignore = "requires Chromium and Playwright"]
fn interop_messages_and_calls_wake_a_closed_app() {
    run_family_test("calls");
}

#[test]
#[ignore = "requires Chromium and Playwright"]
fn interop_first_message_is_kept_after_200_strangers() {
    run_family_test("strangers");
}

#[test]
#[ignore = "requires Chromium and Playwright"]
fn interop_photos_and_deleted_chats_leave_no_trace() {
    run_family_test("privacy");
}

#[test]
#[ignore = "requires Chromium and Playwright"]
fn interop_messenger_copes_with_conditions_on_phones() {
    run_family_test("phones");
}

#[test]
#[ignore = "requires Chromium and Playwright"]
fn interop_chat_has_replies_reactions_voice_and_deletion() {
    run_family_test("looks");
}

#[test]
#[ignore = "requires Chromium and Playwright"]
fn interop_all_devices_ring_and_survive_losses_and_full_storage() {
    run_family_test("devices");
}
