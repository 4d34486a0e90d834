//! Checks that the HTTP API conforms to its OpenAPI document.
//!
//! This is the slowest test. It has its own module, whose name sorts early, so that it starts
//! early.

use std::path::Path;

use crate::{interop::run_script, support::DevCluster};

/// The API must accept every request that the OpenAPI document allows and reject all others. Every
/// response must match the document.
#[test]
#[ignore = "requires Schemathesis"]
fn interop_api_conforms_to_openapi_spec_under_schemathesis() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start(dir.path(), 1);
    let nodes = dev.wait_until_ready();
    let output = run_script("python3", "openapi_fuzz.py", &[&nodes[0].url], Path::new(""));
    // `run_script` also checks the exit code, which is nonzero if Schemathesis finds a violation.
    assert!(output.contains(" passed, "), "{output}");
}

/// The responses of the admin API must match its OpenAPI document.
#[test]
#[ignore = "requires Schemathesis"]
fn interop_admin_responses_match_openapi_spec() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start(dir.path(), 1);
    let nodes = dev.wait_until_ready();
    let token_file = dir.path().join("admin-token");
    let args = [nodes[0].admin_url.as_str(), token_file.to_str().unwrap()];
    let output = run_script("python3", "admin_openapi.py", &args, Path::new(""));
    assert!(output.contains(" passed"), "{output}");
}
