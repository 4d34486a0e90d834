//! Browser tests of the radio page's account, quota and payments.

use std::path::Path;

use crate::{
    interop::run_script,
    support::{DevCluster, TestProcess, free_port},
};

const PLANS: &str = r#"[
    {name = "free", messages = 3},
    {name = "wanderer", messages = 50, price = "4.99"},
    {name = "guardian", nodes = 1, price = "9.99"},
]"#;

/// The script plays the BTCPay server, and `heliograph radio` is the radio and its gateway.
#[test]
#[ignore = "requires Chromium and Playwright"]
fn radio_page_shows_true_state_and_repeats_no_action() {
    let dir = tempfile::tempdir().unwrap();
    let secret = dir.path().join("btcpay-secret");
    std::fs::write(&secret, "a secret that is long enough for BTCPay").unwrap();
    let (secret, port) = (secret.to_str().unwrap(), free_port().to_string());
    let settings = [
        ("HELIOGRAPH_MESH__CHANNELS", r#"[{name = "LongFast", web-access = "post"}]"#),
        ("HELIOGRAPH_MESH__PLANS", PLANS),
        ("HELIOGRAPH_MESH__BILLING__URL", &format!("http://127.0.0.1:{port}")),
        ("HELIOGRAPH_MESH__BILLING__STORE", "store"),
        ("HELIOGRAPH_MESH__BILLING__API_KEY_FILE", secret),
        ("HELIOGRAPH_MESH__BILLING__WEBHOOK_SECRET_FILE", secret),
    ];
    let cluster_dir = dir.path().join("cluster");
    let mut dev = DevCluster::start_with_env(&cluster_dir, 1, &settings);
    let nodes = dev.wait_until_ready();
    let _radio = TestProcess::spawn(&["radio", "--name", "Alp Hut"], &cluster_dir);
    run_script("node", "radio_page.js", &[&nodes[0].url, &port, "Alp Hut"], Path::new(""));
}
