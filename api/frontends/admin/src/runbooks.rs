//! The runbooks that the console shows, and the summary of each alarm.
//!
//! The runbooks are embedded in the binary, so they match its release and need no internet access.

use heliograph_cluster_api::admin::AlarmKind;
use serde_json::{Value, json};

macro_rules! pages {
    ($($folder:literal: [$($name:literal)*])*) => {
        &[$($((
            concat!($folder, "/", $name),
            include_str!(concat!("../../../../docs/", $folder, "/", $name, ".md")),
        ),)*)*]
    };
}

/// The Markdown of each page, by its path in `docs` without the extension. The guides are those
/// that an operator needs during an incident.
const PAGES: &[(&str, &str)] = pages! {
    "guides": ["backup" "certificates" "lost-node" "lost-quorum"]
    "runbooks": ["README" "clients" "integrations" "nodes" "replication" "storage"]
};

/// Returns an object with the Markdown of each embedded page, by path.
pub(crate) fn pages() -> Value {
    PAGES.iter().copied().collect()
}

/// Returns an object with the `summary` and the `runbook` of each alarm, by the alarm's name.
pub(crate) fn alarm_definitions() -> Value {
    AlarmKind::NAMES.iter().filter_map(|&kind| Some((kind, alarm_definition(kind)?))).collect()
}

/// Reads an alarm's definition from its runbook, which is the section that is named after the
/// alarm. The summary is the runbook's first sentence.
fn alarm_definition(kind: &str) -> Option<Value> {
    let heading = format!("\n## {kind}\n\n");
    let mut pages = PAGES.iter().filter(|(path, _)| path.starts_with("runbooks/"));
    let (_, text) = pages.find_map(|(_, page)| page.split_once(&heading))?;
    let summary = text.split_inclusive('.').next()?.replace('\n', " ");
    Some(json!({ "summary": summary, "runbook": format!("runbooks/{kind}") }))
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, fs};

    use super::*;

    #[test]
    fn every_alarm_has_one_sentence_and_an_embedded_runbook() {
        let definitions = alarm_definitions();
        for kind in AlarmKind::NAMES {
            let definition = definitions.get(kind);
            let definition = definition.unwrap_or_else(|| panic!("{kind} has no runbook"));
            let summary = definition["summary"].as_str().unwrap();
            let is_plain = summary.starts_with(char::is_uppercase)
                && !summary.contains(['`', '*', '[', '#', '|']);
            assert!(is_plain, "the runbook {kind} should start with a plain sentence: {summary}");
        }
    }

    #[test]
    fn every_runbook_is_embedded() {
        let files = fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/runbooks"));
        let files = files.unwrap().map(|file| file.unwrap().file_name().into_string().unwrap());
        let embedded = PAGES.iter().filter_map(|(path, _)| path.strip_prefix("runbooks/"));
        let embedded = embedded.map(|name| format!("{name}.md"));
        assert_eq!(files.collect::<BTreeSet<_>>(), embedded.collect());
    }
}
