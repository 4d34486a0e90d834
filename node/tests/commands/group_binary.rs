//! Finds the `heliograph-group` program, which belongs to another package.

use std::{
    env,
    path::{Path, PathBuf},
    process::Command,
    sync::LazyLock,
};

/// Prefixes of the variables with which Cargo describes the package under test. A nested build that
/// inherited them would run build scripts again, and rebuild `ring` and all its dependents.
const PACKAGE_VARIABLES: [&str; 3] = ["CARGO_MANIFEST_", "CARGO_PKG_", "OUT_DIR"];

/// Returns the path of the program, and builds it first unless it is up to date, as it is in
/// `cargo test --workspace`.
pub(crate) fn group_binary() -> &'static Path {
    static PATH: LazyLock<PathBuf> = LazyLock::new(|| {
        let dir = Path::new(env!("CARGO_BIN_EXE_heliograph")).parent().unwrap();
        let mut cargo = Command::new(env!("CARGO"));
        for (name, _) in env::vars_os() {
            if PACKAGE_VARIABLES.iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
                cargo.env_remove(name);
            }
        }
        cargo.args(["build", "--quiet", "--package", "heliograph-group"]);
        // With these packages, the dependencies have the same features and options as in the tests.
        // Without them, Cargo would compile about 150 packages again.
        cargo.args(["--package", "heliograph-client", "--package", "heliograph-workspace-hack"]);
        cargo.arg("--target-dir").arg(dir.parent().unwrap());
        if !dir.ends_with("debug") {
            cargo.arg("--profile").arg(dir.file_name().unwrap());
        }
        assert!(cargo.status().unwrap().success(), "cannot build heliograph-group");
        dir.join("heliograph-group")
    });
    &PATH
}
