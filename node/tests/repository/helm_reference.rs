//! Generates `docs/reference/chart-values.md` from the chart's `values.yaml` and its schema.

use std::fmt::Write;

use expect_test::expect_file;
use serde_json::Value;

const VALUES: &str = include_str!("../../../helm/heliograph/values.yaml");
const SCHEMA: &str = include_str!("../../../helm/heliograph/values.schema.json");
const INTRODUCTION: &str = "\
# Chart values

<!-- Generated from helm/heliograph/values.yaml. Do not edit. To regenerate this page, run
UPDATE_EXPECT=1 cargo test -p heliograph-node --test repository helm_reference -->

This page is for operators who [run Heliograph on Kubernetes](../guides/kubernetes.md). It lists
every value of the Helm chart, with its type and its default.
";

/// One key of `values.yaml`.
struct Entry {
    path: Vec<&'static str>,
    /// The default as YAML. It is empty for a key that only groups other keys.
    default: &'static str,
    /// The lines of the comment directly above the key.
    comment: Vec<&'static str>,
}

/// Parses `values.yaml`. Supports only two-space indentation and one value per line.
fn entries() -> Vec<Entry> {
    let (mut entries, mut path, mut comment) = (Vec::new(), Vec::new(), Vec::new());
    for line in VALUES.lines() {
        let content = line.trim_start();
        if let Some(text) = content.strip_prefix('#') {
            comment.push(text.trim());
        } else if let Some((key, default)) = content.split_once(':') {
            path.truncate((line.len() - content.len()) / 2);
            path.push(key);
            let comment = std::mem::take(&mut comment);
            entries.push(Entry { path: path.clone(), default: default.trim(), comment });
        } else {
            comment.clear();
        }
    }
    entries
}

/// Describes the values that a JSON Schema allows.
fn describe_type(schema: &Value) -> String {
    if let Some(choices) = schema["enum"].as_array() {
        let choices: Vec<_> = choices.iter().map(|choice| format!("`{choice}`")).collect();
        return format!("one of {}", choices.join(", "));
    }
    let name = schema["type"].as_str().or(schema["type"][0].as_str()).unwrap();
    match (&schema["minimum"], &schema["maximum"]) {
        (Value::Null, _) => name.to_owned(),
        (minimum, Value::Null) => format!("{name}, at least {minimum}"),
        (minimum, maximum) => format!("{name} from {minimum} to {maximum}"),
    }
}

/// Converts a comment to Markdown, with links in place of the paths of documentation pages.
fn describe(entry: &Entry, separator: &str) -> String {
    assert!(!entry.comment.is_empty(), "{} needs a comment", entry.path.join("."));
    let link = |word: &str| match word.strip_prefix("docs/").and_then(|path| path.split_once(".md"))
    {
        Some((page, punctuation)) => format!("[{page}](../{page}.md){punctuation}"),
        None => word.to_owned(),
    };
    let line = |line: &&str| line.split(' ').map(link).collect::<Vec<_>>().join(" ");
    entry.comment.iter().map(line).collect::<Vec<_>>().join(separator)
}

fn render() -> String {
    let schema: Value = serde_json::from_str(SCHEMA).unwrap();
    let mut general = "\n## General\n\n".to_owned();
    let mut sections = String::new();
    for entry in entries() {
        let name = entry.path.join(".");
        let schema = entry.path.iter().fold(&schema, |parent, key| &parent["properties"][key]);
        let list = if entry.path.len() == 1 { &mut general } else { &mut sections };
        match (entry.path.len(), entry.default) {
            (1, "") => writeln!(sections, "\n## `{name}`\n\n{}\n", describe(&entry, "\n")),
            // Kubernetes defines the keys under `resources`, so the schema does not list them.
            (_, "") if schema.is_null() => Ok(()),
            (_, default) if schema.is_null() => writeln!(list, "- `{name}` (default `{default}`)"),
            (_, "") => writeln!(list, "- `{name}`:\n  {}", describe(&entry, "\n  ")),
            (_, default) => writeln!(
                list,
                "- `{name}` ({}; default `{default}`):\n  {}",
                describe_type(schema),
                describe(&entry, "\n  ")
            ),
        }
        .unwrap();
    }
    format!("{INTRODUCTION}{general}{sections}")
}

#[test]
fn chart_values_reference_is_current() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/chart-values.md");
    expect_file![path].assert_eq(&render());
}
