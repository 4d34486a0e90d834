//! Stored rows of an account and the messages that its entity receives.

use heliograph_cluster_api::{
    Env,
    entities::{EntityId, EntityKind, Row},
};
use serde::{Deserialize, Serialize};

use super::{
    grant::{PaidPeriod, PlanGrant, QuotaUsage, SuspendedGrant},
    message::{FailureReason, MessageState},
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

    /// Returns the next packet id, skipping the invalid id 0.
    pub(crate) fn next_packet_id(&mut self) -> u32 {
        self.last_packet_id = self.last_packet_id.wrapping_add(1).max(1);
        self.last_packet_id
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

/// A message to an account entity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AccountMessage {
    /// The message with this id was queued. Carries the radio's public key.
    Queued(String, Option<[u8; 32]>),
    /// A message changed state. Carries its id, new state, failure reason and reporting gateway.
    #[serde(rename = "Is")]
    StateChanged(String, MessageState, Option<FailureReason>, Option<u32>),
    /// The message with this id started or stopped being delayed for lack of a gateway.
    #[serde(rename = "IsLate")]
    DelayChanged(String, bool),
    /// The retention time of the message with this id has passed.
    #[serde(rename = "Forget")]
    ExpireMessage(String),
    /// The used challenge with this nonce has expired.
    #[serde(rename = "SignedIn")]
    ExpireChallenge(String),
    /// An order was paid. Carries the plan name and the number of months.
    #[serde(rename = "Paid")]
    OrderPaid(String, u32),
    /// An order's payment was reversed.
    #[serde(rename = "Unpaid")]
    OrderReversed,
    /// The current plan may have expired, so a suspended plan may resume.
    #[serde(rename = "GoOn")]
    ResumePlan,
    /// The inbound rate limit for this gateway has fully recovered, so its row can be deleted.
    #[serde(rename = "Idle")]
    ExpireInboundRate(u32),
    /// The named account shared its plan with this account, or stopped sharing it.
    #[serde(rename = "Shared")]
    PlanShared(String, Option<PlanGrant>),
    /// Continues deleting a deleted account's messages up to this sequence number.
    #[serde(rename = "Sweep")]
    SweepMessages(u64),
    /// Continues deleting the messages exchanged with this radio before this sequence number.
    #[serde(rename = "Empty")]
    DeleteConversation(u32, u64),
}
impl Row for AccountMessage {}

/// A stored cluster-wide secret.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SecretRow(#[serde(with = "serde_bytes")] pub(crate) [u8; 32]);
impl Row for SecretRow {}

impl SecretRow {
    pub(crate) fn generate(env: &Env) -> Self {
        let mut bytes = [0; 32];
        env.entropy.fill(&mut bytes);
        Self(bytes)
    }
}
