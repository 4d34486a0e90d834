//! Handles withdrawals. A withdrawal is a user's request to delete records and blobs that the user
//! has published.
//!
//! Mosaic has no message type for deletion. The request is therefore sent as a record, because
//! every transport can carry records. The server never stores that record. See
//! [`Kind::WITHDRAWAL`](heliograph_mosaic_wire::Kind::WITHDRAWAL).

use std::sync::Arc;

use heliograph_cluster_api::{
    ClusterServices,
    entities::{Entities, Transaction, TxnError},
};
use heliograph_mosaic_wire::{PublicKey, Record, Reference, ResultCode};

use crate::{
    blobs::store::BlobStore,
    config::MosaicConfig,
    connected_client::Client,
    dht::publish::DhtPublisher,
    error::MosaicError,
    identity::ServerIdentity,
    limits::read::ReadLimiter,
    records::{
        rows::author_entity,
        store::RecordStore,
        tombstones::{self, Tombstone},
        transactions,
    },
    timeout::ClusterTimeout,
    write_services::WriteChecks,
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
    checks: WriteChecks,
}

impl WithdrawalHandler {
    pub(crate) fn new(
        cluster: &ClusterServices,
        config: &MosaicConfig,
        identity: &Arc<ServerIdentity>,
        read_limiter: &Arc<ReadLimiter>,
        (records, blobs): (&Arc<RecordStore>, &Arc<BlobStore>),
        publisher: &Arc<DhtPublisher>,
        checks: &WriteChecks,
    ) -> Self {
        Self {
            entities: cluster.entities.clone(),
            timeout: ClusterTimeout(config.cluster_timeout),
            identity: Arc::clone(identity),
            read_limiter: Arc::clone(read_limiter),
            records: Arc::clone(records),
            blobs: Arc::clone(blobs),
            publisher: Arc::clone(publisher),
            checks: checks.clone(),
        }
    }

    /// Removes the records and blobs that a user's deletion request (withdrawal) lists. The
    /// request's signature must already be verified. If the list is empty, removes all of the
    /// user's data up to the request's timestamp.
    ///
    /// Returns `ACCEPTED` if data was removed, and `SUCCESS` if only tombstones were needed.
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
        if request.signer() != user || *server != self.identity.public_key()?.0 {
            return Ok(ResultCode::UNAUTHORIZED);
        }
        let (references, rest) = references.as_chunks();
        if request.is_compressed() || !rest.is_empty() {
            return Ok(ResultCode::INVALID);
        }
        if references.len() > MAX_REFERENCES {
            return Ok(ResultCode::TOO_LARGE);
        }
        if references.is_empty() {
            return self.withdraw_everything(client, request).await;
        }
        self.read_limiter.charge_reads(&client.addr, references.len())?;
        let (mut removed_any, mut has_tombstones, mut early) = (false, false, Vec::new());
        for reference in references.iter().copied().map(Reference) {
            // A user may delete only their own data. A tombstone is stored with the user's records,
            // so it cannot affect another author. For a blob, only remove the user from its owners.
            if let Some(hash) = reference.as_blob_hash().filter(|hash| *hash != user.0) {
                removed_any |= self.blobs.withdraw_blob(&hash, &user).await?;
            } else if reference.as_address().is_none_or(|address| address.author == user) {
                let tombstone = Tombstone::for_reference(&reference, request.timestamp());
                has_tombstones = true;
                if self.write_unless_early(&user, &tombstone).await? {
                    removed_any |= self.remove_covered(&user, &reference, &tombstone).await?;
                } else {
                    early.push((reference, tombstone));
                }
            }
        }
        // Handle the unknown records last, so that no limit keeps a user from removing stored data.
        if let Some(rejection) = self
            .write_early(client, &user, early.iter().map(|(_, tombstone)| tombstone).collect())
            .await?
        {
            return Ok(rejection);
        }
        for (reference, tombstone) in &early {
            // The record may be ephemeral, or may have arrived just before its tombstone.
            removed_any |= self.remove_covered(&user, reference, tombstone).await?;
        }
        Ok(match (removed_any, has_tombstones) {
            (true, _) => ResultCode::ACCEPTED,
            (false, true) => ResultCode::SUCCESS,
            (false, false) => ResultCode::NOT_FOUND,
        })
    }

    async fn withdraw_everything(
        &self,
        client: &Client,
        request: &Record,
    ) -> Result<ResultCode, MosaicError> {
        let (user, tombstone) = (request.author(), Tombstone::for_author(request.timestamp()));
        let was_published = self.publisher.unpublish_user_servers(user).await?;
        let had_blobs = self.blobs.remove_user_blobs(&user).await?;
        if !self.write_unless_early(&user, &tombstone).await?
            && let Some(rejection) = self.write_early(client, &user, vec![&tombstone]).await?
        {
            return Ok(rejection);
        }
        self.records.erase_user_records(&user, tombstone.newest).await?;
        let mut from = Some(Vec::new());
        while let Some(start) = from {
            let release = |txn: &mut Transaction<'_>| tombstones::release_redundant(txn, &start);
            from = self.records.change_author(&user, release).await?;
        }
        let removed_any = was_published || had_blobs || self.has_published(&user).await?;
        Ok(if removed_any { ResultCode::ACCEPTED } else { ResultCode::SUCCESS })
    }

    /// Writes a tombstone for stored records. Returns `false` if an early tombstone is needed.
    async fn write_unless_early(
        &self,
        user: &PublicKey,
        tombstone: &Tombstone,
    ) -> Result<bool, MosaicError> {
        let write = |txn: &mut Transaction<'_>| -> Result<bool, TxnError> {
            if !tombstone.is_redundant(txn)? && tombstone.is_early(txn)? {
                return Ok(false);
            }
            tombstone.write(txn).map(|()| true)
        };
        Ok(self.entities.ensure(&author_entity(user), self.timeout.deadline(), write).await?)
    }

    /// Writes tombstones for records that the server has not seen. Returns the result code if the
    /// user is not entitled to them or exceeds a limit.
    async fn write_early(
        &self,
        client: &Client,
        user: &PublicKey,
        tombstones: Vec<&Tombstone>,
    ) -> Result<Option<ResultCode>, MosaicError> {
        if tombstones.is_empty() {
            return Ok(None);
        }
        if !self.checks.users.serves_any(&[*user]).await? && !self.has_published(user).await? {
            return Ok(Some(ResultCode::UNAUTHORIZED));
        }
        if let Err(rejection) = self.checks.admit_rows(client, user, tombstones.len()).await {
            return Ok(Some(rejection));
        }
        for tombstone in tombstones {
            let write = |txn: &mut Transaction<'_>| tombstone.write_early(txn);
            if !self.records.change_author(user, write).await? {
                return Ok(Some(ResultCode::TEMPORARILY_BANNED_KEY));
            }
        }
        Ok(None)
    }

    /// Removes the stored records that the tombstone for `reference` covers. Returns `true` if any
    /// record was removed.
    async fn remove_covered(
        &self,
        user: &PublicKey,
        reference: &Reference,
        tombstone: &Tombstone,
    ) -> Result<bool, MosaicError> {
        if reference.as_address().is_some() {
            return self.records.remove_versions(reference, tombstone.newest).await;
        }
        let Some(stored) =
            self.records.load_record(&author_entity(user), &tombstone.newest).await?
        else {
            return Ok(false);
        };
        let withdraw = |txn: &mut Transaction<'_>| transactions::withdraw(txn, &stored.record);
        self.records.change_author(user, withdraw).await?;
        Ok(true)
    }

    async fn has_published(&self, user: &PublicKey) -> Result<bool, MosaicError> {
        let (entity, deadline) = (author_entity(user), self.timeout.deadline());
        Ok(self.entities.read(&entity, deadline, transactions::has_published).await?)
    }
}
