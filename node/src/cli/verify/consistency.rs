//! Checks that the Raft log, the applied state and the snapshots of each Raft group are consistent
//! with each other.
//!
//! These checks detect a file that is missing entirely, which checksums cannot do.

use std::collections::BTreeSet;

use heliograph_cluster::applied_index;
use heliograph_storage::{GroupId, RecoveryReport, SnapshotReport, StateInspection};

use super::report::{Finding, Report};

/// Checks each Raft group for missing log entries. Compares the first and last index of the group's
/// log with the last index that its state and its snapshot contain.
pub(super) fn check_groups(
    state: Option<&StateInspection>,
    log: &RecoveryReport,
    snapshots: &[SnapshotReport],
    report: &mut Report,
) {
    let state_index = |group: GroupId| {
        let finding = state?.groups.iter().find(|finding| finding.group == group)?;
        finding.result.as_ref().ok()?;
        applied_index(finding.applied.as_ref()?)
    };
    let snapshot = |group: GroupId| {
        // Use only the group's newest snapshot. If that snapshot is corrupt, treat the group as
        // having none instead of using an older one.
        let newest = snapshots.iter().rev().find(|finding| finding.group == group)?;
        applied_index(newest.result.as_ref().ok()?)
    };
    let state_groups =
        state.into_iter().flat_map(|state| &state.groups).map(|finding| finding.group);
    let groups: BTreeSet<GroupId> = state_groups
        .chain(log.groups.keys().copied())
        .chain(snapshots.iter().map(|finding| finding.group))
        .collect();
    for group in groups {
        if log.corrupt_groups.contains_key(&group) {
            continue;
        }
        let range = log.groups.get(&group);
        let purged = range.and_then(|range| range.purged).map_or(0, |purged| purged.index);
        let last = range.and_then(|range| range.last).map_or(0, |last| last.index);
        let snapshot = snapshot(group).unwrap_or(0);
        let applied = state_index(group).unwrap_or(0).max(snapshot);
        if purged > applied {
            report.add(Finding::log_gap(group, purged, applied));
        } else if last < applied {
            report.add(Finding::truncated_log(group, last, applied));
        } else if purged > snapshot {
            report.add(Finding::missing_snapshot(group, purged));
        }
    }
}
