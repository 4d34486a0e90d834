//! Reads and writes records across the shards of the cluster.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream::FuturesUnordered};
use heliograph_cluster_api::{
    Cluster, Feature,
    blobs::{BlobError, BlobService, Upload},
    entities::{
        ChangeError, Entities, EntityError, EntityId, EntityKind, RowRange, Transaction, TxnError,
        index,
    },
    model::UploadedBlob,
};
use heliograph_mosaic_wire::{Kind, PublicKey, Record, Reference, attested_subkeys};
use serde::{Serialize, de::DeserializeOwned};

use super::{
    key_schedule::MAX_ATTESTED_SUBKEYS,
    rows::{
        AUTHOR, Audience, AuthorKey, RecordContent, RecordPosition, RecordRow, author_entity,
        ephemeral_key, record_key,
    },
    rules::{self, MAX_BATCH_RECORDS, StoreOptions, StoreResult},
};
use crate::{config::MosaicConfig, error::MosaicError, timeout::ClusterTimeout};

/// Maximum size of a record that is stored in a row. Larger records are stored as blobs.
///
/// This keeps pages of rows small, and blobs are rejected long before the disk is full.
pub(crate) const MAX_INLINE_BYTES: usize = 16 * 1024;
/// Maximum number of attempts to commit a blob while the shard's replicas are changing.
const MAX_FINISH_ATTEMPTS: usize = 3;
/// Maximum number of records returned for one address.
const MAX_VERSIONS: usize = 100;

/// A parsed record with the metadata stored in its author's entity.
pub(crate) struct StoredRecord {
    pub(crate) record: Record,
    /// The time at which the record was received, in milliseconds since the Unix epoch.
    pub(crate) received_ms: u64,
    pub(crate) audience: Audience,
}

/// Index keys, each with the entity that it refers to.
pub(crate) type IndexEntries = Vec<(Bytes, EntityId)>;

/// Builds the options for storing a record. For a key schedule, this verifies the subkeys'
/// attestations.
pub(crate) async fn store_options(
    record: &Record,
    audience: Audience,
    retention: Option<Duration>,
) -> StoreOptions {
    let mut options = StoreOptions { audience, attested: Vec::new(), retention };
    if record.kind() == Kind::KEY_SCHEDULE {
        let schedule = record.clone();
        let task =
            tokio::task::spawn_blocking(move || attested_subkeys(&schedule, MAX_ATTESTED_SUBKEYS));
        options.attested =
            task.await.expect("signature verification only reads bytes and does not panic");
    }
    options
}

/// Stores, loads and removes records. It does not check access.
pub(crate) struct RecordStore {
    entities: Entities,
    blob_service: Arc<dyn BlobService>,
    timeout: ClusterTimeout,
}

impl RecordStore {
    pub(crate) fn new(cluster: &Cluster, config: &MosaicConfig) -> Self {
        Self {
            entities: cluster.entities.clone(),
            blob_service: Arc::clone(&cluster.blobs),
            timeout: ClusterTimeout(config.cluster_timeout),
        }
    }

    /// Stores verified records of one author in as few transactions as possible.
    ///
    /// Pass at most [`Self::max_batch_size`] records. Pass a key schedule or a record above
    /// the inline size limit alone.
    ///
    /// On success, the records are on disk on a majority of replicas and readable from every node.
    /// Rejected and duplicate records do not add Raft log entries.
    pub(crate) async fn store_records(
        &self,
        records: &[(Record, StoreOptions)],
    ) -> Result<Vec<StoreResult>, MosaicError> {
        let Some((first, options)) = records.first() else { return Ok(Vec::new()) };
        let entity = author_entity(&first.author());
        let results = match first.bytes().len() {
            ..=MAX_INLINE_BYTES => {
                let mut results = Vec::new();
                while results.len() < records.len() {
                    let rest = &records[results.len()..];
                    let len = rules::batch_len(rest.iter().map(|(record, _)| record));
                    results.extend(self.store_inline(&entity, &rest[..len]).await?);
                }
                results
            }
            _ => vec![Box::pin(self.store_as_blob(&entity, first, options)).await?],
        };
        for ((record, StoreOptions { audience, .. }), results) in records.iter().zip(&results) {
            // The record was first stored as an outside reply, but its author has since become a
            // user of this server.
            if *results == StoreResult::DuplicateRestricted && *audience == Audience::ByKind {
                Box::pin(self.set_audience(record, *audience)).await?;
            }
        }
        Ok(results)
    }

    /// Returns the maximum number of records per transaction. Batching requires support for
    /// multiple change feed entries per transaction.
    pub(crate) fn max_batch_size(&self) -> usize {
        if self.entities.has_feature(Feature::MultipleFeedEntries) { MAX_BATCH_RECORDS } else { 1 }
    }

    /// Changes the audience of a restricted record.
    pub(crate) async fn set_audience(
        &self,
        record: &Record,
        audience: Audience,
    ) -> Result<(), MosaicError> {
        let update = |txn: &mut Transaction<'_>| rules::set_audience(txn, record, audience);
        Ok(self
            .entities
            .ensure(&author_entity(&record.author()), self.timeout.deadline(), update)
            .await?)
    }

    async fn store_inline(
        &self,
        entity: &EntityId,
        records: &[(Record, StoreOptions)],
    ) -> Result<Vec<StoreResult>, MosaicError> {
        let mut were_new = vec![false; records.len()];
        let store = |txn: &mut Transaction<'_>| -> Result<Vec<StoreResult>, TxnError> {
            rules::prefetch(txn, records.iter().map(|(record, _)| record))?;
            let outcomes =
                records.iter().map(|(record, options)| rules::store(txn, record, options, None));
            let results = outcomes.collect::<Result<Vec<_>, _>>()?;
            were_new
                .iter_mut()
                .zip(&results)
                .for_each(|(was_new, results)| *was_new |= *results == StoreResult::New);
            Ok(results)
        };
        let results = self.entities.ensure(entity, self.timeout.deadline(), store).await?;
        let first_attempt_result = |(results, was_new)| match results {
            // An earlier attempt stored the record, but its response was lost.
            StoreResult::Duplicate | StoreResult::DuplicateRestricted if was_new => {
                StoreResult::New
            }
            results => results,
        };
        Ok(results.into_iter().zip(were_new).map(first_attempt_result).collect())
    }

    /// Scans key ranges in every shard's index for an entity kind. The results are yielded as the
    /// shards respond.
    fn query_indexes(
        &self,
        kind: EntityKind,
        ranges: &[RowRange],
    ) -> Result<
        FuturesUnordered<impl Future<Output = Result<IndexEntries, MosaicError>>>,
        MosaicError,
    > {
        let query = move |index| async move {
            let entries = |txn: &mut Transaction<'_>| index::entries(txn, ranges);
            let entries = self.entities.read(&index, self.timeout.deadline(), entries).await?;
            Ok(entries
                .into_iter()
                .map(|(key, entry)| (key, EntityId { kind, key: entry.entity }))
                .collect())
        };
        Ok(self.entities.indexes(kind)?.into_iter().map(query).collect())
    }

    /// Scans key ranges in every shard's index and returns all entries in ascending order.
    pub(crate) async fn scan_indexes(
        &self,
        kind: EntityKind,
        ranges: &[RowRange],
    ) -> Result<IndexEntries, MosaicError> {
        let mut entries = self.query_indexes(kind, ranges)?.try_concat().await?;
        entries.sort();
        Ok(entries)
    }

    async fn store_as_blob(
        &self,
        entity: &EntityId,
        record: &Record,
        options: &StoreOptions,
    ) -> Result<StoreResult, MosaicError> {
        let check = |txn: &mut Transaction<'_>| {
            rules::prefetch(txn, [record])?;
            rules::check_and_renew(txn, record, options)
        };
        if let Some(result) = self.entities.ensure(entity, self.timeout.deadline(), check).await? {
            return Ok(result);
        }
        let bytes = record.bytes().len() as u64;
        let upload = self.blob_service.start_upload(entity)?;
        let chunk = record.bytes().clone();
        self.blob_service.write_chunk(entity, &upload, 0, chunk, self.timeout.deadline()).await?;
        let store = |txn: &mut Transaction<'_>, blob: &UploadedBlob| {
            rules::prefetch(txn, [record])?;
            rules::store(txn, record, options, Some(blob))
        };
        let result = self.commit_upload(entity, &upload, bytes, store).await?;
        if result != StoreResult::New {
            self.blob_service.abort_upload(entity, &upload, bytes, self.timeout.deadline()).await;
        }
        Ok(result)
    }

    /// Finishes a blob upload and runs `change` in a transaction, which may attach the blob to the
    /// entity.
    pub(crate) async fn commit_upload<T: Serialize + DeserializeOwned>(
        &self,
        entity: &EntityId,
        upload: &Upload,
        bytes: u64,
        change: impl Fn(&mut Transaction<'_>, &UploadedBlob) -> Result<T, TxnError>,
    ) -> Result<T, MosaicError> {
        let idempotency_key = self.entities.new_idempotency_key();
        for _ in 0..MAX_FINISH_ATTEMPTS {
            let uploaded = self
                .blob_service
                .finish_upload(entity, upload, bytes, self.timeout.deadline())
                .await?;
            let change = |txn: &mut Transaction<'_>| change(txn, &uploaded);
            match self
                .entities
                .transact(entity, idempotency_key, self.timeout.deadline(), change)
                .await
            {
                // The shard's voters changed during the upload, so finish the upload again.
                Err(ChangeError::Failed(EntityError::NotUploaded)) => {}
                result => return Ok(result?),
            }
        }
        Err(EntityError::NotUploaded.into())
    }

    /// Returns the author entity and position of each record that an id or address refers to.
    pub(crate) async fn resolve_reference(
        &self,
        reference: &Reference,
    ) -> Result<Vec<(EntityId, RecordPosition)>, MosaicError> {
        if let Some(address) = reference.as_address() {
            let entity = author_entity(&address.author);
            let positions = |txn: &mut Transaction<'_>| {
                rules::positions_at_address(txn, reference, MAX_VERSIONS)
            };
            let positions = self.entities.read(&entity, self.timeout.deadline(), positions).await?;
            return Ok(positions.into_iter().map(|position| (entity.clone(), position)).collect());
        }
        let position = RecordPosition::from_id(reference);
        let ranges = [RowRange::single(record_key(&position))];
        let (mut responses, mut fallback) = (self.query_indexes(AUTHOR, &ranges)?, Ok(Vec::new()));
        // An unavailable shard must not delay or fail the lookup of a record that another shard
        // has.
        while let Some(response) = responses.next().await {
            match response.map(|mut found| found.pop()) {
                Ok(Some((_, entity))) => return Ok(vec![(entity, position)]),
                Ok(None) => {}
                Err(error) => fallback = Err(error),
            }
        }
        fallback
    }

    /// Removes the records that a reference names, limited to `only_entity` if given. Returns
    /// `true` if any record was removed.
    pub(crate) async fn remove_referenced(
        &self,
        reference: &Reference,
        only_entity: Option<&EntityId>,
        remove: fn(&mut Transaction<'_>, &RecordPosition, &Reference) -> Result<(), TxnError>,
    ) -> Result<bool, MosaicError> {
        let is_id = reference.as_address().is_none();
        let mut removed_any = false;
        loop {
            let found = match only_entity {
                // Bypass the index, because ephemeral records are not indexed.
                Some(only_entity) if is_id => {
                    vec![(only_entity.clone(), RecordPosition::from_id(reference))]
                }
                _ => self.resolve_reference(reference).await?,
            };
            let mut has_more = false;
            for (entity, position) in found {
                if only_entity.is_some_and(|only_entity| *only_entity != entity) {
                    continue;
                }
                let Some(found) = self.load_record(&entity, &position).await? else { continue };
                let address = found.record.address();
                let remove = |txn: &mut Transaction<'_>| remove(txn, &position, &address);
                let idempotency_key = self.entities.new_idempotency_key();
                self.entities
                    .transact(&entity, idempotency_key, self.timeout.deadline(), remove)
                    .await?;
                (removed_any, has_more) = (true, !is_id);
            }
            // An address may have more records than one lookup returns.
            if !has_more {
                return Ok(removed_any);
            }
        }
    }

    /// Erases all of a user's records that are no newer than `newest`.
    pub(crate) async fn erase_user_records(
        &self,
        user: &PublicKey,
        newest: RecordPosition,
    ) -> Result<(), MosaicError> {
        let (entity, mut from) = (author_entity(user), Some(Vec::new()));
        while let Some(start) = from {
            let erase_page =
                |txn: &mut Transaction<'_>| rules::erase_page(txn, user, newest, &start);
            from = self
                .entities
                .transact(
                    &entity,
                    self.entities.new_idempotency_key(),
                    self.timeout.deadline(),
                    erase_page,
                )
                .await?;
        }
        Ok(())
    }

    /// Loads the stored or ephemeral record at `position`. Returns `None` if the record no longer
    /// exists.
    pub(crate) async fn load_record(
        &self,
        entity: &EntityId,
        position: &RecordPosition,
    ) -> Result<Option<StoredRecord>, MosaicError> {
        let row = |txn: &mut Transaction<'_>| -> Result<Option<RecordRow>, TxnError> {
            let row = txn.get(record_key(position))?;
            if row.is_some() { Ok(row) } else { txn.get(ephemeral_key(&position.id())) }
        };
        match self.entities.read(entity, self.timeout.deadline(), row).await? {
            Some(row) => self.load_content(entity, position, row).await,
            None => Ok(None),
        }
    }

    /// Loads and parses the record that a row holds or refers to. Returns `None` if the record no
    /// longer exists.
    pub(crate) async fn load_content(
        &self,
        entity: &EntityId,
        position: &RecordPosition,
        RecordRow { content, received_ms, audience, .. }: RecordRow,
    ) -> Result<Option<StoredRecord>, MosaicError> {
        let bytes = match content {
            RecordContent::AtAuthor(AuthorKey(key)) => {
                return Box::pin(self.load_record(&author_entity(&PublicKey(key)), position)).await;
            }
            RecordContent::Inline(bytes) => bytes,
            RecordContent::Blob(blob) => {
                match self
                    .blob_service
                    .read(entity, &blob, 0..blob.bytes, self.timeout.deadline())
                    .await
                {
                    // Mosaic has no error for a single record, and a lost record must not fail
                    // every query that matches it.
                    Err(BlobError::Gone | BlobError::Lost) => return Ok(None),
                    read => read?,
                }
            }
        };
        let record = Record::parse(bytes).map_err(|_| EntityError::from(TxnError::Malformed))?;
        Ok(Some(StoredRecord { record, received_ms, audience }))
    }
}
