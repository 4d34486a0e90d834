//! The contract of [`heliograph_cluster_api::blobs::BlobService`].

use heliograph_cluster_api::{
    blobs::BlobError,
    entities::{ChangeError, EntityError, EntityId, EntityKind, Transaction, TxnError},
    model::{CHUNK_BYTES, UploadedBlob},
};

use super::services::Services;
use crate::support::cluster::deadline;

contract!(
    blob_is_read_one_chunk_at_a_time,
    blob_written_at_once_is_finished,
    incomplete_or_aborted_upload_cannot_finish
);

fn album() -> EntityId {
    EntityId::new(EntityKind(1), "album").unwrap()
}

async fn attach(
    services: &Services,
    row: &str,
    uploaded: &UploadedBlob,
) -> Result<(), ChangeError<TxnError>> {
    let attach = |txn: &mut Transaction<'_>| {
        txn.put_blob(row, uploaded, |blob| blob);
        Ok(())
    };
    let entities = &services.entities;
    entities.transact(&album(), entities.new_idempotency_key(), deadline(), attach).await
}

async fn blob_is_read_one_chunk_at_a_time(services: &Services) {
    let (blobs, album, boundary) = (&services.blobs, album(), CHUNK_BYTES as u64);
    let upload = blobs.start_upload(&album).unwrap();
    // Chunks may be written in any order, and a second write replaces the first.
    for (index, chunk) in [(1, vec![9; 3]), (0, vec![1; CHUNK_BYTES]), (1, vec![2, 3, 4])] {
        blobs.write_chunk(&album, &upload, index, chunk.into(), deadline()).await.unwrap();
    }
    let uploaded = blobs.finish_upload(&album, &upload, boundary + 3, deadline()).await.unwrap();
    assert_eq!(attach(services, "picture", &uploaded).await, Ok(()));
    let second = attach(services, "copy", &uploaded).await;
    assert_eq!(second, Err(ChangeError::Failed(EntityError::NotUploaded)));
    for (range, expected) in [
        (boundary - 2..u64::MAX, &[1, 1][..]),
        (boundary + 1..boundary + 2, &[3]),
        (boundary..u64::MAX, &[2, 3, 4]),
        (boundary + 3..u64::MAX, &[]),
    ] {
        assert_eq!(blobs.read(&album, &uploaded.blob, range, deadline()).await.unwrap(), expected);
    }
}

async fn blob_written_at_once_is_finished(services: &Services) {
    let (blobs, album, boundary) = (&services.blobs, album(), CHUNK_BYTES as u64);
    let upload = blobs.start_upload(&album).unwrap();
    let content = [vec![1; CHUNK_BYTES], vec![2, 3]].concat().into();
    let written = blobs.write_blob(&album, &upload, content, deadline()).await.unwrap();
    let finished = blobs.finish_upload(&album, &upload, boundary + 2, deadline()).await.unwrap();
    assert_eq!((&written.blob, written.root), (&finished.blob, finished.root));
    assert_eq!(attach(services, "picture", &written).await, Ok(()));
    let end = blobs.read(&album, &written.blob, boundary..u64::MAX, deadline()).await;
    assert_eq!(end.unwrap(), [2, 3][..]);
}

async fn incomplete_or_aborted_upload_cannot_finish(services: &Services) {
    let (blobs, album) = (&services.blobs, album());
    let upload = blobs.start_upload(&album).unwrap();
    let write = |bytes| blobs.write_chunk(&album, &upload, 0, vec![7; bytes].into(), deadline());
    let finish = |bytes| blobs.finish_upload(&album, &upload, bytes, deadline());
    assert_eq!(write(CHUNK_BYTES + 1).await, Err(BlobError::TooLarge));
    write(10).await.unwrap();
    assert_eq!(finish(CHUNK_BYTES as u64 + 10).await, Err(BlobError::Incomplete));
    let uploaded = finish(10).await.unwrap();
    blobs.abort_upload(&album, &upload, 10, deadline()).await;
    assert_eq!(finish(10).await, Err(BlobError::Incomplete));
    assert_eq!(blobs.read(&album, &uploaded.blob, 0..1, deadline()).await, Err(BlobError::Gone));
}
