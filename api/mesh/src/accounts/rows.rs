//! What is kept of a web user. What it wrote and got lies beside it: see [`crate::message_count`].

use heliograph_cluster_api::entities::{EntityId, EntityKind, Row};
use serde::{Deserialize, Serialize};

use crate::plans::{
    PlanGrant, QuotaUsage,
    grants::{PaidPeriod, SuspendedGrant},
};

/// A web user. Its key is the account's name: the public key that it proves itself by, in Base64 for URLs.
pub(crate) const ACCOUNT_KIND: EntityKind = EntityKind(20);
/// Secrets of the gateway, one for all nodes: what signs tokens, and the key of its own node.
pub(crate) const SECRET_KIND: EntityKind = EntityKind(21);

/// The account of the relay's own node: see [`crate::service_node`]. The Base64 of a key is longer.
pub(crate) const SERVICE_ACCOUNT: &str = "service";
/// Whose the numbers are of accounts that have left: nobody gets them, since radios know their keys.
pub(crate) const DELETED_ACCOUNT: &str = "gone";

/// The row of an account itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AccountRow {
    /// What it is on the mesh.
    pub(crate) node: Option<VirtualNode>,
    /// The packet id that its node gets next. None comes twice, since (id, node) is what seals a packet.
    pub(crate) last_packet_id: u32,
    /// When its next message is due at its steady rate, in milliseconds since the Unix epoch (GCRA).
    pub(crate) send_due_ms: u64,
    /// How often one of its messages has changed.
    pub(crate) last_change_seq: u64,
    /// How many messages it has.
    pub(crate) message_count: u32,
    /// How many numbers were tried for its node.
    pub(crate) node_attempts: u32,
    /// Its plan, if somebody gave it one.
    pub(crate) grant: Option<PlanGrant>,
    /// Plans that go on once that is over, the next one last.
    pub(crate) suspended_grants: Vec<SuspendedGrant>,
    /// What orders have paid of them.
    pub(crate) paid_periods: Vec<PaidPeriod>,
    /// Plans that it has a part in, and whose they are.
    pub(crate) shared_grants: Vec<(String, PlanGrant)>,
    /// What it has spent of that.
    pub(crate) usage: QuotaUsage,
    /// When its browser was woken last, in milliseconds since the Unix epoch.
    pub(crate) last_push_ms: u64,
}
impl Row for AccountRow {}

impl AccountRow {
    /// The plan that counts now: its own, or else the first that it has a part in.
    pub(crate) fn grant(&self, now_ms: u64) -> Option<&PlanGrant> {
        let shared = self.shared_grants.iter().map(|(_, grant)| grant);
        self.grant.iter().chain(shared).find(|grant| grant.is_active(now_ms))
    }
}

/// A web user as radios see it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VirtualNode {
    /// Its number: the CRC32 of its key.
    pub(crate) number: u32,
    /// X25519; the browser has the other half.
    #[serde(with = "serde_bytes")]
    pub(crate) key: [u8; 32],
    /// What radios show.
    pub(crate) name: String,
}

/// A challenge that was answered, under `s/` and what was drawn for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UsedChallengeRow;
impl Row for UsedChallengeRow {}

/// The entity of an account.
pub(crate) fn account_entity(name: &str) -> EntityId {
    EntityId::new(ACCOUNT_KIND, name).expect("the Base64 of a key is a key")
}
