//! What a leader knows of a follower's log, and what it asks before it sends much. Pure.
//!
//! A leader looks for the place where a follower's log ends by sending entries from the middle of
//! what it does not know, again and again: to a follower that has them, or that has nothing to follow
//! them on. Both are found out by a question without entries.

use super::{
    rpc::{AppendRequest, AppendResponse},
    types::LogId,
};

/// What is less than this is sent unasked: a question takes as long as the bytes.
const PROBE_THRESHOLD_BYTES: usize = 16 * 1024;

/// Up to where a follower's log is known to be the leader's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct FollowerProgress {
    /// `None` while nothing is known, `Some(None)` for an empty log.
    matched: Option<Option<LogId>>,
}

impl FollowerProgress {
    /// Whether to ask before entries of so many bytes are sent: they do not follow on what is known.
    pub(super) fn should_probe(self, request: &AppendRequest, bytes: usize) -> bool {
        bytes >= PROBE_THRESHOLD_BYTES && self.matched != Some(request.prev_log_id)
    }

    /// Takes the answer to a request that led from `prev` to `last`.
    pub(super) fn on_response(&mut self, last: Option<LogId>, response: &AppendResponse) {
        self.matched = match response {
            AppendResponse::Success => Some(last),
            AppendResponse::PartialSuccess(last) => Some(*last),
            AppendResponse::Conflict | AppendResponse::HigherVote(_) => None,
        };
    }
}

/// The last entry that a request is about.
pub(super) fn last_log_id(request: &AppendRequest) -> Option<LogId> {
    request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id)
}

/// Whether the follower's log holds `at`. Nothing is committed by it: what follows on `at` there may be
/// another leader's.
pub(super) fn probe_request(request: &AppendRequest, log_id: LogId) -> AppendRequest {
    AppendRequest {
        vote: request.vote,
        prev_log_id: Some(log_id),
        leader_commit: None,
        entries: Vec::new(),
    }
}
