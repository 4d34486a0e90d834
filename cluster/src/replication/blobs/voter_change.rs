//! Ensures that a majority of a shard's voters still has every committed blob after the voters
//! change.
//!
//! The leader checks that the future voters have all blobs. From the last check until the
//! membership change, the leader accepts no new blobs. After the change, a new blob must be stored
//! on a majority of the new voters.
//!
//! These checks read only chunk headers. Before a group shrinks to one or two voters, these voters
//! scrub all their data, because the removed ones may have the only good copies.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::future::join_all;
use heliograph_transport::Lane;
use tokio::time::{Instant, timeout_at};

use super::{
    RETRY_BACKOFF,
    server::{BlobServer, HasAllBlobs, IsScrubbed},
};
use crate::{
    machine::Command,
    metadata::group_ids::shard_of,
    replication::raft::{BlobPauseGuard, RaftGroup, node_of},
    rpc::{self, Request},
};

/// Maximum time for one check that the future voters have all blobs. New blobs are paused during
/// the final check.
const COMPLETENESS_TIMEOUT: Duration = Duration::from_secs(3);

impl BlobServer {
    /// Prepares a change of the shard's voters, by checking that `voters` will still have every
    /// blob on a majority. Returns `None` if blobs are missing.
    ///
    /// On success, the leader accepts no new blobs until the returned guard is dropped.
    pub(crate) async fn prepare_voter_change(
        &self,
        group: &Arc<RaftGroup>,
        voters: &BTreeSet<u64>,
    ) -> Option<BlobPauseGuard> {
        let deadline = Instant::now() + COMPLETENESS_TIMEOUT;
        // Check the future voters once before pausing new blobs. A replica may need a long time to
        // fetch blobs or apply entries, and waiting for that here keeps the pause short.
        if !self.wait_until_complete(group, voters, 0, deadline).await {
            return None;
        }
        let (deadline, pause_guard) = (Instant::now() + COMPLETENESS_TIMEOUT, group.pause_blobs());
        // Wait for all earlier proposals, by committing a command that does nothing. The applied
        // index that is read next then covers every blob that those proposals reference.
        let shard = self.replicas.shards.get(shard_of(group.id)?)?;
        shard.propose(Command::Expire { limit: 0 }, deadline).await.ok()?;
        let index = group.state.applied().index();
        self.wait_until_complete(group, voters, index, deadline).await.then_some(pause_guard)
    }

    /// Returns `true` if a majority of the group's current voters has the files of all its blobs.
    pub(crate) async fn is_complete_on_majority(&self, group: &RaftGroup) -> bool {
        let (voters, deadline) =
            (group.raft.voter_ids().collect(), Instant::now() + COMPLETENESS_TIMEOUT);
        self.have_all_blobs(group, &voters, 0, deadline).await
    }

    /// Polls [`Self::have_all_blobs`] until it returns `true` or the deadline passes.
    async fn wait_until_complete(
        &self,
        group: &RaftGroup,
        voters: &BTreeSet<u64>,
        index: u64,
        deadline: Instant,
    ) -> bool {
        while Instant::now() < deadline {
            if self.have_all_blobs(group, voters, index, deadline).await {
                return true;
            }
            tokio::time::sleep(RETRY_BACKOFF).await;
        }
        false
    }

    /// Returns `true` if every new voter, and a majority of `voters`, has all blobs up to log index
    /// `index`.
    async fn have_all_blobs(
        &self,
        group: &RaftGroup,
        voters: &BTreeSet<u64>,
        index: u64,
        deadline: Instant,
    ) -> bool {
        let request = |replica| HasAllBlobs { group: group.id, replica, index };
        let complete = self.ask_voters(voters, request, deadline).await;
        let current_voters: BTreeSet<u64> = group.raft.voter_ids().collect();
        voters.difference(&current_voters).all(|new_voter| complete.contains(new_voter))
            && complete.len() > voters.len() / 2
    }

    /// Returns `true` if all `voters` have passed a scrub for this version of the group's
    /// placement. The first call starts the scrubs.
    pub(crate) async fn are_scrubbed(
        &self,
        group: &RaftGroup,
        voters: &BTreeSet<u64>,
        version: u64,
    ) -> bool {
        let request = |replica| IsScrubbed { group: group.id, replica, version };
        let deadline = Instant::now() + COMPLETENESS_TIMEOUT;
        self.ask_voters(voters, request, deadline).await == *voters
    }

    /// Sends a request to each of `voters`, and returns those that respond with `true`.
    async fn ask_voters<R: Request<Handler = Self, Response = bool>>(
        &self,
        voters: &BTreeSet<u64>,
        request: impl Fn(u64) -> R,
        deadline: Instant,
    ) -> BTreeSet<u64> {
        let calls = voters.iter().map(|&replica| {
            let (to, request) = ((node_of(replica), Lane::Bulk), request(replica));
            timeout_at(deadline, rpc::call(&*self.membership.network, self, to, request, deadline))
        });
        let responses = voters.iter().zip(join_all(calls).await);
        responses.filter(|(_, it)| matches!(it, Ok(Ok(true)))).map(|(id, _)| *id).collect()
    }
}
