//! Rules for enabling a cluster [`Feature`]. A feature is a format or behavior that may be used
//! only if all nodes support it.
//!
//! In a new cluster, the leader of the metadata group automatically enables the features that all
//! members support. Further features are enabled when the operator finishes an upgrade. A feature
//! is never disabled again. A node cannot join unless it supports all enabled features.

pub use heliograph_cluster_api::{Feature, SUPPORTED_FEATURES};
use heliograph_transport::NodeId;

use super::{member::MemberState, topology::Topology};

/// Returns `true` if the cluster was just created and has not enabled any feature yet. This state
/// is always temporary, because every release supports at least one feature that is then enabled.
pub fn is_bootstrapping(topology: &Topology) -> bool {
    topology.features == 0
}

/// Returns the nodes that must support a feature before it is enabled. Invited nodes are excluded,
/// because their features are checked when they join.
pub fn required_nodes(topology: &Topology) -> impl Iterator<Item = NodeId> {
    let joined = topology.members.iter().filter(|member| member.state != MemberState::Invited);
    joined.map(|member| member.id)
}

/// Returns the bit set of features to enable automatically. In a new cluster, these are the
/// features that all members support. In any other cluster, the set is empty.
///
/// The closure `announced` must return the features that a given node supports, or 0 if the node's
/// features are unknown.
pub fn auto_enabled(topology: &Topology, announced: impl Fn(NodeId) -> u64) -> u64 {
    match is_bootstrapping(topology) {
        true => required_nodes(topology).fold(u64::MAX, |bits, node| bits & announced(node)),
        false => 0,
    }
}

/// Returns the bit set of features that the cluster has enabled but that are not in `supported`. A
/// process may run only if it supports every enabled feature.
pub fn missing(supported: u64, topology: &Topology) -> u64 {
    topology.features & !supported
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::{group_placement::Placement, member::Member, settings::ClusterSettings};

    fn topology(features: u64) -> Topology {
        let ids = [NodeId(1), NodeId(2), NodeId(3)];
        let member = |id| Member::initial(id, format!("node-{id}:1"), String::new());
        Topology {
            version: 1,
            members: ids.into_iter().map(member).collect(),
            metadata: Placement::initial(&ids),
            shards: Vec::new(),
            settings: ClusterSettings::default(),
            features,
        }
    }

    #[test]
    fn only_common_features_are_auto_enabled_at_bootstrap() {
        assert_eq!(auto_enabled(&topology(0), |_| 0b11), 0b11);
        assert_eq!(
            auto_enabled(&topology(0b01), |_| 0b11),
            0,
            "no features should be enabled automatically once the cluster has at least one \
             enabled feature"
        );
        assert_eq!(
            auto_enabled(&topology(0), |node| u64::from(node.0)),
            0,
            "the feature bit sets 1, 2 and 3 have no bit in common, so nothing should be enabled"
        );
        assert_eq!(auto_enabled(&topology(0), |node| if node == NodeId(2) { 0 } else { 0b11 }), 0);
        let mut invited = topology(0);
        invited.members.push(Member::invited(NodeId(4), "node-4:1".into(), String::new(), None));
        assert_eq!(auto_enabled(&invited, |node| if node == NodeId(4) { 0 } else { 1 }), 1);
    }

    #[test]
    fn node_without_enabled_feature_fails_check() {
        assert_eq!(missing(0b111, &topology(0b101)), 0);
        assert_eq!(missing(0b001, &topology(0b101)), 0b100);
    }
}
