//! The databases of the web pages, and of the TypeScript SDK in a browser.

use std::path::Path;

use crate::{interop::run_script, support::DevCluster};

/// Runs a part of `past_browser_stores.js`. The node only serves the pages and the SDK.
fn run_part(part: &str) {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start(dir.path(), 1);
    let args = [part, &dev.wait_until_ready()[0].url];
    assert_eq!(run_script("node", "past_browser_stores.js", &args, Path::new("")), "passed");
}

#[test]
#[ignore = "requires Chromium and Playwright"]
fn interop_format_2_databases_continue_in_sdk() {
    run_part("indexeddb");
}

#[test]
#[ignore = "requires Chromium and Playwright"]
fn interop_format_2_databases_continue_in_messenger() {
    run_part("messenger");
}

#[test]
#[cfg(feature = "mesh")]
#[ignore = "requires Chromium and Playwright"]
fn interop_format_2_database_continues_in_radio_page() {
    run_part("radio-page");
}
