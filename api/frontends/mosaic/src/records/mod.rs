//! Record storage, with one entity per author, per tag and per inbox.

pub(crate) mod counters;
pub(crate) mod inbox;
pub(crate) mod key_schedule;
pub(crate) mod rows;
pub(crate) mod scan_plan;
pub(crate) mod store;
pub(crate) mod tombstones;
pub(crate) mod transactions;

use heliograph_cluster_api::entities::{
    EntityHandler, EntityKind, EntityMessage, HandlerError, OnDeletion, Transaction,
};

use self::rows::{AUTHOR, EphemeralExpiry, INBOX};
use crate::anonymous_lease::Expiry;

/// Timer handler for the entity that stores one author's records. It deletes short-lived
/// (ephemeral) records and anonymously submitted records when they expire.
pub(crate) struct AuthorHandler;

impl EntityHandler for AuthorHandler {
    fn kind(&self) -> EntityKind {
        AUTHOR
    }

    fn name(&self) -> &'static str {
        "Mosaic records"
    }

    fn on_deletion(&self) -> OnDeletion {
        OnDeletion::Run(transactions::prune_author)
    }

    fn is_large(&self) -> bool {
        true
    }

    fn on_message(
        &self,
        txn: &mut Transaction<'_>,
        message: &EntityMessage,
    ) -> Result<(), HandlerError> {
        // This handler receives two kinds of timer message, and both are byte strings. Use the
        // length to distinguish them. For a short-lived (ephemeral) record, the message is the
        // 48-byte record id. For an anonymously submitted record, it is the key of the record's
        // `Lease` row, which is longer.
        let expiry: Expiry = message.decode()?;
        match expiry.0[..].try_into() {
            Ok(id) => transactions::expire_ephemeral(txn, &EphemeralExpiry(id))?,
            Err(_) => transactions::expire(txn, &expiry)?,
        }
        Ok(())
    }
}

/// Handler for the entities that list the records of one tag or of one inbox.
pub(crate) struct ListHandler(pub(crate) EntityKind);

impl EntityHandler for ListHandler {
    fn kind(&self) -> EntityKind {
        self.0
    }

    fn name(&self) -> &'static str {
        "Mosaic tags and inboxes"
    }

    fn on_deletion(&self) -> OnDeletion {
        match self.0 {
            INBOX => OnDeletion::Run(inbox::prune_blocks),
            _ => OnDeletion::Keep("Each entry is deleted with its record"),
        }
    }

    fn is_large(&self) -> bool {
        true
    }

    fn on_message(
        &self,
        txn: &mut Transaction<'_>,
        message: &EntityMessage,
    ) -> Result<(), HandlerError> {
        // A message from an entity of the same kind is this entity's own timer, so delete the
        // expired ephemeral record. Any other message adds a record to the list or removes one.
        if message.from.kind == self.0 {
            transactions::expire_ephemeral(txn, &message.decode()?)?;
        } else {
            transactions::apply_tag_update(txn, message.decode()?)?;
        }
        Ok(counters::delete_if_unused(txn)?)
    }
}
