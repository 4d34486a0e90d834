//! Moderation: operators hide users, records and blobs for legal or policy reasons.
//!
//! The cluster has one blocklist, which every node watches. A change takes effect within about a
//! second. A node serves no content until it has loaded the blocklist.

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

/// Delay between attempts to load the blocklist.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);
/// Maximum time that a request waits for a starting node to load the blocklist.
const LOAD_TIMEOUT: Duration = Duration::from_secs(10);

/// This node's copy of the blocklist. All content counts as blocked until the first load.
pub(crate) struct Blocklist(watch::Sender<Option<BTreeSet<ModerationTarget>>>);

impl Default for Blocklist {
    fn default() -> Self {
        Self(watch::Sender::new(None))
    }
}

impl Blocklist {
    /// Waits until the blocklist is loaded. Returns `false` on timeout.
    pub(crate) async fn wait_until_loaded(&self) -> bool {
        let mut receiver = self.0.subscribe();
        timeout(LOAD_TIMEOUT, receiver.wait_for(Option::is_some))
            .await
            .is_ok_and(|result| result.is_ok())
    }

    /// Returns `true` if the record or its author is hidden.
    pub(crate) fn blocks_record(&self, record: &Record) -> bool {
        self.blocks_record_id(&record.author(), record.id())
    }

    /// Returns `true` if the record with this id, or its author, is hidden.
    pub(crate) fn blocks_record_id(&self, author: &PublicKey, id: Reference) -> bool {
        self.blocks_user(author) || self.contains(&ModerationTarget::Record(id))
    }

    /// Returns `true` if the user is hidden, which also blocks the user's submissions.
    pub(crate) fn blocks_user(&self, user: &PublicKey) -> bool {
        self.contains(&ModerationTarget::User(*user))
    }

    /// Returns `true` if the blob is hidden, which blocks both downloads and uploads.
    pub(crate) fn blocks_blob(&self, hash: &[u8; 32]) -> bool {
        self.contains(&ModerationTarget::Blob(*hash))
    }

    fn contains(&self, target: &ModerationTarget) -> bool {
        self.0.borrow().as_ref().is_none_or(|targets| targets.contains(target))
    }
}

impl MosaicState {
    /// Reloads the blocklist from the cluster, retrying until the read succeeds.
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
                Err(error) => tracing::debug!(%error, "failed to load Mosaic blocklist"),
            }
            sleep(RETRY_BACKOFF).await;
        }
    }
}
