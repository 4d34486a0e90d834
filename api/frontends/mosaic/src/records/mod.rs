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
    EntityHandler, EntityMessage, HandlerError, OnDeletion, Transaction,
};

use self::rows::{AUTHOR, EphemeralExpiry, INBOX};
use crate::anonymous_lease::Expiry;

/// Timer handler for the entity that stores one author's records. It deletes short-lived
/// (ephemeral) records and anonymously submitted records when they expire.
pub(crate) const AUTHOR_HANDLER: EntityHandler = EntityHandler {
    kind: AUTHOR,
    name: "Mosaic records",
    is_large: true,
    on_deletion: OnDeletion::Run(transactions::prune_author),
    on_message: on_author_message,
};

fn on_author_message(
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

/// Handler for the entities that list the records of one tag.
pub(crate) const TAG_HANDLER: EntityHandler = EntityHandler {
    kind: rows::TAG,
    name: "Mosaic tags and inboxes",
    is_large: true,
    on_deletion: OnDeletion::Keep("Each entry is deleted with its record"),
    on_message: on_list_message,
};

/// Handler for the entities that list the records of one inbox.
pub(crate) const INBOX_HANDLER: EntityHandler =
    EntityHandler { kind: INBOX, on_deletion: OnDeletion::Run(inbox::prune_blocks), ..TAG_HANDLER };

fn on_list_message(txn: &mut Transaction<'_>, message: &EntityMessage) -> Result<(), HandlerError> {
    // A message from an entity of the same kind is this entity's own timer, so delete the
    // expired ephemeral record. Any other message adds a record to the list or removes one.
    if message.from.kind == txn.entity().kind {
        transactions::expire_ephemeral(txn, &message.decode()?)?;
    } else {
        transactions::apply_tag_update(txn, message.decode()?)?;
    }
    Ok(counters::delete_if_unused(txn)?)
}
