//! Read access control, and the cost of reads. Every code path that returns a record to a client
//! checks access here.

use std::sync::OnceLock;

use heliograph_cache::Cache;
use heliograph_cluster_api::entities::{RowRange, Transaction};
use heliograph_mosaic_wire::{PublicKey, Tag};
use heliograph_server::ClientAddr;
use tokio::sync::OnceCell;

use crate::{
    error::MosaicError,
    limits::{WORK_PER_READ, reserve_memory},
    records::{
        rows::{
            AUTHOR, Audience, AuthorKey, PositionRow, RecipientKey, RecordContent, RecordPosition,
            RecordRow, SCHEDULE_KEY, SubkeyRow, attestation_prefix, author_entity, revocation_key,
            subkey_key, timestamp_from_ms,
        },
        store::StoredRecord,
    },
    stores::Stores,
};

/// Maximum number of subkeys whose revocation status is cached during one request. This is more
/// than the number of signing keys in one page of records.
const MAX_CACHED_REVOCATIONS: usize = 64;
/// Number of key schedules (users' lists of subkeys) at which a subkey's user counts as ambiguous,
/// because a further schedule may be another user's. A subkey is normally in only one.
const MAX_SCHEDULE_LOOKUPS: usize = 64;
/// Number of bytes read from a shard that cost one unit of a client's read rate limit.
const BYTES_PER_WORK: usize = 1024;
/// Number of single-key shard lookups that count as one read toward a client's rate limit. One read
/// is the cost of reading one page of records.
pub(crate) const SHARD_LOOKUPS_PER_READ: usize = 8;

/// Cached revocation times, keyed by user and subkey.
type Revocations = Cache<(PublicKey, PublicKey), Option<SubkeyRow>>;

/// The identity of a client that reads records, with cached results of access checks. The caches
/// last for only one request, so the next request sees any newly revoked keys.
pub(crate) struct ReaderContext<'a> {
    pub(crate) stores: &'a Stores,
    /// The public key that the client has authenticated with.
    pub(crate) key: Option<&'a PublicKey>,
    /// The client's IP address. The reads count toward the rate limit of this address.
    addr: ClientAddr,
    /// The master key of the user on whose behalf the client reads. The client's own key may be a
    /// subkey of that user. Looked up on first use.
    user: OnceCell<Option<PublicKey>>,
    /// Created on first use, because most requests read no record that a subkey has signed.
    revocations: OnceLock<Box<Revocations>>,
}

impl<'a> ReaderContext<'a> {
    pub(crate) fn new(stores: &'a Stores, key: Option<&'a PublicKey>, addr: ClientAddr) -> Self {
        Self { stores, key, addr, user: OnceCell::new(), revocations: OnceLock::new() }
    }

    fn revocations(&self) -> &Revocations {
        self.revocations.get_or_init(|| {
            Box::new(Cache::with_capacity("mosaic_revocations", MAX_CACHED_REVOCATIONS))
        })
    }

    /// Counts `reads` read operations toward the rate limit of the client's IP address. Fails if
    /// the limit would be exceeded.
    pub(crate) fn charge_reads(&self, reads: usize) -> Result<(), MosaicError> {
        self.charge_work(reads.saturating_mul(WORK_PER_READ as usize))
    }

    /// Counts `work` cost units toward the rate limit. Call this before doing the work.
    ///
    /// Fails with [`MosaicError::RateLimited`] if the limit would be exceeded.
    pub(crate) fn charge_work(&self, work: usize) -> Result<(), MosaicError> {
        let is_allowed = self.stores.read_limiter.try_charge(&self.addr, work);
        is_allowed.then_some(()).ok_or(MosaicError::RateLimited)
    }

    /// Counts bytes that were already read toward the rate limit.
    ///
    /// The number of bytes is not known before the read, so this call may exceed the limit. The
    /// client's next read then fails.
    pub(crate) fn charge_bytes(&self, bytes: usize) {
        if bytes >= BYTES_PER_WORK {
            self.stores.read_limiter.overdraw(&self.addr, bytes / BYTES_PER_WORK);
        }
    }

    /// Counts one index lookup toward the rate limit. The lookup searches the index of every shard,
    /// so its cost grows with the number of shards.
    pub(crate) fn charge_index_lookup(&self) -> Result<(), MosaicError> {
        let shards = self.stores.cluster.entities.indexes(AUTHOR)?.len();
        self.charge_reads(shards.div_ceil(SHARD_LOOKUPS_PER_READ))
    }

    /// Returns `true` if the reader is allowed to read the record.
    pub(crate) async fn can_read(&self, stored: &StoredRecord) -> Result<bool, MosaicError> {
        let StoredRecord { record, received_ms, .. } = stored;
        // The record stays in memory while the lookups below wait for the cluster.
        let _memory = reserve_memory(record.bytes().len())?;
        if self.stores.blocklist.blocks_record(record) || !self.is_in_audience(stored).await? {
            return Ok(false);
        }
        if record.signer() == record.author() {
            return Ok(true);
        }
        // The record was signed by a subkey. Hide the record only if the author has revoked that
        // subkey. Merely removing a subkey from the author's list does not hide the record, because
        // the subkey was valid when the record arrived.
        let signer = self.load_revocation(record.author(), record.signer()).await?;
        Ok(signer.is_none_or(|signer| signer.is_valid_for(record.timestamp(), *received_ms)))
    }

    /// Returns `true` if a list entry refers to a record whose id or author an operator has hidden.
    /// Unlike [`Self::can_read`], this check does not need the record's content.
    pub(crate) fn is_hidden_entry(&self, position: &RecordPosition, row: &RecordRow) -> bool {
        let RecordContent::AtAuthor(AuthorKey(author)) = row.content else { return false };
        self.stores.blocklist.blocks_record_id(&PublicKey(author), position.id())
    }

    /// Returns the master key of the user on whose behalf the client reads, or `None` if the client
    /// is not authenticated, or if its key claims to belong to several users.
    ///
    /// A subkey represents a user if the user's current key schedule authorizes it, and contains
    /// its signed statement that it belongs to that user. Any other key is treated as a master key.
    pub(crate) async fn resolve_user(&self) -> Result<Option<PublicKey>, MosaicError> {
        let Some(key) = self.key else { return Ok(None) };
        let resolve = || async {
            self.charge_index_lookup()?;
            let Stores { cluster, records, .. } = self.stores;
            let range = RowRange::with_prefix(&attestation_prefix(key), MAX_SCHEDULE_LOOKUPS);
            let schedules = records.scan_indexes(AUTHOR, &[range]).await?;
            if let Some((_, user)) = schedules.first() {
                // Only a holder of the subkey can cause this, and one of the users may be a thief.
                if schedules.len() >= MAX_SCHEDULE_LOOKUPS
                    || schedules.iter().any(|(_, other)| other != user)
                {
                    return Ok(None);
                }
                // Anyone can submit an older schedule, so its attestations must not count.
                let attests = |PositionRow(current)| {
                    schedules.iter().any(|(it, _)| RecordPosition::from_key(it) == Some(current))
                };
                let read = |txn: &mut Transaction<'_>| {
                    let is_attested = txn.get(SCHEDULE_KEY)?.is_some_and(attests);
                    Ok(txn.get(subkey_key(key))?.filter(|_| is_attested))
                };
                let subkey = cluster.read(user, read).await?;
                let now = timestamp_from_ms(cluster.env.clock.wall_ms());
                if subkey.is_some_and(|SubkeyRow(valid_until)| now.0 < valid_until) {
                    return Ok(Some(user.key.as_str().parse().unwrap_or(*key)));
                }
            }
            Ok::<_, MosaicError>(Some(*key))
        };
        Ok(*self.user.get_or_try_init(resolve).await?)
    }

    async fn is_in_audience(&self, stored: &StoredRecord) -> Result<bool, MosaicError> {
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
        Ok(includes(self.key) || includes(self.resolve_user().await?.as_ref()))
    }

    async fn load_revocation(
        &self,
        user: PublicKey,
        key: PublicKey,
    ) -> Result<Option<SubkeyRow>, MosaicError> {
        if let Some(cached) = self.revocations().get(&(user, key)) {
            return Ok(cached);
        }
        self.charge_reads(1)?;
        let read = |txn: &mut Transaction<'_>| txn.get::<SubkeyRow>(revocation_key(&key));
        let read = self.stores.cluster.read(&author_entity(&user), read).await?;
        self.revocations().insert((user, key), read);
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::cluster::Cluster;

    #[tokio::test]
    async fn full_revocation_cache_keeps_frequent_signer() {
        let cluster = Cluster::new(heliograph_testkit::cluster(), Duration::ZERO);
        let stores = Stores::new(cluster, &Default::default());
        let client_addr = std::net::IpAddr::from([192, 0, 2, 1]).into();
        let (reader, user) = (ReaderContext::new(&stores, None, client_addr), PublicKey([0; 32]));
        for seed in 0..=u8::MAX {
            reader.revocations().insert((user, PublicKey([seed; 32])), None);
            assert!(reader.revocations().get(&(user, user)).is_some());
        }
        assert_eq!(reader.revocations().len(), MAX_CACHED_REVOCATIONS);
    }
}
