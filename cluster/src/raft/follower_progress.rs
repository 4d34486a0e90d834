//! Tracks a follower's matched log id so that large appends are not sent in vain.
//!
//! openraft finds the match point by binary search, sending entries with each attempt. The follower
//! may already have those entries, or lack the entry before them. A probe, which is an empty
//! `AppendEntries` request, detects both cases.

use super::{
    rpc::{AppendRequest, AppendResponse},
    types::LogId,
};

/// Minimum size of an append that is preceded by a probe. A smaller append takes no longer than the
/// probe.
const PROBE_THRESHOLD_BYTES: usize = 16 * 1024;

/// The last log id at which a follower's log is known to match the leader's log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct FollowerProgress {
    /// The matched log id: `None` if unknown, and `Some(None)` if the follower's log is empty.
    matched: Option<Option<LogId>>,
}

impl FollowerProgress {
    /// Returns `true` if the request is large and does not directly follow the known match point.
    pub(super) fn should_probe(self, request: &AppendRequest, bytes: usize) -> bool {
        bytes >= PROBE_THRESHOLD_BYTES && self.matched != Some(request.prev_log_id)
    }

    /// Updates the match point from the response to a request whose last log id was `last`.
    pub(super) fn on_response(&mut self, last: Option<LogId>, response: &AppendResponse) {
        self.matched = match response {
            AppendResponse::Success => Some(last),
            AppendResponse::PartialSuccess(last) => Some(*last),
            AppendResponse::Conflict | AppendResponse::HigherVote(_) => None,
        };
    }
}

/// Returns the log id of the request's last entry, or its `prev_log_id` if it has no entries.
pub(super) fn last_log_id(request: &AppendRequest) -> Option<LogId> {
    request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id)
}

/// Returns an empty request that checks whether the follower's log contains `log_id`. It carries no
/// commit index, because the follower's later entries may come from another leader.
pub(super) fn probe_request(request: &AppendRequest, log_id: LogId) -> AppendRequest {
    AppendRequest {
        vote: request.vote,
        prev_log_id: Some(log_id),
        leader_commit: None,
        entries: Vec::new(),
    }
}
