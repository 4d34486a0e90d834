//! Checks that the operator console and the API reference explain failures in their own words.

use std::{collections::BTreeSet, fs};

use crate::{
    document_paths::{files, root},
    sources::production_sources,
};

/// Codes of all frontends that no request of the admin API can cause. They need a device's API key,
/// a WebSocket handshake, or another port.
const OTHER_CODES: [&str; 15] = [
    "address_banned",
    "address_not_allowed",
    "bad_handshake",
    "mailbox_full",
    "message_cancelled",
    "message_conflict",
    "no_space",
    "not_accepted",
    "receipts_full",
    "recipient_key_mismatch",
    "recovery_invalid",
    "sender_quota_exceeded",
    "too_many_contacts",
    "too_many_recovery_codes",
    "upgrade_required",
];

/// Expressions that read a text for developers: a problem's description, or an exception's.
const DEVELOPER_TEXTS: [&str; 5] = ["detail", ".message", ".stack", "body.title", "catch ({"];

/// Returns the keys of one table in `errors.js`.
fn sentence_keys(table: &str) -> BTreeSet<String> {
    let path = root().join("api/frontends/admin/files/errors.js");
    let script = fs::read_to_string(path).unwrap();
    let (_, rest) = script.split_once(&format!("const {table} = {{\n")).unwrap();
    let entries = rest.lines().take_while(|line| *line != "};");
    let keys = entries.filter_map(|line| Some(line.strip_prefix("  ")?.split_once(':')?.0));
    keys.filter(|key| !key.contains(' ')).map(str::to_owned).collect()
}

/// Returns the codes that all frontends share, and those that a frontend's admin routes declare.
fn admin_codes() -> BTreeSet<String> {
    let shared = heliograph_server::codes::ALL.iter().map(|code| code.as_str());
    let mut codes = BTreeSet::from_iter(shared.map(str::to_owned));
    for code in OTHER_CODES {
        assert!(codes.remove(code), "remove {code} from OTHER_CODES");
    }
    let sources = production_sources();
    let definitions = sources.iter().filter(|(path, _)| path.ends_with("/codes.rs"));
    let definitions = Vec::from_iter(definitions.flat_map(|(_, text)| text.lines()));
    let routes = sources.iter().flat_map(|(_, text)| text.split("#[utoipa::path(").skip(1));
    let routes = routes.map(|text| text.split_once(")]\n").unwrap().0);
    for route in routes.filter(|route| route.contains("\"/admin/")) {
        for text in route.split("codes::").skip(1) {
            let name = text.split(|c: char| !c.is_ascii_uppercase() && c != '_').next().unwrap();
            // Another name for a shared code.
            if definitions.iter().any(|line| line.contains(&format!(" as {name},"))) {
                continue;
            }
            let start = format!("    {name} = ");
            let definition = definitions.iter().find(|line| line.starts_with(&start));
            codes.insert(definition.expect(name).split('"').nth(1).unwrap().to_owned());
        }
    }
    codes
}

#[test]
fn every_code_of_the_admin_api_has_a_sentence_for_operators() {
    assert_eq!(sentence_keys("CODES"), admin_codes());
}

#[test]
fn every_reason_of_the_admin_api_has_a_sentence_for_operators() {
    let reasons = heliograph_admin::PROBLEM_REASONS.iter().map(|reason| (*reason).to_owned());
    assert_eq!(sentence_keys("REASONS"), reasons.collect());
}

#[test]
fn no_script_of_the_console_or_the_api_reference_reads_a_text_for_developers() {
    let folders = ["api/frontends/admin/files", "api/frontends/web/docs"];
    let scripts = Vec::from_iter(folders.iter().flat_map(|it| files(&root().join(it), "js")));
    assert!(scripts.len() > 30);
    let mut uses = Vec::new();
    for script in scripts {
        // An alarm's `detail` is written for operators, and that of a click is a count.
        let text = fs::read_to_string(&script).unwrap();
        let text = text.replace("alarm.detail", "").replace("click.detail", "");
        let is_comment = |line: &str| line.trim_start().starts_with(['/', '*']);
        for line in text.lines().filter(|line| !is_comment(line)) {
            let mut matches = DEVELOPER_TEXTS.iter().flat_map(|it| line.match_indices(it));
            // The words "details" and "messages" have other meanings.
            if matches.any(|(start, word)| !line[start + word.len()..].starts_with('s')) {
                uses.push(format!("{}: {}", script.display(), line.trim()));
            }
        }
    }
    assert!(uses.is_empty(), "use a sentence for operators instead:\n{}", uses.join("\n"));
}
