//! Copies of groups, for backups: each a snapshot that the group's leader writes, and then its bytes, piece by
//! piece.
//!
//! All of a backup are of one cut: none tells of a message between entities of two shards that the other one
//! knows nothing of. So all leaders first hold such messages back, then freeze what they lead, and then say
//! whether they held back all the while; where one did not, since it was replaced or its disk was busy, all
//! begin anew. What was frozen is written afterwards, while messages go on.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use heliograph_contracts::admin::{AdminError, BlobPiece, GroupCopy, GroupCut};
use heliograph_storage::{BlobId, GroupId, SnapshotInfo};
use heliograph_transport::{Lane, NodeId};
use openraft::ReadPolicy;
use parking_lot::Mutex;
use serde_bytes::ByteBuf;
use tokio::{
    sync::{Semaphore, oneshot},
    time::{Instant, timeout_at},
};

use super::{
    ask::{ask, ask_leader},
    wire::{AdminAnswer, AdminRequest},
};
use crate::{
    Fence,
    blobs::{self, Missing},
    context::Context,
    groups::{META, group_of, shard_of},
    holds::HOLD,
    raft::{RaftGroup, offload, position},
    watch,
};

/// Bytes of a piece: half a frame. It goes by the bulk connection, which delays nobody.
const PIECE_BYTES: usize = 2 * 1024 * 1024;
/// How often a cut is tried.
const TRIES: usize = 5;
/// How long a leader is looked for: a few elections.
const LEADER_PATIENCE: Duration = Duration::from_secs(15);
/// Copies that a node writes at a time.
const WRITTEN_MAX: usize = 2;
/// How long a leader waits in one go until nobody writes a group's files.
const REST_PATIENCE: Duration = Duration::from_secs(5);

/// Copies that leaders of this node write or have written, by group: the position, and what came of it.
#[derive(Debug)]
pub(crate) struct Copies {
    begun: Mutex<BTreeMap<GroupId, (String, Written)>>,
    /// Of writing to this node's disk. Not those of snapshots for peers: a group whose rows stand still must not
    /// wait for a slow line.
    turns: Semaphore,
}

impl Default for Copies {
    fn default() -> Self {
        Self { begun: Mutex::default(), turns: Semaphore::new(WRITTEN_MAX) }
    }
}

type Written = watch::Receiver<Option<AdminAnswer>>;

fn info(copy: &GroupCopy) -> Option<SnapshotInfo> {
    let applied = hex::decode(&copy.applied).ok()?.into();
    let group = GroupId(copy.group);
    Some(SnapshotInfo { group, id: copy.id, applied, bytes: copy.bytes })
}

/// Has the leaders of all groups begin copies of one cut.
pub(super) async fn cut(
    context: &Arc<Context>,
    deadline: Instant,
) -> Result<Vec<GroupCut>, AdminError> {
    let topology = context.topology().ok_or(AdminError::NotFormed)?;
    let shards: Vec<GroupId> = topology.shards().map(group_of).collect();
    let groups: Vec<GroupId> = std::iter::once(META).chain(shards.iter().copied()).collect();
    for _ in 0..TRIES {
        rest(context, &groups, deadline).await?;
        let held = all(context, &shards, |group| AdminRequest::Hold { group }, deadline).await;
        let until = deadline.min(Instant::now() + HOLD);
        let frozen = match &held {
            Ok(_) => all(context, &groups, |group| AdminRequest::Freeze { group }, until).await,
            Err(error) => Err(error.clone()),
        };
        // Also where something went wrong: nobody shall wait longer than he must.
        let released = all(context, &shards, |group| AdminRequest::Release { group }, until).await;
        held?;
        if released.is_ok_and(|all| all.iter().all(|one| *one == AdminAnswer::Released(true)))
            && let Ok(frozen) = frozen
        {
            let cuts = frozen.into_iter().map(|answer| match answer {
                AdminAnswer::Frozen(cut) => Ok(cut),
                _ => Err(AdminError::NoCut),
            });
            return cuts.collect();
        }
        tracing::info!("leaders changed while a backup was cut: all begin anew");
    }
    Err(AdminError::NoCut)
}

/// Waits until nobody writes the groups' files: a snapshot may take minutes, and nothing is held back for it.
async fn rest(
    context: &Arc<Context>,
    groups: &[GroupId],
    deadline: Instant,
) -> Result<(), AdminError> {
    while Instant::now() < deadline {
        let rest = all(context, groups, |group| AdminRequest::Rest { group }, deadline).await?;
        if rest.iter().all(|answer| *answer == AdminAnswer::Rests(true)) {
            return Ok(());
        }
    }
    Err(AdminError::NoCut)
}

/// Asks the leaders of all these groups at once.
async fn all(
    context: &Arc<Context>,
    groups: &[GroupId],
    request: impl Fn(u32) -> AdminRequest,
    deadline: Instant,
) -> Result<Vec<AdminAnswer>, AdminError> {
    let deadline = deadline.min(Instant::now() + LEADER_PATIENCE);
    let asked = groups.iter().map(|group| {
        let request = request(group.0);
        async move {
            let answer = ask_leader(context, *group, Lane::Urgent, &request, deadline).await;
            answer.ok_or(AdminError::GroupWithoutLeader(group.0))
        }
    });
    join_all(asked).await.into_iter().collect()
}

/// The group, if this node leads it, and the term: a quorum said so after it was asked.
async fn led(context: &Context, group: u32, deadline: Instant) -> Option<(Arc<RaftGroup>, u64)> {
    let group = context.group(GroupId(group))?;
    let term = group.acting_term()?;
    // What a quorum agrees is committed now is applied here when this answers.
    let agreed = group.raft.ensure_linearizable(ReadPolicy::ReadIndex);
    timeout_at(deadline, agreed).await.ok()?.ok()?;
    (group.acting_term() == Some(term)).then_some((group, term))
}

fn fence(group: &RaftGroup, term: u64) -> Option<Fence> {
    Some(Fence { shard: shard_of(group.id)?, term })
}

/// Waits a while until nobody writes the files of a group that this node leads; answers whether it is so.
pub(super) async fn rest_here(context: &Context, group: u32) -> AdminAnswer {
    let led = context.group(GroupId(group)).filter(|group| group.acting_term().is_some());
    let Some(group) = led else { return AdminAnswer::NotLeader };
    let rests = tokio::time::timeout(REST_PATIENCE, group.core.working()).await;
    AdminAnswer::Rests(rests.is_ok())
}

/// Holds back what entities of a shard that this node leads tell those of others.
pub(super) async fn hold_here(context: &Context, group: u32, deadline: Instant) -> AdminAnswer {
    let Some((group, term)) = led(context, group, deadline).await else {
        return AdminAnswer::NotLeader;
    };
    match fence(&group, term) {
        Some(fence) => context.holds.begin(fence, Instant::now()),
        None => return AdminAnswer::NotLeader,
    }
    // Nobody else led meanwhile.
    match led(context, group.id.0, deadline).await {
        Some((_, later)) if later == term => AdminAnswer::Held,
        _ => AdminAnswer::NotLeader,
    }
}

/// Lets it go on.
pub(super) async fn release_here(context: &Context, group: u32, deadline: Instant) -> AdminAnswer {
    let Some((group, term)) = led(context, group, deadline).await else {
        return AdminAnswer::NotLeader;
    };
    let held = fence(&group, term).is_some_and(|fence| context.holds.end(fence, Instant::now()));
    AdminAnswer::Released(held)
}

/// Freezes a group that this node leads, and has it written.
pub(super) async fn freeze_here(
    context: &Arc<Context>,
    group: u32,
    deadline: Instant,
) -> Option<AdminAnswer> {
    let Some((group, _)) = led(context, group, deadline).await else {
        return Some(AdminAnswer::NotLeader);
    };
    let (id, node) = (group.id, context.local().0);
    let (frozen, is_frozen) = oneshot::channel();
    let written = watch::Sender::new(None);
    let receiver = written.subscribe();
    tokio::spawn(write(Arc::clone(context), group, frozen, written));
    let applied = hex::encode(timeout_at(deadline, is_frozen).await.ok()?.ok()?);
    context.copies.begun.lock().insert(id, (applied.clone(), receiver));
    Some(AdminAnswer::Frozen(GroupCut { group: id.0, node, applied }))
}

/// Writes a copy: it says when the rows stand still, and later what came of it.
async fn write(
    context: Arc<Context>,
    group: Arc<RaftGroup>,
    frozen: oneshot::Sender<Bytes>,
    written: watch::Sender<Option<AdminAnswer>>,
) {
    let turns = &context.copies.turns;
    let turn = |applied| async move {
        // Who asked may have gone; then it is a snapshot like any other.
        let _ = frozen.send(applied);
        turns.acquire().await
    };
    let answer = match group.core.write_snapshot_in_turn(turn).await {
        Ok((meta, info)) => {
            let place = meta.last_log_id.as_ref().map(position);
            let (term, index) = place.map_or((0, 0), |place| (place.term, place.index));
            // From here on somebody reads it: it stays when the next one is written.
            let (snapshots, read) = (Arc::clone(&context.storages.snapshots), info.clone());
            let _ = offload(move || snapshots.read_chunk(&read, 0, 1)).await;
            AdminAnswer::Copied(GroupCopy {
                group: info.group.0,
                node: context.local().0,
                id: info.id,
                term,
                index,
                applied: hex::encode(&info.applied),
                bytes: info.bytes,
            })
        }
        Err(error) => AdminAnswer::CopyFailed(error.to_string()),
    };
    written.send_replace(Some(answer));
}

/// Waits until a copy that was begun is written.
pub(super) async fn copy(
    context: &Arc<Context>,
    cut: GroupCut,
    deadline: Instant,
) -> Result<GroupCopy, AdminError> {
    let (node, group) = (cut.node, cut.group);
    match ask(context, NodeId(node), Lane::Bulk, &AdminRequest::Copy { cut }, deadline).await {
        Some(AdminAnswer::Copied(copy)) => Ok(copy),
        Some(AdminAnswer::CopyFailed(reason)) => {
            Err(AdminError::CopyFailed { node, reason: reason.into() })
        }
        _ => Err(AdminError::CopyGone { group, node }),
    }
}

/// The same on the node that writes it.
pub(super) async fn copy_here(
    context: &Context,
    cut: &GroupCut,
    deadline: Instant,
) -> Option<AdminAnswer> {
    let known = context.copies.begun.lock().get(&GroupId(cut.group)).cloned();
    let Some((_, mut written)) = known.filter(|(applied, _)| *applied == cut.applied) else {
        return Some(AdminAnswer::Gone);
    };
    timeout_at(deadline, written.wait_for(Option::is_some)).await.ok()?.ok()?.clone()
}

/// Reads a piece of a copy, wherever it is kept; empty at its end.
pub(super) async fn piece(
    context: &Arc<Context>,
    copy: GroupCopy,
    offset: u64,
    deadline: Instant,
) -> Result<Bytes, AdminError> {
    let (node, group) = (copy.node, copy.group);
    let request = AdminRequest::Piece { copy, offset };
    match ask(context, NodeId(node), Lane::Bulk, &request, deadline).await {
        Some(AdminAnswer::Piece(bytes)) => Ok(bytes.into_vec().into()),
        _ => Err(AdminError::CopyGone { group, node }),
    }
}

/// Reads a piece of a copy on this node.
pub(super) async fn piece_here(context: &Context, copy: &GroupCopy, offset: u64) -> AdminAnswer {
    let Some(info) = info(copy) else { return AdminAnswer::Gone };
    let snapshots = Arc::clone(&context.storages.snapshots);
    let read = offload(move || snapshots.read_chunk(&info, offset, PIECE_BYTES)).await;
    read.map_or(AdminAnswer::Gone, |bytes| AdminAnswer::Piece(ByteBuf::from(bytes.to_vec())))
}

/// Reads a piece of a blob, from whoever has it; empty where nobody holds the blob any more.
pub(super) async fn blob(
    context: &Context,
    BlobPiece { group, blob, piece }: BlobPiece,
    deadline: Instant,
) -> Result<Bytes, AdminError> {
    let id = hex::decode(&blob).ok().and_then(|id| id.try_into().ok());
    let Some(id) = id else { return Ok(Bytes::new()) };
    match blobs::read_piece(context, (GroupId(group), BlobId(id), piece), deadline, Some).await {
        Ok(piece) => Ok(piece),
        Err(Missing::Gone) => Ok(Bytes::new()),
        // A restore would take the missing blob for that of an acknowledged message.
        Err(Missing::Lost) => Err(AdminError::BlobLost(group)),
        // The loss was accepted after this backup's snapshot was taken. The next backup succeeds.
        Err(Missing::WrittenOff) => Err(AdminError::Conflict),
        Err(Missing::Unavailable) => Err(AdminError::BlobUnavailable(group)),
    }
}
