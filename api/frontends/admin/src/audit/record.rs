//! Turns requests into audit records, and records into log lines.

use std::time::{Duration, UNIX_EPOCH};

use heliograph_admin_wire::{AuditCategory, AuditEntry, AuditResult, Role};
use heliograph_cluster_api::admin::NodeAdmission;
use heliograph_server::{AuditEvent, AuditFields};
use serde::Serialize;
use serde_json::Value;

/// The route name and action of the request that completes a single sign-on.
pub(crate) const SIGN_IN: &str = "sign_in";
/// The id of the operation with which the console reports a sign-in with a token.
pub(crate) const TOKEN_SIGN_IN: &str = "signIn";
/// Operations that are recorded only if they are denied. They only read data, and each backup calls
/// them many times.
const BACKUP_READS: [&str; 4] =
    ["waitForSnapshot", "readSnapshotChunk", "readBlobChunk", "readDivergedPart"];

/// Returns the record for a request, without its time and id. Returns `None` if the request is not
/// recorded.
pub(super) fn entry(event: AuditEvent<'_>) -> Option<AuditEntry> {
    let category = category(&event)?;
    let AuditEvent { operation, source, peer, params, status, fields, .. } = event;
    let AuditFields { actor, role, denial, target, identity, old, new } = fields;
    let (nodes, others): (Vec<_>, _) = params.into_iter().partition(|(name, _)| name == "node");
    let node = nodes.first().and_then(|(_, node)| node.parse::<u16>().ok());
    // Other path parameters can name users, so they are never logged. An unknown caller could put
    // any text in them.
    let others: Vec<_> = others.into_iter().map(|(_, value)| value).collect();
    let has_identity = !others.is_empty() && target.is_none() && denial.is_none();
    Some(AuditEntry {
        category,
        actor,
        role: role.and_then(|role| role.parse().ok()),
        source: source.map(|source| source.to_string()),
        proxy: (Some(peer) != source).then(|| peer.to_string()),
        action: operation.map_or("unknown".to_owned(), |operation| kebab_case(&operation.id)),
        target: target.or(node.map(|node| format!("node {node}"))),
        node,
        identity: identity.or(has_identity.then(|| others.join(" "))),
        old,
        new,
        result: if denial.is_some() { AuditResult::Denied } else { AuditResult::of_status(status) },
        reason: denial.map(str::to_owned),
        status,
        ..AuditEntry::default()
    })
}

/// Returns the record for a node that was admitted without a join token.
pub(super) fn admission(admission: NodeAdmission) -> AuditEntry {
    let NodeAdmission { node, address, replaced_address, is_confirmed } = admission;
    AuditEntry {
        category: AuditCategory::Change,
        actor: Some(format!("node:{node}")),
        action: if replaced_address.is_some() { "replace-disk" } else { "admit-node" }.to_owned(),
        target: Some(format!("node {node}")),
        node: Some(node),
        old: replaced_address.map(Value::from),
        new: Some(address.into()),
        result: if is_confirmed { AuditResult::Success } else { AuditResult::Unknown },
        ..AuditEntry::default()
    }
}

fn category(event: &AuditEvent<'_>) -> Option<AuditCategory> {
    let operation = match (&event.fields.actor, event.fields.denial) {
        (None, Some(_)) => return Some(AuditCategory::Anonymous),
        (Some(_), Some(_)) => return Some(AuditCategory::Denied),
        // The route is public, or the request ended before its handler could run.
        (None, None) => return None,
        (Some(_), None) => event.operation?,
    };
    match operation.id.as_str() {
        // The caller has no session. A viewer's token must not be able to push out sign-ins.
        "signOut" if event.status == Some(409) => None,
        SIGN_IN | TOKEN_SIGN_IN | "signOut" => Some(AuditCategory::Session),
        id if !event.is_change || BACKUP_READS.contains(&id) => None,
        _ if operation.role.as_deref() == Some(Role::Backup.name()) => Some(AuditCategory::Backup),
        _ => Some(AuditCategory::Change),
    }
}

/// Converts an operation id such as `drainNode` or `ban_device` to `drain-node` or `ban-device`.
fn kebab_case(id: &str) -> String {
    let mut text = String::new();
    for character in id.replace('_', "-").chars() {
        text.extend(character.is_ascii_uppercase().then_some('-'));
        text.push(character.to_ascii_lowercase());
    }
    text
}

/// A record in the node's log output, as specified in `docs/reference/audit-log.md`. Fields may be
/// added, but never renamed or removed. It must not contain [`AuditEntry::identity`].
#[derive(Serialize)]
struct LogLine<'a> {
    log: &'static str,
    version: u8,
    timestamp: String,
    id: Option<&'a str>,
    served_by: Option<u16>,
    category: AuditCategory,
    actor: Option<&'a str>,
    role: Option<Role>,
    source: Option<&'a str>,
    proxy: Option<&'a str>,
    action: &'a str,
    target: Option<&'a str>,
    // Values are JSON text, because many log stores require one type per field.
    old: Option<String>,
    new: Option<String>,
    result: AuditResult,
    reason: Option<&'a str>,
    status: Option<u16>,
    suppressed: u64,
}

/// Formats a record as one line of JSON.
pub(super) fn log_line(entry: &AuditEntry, time_ms: u64) -> String {
    let time = UNIX_EPOCH + Duration::from_millis(time_ms);
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let line = LogLine {
        log: "audit",
        version: 1,
        timestamp: humantime::format_rfc3339_millis(time).to_string(),
        id: entry.id.as_deref(),
        served_by: entry.served_by,
        category: entry.category,
        actor: entry.actor.as_deref(),
        role: entry.role,
        source: entry.source.as_deref(),
        proxy: entry.proxy.as_deref(),
        action: &entry.action,
        target: entry.target.as_deref(),
        old: entry.old.as_ref().map(text),
        new: entry.new.as_ref().map(text),
        result: entry.result,
        reason: entry.reason.as_deref(),
        status: entry.status,
        suppressed: entry.suppressed,
    };
    serde_json::to_string(&line).expect("an audit record serializes to JSON")
}

#[cfg(test)]
mod tests {
    use heliograph_server::HttpOperation;
    use serde_json::json;

    use super::*;

    #[test]
    fn log_line_has_stable_schema_and_no_identity() {
        let operation =
            HttpOperation { id: "mesh_pauseGateway".into(), ..HttpOperation::default() };
        let event = AuditEvent {
            operation: Some(&operation),
            is_change: true,
            source: Some([203, 0, 113, 7].into()),
            peer: [10, 0, 0, 1].into(),
            params: vec![("node_id".into(), "!a1b2c3d4".into())],
            status: Some(200),
            fields: AuditFields {
                actor: Some("token:ci".into()),
                role: Some("operator"),
                old: Some(json!({ "paused": false })),
                new: Some("paused".into()),
                ..AuditFields::default()
            },
        };
        assert_eq!(entry(AuditEvent { is_change: false, ..event.clone() }), None);
        let hidden = entry(AuditEvent { source: None, ..event.clone() }).unwrap();
        assert_eq!((hidden.source, hidden.proxy.as_deref()), (None, Some("10.0.0.1")));
        let entry = entry(event).unwrap();
        assert_eq!(entry.identity.as_deref(), Some("!a1b2c3d4"));
        let expected = concat!(
            r#"{"log":"audit","version":1,"timestamp":"1970-01-01T00:00:01.500Z","id":null,"#,
            r#""served_by":null,"category":"change","actor":"token:ci","role":"operator","#,
            r#""source":"203.0.113.7","proxy":"10.0.0.1","action":"mesh-pause-gateway","#,
            r#""target":null,"old":"{\"paused\":false}","new":"paused","result":"success","#,
            r#""reason":null,"status":200,"suppressed":0}"#,
        );
        assert_eq!(log_line(&entry, 1500), expected);
    }
}
