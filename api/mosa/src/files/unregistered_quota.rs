//! Files for an id that nobody registered. Its mailbox sees only the messages that tell of them: what they take is counted
//! here, so that all of them together are no more than may wait for such an id.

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

/// What waits in files for such an id: an entity each, under a name that says nothing of it.
const UNREGISTERED_QUOTA_KIND: EntityKind = EntityKind(19);
/// Files that are counted, however small: a sixth of a row.
const MAX_FILES: usize = 256;
/// How often a file is judged anew because another one was counted meanwhile: as many as may wait, unless operators say more.
const MAX_ATTEMPTS: usize = 32;

/// Bytes by the ids of files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ChargedFiles(BTreeMap<String, u64>);
impl Row for ChargedFiles {}

/// The time of this file is over.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct FileExpired(String);
impl Row for FileExpired {}

/// Counts a file for so long, if the others are still those beside which it was judged. Answers whether it is counted.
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

/// See the module.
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
    /// Counts a whole file that waits for `ttl` at most, if its recipient is such an id. One that is taken back counts on.
    ///
    /// # Errors
    /// As a message is refused for which there is no room.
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
        let entity =
            EntityId::new(UNREGISTERED_QUOTA_KIND, &hex::encode(name.0)).expect("it is short");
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
    use heliograph_cluster_api::entities::TestEntity;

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
        assert!(!charge(("b", 5), &empty), "it was judged before the other one came");
        assert!(charge(("b", 5), &single));
        for (file, remaining) in [("b", Some(single)), ("a", None)] {
            entity.transact(|txn| release(txn, file)).unwrap();
            assert_eq!(entity.get::<ChargedFiles>("").unwrap(), remaining);
        }
    }
}
