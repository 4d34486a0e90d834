//! The desired state of a cluster, which operators declare with `heliograph cluster apply`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{NodeNumber, Scope, ScopeError};
use crate::{SettingError, SettingValues};

/// Maximum length of the node list. Every node stores the list and connects to every other node.
pub const MAX_DESIRED_NODES: u16 = 1_000;
/// Maximum length of a zone name, which is a short label chosen by the operator.
const MAX_ZONE_BYTES: usize = 64;
/// Maximum number of leader zones. It is more than the number of zones that a cluster spans.
const MAX_LEADER_ZONES: usize = 16;

/// The nodes, replica count, zones and settings that a cluster should have. An absent field is left
/// as it is.
// The metadata group stores this type positionally, so append new fields at the end.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct DesiredState {
    /// The number of replicas of each shard: 1, 3 or 5.
    #[schema(examples(3))]
    pub replicas: Option<u8>,
    /// The ids of all nodes. The cluster removes members that are not listed.
    #[schema(value_type = Option<Vec<u16>>, examples(json!([1, 2, 3])))]
    pub nodes: Option<BTreeSet<NodeNumber>>,
    /// The zones of nodes, by node id. A node that is not listed keeps its zone.
    #[schema(value_type = Option<BTreeMap<String, String>>, examples(json!({"1": "east"})))]
    pub zones: Option<BTreeMap<NodeNumber, String>>,
    /// Cluster settings. A setting that is no longer listed returns to the value that it had
    /// before it was listed. Other settings keep their values.
    pub settings: Option<SettingValues>,
    /// The zones in which leaders should run, the most preferred zone first. An empty list spreads
    /// the leaders over all zones.
    #[schema(examples(json!(["east", "west"])))]
    pub leader_zones: Option<Vec<String>>,
    /// Limits the document to a range of node ids, so that each region can have its own document.
    /// Once a document has had a scope, all later documents need one.
    pub scope: Option<Scope>,
    /// Confirms that `replicas` may be lowered to 1, which deletes all other copies of the data. The
    /// value is the plan id from the rejection of the same request without this field. It is valid
    /// once, and the cluster does not store it.
    // A skipped field shifts the position of later ones, so remove this attribute before you
    // append a field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub confirm_single_replica: Option<String>,
}

/// The reason why a desired state is invalid or unsafe.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DesiredStateError {
    /// The replica count is not 1, 3 or 5.
    #[error("`replicas` is {0}, but must be 1, 3 or 5")]
    ReplicaCount(u8),
    /// The node list is empty, is too long, or contains the id 0.
    #[error("`nodes` must have 1 to {MAX_DESIRED_NODES} nodes, with ids from 1 to 65535")]
    NodeList,
    /// The cluster would have fewer nodes than replicas.
    #[error(
        "{replicas} replicas need at least {replicas} nodes, but the cluster would have {nodes}: \
         list more nodes in `nodes`, or lower `replicas`"
    )]
    TooFewNodes {
        /// The number of nodes that the cluster would have.
        nodes: usize,
        /// The replica count that the cluster would have.
        replicas: u8,
    },
    /// A zone is assigned to a node that the cluster would not have.
    #[error(
        "`zones` contains node {0}, which is not in `nodes`: list the node, or remove its zone"
    )]
    ZoneOfUnlistedNode(NodeNumber),
    /// A node's zone name is too long or contains spaces or control characters.
    #[error("the zone of node {0} must have at most 64 bytes and no spaces or control characters")]
    ZoneName(NodeNumber),
    /// Two zone names differ only in case, so one zone would count as two.
    #[error("the zones {0:?} and {1:?} differ only in case: spell each zone in one way")]
    ZoneSpelling(String, String),
    /// The list of leader zones is too long, or contains an invalid name.
    #[error(
        "`leader-zones` must have at most {MAX_LEADER_ZONES} names, each with 1 to \
         {MAX_ZONE_BYTES} bytes and no spaces or control characters"
    )]
    LeaderZoneList,
    /// The list of leader zones contains a zone twice.
    #[error("`leader-zones` contains {0:?} twice: list each zone once")]
    RepeatedLeaderZone(String),
    /// A setting is unknown, or its value is invalid.
    #[error(transparent)]
    Setting(#[from] SettingError),
    /// The document conflicts with the documents of other scopes.
    #[error(transparent)]
    Scope(#[from] ScopeError),
    /// The replica count would be lowered to 1 without a valid confirmation.
    #[error(
        "lowering `replicas` from {from} to 1 deletes all but one copy of every message: if you \
         intend that, set `confirm-single-replica = \"{plan}\"` (Helm: `confirmSingleReplica`). \
         Each confirmation is valid only once"
    )]
    SingleReplicaUnconfirmed {
        /// The current replica count.
        from: u8,
        /// The plan id that confirms the change.
        plan: String,
    },
}

impl DesiredState {
    /// Checks the rules that do not depend on the state of a cluster.
    ///
    /// # Errors
    /// Returns a [`DesiredStateError`] for the first invalid value.
    pub fn validate(&self) -> Result<(), DesiredStateError> {
        self.validate_placement()?;
        Ok(self.settings.as_ref().map_or(Ok(()), SettingValues::validate)?)
    }

    /// Like [`validate`](Self::validate), but ignores the settings, whose names and ranges can
    /// differ between releases.
    ///
    /// # Errors
    /// Returns a [`DesiredStateError`] for the first invalid value.
    pub fn validate_placement(&self) -> Result<(), DesiredStateError> {
        self.validate_scope()?;
        if let Some(replicas) = self.replicas.filter(|replicas| ![1, 3, 5].contains(replicas)) {
            return Err(DesiredStateError::ReplicaCount(replicas));
        }
        if let Some(nodes) = &self.nodes
            && (nodes.contains(&0) || !(1..=usize::from(MAX_DESIRED_NODES)).contains(&nodes.len()))
        {
            return Err(DesiredStateError::NodeList);
        }
        if let Some((node, _)) = self.zones.iter().flatten().find(|(_, zone)| !is_zone_name(zone)) {
            return Err(DesiredStateError::ZoneName(*node));
        }
        let (leader_zones, mut seen) = (self.leader_zones.iter().flatten(), BTreeMap::new());
        for zone in self.zones.iter().flat_map(BTreeMap::values).chain(leader_zones) {
            if let Some(other) = seen.insert(zone.to_lowercase(), zone).filter(|it| *it != zone) {
                return Err(DesiredStateError::ZoneSpelling(other.clone(), zone.clone()));
            }
        }
        validate_leader_zones(self.leader_zones.as_deref().unwrap_or_default())
    }

    fn validate_scope(&self) -> Result<(), ScopeError> {
        // This pattern has no `..`, so that a new field must be assigned to the scope or the owner.
        let Self { replicas, nodes, zones, settings, leader_zones, scope, confirm_single_replica } =
            self;
        let Some(scope) = scope else { return Ok(()) };
        let owner_key = [
            replicas.map(|_| "replicas"),
            settings.as_ref().map(|_| "settings"),
            leader_zones.as_ref().map(|_| "leader-zones"),
            confirm_single_replica.as_ref().map(|_| "confirm-single-replica"),
        ];
        let nodes = nodes.iter().flatten().chain(zones.iter().flat_map(BTreeMap::keys));
        scope.validate(nodes.copied(), owner_key.into_iter().flatten().next())
    }

    /// Lists the values that differ from those in `current`. Ignores a replica count, node list or
    /// setting that `current` does not have.
    pub fn changes_from(&self, current: &Self) -> Vec<Comparison> {
        let mut changes = Vec::new();
        if let (Some(desired), Some(actual)) = (&self.nodes, &current.nodes) {
            changes.push(Comparison::new("nodes", format_nodes(desired), format_nodes(actual)));
        }
        if let (Some(desired), Some(actual)) = (self.replicas, current.replicas) {
            changes.push(Comparison::new("replicas", desired.to_string(), actual.to_string()));
        }
        for (node, desired) in self.zones.iter().flatten() {
            let actual = current.zones.as_ref().and_then(|zones| zones.get(node));
            let (desired, actual) = (format!("{desired:?}"), actual.map_or("", String::as_str));
            changes.push(Comparison::new(format!("zones.{node}"), desired, format!("{actual:?}")));
        }
        if let Some(desired) = &self.leader_zones {
            let actual = format_zones(current.leader_zones.as_deref().unwrap_or_default());
            changes.push(Comparison::new("leader-zones", format_zones(desired), actual));
        }
        changes.extend(current.settings.iter().flat_map(|actual| self.compare_settings(actual)));
        changes.retain(|change| !change.is_equal());
        changes
    }

    /// Compares each desired setting with its value in `current`.
    pub fn compare_settings(&self, current: &SettingValues) -> Vec<Comparison> {
        let desired = self.settings.iter().flat_map(SettingValues::texts);
        let comparisons = desired.filter_map(|(definition, desired)| {
            let key = format!("settings.{}", definition.name());
            Some(Comparison::new(key, desired, current.text(definition)?))
        });
        comparisons.collect()
    }
}

/// Returns `true` if `zone` is a valid zone name. The empty name means no zone.
pub fn is_zone_name(zone: &str) -> bool {
    // A stray space would create a second zone that looks like the first.
    zone.len() <= MAX_ZONE_BYTES && !zone.chars().any(|it| it.is_control() || it.is_whitespace())
}

/// Checks a list of leader zones. It may name a zone that has no node, because the nodes of a
/// region can join later.
fn validate_leader_zones(zones: &[String]) -> Result<(), DesiredStateError> {
    if zones.len() > MAX_LEADER_ZONES || zones.iter().any(|it| it.is_empty() || !is_zone_name(it)) {
        return Err(DesiredStateError::LeaderZoneList);
    }
    match zones.iter().enumerate().find(|(at, zone)| zones[..*at].contains(zone)) {
        Some((_, zone)) => Err(DesiredStateError::RepeatedLeaderZone(zone.clone())),
        None => Ok(()),
    }
}

/// Formats zone names as a list, such as `"east", "west"`.
pub fn format_zones(zones: &[impl AsRef<str>]) -> String {
    if zones.is_empty() {
        return "none".to_owned();
    }
    Vec::from_iter(zones.iter().map(|zone| format!("{:?}", zone.as_ref()))).join(", ")
}

/// Formats ascending node ids as ranges, such as `1-3, 5`.
pub fn format_nodes<'a>(nodes: impl IntoIterator<Item = &'a NodeNumber>) -> String {
    let mut ranges: Vec<(NodeNumber, NodeNumber)> = Vec::new();
    for &node in nodes {
        match ranges.last_mut() {
            Some((_, last)) if last.checked_add(1) == Some(node) => *last = node,
            _ => ranges.push((node, node)),
        }
    }
    let format = |(first, last): (NodeNumber, NodeNumber)| {
        if first == last { first.to_string() } else { format!("{first}-{last}") }
    };
    if ranges.is_empty() {
        return "none".to_owned();
    }
    Vec::from_iter(ranges.into_iter().map(format)).join(", ")
}

/// A desired value beside the actual value, both as text for operators.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Comparison {
    /// The key in the desired state, such as `nodes` or `settings.registration`.
    pub key: String,
    /// The desired value.
    pub desired: String,
    /// The value that the cluster has.
    pub actual: String,
}

impl Comparison {
    /// Creates a comparison.
    pub fn new(key: impl Into<String>, desired: String, actual: String) -> Self {
        Self { key: key.into(), desired, actual }
    }

    /// Returns `true` if the cluster has the desired value.
    pub fn is_equal(&self) -> bool {
        self.desired == self.actual
    }

    /// Returns `true` if the key names a cluster setting.
    pub fn is_setting(&self) -> bool {
        self.key.starts_with("settings.")
    }
}

/// The result of applying a desired state, or of a dry run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ApplyReport {
    /// The values that the request changes. `actual` is the value from before the request.
    pub changes: Vec<Comparison>,
    /// Whether the cluster has stored the desired state. It is `false` after a dry run.
    pub stored: bool,
    /// A status with at least this `topology_version` reflects the request.
    pub topology_version: u64,
}

/// The cluster's progress toward its desired state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DesiredStatus {
    /// The desired state that the cluster has stored.
    pub state: DesiredState,
    /// The scope that owns the cluster-wide values, if several scopes share the cluster.
    #[serde(default)]
    pub owner: Option<String>,
    /// Whether the nodes, the replica count and the zones are as desired.
    pub converged: bool,
    /// Each desired value beside the actual value. A setting differs only if an operator has
    /// changed it with `heliograph cluster set`.
    pub comparisons: Vec<Comparison>,
    /// Desired nodes that have not joined yet.
    #[schema(value_type = Vec<u16>)]
    pub joining: Vec<NodeNumber>,
    /// Members that are not desired and have not been removed yet.
    #[schema(value_type = Vec<u16>)]
    pub leaving: Vec<NodeNumber>,
    /// The reasons why the cluster has not converged yet.
    pub waiting: Vec<String>,
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn state(json: Value) -> DesiredState {
        serde_json::from_value(json).unwrap()
    }

    #[test]
    fn invalid_values_are_rejected() {
        use DesiredStateError as E;
        let validate = |json| state(json).validate().err();
        assert_eq!(validate(json!({})), None);
        assert_eq!(validate(json!({"replicas": 2})), Some(E::ReplicaCount(2)));
        for nodes in [vec![], vec![0, 1], (1..=1001).collect()] {
            assert_eq!(validate(json!({ "nodes": nodes })), Some(E::NodeList));
        }
        assert_eq!(validate(json!({"zones": {"2": "a\n"}})), Some(E::ZoneName(2)));
        let zones = json!({"zones": {"1": "east", "2": "east", "3": "East"}});
        assert_eq!(validate(zones), Some(E::ZoneSpelling("east".into(), "East".into())));
        for settings in [json!({"sender-share": 0}), json!({"color": "red"})] {
            assert!(matches!(validate(json!({ "settings": settings })), Some(E::Setting(_))));
        }
    }

    #[test]
    fn leader_zones_must_be_few_distinct_names() {
        use DesiredStateError as E;
        let validate = |zones: Value| state(json!({ "leader_zones": zones })).validate().err();
        assert_eq!((validate(json!([])), validate(json!(["a", "b"]))), (None, None));
        assert_eq!(validate(json!(["a", "b", "a"])), Some(E::RepeatedLeaderZone("a".into())));
        let many = Vec::from_iter((0..=MAX_LEADER_ZONES).map(|zone| zone.to_string()));
        for zones in [json!([""]), json!(["a\n"]), json!(["a".repeat(65)]), json!(many)] {
            assert_eq!(validate(zones), Some(E::LeaderZoneList));
        }
    }

    #[test]
    fn reordering_or_clearing_leader_zones_is_a_change() {
        let current = state(json!({"leader_zones": ["a", "b"]}));
        let changes = |json| {
            Vec::from_iter(state(json).changes_from(&current).into_iter().map(|it| it.desired))
        };
        assert_eq!(changes(json!({"leader_zones": ["b", "a"]})), [r#""b", "a""#]);
        assert_eq!(changes(json!({"leader_zones": []})), ["none"]);
        assert_eq!(changes(json!({"leader_zones": ["a", "b"]})), [""; 0]);
        assert_eq!(changes(json!({})), [""; 0]);
    }

    #[test]
    fn changes_list_only_given_values_that_differ() {
        let current = state(json!({"replicas": 3, "nodes": [1, 2, 3], "zones": {"1": "a"},
            "settings": {"files": true, "push": true}}));
        assert_eq!(current.changes_from(&current), []);
        let desired = state(json!({"nodes": [1, 3, 4, 5], "zones": {"1": "a", "4": "b"},
            "settings": {"files": false}}));
        let changes = desired.changes_from(&current);
        let lines = changes.iter().map(|it| format!("{}: {} > {}", it.key, it.actual, it.desired));
        assert_eq!(
            Vec::from_iter(lines),
            ["nodes: 1-3 > 1, 3-5", r#"zones.4: "" > "b""#, "settings.files: on > off"]
        );
    }
}
