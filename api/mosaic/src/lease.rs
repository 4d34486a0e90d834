//! Leases on anonymous data, and the ledger that adds up their cost.
//!
//! An anonymous record or blob has a [`Lease`] row and a timer in its own entity. The change that
//! creates or deletes the row also sends the difference to the ledger. Messages between entities
//! are received exactly once, so the ledger converges on the sum of all leases.
//!
//! Leases are only created once [`Feature::MosaicExpiry`](heliograph_cluster_api::Feature) is on.

use std::time::Duration;

use bytes::Bytes;
use heliograph_cluster_api::entities::{
    EntityHandler, EntityId, EntityKind, EntityMessage, HandlerError, Row, Transaction, TxnError,
};
use heliograph_mosaic_wire::Record;
use serde::{Deserialize, Serialize};

/// The kind of the ledger. Its only row, at the empty key, is the total in bytes.
const LEDGER: EntityKind = EntityKind(38);
/// The approximate size of the rows and index entries that an item, or one of its tags, adds.
/// Without it, millions of tiny items would fit in the quota.
const OVERHEAD_BYTES: u64 = 512;

/// The lease on one anonymous record or blob.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Lease {
    /// The shard time at which the item expires, in milliseconds since the Unix epoch.
    expires_ms: u64,
    /// The calendar date at which the item expires. The date passes before `expires_ms` only after
    /// a confirmed clock jump.
    expiry_date_ms: u64,
    /// The bytes that count against the quota.
    cost: u64,
    /// The address of a record. Empty for a blob.
    pub(crate) address: Bytes,
    /// The entities that index a record's tags. A large record's own row does not name them.
    pub(crate) tag_entities: Vec<EntityId>,
}
impl Row for Lease {}

/// The message of a lease's timer. It holds the key of the lease's row.
#[derive(Serialize, Deserialize)]
pub(crate) struct Expiry(pub(crate) Bytes);
impl Row for Expiry {}

/// The handler of the ledger's messages, each of which is a number of bytes to add.
pub(crate) struct LedgerHandler;

impl EntityHandler for LedgerHandler {
    fn kind(&self) -> EntityKind {
        LEDGER
    }

    fn on_message(
        &self,
        txn: &mut Transaction<'_>,
        message: &EntityMessage,
    ) -> Result<(), HandlerError> {
        txn.increment("", message.decode()?, i64::MIN..=i64::MAX);
        Ok(())
    }
}

/// Returns the cluster's only ledger.
pub(crate) fn ledger_entity() -> EntityId {
    EntityId::new(LEDGER, "anonymous").expect("a constant ASCII word is a valid entity key")
}

/// Reads the ledger's total, in bytes.
pub(crate) fn total(txn: &mut Transaction<'_>) -> Result<u64, TxnError> {
    Ok(txn.get::<i64>("")?.map_or(0, |total| total.max(0).cast_unsigned()))
}

/// Returns the bytes that a record counts against the quota.
pub(crate) fn record_cost(record: &Record) -> u64 {
    record.bytes().len() as u64 + OVERHEAD_BYTES * (1 + record.tags().count() as u64)
}

/// Returns the bytes that a blob of this size counts against the quota.
pub(crate) fn blob_cost(bytes: u64) -> u64 {
    bytes + OVERHEAD_BYTES
}

impl Lease {
    /// Creates a lease that has not been granted yet.
    pub(crate) fn new(cost: u64) -> Self {
        Self {
            expires_ms: 0,
            expiry_date_ms: 0,
            cost,
            address: Bytes::new(),
            tag_entities: Vec::new(),
        }
    }

    /// Stores the lease at `key`, or renews the lease that is already there.
    pub(crate) fn grant(
        mut self,
        txn: &mut Transaction<'_>,
        key: &[u8],
        retention: Duration,
    ) -> Result<(), TxnError> {
        if txn.get::<Self>(key)?.is_none() {
            txn.send_to_entity(&ledger_entity(), &self.cost.cast_signed());
        }
        let retention_ms = u64::try_from(retention.as_millis()).unwrap_or(u64::MAX);
        self.expires_ms = txn.shard_time()?.saturating_add(retention_ms);
        self.expiry_date_ms = txn.latest_date()?.saturating_add(retention_ms);
        txn.put(key, &self);
        txn.set_timer(key, retention, &Expiry(Bytes::copy_from_slice(key)));
        Ok(())
    }

    /// Deletes and returns the lease at `key`, if there is one. The item then no longer expires.
    pub(crate) fn release(txn: &mut Transaction<'_>, key: &[u8]) -> Result<Option<Self>, TxnError> {
        let lease = txn.get::<Self>(key)?;
        if let Some(lease) = &lease {
            txn.delete(key);
            txn.cancel_timer(key);
            txn.send_to_entity(&ledger_entity(), &-lease.cost.cast_signed());
        }
        Ok(lease)
    }
}

impl Expiry {
    /// Returns the lease if it has expired.
    ///
    /// The lease may have been renewed or released after its timer fired.
    pub(crate) fn check_expired(
        &self,
        txn: &mut Transaction<'_>,
    ) -> Result<Option<Lease>, TxnError> {
        let Some(lease) = txn.get::<Lease>(&self.0)? else { return Ok(None) };
        let remaining_ms = lease.expires_ms.saturating_sub(txn.shard_time()?);
        if remaining_ms > 0 && txn.now()? < lease.expiry_date_ms {
            txn.set_timer(&self.0, Duration::from_millis(remaining_ms), self);
            return Ok(None);
        }
        Ok(Some(lease))
    }
}

#[cfg(test)]
mod tests {
    use heliograph_cluster_api::entities::ClockOffsets;
    use heliograph_testkit::TestEntity;

    use super::*;

    #[test]
    fn lease_expires_on_time_across_clock_jumps() {
        const YEAR_MS: i64 = 365 * 86_400_000;
        let offsets = |confirmed_ms, jump_ms| ClockOffsets { confirmed_ms, jump_ms };
        let (none, unconfirmed, confirmed) =
            (offsets(0, 0), offsets(0, YEAR_MS), offsets(YEAR_MS, 0));
        for (at_grant, later, expires_early) in [
            (none, unconfirmed, false),
            (none, confirmed, true),
            (unconfirmed, none, false),
            (unconfirmed, confirmed, false),
            (confirmed, none, false),
        ] {
            let mut entity = TestEntity::new(ledger_entity());
            entity.offsets = at_grant;
            entity.transact(|txn| Lease::new(1).grant(txn, b"l", Duration::from_secs(1))).unwrap();
            entity.offsets = later;
            let mut is_due_after = |ms| {
                entity.now_ms += ms;
                entity
                    .transact(|txn| {
                        Expiry("l".into()).check_expired(txn).map(|lease| lease.is_some())
                    })
                    .unwrap()
                    .0
            };
            assert_eq!([is_due_after(999), is_due_after(1)], [expires_early, true], "{at_grant:?}");
        }
    }
}
