//! Finds, reads and removes stored blobs.

use std::sync::Arc;

use bytes::Bytes;
use heliograph_cluster_api::{
    ClusterServices, Relay,
    blobs::{BlobError, BlobService},
    entities::{Entities, EntityId, RowRange, Transaction, TxnError},
    model::Blob,
};
use heliograph_mosaic_wire::PublicKey;

use crate::{
    blobs::rows::{ANONYMOUS_OWNER, BLOB, blob_entity, load_owners, remove_owners},
    blocklist::Blocklist,
    config::{MosaicConfig, has_public_blobs},
    error::MosaicError,
    limits::read::ReadLimiter,
    read_access::{AccessControl, ReaderContext},
    records::{
        rows::{AUTHOR, RecordPosition, blob_link_prefix},
        store::RecordStore,
    },
    timeout::ClusterTimeout,
};

/// Maximum number of index entries to read at once. The limit applies to listing a user's blobs,
/// and to finding the latest records that link to a blob.
const INDEX_PAGE_SIZE: usize = 100;

/// Finds, reads and removes blobs on behalf of their readers and owners.
pub(crate) struct BlobStore {
    entities: Entities,
    blob_service: Arc<dyn BlobService>,
    timeout: ClusterTimeout,
    relay: Arc<dyn Relay>,
    read_limiter: Arc<ReadLimiter>,
    blocklist: Arc<Blocklist>,
    records: Arc<RecordStore>,
    access: Arc<AccessControl>,
}

impl BlobStore {
    pub(crate) fn new(
        cluster: &ClusterServices,
        config: &MosaicConfig,
        read_limiter: &Arc<ReadLimiter>,
        blocklist: &Arc<Blocklist>,
        records: &Arc<RecordStore>,
        access: &Arc<AccessControl>,
    ) -> Self {
        Self {
            entities: cluster.entities.clone(),
            blob_service: Arc::clone(&cluster.blobs),
            timeout: ClusterTimeout(config.cluster_timeout),
            relay: Arc::clone(&cluster.relay),
            read_limiter: Arc::clone(read_limiter),
            blocklist: Arc::clone(blocklist),
            records: Arc::clone(records),
            access: Arc::clone(access),
        }
    }

    /// Looks up the blob with this hash, and returns it with the id of the entity that stores it.
    /// Returns `None` if the blob does not exist or the reader may not download it.
    pub(crate) async fn find_blob(
        &self,
        reader: &ReaderContext<'_>,
        hash: &[u8; 32],
    ) -> Result<Option<(EntityId, Blob)>, MosaicError> {
        let entity = blob_entity(hash);
        let read = |txn: &mut Transaction<'_>| -> Result<_, TxnError> {
            txn.prefetch([RowRange::all()])?;
            Ok((txn.get::<Blob>("")?, load_owners(txn)?))
        };
        let (blob, mut owners) = self.entities.read(&entity, self.timeout.deadline(), read).await?;
        owners.retain(|owner| !self.blocklist.blocks_user(owner));
        let is_visible = !owners.is_empty()
            && !self.blocklist.blocks_blob(hash)
            && (has_public_blobs(&self.relay.settings())
                || self.can_read_private_blob(reader, hash, &owners).await?);
        Ok(blob.filter(|_| is_visible).map(|blob| (entity, blob)))
    }

    /// Reads a blob from `offset` to the end of the chunk that contains it.
    pub(crate) async fn read_chunk(
        &self,
        entity: &EntityId,
        blob: &Blob,
        offset: u64,
    ) -> Result<Bytes, BlobError> {
        self.blob_service.read(entity, blob, offset..blob.bytes, self.timeout.deadline()).await
    }

    /// Returns `true` if the reader may download a private blob. That is the case if the reader has
    /// uploaded the blob. It is also the case if an uploader wrote a record that links to the blob,
    /// and the reader may read that record.
    ///
    /// Links in records by other authors grant no access, because any user can write a record that
    /// links to a hash.
    async fn can_read_private_blob(
        &self,
        reader: &ReaderContext<'_>,
        hash: &[u8; 32],
        owners: &[PublicKey],
    ) -> Result<bool, MosaicError> {
        if self
            .access
            .resolve_user(reader)
            .await?
            .is_some_and(|user| user != ANONYMOUS_OWNER && owners.contains(&user))
        {
            return Ok(true);
        }
        for owner in owners {
            self.read_limiter.charge_index_lookup(reader.client_addr)?;
            let ranges = [RowRange::with_prefix(&blob_link_prefix(hash, owner), INDEX_PAGE_SIZE)];
            for (key, author) in self.records.scan_indexes(AUTHOR, &ranges).await? {
                self.read_limiter.charge_reads(reader.client_addr, 1)?;
                if let Some(position) = RecordPosition::from_key(&key)
                    && let Some(stored) = self.records.load_record(&author, &position).await?
                {
                    self.read_limiter.charge_bytes(reader.client_addr, stored.record.bytes().len());
                    if self.access.can_read(reader, &stored).await? {
                        return Ok(true);
                    }
                }
            }
        }
        Ok(false)
    }

    /// Returns the keys that have uploaded the blob, which may include [`ANONYMOUS_OWNER`].
    pub(crate) async fn owners(&self, hash: &[u8; 32]) -> Result<Vec<PublicKey>, MosaicError> {
        Ok(self.entities.read(&blob_entity(hash), self.timeout.deadline(), load_owners).await?)
    }

    /// Removes a blob regardless of its owners.
    pub(crate) async fn remove_blob(&self, hash: &[u8; 32]) -> Result<(), MosaicError> {
        self.remove_owners(&blob_entity(hash), None).await
    }

    /// Removes the user from the blob's owners, and deletes the blob if no other owner remains.
    /// Returns `true` if the user was an owner.
    pub(crate) async fn withdraw_blob(
        &self,
        hash: &[u8; 32],
        user: &PublicKey,
    ) -> Result<bool, MosaicError> {
        let entity = blob_entity(hash);
        let is_owner =
            self.entities.read(&entity, self.timeout.deadline(), load_owners).await?.contains(user);
        if is_owner {
            self.remove_owners(&entity, Some(user)).await?;
        }
        Ok(is_owner)
    }

    /// Removes the user from the owners of every blob, and deletes the blobs that have no other
    /// owner. Returns `true` if the user owned any blob.
    pub(crate) async fn remove_user_blobs(&self, user: &PublicKey) -> Result<bool, MosaicError> {
        let mut removed_any = false;
        loop {
            let entries = self
                .records
                .scan_indexes(BLOB, &[RowRange::with_prefix(&user.0, INDEX_PAGE_SIZE)])
                .await?;
            if entries.is_empty() {
                return Ok(removed_any);
            }
            for (_, entity) in entries {
                self.remove_owners(&entity, Some(user)).await?;
            }
            removed_any = true;
        }
    }

    /// Removes the user `only` from the blob's owners, or removes all owners if `only` is `None`.
    /// Deletes the blob if no owner remains.
    async fn remove_owners(
        &self,
        entity: &EntityId,
        only: Option<&PublicKey>,
    ) -> Result<(), MosaicError> {
        let remove_owners = |txn: &mut Transaction<'_>| remove_owners(txn, only);
        Ok(self
            .entities
            .transact(
                entity,
                self.entities.new_idempotency_key(),
                self.timeout.deadline(),
                remove_owners,
            )
            .await?)
    }
}
