//! Uploads that are shared with a group. The group decides who may download them.

use std::time::Duration;

use heliograph_cluster_api::{
    entities::Transaction,
    model::{DeviceId, MessageId},
};
use heliograph_server::Problem;

use super::{
    chunk_store::FileStore, download::file_not_found, lifecycle::keep_for_group, rows,
    upload_matcher::chunked_file_id,
};
use crate::codes;

/// Returns the id of the file that `sender` uploads in chunks under `upload_id`.
pub(crate) fn upload_file_id(
    store: &FileStore,
    sender: &DeviceId,
    upload_id: &MessageId,
) -> Result<String, Problem> {
    Ok(hex::encode(chunked_file_id(&store.entities, sender, upload_id).ok_or(codes::UNAVAILABLE)?))
}

/// Keeps a complete file for at least `ttl`, and allows its download as a file of a group.
pub(crate) async fn keep_file(
    store: &FileStore,
    file_id: &str,
    ttl: Duration,
) -> Result<(), Problem> {
    let file = rows::file_entity(file_id).ok_or_else(file_not_found)?;
    let entities = store.entities.for_large_entities();
    let op = |txn: &mut Transaction<'_>| keep_for_group(txn, ttl);
    match entities.transact(&file, entities.new_idempotency_key(), store.deadline(), op).await? {
        true => Ok(()),
        false => Err(file_not_found()),
    }
}
