//! What followers have confirmed to their leader. Raft rests on it that they never lack it again; one that
//! does has lost a part of its log that nobody missed: its disk lied about a sync, or was put back to
//! an earlier time. openraft would look for the end of that log for as long as the leader leads.

use std::collections::{BTreeMap, BTreeSet};

use heliograph_storage::GroupId;
use parking_lot::Mutex;

use super::{
    follower_progress::last_log_id,
    rpc::{AppendRequest, AppendResponse},
    types::{LogId, Vote},
};

/// Up to where each follower of a group, by Raft id, has confirmed the log of which leader.
#[derive(Debug, Default)]
pub(crate) struct FollowerAcks(Mutex<BTreeMap<u64, (Vote, LogId)>>);

impl FollowerAcks {
    /// Takes the answer of `follower`.
    pub(super) fn on_response(
        &self,
        follower: u64,
        request: &AppendRequest,
        response: &AppendResponse,
    ) {
        let acked = match response {
            AppendResponse::Success => last_log_id(request),
            AppendResponse::PartialSuccess(last) => *last,
            AppendResponse::Conflict | AppendResponse::HigherVote(_) => None,
        };
        let Some(acked) = acked else { return };
        let mut acks = self.0.lock();
        let entry = acks.entry(follower).or_insert((request.vote, acked));
        if entry.0 != request.vote || entry.1 < acked {
            *entry = (request.vote, acked);
        }
    }

    /// Whether `follower` has confirmed to this leader what `request` follows on.
    pub(super) fn has_acked(&self, follower: u64, request: &AppendRequest) -> bool {
        let entry = self.0.lock().get(&follower).copied();
        entry.is_some_and(|(vote, last)| {
            vote == request.vote && request.prev_log_id.is_some_and(|previous| previous <= last)
        })
    }
}

/// Replicas, by group and Raft id, that lack what they had confirmed: they are to begin anew.
#[derive(Debug, Default)]
pub(crate) struct RevertedReplicas(Mutex<BTreeSet<(GroupId, u64)>>);

impl RevertedReplicas {
    pub(super) fn insert(&self, group: GroupId, replica: u64) {
        self.0.lock().insert((group, replica));
    }

    /// Those found since the last call. Who still is one is found again.
    pub(crate) fn take(&self) -> BTreeSet<(GroupId, u64)> {
        std::mem::take(&mut *self.0.lock())
    }
}
