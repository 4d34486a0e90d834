//! Who may vote: a blob that was taken with a majority of the voters must be on a majority of the next.
//!
//! A leader asks those that are to vote whether they have all blobs, and takes no new ones between the last
//! such question and the change of voters: what comes later is judged by the new ones.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::future::join_all;
use tokio::time::Instant;

use super::{
    RETRY_BACKOFF,
    wire::{BlobCall, BlobRequest, BlobResponse},
};
use crate::{
    machine::Command,
    metadata::group_ids::shard_of,
    node::context::Context,
    raft::{BlobPauseGuard, RaftGroup, node_of},
};

/// How long no blobs are taken at most while voters say whether they have them all.
const COMPLETENESS_TIMEOUT: Duration = Duration::from_secs(3);

/// Makes sure that `voters` can follow on those in force; `None` where they lack blobs. No blobs are taken
/// until the answer is dropped.
pub(crate) async fn prepare_voter_change(
    context: &Context,
    group: &Arc<RaftGroup>,
    voters: &BTreeSet<u64>,
) -> Option<BlobPauseGuard> {
    let deadline = Instant::now() + COMPLETENESS_TIMEOUT;
    // Before anybody has to wait: a replica may have much to fetch, or has not applied its log yet.
    if !wait_until_complete(context, group, voters, 0, deadline).await {
        return None;
    }
    let (deadline, pause_guard) = (Instant::now() + COMPLETENESS_TIMEOUT, group.pause_blobs());
    // Behind all that was proposed before.
    let shard = context.shards.get(shard_of(group.id)?)?;
    shard.propose(Command::Expire { limit: 0 }, deadline).await.ok()?;
    let index = group.state.applied().index();
    wait_until_complete(context, group, voters, index, deadline).await.then_some(pause_guard)
}

/// Asks until [`have_all_blobs`] says so, or it is `until`.
async fn wait_until_complete(
    context: &Context,
    group: &RaftGroup,
    voters: &BTreeSet<u64>,
    index: u64,
    deadline: Instant,
) -> bool {
    while Instant::now() < deadline {
        if have_all_blobs(context, group, voters, index, deadline).await {
            return true;
        }
        tokio::time::sleep(RETRY_BACKOFF).await;
    }
    false
}

/// Whether all that are to get a vote have all blobs up to `index`, and a majority of all.
async fn have_all_blobs(
    context: &Context,
    group: &RaftGroup,
    voters: &BTreeSet<u64>,
    index: u64,
    deadline: Instant,
) -> bool {
    let calls = voters.iter().map(|replica| {
        let request = BlobRequest::IsComplete { group: group.id, replica: *replica, index };
        BlobCall::new(request).send(context, node_of(*replica), deadline)
    });
    let responses = join_all(calls).await;
    let complete = voters
        .iter()
        .zip(responses)
        .filter(|(_, response)| *response == Some(BlobResponse::Complete(true)));
    let complete: BTreeSet<u64> = complete.map(|(replica, _)| *replica).collect();
    let current_voters: BTreeSet<u64> = group.raft.voter_ids().collect();
    voters.difference(&current_voters).all(|new_voter| complete.contains(new_voter))
        && complete.len() > voters.len() / 2
}
