//! Tests `heliograph-group` without a cluster. `node/tests/commands` has the tests with a cluster.

use std::process::Command;

#[test]
fn command_without_cluster_explains_how_to_select_one() {
    let home = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_heliograph-group"));
    let output = command.arg("list").env_clear().env("HOME", home.path()).output().unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(error.contains("no cluster specified"), "{error}");
    assert_eq!(output.status.code(), Some(3));
}
