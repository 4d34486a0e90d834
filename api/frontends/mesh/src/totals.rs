//! Counters for the whole cluster. An account reports each event to one shared entity, in the
//! transaction that causes the event. A periodic task exports the counters as metrics.

use derive_more::AddAssign;
use heliograph_cluster_api::entities::{
    EntityHandler, EntityId, EntityKind, OnDeletion, Transaction, TxnError, impl_row,
};
use serde::{Deserialize, Serialize};

/// Type id of the one entity that holds the counters.
const TOTALS_KIND: EntityKind = EntityKind(28);

/// Numbers of events. An account sends this type to report new events, and the cluster stores the
/// sums in it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, AddAssign)]
pub(crate) struct Totals {
    /// Messages that were refunded to quotas.
    pub(crate) refunded: u64,
    /// Texts from radios that a full account gave up.
    pub(crate) evicted: u64,
    /// Texts from radios that expired before their account opened them.
    pub(crate) expired: u64,
}
impl_row!(Totals, Cluster { bound: "One row" });

impl Totals {
    /// Returns the sums. `txn` is a transaction on [`totals_entity`].
    pub(crate) fn load(txn: &mut Transaction<'_>) -> Result<Self, TxnError> {
        Ok(txn.get("")?.unwrap_or_default())
    }

    /// Adds these numbers to the cluster's counters.
    pub(crate) fn record(self, txn: &mut Transaction<'_>) {
        txn.send_to_entity(&totals_entity(), &self);
    }
}

/// Returns the id of the entity that holds the counters.
pub(crate) fn totals_entity() -> EntityId {
    EntityId::new(TOTALS_KIND, "all").expect("the constant is a valid entity key")
}

/// Adds `messages` to the number of refunded messages.
pub(crate) fn record_refund(txn: &mut Transaction<'_>, messages: u32) {
    Totals { refunded: messages.into(), ..Totals::default() }.record(txn);
}

/// Adds up the numbers that accounts report.
pub(crate) const TOTALS_HANDLER: EntityHandler = EntityHandler {
    kind: TOTALS_KIND,
    name: "Meshtastic counters",
    is_large: false,
    on_deletion: OnDeletion::Keep("One row"),
    on_message: |txn, message| {
        let (added, mut totals): (Totals, _) = (message.decode()?, Totals::load(txn)?);
        totals += added;
        txn.put("", &totals);
        Ok(())
    },
};
