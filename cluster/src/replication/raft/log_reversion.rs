//! Detects a follower that has lost log entries after acknowledging them.
//!
//! Raft assumes that acknowledged entries are never lost. They can be lost if a disk is rolled
//! back, or reports a sync that it did not perform. Without this detection, openraft would search
//! for the end of the follower's log until the term ends.

use std::collections::{BTreeMap, BTreeSet};

use heliograph_storage::GroupId;
use parking_lot::Mutex;

use super::{
    follower_progress::last_log_id,
    rpc::{AppendRequest, AppendResponse},
    types::{LogId, Vote},
};

/// The last log id that each follower has acknowledged, with the leader's vote. Keyed by Raft id.
#[derive(Debug, Default)]
pub(crate) struct FollowerAcks(Mutex<BTreeMap<u64, (Vote, LogId)>>);

impl FollowerAcks {
    /// Records the log id that `follower` acknowledged in an append response.
    pub(super) fn on_response(
        &self,
        follower: u64,
        request: &AppendRequest,
        response: &AppendResponse,
    ) {
        let (AppendResponse::Success, Some(acked)) = (response, last_log_id(request)) else {
            return;
        };
        let mut acks = self.0.lock();
        let entry = acks.entry(follower).or_insert((request.vote, acked));
        if entry.0 != request.vote || entry.1 < acked {
            *entry = (request.vote, acked);
        }
    }

    /// Returns `true` if `follower` has already acknowledged the entry at the request's
    /// `prev_log_id`. Only acknowledgments to the leader that sends `request` count.
    pub(super) fn has_acked(&self, follower: u64, request: &AppendRequest) -> bool {
        let entry = self.0.lock().get(&follower).copied();
        entry.is_some_and(|(vote, last)| {
            vote == request.vote && request.prev_log_id.is_some_and(|previous| previous <= last)
        })
    }
}

/// The followers that have lost log entries after acknowledging them, and must therefore be
/// re-seeded. Each is identified by its group and Raft id.
#[derive(Debug, Default)]
pub(crate) struct RevertedReplicas(Mutex<BTreeSet<(GroupId, u64)>>);

impl RevertedReplicas {
    pub(super) fn insert(&self, group: GroupId, replica: u64) {
        self.0.lock().insert((group, replica));
    }

    /// Removes and returns the followers that were found to have lost log entries since the last
    /// call. A follower that still lacks the entries will be found again.
    pub(crate) fn take(&self) -> BTreeSet<(GroupId, u64)> {
        std::mem::take(&mut *self.0.lock())
    }
}
