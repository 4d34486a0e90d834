//! Quota for files sent to an unregistered device id.
//!
//! A mailbox only sees the small messages that announce files. This module adds up the file sizes,
//! so that the total stays within the quota for unregistered ids.

use std::{collections::BTreeMap, time::Duration};

use heliograph_cluster_api::{
    Feature, QuotaCheck, RelayError,
    entities::{
        EntityHandler, EntityId, EntityKind, EntityMessage, HandlerError, Row, Transaction,
        TxnError,
    },
};
use heliograph_server::Problem;
use serde::{Deserialize, Serialize};

use super::store::FileStore;

/// Entity kind that tracks the files waiting for one unregistered id. The key is a keyed hash, so
/// it does not reveal the id.
const UNREGISTERED_QUOTA_KIND: EntityKind = EntityKind(19);
/// Maximum number of files per unregistered id. This many entries use about one sixth of the
/// maximum row size.
const MAX_FILES: usize = 256;
/// Maximum number of quota checks for a file that races with other uploads. It equals the default
/// number of messages that may wait for an unregistered id.
const MAX_ATTEMPTS: usize = 32;

/// Sizes in bytes of the files counted against the quota, by file id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ChargedFiles(BTreeMap<String, u64>);
impl Row for ChargedFiles {}

/// Timer message that releases the quota used by the file with this id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct FileExpired(String);
impl Row for FileExpired {}

/// Counts a file against the quota for the `retention` period. Returns `false` without counting it
/// if another file was added since `checked` was read.
fn try_charge(
    txn: &mut Transaction<'_>,
    (file, bytes): (&str, u64),
    checked: &ChargedFiles,
    retention: Duration,
) -> Result<bool, TxnError> {
    let ChargedFiles(mut files) = txn.get("")?.unwrap_or_default();
    if files.keys().any(|other| other != file && !checked.0.contains_key(other)) {
        return Ok(false);
    }
    files.insert(file.to_owned(), bytes);
    txn.put("", &ChargedFiles(files));
    txn.set_timer(file, retention, &FileExpired(file.to_owned()));
    Ok(true)
}

fn release(txn: &mut Transaction<'_>, file: &str) -> Result<(), TxnError> {
    let ChargedFiles(mut files) = txn.get("")?.unwrap_or_default();
    files.remove(file);
    match files.is_empty() {
        true => txn.delete(""),
        false => txn.put("", &ChargedFiles(files)),
    }
    Ok(())
}

/// Entity handler that releases an unregistered id's quota when a file expires.
pub(crate) struct UnregisteredQuota;

impl EntityHandler for UnregisteredQuota {
    fn kind(&self) -> EntityKind {
        UNREGISTERED_QUOTA_KIND
    }

    fn on_message(
        &self,
        txn: &mut Transaction<'_>,
        message: &EntityMessage,
    ) -> Result<(), HandlerError> {
        let FileExpired(file) = message.decode()?;
        Ok(release(txn, &file)?)
    }
}

impl FileStore {
    /// Counts a complete file against its recipient's quota for up to `ttl`, if the recipient is
    /// unregistered. Cancelling the file does not release the quota.
    ///
    /// # Errors
    /// Returns the same problem as for a message that exceeds the mailbox quota.
    pub(super) async fn charge_unregistered_quota(
        &self,
        file: &EntityId,
        quota_check: QuotaCheck,
        ttl: Duration,
    ) -> Result<(), Problem> {
        let Some(recipient) = &quota_check.recipient else { return Ok(()) };
        if !self.entities.has_feature(Feature::UnregisteredFileQuota)
            || self.relay.device(recipient, self.deadline()).await?.is_some()
        {
            return Ok(());
        }
        let name = self.entities.derive_idempotency_key(recipient.as_str(), "awaited")?;
        let entity = EntityId::new(UNREGISTERED_QUOTA_KIND, &hex::encode(name.0))
            .expect("a hex digest fits in an entity key");
        let (file, bytes) = (file.key.as_str(), quota_check.bytes);
        for _ in 0..MAX_ATTEMPTS {
            let read = |txn: &mut Transaction<'_>| txn.get::<ChargedFiles>("");
            let others =
                self.entities.read(&entity, self.deadline(), read).await?.unwrap_or_default();
            if others.0.contains_key(file) {
                return Ok(());
            }
            if others.0.len() >= MAX_FILES {
                return Err(RelayError::MailboxFull.into());
            }
            let total =
                QuotaCheck { bytes: bytes + others.0.values().sum::<u64>(), ..quota_check.clone() };
            let retention = ttl.min(self.relay.check_quota(total, self.deadline()).await?);
            let op = |txn: &mut Transaction<'_>| try_charge(txn, (file, bytes), &others, retention);
            if self
                .entities
                .transact(&entity, self.entities.new_idempotency_key(), self.deadline(), op)
                .await?
            {
                return Ok(());
            }
        }
        Err(RelayError::Overloaded.into())
    }
}

#[cfg(test)]
mod tests {
    use heliograph_testkit::TestEntity;

    use super::*;

    #[test]
    fn charge_fails_on_stale_check_and_can_be_released() {
        let mut entity = TestEntity::new(EntityId::new(UNREGISTERED_QUOTA_KIND, "x").unwrap());
        let (empty, single) =
            (ChargedFiles::default(), ChargedFiles([("a".to_owned(), 10)].into()));
        let mut charge = |file, checked| {
            entity.transact(|txn| try_charge(txn, file, checked, Duration::from_secs(1))).unwrap().0
        };
        assert!(charge(("a", 10), &empty) && charge(("a", 10), &empty));
        assert!(!charge(("b", 5), &empty), "a charge based on a stale quota check should fail");
        assert!(charge(("b", 5), &single));
        for (file, remaining) in [("b", Some(single)), ("a", None)] {
            entity.transact(|txn| release(txn, file)).unwrap();
            assert_eq!(entity.get::<ChargedFiles>("").unwrap(), remaining);
        }
    }
}
