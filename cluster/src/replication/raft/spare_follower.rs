//! Sends fewer and larger requests to the followers that a busy shard does not need for a majority.
//!
//! An append costs a follower about the same CPU time for one entry as for ten. If the leader has
//! already applied an entry when a follower acknowledges it, no client has waited for that follower.
//! The leader then pauses before the follower's next request. A follower that is needed again
//! acknowledges an entry before it is applied, which ends the pauses.
//!
//! See `docs/design/replication.md#deferred-work`.

use std::time::Duration;

use heliograph_storage::{GroupId, LogPosition};
use heliograph_transport::{Network, NodeId};

use super::{follower_progress::entry_bytes, log_store::position, rpc::AppendRequest};
use crate::metadata::topology::Topology;

/// The pause before the next request to a spare follower. If the other follower stalls, entries
/// wait for up to this long.
pub(super) const PAUSE: Duration = Duration::from_millis(25);
/// Number of entries in a request from which the follower may be catching up. It is half of
/// `max_payload_entries` in the node's openraft configuration.
const CATCH_UP_ENTRIES: usize = 32;
/// Size of a request from which the follower may be catching up. A larger batch would save nothing.
const CATCH_UP_BYTES: usize = 64 * 1024;

/// Returns `true` if no client has waited for the response to `request`, and the follower is not
/// catching up. `applied` is the last entry that the leader had applied when the response arrived.
pub(super) fn was_unneeded(request: &AppendRequest, applied: Option<LogPosition>) -> bool {
    let Some(last) = request.entries.last().map(|entry| position(&entry.log_id)) else {
        return false;
    };
    // A new leader sends entries of earlier terms while it searches for the end of the follower's
    // log, and commits nothing until then.
    last.term == request.vote.leader_id.term
        && applied.is_some_and(|applied| applied.index >= last.index)
        && request.entries.len() < CATCH_UP_ENTRIES
        && entry_bytes(request) < CATCH_UP_BYTES
}

/// Returns the follower that campaigns first if this node fails. It never pauses, because it can win
/// the election only if it has all entries.
pub(super) fn successor(
    topology: &Topology,
    group: GroupId,
    network: &dyn Network,
) -> Option<NodeId> {
    let placement = topology.placement_of(group)?;
    let voters = placement.target.iter().filter(|replica| placement.voters.contains(replica));
    let mut nodes = voters.map(|replica| replica.node);
    nodes.find(|node| *node != network.local_id() && network.is_connected(*node))
}

#[cfg(test)]
mod tests {
    use openraft::{EntryPayload, entry::RaftEntry as _};

    use super::*;
    use crate::replication::raft::{
        log_store::log_id,
        types::{Entry, EntryData, Vote},
    };

    /// Returns a request of the leader of term 2, with the first `count` entries of the log.
    fn request(term: u64, count: usize, bytes: usize) -> AppendRequest {
        let entry = |index| {
            let data = EntryPayload::Normal(EntryData(vec![0; bytes].into()));
            Entry::new(log_id(LogPosition { term, index }), data)
        };
        let entries = (1..=count as u64).map(entry).collect();
        AppendRequest { vote: Vote::new(2, 1), prev_log_id: None, leader_commit: None, entries }
    }

    #[test]
    fn only_small_request_of_applied_entries_of_the_current_term_is_unneeded() {
        let check = |request, index| was_unneeded(&request, Some(LogPosition { term: 2, index }));
        assert!(check(request(2, 3, 100), 3));
        assert!(!check(request(2, 3, 100), 2), "a client may wait for the last entry");
        assert!(!check(request(2, 0, 100), 99), "a heartbeat extends the lease");
        assert!(!check(request(1, 3, 100), 99), "the leader may be searching the follower's log");
        assert!(!check(request(2, CATCH_UP_ENTRIES, 100), 99));
        assert!(!check(request(2, 1, CATCH_UP_BYTES), 99));
    }
}
