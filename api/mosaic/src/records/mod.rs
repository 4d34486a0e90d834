//! Record storage, with one entity per author and one per tag.

pub(crate) mod key_schedule;
pub(crate) mod replace_and_remove;
pub(crate) mod rows;
pub(crate) mod scan_plan;
pub(crate) mod store;

use heliograph_cluster_api::entities::{
    EntityHandler, EntityKind, EntityMessage, HandlerError, Transaction,
};

use self::rows::{AUTHOR, EphemeralExpiry, TAG};
use crate::anonymous_lease::Expiry;

/// The handler for author entities, which expires ephemeral and anonymous records when their timers
/// fire.
pub(crate) struct AuthorHandler;

impl EntityHandler for AuthorHandler {
    fn kind(&self) -> EntityKind {
        AUTHOR
    }

    fn is_large(&self) -> bool {
        true
    }

    fn on_message(
        &self,
        txn: &mut Transaction<'_>,
        message: &EntityMessage,
    ) -> Result<(), HandlerError> {
        // Two timers send a byte string here, and its length tells them apart. A short-lived
        // (ephemeral) record's timer holds the 48-byte record id. An anonymous record's timer holds
        // the longer key of its `Lease` row.
        let expiry: Expiry = message.decode()?;
        match expiry.0[..].try_into() {
            Ok(id) => replace_and_remove::expire_ephemeral(txn, &EphemeralExpiry(id))?,
            Err(_) => replace_and_remove::expire(txn, &expiry)?,
        }
        Ok(())
    }
}

/// Handler that maintains, for each tag, the list of the records that have that tag.
pub(crate) struct TagHandler;

impl EntityHandler for TagHandler {
    fn kind(&self) -> EntityKind {
        TAG
    }

    fn is_large(&self) -> bool {
        true
    }

    fn on_message(
        &self,
        txn: &mut Transaction<'_>,
        message: &EntityMessage,
    ) -> Result<(), HandlerError> {
        // A message from a tag entity is this entity's own timer, which expires a short-lived
        // record. All other messages add a record to the tag's list or remove one.
        match message.from.kind {
            TAG => replace_and_remove::expire_ephemeral(txn, &message.decode()?)?,
            _ => replace_and_remove::apply_tag_update(txn, message.decode()?)?,
        }
        Ok(())
    }
}
