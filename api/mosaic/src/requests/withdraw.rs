//! Handles withdrawals. A withdrawal is a user's request to delete records and blobs that the user
//! has published.
//!
//! Mosaic has no message type for deletion. The request is therefore sent as a record, because
//! every transport can carry records. The server never stores that record. See
//! [`Kind::WITHDRAWAL`](heliograph_mosaic_wire::Kind::WITHDRAWAL).

use std::sync::Arc;

use heliograph_cluster_api::{
    Cluster,
    entities::{Entities, Transaction},
};
use heliograph_mosaic_wire::{Record, Reference, ResultCode};

use crate::{
    blobs::store::BlobStore,
    config::MosaicConfig,
    connected_client::Client,
    dht::publish::DhtPublisher,
    error::MosaicError,
    identity::ServerIdentity,
    limits::read::ReadLimiter,
    records::{
        replace_and_remove,
        rows::{RecordPosition, author_entity},
        store::RecordStore,
    },
    timeout::ClusterTimeout,
};

/// Maximum number of record ids, record addresses and blob hashes that one deletion request
/// (withdrawal) may list.
const MAX_REFERENCES: usize = 100;

/// Deletes the data that a user withdraws.
pub(crate) struct WithdrawalHandler {
    entities: Entities,
    timeout: ClusterTimeout,
    identity: Arc<ServerIdentity>,
    read_limiter: Arc<ReadLimiter>,
    records: Arc<RecordStore>,
    blobs: Arc<BlobStore>,
    publisher: Arc<DhtPublisher>,
}

impl WithdrawalHandler {
    pub(crate) fn new(
        cluster: &Cluster,
        config: &MosaicConfig,
        identity: &Arc<ServerIdentity>,
        read_limiter: &Arc<ReadLimiter>,
        records: &Arc<RecordStore>,
        blobs: &Arc<BlobStore>,
        publisher: &Arc<DhtPublisher>,
    ) -> Self {
        Self {
            entities: cluster.entities.clone(),
            timeout: ClusterTimeout(config.cluster_timeout),
            identity: Arc::clone(identity),
            read_limiter: Arc::clone(read_limiter),
            records: Arc::clone(records),
            blobs: Arc::clone(blobs),
            publisher: Arc::clone(publisher),
        }
    }

    /// Removes the records and blobs that a user's deletion request (withdrawal) lists. The
    /// request's signature must already be verified. If the list is empty, removes all of the
    /// user's data up to the request's timestamp.
    pub(crate) async fn handle_withdrawal(
        &self,
        client: &Client,
        request: &Record,
    ) -> Result<ResultCode, MosaicError> {
        let user = request.author();
        let Some((server, references)) = request.payload().split_first_chunk() else {
            return Ok(ResultCode::INVALID);
        };
        // The deletion request must be signed by the author's master key. It must also contain this
        // server's public key. Otherwise, another server that received the request could replay it
        // here.
        if request.signer() != user || *server != self.identity.load_or_create().await?.0 {
            return Ok(ResultCode::UNAUTHORIZED);
        }
        let (references, rest) = references.as_chunks();
        if request.is_compressed() || !rest.is_empty() {
            return Ok(ResultCode::INVALID);
        }
        if references.len() > MAX_REFERENCES {
            return Ok(ResultCode::TOO_LARGE);
        }
        let (entity, mut outcome) = (author_entity(&user), ResultCode::NOT_FOUND);
        if references.is_empty() {
            let newest = RecordPosition::first_until(request.timestamp());
            let was_published = self.publisher.unpublish_user_servers(user).await?;
            let has_records = self
                .entities
                .read(&entity, self.timeout.deadline(), replace_and_remove::has_published)
                .await?;
            if has_records {
                let write_tombstone =
                    |txn: &mut Transaction<'_>| replace_and_remove::withdraw_all(txn, newest);
                let idempotency_key = self.entities.new_idempotency_key();
                self.entities
                    .transact(&entity, idempotency_key, self.timeout.deadline(), write_tombstone)
                    .await?;
                self.records.erase_user_records(&user, newest).await?;
            }
            if self.blobs.remove_user_blobs(&user).await? || was_published || has_records {
                outcome = ResultCode::ACCEPTED;
            }
        }
        for reference in references {
            self.read_limiter.charge_reads(&client.addr, 1)?;
            // A user may delete only their own data. So remove a record only if the user wrote it.
            // For a blob, only remove the user from the blob's owners.
            let reference = Reference(*reference);
            let removed = match reference.as_blob_hash().filter(|hash| *hash != user.0) {
                Some(hash) => self.blobs.withdraw_blob(&hash, &user).await?,
                None => {
                    self.records
                        .remove_referenced(&reference, Some(&entity), replace_and_remove::withdraw)
                        .await?
                }
            };
            if removed {
                outcome = ResultCode::ACCEPTED;
            }
        }
        Ok(outcome)
    }
}
