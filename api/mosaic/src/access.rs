//! Who gets which record. Every way out asks here.

use std::collections::BTreeMap;

use heliograph_cluster_api::entities::{RowRange, Transaction};
use heliograph_mosaic_wire::{PublicKey, Tag};
use heliograph_server::ClientAddr;
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use crate::{
    records::{
        rows::{
            AUTHOR, Audience, SubkeyRow, attestation_prefix, author_entity, revocation_key,
            subkey_key,
        },
        store::{MosaicError, StoredRecord},
    },
    state::MosaicState,
};

/// Keys of which a reader remembers whether they are revoked: a page has fewer.
const MAX_CACHED_REVOCATIONS: usize = 64;
/// Key schedules that are looked at for the user of a key: an honest one is in those of one user.
const MAX_SCHEDULE_LOOKUPS: usize = 4;

/// Who asks, for as long as one question takes: the next one meets what was revoked meanwhile.
pub(crate) struct ReaderContext<'a> {
    /// The key that they have shown to have.
    pub(crate) key: Option<&'a PublicKey>,
    /// Who pays for looking.
    pub(crate) client_addr: &'a ClientAddr,
    /// Whose key that is, once somebody wanted to know.
    user: OnceCell<PublicKey>,
    /// Since when which user has revoked which key.
    revocations: Mutex<BTreeMap<(PublicKey, PublicKey), Option<SubkeyRow>>>,
}

impl<'a> ReaderContext<'a> {
    pub(crate) fn new(key: Option<&'a PublicKey>, client_addr: &'a ClientAddr) -> Self {
        Self { key, client_addr, user: OnceCell::new(), revocations: Mutex::default() }
    }
}

impl MosaicState {
    /// Whether the reader gets this record.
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
        // A key that is just listed no more was good when this came.
        let signer = self.load_revocation(reader, record.author(), record.signer()).await?;
        Ok(signer.is_none_or(|signer| signer.is_valid_for(record.timestamp(), *received_ms)))
    }

    /// The user whom the reader's key acts for: where each of both says so of the other. Else it is a user itself.
    pub(crate) async fn resolve_user(
        &self,
        reader: &ReaderContext<'_>,
    ) -> Result<Option<PublicKey>, MosaicError> {
        let Some(key) = reader.key else { return Ok(None) };
        let resolve = || async {
            self.charge_index_lookup(reader.client_addr)?;
            let schedules = self
                .scan_indexes(
                    AUTHOR,
                    &[RowRange::with_prefix(&attestation_prefix(key), MAX_SCHEDULE_LOOKUPS)],
                )
                .await?;
            for (_, user) in schedules.iter().take(MAX_SCHEDULE_LOOKUPS) {
                let read = |txn: &mut Transaction<'_>| txn.get::<SubkeyRow>(subkey_key(key));
                let authorization = self.entities.read(user, self.deadline(), read).await?;
                if authorization.is_some_and(|SubkeyRow(valid_until)| self.now().0 < valid_until) {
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
        let StoredRecord { record, audience, .. } = stored;
        let includes = |key: Option<&PublicKey>| match audience {
            Audience::ByKind => record.is_readable_by(key),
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
        if let Some(cached) = reader.revocations.lock().get(&(user, key)) {
            return Ok(*cached);
        }
        self.charge_reads(reader.client_addr, 1)?;
        let read = |txn: &mut Transaction<'_>| txn.get::<SubkeyRow>(revocation_key(&key));
        let read = self.entities.read(&author_entity(&user), self.deadline(), read).await?;
        let mut cached = reader.revocations.lock();
        if cached.len() >= MAX_CACHED_REVOCATIONS {
            cached.clear();
        }
        cached.insert((user, key), read);
        Ok(read)
    }
}
