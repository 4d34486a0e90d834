//! The list of users, records and blobs that operators have hidden, and the log of its changes.
//!
//! The cluster has one blocklist, which every node watches. A change takes effect within about a
//! second. A node serves no content until it has loaded the blocklist.

pub(crate) mod rows;
pub(crate) mod target;

use std::{collections::BTreeSet, time::Duration};

use heliograph_cluster_api::{
    Cluster,
    entities::{Entities, Transaction},
};
use heliograph_mosaic_wire::{PublicKey, Record, Reference, api::ModerationAction};
use heliograph_server::{Problem, codes};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use crate::{
    blocklist::{rows::moderation_entity, target::ModerationTarget},
    config::MosaicConfig,
    timeout::ClusterTimeout,
};

/// Delay between attempts to load the blocklist.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);
/// Maximum time that a request waits for a starting node to load the blocklist.
const LOAD_TIMEOUT: Duration = Duration::from_secs(10);

/// This node's copy of the list of users, records and blobs that operators have hidden. Until the
/// node has loaded the list for the first time, all content is treated as hidden.
pub(crate) struct Blocklist {
    entities: Entities,
    timeout: ClusterTimeout,
    targets: watch::Sender<Option<BTreeSet<ModerationTarget>>>,
}

impl Blocklist {
    pub(crate) fn new(cluster: &Cluster, config: &MosaicConfig) -> Self {
        Self {
            entities: cluster.entities.clone(),
            timeout: ClusterTimeout(config.cluster_timeout),
            targets: watch::Sender::new(None),
        }
    }

    /// Reloads the blocklist from the cluster, retrying until the read succeeds.
    pub(crate) async fn reload(&self) {
        loop {
            match self
                .entities
                .read(&moderation_entity(), self.timeout.deadline(), rows::load_blocklist)
                .await
            {
                Ok(entries) => {
                    let targets = entries
                        .iter()
                        .filter_map(|(target, _)| ModerationTarget::parse(target))
                        .collect();
                    self.targets.send_replace(Some(targets));
                    return;
                }
                Err(error) => tracing::debug!(%error, "failed to load Mosaic blocklist"),
            }
            sleep(RETRY_BACKOFF).await;
        }
    }

    /// Applies a moderation action to the blocklist and appends it to the moderation log.
    pub(crate) async fn record_moderation(
        &self,
        action: ModerationAction,
        target: &ModerationTarget,
        reason: &str,
    ) -> Result<(), Problem> {
        let apply = |txn: &mut Transaction<'_>| {
            rows::apply_action(txn, action, &target.to_string(), reason)
        };
        match self
            .entities
            .transact(
                &moderation_entity(),
                self.entities.new_idempotency_key(),
                self.timeout.deadline(),
                apply,
            )
            .await?
        {
            true => Ok(()),
            false => Err(codes::OVERLOADED.into()),
        }
    }

    /// Waits until the blocklist is loaded. Returns `false` on timeout.
    pub(crate) async fn wait_until_loaded(&self) -> bool {
        let mut receiver = self.targets.subscribe();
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
        self.targets.borrow().as_ref().is_none_or(|targets| targets.contains(target))
    }
}
