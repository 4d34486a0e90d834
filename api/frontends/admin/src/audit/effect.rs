//! Names the effect of a request, where the id of its operation would mislead.
//!
//! The name is derived when the log is read, so records of earlier releases get it too.

use heliograph_admin_wire::{AuditEntry, AuditResult};
use serde_json::Value;

/// Returns the value of [`AuditEntry::effect`].
pub(super) fn effect(entry: &AuditEntry) -> Option<String> {
    let AuditEntry { action, target, new, result, .. } = entry;
    let is_dry_run = new.as_ref().is_some_and(|new| new["dry_run"] == true)
        || target.as_deref() == Some(super::values::DRY_RUN_TARGET);
    // A request that was denied, or that failed early, has no new value.
    let name = match (action.as_str(), new.as_ref().and_then(Value::as_str)) {
        _ if is_dry_run => return Some(format!("preview-{action}")),
        ("ban-device", Some("allowed")) => "unban-device",
        ("ban-device", None) => "ban-or-unban-device",
        ("ban-network", Some("allowed")) => "unban-network",
        // The request only returned the plan for a deletion.
        ("ban-network", None) if *result == AuditResult::Success => "preview-ban-network",
        ("ban-network", None) => "ban-or-unban-network",
        ("mesh-pause-gateway", Some("active")) => "mesh-resume-gateway",
        ("mesh-pause-gateway", None) => "mesh-pause-or-resume-gateway",
        ("hide-mosaic-data", Some("removed")) => "remove-mosaic-data",
        _ => return None,
    };
    Some(name.to_owned())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn request_that_undoes_or_previews_its_operation_is_named_so() {
        use AuditResult::{Denied, Success};
        let cases = [
            ("ban-device", Some(json!("banned")), Success, None),
            ("ban-device", Some(json!("allowed")), Success, Some("unban-device")),
            ("ban-device", None, Denied, Some("ban-or-unban-device")),
            ("ban-network", Some(json!("allowed")), Success, Some("unban-network")),
            ("ban-network", None, Success, Some("preview-ban-network")),
            ("mesh-pause-gateway", Some(json!("active")), Success, Some("mesh-resume-gateway")),
            ("hide-mosaic-data", Some(json!("removed")), Success, Some("remove-mosaic-data")),
            ("prune", Some(json!({ "dry_run": true })), Success, Some("preview-prune")),
            ("prune", Some(json!({ "dry_run": false })), Success, None),
        ];
        for (action, new, result, expected) in cases {
            let entry = AuditEntry { action: action.into(), new, result, ..AuditEntry::default() };
            assert_eq!(effect(&entry).as_deref(), expected, "{entry:?}");
        }
    }
}
