//! Whether an upgrade can be finished, by what the members told. Pure.

use std::collections::BTreeMap;

use heliograph_contracts::admin::{AdminError, Upgrade};
use heliograph_transport::NodeId;

use super::{compose::Heard, wire::NodeReport};
use crate::{features, topology::Topology};

/// The upgrade that waits for its operator, if one does.
pub(super) fn unfinished(topology: &Topology, heard: &BTreeMap<NodeId, Heard>) -> Option<Upgrade> {
    let (known, upgrade) = survey(topology, heard);
    (known & !topology.features != 0 && !features::is_forming(topology)).then_some(upgrade)
}

/// The features that are on once it is finished, or who is in the way.
pub(super) fn finish(
    topology: &Topology,
    heard: &BTreeMap<NodeId, Heard>,
) -> Result<u64, AdminError> {
    let (known, Upgrade { older, silent }) = survey(topology, heard);
    match (older.first(), silent.first()) {
        (Some(node), _) => Err(AdminError::OlderRelease(*node)),
        (None, Some(node)) => Err(AdminError::UnknownRelease(*node)),
        (None, None) => Ok(known),
    }
}

/// The features that any member knows, and who is behind.
fn survey(topology: &Topology, heard: &BTreeMap<NodeId, Heard>) -> (u64, Upgrade) {
    let reports: BTreeMap<NodeId, Option<&NodeReport>> = features::deciders(topology)
        .map(|node| (node, heard.get(&node).and_then(|heard| heard.report.as_ref())))
        .collect();
    let known = reports.values().flatten().fold(0, |bits, report| bits | report.features);
    let newest = reports.values().flatten().map(|report| release(report)).max().unwrap_or_default();
    let mut upgrade = Upgrade::default();
    for (node, report) in reports {
        match report {
            Some(report) if report.features == known && release(report) == newest => {}
            Some(_) => upgrade.older.push(node.0),
            None => upgrade.silent.push(node.0),
        }
    }
    (known, upgrade)
}

/// Major, minor and patch, so that 0.10 comes after 0.9.
fn release(report: &NodeReport) -> Vec<u64> {
    report.version.split(['.', '-', '+']).take(3).map_while(|part| part.parse().ok()).collect()
}
