//! What is kept of invitations, and what they say to their list.

use heliograph_cluster_api::entities::{EntityId, EntityKind, Row};
use serde::{Deserialize, Serialize};

/// An invitation. Its key is its id: half of the hash of its token, hexadecimal.
pub(super) const INVITATION_KIND: EntityKind = EntityKind(1);
/// All that there are; one entity.
pub(super) const INVITATION_LIST_KIND: EntityKind = EntityKind(2);

/// The row of an invitation itself; beside it stands one for each [`RedemptionRow`], under `guest/` and the device's id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct InvitationRow {
    /// How many devices it lets in.
    pub(super) max_devices: u32,
    /// How many it has let in.
    pub(super) devices: u32,
    /// Until when, in milliseconds since the Unix epoch.
    pub(super) expires_ms: u64,
    /// For whom it is, in the operator's words.
    pub(super) note: String,
}
impl Row for InvitationRow {}

/// A device that was let in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RedemptionRow {
    /// With this public key alone.
    #[serde(with = "serde_bytes")]
    pub(super) public_key: [u8; 32],
    /// Whether it has come more than once.
    pub(super) is_repeated: bool,
}
impl Row for RedemptionRow {}

/// The time of an invitation is over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct InvitationExpired;
impl Row for InvitationExpired {}

/// What an invitation tells the list: how it is now, or that it is gone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ListUpdate(pub(super) Option<InvitationRow>);
impl Row for ListUpdate {}

/// The list.
pub(super) fn list_entity() -> EntityId {
    EntityId::new(INVITATION_LIST_KIND, "all").expect("a word is a key")
}
