//! Rules for enabling a cluster [`Feature`].
//!
//! In a new cluster, the metadata leader enables the features that all members announce. Later
//! features are enabled when the operator finishes an upgrade. A feature is never disabled, and a
//! process that does not support an enabled feature cannot join.

pub use heliograph_cluster_api::{Feature, SUPPORTED_FEATURES};
use heliograph_transport::NodeId;

use super::{member::MemberState, topology::Topology};

/// Returns `true` if the cluster has not enabled its first features yet. Every release supports at
/// least one.
pub fn is_bootstrapping(topology: &Topology) -> bool {
    topology.features == 0
}

/// Returns the nodes that must support a feature before it is enabled. Invited nodes are excluded,
/// because their features are checked when they join.
pub fn required_nodes(topology: &Topology) -> impl Iterator<Item = NodeId> {
    let joined = topology.members.iter().filter(|member| member.state != MemberState::Invited);
    joined.map(|member| member.id)
}

/// Returns the features to enable automatically: those that all members of a new cluster announce.
/// `announced` must return 0 for a node whose features are unknown.
pub fn auto_enabled(topology: &Topology, announced: impl Fn(NodeId) -> u64) -> u64 {
    match is_bootstrapping(topology) {
        true => required_nodes(topology).fold(u64::MAX, |bits, node| bits & announced(node)),
        false => 0,
    }
}

/// Returns the enabled features that are not in `supported`. A process may run only if there are
/// none.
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
            "only an operator may enable later features"
        );
        assert_eq!(
            auto_enabled(&topology(0), |node| u64::from(node.0)),
            0,
            "1, 2 and 3 share no bit"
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
