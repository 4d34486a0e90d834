//! Checks the Helm chart's Prometheus rules and dashboards.
//!
//! They may use only documented metrics. Every alert must have a runbook and must fire when
//! expected.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
    process::Command,
};

const METRICS_REFERENCE: &str = include_str!("../../../docs/reference/metrics.md");
const RUNBOOK_INDEX: &str = include_str!("../../../docs/runbooks/README.md");
const BOOK_CONTENTS: &str = include_str!("../../../docs/SUMMARY.md");

/// Returns the concatenated contents of all files in a folder of the chart.
fn read_chart_files(folder: &str) -> String {
    let chart = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().join("helm/heliograph");
    let entries = fs::read_dir(chart.join(folder)).unwrap();
    entries.map(|entry| fs::read_to_string(entry.unwrap().path()).unwrap()).collect()
}

/// Returns the text of each page in a folder of `docs`, by page name. The index is left out.
fn read_pages(folder: &str) -> BTreeMap<String, String> {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().join("docs");
    let pages = fs::read_dir(docs.join(folder)).unwrap().filter_map(|entry| {
        let path = entry.unwrap().path();
        let name = path.file_name()?.to_str()?.strip_suffix(".md")?;
        (name != "README").then(|| (name.to_owned(), fs::read_to_string(&path).unwrap()))
    });
    pages.collect()
}

/// Returns the first word after each occurrence of `marker`.
fn words_after<'a>(text: &'a str, marker: &str) -> Vec<&'a str> {
    text.split(marker).skip(1).filter_map(|rest| rest.split_whitespace().next()).collect()
}

#[test]
fn alerts_and_dashboards_use_only_documented_metrics() {
    for folder in ["alerts", "dashboards"] {
        let text = read_chart_files(folder);
        let is_name = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
        let names = text.split(|c| !is_name(c)).filter(|word| word.starts_with("heliograph_"));
        let names: BTreeSet<&str> = names.collect();
        assert!(names.len() > 20, "{names:?}");
        for name in names {
            let base =
                ["_sum", "_count", "_bucket"].iter().find_map(|suffix| name.strip_suffix(suffix));
            let row = format!("\n| `{}` | ", base.unwrap_or(name));
            assert!(
                METRICS_REFERENCE.contains(&row),
                "{name} is used in {folder} but is not a documented metric"
            );
        }
    }
}

#[test]
fn every_alert_links_to_its_runbook() {
    let rules = read_chart_files("alerts");
    let alerts = words_after(&rules, "- alert: ");
    let runbooks = read_pages("runbooks");
    assert_eq!(BTreeSet::from_iter(alerts.clone()), runbooks.keys().map(String::as_str).collect());
    assert_eq!(alerts.len(), runbooks.len(), "an alert name is duplicated");
    let links = words_after(&rules, "runbook: ");
    let expected = alerts.iter().map(|name| format!("docs/runbooks/{name}.md"));
    assert_eq!(links, expected.collect::<Vec<_>>());

    for (alert, severity) in alerts.iter().zip(words_after(&rules, "{severity: ")) {
        let severity = severity.trim_end_matches('}');
        let is_stated = runbooks[*alert].contains(&format!("Severity: {severity}."));
        assert!(is_stated, "the runbook for {alert} should state the severity {severity}");
        let row = format!("| [{alert}]({alert}.md) | {severity} |");
        assert!(RUNBOOK_INDEX.contains(&row), "the runbook index should have the row {row}");
        let is_listed = BOOK_CONTENTS.contains(&format!("(runbooks/{alert}.md)"));
        assert!(is_listed, "docs/SUMMARY.md should list {alert}");
    }
}

/// Collects in `drills` the names that a runbook may cite as its automated test. These are the
/// names of all test functions under `dir`, and of all fault kinds in the chaos test profiles
/// there.
fn find_drills(dir: &Path, drills: &mut BTreeSet<String>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            if !path.ends_with("target") && !path.ends_with("node_modules") {
                find_drills(&path, drills);
            }
        } else if dir.ends_with("profiles") {
            let text = fs::read_to_string(path).unwrap();
            let kinds = words_after(&text, "kind = ").into_iter();
            drills.extend(kinds.map(|kind| kind.trim_matches(['"', ',']).to_owned()));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = fs::read_to_string(path).unwrap().replace("#[tokio::test", "#[test");
            let tests = text.split("#[test").skip(1);
            let names = tests.filter_map(|test| test.split_once("fn ")?.1.split('(').next());
            drills.extend(names.map(str::to_owned));
        }
    }
}

#[test]
fn every_runbook_names_existing_drills() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut drills = BTreeSet::new();
    for folder in ["api", "chaos-tests", "cluster", "node"] {
        find_drills(&root.join(folder), &mut drills);
    }
    assert!(!drills.contains("find_drills"), "helper functions should not be collected as tests");
    for (alert, runbook) in read_pages("runbooks") {
        let line = runbook.lines().find_map(|line| line.strip_prefix("<!-- Drills: "));
        let names = line.and_then(|line| line.strip_suffix(" -->"));
        let names = names.unwrap_or_else(|| panic!("the runbook for {alert} lists no drills"));
        for name in names.split(' ') {
            assert!(
                drills.contains(name),
                "{alert}: drill {name} is neither a test nor a fault in a chaos profile"
            );
        }
    }
}

/// Returns the arguments of each `heliograph` command in a text's code spans and code blocks.
fn heliograph_commands(text: &str) -> Vec<String> {
    let text = text.replace("\\\n", " ").replace("```", "`");
    let lines = text.split('`').skip(1).step_by(2).flat_map(str::lines);
    let commands = lines.filter_map(|line| {
        let line = line.split_once(" -- ").map_or(line, |(_kubectl, command)| command).trim();
        let line = line.trim_start_matches("sudo -u heliograph ").trim_start_matches("sudo ");
        line.strip_prefix("heliograph ")?.split('|').next()
    });
    commands.map(str::to_owned).collect()
}

#[test]
fn commands_are_found_in_spans_and_blocks() {
    let text = "Run `heliograph serve`, not heliograph dev.\n```sh\nsudo -u heliograph heliograph \
                doctor \\\n--config a | grep --color b\nkubectl exec c -- heliograph verify\n```";
    assert_eq!(heliograph_commands(text), ["serve", "doctor  --config a ", "verify"]);
}

#[test]
#[ignore = "slow"]
fn commands_in_alerts_runbooks_and_guides_exist() {
    let pages = ["runbooks", "guides"].into_iter().flat_map(|name| read_pages(name).into_values());
    let texts = pages.chain([read_chart_files("alerts")]);
    let commands: BTreeSet<String> = texts.flat_map(|text| heliograph_commands(&text)).collect();
    assert!(commands.len() > 50, "{commands:?}");
    for command in commands {
        let is_word = |word: &&str| {
            !word.starts_with('-') && word.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'-'))
        };
        let words = command.split(' ').take_while(is_word);
        let help =
            Command::new(env!("CARGO_BIN_EXE_heliograph")).args(words).arg("--help").output();
        let help = help.unwrap();
        let text = String::from_utf8(help.stdout).unwrap();
        let mut options = command.split([' ', '=']).filter(|word| word.starts_with("--"));
        assert!(help.status.success() && options.all(|option| text.contains(option)), "{command}");
    }
}

#[test]
#[ignore = "requires promtool"]
fn interop_alert_rules_pass_promtool_tests() {
    let output = Command::new("promtool")
        .args(["test", "rules", "tests/repository/alerts.yaml"])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .expect("promtool should be installed (Debian package `prometheus`)");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
