//! Checks that a replica's Raft log, its last checkpoint in the state store and its snapshot are
//! consistent with each other.

use heliograph_storage::GroupLogState;

/// The result of checking a replica's log, checkpoint and snapshot against each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplicaIntegrity {
    /// The log, checkpoint and snapshot are consistent.
    Consistent,
    /// The log and the checkpoint are intact, but no snapshot contains the entries that were purged
    /// from the log. Such a snapshot is needed to update lagging peers, and to rebuild this node's
    /// state store if it is lost.
    SnapshotMissing,
    /// The replica has lost data and must not vote.
    Corrupt(&'static str),
}

/// Checks that a replica's log is consistent with its checkpoint and its snapshot. `applied` and
/// `snapshot` are the last log indexes that they contain, or 0 if they do not exist.
///
/// A snapshot may be newer than the end of the log if the node stopped between receiving and
/// installing it. That is not corruption: the snapshot is installed at startup, and the log
/// continues after it. If the log has lost its last entries, the log store itself reports that.
pub(crate) fn check_integrity(
    log: &GroupLogState,
    applied: u64,
    snapshot: u64,
) -> ReplicaIntegrity {
    let purged = log.purged.map_or(0, |purged| purged.index);
    let last = log.last.map_or(0, |last| last.index);
    if purged > applied.max(snapshot) {
        return ReplicaIntegrity::Corrupt(
            "the log was purged beyond both the checkpoint and the snapshot, so some entries \
             are lost",
        );
    }
    if last < applied {
        return ReplicaIntegrity::Corrupt("the log ends before the last applied entry");
    }
    match purged > snapshot {
        true => ReplicaIntegrity::SnapshotMissing,
        false => ReplicaIntegrity::Consistent,
    }
}

#[cfg(test)]
mod tests {
    use heliograph_storage::LogPosition;

    use super::*;

    fn log(purged: u64, last: u64) -> GroupLogState {
        let position = |index| (index > 0).then_some(LogPosition { term: 1, index });
        GroupLogState { vote: None, purged: position(purged), last: position(last) }
    }

    #[test]
    fn matching_log_state_and_snapshot_are_consistent() {
        for (purged, last, applied, snapshot) in
            [(0, 0, 0, 0), (0, 9, 5, 0), (4, 9, 5, 4), (4, 9, 9, 8)]
        {
            assert_eq!(
                check_integrity(&log(purged, last), applied, snapshot),
                ReplicaIntegrity::Consistent
            );
        }
    }

    #[test]
    fn uninstalled_snapshot_ahead_of_log_is_consistent() {
        for (purged, last, applied, snapshot) in [(0, 0, 0, 7), (2, 5, 3, 9), (4, 9, 9, 10)] {
            assert_eq!(
                check_integrity(&log(purged, last), applied, snapshot),
                ReplicaIntegrity::Consistent
            );
        }
    }

    #[test]
    fn absent_or_stale_snapshot_is_reported_missing() {
        for snapshot in [0, 3] {
            assert_eq!(check_integrity(&log(4, 9), 5, snapshot), ReplicaIntegrity::SnapshotMissing);
        }
    }

    #[test]
    fn gap_between_log_and_state_is_corruption() {
        for (purged, last, applied, snapshot) in
            [(4, 9, 3, 3), (4, 9, 0, 0), (0, 5, 6, 2), (0, 0, 7, 7), (2, 3, 7, 7)]
        {
            let integrity = check_integrity(&log(purged, last), applied, snapshot);
            assert!(matches!(integrity, ReplicaIntegrity::Corrupt(_)), "{integrity:?}");
        }
    }
}
