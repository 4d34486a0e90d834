//! What becomes of an account's messages.

use std::time::Duration;

use heliograph_cluster_api::entities::{
    EntityHandler, EntityKind, EntityMessage, HandlerError, Row, Transaction, TxnError, time_until,
};
use serde::{Deserialize, Serialize};

use super::{
    conversations, deletion,
    rows::{
        FailureReason, InboundRateRow, MessageIdRow, MessageRow, MessageState, PacketContent,
        RxMetadata,
    },
};
use crate::{
    accounts::rows::{ACCOUNT_KIND, AccountRow, VirtualNode},
    blocks::is_blocked,
    nodes::{self, DeliveryRequest},
    packets::prefix_sender_name,
    plans::{self, PlanCatalog, PlanGrant, grants, refunds},
};

/// A web user sends one message in this time, over a long time.
const SEND_INTERVAL: Duration = Duration::from_secs(10);
/// So many at once.
const SEND_BURST: u64 = 5;
/// How long a message is kept.
const MESSAGE_TTL: Duration = Duration::from_secs(90 * 24 * 60 * 60);
/// What one account keeps.
pub(crate) const MAX_MESSAGES: u32 = 10_000;
/// How many messages it has when it takes no more from radios: they cannot keep it from writing.
const MAX_MESSAGES_FOR_INBOUND: u32 = 8_000;

/// A gateway brings one account a message in this time, over a long time, and so many before their time.
const INBOUND_INTERVAL: Duration = Duration::from_secs(30);
const INBOUND_BURST_TOLERANCE: u64 = 30;
/// How often a browser is woken at most: there is one more message, or there are ten.
const MIN_PUSH_INTERVAL: Duration = Duration::from_secs(60);

/// The longest text that a gateway sends in its own name, with the name of who wrote it.
const MAX_TEXT_BYTES: usize = 200;

/// What an account is told.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AccountMessage {
    /// A message of this id waits for its turn. This is the radio's key.
    Queued(String, Option<[u8; 32]>),
    /// It is in this state now, by the word of this gateway.
    #[serde(rename = "Is")]
    StateChanged(String, MessageState, Option<FailureReason>, Option<u32>),
    /// No gateway is there for it, or one is again.
    #[serde(rename = "IsLate")]
    DelayChanged(String, bool),
    /// The time of a message is over.
    #[serde(rename = "Forget")]
    ExpireMessage(String),
    /// The time of a challenge is over.
    #[serde(rename = "SignedIn")]
    ExpireChallenge(String),
    /// Somebody has paid for so many months of a plan.
    #[serde(rename = "Paid")]
    OrderPaid(String, u32),
    /// They have not, after all.
    #[serde(rename = "Unpaid")]
    OrderReversed,
    /// The account's plan may be over, and another one waits.
    #[serde(rename = "GoOn")]
    ResumePlan,
    /// A gateway has brought nothing for so long that it may bring as much as any.
    #[serde(rename = "Idle")]
    ExpireInboundRate(u32),
    /// An account has given this one a part in its plan, or taken it back.
    #[serde(rename = "Shared")]
    PlanShared(String, Option<PlanGrant>),
    /// The account has left: its messages up to this change are to go.
    #[serde(rename = "Sweep")]
    SweepMessages(u64),
    /// What was said with this radio before the message of this number is to go.
    #[serde(rename = "Empty")]
    DeleteConversation(u32, u64),
}
impl Row for AccountMessage {}

/// What a web user wants sent.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct SendRequest {
    /// Its id.
    pub(crate) id: String,
    /// To which radio.
    pub(crate) to: u32,
    /// What it says; the later ones for when the radio could not take the earlier.
    pub(crate) contents: Vec<PacketContent>,
    /// Over how many radios it may go.
    pub(crate) hops: u8,
}

/// Why a message is not taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum SendError {
    /// The account has no node yet.
    #[error("the account has no node")]
    NoNode,
    /// The id was used for another message.
    #[error("the message id was used")]
    #[serde(rename = "IdUsed")]
    DuplicateId,
    /// Too many messages: wait so many milliseconds.
    #[error("too many messages")]
    #[serde(rename = "TooFast")]
    RateLimited(u64),
    /// A text in clear has room for so many bytes, beside the name of who wrote it.
    #[error("the text is too long")]
    #[serde(rename = "TooLong")]
    TextTooLong(usize),
    /// The account keeps as much as it may.
    #[error("the account is full")]
    #[serde(rename = "Full")]
    AccountFull,
    /// One of the two wants nothing of the other.
    #[error("one of the two wants nothing of the other")]
    Blocked,
    /// Its plan does not have it.
    #[error("the account's plan does not have it")]
    #[serde(rename = "Plan")]
    Quota(plans::QuotaError),
    /// See [`Txn`].
    #[serde(skip)]
    #[error(transparent)]
    Txn(#[from] TxnError),
}

/// Keys of rows may stand on the disk as they are: a hash says nothing.
pub(super) fn message_key(id: &str) -> String {
    let hash = blake3::hash(id.as_bytes()).to_hex();
    format!("m/{}", &hash[..32])
}

pub(super) fn change_key(seq: u64) -> String {
    format!("c/{seq:016x}")
}

/// Takes messages, all or none, and has them offered to their radios. What is there already is not sent again. Together
/// they are one turn of the account's.
pub(crate) fn send(
    txn: &mut Transaction<'_>,
    (account_name, plans): (&str, &PlanCatalog),
    requests: &[SendRequest],
) -> Result<(), SendError> {
    let mut new_requests = Vec::new();
    for request in requests {
        match txn.get::<MessageRow>(message_key(&request.id))? {
            None => new_requests.push(request),
            Some(existing)
                if existing.node == request.to
                    && request.contents.first() == Some(&existing.content) => {}
            Some(_) => return Err(SendError::DuplicateId),
        }
    }
    if new_requests.is_empty() {
        return Ok(());
    }
    let mut account: AccountRow = txn.get("")?.unwrap_or_default();
    let Some(node) = account.node.clone() else { return Err(SendError::NoNode) };
    let now = txn.now()?;
    account.send_due_ms =
        check_rate_limit(account.send_due_ms, now, (SEND_INTERVAL, SEND_BURST - 1))
            .map_err(SendError::RateLimited)?;
    if account.message_count as usize + new_requests.len() > MAX_MESSAGES as usize {
        return Err(SendError::AccountFull);
    }
    let plan = plans.for_account(&account, now);
    if requests.len() > 1 && plan.is_some_and(|plan| !plan.api) {
        return Err(SendError::Quota(plans::QuotaError::ApiNotIncluded));
    }
    let max_text_bytes = MAX_TEXT_BYTES.saturating_sub(prefix_sender_name(&node.name, "").len());
    let is_too_long =
        |content: &PacketContent| content.as_text().is_some_and(|text| text.len() > max_text_bytes);
    if new_requests.iter().any(|request| request.contents.iter().any(is_too_long)) {
        return Err(SendError::TextTooLong(max_text_bytes));
    }
    let mut periods = Vec::with_capacity(new_requests.len());
    for request in &new_requests {
        if is_blocked(txn, request.to)? {
            return Err(SendError::Blocked);
        }
        periods.push(match plan {
            Some(plan) => {
                let charged = plans::quota::charge_outbound(txn, &mut account, (plan, request.to))?;
                Some(charged.map_err(SendError::Quota)?)
            }
            None => None,
        });
    }
    // Nothing is refused any more: see [`send_idempotent`].
    for (index, (request, period)) in new_requests.into_iter().zip(periods).enumerate() {
        request_delivery(txn, &mut account, (account_name, &node), request);
        let row = MessageRow {
            history: vec![(MessageState::Pending, txn.wall_clock()?)],
            charged_period: period,
            // The others cost no turn, so there is none to give back.
            used_rate_limit: index == 0,
            ..MessageRow::new(request.to, request.contents[0].clone())
        };
        insert_message(txn, &mut account, &request.id, row)?;
    }
    txn.put("", &account);
    Ok(())
}

/// The same for who may ask again: a refusal is an answer, and stays it, unless it says to wait.
pub(crate) fn send_idempotent(
    txn: &mut Transaction<'_>,
    sender: (&str, &PlanCatalog),
    requests: &[SendRequest],
) -> Result<Result<(), SendError>, SendError> {
    match send(txn, sender, requests) {
        Err(
            retryable @ (SendError::RateLimited(_) | SendError::AccountFull | SendError::Txn(_)),
        ) => Err(retryable),
        result => Ok(result),
    }
}

/// Takes a turn (GCRA): one comes in each `pace`, and `ahead` of them may be taken before their time. Answers when the
/// next is due, or how long it is until this one can be had; all in milliseconds.
fn check_rate_limit(
    due_ms: u64,
    now: u64,
    (interval, tolerance): (Duration, u64),
) -> Result<u64, u64> {
    let max_delay = interval.saturating_mul(u32::try_from(tolerance + 1).unwrap_or(u32::MAX));
    let (due_ms, interval) =
        (now + time_until(due_ms, now, max_delay), interval.as_millis() as u64);
    match (due_ms - now).saturating_sub(interval * tolerance) {
        0 => Ok(due_ms + interval),
        wait_ms => Err(wait_ms),
    }
}

fn request_delivery(
    txn: &mut Transaction<'_>,
    account: &mut AccountRow,
    (account_name, node): (&str, &VirtualNode),
    request: &SendRequest,
) {
    let VirtualNode { number, key, name } = node.clone();
    let delivery = DeliveryRequest {
        to: request.to,
        account: account_name.to_owned(),
        message_id: request.id.clone(),
        sender: nodes::SenderInfo { number, key, name, announcement_id: account.next_packet_id() },
        contents: request.contents.clone(),
        hops: request.hops,
    };
    txn.send_to_entity(&nodes::node_entity(request.to), &nodes::NodeMessage::Deliver(delivery));
}

/// A radio's message, as a gateway heard it.
#[derive(Clone, Debug)]
pub(crate) struct InboundMessage {
    /// The radio.
    pub(crate) from: u32,
    /// The radio's key.
    pub(crate) key: Option<[u8; 32]>,
    /// What it says.
    pub(crate) content: PacketContent,
    /// How it was heard.
    pub(crate) rx: RxMetadata,
}

/// What came of a radio's message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReceiveOutcome {
    /// The packet id to acknowledge it with; `None` where it is not taken: the account has another node by now, wants
    /// nothing of the radio, is full, or has a plan with fewer.
    pub(crate) ack_id: Option<u32>,
    /// Whether to wake the account's browser.
    pub(crate) should_push: bool,
}

/// Takes a radio's message for the node of this number, once.
pub(crate) fn receive(
    txn: &mut Transaction<'_>,
    plans: &PlanCatalog,
    to: u32,
    inbound: &InboundMessage,
) -> Result<ReceiveOutcome, TxnError> {
    let mut account: AccountRow = txn.get("")?.unwrap_or_default();
    let is_owner = account.node.as_ref().is_some_and(|node| node.number == to);
    if !is_owner || is_blocked(txn, inbound.from)? {
        return Ok(ReceiveOutcome::default());
    }
    let mut id = format!("{:08x}{:08x}", inbound.from, inbound.content.packet_id);
    let ack_id = Some(account.next_packet_id());
    let mut existing = txn.get::<MessageRow>(message_key(&id))?;
    if existing.as_ref().is_some_and(|existing| existing.content != inbound.content) {
        // Somebody invented one of the two: the browser finds out by the key.
        let hash = blake3::hash(&inbound.content.payload).to_hex();
        id = format!("{id}-{}", &hash[..8]);
        existing = txn.get::<MessageRow>(message_key(&id))?;
    }
    if existing.is_some() {
        // The acknowledgement got lost.
        txn.put("", &account);
        return Ok(ReceiveOutcome { ack_id, should_push: false });
    }
    let now = txn.now()?;
    if account.message_count >= MAX_MESSAGES_FOR_INBOUND
        || !check_inbound_rate(txn, inbound.rx.gateway, now)?
    {
        return Ok(ReceiveOutcome::default());
    }
    if let Some(plan) = plans.for_account(&account, now)
        && !plans::quota::charge_inbound(&mut account, plan, now)
    {
        return Ok(ReceiveOutcome::default());
    }
    let should_push = time_until(
        account.last_push_ms + MIN_PUSH_INTERVAL.as_millis() as u64,
        now,
        MIN_PUSH_INTERVAL,
    ) == 0;
    if should_push {
        account.last_push_ms = now;
    }
    let row = MessageRow {
        history: vec![(MessageState::Received, txn.wall_clock()?)],
        radio_key: inbound.key,
        rx: Some(inbound.rx),
        ..MessageRow::new(inbound.from, inbound.content.clone())
    };
    insert_message(txn, &mut account, &id, row)?;
    txn.put("", &account);
    Ok(ReceiveOutcome { ack_id, should_push })
}

/// Whether a gateway may bring the account one more message: people type slowly, and who invents messages does not.
fn check_inbound_rate(txn: &mut Transaction<'_>, gateway: u32, now: u64) -> Result<bool, TxnError> {
    let key = format!("i/{gateway:08x}");
    let due_ms = txn.get::<InboundRateRow>(&key)?.map_or(0, |InboundRateRow(due_ms)| due_ms);
    let Ok(due_ms) = check_rate_limit(due_ms, now, (INBOUND_INTERVAL, INBOUND_BURST_TOLERANCE))
    else {
        return Ok(false);
    };
    txn.put(&key, &InboundRateRow(due_ms));
    txn.set_timer(
        &key,
        Duration::from_millis(due_ms - now),
        &AccountMessage::ExpireInboundRate(gateway),
    );
    Ok(true)
}

/// Messages that changed after this number, the oldest change first.
pub(crate) fn list_changes(
    txn: &mut Transaction<'_>,
    after_seq: u64,
    limit: usize,
) -> Result<Vec<(String, MessageRow)>, TxnError> {
    let start = change_key(after_seq.saturating_add(1));
    let entries = txn.scan::<MessageIdRow>(start, "c0", limit)?;
    let mut messages = Vec::with_capacity(entries.len());
    for (_, MessageIdRow(id)) in entries {
        if let Some(row) = txn.get::<MessageRow>(message_key(&id))? {
            messages.push((id, row));
        }
    }
    Ok(messages)
}

/// The number of the account's last change.
pub(crate) fn last_change_seq(txn: &mut Transaction<'_>) -> Result<u64, TxnError> {
    Ok(txn.get::<AccountRow>("")?.map_or(0, |account| account.last_change_seq))
}

/// One message.
pub(crate) fn get_message(
    txn: &mut Transaction<'_>,
    id: &str,
) -> Result<Option<MessageRow>, TxnError> {
    txn.get(message_key(id))
}

/// Adds a message.
fn insert_message(
    txn: &mut Transaction<'_>,
    account: &mut AccountRow,
    id: &str,
    mut row: MessageRow,
) -> Result<(), TxnError> {
    account.message_count += 1;
    row.created_seq = account.last_change_seq + 1;
    conversations::add_message(txn, id, &row)?;
    txn.set_timer(message_key(id), MESSAGE_TTL, &AccountMessage::ExpireMessage(id.to_owned()));
    record_change(txn, account, id, row);
    Ok(())
}

/// Writes how a message is now, as the account's last change.
fn record_change(
    txn: &mut Transaction<'_>,
    account: &mut AccountRow,
    id: &str,
    mut row: MessageRow,
) {
    if row.change_seq > 0 {
        txn.delete(change_key(row.change_seq));
    }
    account.last_change_seq += 1;
    row.change_seq = account.last_change_seq;
    txn.put(change_key(row.change_seq), &MessageIdRow(id.to_owned()));
    txn.put(message_key(id), &row);
}

fn handle_message(
    txn: &mut Transaction<'_>,
    source: &str,
    message: AccountMessage,
) -> Result<(), TxnError> {
    match message {
        AccountMessage::Queued(id, key) => update_message(txn, &id, |_, row, now| {
            row.radio_key = key;
            row.history.push((MessageState::Queued, now));
        }),
        AccountMessage::StateChanged(id, state, reason, gateway) => {
            update_message(txn, &id, |account, row, now| {
                if state == MessageState::Failed {
                    refund(account, row);
                }
                row.history.push((state, now));
                (row.reason, row.is_delayed) = (reason, false);
                row.gateway = gateway.or(row.gateway);
            })
        }
        AccountMessage::DelayChanged(id, is_delayed) => {
            update_message(txn, &id, |_, row, _| row.is_delayed = is_delayed)
        }
        AccountMessage::ExpireMessage(id) => deletion::remove_message(txn, &id),
        AccountMessage::ExpireChallenge(nonce) => {
            txn.delete(format!("s/{nonce}"));
            Ok(())
        }
        AccountMessage::OrderPaid(plan, periods) => {
            grants::apply_payment(txn, source, (&plan, periods))
        }
        AccountMessage::OrderReversed => grants::reverse_payment(txn, source),
        AccountMessage::ResumePlan => grants::resume_if_expired(txn),
        AccountMessage::ExpireInboundRate(gateway) => {
            txn.delete(format!("i/{gateway:08x}"));
            Ok(())
        }
        AccountMessage::PlanShared(owner, grant) => {
            plans::quota::set_shared_grant(txn, owner, grant)
        }
        AccountMessage::SweepMessages(until_seq) => deletion::sweep_messages(txn, until_seq),
        AccountMessage::DeleteConversation(node, before_seq) => {
            deletion::delete_conversation(txn, node, before_seq)
        }
    }
}

/// Changes a message that is still kept, given the time in milliseconds.
fn update_message(
    txn: &mut Transaction<'_>,
    id: &str,
    update: impl FnOnce(&mut AccountRow, &mut MessageRow, u64),
) -> Result<(), TxnError> {
    let mut account: AccountRow = txn.get("")?.unwrap_or_default();
    let Some(mut row) = txn.get::<MessageRow>(message_key(id))? else { return Ok(()) };
    let was_charged = row.charged_period.is_some();
    update(&mut account, &mut row, txn.wall_clock()?);
    if was_charged && row.charged_period.is_none() {
        refunds::record(txn, 1);
    }
    record_change(txn, &mut account, id, row);
    txn.put("", &account);
    Ok(())
}

/// Gives back what a message has cost that fails now.
fn refund(account: &mut AccountRow, row: &mut MessageRow) {
    // What was refused has cost nothing.
    if row.state() == MessageState::Pending && std::mem::take(&mut row.used_rate_limit) {
        account.send_due_ms = account.send_due_ms.saturating_sub(SEND_INTERVAL.as_millis() as u64);
    }
    // Neither has what was never on the air.
    let was_transmitted = row.history.iter().any(|(state, _)| *state == MessageState::Transmitted);
    if !was_transmitted && let Some(period) = row.charged_period.take() {
        plans::quota::refund_to_period(account, period);
    }
}

/// Accounts, which are told what becomes of their messages.
pub(crate) struct AccountHandler;

impl EntityHandler for AccountHandler {
    fn kind(&self) -> EntityKind {
        ACCOUNT_KIND
    }

    fn on_message(
        &self,
        txn: &mut Transaction<'_>,
        message: &EntityMessage,
    ) -> Result<(), HandlerError> {
        Ok(handle_message(txn, message.from.key.as_str(), message.decode()?)?)
    }
}

#[cfg(test)]
mod tests;
