//! The users, records, kinds and blobs that operators have hidden, and the log of these changes.
//!
//! The cluster has one blocklist, which every node watches. A change takes effect within about a
//! second. A node serves no content until it has loaded the blocklist.
//!
//! A node loads the list once, page by page. It then applies the new entries of the moderation log,
//! so the cost of a change does not depend on the size of the list.

pub(crate) mod rows;
pub(crate) mod target;

use std::{collections::BTreeSet, time::Duration};

use heliograph_cluster_api::entities::{Transaction, TxnError};
use heliograph_mosaic_wire::{
    Kind, PublicKey, Record, Reference,
    api::{ModerationAction, ModerationLogEntry},
};
use heliograph_server::Problem;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use crate::{
    blocklist::{
        rows::{PAGE_SIZE, moderation_entity},
        target::ModerationTarget,
    },
    cluster::Cluster,
    error::MosaicError,
};

/// Delay between attempts to load the blocklist.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);
/// Maximum time that a request waits for a starting node to load the blocklist.
const LOAD_TIMEOUT: Duration = Duration::from_secs(10);

/// This node's copy of the list of users, records and blobs that operators have hidden. Until the
/// node has loaded the list for the first time, all content is treated as hidden.
pub(crate) struct Blocklist {
    cluster: Cluster,
    state: watch::Sender<Option<State>>,
}

struct State {
    targets: BTreeSet<ModerationTarget>,
    /// The number of the last moderation log entry that `targets` reflects.
    log_number: u64,
}

impl State {
    /// Applies a log entry, unless a concurrent update has already applied it.
    fn apply(&mut self, entry: &ModerationLogEntry) {
        if entry.number <= self.log_number {
            return;
        }
        self.log_number = entry.number;
        let Some(target) = ModerationTarget::parse(&entry.key) else { return };
        match entry.action {
            ModerationAction::Hidden | ModerationAction::Removed => _ = self.targets.insert(target),
            ModerationAction::Shown => _ = self.targets.remove(&target),
            ModerationAction::Approved | ModerationAction::Declined | ModerationAction::Kept => {}
        }
    }
}

impl Blocklist {
    pub(crate) fn new(cluster: Cluster) -> Self {
        Self { cluster, state: watch::Sender::new(None) }
    }

    /// Brings this node's copy up to date, retrying until the reads succeed.
    pub(crate) async fn reload(&self) {
        while let Err(error) = self.update().await {
            tracing::debug!(%error, "failed to load Mosaic blocklist");
            sleep(RETRY_BACKOFF).await;
        }
    }

    /// Applies the moderation log up to its current end.
    async fn update(&self) -> Result<(), MosaicError> {
        let end = self.read(rows::last_log_number).await?;
        loop {
            let applied = self.state.borrow().as_ref().map(|state| state.log_number);
            let Some(applied) = applied else {
                self.load_all().await?;
                continue;
            };
            if applied >= end {
                return Ok(());
            }
            let count = usize::try_from(end - applied).unwrap_or(PAGE_SIZE).min(PAGE_SIZE);
            let before = applied + 1 + count as u64;
            let entries = self.read(|txn| rows::load_log(txn, before, count)).await?;
            if !entries.iter().map(|entry| entry.number).eq((applied + 1..before).rev()) {
                // The log has already discarded entries that this node has not applied, or a new
                // epoch has skipped numbers.
                self.load_all().await?;
                continue;
            }
            self.state.send_modify(|state| {
                if let Some(state) = state {
                    entries.iter().rev().for_each(|entry| state.apply(entry));
                }
            });
        }
    }

    /// Loads the whole list. Changes during the load are in the log, and are applied again later.
    async fn load_all(&self) -> Result<(), MosaicError> {
        let log_number = self.read(rows::last_log_number).await?;
        let (mut targets, mut next) = (BTreeSet::new(), Some(String::new()));
        while let Some(after) = next {
            let page = self.read(|txn| rows::load_page(txn, &after)).await?;
            targets.extend(page.iter().filter_map(|(target, _)| ModerationTarget::parse(target)));
            next = page.get(PAGE_SIZE - 1).map(|(last, _)| last.clone());
        }
        self.state.send_modify(|state| {
            if state.as_ref().is_none_or(|state| state.log_number < log_number) {
                *state = Some(State { targets, log_number });
            }
        });
        Ok(())
    }

    /// Reads rows of the blocklist or the moderation log from the cluster.
    pub(crate) async fn read<T>(
        &self,
        body: impl FnMut(&mut Transaction<'_>) -> Result<T, TxnError>,
    ) -> Result<T, MosaicError> {
        self.cluster.read(&moderation_entity(), body).await
    }

    /// Applies a moderation action to the blocklist and appends it to the moderation log. On this
    /// node, the action is in effect when the call returns.
    pub(crate) async fn record_moderation(
        &self,
        action: ModerationAction,
        target: &ModerationTarget,
        reason: &str,
    ) -> Result<(), Problem> {
        let (entity, target) = (moderation_entity(), target.to_string());
        self.cluster
            .transact(&entity, |txn| rows::apply_action(txn, action, &target, reason))
            .await?;
        Ok(self.update().await?)
    }

    /// Waits until the blocklist is loaded. Returns `false` on timeout.
    pub(crate) async fn wait_until_loaded(&self) -> bool {
        let mut receiver = self.state.subscribe();
        matches!(timeout(LOAD_TIMEOUT, receiver.wait_for(Option::is_some)).await, Ok(Ok(_)))
    }

    /// Returns `true` if the record, its address, its kind, its author or its signer is hidden.
    pub(crate) fn blocks_record(&self, record: &Record) -> bool {
        self.blocks_record_id(&record.author(), record.id())
            || self.blocks_user(&record.signer())
            || self.blocks_kind(record.kind())
            || self.contains(&ModerationTarget::Address(record.address()))
    }

    /// Returns `true` if all records of this kind are hidden.
    pub(crate) fn blocks_kind(&self, kind: Kind) -> bool {
        self.contains(&ModerationTarget::Kind(kind))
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

    /// Returns `true` if the blocklist has an entry for exactly this target.
    pub(crate) fn contains(&self, target: &ModerationTarget) -> bool {
        self.state.borrow().as_ref().is_none_or(|state| state.targets.contains(target))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use heliograph_cluster_api::entities::HandlerRegistry;
    use heliograph_testkit::{InMemoryEntities, cluster_around};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(10);

    #[tokio::test]
    #[ignore = "slow"]
    async fn nodes_load_and_follow_a_list_of_several_pages() {
        let handlers = HandlerRegistry::new([]).unwrap();
        let cluster = heliograph_testkit::cluster_with(Arc::default(), handlers);
        let cluster = Cluster::new(cluster, TIMEOUT);
        let (running, starting) =
            (Blocklist::new(cluster.clone()), Blocklist::new(cluster.clone()));
        running.reload().await;
        let kinds: Vec<_> = (0..).take(PAGE_SIZE + 50).map(Kind).collect();
        let hidden = kinds.iter().map(|kind| (ModerationAction::Hidden, *kind));
        let actions: Vec<_> = hidden.chain([(ModerationAction::Shown, Kind(0))]).collect();
        for batch in actions.chunks(50) {
            let apply = |txn: &mut Transaction<'_>| {
                batch.iter().try_for_each(|(action, kind)| {
                    let target = ModerationTarget::Kind(*kind).to_string();
                    rows::apply_action(txn, *action, &target, "").map(drop)
                })
            };
            cluster.transact(&moderation_entity(), apply).await.unwrap();
        }
        for node in [running, starting] {
            node.reload().await;
            let visible: Vec<_> = kinds.iter().filter(|kind| !node.blocks_kind(**kind)).collect();
            assert_eq!(visible, [&Kind(0)]);
        }
    }

    #[tokio::test]
    async fn log_numbers_do_not_repeat_and_nodes_follow_after_restore() {
        let hide = async |node: &Blocklist, kind| {
            let target = ModerationTarget::Kind(Kind(kind));
            node.record_moderation(ModerationAction::Hidden, &target, "").await.unwrap();
            node.read(rows::last_log_number).await.unwrap()
        };
        let entities = Arc::new(InMemoryEntities::new(HandlerRegistry::default()));
        let mut node = Blocklist::new(Cluster::new(cluster_around(&entities), TIMEOUT));
        // Fill one page of the log, so that a page is still full after the numbers have jumped.
        for _ in 0..PAGE_SIZE / 100 {
            let approve = |txn: &mut Transaction<'_>| {
                (0..100)
                    .try_for_each(|_| rows::apply_action(txn, ModerationAction::Approved, "", ""))
            };
            node.cluster.transact(&moderation_entity(), approve).await.unwrap();
        }
        let restored = [1, 2].map(|day| Arc::new(entities.restored_at(day * 86_400_000)));
        let mut highest = hide(&node, 0).await;
        for (kind, entities) in (1..).zip(&restored) {
            // The node keeps its copy of the list, as it does during a salvage.
            node.cluster = Cluster::new(cluster_around(entities), TIMEOUT);
            let number = hide(&node, kind).await;
            assert!(number > highest, "{number} should be above {highest}");
            assert!(node.blocks_kind(Kind(kind)) && !node.blocks_kind(Kind(kind - 1)));
            highest = number;
        }
    }
}
