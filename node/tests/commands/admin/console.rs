//! Tests the operator console on the admin port in a real browser.

use std::path::Path;

use crate::{
    interop::run_script,
    support::{self, DevCluster, utf8},
};

#[test]
#[ignore = "requires Chromium and Playwright"]
fn interop_console_shows_problems_and_remedies_in_browser() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start(dir.path(), 3);
    dev.wait_until_ready();
    // The console must use the same setting names as the CLI.
    let listed =
        support::heliograph(&["cluster", "settings", "--data-dir", dir.path().to_str().unwrap()]);
    let listed = utf8(&listed.stdout);
    let names: Vec<_> =
        listed.lines().skip(1).filter_map(|line| line.split_whitespace().next()).collect();
    assert!(names.contains(&"message-size"), "{listed}");

    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../api/frontends/admin/files");
    let cluster = dir.path().join("cluster.json");
    let args = [page, cluster.to_str().unwrap(), &names.join(",")];
    let output = run_script("node", "console.mjs", &args, Path::new(""));
    assert_eq!(output, "console checks passed");
}

/// Runs a script that takes the file `cluster.json` of a new cluster and `args`.
fn check_in_browser(script: &str, nodes: u16, args: &[&str]) {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start(dir.path(), nodes);
    dev.wait_until_ready();
    let cluster = dir.path().join("cluster.json");
    let args = [&[cluster.to_str().unwrap()], args].concat();
    assert_eq!(run_script("node", script, &args, Path::new("")), "passed");
}

#[test]
#[ignore = "requires Chromium and Playwright"]
fn interop_console_actions_are_safe_to_repeat_and_explain_refusals() {
    check_in_browser("console_truth.mjs", 1, &["one-node", env!("CARGO_BIN_EXE_heliograph")]);
}

#[test]
#[ignore = "requires Chromium and Playwright"]
fn interop_console_removes_one_of_five_nodes_without_false_warning() {
    check_in_browser("console_truth.mjs", 5, &["removal"]);
}

#[test]
#[ignore = "requires Chromium and Playwright"]
fn interop_console_says_what_is_unknown_while_nodes_are_dead() {
    check_in_browser("console_truth.mjs", 5, &["failures"]);
}

#[test]
#[ignore = "requires Chromium and Playwright"]
fn interop_every_prefilled_example_of_the_api_reference_works() {
    check_in_browser("api_examples.mjs", 1, &[]);
}

/// The script runs the identity provider, and a load balancer that sends each request to the next
/// node.
#[test]
#[ignore = "takes a minute and requires Chromium, Playwright and oidc-provider"]
fn nightly_single_sign_on_works_across_nodes_with_independent_provider() {
    let dir = tempfile::tempdir().unwrap();
    let secret_file = dir.path().join("client-secret");
    std::fs::write(&secret_file, "the-client-secret\n").unwrap();
    // The hosts differ, so that the browser treats the provider as another site.
    let issuer = format!("http://localhost:{}", support::free_port());
    let console = format!("http://127.0.0.1:{}", support::free_port());
    let settings = [
        ("HELIOGRAPH_ADMIN__TRUSTED_PROXIES", r#"["127.0.0.1"]"#),
        ("HELIOGRAPH_ADMIN__OIDC__ISSUER", issuer.as_str()),
        ("HELIOGRAPH_ADMIN__OIDC__CONSOLE_URL", console.as_str()),
        ("HELIOGRAPH_ADMIN__OIDC__CLIENT_ID", "heliograph"),
        ("HELIOGRAPH_ADMIN__OIDC__CLIENT_SECRET_FILE", secret_file.to_str().unwrap()),
        ("HELIOGRAPH_ADMIN__OIDC__SCOPES", r#"["email", "groups"]"#),
        ("HELIOGRAPH_ADMIN__OIDC__ADMINS", r#"["sre"]"#),
        ("HELIOGRAPH_ADMIN__OIDC__OPERATORS", r#"["support"]"#),
        ("HELIOGRAPH_ADMIN__OIDC__VIEWERS", r#"["staff"]"#),
    ];
    let data_dir = dir.path().join("data");
    let mut dev = DevCluster::start_with_env(&data_dir, 3, &settings);
    dev.wait_until_ready();
    let cluster = data_dir.join("cluster.json");
    let args = [cluster.to_str().unwrap(), &issuer, &console];
    let output = run_script("node", "single_sign_on.mjs", &args, Path::new(""));
    assert!(output.ends_with("sign-on checks passed"), "{output}");
}
