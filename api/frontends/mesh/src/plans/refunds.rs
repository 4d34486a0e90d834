//! Counts the messages that were refunded to accounts' quotas in the whole cluster. Every account
//! reports its refunds to one shared counter. A periodic task exports that counter as a metric.

use heliograph_cluster_api::entities::{
    EntityHandler, EntityId, EntityKind, EntityMessage, HandlerError, OnDeletion, Row, RowPolicy,
    Transaction, TxnError,
};
use serde::{Deserialize, Serialize};

/// Type id of the one entity that counts the refunded messages of all accounts.
const REFUNDS_KIND: EntityKind = EntityKind(28);

/// A number of messages that were refunded to quotas. This type has two uses: an account sends it
/// to report new refunds, and the cluster stores the total of all refunds in it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct RefundCount(u64);
impl Row for RefundCount {
    const POLICY: RowPolicy = RowPolicy::Cluster { bound: "One row" };
}

/// Returns the entity id of the refund counter.
pub(crate) fn refunds_entity() -> EntityId {
    EntityId::new(REFUNDS_KIND, "all").expect("the constant is a valid entity key")
}

/// Adds `messages` to the cluster-wide refund count.
pub(crate) fn record(txn: &mut Transaction<'_>, messages: u32) {
    txn.send_to_entity(&refunds_entity(), &RefundCount(messages.into()));
}

/// Returns the total number of messages ever refunded.
pub(crate) fn total(txn: &mut Transaction<'_>) -> Result<u64, TxnError> {
    let RefundCount(count) = txn.get("")?.unwrap_or_default();
    Ok(count)
}

/// Maintains the cluster-wide total of refunded messages from the refunds that accounts report.
pub(crate) struct RefundsHandler;

impl EntityHandler for RefundsHandler {
    fn kind(&self) -> EntityKind {
        REFUNDS_KIND
    }

    fn name(&self) -> &'static str {
        "refunds"
    }

    fn on_deletion(&self) -> OnDeletion {
        OnDeletion::Keep("One row")
    }

    fn on_message(
        &self,
        txn: &mut Transaction<'_>,
        message: &EntityMessage,
    ) -> Result<(), HandlerError> {
        let RefundCount(added) = message.decode()?;
        let before = total(txn)?;
        txn.put("", &RefundCount(before + added));
        Ok(())
    }
}
