//! Decides from the members' reports whether an upgrade can be finished. Performs no I/O.

use std::collections::BTreeMap;

use heliograph_cluster_api::admin::{AdminError, UpgradeStatus};
use heliograph_transport::NodeId;

use super::{node_report::NodeObservation, report::NodeReport};
use crate::metadata::{features, topology::Topology};

/// Returns the status of an upgrade that the operator has yet to finish, if there is one.
pub(super) fn pending_upgrade(
    topology: &Topology,
    observations: &BTreeMap<NodeId, NodeObservation>,
) -> Option<UpgradeStatus> {
    let (supported, upgrade) = compare_versions(topology, observations);
    (supported & !topology.features != 0).then_some(upgrade)
}

/// Returns the features to activate when the upgrade is finished. Fails if a member runs an older
/// release or did not respond.
pub(super) fn features_to_activate(
    topology: &Topology,
    observations: &BTreeMap<NodeId, NodeObservation>,
) -> Result<u64, AdminError> {
    let (supported, UpgradeStatus { older, unreachable }) =
        compare_versions(topology, observations);
    match (older.first(), unreachable.first()) {
        (Some(node), _) => Err(AdminError::OlderRelease(*node)),
        (None, Some(node)) => Err(AdminError::UnknownRelease(*node)),
        (None, None) => Ok(supported),
    }
}

/// Compares the releases that the cluster's members run. Returns the features that at least one
/// member supports, and lists the members that run an older release or did not respond.
fn compare_versions(
    topology: &Topology,
    observations: &BTreeMap<NodeId, NodeObservation>,
) -> (u64, UpgradeStatus) {
    let reports: BTreeMap<NodeId, Option<&NodeReport>> = features::required_nodes(topology)
        .map(|node| {
            (node, observations.get(&node).and_then(|observations| observations.report.as_ref()))
        })
        .collect();
    let supported = reports.values().flatten().fold(0, |bits, report| bits | report.features);
    let newest =
        reports.values().flatten().map(|report| parse_version(report)).max().unwrap_or_default();
    let mut upgrade = UpgradeStatus::default();
    for (node, report) in reports {
        match report {
            Some(report) if report.features == supported && parse_version(report) == newest => {}
            Some(_) => upgrade.older.push(node.0),
            None => upgrade.unreachable.push(node.0),
        }
    }
    (supported, upgrade)
}

/// Parses the reported version into major, minor and patch numbers, so that 0.10 sorts after 0.9.
fn parse_version(report: &NodeReport) -> Vec<u64> {
    report.version.split(['.', '-', '+']).take(3).map_while(|part| part.parse().ok()).collect()
}
