//! Stored rows of webhooks.

use heliograph_cluster_api::entities::{EntityId, EntityKind, Row};
use serde::{Deserialize, Serialize};

/// Entity kind of the cluster-wide webhook list.
pub(super) const WEBHOOK_LIST_KIND: EntityKind = EntityKind(27);

/// A webhook. Stored in its account's entity under `w/{id}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WebhookRow {
    /// The endpoint that receives the events.
    pub(super) url: String,
    /// The HMAC key that signs the requests.
    #[serde(with = "serde_bytes")]
    pub(super) secret: [u8; 32],
    /// Sequence number of the last change that the endpoint accepted.
    pub(super) cursor: u64,
    /// Number of failed attempts to deliver the next change.
    pub(super) failures: u32,
    /// Time of the next delivery attempt, in milliseconds since the Unix epoch.
    pub(super) retry_at_ms: u64,
    /// Whether delivery is disabled because all retries failed or the endpoint returned 410 Gone.
    pub(super) is_disabled: bool,
}
impl Row for WebhookRow {}

/// Message from an account to the webhook list: the webhook id and whether it is enabled, or `None`
/// if it was removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WebhookListUpdate(pub(super) String, pub(super) Option<bool>);
impl Row for WebhookListUpdate {}

/// The account that owns a webhook. Stored in the webhook list under the webhook's id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WebhookOwnerRow(pub(super) String);
impl Row for WebhookOwnerRow {}

/// Returns the entity id of the dispatcher lease. It is separate from the list, so that renewals do
/// not wake the list's watchers.
pub(super) fn webhook_lease_entity() -> EntityId {
    EntityId::new(WEBHOOK_LIST_KIND, "turn").expect("the constant is a valid entity key")
}

/// Returns the entity id of the webhook list.
pub(super) fn webhook_list_entity() -> EntityId {
    EntityId::new(WEBHOOK_LIST_KIND, "all").expect("the constant is a valid entity key")
}
