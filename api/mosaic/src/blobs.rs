//! Storage for blobs: data that is too large for a record and is referenced by its hash.
//!
//! Blobs are streamed in chunks and never held in memory as a whole. If the server serves public
//! records, any client that has the hash can download a blob. Otherwise, only the blob's owners
//! can, and the readers of an owner's record that links to the blob.
//!
//! Each blob is an entity keyed by its hash. The blob is deleted when its last owner is removed.
//!
//! ```text
//! (empty key)      Blob
//! l                Lease, if the blob was uploaded without a key
//! o  key (32)      MarkerRow for an owner, indexed by the owner's key and the hex hash
//! ```

use std::time::Duration;

use bytes::Bytes;
use heliograph_cluster_api::{
    blobs::Upload,
    entities::{
        EntityHandler, EntityId, EntityKind, EntityMessage, HandlerError, RowRange, Transaction,
        TxnError,
    },
    model::{Blob, UploadedBlob},
};
use heliograph_mosaic_wire::{PublicKey, ResultCode, ServerRole};

use crate::{
    access::ReaderContext,
    config::{InboxPolicy, UserPolicy},
    net::connection::Client,
    records::{
        rows::{AUTHOR, MarkerRow, RecordPosition, blob_link_prefix},
        store::MosaicError,
    },
    state::MosaicState,
    storage::{
        DataClass,
        lease::{Expiry, Lease, blob_cost},
    },
};

/// The entity kind that stores one blob and its owners.
pub(crate) const BLOB: EntityKind = EntityKind(35);
/// The placeholder owner for unauthenticated uploads and for owners beyond `MAX_OWNERS`. No client
/// has this key.
pub(crate) const ANONYMOUS_OWNER: PublicKey = PublicKey([0; 32]);
/// Maximum number of owners that are tracked individually for one blob.
const MAX_OWNERS: usize = 16;
/// Maximum number of index entries read at once, when listing a user's blobs or the latest records
/// that link to a blob.
const INDEX_PAGE_SIZE: usize = 100;
/// The key of the lease on [`ANONYMOUS_OWNER`]'s claim. Without a lease, that claim is permanent.
const LEASE_KEY: &[u8] = b"l";

/// The entity handler that expires anonymous blobs when their timers fire.
pub(crate) struct BlobHandler;

impl EntityHandler for BlobHandler {
    fn kind(&self) -> EntityKind {
        BLOB
    }

    fn on_message(
        &self,
        txn: &mut Transaction<'_>,
        message: &EntityMessage,
    ) -> Result<(), HandlerError> {
        if message.decode::<Expiry>()?.check_expired(txn)?.is_some() {
            remove_owners(txn, Some(&ANONYMOUS_OWNER))?;
        }
        Ok(())
    }
}

/// A blob upload in progress.
pub(crate) struct BlobUpload {
    hash: [u8; 32],
    entity: EntityId,
    owner: PublicKey,
    /// The time after which the owner's claim expires. `None` unless the upload is anonymous.
    retention: Option<Duration>,
    /// The upload to the blob store. `None` if the blob already exists, in which case the data is
    /// only hashed to prove possession.
    upload: Option<Upload>,
    hasher: blake3::Hasher,
    chunks: u32,
    bytes: u64,
}

fn blob_entity(hash: &[u8; 32]) -> EntityId {
    EntityId::new(BLOB, &hex::encode(hash)).expect("64 hex digits are a valid entity key")
}

fn load_owners(txn: &mut Transaction<'_>) -> Result<Vec<PublicKey>, TxnError> {
    let markers = txn.scan::<MarkerRow>(b"o", b"p", usize::MAX)?;
    Ok(markers.iter().filter_map(|(key, _)| key.last_chunk().copied().map(PublicKey)).collect())
}

/// Returns the row key and the index key of a blob's owner.
fn owner_keys(txn: &Transaction<'_>, PublicKey(owner): &PublicKey) -> (Vec<u8>, Vec<u8>) {
    ([b"o", &owner[..]].concat(), [owner, txn.entity().key.as_str().as_bytes()].concat())
}

/// Adds an owner to a blob. Returns whether the blob is new, or `None` if the existing blob was
/// deleted during the upload.
fn add_owner(
    txn: &mut Transaction<'_>,
    owner: PublicKey,
    retention: Option<Duration>,
    uploaded: Option<&UploadedBlob>,
) -> Result<Option<bool>, TxnError> {
    let owners = load_owners(txn)?;
    if owners.is_empty() {
        let Some(uploaded) = uploaded else { return Ok(None) };
        txn.put_blob("", uploaded, |blob| blob);
    }
    if let Some(retention) = retention {
        // An anonymous upload must not cause a permanent claim to expire.
        if !owners.contains(&ANONYMOUS_OWNER) || txn.get::<Lease>(LEASE_KEY)?.is_some() {
            let blob = txn.get::<Blob>("")?.ok_or(TxnError::Malformed)?;
            Lease::new(blob_cost(blob.bytes)).grant(txn, LEASE_KEY, retention)?;
        }
    } else if owners.len() >= MAX_OWNERS && !owners.contains(&owner) {
        // The owner list is full, so this owner shares the claim of `ANONYMOUS_OWNER`, which must
        // no longer expire.
        Lease::release(txn, LEASE_KEY)?;
    }
    if !owners.contains(&owner) {
        let (row_key, index_key) =
            owner_keys(txn, if owners.len() < MAX_OWNERS { &owner } else { &ANONYMOUS_OWNER });
        txn.put(row_key, &MarkerRow(true));
        txn.index(index_key);
    }
    Ok(Some(owners.is_empty()))
}

/// Removes the owner `only`, or all owners if `only` is `None`. Deletes the blob if no owner
/// remains.
fn remove_owners(txn: &mut Transaction<'_>, only: Option<&PublicKey>) -> Result<(), TxnError> {
    for owner in load_owners(txn)?.iter().filter(|owner| only.is_none_or(|only| only == *owner)) {
        let (row_key, index_key) = owner_keys(txn, owner);
        txn.delete(row_key);
        txn.unindex(index_key);
    }
    if only.is_none_or(|only| *only == ANONYMOUS_OWNER) {
        Lease::release(txn, LEASE_KEY)?;
    }
    if load_owners(txn)?.is_empty() {
        txn.delete("");
    }
    Ok(())
}

impl MosaicState {
    /// Returns the blob with this hash and its entity, if the blob exists and the reader may
    /// download it.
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
        let (blob, mut owners) = self.entities.read(&entity, self.deadline(), read).await?;
        owners.retain(|owner| !self.blocklist.blocks_user(owner));
        let is_visible = !owners.is_empty()
            && !self.blocklist.blocks_blob(hash)
            && (self.has_public_blobs()
                || self.can_read_private_blob(reader, hash, &owners).await?);
        Ok(blob.filter(|_| is_visible).map(|blob| (entity, blob)))
    }

    fn has_public_blobs(&self) -> bool {
        self.roles.contains(&ServerRole::Outbox)
            || self.roles.contains(&ServerRole::Inbox) && self.inbox_policy == InboxPolicy::Public
    }

    /// Returns `true` if the reader owns the blob, or can read an owner's record that links to it.
    ///
    /// Records by other authors do not count, because any user can write a record that links to a
    /// hash.
    async fn can_read_private_blob(
        &self,
        reader: &ReaderContext<'_>,
        hash: &[u8; 32],
        owners: &[PublicKey],
    ) -> Result<bool, MosaicError> {
        if self
            .resolve_user(reader)
            .await?
            .is_some_and(|user| user != ANONYMOUS_OWNER && owners.contains(&user))
        {
            return Ok(true);
        }
        for owner in owners {
            self.charge_index_lookup(reader.client_addr)?;
            let ranges = [RowRange::with_prefix(&blob_link_prefix(hash, owner), INDEX_PAGE_SIZE)];
            for (key, author) in self.scan_indexes(AUTHOR, &ranges).await? {
                self.charge_reads(reader.client_addr, 1)?;
                if let Some(position) = RecordPosition::from_key(&key)
                    && let Some(stored) = self.load_record(&author, &position).await?
                {
                    self.charge_bytes(reader.client_addr, stored.record.bytes().len());
                    if self.can_read(reader, &stored).await? {
                        return Ok(true);
                    }
                }
            }
        }
        Ok(false)
    }

    /// Removes a blob regardless of its owners.
    pub(crate) async fn remove_blob(&self, hash: &[u8; 32]) -> Result<(), MosaicError> {
        self.remove_owners(&blob_entity(hash), None).await
    }

    /// Removes the user's claim on a blob, and the blob itself if no other owner remains. Returns
    /// `true` if the user was an owner.
    pub(crate) async fn withdraw_blob(
        &self,
        hash: &[u8; 32],
        user: &PublicKey,
    ) -> Result<bool, MosaicError> {
        let entity = blob_entity(hash);
        let is_owner =
            self.entities.read(&entity, self.deadline(), load_owners).await?.contains(user);
        if is_owner {
            self.remove_owners(&entity, Some(user)).await?;
        }
        Ok(is_owner)
    }

    /// Removes all of the user's claims on blobs, and the blobs that have no other owner. Returns
    /// `true` if there were any claims.
    pub(crate) async fn remove_user_blobs(&self, user: &PublicKey) -> Result<bool, MosaicError> {
        let mut removed_any = false;
        loop {
            let entries =
                self.scan_indexes(BLOB, &[RowRange::with_prefix(&user.0, INDEX_PAGE_SIZE)]).await?;
            if entries.is_empty() {
                return Ok(removed_any);
            }
            for (_, entity) in entries {
                self.remove_owners(&entity, Some(user)).await?;
            }
            removed_any = true;
        }
    }

    /// Removes the claim of one owner, or of all owners. The blob is removed with its last claim.
    pub(crate) async fn remove_owners(
        &self,
        entity: &EntityId,
        only: Option<&PublicKey>,
    ) -> Result<(), MosaicError> {
        let remove_owners = |txn: &mut Transaction<'_>| remove_owners(txn, only);
        Ok(self
            .entities
            .transact(entity, self.entities.new_idempotency_key(), self.deadline(), remove_owners)
            .await?)
    }

    /// Starts the upload of a blob of `bytes` bytes, or returns the result code that rejects it.
    pub(crate) async fn start_blob_upload(
        &self,
        client: &Client,
        hash: [u8; 32],
        bytes: usize,
    ) -> Result<BlobUpload, ResultCode> {
        if bytes == 0 {
            return Err(ResultCode::INVALID);
        }
        if !self.try_charge_volume(&client.addr, bytes) {
            return Err(ResultCode::TOO_FAST);
        }
        let to_outcome = |error: MosaicError| {
            tracing::debug!(%error, "failed to start blob upload");
            ResultCode::TEMPORARY_ERROR
        };
        let owner = self
            .resolve_user(&client.reader())
            .await
            .map_err(to_outcome)?
            .unwrap_or(ANONYMOUS_OWNER);
        if owner == ANONYMOUS_OWNER
            && (self.user_policy == UserPolicy::Added || !self.has_public_blobs())
        {
            return Err(ResultCode::REQUIRES_AUTHENTICATION);
        }
        if !self.blocklist.wait_until_loaded().await {
            return Err(ResultCode::TEMPORARY_ERROR);
        }
        if self.blocklist.blocks_user(&owner) {
            return Err(ResultCode::BANNED_KEY);
        }
        // A blob does not name its recipients, so the uploader must be a user of this server.
        if self.blocklist.blocks_blob(&hash)
            || !self.serves_any(&[owner]).await.map_err(to_outcome)?
        {
            return Err(ResultCode::UNAUTHORIZED);
        }
        let entity = blob_entity(&hash);
        let current_owners = self.entities.read(&entity, self.deadline(), load_owners).await;
        let current_owners = current_owners.map_err(|error| to_outcome(error.into()))?;
        let retention = self.anonymous_retention().filter(|_| owner == ANONYMOUS_OWNER);
        if !current_owners.contains(&owner) {
            self.check_relay_space(entity.key.as_str(), bytes).await?;
            let user = (owner != ANONYMOUS_OWNER).then_some(&owner);
            if !self.has_disk_share(DataClass::Bulk, user).await.map_err(to_outcome)? {
                return Err(ResultCode::TEMPORARY_ERROR);
            }
            if owner == ANONYMOUS_OWNER {
                self.check_anonymous_quota(blob_cost(bytes as u64)).await?;
            }
        } else if retention.is_none() {
            // An anonymous duplicate continues instead, and renews the lease once it is verified.
            return Err(ResultCode::DUPLICATE);
        }
        // A private blob has no room for another owner, so links in this uploader's records would
        // not grant access.
        if current_owners.len() >= MAX_OWNERS && !self.has_public_blobs() {
            return Err(ResultCode::UNAUTHORIZED);
        }
        let upload =
            current_owners.is_empty().then(|| self.blobs.start_upload(&entity)).transpose();
        let upload = upload.map_err(|error| to_outcome(error.into()))?;
        let (hasher, chunks, bytes) = (blake3::Hasher::new(), 0, 0);
        Ok(BlobUpload { hash, entity, owner, retention, upload, hasher, chunks, bytes })
    }

    /// Hashes and writes the next chunk of a blob upload.
    pub(crate) async fn write_blob_chunk(
        &self,
        incoming: &mut BlobUpload,
        chunk: Bytes,
    ) -> Result<(), MosaicError> {
        incoming.hasher.update(&chunk);
        incoming.bytes += chunk.len() as u64;
        if let Some(upload) = &incoming.upload {
            self.blobs
                .write_chunk(&incoming.entity, upload, incoming.chunks, chunk, self.deadline())
                .await?;
        }
        incoming.chunks += 1;
        Ok(())
    }

    /// Completes a blob upload, and stores the blob if its content matches its hash.
    pub(crate) async fn finish_blob_upload(
        &self,
        incoming: BlobUpload,
    ) -> Result<ResultCode, MosaicError> {
        let BlobUpload { hash, entity, owner, retention, upload, hasher, bytes, .. } = incoming;
        let to_outcome = |is_new| match is_new {
            Some(true) => ResultCode::ACCEPTED,
            Some(false) => ResultCode::DUPLICATE,
            None => ResultCode::TEMPORARY_ERROR,
        };
        // Check the quota again, because many concurrent uploads may have passed the first check.
        let quota = match (retention, &upload) {
            (Some(_), Some(_)) => self.check_anonymous_quota(blob_cost(bytes)).await,
            _ => Ok(()),
        };
        let outcome = match (&upload, quota) {
            _ if *hasher.finalize().as_bytes() != hash => ResultCode::INVALID,
            // An operator may have blocked the blob or its owner during the upload.
            _ if self.blocklist.blocks_blob(&hash) || self.blocklist.blocks_user(&owner) => {
                ResultCode::UNAUTHORIZED
            }
            (_, Err(outcome)) => outcome,
            (Some(upload), Ok(())) => {
                let add_owner = |txn: &mut Transaction<'_>, blob: &UploadedBlob| {
                    add_owner(txn, owner, retention, Some(blob))
                };
                to_outcome(self.commit_upload(&entity, upload, bytes, add_owner).await?)
            }
            (None, Ok(())) => {
                let add_owner = |txn: &mut Transaction<'_>| add_owner(txn, owner, retention, None);
                to_outcome(
                    self.entities
                        .transact(
                            &entity,
                            self.entities.new_idempotency_key(),
                            self.deadline(),
                            add_owner,
                        )
                        .await?,
                )
            }
        };
        if let Some(upload) = upload.filter(|_| outcome != ResultCode::ACCEPTED) {
            self.blobs.abort_upload(&entity, &upload, bytes, self.deadline()).await;
        }
        Ok(outcome)
    }
}

#[cfg(test)]
mod tests {
    use heliograph_cluster_api::entities::{ChangeSet, OutboxMessage, decode, encode};
    use heliograph_testkit::TestEntity;

    use super::*;

    const DAY: Duration = Duration::from_secs(24 * 60 * 60);
    const DAY_MS: u64 = DAY.as_secs() * 1000;
    const COST: i64 = 1_512;

    /// A blob of 1,000 bytes, and the total that its entity has sent to the ledger.
    struct TestBlob(TestEntity, i64);

    impl TestBlob {
        fn new() -> Self {
            Self(TestEntity::new(blob_entity(&[1; 32])), 0)
        }

        fn record_ledger_delta(&mut self, change: &ChangeSet) {
            for message in &change.outbox {
                let OutboxMessage::Entity(_, body) = message else { panic!("{message:?}") };
                self.1 += decode::<i64>(body).unwrap();
            }
        }

        fn upload(&mut self, owner: PublicKey, retention: Option<Duration>) {
            let blob = Blob { id: [0; 16], key: [0; 32], bytes: 1_000 };
            let blob =
                UploadedBlob { blob, root: [0; 32], replicas: Vec::new(), from_new_device: false };
            let (_, change) =
                self.0.transact(|txn| add_owner(txn, owner, retention, Some(&blob))).unwrap();
            assert!(change.timers.iter().all(|timer| timer.name == LEASE_KEY));
            self.record_ledger_delta(&change);
        }

        /// Advances the clock, fires the expiry timer, and returns the blob's remaining owners.
        fn owners_after(&mut self, ms: u64) -> Vec<PublicKey> {
            self.0.now_ms += ms;
            let message =
                EntityMessage::new(blob_entity(&[1; 32]), encode(&Expiry(LEASE_KEY.into())));
            let ((), change) =
                self.0.transact(|txn| BlobHandler.on_message(txn, &message)).unwrap();
            self.record_ledger_delta(&change);
            self.0.transact(load_owners).unwrap().0
        }
    }

    #[test]
    fn anonymous_blob_expires_one_retention_after_last_upload() {
        let mut blob = TestBlob::new();
        blob.upload(ANONYMOUS_OWNER, Some(DAY));
        assert_eq!(blob.owners_after(DAY_MS - 1), [ANONYMOUS_OWNER]);
        blob.upload(ANONYMOUS_OWNER, Some(DAY));
        assert_eq!((blob.owners_after(DAY_MS - 1), blob.1), (vec![ANONYMOUS_OWNER], COST));
        assert_eq!((blob.owners_after(1), blob.1), (vec![], 0));
        assert!(blob.0.is_empty());
    }

    #[test]
    fn anonymous_upload_does_not_expire_other_claims() {
        let user = PublicKey([1; 32]);
        // Release 0.2 stored anonymous claims without a lease.
        for owner in [user, ANONYMOUS_OWNER] {
            let mut blob = TestBlob::new();
            blob.upload(owner, None);
            blob.upload(ANONYMOUS_OWNER, Some(DAY));
            assert_eq!((blob.owners_after(DAY_MS), blob.1), (vec![owner], 0));
        }
    }

    #[test]
    fn owner_beyond_limit_makes_shared_claim_permanent() {
        let mut blob = TestBlob::new();
        blob.upload(ANONYMOUS_OWNER, Some(DAY));
        (1..=16).for_each(|seed| blob.upload(PublicKey([seed; 32]), None));
        assert!(blob.owners_after(DAY_MS).contains(&ANONYMOUS_OWNER));
        assert_eq!(blob.1, 0);
    }
}
