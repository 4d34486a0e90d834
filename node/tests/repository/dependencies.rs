//! Enforces the dependency policy in `deny.toml` without requiring `cargo deny`.

use std::process::Command;

use serde_json::Value;
use spdx::{Expression, ParseMode};

struct Policy {
    licenses: Vec<spdx::Licensee>,
    /// Additional licenses, each with the only crate for which it is allowed.
    exceptions: Vec<(String, spdx::Licensee)>,
    banned: Vec<String>,
    registries: Vec<String>,
}

fn parse_policy(deny: &str) -> Policy {
    let deny: toml::Table = deny.parse().unwrap();
    let strings = |value: &toml::Value| {
        let items = value.as_array().unwrap().iter();
        items.map(|item| item.as_str().unwrap().to_owned()).collect::<Vec<_>>()
    };
    let banned = deny["bans"]["deny"].as_array().unwrap().iter();
    let exceptions = deny["licenses"].get("exceptions").and_then(toml::Value::as_array);
    let exceptions = exceptions.into_iter().flatten().flat_map(|exception| {
        let name = exception["crate"].as_str().unwrap();
        let licenses = strings(&exception["allow"]).into_iter();
        licenses.map(|license| (name.to_owned(), spdx::Licensee::parse(&license).unwrap()))
    });
    Policy {
        exceptions: exceptions.collect(),
        licenses: strings(&deny["licenses"]["allow"])
            .iter()
            .map(|license| spdx::Licensee::parse(license).unwrap())
            .collect(),
        banned: banned.map(|ban| ban["crate"].as_str().unwrap().to_owned()).collect(),
        registries: strings(&deny["sources"]["allow-registry"]),
    }
}

/// Returns a description of how the package violates the policy, or `None` if it is allowed.
fn violation(policy: &Policy, package: &Value) -> Option<String> {
    let name = package["name"].as_str().unwrap();
    if policy.banned.iter().any(|banned| banned == name) {
        return Some(format!("{name} is banned"));
    }
    // Workspace crates have no `source` field.
    if let Some(source) = package["source"].as_str()
        && !policy.registries.iter().any(|r| source == format!("registry+{r}"))
    {
        return Some(format!("{name} comes from disallowed source {source}"));
    }
    let Some(license) = package["license"].as_str() else {
        return Some(format!("{name} declares no license"));
    };
    let Ok(expression) = Expression::parse_mode(license, ParseMode::LAX) else {
        return Some(format!("cannot parse license {license} of {name}"));
    };
    let exceptions = policy.exceptions.iter().filter(|(exempt, _)| exempt == name);
    let licenses: Vec<_> = policy.licenses.iter().chain(exceptions.map(|(_, l)| l)).collect();
    let allowed = expression.evaluate(|required| licenses.iter().any(|l| l.satisfies(required)));
    (!allowed).then(|| format!("{name} has disallowed license {license}"))
}

/// Returns the metadata of all packages that are built for the host platform.
///
/// `--offline` would fail on a new machine, because `cargo metadata` downloads a few optional
/// dependencies that a build does not.
fn packages() -> Vec<Value> {
    let version = Command::new("rustc").arg("-vV").output().unwrap();
    let version = String::from_utf8(version.stdout).unwrap();
    let host = version.lines().find_map(|line| line.strip_prefix("host: ")).unwrap();
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--format-version", "1", "--locked"])
        .args(["--filter-platform", host])
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let metadata: Value = serde_json::from_slice(&output.stdout).unwrap();
    metadata["packages"].as_array().unwrap().clone()
}

#[test]
fn all_dependencies_are_allowed() {
    let policy = parse_policy(include_str!("../../../deny.toml"));
    let packages = packages();
    assert!(packages.len() > 100, "cargo metadata returned only {} packages", packages.len());
    let violations: Vec<String> =
        packages.iter().filter_map(|package| violation(&policy, package)).collect();
    assert_eq!(violations, Vec::<String>::new());
}

#[test]
fn policy_rejects_bad_license_source_and_banned_crate() {
    let policy = parse_policy(include_str!("../../../deny.toml"));
    let index = "registry+https://github.com/rust-lang/crates.io-index";
    let check = |name: &str, source: &str, license: Option<&str>| {
        let package = serde_json::json!({ "name": name, "source": source, "license": license });
        violation(&policy, &package)
    };
    assert_eq!(check("a", index, Some("MIT OR GPL-3.0")), None);
    assert_eq!(check("a", index, Some("MIT/Apache-2.0")), None);
    assert_eq!(
        check("a", index, Some("MIT AND GPL-3.0")).unwrap(),
        "a has disallowed license MIT AND GPL-3.0"
    );
    assert_eq!(check("a", index, None).unwrap(), "a declares no license");
    assert_eq!(check("openssl", index, Some("MIT")).unwrap(), "openssl is banned");
    let git = "git+https://example.org/a";
    assert_eq!(
        check("a", git, Some("MIT")).unwrap(),
        format!("a comes from disallowed source {git}")
    );
}

#[test]
fn documented_msrv_satisfies_all_dependencies() {
    let msrv = env!("CARGO_PKG_RUST_VERSION");
    assert!(include_str!("../../../README.md").contains(&format!("Rust ({msrv} or later)")));
    let minor = |version: &str| version.split('.').nth(1).unwrap().parse::<u32>().unwrap();
    for package in packages() {
        let needed = package["rust_version"].as_str().unwrap_or(msrv);
        assert!(minor(needed) <= minor(msrv), "{} needs Rust {needed}", package["name"]);
    }
}
