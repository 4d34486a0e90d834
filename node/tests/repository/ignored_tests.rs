//! Checks that each ignored test is run by the CI script that its reason calls for.

use std::{fs, path::Path};

use crate::layers::{metadata, rust_files};

const RUN_SCRIPT: &str = include_str!("../../../.ci/run");
const INTEROP_SCRIPT: &str = include_str!("../../../.ci/interop");
const NIGHT_SCRIPT: &str = include_str!("../../../.ci/night");

/// Returns the reason and the name of each ignored test in `source`.
fn ignored_tests(source: &str) -> Vec<(String, String)> {
    let mut lines = source.lines().map(str::trim);
    let mut tests = Vec::new();
    while let Some(reason) = lines.find_map(|line| line.strip_prefix("#[ignore")) {
        let (_, name) = lines.find_map(|line| line.split_once("fn ")).unwrap();
        let (name, _) = name.split_once('(').unwrap();
        tests.push((reason.trim_matches([' ', '=', '"', ']']).to_owned(), name.to_owned()));
    }
    tests
}

/// Returns `true` if the script's `cargo test -- --ignored` selects the test. Like libtest, this
/// matches the filters against the names of modules too.
fn is_run_by(script: &str, test: &str) -> bool {
    let command = script.lines().find_map(|line| line.split_once(" -- --ignored "));
    let (_, arguments) = command.expect("the script should run ignored tests");
    let mut words = arguments.trim_end_matches("; }").split(' ');
    let (mut filters, mut skipped) = (Vec::new(), Vec::new());
    while let Some(word) = words.next() {
        match word {
            "--skip" => skipped.extend(words.next()),
            filter => filters.push(filter),
        }
    }
    let matches = |patterns: &[&str]| patterns.iter().any(|pattern| test.contains(pattern));
    (filters.is_empty() || matches(&filters)) && !matches(&skipped)
}

#[test]
fn each_ignored_test_is_run_by_the_script_that_its_reason_calls_for() {
    let (mut slow, mut interop) = (0, 0);
    for package in metadata()["packages"].as_array().unwrap() {
        let dir = Path::new(package["manifest_path"].as_str().unwrap()).parent().unwrap();
        let folders = [dir.join("src"), dir.join("tests")].into_iter().filter(|path| path.is_dir());
        for file in folders.flat_map(|folder| rust_files(&folder)) {
            let module = file.strip_prefix(dir).unwrap().display();
            for (reason, name) in ignored_tests(&fs::read_to_string(&file).unwrap()) {
                let test = format!("{module}::{name}");
                let is_nightly = name.starts_with("nightly_");
                let expected = [reason == "slow", reason.starts_with("requires "), is_nightly];
                assert_eq!(
                    [RUN_SCRIPT, INTEROP_SCRIPT, NIGHT_SCRIPT].map(|it| is_run_by(it, &test)),
                    expected,
                    "the name of {test} does not match its reason `{reason}`, see CONTRIBUTING.md"
                );
                slow += usize::from(expected[0]);
                interop += usize::from(expected[1]);
            }
        }
    }
    assert!(slow > 0 && interop > 0, "no ignored test was found");
}
