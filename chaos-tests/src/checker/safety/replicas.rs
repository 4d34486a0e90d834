//! Checks that all replicas of a Raft group have the same state. Each replica must also have all
//! blobs (large data stored outside the Raft log) that it refers to.

use std::collections::HashMap;

use crate::{
    checker::verdict::{Anomaly, CheckResult},
    history::{History, Operation},
};

/// Checks that the replicas of each Raft group have the same state digest, and that none lacks a
/// blob (large data stored outside the Raft log).
///
/// The digests are read from the nodes' disks after all replicas have applied the whole log. The
/// result counts the replicas that were compared with another replica.
pub fn check(history: &History) -> CheckResult {
    let mut result = CheckResult::new("replicas");
    let mut groups: HashMap<u32, Vec<(u16, &str)>> = HashMap::new();
    for event in &history.events {
        let Operation::Replica { node, group, digest, missing_blobs, .. } = &event.operation else {
            continue;
        };
        groups.entry(*group).or_default().push((*node, digest));
        if *missing_blobs > 0 {
            result.add_anomaly(Anomaly::BlobsMissing {
                group: *group,
                node: *node,
                missing_blobs: *missing_blobs,
            });
        }
    }
    for (group, replicas) in groups {
        let [(first, digest), others @ ..] = &replicas[..] else { continue };
        if !others.is_empty() {
            result.checked_count += replicas.len() as u64;
        }
        for (node, _) in others.iter().filter(|(_, other)| other != digest) {
            result.add_anomaly(Anomaly::ReplicasDiverged { group, nodes: [*first, *node] });
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{checker::test_histories::append_op, history::Phase};

    fn with_replica(history: History, node: u16, digest: &str) -> History {
        with_missing_blobs(history, node, digest, 0)
    }

    fn with_missing_blobs(
        history: History,
        node: u16,
        digest: &str,
        missing_blobs: u64,
    ) -> History {
        let (digest, blobs) = (digest.to_owned(), 2);
        let replica =
            Operation::Replica { node, group: 3, applied_index: 9, digest, blobs, missing_blobs };
        append_op(history, Phase::Ok, replica)
    }

    #[test]
    fn diverged_replica_is_reported_and_single_replica_not_counted() {
        let one = with_replica(History::default(), 1, "aa");
        assert_eq!(check(&one).checked_count, 0);
        let two = with_replica(one, 2, "aa");
        assert!(check(&two).passed());
        let anomalies = check(&with_replica(two, 3, "ab")).anomalies;
        assert_eq!(anomalies, [Anomaly::ReplicasDiverged { group: 3, nodes: [1, 3] }]);
    }

    #[test]
    fn replica_with_missing_blobs_is_reported() {
        let two = with_missing_blobs(with_replica(History::default(), 1, "aa"), 2, "aa", 1);
        let anomaly = Anomaly::BlobsMissing { group: 3, node: 2, missing_blobs: 1 };
        assert_eq!(check(&two).anomalies, [anomaly]);
    }
}
