//! When features of the cluster ([`Feature`]) are switched on, and who can take part then. In a cluster
//! that forms the meta leader switches on what every member announces; later ones wait until the
//! operator finishes the upgrade. None is ever switched off, and a process that does not know one
//! cannot take part any more.

pub use heliograph_cluster_api::{Feature, SUPPORTED_FEATURES};
use heliograph_transport::NodeId;

use crate::{
    metadata::{member::MemberState, topology::Topology},
    node::failure::NodeFailure,
};

/// Whether the cluster has yet to get its first features: every release knows some.
pub(crate) fn is_bootstrapping(topology: &Topology) -> bool {
    topology.features == 0
}

/// Who must know a feature before it is on. A node that was only invited yet has no say: it is
/// refused when it comes and does not know what is on.
pub(crate) fn required_nodes(topology: &Topology) -> impl Iterator<Item = NodeId> {
    let joined = topology.members.iter().filter(|member| member.state != MemberState::Invited);
    joined.map(|member| member.id)
}

/// What is switched on without an operator: what all members of a cluster that forms announce.
/// `announced` answers nothing for a node that nothing is known of at the moment.
pub(crate) fn auto_enabled(topology: &Topology, announced: impl Fn(NodeId) -> u64) -> u64 {
    match is_bootstrapping(topology) {
        true => required_nodes(topology).fold(u64::MAX, |bits, node| bits & announced(node)),
        false => 0,
    }
}

/// Whether this process may take part: it knows all that is switched on.
pub(crate) fn check_supported(supported: u64, topology: &Topology) -> Result<(), NodeFailure> {
    match topology.features & !supported {
        0 => Ok(()),
        missing => Err(NodeFailure::FeaturesMissing { missing }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::{group_placement::Placement, member::Member, topology::ClusterSettings};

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
        assert_eq!(auto_enabled(&topology(0b01), |_| 0b11), 0, "that is for the operator");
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
        assert_eq!(check_supported(0b111, &topology(0b101)), Ok(()));
        let missing = check_supported(0b001, &topology(0b101));
        assert_eq!(missing, Err(NodeFailure::FeaturesMissing { missing: 0b100 }));
    }
}
