//! Generates the configuration reference page and its JSON Schema, and tests that the committed
//! copies are current. To regenerate them, run
//! `UPDATE_EXPECT=1 cargo test -p heliograph-node --bin heliograph config::reference`.

use std::fmt::Write as _;

use expect_test::expect_file;
use heliograph_cluster_api::settings::{Allowed, Unit};
use serde_json::Value;

use super::{
    load::variable_name,
    schema::{KEYS, Key, SCHEMA},
};

const INTRODUCTION: &str = r#"# Configuration reference

<!-- Generated from the code. Do not edit. To regenerate this page, run
UPDATE_EXPECT=1 cargo test -p heliograph-node --bin heliograph config::reference -->

This page is for operators. It lists every key of the configuration file and every cluster setting.

The file is TOML, and unknown keys are rejected. Write durations as `"5s"` and sizes as `"64MiB"`.
A relative path starts at the directory of the file. Secrets are always read from separate files.

An environment variable overrides the file. Its name is `HELIOGRAPH_` followed by the key in upper
case, with `__` for each dot and `_` for each dash. Write a list as `[a, b]`.

Some keys are marked as a **cluster setting**. The file sets only their initial value. To change
such a setting in an existing cluster, use `heliograph cluster set` or `POST /admin/v1/settings`.
The admin API takes JSON booleans, arrays and numbers without a unit suffix. If a node's file
differs from the cluster's current value, the node reports
[configuration drift](../guides/configuration.md#configuration-drift).

`heliograph config schema` prints the [JSON Schema](configuration.schema.json) of the file, which
editors can use for completion. To validate a file completely, run
`heliograph serve --config FILE --check`.
"#;

fn render() -> String {
    let mut page = INTRODUCTION.to_owned();
    for (section, schema) in SCHEMA["properties"].as_object().unwrap() {
        write!(page, "\n## `[{section}]`\n\n{}\n", description(schema)).unwrap();
        for key in KEYS.iter().filter(|key| key.name.starts_with(&format!("{section}."))) {
            write!(page, "\n### `{}`\n\n{}\n\n", key.name, description(key.schema)).unwrap();
            facts(key).iter().for_each(|fact| writeln!(page, "- {fact}").unwrap());
        }
    }
    page
}

fn description(schema: &Value) -> &str {
    schema["description"].as_str().expect("every section and key needs a doc comment")
}

fn facts(key: &Key) -> Vec<String> {
    let (parent, name) = key.name.rsplit_once('.').unwrap();
    let table = parent.split('.').fold(&*SCHEMA, |table, name| &table["properties"][name]);
    let required = table.get("items").unwrap_or(table)["required"].as_array();
    let default = match key.schema.get("default") {
        Some(default) => format!("Default: `{default}`"),
        None if required.is_some_and(|names| names.contains(&name.into())) => "Required".into(),
        None => "Default: not set".into(),
    };
    let mut facts = vec![default, format!("Allowed: {}", key.allowed())];
    // A variable cannot address a key inside an array of tables.
    if table["type"] != "array" {
        facts.push(format!("Environment variable: `{}`", variable_name(&key.name)));
    }
    if let Some(definition) = key.setting {
        let unit = match definition.allowed {
            Allowed::Range { unit: Unit::Bytes, .. } => " (in bytes in the admin API)",
            Allowed::Range { unit: Unit::Milliseconds, .. } => {
                " (in milliseconds in the admin API)"
            }
            _ => "",
        };
        facts.push(format!("Cluster setting: `{}`{unit}", definition.name()));
    }
    facts
}

#[test]
fn committed_reference_page_is_current() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/configuration.md");
    expect_file![path].assert_eq(&render());
}

#[test]
fn committed_schema_is_current() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/configuration.schema.json");
    expect_file![path].assert_eq(&format!("{:#}\n", *SCHEMA));
}
