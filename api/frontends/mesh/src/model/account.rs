//! The stored data of an account, and the internal messages that update it.

use heliograph_cluster_api::entities::{EntityId, EntityKind, Epoch, ShardTime, Shifted, impl_row};
use heliograph_mesh_wire::api::{FailureReason, MessageState};
use serde::{Deserialize, Serialize};

use super::grant::{PaidPeriod, PlanGrant, QuotaUsage, SuspendedGrant};

/// Entity kind of accounts. The entity key is the account name: the sign-in public key in URL-safe
/// Base64.
pub(crate) const ACCOUNT_KIND: EntityKind = EntityKind(20);

/// Account name of the relay's own mesh node, which receives STOP and START commands. No user can
/// have this name, because the account names of users are longer.
pub(crate) const SERVICE_ACCOUNT: &str = "service";
/// Account name that is stored as the owner of a mesh node number after the real account is
/// deleted. The number stays reserved for a year, because radios remember its public key.
pub(crate) const DELETED_ACCOUNT: &str = "gone";

/// The main stored record of a web user's account. Its row key is the empty string.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AccountRow {
    /// The account's virtual mesh node, if it has one.
    pub(crate) node: Option<VirtualNode>,
    /// The last allocated packet id. Ids must not repeat, because the id and node number form the
    /// encryption nonce.
    pub(crate) last_packet_id: u32,
    /// State of the rate limiter for the account's outgoing messages. The value is the time at
    /// which the account can send a full burst again. The generic cell rate algorithm (GCRA)
    /// calls this the theoretical arrival time.
    pub(crate) send_due_ms: ShardTime<Shifted>,
    /// Sequence number of the latest change to the account's messages. It increases each time a
    /// message is added or updated. Clients poll for the changes that follow a given sequence
    /// number.
    pub(crate) last_change_seq: u64,
    /// Number of stored messages.
    pub(crate) message_count: u32,
    /// Number of stored messages from radios.
    pub(crate) inbound_count: u32,
    /// The mesh node numbers that the account has tried to reserve, one for each attempt.
    pub(crate) node_attempts: Vec<u32>,
    /// The account's earlier node numbers. A radio's STOP for one of them blocks the account.
    pub(crate) former_numbers: Vec<u32>,
    /// The plan that the account bought or was granted, if any.
    pub(crate) grant: Option<PlanGrant>,
    /// Plans that were paused because the account switched to another plan. When the current plan
    /// expires, the last plan in this list continues.
    pub(crate) suspended_grants: Vec<SuspendedGrant>,
    /// Records which part of a plan's duration each paid order bought. If a payment is reversed,
    /// that part is removed from the plan.
    pub(crate) paid_periods: Vec<PaidPeriod>,
    /// The only account that may share its plan and its allowlist with this account.
    pub(crate) plan_owner: Option<String>,
    /// The plan that `plan_owner` shares with this account.
    pub(crate) shared_grant: Option<PlanGrant>,
    /// Quota usage in the current billing period.
    pub(crate) usage: QuotaUsage,
    /// Time of the last push notification.
    pub(crate) last_push_ms: ShardTime<Shifted>,
    /// The epoch in which `last_packet_id` was allocated.
    pub(crate) packet_id_epoch: Epoch,
    /// The value of `last_change_seq` when the account was last deleted, or 0.
    pub(crate) deleted_seq: u64,
}
impl_row!(AccountRow, Client);

impl AccountRow {
    /// Returns the plan that applies to the account at `now_ms`. The account's own unexpired plan
    /// comes first. Otherwise returns the unexpired plan that another account shares with it.
    pub(crate) fn active_grant(&self, now_ms: u64) -> Option<&PlanGrant> {
        self.grant.iter().chain(&self.shared_grant).find(|grant| grant.is_active(now_ms))
    }

    /// Returns all node numbers that the account has or had.
    pub(crate) fn numbers(&self) -> Vec<u32> {
        self.former_numbers
            .iter()
            .copied()
            .chain(self.node.as_ref().map(|node| node.number))
            .collect()
    }

    /// Allocates the id for the account's next mesh packet. Never returns 0, which is not a valid
    /// packet id.
    ///
    /// A packet id has only 32 bits, so it cannot continue above the epoch like other counters.
    /// Instead, each epoch continues at another pseudorandom id, as a radio does after a reboot.
    pub(crate) fn next_packet_id(&mut self, epoch: Epoch) -> u32 {
        if self.packet_id_epoch != epoch {
            let [a, b, c, d, ..] = *blake3::hash(&epoch.0.to_le_bytes()).as_bytes();
            self.last_packet_id =
                self.last_packet_id.wrapping_add(u32::from_le_bytes([a, b, c, d]));
            self.packet_id_epoch = epoch;
        }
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
    /// The web user's name, which radios show as the name of this mesh node.
    pub(crate) name: String,
}

/// Marks a sign-in challenge as used. Stored under `s/{nonce}`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UsedChallengeRow;
impl_row!(UsedChallengeRow, ClientWithTimer);

/// Returns the entity id of an account.
pub(crate) fn account_entity(name: &str) -> EntityId {
    EntityId::new(ACCOUNT_KIND, name).expect("an account name is a valid entity key")
}

/// An internal notification that updates an account. It comes from another entity, such as a radio
/// or an order, or from one of the account's timers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AccountMessage {
    /// An outgoing message was queued at a gateway. Holds the message id and the target radio's
    /// public key, if known.
    Queued(String, Option<[u8; 32]>),
    /// The delivery state of an outgoing message changed. Holds the message id, the new state, the
    /// reason for a failure, and the gateway that reported the change.
    StateChanged(String, MessageState, Option<FailureReason>, Option<u32>),
    /// Reports whether the outgoing message with this id is delayed. `true` means that no gateway
    /// has accepted the message in time. `false` means that the delay has ended.
    DelayChanged(String, bool),
    /// The message with this id has been stored for the maximum time and must be deleted.
    ExpireMessage(String),
    /// Deletes the row with this key, which has expired.
    ExpireRow(String),
    /// One of the account's orders was paid. Holds the name of the ordered plan and the number of
    /// months.
    OrderPaid(String, u32),
    /// The payment for one of the account's orders was reversed, so the time that it bought must be
    /// removed from the plan.
    OrderReversed,
    /// Resumes the account's most recently paused plan if the current plan has expired. A timer
    /// sends this message at the end of the current plan.
    ResumePlan,
    /// Unlocks the next batch of messages from a radio that the account has linked. Holds the
    /// radio's node number, and the sequence number before which the messages were created.
    UnlockTexts(u32, u64),
    /// The sender shares this plan with the account, or has stopped sharing if it is `None`.
    PlanShared(Option<PlanGrant>),
    /// The sender no longer names this account as its plan owner.
    MemberLeft,
    /// Deletes the next batch of messages of an account that was deleted.
    SweepMessages,
    /// Deletes the next batch of messages in a conversation. Holds the radio's node number and a
    /// sequence number. Only messages created before that sequence number are deleted.
    DeleteConversation(u32, u64),
    /// The outgoing message with this id is held until a gateway hears the radio again.
    WaitingForRadio(String),
    /// A post to a channel was not transmitted and must be refunded. Holds the start of the billing
    /// period that was charged.
    RefundPost(u64),
    /// The plaintext message with this id is resent under this further packet id.
    PacketIdAdded(String, u32),
    /// Disables the webhook with this id, because its network has too many enabled webhooks.
    DisableWebhook(String),
    /// Withdraws the next batch of a suspended or deleted account's waiting messages and posts.
    WithdrawTraffic,
}
impl_row!(AccountMessage, Message);
