//! Checks that `cargo run`, `cargo test` and `cargo test -p CRATE` enable the same dependency
//! features, so that each dependency is built once. Also checks what the other builds leave out.

use std::{collections::BTreeSet, process::Command};

/// Returns the dependencies that Cargo builds with these arguments, each with its features.
///
/// `--offline` would fail on a new machine, because `cargo tree` downloads the dependencies of
/// features that the test build does not use, such as jemalloc.
pub(crate) fn resolved_dependencies(args: &[&str]) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--locked", "--prefix", "none"])
        .args(["--format", "{p} [{f}]"])
        .args(args)
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8(output.stdout).unwrap();
    text.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

#[test]
#[ignore = "slow"]
fn dependencies_have_same_features_in_every_build() {
    // Resolve twice: with and without the dependencies of build scripts and procedural macros.
    let resolve = |args: &[&str], edges: &str| {
        [format!("{edges},build"), format!("{edges},no-proc-macro")]
            .map(|edges| resolved_dependencies(&[args, &["--edges", &edges]].concat()))
    };
    let [all, linked] = resolve(&["--workspace"], "normal,dev");
    assert!(all.len() > linked.len() && linked.len() > 100, "{all:?}");
    // The checks below compare sets, so they cannot tell apart two builds of one crate, such as one
    // for macros and one for the program.
    let mut crates = BTreeSet::new();
    let twice = all.iter().filter(|line| !crates.insert(line.split(" [").next()));
    let twice: Vec<_> = twice.collect();
    assert!(
        twice.is_empty(),
        "these crates have two sets of features; run `cargo hakari generate`: {twice:#?}"
    );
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
            "{label} rebuilds these dependencies. For third-party crates, run `cargo hakari \
             generate` (see .cargo/workspace-hack/Cargo.toml). For workspace crates, enable the \
             missing features in Cargo.toml: {rebuilt:#?}"
        );
    };
    assert_unified("cargo run", &[], "normal");
    for (package, _) in crate::layers::ALLOWED_DEPENDENCIES {
        assert_unified(package, &["--package", package], "normal,dev");
    }
}

/// Returns the lines of `cargo tree` for a program that contain any of `words`.
fn program_dependencies(args: &[&str], words: &[&str]) -> Vec<String> {
    let dependencies = resolved_dependencies(&[args, &["--edges", "normal"]].concat());
    // Remove the paths of workspace crates, which could contain any word.
    let lines = dependencies.into_iter().map(|line| line.replace(&repository_root(), ""));
    lines.filter(|line| words.iter().any(|word| line.contains(word))).collect()
}

fn repository_root() -> String {
    env!("CARGO_MANIFEST_DIR").trim_end_matches("node").to_owned()
}

#[test]
fn released_programs_have_no_test_doubles() {
    let doubles = |args: &[&str]| program_dependencies(args, &["test-util", "heliograph-testkit"]);
    let development = doubles(&[]).join("\n");
    for name in ["tokio ", "heliograph-storage ", "heliograph-transport "] {
        assert!(development.contains(name), "{name}should be shared with the tests: {development}");
    }
    // `.ci/build-release` builds these packages together, which unifies their features.
    let release = "--no-default-features -p heliograph-node -p heliograph-chaos-tests \
        -p heliograph-group --features heliograph-node/dist";
    assert_eq!(doubles(&Vec::from_iter(release.split(' '))), [""; 0]);
    assert_eq!(doubles(&["--package", "heliograph-bridge"]), [""; 0]);
}

/// The relay never parses MLS, and OpenMLS needs about 50 packages.
#[test]
fn server_does_not_contain_mls() {
    let mls = |args: &[&str]| program_dependencies(args, &["heliograph-mls", "openmls", "hpke-rs"]);
    assert_eq!(mls(&[]), [""; 0]);
    assert!(!mls(&["--package", "heliograph-group"]).is_empty());
}

/// `cargo run` must work without the module, because building it needs more than a C compiler.
#[test]
fn only_release_embeds_mls_module() {
    let embeds = |args: &[&str]| !program_dependencies(args, &["embed-mls"]).is_empty();
    assert!(embeds(&["--no-default-features", "--features", "dist"]));
    assert!(!embeds(&["--workspace"]));
}

#[test]
#[ignore = "slow"]
fn protocol_is_compiled_only_with_its_feature() {
    let protocols: [(_, &[_]); 2] =
        [("mesh", &["heliograph-mesh", "mqtt"]), ("mosaic", &["heliograph-mosaic", "mainline"])];
    for features in ["", "mesh", "mosaic", "dist"] {
        for (protocol, crates) in protocols {
            let args = ["--no-default-features", "--features", features];
            let found = program_dependencies(&args, crates);
            let is_expected = [protocol, "dist"].contains(&features);
            assert_eq!(!found.is_empty(), is_expected, "--features '{features}': {found:?}");
        }
    }
}
