//! `heliograph cluster audit`: shows recent changes, sign-ins and denied requests.

use heliograph_client::{AuditEntry, AuditQuery};
use serde_json::Value;

use super::{args::AuditArgs, client::ClusterClient};
use crate::{
    cli::{
        console::{format_timestamp, print_result, sanitize},
        table::format_table,
    },
    exit::ExitError,
};

/// Maximum length of an old or new value in the table. The JSON output has the whole value.
const MAX_VALUE_CHARS: usize = 60;
/// Number of entries in a full page of the admin API.
const PAGE_ENTRIES: usize = 500;

/// Prints the audit log, newest entry first.
pub(super) async fn run(args: &AuditArgs) -> Result<(), ExitError> {
    let (client, limit) = (ClusterClient::from_args(&args.admin)?, usize::from(args.limit));
    let mut query = AuditQuery { category: args.category, before: None, limit: Some(args.limit) };
    let mut entries = Vec::new();
    while entries.len() < limit {
        let page = client.call(async |api| api.audit_log(query).await).await?;
        query.before = page.get(PAGE_ENTRIES - 1).map(|last| last.position);
        entries.extend(page);
        if query.before.is_none() {
            break;
        }
    }
    entries.truncate(limit);
    let header = ["TIME", "ACTOR", "ROLE", "SOURCE", "ACTION", "TARGET", "RESULT", "DETAILS"];
    let table = format_table(header, entries.iter().map(row));
    let text = if entries.is_empty() { "the audit log is empty" } else { table.trim_end() };
    print_result(args.admin.output, &entries, text);
    Ok(())
}

fn row(entry: &AuditEntry) -> Vec<String> {
    let cell = |text: Option<&str>| sanitize(text.unwrap_or("-"));
    let change = match (&entry.old, &entry.new) {
        (None, None) => None,
        (None, new) => Some(format_value(new.as_ref())),
        (old, new) => {
            Some(format!("{} -> {}", format_value(old.as_ref()), format_value(new.as_ref())))
        }
    };
    let target = Vec::from_iter(entry.target.iter().chain(&entry.identity).cloned());
    let details = [
        change,
        entry.reason.clone(),
        entry.status.filter(|status| *status >= 400).map(|status| format!("HTTP {status}")),
        (entry.suppressed > 0).then(|| format!("{} more not recorded", entry.suppressed)),
    ];
    vec![
        format_timestamp(entry.time),
        cell(entry.actor.as_deref()),
        cell(entry.role.map(|role| role.name())),
        cell(entry.source.as_deref()),
        entry.effect.as_ref().unwrap_or(&entry.action).clone(),
        if target.is_empty() { cell(None) } else { sanitize(&target.join(" ")) },
        entry.result.name().to_owned(),
        sanitize(&details.into_iter().flatten().collect::<Vec<_>>().join(", ")),
    ]
}

fn format_value(value: Option<&Value>) -> String {
    let text = match value {
        None => "none".to_owned(),
        Some(Value::String(text)) => text.clone(),
        Some(value) => value.to_string(),
    };
    let is_long = text.chars().count() > MAX_VALUE_CHARS;
    format!("{text:.MAX_VALUE_CHARS$}{}", if is_long { "…" } else { "" })
}
