//! What is kept of each user.

pub(crate) mod part;
pub(crate) mod rows;
pub(crate) mod rules;
pub(crate) mod schedule;
pub(crate) mod store;

use heliograph_contracts::entities::{Domain, EntityKind, Failure, Message, Rows};

use self::rows::{AUTHOR, Passed, TAG};
use crate::storage::lease::Expiry;

/// Who receives what users' records are told: that something is over which was never to be kept.
pub(crate) struct Authors;

impl Domain for Authors {
    fn kind(&self) -> EntityKind {
        AUTHOR
    }

    fn is_large(&self) -> bool {
        true
    }

    fn receive(&self, rows: &mut Rows<'_>, message: &Message) -> Result<(), Failure> {
        // Both timers send a byte string. An ephemeral record's is its id, which is shorter than
        // the key of a lease.
        let expiry: Expiry = message.read()?;
        match expiry.0[..].try_into() {
            Ok(id) => rules::passed(rows, &Passed(id))?,
            Err(_) => rules::expire(rows, &expiry)?,
        }
        Ok(())
    }
}

/// Who receives which records have a tag.
pub(crate) struct Tags;

impl Domain for Tags {
    fn kind(&self) -> EntityKind {
        TAG
    }

    fn is_large(&self) -> bool {
        true
    }

    fn receive(&self, rows: &mut Rows<'_>, message: &Message) -> Result<(), Failure> {
        // What it tells itself comes from nobody else.
        match message.from.kind {
            TAG => rules::passed(rows, &message.read()?)?,
            _ => rules::listed(rows, message.read()?)?,
        }
        Ok(())
    }
}
