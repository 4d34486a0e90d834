//! What operators hide from everybody: users, records and blobs, by law or by rules of the house.
//!
//! All of it is one list, which each node follows: a second after it was said nobody gets any of that any more. A node that
//! has not read it yet gives out nothing.

mod name;
mod routes;
mod rows;

use std::{collections::BTreeSet, time::Duration};

use heliograph_mosaic_wire::{PublicKey, Record, Reference};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

pub(crate) use self::{
    name::Name,
    rows::{Action, HIDDEN, list},
};
use crate::desk::Desk;

/// Between two tries to read it.
const AGAIN: Duration = Duration::from_secs(1);
/// How long a client waits for a node that begins.
const PATIENCE: Duration = Duration::from_secs(10);

/// What this node knows of the list: nothing at first.
pub(crate) struct Hidden(watch::Sender<Option<BTreeSet<Name>>>);

impl Default for Hidden {
    fn default() -> Self {
        Self(watch::Sender::new(None))
    }
}

impl Hidden {
    /// Waits until the list was read; answers whether it was in time.
    pub(crate) async fn is_known(&self) -> bool {
        let mut list = self.0.subscribe();
        timeout(PATIENCE, list.wait_for(Option::is_some)).await.is_ok_and(|known| known.is_ok())
    }

    /// Whether nobody may have this record.
    pub(crate) fn covers(&self, record: &Record) -> bool {
        self.has_record(&record.author(), record.id())
    }

    /// The same by its author and its id.
    pub(crate) fn has_record(&self, author: &PublicKey, id: Reference) -> bool {
        self.has(author) || self.contains(&Name::Record(id))
    }

    /// Whether nothing is taken of this user.
    pub(crate) fn has(&self, user: &PublicKey) -> bool {
        self.contains(&Name::User(*user))
    }

    /// Whether nobody may have this blob, or bring it.
    pub(crate) fn has_blob(&self, hash: &[u8; 32]) -> bool {
        self.contains(&Name::Blob(*hash))
    }

    fn contains(&self, name: &Name) -> bool {
        self.0.borrow().as_ref().is_none_or(|names| names.contains(name))
    }
}

impl Desk {
    /// Looks what is on the list now.
    pub(crate) async fn look_at_hidden(&self) {
        loop {
            match self.entities.read(&list(), self.deadline(), rows::all).await {
                Ok(all) => {
                    let names = all.iter().filter_map(|(name, _)| Name::read(name)).collect();
                    self.hidden.0.send_replace(Some(names));
                    return;
                }
                Err(error) => tracing::debug!(%error, "cannot tell which records are hidden"),
            }
            sleep(AGAIN).await;
        }
    }
}
