//! The stored form of a blob and its owners. An owner is a user who has uploaded the blob.
//!
//! Each blob is an entity keyed by its hash. The blob is deleted when its last owner is removed.
//! The table shows each row's key, with sizes in bytes, and its value:
//!
//! ```text
//! (empty key)      Blob
//! l                Lease, if the blob was uploaded without a key
//! o  key (32)      Origin of an owner, indexed by the owner's key and the hex hash
//! ```

use std::time::Duration;

use bytes::Bytes;
use heliograph_cluster_api::{
    entities::{Deletion, EntityHandler, EntityId, EntityKind, OnDeletion, Transaction, TxnError},
    model::{Blob, UploadedBlob},
};
use heliograph_mosaic_wire::PublicKey;
use serde::{Deserialize, Serialize};

use crate::{
    anonymous_lease::{Expiry, Lease, blob_cost},
    origin::{Origin, OriginFilter},
};

/// The entity kind that stores one blob and its owners.
pub(crate) const BLOB: EntityKind = EntityKind(35);
/// Placeholder key that is stored as a blob's owner if the uploader is not authenticated, or if the
/// blob already has too many owners. No client has this key.
pub(crate) const ANONYMOUS_OWNER: PublicKey = PublicKey([0; 32]);
/// Maximum number of users that are stored as owners (uploaders) of one blob. Further uploaders
/// share the placeholder `ANONYMOUS_OWNER`.
pub(super) const MAX_OWNERS: usize = 16;
/// The same limit for a user that an operator has added, whose own row protects the blob from
/// prunes. Strangers cannot reach this limit, and one transaction can still remove all owners.
pub(super) const MAX_OWNERS_WITH_ADDED: usize = 256;
/// Key of the row that stores when an anonymous upload of the blob expires. At that time,
/// [`ANONYMOUS_OWNER`] is removed from the blob's owners. If the row is missing, that owner is
/// permanent.
const LEASE_KEY: &[u8] = b"l";

/// The entity handler that expires anonymous blobs when their timers fire.
pub(crate) const BLOB_HANDLER: EntityHandler = EntityHandler {
    kind: BLOB,
    name: "Mosaic blobs",
    is_large: false,
    on_deletion: OnDeletion::Run(prune_owners),
    on_message: |txn, message| {
        if message.decode::<Expiry>()?.check_expired(txn)?.is_some() {
            remove_owners(txn, Some(&ANONYMOUS_OWNER))?;
        }
        Ok(())
    },
};

pub(crate) fn blob_entity(hash: &[u8; 32]) -> EntityId {
    EntityId::new(BLOB, &hex::encode(hash)).expect("64 hex digits are a valid entity key")
}

/// Returns the hash of the blob that `entity` stores.
pub(crate) fn blob_hash(entity: &EntityId) -> Option<[u8; 32]> {
    hex::FromHex::from_hex(entity.key.as_str()).ok()
}

pub(crate) fn load_owners(txn: &mut Transaction<'_>) -> Result<Vec<PublicKey>, TxnError> {
    let rows = txn.scan::<Origin>(b"o", b"p", usize::MAX)?;
    Ok(rows.iter().filter_map(|(key, _)| key.last_chunk().copied().map(PublicKey)).collect())
}

/// Returns the origin of the uploads of `owner`, or `None` if that user does not own the blob.
pub(crate) fn owner_origin(
    txn: &mut Transaction<'_>,
    owner: &PublicKey,
) -> Result<Option<Origin>, TxnError> {
    txn.get(owner_keys(txn, owner).0)
}

/// Returns `true` if `owner` is the placeholder for users beyond the limit. Their origins are unknown.
pub(crate) fn stands_for_users(
    txn: &mut Transaction<'_>,
    owner: &PublicKey,
) -> Result<bool, TxnError> {
    Ok(*owner == ANONYMOUS_OWNER && txn.get::<Lease>(LEASE_KEY)?.is_none())
}

/// Returns the two keys that record a user as an owner of the blob. The first is a row key in the
/// blob's entity. The second is a key in the shard's index, which lists blobs by owner.
fn owner_keys(txn: &Transaction<'_>, PublicKey(owner): &PublicKey) -> (Vec<u8>, Vec<u8>) {
    ([b"o", &owner[..]].concat(), [owner, txn.entity().key.as_str().as_bytes()].concat())
}

/// The outcome of [`add_owner`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum AddOutcome {
    Created,
    Existed,
    /// The upload stored no data because the blob existed, but the blob has been deleted since.
    Deleted,
    /// The blob is private and has too many owners. The placeholder would give no access.
    Full,
}

/// Records an uploader as an owner of a blob, under its own key if there are fewer than
/// `max_owners`.
pub(super) fn add_owner(
    txn: &mut Transaction<'_>,
    (owner, max_owners): (PublicKey, usize),
    retention: Option<Duration>,
    uploaded: Option<&UploadedBlob>,
    is_public: bool,
) -> Result<AddOutcome, TxnError> {
    let owners = load_owners(txn)?;
    let has_own_row = owners.len() < max_owners || owners.contains(&owner);
    if !has_own_row && !is_public {
        return Ok(AddOutcome::Full);
    }
    if owners.is_empty() {
        let Some(uploaded) = uploaded else { return Ok(AddOutcome::Deleted) };
        txn.put_blob("", uploaded, |blob| blob);
    }
    if let Some(retention) = retention {
        // Set or renew the expiry time of this anonymous upload. As an exception, set no expiry
        // time if `ANONYMOUS_OWNER` already owns the blob permanently. An upload must not make a
        // permanent blob expire.
        if !owners.contains(&ANONYMOUS_OWNER) || txn.get::<Lease>(LEASE_KEY)?.is_some() {
            let blob = txn.get::<Blob>("")?.ok_or(TxnError::Malformed)?;
            Lease::grant(txn, LEASE_KEY, blob_cost(blob.bytes), Bytes::new(), retention)?;
        }
    } else if !has_own_row {
        // The blob already has the maximum number of owners, so the shared placeholder
        // `ANONYMOUS_OWNER` is stored instead of this user. The placeholder's ownership normally
        // expires, but a user's upload must not, so remove the expiry time.
        Lease::release(txn, LEASE_KEY)?;
    }
    let (row_key, index_key) = owner_keys(txn, if has_own_row { &owner } else { &ANONYMOUS_OWNER });
    let origin = match txn.get::<Origin>(&row_key)? {
        Some(origin) => origin.updated(txn),
        None => {
            txn.index(index_key);
            Origin::new(txn)?
        }
    };
    txn.put(row_key, &origin);
    Ok(if owners.is_empty() { AddOutcome::Created } else { AddOutcome::Existed })
}

/// Removes the user `only` from the blob's owners, or removes all owners if `only` is `None`.
/// Deletes the blob if no owner remains.
pub(crate) fn remove_owners(
    txn: &mut Transaction<'_>,
    only: Option<&PublicKey>,
) -> Result<(), TxnError> {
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

/// Removes the owners whose rows are among `keys`, if `deletion` selects their origin.
fn prune_owners(
    txn: &mut Transaction<'_>,
    deletion: &Deletion,
    keys: &[Bytes],
) -> Result<(), TxnError> {
    let Some(filter) = OriginFilter::from_deletion(deletion) else { return Ok(()) };
    for owner in keys.iter().filter_map(|key| key.last_chunk().copied().map(PublicKey)) {
        if !filter.excludes(owner_origin(txn, &owner)?, txn)? {
            remove_owners(txn, Some(&owner))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use heliograph_cluster_api::entities::{
        ChangeSet, EntityMessage, OutboxMessage, decode, encode,
    };
    use heliograph_testkit::TestEntity;

    use super::*;
    use crate::anonymous_lease::UsageChange;

    const DAY: Duration = Duration::from_secs(24 * 60 * 60);
    const DAY_MS: u64 = DAY.as_secs() * 1000;
    const COST: i64 = 1_512;

    /// A test blob of 1,000 bytes, and the number of bytes that it currently counts toward the
    /// quota for anonymous data.
    struct TestBlob(TestEntity, i64);

    impl TestBlob {
        fn new() -> Self {
            Self(TestEntity::new(blob_entity(&[1; 32])), 0)
        }

        fn record_ledger_delta(&mut self, change: &ChangeSet) {
            for message in &change.outbox {
                let OutboxMessage::Entity(_, body) = message else { panic!("{message:?}") };
                self.1 += decode::<UsageChange>(body).unwrap().1;
            }
        }

        fn upload(&mut self, owner: PublicKey, retention: Option<Duration>) {
            let blob = Blob { id: [0; 16], key: [0; 32], bytes: 1_000 };
            let blob =
                UploadedBlob { blob, root: [0; 32], replicas: Vec::new(), child_shard: None };
            let (_, change) = self
                .0
                .transact(|txn| add_owner(txn, (owner, MAX_OWNERS), retention, Some(&blob), true))
                .unwrap();
            assert!(change.timers.iter().all(|timer| timer.name == LEASE_KEY));
            self.record_ledger_delta(&change);
        }

        /// Advances the test clock by `ms`, fires the blob's expiry timer, and returns the owners
        /// that the blob still has.
        fn owners_after(&mut self, ms: u64) -> Vec<PublicKey> {
            self.0.now_ms += ms;
            let message =
                EntityMessage::new(blob_entity(&[1; 32]), encode(&Expiry(LEASE_KEY.into())));
            let ((), change) =
                self.0.transact(|txn| (BLOB_HANDLER.on_message)(txn, &message)).unwrap();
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

    /// An earlier date would let a withdrawal from before the upload delete the blob.
    #[test]
    fn upload_after_downtime_has_the_date_of_the_wall_clock() {
        let (mut blob, user) = (TestBlob::new(), PublicKey([1; 32]));
        blob.0.offsets.jump_ms = DAY_MS.cast_signed();
        blob.upload(user, None);
        let origin = blob.0.transact(|txn| owner_origin(txn, &user)).unwrap().0.unwrap();
        assert_eq!(origin.first_seen.date_ms, blob.0.now_ms + DAY_MS);
    }

    #[test]
    fn anonymous_upload_does_not_expire_other_claims() {
        let user = PublicKey([1; 32]);
        // Check that an anonymous upload does not make a permanent blob expire. In the first case,
        // a user owns the blob. In the second, `ANONYMOUS_OWNER` owns it without an expiry time, as
        // after too many users have uploaded it.
        for owner in [user, ANONYMOUS_OWNER] {
            let mut blob = TestBlob::new();
            blob.upload(owner, None);
            blob.upload(ANONYMOUS_OWNER, Some(DAY));
            assert_eq!((blob.owners_after(DAY_MS), blob.1), (vec![owner], 0));
        }
    }

    #[test]
    fn private_blob_refuses_owner_beyond_limit() {
        let mut blob = TestBlob::new();
        (1..=16).for_each(|seed| blob.upload(PublicKey([seed; 32]), None));
        for (seed, expected) in [(17, AddOutcome::Full), (16, AddOutcome::Existed)] {
            let owner = PublicKey([seed; 32]);
            let added =
                blob.0.transact(|txn| add_owner(txn, (owner, MAX_OWNERS), None, None, false));
            assert_eq!(added.unwrap().0, expected);
        }
        assert_eq!(blob.0.transact(load_owners).unwrap().0.len(), MAX_OWNERS);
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
