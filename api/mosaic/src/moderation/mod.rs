//! What operators hide from everybody: users, records and blobs, by law or by rules of the house.
//!
//! All of it is one list, which each node follows: a second after it was said nobody gets any of that any more. A node that
//! has not read it yet gives out nothing.

mod approval;
mod routes;
mod rows;
mod target;

use std::{collections::BTreeSet, time::Duration};

use heliograph_mosaic_wire::{PublicKey, Record, Reference};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

pub(crate) use self::{
    rows::{MODERATION, ModerationAction, moderation_entity},
    target::ModerationTarget,
};
use crate::state::MosaicState;

/// Between two tries to read it.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);
/// How long a client waits for a node that begins.
const LOAD_TIMEOUT: Duration = Duration::from_secs(10);

/// What this node knows of the list: nothing at first.
pub(crate) struct Blocklist(watch::Sender<Option<BTreeSet<ModerationTarget>>>);

impl Default for Blocklist {
    fn default() -> Self {
        Self(watch::Sender::new(None))
    }
}

impl Blocklist {
    /// Waits until the list was read; answers whether it was in time.
    pub(crate) async fn wait_until_loaded(&self) -> bool {
        let mut receiver = self.0.subscribe();
        timeout(LOAD_TIMEOUT, receiver.wait_for(Option::is_some))
            .await
            .is_ok_and(|result| result.is_ok())
    }

    /// Whether nobody may have this record.
    pub(crate) fn blocks_record(&self, record: &Record) -> bool {
        self.blocks_record_id(&record.author(), record.id())
    }

    /// The same by its author and its id.
    pub(crate) fn blocks_record_id(&self, author: &PublicKey, id: Reference) -> bool {
        self.blocks_user(author) || self.contains(&ModerationTarget::Record(id))
    }

    /// Whether nothing is taken of this user.
    pub(crate) fn blocks_user(&self, user: &PublicKey) -> bool {
        self.contains(&ModerationTarget::User(*user))
    }

    /// Whether nobody may have this blob, or bring it.
    pub(crate) fn blocks_blob(&self, hash: &[u8; 32]) -> bool {
        self.contains(&ModerationTarget::Blob(*hash))
    }

    fn contains(&self, target: &ModerationTarget) -> bool {
        self.0.borrow().as_ref().is_none_or(|targets| targets.contains(target))
    }
}

impl MosaicState {
    /// Looks what is on the list now.
    pub(crate) async fn reload_blocklist(&self) {
        loop {
            match self
                .entities
                .read(&moderation_entity(), self.deadline(), rows::load_blocklist)
                .await
            {
                Ok(entries) => {
                    let targets = entries
                        .iter()
                        .filter_map(|(target, _)| ModerationTarget::parse(target))
                        .collect();
                    self.blocklist.0.send_replace(Some(targets));
                    return;
                }
                Err(error) => tracing::debug!(%error, "cannot tell which records are hidden"),
            }
            sleep(RETRY_BACKOFF).await;
        }
    }
}
