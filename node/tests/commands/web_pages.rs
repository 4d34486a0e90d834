//! Tests what all web pages have in common, in browsers.

use std::path::Path;

use crate::{
    interop::run_script,
    support::{DevCluster, TestProcess},
};

fn follow_main_paths(browser: &str) {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start(dir.path(), 1);
    dev.wait_until_ready();
    let (name, reply) = ("Alp Hut", "Message received. Over.");
    let _radio = TestProcess::spawn(&["radio", "--name", name], dir.path());
    let cluster = dir.path().join("cluster.json");
    let args = [browser, cluster.to_str().unwrap(), name, reply];
    assert_eq!(run_script("node", "main_paths.js", &args, Path::new("")), "passed");
}

#[test]
#[ignore = "requires Chromium and Playwright"]
fn interop_main_path_of_every_page_works_in_chromium() {
    follow_main_paths("chromium");
}

#[test]
#[ignore = "requires Firefox and Playwright"]
fn interop_main_path_of_every_page_works_in_firefox() {
    follow_main_paths("firefox");
}

#[test]
#[ignore = "requires WebKitGTK and Xvfb"]
fn interop_main_path_of_every_page_works_in_webkit() {
    follow_main_paths("webkit");
}

#[test]
#[ignore = "requires Chromium and Playwright"]
fn interop_pages_cope_with_wrong_clocks_slow_responses_and_double_clicks() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start(dir.path(), 1);
    let nodes = dev.wait_until_ready();
    assert_eq!(run_script("node", "web_conditions.js", &[&nodes[0].url], Path::new("")), "passed");
}
