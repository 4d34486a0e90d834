//! What is kept of each user.

pub(crate) mod key_schedule;
pub(crate) mod rows;
pub(crate) mod rules;
pub(crate) mod scan_plan;
pub(crate) mod store;

use heliograph_cluster_api::entities::{
    EntityHandler, EntityKind, EntityMessage, HandlerError, Transaction,
};

use self::rows::{AUTHOR, EphemeralExpiry, TAG};
use crate::storage::lease::Expiry;

/// Who receives what users' records are told: that something is over which was never to be kept.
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
        // Both timers send a byte string. An ephemeral record's is its id, which is shorter than
        // the key of a lease.
        let expiry: Expiry = message.decode()?;
        match expiry.0[..].try_into() {
            Ok(id) => rules::expire_ephemeral(txn, &EphemeralExpiry(id))?,
            Err(_) => rules::expire(txn, &expiry)?,
        }
        Ok(())
    }
}

/// Who receives which records have a tag.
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
        // What it tells itself comes from nobody else.
        match message.from.kind {
            TAG => rules::expire_ephemeral(txn, &message.decode()?)?,
            _ => rules::apply_tag_update(txn, message.decode()?)?,
        }
        Ok(())
    }
}
