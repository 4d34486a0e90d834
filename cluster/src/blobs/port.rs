//! [`Blobs`] over the cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use heliograph_contracts::{
    blobs::{BlobError, Blobs, Upload},
    entities::EntityId,
};
use heliograph_storage::{BlobId, BlobKey};
use heliograph_transport::BoxFuture;
use tokio::time::{Instant, timeout_at};

use super::{
    holders,
    lease::shard_time_ms,
    read::{Missing, read},
    wire::{Asking, BlobAnswer, BlobRequest},
    write::{Coverage, Missed, coverage, draw, put_piece},
};
use crate::{
    context::Context,
    features::Feature,
    groups::group_of,
    machine::blobs::until_ms,
    model::{Blob, PIECE_BYTES, ShardId, Uploaded, pieces},
    raft::offload,
};

/// How long an upload may take: a day.
const LEASE: Duration = Blob::UPLOAD_LEASE;

/// See the module.
pub(crate) struct BlobPort(pub(crate) Arc<Context>);

impl BlobPort {
    /// The shard of an entity, once every node of the cluster knows blobs.
    fn shard(&self, holder: &EntityId) -> Result<ShardId, BlobError> {
        let topology = self.0.topology().filter(|topology| topology.has(Feature::Blobs));
        let topology = topology.ok_or(BlobError::Unavailable)?;
        Ok(topology.shard_of(topology.key_hasher().slot(&holder.key)))
    }

    async fn put(
        &self,
        shard: ShardId,
        upload: &Upload,
        index: u32,
        piece: Bytes,
        deadline: Instant,
    ) -> Result<(), BlobError> {
        let turn = timeout_at(deadline, self.0.keeper.coming.acquire()).await;
        let _turn = turn.ok().and_then(Result::ok).ok_or(BlobError::Unavailable)?;
        let key = BlobKey::new(upload.key);
        let piece = offload(move || Bytes::from(key.seal(index, &piece))).await;
        let (group, blob) = (group_of(shard), BlobId(upload.id));
        let put = BlobRequest::Put { group, blob, index, piece };
        let seems_leased = until_ms(blob) >= shard_time_ms(&self.0, shard);
        match put_piece(&self.0, shard, put, deadline).await {
            Ok(_) => Ok(()),
            // The node had misjudged the shard's time and now knows it, so a new upload succeeds.
            Err(Missed::Behind) if seems_leased => Err(BlobError::Unavailable),
            Err(Missed::Behind) => Err(BlobError::Gone),
            Err(Missed::Short) => Err(BlobError::NoSpace),
            Err(Missed::Silent) => Err(BlobError::Unavailable),
        }
    }

    /// Has all replicas complete an upload, until a majority has the same.
    async fn complete(
        &self,
        shard: ShardId,
        upload: &Upload,
        bytes: u64,
        deadline: Instant,
    ) -> Result<Uploaded, BlobError> {
        let topology = self.0.topology().ok_or(BlobError::Unavailable)?;
        let placement = topology.placement(shard).ok_or(BlobError::Unavailable)?;
        let (group, blob) = (group_of(shard), BlobId(upload.id));
        let request = BlobRequest::Root { group, blob, pieces: pieces(bytes), completes: true };
        let asking = Asking::new(request);
        let nodes = holders(&self.0, group).into_iter();
        let mut answers: FuturesUnordered<_> =
            nodes.map(|node| asking.ask(&self.0, node, deadline)).collect();
        let mut roots: BTreeMap<Bytes, BTreeSet<u64>> = BTreeMap::new();
        let mut failure = BlobError::Unavailable;
        while let Ok(Some(answer)) = timeout_at(deadline, answers.next()).await {
            match answer {
                Some(BlobAnswer::Has { replica, root: Some(root) }) => {
                    roots.entry(root).or_default().insert(replica);
                }
                Some(BlobAnswer::Has { root: None, .. }) => failure = BlobError::Incomplete,
                _ => {}
            }
            if roots.values().any(|on| coverage(placement, on) == Coverage::All) {
                break;
            }
        }
        if roots.len() > 1 {
            failure = BlobError::Incomplete;
        }
        let found = roots.into_iter().find(|(_, on)| coverage(placement, on) != Coverage::None);
        let (root, on) = found.ok_or(failure)?;
        let root = root[..].try_into().map_err(|_| BlobError::Unavailable)?;
        let blob = Blob { id: upload.id, key: upload.key, bytes };
        Ok(Uploaded { blob, root, on: on.into_iter().collect(), of_newcomer: false })
    }
}

impl Blobs for BlobPort {
    fn begin(&self, holder: &EntityId) -> Result<Upload, BlobError> {
        let (id, key) = draw(&self.0, self.shard(holder)?, LEASE);
        Ok(Upload { id: id.0, key })
    }

    fn write<'a>(
        &'a self,
        holder: &'a EntityId,
        upload: &'a Upload,
        index: u32,
        piece: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<(), BlobError>> {
        Box::pin(async move {
            if piece.len() > PIECE_BYTES {
                return Err(BlobError::TooLarge);
            }
            self.put(self.shard(holder)?, upload, index, piece, deadline).await
        })
    }

    fn finish<'a>(
        &'a self,
        holder: &'a EntityId,
        upload: &'a Upload,
        bytes: u64,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Uploaded, BlobError>> {
        Box::pin(async move { self.complete(self.shard(holder)?, upload, bytes, deadline).await })
    }

    fn abandon<'a>(
        &'a self,
        holder: &'a EntityId,
        upload: &'a Upload,
        bytes: u64,
        deadline: Instant,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let Ok(shard) = self.shard(holder) else { return };
            let (group, blob) = (group_of(shard), BlobId(upload.id));
            let asking = Asking::new(BlobRequest::Abandon { group, blob, pieces: pieces(bytes) });
            let nodes = holders(&self.0, group).into_iter();
            join_all(nodes.map(|node| asking.ask(&self.0, node, deadline))).await;
        })
    }

    fn read<'a>(
        &'a self,
        holder: &'a EntityId,
        blob: &'a Blob,
        range: Range<u64>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Bytes, BlobError>> {
        Box::pin(async move {
            let Some((index, part)) = blob.part(&range) else { return Ok(Bytes::new()) };
            match read(&self.0, self.shard(holder)?, blob, index, deadline).await {
                // A piece may be shorter than its writer said.
                Ok(piece) => {
                    Ok(piece.slice(part.start.min(piece.len())..part.end.min(piece.len())))
                }
                Err(Missing::Gone) => Err(BlobError::Gone),
                Err(Missing::Lost | Missing::WrittenOff) => Err(BlobError::Lost),
                Err(Missing::Unavailable) => Err(BlobError::Unavailable),
            }
        })
    }
}
