//! Record storage, with one entity per author and one per tag.

pub(crate) mod key_schedule;
pub(crate) mod rows;
pub(crate) mod rules;
pub(crate) mod scan_plan;
pub(crate) mod store;

use heliograph_cluster_api::entities::{
    EntityHandler, EntityKind, EntityMessage, HandlerError, Transaction,
};

use self::rows::{AUTHOR, EphemeralExpiry, TAG};
use crate::lease::Expiry;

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
        // Both kinds of timer carry a byte string. An ephemeral record's timer carries the record
        // id, which is shorter than a lease key.
        let expiry: Expiry = message.decode()?;
        match expiry.0[..].try_into() {
            Ok(id) => rules::expire_ephemeral(txn, &EphemeralExpiry(id))?,
            Err(_) => rules::expire(txn, &expiry)?,
        }
        Ok(())
    }
}

/// The handler for tag entities, which maintains the list of records that have a tag.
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
        // The only messages from a tag entity are its own expiry timers.
        match message.from.kind {
            TAG => rules::expire_ephemeral(txn, &message.decode()?)?,
            _ => rules::apply_tag_update(txn, message.decode()?)?,
        }
        Ok(())
    }
}
