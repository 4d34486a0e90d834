//! Who may vote: a blob that was taken with a majority of the voters must be on a majority of the next.
//!
//! A leader asks those that are to vote whether they have all blobs, and takes no new ones between the last
//! such question and the change of voters: what comes later is judged by the new ones.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::future::join_all;
use tokio::time::Instant;

use super::{
    PAUSE,
    wire::{Asking, BlobAnswer, BlobRequest},
};
use crate::{
    context::Context,
    groups::shard_of,
    machine::Command,
    raft::{BlobPause, RaftGroup, node_of},
};

/// How long no blobs are taken at most while voters say whether they have them all.
const PAUSE_MAX: Duration = Duration::from_secs(3);

/// Makes sure that `voters` can follow on those in force; `None` where they lack blobs. No blobs are taken
/// until the answer is dropped.
pub(crate) async fn ready_to_vote(
    context: &Context,
    group: &Arc<RaftGroup>,
    voters: &BTreeSet<u64>,
) -> Option<BlobPause> {
    let until = Instant::now() + PAUSE_MAX;
    // Before anybody has to wait: a replica may have much to fetch, or has not applied its log yet.
    if !become_whole(context, group, voters, 0, until).await {
        return None;
    }
    let (until, pause) = (Instant::now() + PAUSE_MAX, group.pause_blobs());
    // Behind all that was proposed before.
    let shard = context.shards.get(shard_of(group.id)?)?;
    shard.propose(Command::Expire { limit: 0 }, until).await.ok()?;
    let index = group.core.applied().index();
    become_whole(context, group, voters, index, until).await.then_some(pause)
}

/// Asks until [`are_whole`] says so, or it is `until`.
async fn become_whole(
    context: &Context,
    group: &RaftGroup,
    voters: &BTreeSet<u64>,
    index: u64,
    until: Instant,
) -> bool {
    while Instant::now() < until {
        if are_whole(context, group, voters, index, until).await {
            return true;
        }
        tokio::time::sleep(PAUSE).await;
    }
    false
}

/// Whether all that are to get a vote have all blobs up to `index`, and a majority of all.
async fn are_whole(
    context: &Context,
    group: &RaftGroup,
    voters: &BTreeSet<u64>,
    index: u64,
    deadline: Instant,
) -> bool {
    let asked = voters.iter().map(|replica| {
        let request = BlobRequest::IsWhole { group: group.id, replica: *replica, index };
        Asking::new(request).ask(context, node_of(*replica), deadline)
    });
    let answers = join_all(asked).await;
    let whole =
        voters.iter().zip(answers).filter(|(_, answer)| *answer == Some(BlobAnswer::Whole(true)));
    let whole: BTreeSet<u64> = whole.map(|(replica, _)| *replica).collect();
    let votes: BTreeSet<u64> = group.raft.voter_ids().collect();
    voters.difference(&votes).all(|coming| whole.contains(coming)) && whole.len() > voters.len() / 2
}
