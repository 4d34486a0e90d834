//! Stored rows of an account. Its message rows are defined in `messages::rows`.

use heliograph_cluster_api::entities::{EntityId, EntityKind, Row};
use serde::{Deserialize, Serialize};

use crate::plans::{
    PlanGrant, QuotaUsage,
    grants::{PaidPeriod, SuspendedGrant},
};

/// Entity kind of accounts. The entity key is the account name: the sign-in public key in URL-safe
/// Base64.
pub(crate) const ACCOUNT_KIND: EntityKind = EntityKind(20);
/// Entity kind of cluster-wide secrets: the token signing key and the service node's key seed.
pub(crate) const SECRET_KIND: EntityKind = EntityKind(21);

/// Account name of the service node. It cannot collide with a user's account name, which is longer.
pub(crate) const SERVICE_ACCOUNT: &str = "service";
/// Placeholder owner for the node numbers of deleted accounts. The numbers stay reserved because
/// radios remember their keys.
pub(crate) const DELETED_ACCOUNT: &str = "gone";

/// The root row of an account.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AccountRow {
    /// The account's virtual mesh node, if it has one.
    pub(crate) node: Option<VirtualNode>,
    /// The last allocated packet id. Ids must not repeat, because the id and node number form the
    /// encryption nonce.
    pub(crate) last_packet_id: u32,
    /// Theoretical arrival time of the send rate limiter (GCRA), in milliseconds since the Unix
    /// epoch.
    pub(crate) send_due_ms: u64,
    /// Sequence number of the latest change to any of the account's messages.
    pub(crate) last_change_seq: u64,
    /// Number of stored messages.
    pub(crate) message_count: u32,
    /// Number of node numbers that the account has tried to claim.
    pub(crate) node_attempts: u32,
    /// The plan that the account bought or was granted, if any.
    pub(crate) grant: Option<PlanGrant>,
    /// Suspended plans that resume after the current plan expires. The last entry resumes first.
    pub(crate) suspended_grants: Vec<SuspendedGrant>,
    /// The plan periods that each order paid for.
    pub(crate) paid_periods: Vec<PaidPeriod>,
    /// Plans that other accounts share with this account, with each owner's name.
    pub(crate) shared_grants: Vec<(String, PlanGrant)>,
    /// Quota usage in the current billing period.
    pub(crate) usage: QuotaUsage,
    /// Time of the last push notification, in milliseconds since the Unix epoch.
    pub(crate) last_push_ms: u64,
}
impl Row for AccountRow {}

impl AccountRow {
    /// Returns the account's own active plan, or else the first active shared plan.
    pub(crate) fn active_grant(&self, now_ms: u64) -> Option<&PlanGrant> {
        let shared = self.shared_grants.iter().map(|(_, grant)| grant);
        self.grant.iter().chain(shared).find(|grant| grant.is_active(now_ms))
    }
}

/// A web user's identity on the mesh.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VirtualNode {
    /// The node number, which is the CRC32 of the public key.
    pub(crate) number: u32,
    /// The X25519 public key. The private key stays in the browser.
    #[serde(with = "serde_bytes")]
    pub(crate) key: [u8; 32],
    /// The name that radios display.
    pub(crate) name: String,
}

/// Marks a sign-in challenge as used. Stored under `s/{nonce}`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UsedChallengeRow;
impl Row for UsedChallengeRow {}

/// Returns the entity id of an account.
pub(crate) fn account_entity(name: &str) -> EntityId {
    EntityId::new(ACCOUNT_KIND, name).expect("an account name is a valid entity key")
}
