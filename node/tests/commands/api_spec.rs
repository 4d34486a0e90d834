//! The OpenAPI document, to the letter. A file of its own, whose name has the longest test begin among the first.

use std::path::Path;

use crate::{interop::run_script, support::DevCluster};

/// No call that it allows is refused, none that it forbids is taken, and each answer is as it says.
#[test]
fn api_conforms_to_openapi_spec_under_schemathesis() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start(dir.path(), 1);
    let nodes = dev.wait_until_ready();
    let output = run_script(
        "python3",
        "openapi_fuzz.py",
        "python/schemathesis",
        &[&nodes[0].url],
        Path::new(""),
    );
    // It ends with an error where it found something.
    assert!(output.is_none_or(|output| output.contains(" passed, ")));
}
