//! What is kept of webhooks.

use heliograph_cluster_api::entities::{EntityId, EntityKind, Row};
use serde::{Deserialize, Serialize};

/// All webhooks; one entity.
pub(super) const WEBHOOK_LIST_KIND: EntityKind = EntityKind(27);

/// A webhook, among the rows of its account under `w/` and its id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WebhookRow {
    /// Where it is told.
    pub(super) url: String,
    /// What it is signed with.
    #[serde(with = "serde_bytes")]
    pub(super) secret: [u8; 32],
    /// The last change that it has taken.
    pub(super) cursor: u64,
    /// How often the next one was tried.
    pub(super) failures: u32,
    /// When that is tried again, in milliseconds since the Unix epoch.
    pub(super) retry_at_ms: u64,
    /// Whether it is told nothing more: it was away for too long, or wants no more.
    pub(super) is_disabled: bool,
}
impl Row for WebhookRow {}

/// What an account tells the list: whether its webhook of this id is on, and nothing where it has none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WebhookListUpdate(pub(super) String, pub(super) Option<bool>);
impl Row for WebhookListUpdate {}

/// Whose a webhook in the list is, under its id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WebhookOwnerRow(pub(super) String);
impl Row for WebhookOwnerRow {}

/// Who has the turn to tell them: beside the list, which is watched.
pub(super) fn webhook_lease_entity() -> EntityId {
    EntityId::new(WEBHOOK_LIST_KIND, "turn").expect("a word is a key")
}

/// The list.
pub(super) fn webhook_list_entity() -> EntityId {
    EntityId::new(WEBHOOK_LIST_KIND, "all").expect("a word is a key")
}
