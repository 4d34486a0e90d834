//! Read access control. Every code path that returns a record to a client checks access here.

use std::sync::{Arc, OnceLock};

use heliograph_cache::Cache;
use heliograph_cluster_api::{
    ClusterServices, Env,
    entities::{Entities, RowRange, Transaction},
};
use heliograph_mosaic_wire::{PublicKey, Tag};
use heliograph_server::ClientAddr;
use tokio::sync::OnceCell;

use crate::{
    blocklist::Blocklist,
    config::MosaicConfig,
    error::MosaicError,
    limits::read::ReadLimiter,
    records::{
        rows::{
            AUTHOR, Audience, AuthorKey, RecipientKey, RecordContent, RecordPosition, RecordRow,
            SubkeyRow, attestation_prefix, author_entity, revocation_key, subkey_key,
            timestamp_from_ms,
        },
        store::{RecordStore, StoredRecord},
    },
    timeout::ClusterTimeout,
};

/// Maximum number of subkeys whose revocation status is cached during one request. This is more
/// than the number of signing keys in one page of records.
const MAX_CACHED_REVOCATIONS: usize = 64;
/// Maximum number of key schedules (users' lists of subkeys) to read when looking for the user who
/// owns a subkey. A small number is enough, because a legitimate subkey belongs to only one user.
const MAX_SCHEDULE_LOOKUPS: usize = 4;

/// Cached revocation times, keyed by user and subkey.
type Revocations = Cache<(PublicKey, PublicKey), Option<SubkeyRow>>;

/// The identity of a client that reads records, with cached results of access checks. The caches
/// last for only one request, so the next request sees any newly revoked keys.
pub(crate) struct ReaderContext<'a> {
    /// The public key that the client has authenticated with.
    pub(crate) key: Option<&'a PublicKey>,
    /// The client's IP address. The reads count toward the rate limit of this address.
    pub(crate) client_addr: &'a ClientAddr,
    /// The master key of the user on whose behalf the client reads. The client's own key may be a
    /// subkey of that user. Looked up on first use.
    user: OnceCell<PublicKey>,
    /// Created on first use, because most requests read no record that a subkey has signed.
    revocations: OnceLock<Box<Revocations>>,
}

impl<'a> ReaderContext<'a> {
    pub(crate) fn new(key: Option<&'a PublicKey>, client_addr: &'a ClientAddr) -> Self {
        Self { key, client_addr, user: OnceCell::new(), revocations: OnceLock::new() }
    }

    fn revocations(&self) -> &Revocations {
        self.revocations.get_or_init(|| {
            Box::new(Cache::with_capacity("mosaic_revocations", MAX_CACHED_REVOCATIONS))
        })
    }
}

/// Decides which records a client may read.
pub(crate) struct AccessControl {
    entities: Entities,
    env: Env,
    timeout: ClusterTimeout,
    read_limiter: Arc<ReadLimiter>,
    blocklist: Arc<Blocklist>,
    records: Arc<RecordStore>,
}

impl AccessControl {
    pub(crate) fn new(
        cluster: &ClusterServices,
        config: &MosaicConfig,
        read_limiter: &Arc<ReadLimiter>,
        blocklist: &Arc<Blocklist>,
        records: &Arc<RecordStore>,
    ) -> Self {
        Self {
            entities: cluster.entities.clone(),
            env: cluster.env.clone(),
            timeout: ClusterTimeout(config.cluster_timeout),
            read_limiter: Arc::clone(read_limiter),
            blocklist: Arc::clone(blocklist),
            records: Arc::clone(records),
        }
    }

    /// Returns `true` if the reader is allowed to read the record.
    pub(crate) async fn can_read(
        &self,
        reader: &ReaderContext<'_>,
        stored: &StoredRecord,
    ) -> Result<bool, MosaicError> {
        let StoredRecord { record, received_ms, .. } = stored;
        if self.blocklist.blocks_record(record) || !self.is_in_audience(reader, stored).await? {
            return Ok(false);
        }
        if record.signer() == record.author() {
            return Ok(true);
        }
        // The record was signed by a subkey. Hide the record only if the author has revoked that
        // subkey. Merely removing a subkey from the author's list does not hide the record, because
        // the subkey was valid when the record arrived.
        let signer = self.load_revocation(reader, record.author(), record.signer()).await?;
        Ok(signer.is_none_or(|signer| signer.is_valid_for(record.timestamp(), *received_ms)))
    }

    /// Returns `true` if a list entry refers to a record whose id or author an operator has hidden.
    /// Unlike [`Self::can_read`], this check does not need the record's content.
    pub(crate) fn is_hidden_entry(&self, position: &RecordPosition, row: &RecordRow) -> bool {
        let RecordContent::AtAuthor(AuthorKey(author)) = row.content else { return false };
        self.blocklist.blocks_record_id(&PublicKey(author), position.id())
    }

    /// Returns the master key of the user on whose behalf the client reads, or `None` if the client
    /// is not authenticated.
    ///
    /// A subkey represents a user if the user has authorized it and the subkey has signed a
    /// statement that it belongs to that user. Any other key is treated as a user's master key.
    pub(crate) async fn resolve_user(
        &self,
        reader: &ReaderContext<'_>,
    ) -> Result<Option<PublicKey>, MosaicError> {
        let Some(key) = reader.key else { return Ok(None) };
        let resolve = || async {
            self.read_limiter.charge_index_lookup(reader.client_addr)?;
            let schedules = self
                .records
                .scan_indexes(
                    AUTHOR,
                    &[RowRange::with_prefix(&attestation_prefix(key), MAX_SCHEDULE_LOOKUPS)],
                )
                .await?;
            for (_, user) in schedules.iter().take(MAX_SCHEDULE_LOOKUPS) {
                let read = |txn: &mut Transaction<'_>| txn.get::<SubkeyRow>(subkey_key(key));
                let authorization = self.entities.read(user, self.timeout.deadline(), read).await?;
                if authorization.is_some_and(|SubkeyRow(valid_until)| {
                    timestamp_from_ms(self.env.clock.wall_ms()).0 < valid_until
                }) {
                    return Ok(user.key.as_str().parse().unwrap_or(*key));
                }
            }
            Ok::<_, MosaicError>(*key)
        };
        Ok(Some(*reader.user.get_or_try_init(resolve).await?))
    }

    async fn is_in_audience(
        &self,
        reader: &ReaderContext<'_>,
        stored: &StoredRecord,
    ) -> Result<bool, MosaicError> {
        let StoredRecord { record, audience, recipients, .. } = stored;
        let includes = |key: Option<&PublicKey>| match audience {
            Audience::ByKind => match recipients {
                Some(recipients) => {
                    key.is_some_and(|key| recipients.contains(&RecipientKey(key.0)))
                }
                None => record.is_readable_by(key),
            },
            Audience::Participants | Audience::Unapproved => {
                let mut participants =
                    record.tags().filter_map(Tag::as_notify).chain([record.author()]);
                participants.any(|user| key == Some(&user))
            }
        };
        Ok(includes(reader.key) || includes(self.resolve_user(reader).await?.as_ref()))
    }

    async fn load_revocation(
        &self,
        reader: &ReaderContext<'_>,
        user: PublicKey,
        key: PublicKey,
    ) -> Result<Option<SubkeyRow>, MosaicError> {
        if let Some(cached) = reader.revocations().get(&(user, key)) {
            return Ok(cached);
        }
        self.read_limiter.charge_reads(reader.client_addr, 1)?;
        let read = |txn: &mut Transaction<'_>| txn.get::<SubkeyRow>(revocation_key(&key));
        let read = self.entities.read(&author_entity(&user), self.timeout.deadline(), read).await?;
        reader.revocations().insert((user, key), read);
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_revocation_cache_keeps_frequent_signer() {
        let client_addr = std::net::IpAddr::from([192, 0, 2, 1]).into();
        let (reader, user) = (ReaderContext::new(None, &client_addr), PublicKey([0; 32]));
        for seed in 0..=u8::MAX {
            reader.revocations().insert((user, PublicKey([seed; 32])), None);
            assert!(reader.revocations().get(&(user, user)).is_some());
        }
        assert_eq!(reader.revocations().len(), MAX_CACHED_REVOCATIONS);
    }
}
