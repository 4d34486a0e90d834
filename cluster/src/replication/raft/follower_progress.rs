//! Tracks how much of a follower's log matches the leader's log, to avoid sending large appends
//! that the follower cannot use.
//!
//! openraft finds the last matching entry by binary search, and sends entries with each attempt.
//! The follower may already have those entries, or may lack the entry before them. A *probe*, which
//! is an `AppendEntries` request without entries, detects both cases cheaply.
//!
//! The search takes one round trip for each doubling of the log, and a new leader commits nothing
//! until it ends. A distant follower is therefore probed near the end of the log at once, and the
//! steps below the best match need no request.

use heliograph_storage::LogPosition;
use openraft::EntryPayload;

use super::{
    log_store::{GroupLog, log_id},
    rpc::{AppendRequest, AppendResponse},
    types::{Entry, LogId},
};

/// Minimum size of an `AppendEntries` request for which the leader first sends an empty request, to
/// check that the follower can use the entries. Sending a smaller request takes no longer than that
/// check.
const PROBE_THRESHOLD_BYTES: usize = 16 * 1024;

/// Distances from the last applied entry at which a distant follower's log is probed. A healthy
/// follower lags by at most the entries of a few round trips.
const LANDMARK_DISTANCES: [u64; 5] = [0, 16, 64, 256, 1024];

/// Returns the log ids after `after` at which to probe a distant follower. All of them are applied,
/// so no later leader can replace them.
pub(super) async fn landmarks(log: &GroupLog, after: u64) -> Vec<LogId> {
    let applied = log.last_applied().map_or(0, |position| position.index);
    let mut landmarks = Vec::new();
    for index in LANDMARK_DISTANCES.map(|distance| applied.saturating_sub(distance)) {
        if index > after
            && let Ok(Some(term)) = log.term_at(index).await
        {
            landmarks.push(log_id(LogPosition { term, index }));
        }
    }
    landmarks
}

/// The last log id up to which a follower's log is known to be identical to the leader's log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct FollowerProgress {
    /// The last log id that the follower is known to share with the leader. `None` if that is
    /// unknown, and `Some(None)` if the follower's log is empty.
    matched: Option<Option<LogId>>,
}

impl FollowerProgress {
    /// Returns `true` if the leader should check with an empty request whether the follower can use
    /// the entries in `request`. The check is skipped for small requests, and for requests that
    /// directly follow the follower's last known matching entry.
    pub(super) fn should_probe(self, request: &AppendRequest, bytes: usize) -> bool {
        bytes >= PROBE_THRESHOLD_BYTES && self.matched != Some(request.prev_log_id)
    }

    /// Updates the follower's last known matching log id from its response to an append. `last` is
    /// the last log id of that append.
    pub(super) fn on_response(&mut self, last: Option<LogId>, response: &AppendResponse) {
        self.matched = match response {
            AppendResponse::Success => Some(last),
            AppendResponse::Conflict | AppendResponse::HigherVote(_) => None,
        };
    }
}

/// Returns the approximate size of the request's entries, in bytes.
pub(super) fn entry_bytes(request: &AppendRequest) -> usize {
    /// Approximate size of an entry without its payload.
    const HEADER_BYTES: usize = 32;
    let bytes = |entry: &Entry| match &entry.payload {
        EntryPayload::Normal(data) => HEADER_BYTES + data.0.len(),
        _ => HEADER_BYTES,
    };
    request.entries.iter().map(bytes).sum()
}

/// Returns the log id of the request's last entry, or its `prev_log_id` if it has no entries.
pub(super) fn last_log_id(request: &AppendRequest) -> Option<LogId> {
    request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id)
}

/// Returns an `AppendEntries` request without entries that checks whether the follower's log
/// contains `log_id`.
///
/// The request has no commit index. The follower's entries after `log_id` may come from another
/// leader, and must not be committed.
pub(super) fn probe_request(request: &AppendRequest, log_id: LogId) -> AppendRequest {
    AppendRequest {
        vote: request.vote,
        prev_log_id: Some(log_id),
        leader_commit: None,
        entries: Vec::new(),
    }
}
