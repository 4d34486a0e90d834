//! Writes blobs: on disk on a majority when it answers.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use heliograph_contracts::RelayError;
use heliograph_storage::{BLOB_KEY_BYTES, BlobId, BlobKey, checksum_of, root_of};
use tokio::time::{Instant, timeout_at};

use super::{
    PAUSE, holders,
    lease::shard_time_ms,
    wire::{Asking, BlobAnswer, BlobRequest},
};
use crate::{
    context::Context,
    groups::group_of,
    machine::blobs::blob_id,
    model::{Blob, PIECE_BYTES, ShardId, Uploaded},
    raft::{offload, raft_id},
    replica::{Placement, Replica},
};

/// How long a blob may be taken once its first piece is on its way. Far longer than any request takes, and
/// what nobody takes is gone after it.
const LEASE: Duration = Duration::from_secs(10 * 60);
/// How long replicas that are to vote soon are waited for when those that vote have a piece: they may vote
/// already, and this node not know.
const GRACE: Duration = Duration::from_millis(500);

/// Why not enough replicas have a blob.
pub(super) enum Missed {
    /// This node's clock was behind that of the shard: noted, names drawn from now on are good.
    Behind,
    /// They have no space for blobs.
    Short,
    /// They do not answer.
    Silent,
}

/// Writes `content` to the replicas of `shard`, for a row of it to hold.
///
/// # Errors
/// [`RelayError::NoSpace`] where there is room for smaller things alone, [`RelayError::Unavailable`] where no
/// majority answers before `deadline`. Nothing is held then, and what was written goes by itself.
pub(crate) async fn write(
    context: &Context,
    shard: ShardId,
    content: &Bytes,
    deadline: Instant,
) -> Result<Uploaded, RelayError> {
    let turn = timeout_at(deadline, context.keeper.coming.acquire()).await;
    let _turn = turn.ok().and_then(Result::ok).ok_or(RelayError::Overloaded)?;
    loop {
        match try_write(context, shard, content, deadline).await {
            Ok(uploaded) => return Ok(uploaded),
            Err(Missed::Behind) => {}
            Err(Missed::Short) => return Err(RelayError::NoSpace),
            Err(Missed::Silent) if Instant::now() + PAUSE >= deadline => {
                return Err(RelayError::Unavailable);
            }
            Err(Missed::Silent) => tokio::time::sleep(PAUSE).await,
        }
    }
}

/// A name that may be held for so long, and a key.
pub(super) fn draw(
    context: &Context,
    shard: ShardId,
    lease: Duration,
) -> (BlobId, [u8; BLOB_KEY_BYTES]) {
    let surroundings = &context.surroundings;
    let now_ms = shard_time_ms(context, shard);
    let lease_ms = u64::try_from(lease.as_millis()).unwrap_or(u64::MAX);
    let mut key = [0; BLOB_KEY_BYTES];
    surroundings.entropy.fill(&mut key);
    (blob_id(now_ms + lease_ms, surroundings.random()), key)
}

async fn try_write(
    context: &Context,
    shard: ShardId,
    content: &Bytes,
    deadline: Instant,
) -> Result<Uploaded, Missed> {
    let (id, key) = draw(context, shard, LEASE);
    let (mut on, mut checksums) = (None, Vec::new());
    for (index, from) in (0_u32..).zip((0..content.len()).step_by(PIECE_BYTES)) {
        let piece = content.slice(from..content.len().min(from + PIECE_BYTES));
        let cipher = BlobKey::new(key);
        let (checksum, piece) = offload(move || {
            let piece = cipher.seal(index, &piece);
            (checksum_of(id, index, &piece), Bytes::from(piece))
        })
        .await;
        checksums.push(checksum);
        let put = BlobRequest::Put { group: group_of(shard), blob: id, index, piece };
        let having = put_piece(context, shard, put, deadline).await?;
        // Who has one piece and not the next is of no help.
        on = Some(on.map_or(having.clone(), |on: BTreeSet<u64>| &on & &having));
    }
    let blob = Blob { id: id.0, key, bytes: content.len() as u64 };
    let on = on.into_iter().flatten().collect();
    Ok(Uploaded { blob, root: root_of(checksums), on, of_newcomer: false })
}

/// Sends a piece to all replicas; answers who has it once those are enough.
pub(super) async fn put_piece(
    context: &Context,
    shard: ShardId,
    put: BlobRequest,
    deadline: Instant,
) -> Result<BTreeSet<u64>, Missed> {
    let topology = context.topology().ok_or(Missed::Silent)?;
    let placement = topology.placement(shard).ok_or(Missed::Silent)?;
    let asking = Asking::new(put);
    let nodes = holders(context, group_of(shard)).into_iter();
    let mut answers: FuturesUnordered<_> =
        nodes.map(|node| asking.ask(context, node, deadline)).collect();
    let (mut on, mut until) = (BTreeSet::new(), deadline);
    let mut missed = Missed::Silent;
    while let Ok(Some(answer)) = timeout_at(until, answers.next()).await {
        match answer {
            Some(BlobAnswer::Kept { replica }) => {
                on.insert(replica);
            }
            Some(BlobAnswer::Over { now_ms }) => {
                context.keeper.reported_times.record(shard, now_ms);
                return Err(Missed::Behind);
            }
            Some(BlobAnswer::Short) => missed = Missed::Short,
            _ => {}
        }
        match coverage(placement, &on) {
            Coverage::All => return Ok(on),
            Coverage::Held if until == deadline => until = deadline.min(Instant::now() + GRACE),
            _ => {}
        }
    }
    if coverage(placement, &on) == Coverage::None { Err(missed) } else { Ok(on) }
}

/// Of whom a majority has a piece.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Coverage {
    None,
    /// Of those that vote by the registry.
    Held,
    /// And of those that are to vote.
    All,
}

pub(super) fn coverage(placement: &Placement, on: &BTreeSet<u64>) -> Coverage {
    let has_majority = |replicas: &[Replica]| {
        let has = |replica: &&Replica| on.contains(&raft_id(replica.node, replica.incarnation));
        replicas.iter().filter(has).count() > replicas.len() / 2
    };
    match (has_majority(&placement.held), has_majority(&placement.target)) {
        (true, true) => Coverage::All,
        (false, false) => Coverage::None,
        _ => Coverage::Held,
    }
}

#[cfg(test)]
mod tests {
    use heliograph_transport::NodeId;

    use super::*;

    #[test]
    fn who_votes_and_who_is_to_vote_counts() {
        let node = |id| NodeId(id);
        let mut placement = Placement::formed(&[node(1), node(2), node(3)]);
        let on = |ids: &[(u16, u32)]| -> BTreeSet<u64> {
            ids.iter().map(|(id, incarnation)| raft_id(node(*id), *incarnation)).collect()
        };
        assert_eq!(coverage(&placement, &on(&[(1, 0)])), Coverage::None);
        assert_eq!(coverage(&placement, &on(&[(1, 0), (3, 0)])), Coverage::All);
        placement.retarget(&[node(1), node(2), node(4)]);
        assert_eq!(coverage(&placement, &on(&[(1, 0), (3, 0)])), Coverage::Held);
        assert_eq!(coverage(&placement, &on(&[(1, 0), (3, 0), (4, 1)])), Coverage::All);
        assert_eq!(coverage(&placement, &on(&[(1, 0), (4, 0)])), Coverage::None, "its former self");
    }
}
