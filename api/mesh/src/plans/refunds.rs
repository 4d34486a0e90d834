//! How many messages were given back to their months, in all: accounts tell one entity, and who oversees the mesh reads it.

use heliograph_cluster_api::entities::{
    EntityHandler, EntityId, EntityKind, EntityMessage, HandlerError, Row, Transaction, TxnError,
};
use serde::{Deserialize, Serialize};

/// The count; one entity.
const REFUNDS_KIND: EntityKind = EntityKind(28);

/// So many more, as a message; all of them, as the entity's row.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct RefundCount(u64);
impl Row for RefundCount {}

/// See the module.
pub(crate) fn refunds_entity() -> EntityId {
    EntityId::new(REFUNDS_KIND, "all").expect("a word is a key")
}

/// An account got so many back.
pub(crate) fn record(txn: &mut Transaction<'_>, messages: u32) {
    txn.send_to_entity(&refunds_entity(), &RefundCount(messages.into()));
}

/// All that were ever given back.
pub(crate) fn total(txn: &mut Transaction<'_>) -> Result<u64, TxnError> {
    let RefundCount(count) = txn.get("")?.unwrap_or_default();
    Ok(count)
}

/// The entity that is told.
pub(crate) struct RefundsHandler;

impl EntityHandler for RefundsHandler {
    fn kind(&self) -> EntityKind {
        REFUNDS_KIND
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
