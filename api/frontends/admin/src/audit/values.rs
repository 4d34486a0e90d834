//! Adds the old and new values of changes to the cluster to their audit records.
//!
//! The old value is what this node knew just before the change. It is missing if the node is not
//! part of a cluster.

use std::{collections::BTreeMap, time::Duration};

use heliograph_cluster_api::{
    SettingValues,
    admin::{ClusterAdmin, ClusterStatus, Comparison, DesiredState, NodeNumber, NodeState},
    settings::{Allowed, Definition},
};
use heliograph_server::AuditDetails;
use serde_json::json;
use tokio::time::Instant;

/// Time for which the status waits for other nodes. Settings and node states come from this node's
/// own metadata, so the reports of other nodes are not needed.
const STATUS_TIMEOUT: Duration = Duration::from_millis(100);
/// The target of a desired state that is only validated.
pub(super) const DRY_RUN_TARGET: &str = "desired state (dry run)";

async fn status(admin: &dyn ClusterAdmin) -> Option<ClusterStatus> {
    admin.status(Instant::now() + STATUS_TIMEOUT).await.ok()
}

/// Records a change of one cluster setting, unless its name is unknown or its value is malformed.
pub(crate) async fn setting(admin: &dyn ClusterAdmin, audit: &AuditDetails, new: &SettingValues) {
    let Some((definition, new)) = new.texts().next() else { return };
    let name = definition.name();
    audit.target(format_args!("setting {name}"));
    let old = status(admin).await.and_then(|status| status.settings.text(definition));
    audit.change(old.as_deref().map(|old| loggable(name, old)), loggable(name, &new));
    if has_addresses(name) {
        audit.identity(changed_networks(old.as_deref().unwrap_or("none"), &new));
    }
}

/// Records a requested desired state, in case the cluster rejects it or does not respond.
pub(crate) fn desired_state(audit: &AuditDetails, desired: &DesiredState, is_dry_run: bool) {
    audit.target(if is_dry_run { DRY_RUN_TARGET } else { "desired state" });
    let texts = desired.settings.iter().flat_map(SettingValues::texts);
    let settings =
        BTreeMap::from_iter(texts.map(|(it, text)| (it.name(), loggable(it.name(), &text))));
    let DesiredState { replicas, nodes, zones, leader_zones, .. } = desired;
    let mut value = json!({
        "replicas": replicas,
        "nodes": nodes,
        "zones": zones,
        "leader_zones": leader_zones,
        "settings": settings,
    });
    if let Some(scope) = &desired.scope {
        value["scope"] = json!(scope);
    }
    audit.new_value(value);
}

/// Records the values that a desired state changes.
pub(crate) fn applied_changes(audit: &AuditDetails, changes: &[Comparison]) {
    let (mut old, mut new, mut networks) = (BTreeMap::new(), BTreeMap::new(), Vec::new());
    for Comparison { key, desired, actual } in changes {
        let name = key.strip_prefix("settings.").unwrap_or_default();
        old.insert(key, loggable(name, actual));
        new.insert(key, loggable(name, desired));
        networks.extend(has_addresses(name).then(|| changed_networks(actual, desired)));
    }
    audit.change(old, new);
    if !networks.is_empty() {
        audit.identity(networks.join("; "));
    }
}

/// Records a change of a node's state.
pub(crate) async fn node_state(
    admin: &dyn ClusterAdmin,
    audit: &AuditDetails,
    node: NodeNumber,
    new: NodeState,
) {
    let nodes = status(admin).await.map(|status| status.nodes).unwrap_or_default();
    audit.change(nodes.iter().find(|it| it.id == node).map(|it| it.state), new);
}

/// Returns `true` if the setting lists the addresses of clients, which must not reach a log.
fn has_addresses(setting: &str) -> bool {
    Definition::find(setting).is_ok_and(|it| matches!(it.allowed, Allowed::Networks(..)))
}

fn networks(text: &str) -> Vec<&str> {
    text.split(',').filter(|network| *network != "none").collect()
}

/// Returns the text of a setting's value, or only the number of its addresses.
fn loggable(setting: &str, text: &str) -> String {
    match has_addresses(setting).then(|| networks(text).len()) {
        None => text.to_owned(),
        Some(1) => "1 network".to_owned(),
        Some(count) => format!("{count} networks"),
    }
}

/// Lists the added networks with `+` and the removed networks with `-`.
fn changed_networks(old: &str, new: &str) -> String {
    let (old, new) = (networks(old), networks(new));
    let added = new.iter().filter(|it| !old.contains(it)).map(|it| format!("+{it}"));
    let removed = old.iter().filter(|it| !new.contains(it)).map(|it| format!("-{it}"));
    Vec::from_iter(added.chain(removed)).join(" ")
}
