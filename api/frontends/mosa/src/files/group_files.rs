//! Uploads that are shared with a group. The group decides who may download them.

use std::time::Duration;

use heliograph_cluster_api::entities::Transaction;
use heliograph_server::Problem;

use super::{chunk_store::FileStore, download::file_not_found, lifecycle::keep_for_group, rows};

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
