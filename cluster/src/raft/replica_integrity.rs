//! Whether log, rows and snapshot of a group fit together. Pure.

use heliograph_storage::GroupLogState;

/// What a group's files are worth together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplicaIntegrity {
    /// They fit.
    Consistent,
    /// Rows and log are whole, but there is no snapshot where the log was purged: peers that lag
    /// need one, and so does this node if it loses its rows.
    SnapshotMissing,
    /// Something is gone that was there: this replica must not vote.
    Corrupt(&'static str),
}

/// Judges a group by what its log holds, the index its rows were applied to when they were opened (0 for
/// none), and the one its snapshot holds (0 for none).
///
/// A snapshot may hold more than the log: it had arrived from a peer and the node stopped before it was
/// installed. That is done by now, and Raft lets the log begin behind it. A log that lost its end is no
/// such case: it says so itself.
pub(crate) fn check_integrity(
    log: &GroupLogState,
    applied: u64,
    snapshot: u64,
) -> ReplicaIntegrity {
    let purged = log.purged.map_or(0, |purged| purged.index);
    let last = log.last.map_or(0, |last| last.index);
    if purged > applied.max(snapshot) {
        return ReplicaIntegrity::Corrupt(
            "entries were purged that neither rows nor snapshot hold",
        );
    }
    if last < applied {
        return ReplicaIntegrity::Corrupt("the log ends before what the rows hold");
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
