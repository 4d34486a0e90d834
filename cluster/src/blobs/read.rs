//! Reads blobs, from whichever replica has them.

use std::time::Duration;

use bytes::Bytes;
use heliograph_storage::{BlobId, BlobKey, GroupId};
use tokio::time::Instant;

use super::{
    PAUSE, holders,
    wire::{Asking, BlobAnswer, BlobRequest},
};
use crate::{
    context::Context,
    groups::group_of,
    model::{Blob, ShardId},
    raft::offload,
};

/// How long one replica may take for a piece before the next is asked: at 1 MB/s it is there.
const ATTEMPT: Duration = Duration::from_secs(3);

/// Why a blob cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Missing {
    /// Every replica says that it does not have it: nobody holds it any more.
    #[error("no replica has it")]
    Gone,
    /// The shard still holds the blob, and every replica has confirmed that it has no copy.
    #[error("every copy is lost")]
    Lost,
    /// The blob is lost, and an operator has accepted the loss.
    #[error("the blob was written off")]
    WrittenOff,
    /// Nobody who has it answered in time.
    #[error("no replica that has it answers")]
    Unavailable,
}

/// Reads a whole piece of a blob.
pub(crate) async fn read(
    context: &Context,
    shard: ShardId,
    blob: &Blob,
    index: u32,
    deadline: Instant,
) -> Result<Bytes, Missing> {
    let key = BlobKey::new(blob.key);
    let place = (group_of(shard), BlobId(blob.id), index);
    let open = move |sealed: Bytes| key.open(index, &sealed).map(Bytes::from);
    read_piece(context, place, deadline, open).await
}

/// Reads a piece, and what `open` makes of it.
pub(crate) async fn read_piece(
    context: &Context,
    (group, blob, index): (GroupId, BlobId, u32),
    deadline: Instant,
    open: impl Fn(Bytes) -> Option<Bytes> + Clone + Send + 'static,
) -> Result<Bytes, Missing> {
    let turn = tokio::time::timeout_at(deadline, context.keeper.going.acquire()).await;
    let _turn = turn.ok().and_then(Result::ok).ok_or(Missing::Unavailable)?;
    loop {
        match find_piece(context, (group, blob, index), ATTEMPT, deadline, open.clone()).await {
            Err(Missing::Unavailable) if Instant::now() + PAUSE < deadline => {
                tokio::time::sleep(PAUSE).await;
            }
            Err(Missing::Lost) => {
                context.keeper.report_lost_read(group);
                return Err(Missing::Lost);
            }
            result => return result,
        }
    }
}

/// Requests a piece from one replica after another, allowing each replica `timeout`.
///
/// A loss is reported only after two rounds. In a single round, a replica could repair its copy
/// just after it responded, from a replica that then loses its own copy before it is asked.
pub(super) async fn find_piece(
    context: &Context,
    (group, blob, index): (GroupId, BlobId, u32),
    timeout: Duration,
    deadline: Instant,
    open: impl Fn(Bytes) -> Option<Bytes> + Clone + Send + 'static,
) -> Result<Bytes, Missing> {
    let asking = Asking::new(BlobRequest::Get { group, blob, index });
    for _ in 0..2 {
        let mut answers = Vec::new();
        for node in holders(context, group) {
            let until = deadline.min(Instant::now() + timeout);
            let asked = tokio::time::timeout_at(until, asking.ask(context, node, until)).await;
            match asked.ok().flatten() {
                Some(BlobAnswer::Piece(sealed)) => {
                    let open = open.clone();
                    if let Some(piece) = offload(move || open(sealed)).await {
                        return Ok(piece);
                    }
                    tracing::error!(%node, "a piece of a blob does not open: this is a defect");
                    // A copy that cannot be decrypted is as useless as a deleted one.
                    answers.push(Some(BlobAnswer::Absent));
                }
                answer => answers.push(answer),
            }
        }
        match classify(&answers) {
            Missing::Lost => {}
            missing => return Err(missing),
        }
    }
    Err(Missing::Lost)
}

/// Decides why no replica returned a piece. `None` stands for a replica that did not respond.
///
/// Both `Gone` and `Lost` need the agreement of every replica. Replicas disagree while a release
/// is being applied, and a replica that does not respond may have the last copy.
fn classify(answers: &[Option<BlobAnswer>]) -> Missing {
    let all = |wanted| {
        !answers.is_empty() && answers.iter().all(|answer| answer.as_ref() == Some(wanted))
    };
    if answers.contains(&Some(BlobAnswer::WrittenOff)) {
        Missing::WrittenOff
    } else if all(&BlobAnswer::Missing) {
        Missing::Gone
    } else if all(&BlobAnswer::Absent) {
        Missing::Lost
    } else {
        Missing::Unavailable
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blob_is_lost_or_gone_only_if_every_replica_agrees() {
        let [absent, missing, written_off] =
            [BlobAnswer::Absent, BlobAnswer::Missing, BlobAnswer::WrittenOff].map(Some);
        for (answers, expected) in [
            (vec![absent.clone(); 3], Missing::Lost),
            (vec![missing.clone(); 3], Missing::Gone),
            (vec![absent.clone(), absent.clone(), None], Missing::Unavailable),
            (vec![absent.clone(), missing.clone(), missing], Missing::Unavailable),
            (vec![absent, written_off, None], Missing::WrittenOff),
            (vec![], Missing::Unavailable),
        ] {
            assert_eq!(classify(&answers), expected, "{answers:?}");
        }
    }
}
