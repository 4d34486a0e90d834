//! Checks that `cargo run`, `cargo test` and `cargo test -p CRATE` enable the same dependency
//! features, so that each dependency is built once.

use std::{collections::BTreeSet, process::Command};

/// Returns the dependencies that Cargo builds with these arguments, each with its features.
fn resolved_dependencies(args: &[&str]) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--offline", "--locked", "--prefix", "none"])
        .args(["--format", "{p} [{f}]"])
        .args(args)
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8(output.stdout).unwrap();
    // Skip workspace crates, because only third-party dependencies need unified features.
    let lines = text.lines().filter(|line| !line.starts_with("heliograph-"));
    lines.map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

#[test]
fn dependencies_have_same_features_in_every_build() {
    // Resolve twice: with and without the dependencies of build scripts and procedural macros.
    let resolve = |args: &[&str], edges: &str| {
        [format!("{edges},build"), format!("{edges},no-proc-macro")]
            .map(|edges| resolved_dependencies(&[args, &["--edges", &edges]].concat()))
    };
    let [all, linked] = resolve(&["--workspace"], "normal,dev");
    assert!(all.len() > linked.len() && linked.len() > 100, "{all:?}");
    let assert_unified = |label: &str, args: &[&str], edges: &str| {
        let [used, own_linked] = resolve(args, edges);
        // Cargo builds a dependency again if its features differ from those of the workspace build.
        // It also builds it again if only build scripts and macros use it here, while the workspace
        // build links it. Those two uses have different compiler options.
        let is_rebuilt = |library: &&String| {
            !all.contains(*library) || linked.contains(*library) && !own_linked.contains(*library)
        };
        let rebuilt: Vec<_> = used.iter().filter(is_rebuilt).collect();
        assert!(
            rebuilt.is_empty(),
            "{label} rebuilds these dependencies. Run `cargo hakari generate` (see \
             .cargo/workspace-hack/Cargo.toml): {rebuilt:#?}"
        );
    };
    assert_unified("cargo run", &[], "normal");
    for (package, _) in crate::layers::ALLOWED_DEPENDENCIES {
        assert_unified(package, &["--package", package], "normal,dev");
    }
}

#[test]
fn release_build_has_no_test_features() {
    let has_test_util = |args: &[&str]| {
        let dependencies = resolved_dependencies(&[args, &["--edges", "normal"]].concat());
        dependencies.iter().any(|line| line.starts_with("tokio ") && line.contains("test-util"))
    };
    assert!(has_test_util(&[]), "the development build should share tokio with the tests");
    assert!(!has_test_util(&["--no-default-features"]));
    assert!(!has_test_util(&["--package", "heliograph-bridge"]));
}
