//! Rules for enabling a cluster [`Feature`]. A feature is a format or behavior that may be used
//! only if all nodes support it.
//!
//! A new cluster starts with the features that all of its initial members support. Further
//! features are enabled when the operator finishes an upgrade. A feature is never disabled again.
//! A node cannot join unless it supports all enabled features.

pub use heliograph_cluster_api::{Feature, SUPPORTED_FEATURES};
use heliograph_transport::NodeId;

use super::{member::MemberState, topology::Topology};

/// Returns the nodes that must support a feature before it is enabled. Invited nodes are excluded,
/// because their features are checked when they join.
pub fn required_nodes(topology: &Topology) -> impl Iterator<Item = NodeId> {
    let joined = topology.members.iter().filter(|member| member.state != MemberState::Invited);
    joined.map(|member| member.id)
}

/// Returns the bit set of features that the cluster has enabled but that are not in `supported`. A
/// process may run only if it supports every enabled feature.
pub fn missing(supported: u64, topology: &Topology) -> u64 {
    topology.features & !supported
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::{
        group_placement::Placement, member::ClusterMember, settings::ClusterSettings,
    };

    fn topology(features: u64) -> Topology {
        let ids = [NodeId(1), NodeId(2), NodeId(3)];
        let member = |id| ClusterMember::initial(id, format!("node-{id}:1"), String::new());
        Topology {
            version: 1,
            members: ids.into_iter().map(member).collect(),
            metadata: Placement::initial(&ids),
            shards: Vec::new(),
            settings: ClusterSettings::default(),
            features,
            extensions: Default::default(),
        }
    }

    #[test]
    fn invited_nodes_are_not_required_to_support_features() {
        let mut invited = topology(0);
        invited.members.push(ClusterMember::invited(
            NodeId(4),
            "node-4:1".into(),
            String::new(),
            None,
        ));
        assert_eq!(Vec::from_iter(required_nodes(&invited)), [1, 2, 3].map(NodeId));
    }

    #[test]
    fn node_without_enabled_feature_fails_check() {
        assert_eq!(missing(0b111, &topology(0b101)), 0);
        assert_eq!(missing(0b001, &topology(0b101)), 0b100);
    }
}
