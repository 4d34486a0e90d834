//! What becomes of an account's messages.

use std::time::Duration;

use heliograph_contracts::entities::{
    Domain, EntityKind, Failure, Message, Row, Rows, Stop, time_until,
};
use serde::{Deserialize, Serialize};

use super::{
    forget,
    rows::{Brought, Changed, Content, Heard, Kept, Reason, State},
    talks,
};
use crate::{
    accounts::rows::{ACCOUNT, Account, VirtualNode},
    air::signed,
    blocks::blocks,
    nodes::{self, Offer},
    plans::{self, Granted, Plans, grants, refunds},
};

/// A web user sends one message in this time, over a long time.
const PACE: Duration = Duration::from_secs(10);
/// So many at once.
const BURST: u64 = 5;
/// How long a message is kept.
const KEPT: Duration = Duration::from_secs(90 * 24 * 60 * 60);
/// What one account keeps.
pub(crate) const MESSAGES_MAX: u32 = 10_000;
/// How many messages it has when it takes no more from radios: they cannot keep it from writing.
const RECEIVED_MAX: u32 = 8_000;

/// A gateway brings one account a message in this time, over a long time, and so many before their time.
const BROUGHT: Duration = Duration::from_secs(30);
const BROUGHT_AHEAD: u64 = 30;
/// How often a browser is woken at most: there is one more message, or there are ten.
const WAKES: Duration = Duration::from_secs(60);

/// The longest text that a gateway sends in its own name, with the name of who wrote it.
const TEXT_BYTES_MAX: usize = 200;

/// What an account is told.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Told {
    /// A message of this id waits for its turn. This is the radio's key.
    Queued(String, Option<[u8; 32]>),
    /// It is in this state now, by the word of this gateway.
    Is(String, State, Option<Reason>, Option<u32>),
    /// No gateway is there for it, or one is again.
    IsLate(String, bool),
    /// The time of a message is over.
    Forget(String),
    /// The time of a challenge is over.
    SignedIn(String),
    /// Somebody has paid for so many months of a plan.
    Paid(String, u32),
    /// They have not, after all.
    Unpaid,
    /// The account's plan may be over, and another one waits.
    GoOn,
    /// A gateway has brought nothing for so long that it may bring as much as any.
    Idle(u32),
    /// An account has given this one a part in its plan, or taken it back.
    Shared(String, Option<Granted>),
    /// The account has left: its messages up to this change are to go.
    Sweep(u64),
    /// What was said with this radio before the message of this number is to go.
    Empty(u32, u64),
}
impl Row for Told {}

/// What a web user wants sent.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Wish {
    /// Its id.
    pub(crate) id: String,
    /// To which radio.
    pub(crate) to: u32,
    /// What it says; the later ones for when the radio could not take the earlier.
    pub(crate) contents: Vec<Content>,
    /// Over how many radios it may go.
    pub(crate) hops: u8,
}

/// Why a message is not taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum Refusal {
    /// The account has no node yet.
    #[error("the account has no node")]
    NoNode,
    /// The id was used for another message.
    #[error("the message id was used")]
    IdUsed,
    /// Too many messages: wait so many milliseconds.
    #[error("too many messages")]
    TooFast(u64),
    /// A text in clear has room for so many bytes, beside the name of who wrote it.
    #[error("the text is too long")]
    TooLong(usize),
    /// The account keeps as much as it may.
    #[error("the account is full")]
    Full,
    /// One of the two wants nothing of the other.
    #[error("one of the two wants nothing of the other")]
    Blocked,
    /// Its plan does not have it.
    #[error("the account's plan does not have it")]
    Plan(plans::Refusal),
    /// See [`Stop`].
    #[serde(skip)]
    #[error(transparent)]
    Stop(#[from] Stop),
}

/// Keys of rows may stand on the disk as they are: a hash says nothing.
pub(super) fn place(id: &str) -> String {
    let hash = blake3::hash(id.as_bytes()).to_hex();
    format!("m/{}", &hash[..32])
}

pub(super) fn change(number: u64) -> String {
    format!("c/{number:016x}")
}

/// Takes messages, all or none, and has them offered to their radios. What is there already is not sent again. Together
/// they are one turn of the account's.
pub(crate) fn send(
    rows: &mut Rows<'_>,
    (from, plans): (&str, &Plans),
    wishes: &[Wish],
) -> Result<(), Refusal> {
    let mut fresh = Vec::new();
    for wish in wishes {
        match rows.get::<Kept>(place(&wish.id))? {
            None => fresh.push(wish),
            Some(known)
                if known.node == wish.to && wish.contents.first() == Some(&known.content) => {}
            Some(_) => return Err(Refusal::IdUsed),
        }
    }
    if fresh.is_empty() {
        return Ok(());
    }
    let mut account: Account = rows.get("")?.unwrap_or_default();
    let Some(node) = account.node.clone() else { return Err(Refusal::NoNode) };
    let now = rows.now()?;
    account.due_ms = turn(account.due_ms, now, (PACE, BURST - 1)).map_err(Refusal::TooFast)?;
    if account.messages as usize + fresh.len() > MESSAGES_MAX as usize {
        return Err(Refusal::Full);
    }
    let plan = plans.of(&account, now);
    if wishes.len() > 1 && plan.is_some_and(|plan| !plan.api) {
        return Err(Refusal::Plan(plans::Refusal::NoApi));
    }
    let room = TEXT_BYTES_MAX.saturating_sub(signed(&node.name, "").len());
    let is_long = |content: &Content| content.as_text().is_some_and(|text| text.len() > room);
    if fresh.iter().any(|wish| wish.contents.iter().any(is_long)) {
        return Err(Refusal::TooLong(room));
    }
    let mut months = Vec::with_capacity(fresh.len());
    for wish in &fresh {
        if blocks(rows, wish.to)? {
            return Err(Refusal::Blocked);
        }
        months.push(match plan {
            Some(plan) => {
                let spent = plans::rules::spend(rows, &mut account, (plan, wish.to))?;
                Some(spent.map_err(Refusal::Plan)?)
            }
            None => None,
        });
    }
    // Nothing is refused any more: see [`answer`].
    for (turn, (wish, month)) in fresh.into_iter().zip(months).enumerate() {
        offer(rows, &mut account, (from, &node), wish);
        let kept = Kept {
            states: vec![(State::Pending, rows.wall_clock()?)],
            month,
            // The others cost no turn, so there is none to give back.
            took_turn: turn == 0,
            ..Kept::new(wish.to, wish.contents[0].clone())
        };
        keep(rows, &mut account, &wish.id, kept)?;
    }
    rows.put("", &account);
    Ok(())
}

/// The same for who may ask again: a refusal is an answer, and stays it, unless it says to wait.
pub(crate) fn answer(
    rows: &mut Rows<'_>,
    whose: (&str, &Plans),
    wishes: &[Wish],
) -> Result<Result<(), Refusal>, Refusal> {
    match send(rows, whose, wishes) {
        Err(wait @ (Refusal::TooFast(_) | Refusal::Full | Refusal::Stop(_))) => Err(wait),
        answer => Ok(answer),
    }
}

/// Takes a turn (GCRA): one comes in each `pace`, and `ahead` of them may be taken before their time. Answers when the
/// next is due, or how long it is until this one can be had; all in milliseconds.
fn turn(due_ms: u64, now: u64, (pace, ahead): (Duration, u64)) -> Result<u64, u64> {
    let longest = pace.saturating_mul(u32::try_from(ahead + 1).unwrap_or(u32::MAX));
    let (due_ms, pace) = (now + time_until(due_ms, now, longest), pace.as_millis() as u64);
    match (due_ms - now).saturating_sub(pace * ahead) {
        0 => Ok(due_ms + pace),
        over => Err(over),
    }
}

fn offer(
    rows: &mut Rows<'_>,
    account: &mut Account,
    (from, node): (&str, &VirtualNode),
    wish: &Wish,
) {
    let VirtualNode { number, key, name } = node.clone();
    let offer = Offer {
        to: wish.to,
        account: from.to_owned(),
        message: wish.id.clone(),
        sender: nodes::Sender { number, key, name, packet: account.next_packet() },
        contents: wish.contents.clone(),
        hops: wish.hops,
    };
    rows.post(&nodes::node(wish.to), &nodes::Told::Offer(offer));
}

/// A radio's message, as a gateway heard it.
#[derive(Clone, Debug)]
pub(crate) struct Inbound {
    /// The radio.
    pub(crate) from: u32,
    /// The radio's key.
    pub(crate) key: Option<[u8; 32]>,
    /// What it says.
    pub(crate) content: Content,
    /// How it was heard.
    pub(crate) heard: Heard,
}

/// What came of a radio's message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Received {
    /// The packet id to acknowledge it with; `None` where it is not taken: the account has another node by now, wants
    /// nothing of the radio, is full, or has a plan with fewer.
    pub(crate) packet: Option<u32>,
    /// Whether to wake the account's browser.
    pub(crate) wakes: bool,
}

/// Takes a radio's message for the node of this number, once.
pub(crate) fn receive(
    rows: &mut Rows<'_>,
    plans: &Plans,
    to: u32,
    inbound: &Inbound,
) -> Result<Received, Stop> {
    let mut account: Account = rows.get("")?.unwrap_or_default();
    let is_owner = account.node.as_ref().is_some_and(|node| node.number == to);
    if !is_owner || blocks(rows, inbound.from)? {
        return Ok(Received::default());
    }
    let mut id = format!("{:08x}{:08x}", inbound.from, inbound.content.packet);
    let packet = Some(account.next_packet());
    let mut known = rows.get::<Kept>(place(&id))?;
    if known.as_ref().is_some_and(|known| known.content != inbound.content) {
        // Somebody invented one of the two: the browser finds out by the key.
        let hash = blake3::hash(&inbound.content.payload).to_hex();
        id = format!("{id}-{}", &hash[..8]);
        known = rows.get::<Kept>(place(&id))?;
    }
    if known.is_some() {
        // The acknowledgement got lost.
        rows.put("", &account);
        return Ok(Received { packet, wakes: false });
    }
    let now = rows.now()?;
    if account.messages >= RECEIVED_MAX || !may_bring(rows, inbound.heard.gateway, now)? {
        return Ok(Received::default());
    }
    if let Some(plan) = plans.of(&account, now)
        && !plans::rules::receive(&mut account, plan, now)
    {
        return Ok(Received::default());
    }
    let wakes = time_until(account.woken_ms + WAKES.as_millis() as u64, now, WAKES) == 0;
    if wakes {
        account.woken_ms = now;
    }
    let kept = Kept {
        states: vec![(State::Received, rows.wall_clock()?)],
        key: inbound.key,
        heard: Some(inbound.heard),
        ..Kept::new(inbound.from, inbound.content.clone())
    };
    keep(rows, &mut account, &id, kept)?;
    rows.put("", &account);
    Ok(Received { packet, wakes })
}

/// Whether a gateway may bring the account one more message: people type slowly, and who invents messages does not.
fn may_bring(rows: &mut Rows<'_>, gateway: u32, now: u64) -> Result<bool, Stop> {
    let place = format!("i/{gateway:08x}");
    let due_ms = rows.get::<Brought>(&place)?.map_or(0, |Brought(due_ms)| due_ms);
    let Ok(due_ms) = turn(due_ms, now, (BROUGHT, BROUGHT_AHEAD)) else { return Ok(false) };
    rows.put(&place, &Brought(due_ms));
    rows.later(&place, Duration::from_millis(due_ms - now), &Told::Idle(gateway));
    Ok(true)
}

/// Messages that changed after this number, the oldest change first.
pub(crate) fn changes(
    rows: &mut Rows<'_>,
    after: u64,
    limit: usize,
) -> Result<Vec<(String, Kept)>, Stop> {
    let from = change(after.saturating_add(1));
    let changed = rows.scan::<Changed>(from, "c0", limit)?;
    let mut messages = Vec::with_capacity(changed.len());
    for (_, Changed(id)) in changed {
        if let Some(kept) = rows.get::<Kept>(place(&id))? {
            messages.push((id, kept));
        }
    }
    Ok(messages)
}

/// The number of the account's last change.
pub(crate) fn last_change(rows: &mut Rows<'_>) -> Result<u64, Stop> {
    Ok(rows.get::<Account>("")?.map_or(0, |account| account.changes))
}

/// One message.
pub(crate) fn message(rows: &mut Rows<'_>, id: &str) -> Result<Option<Kept>, Stop> {
    rows.get(place(id))
}

/// Adds a message.
fn keep(rows: &mut Rows<'_>, account: &mut Account, id: &str, mut kept: Kept) -> Result<(), Stop> {
    account.messages += 1;
    kept.number = account.changes + 1;
    talks::add(rows, id, &kept)?;
    rows.later(place(id), KEPT, &Told::Forget(id.to_owned()));
    note(rows, account, id, kept);
    Ok(())
}

/// Writes how a message is now, as the account's last change.
fn note(rows: &mut Rows<'_>, account: &mut Account, id: &str, mut kept: Kept) {
    if kept.change > 0 {
        rows.delete(change(kept.change));
    }
    account.changes += 1;
    kept.change = account.changes;
    rows.put(change(kept.change), &Changed(id.to_owned()));
    rows.put(place(id), &kept);
}

fn told(rows: &mut Rows<'_>, from: &str, told: Told) -> Result<(), Stop> {
    match told {
        Told::Queued(id, key) => amend(rows, &id, |_, kept, now| {
            kept.key = key;
            kept.states.push((State::Queued, now));
        }),
        Told::Is(id, state, reason, gateway) => amend(rows, &id, |account, kept, now| {
            if state == State::Failed {
                refund(account, kept);
            }
            kept.states.push((state, now));
            (kept.reason, kept.is_late) = (reason, false);
            kept.gateway = gateway.or(kept.gateway);
        }),
        Told::IsLate(id, is_late) => amend(rows, &id, |_, kept, _| kept.is_late = is_late),
        Told::Forget(id) => forget::message(rows, &id),
        Told::SignedIn(drawn) => {
            rows.delete(format!("s/{drawn}"));
            Ok(())
        }
        Told::Paid(plan, months) => grants::pay(rows, from, (&plan, months)),
        Told::Unpaid => grants::revoke(rows, from),
        Told::GoOn => grants::go_on(rows),
        Told::Idle(gateway) => {
            rows.delete(format!("i/{gateway:08x}"));
            Ok(())
        }
        Told::Shared(whose, granted) => plans::rules::share(rows, whose, granted),
        Told::Sweep(until) => forget::sweep(rows, until),
        Told::Empty(node, before) => forget::talk(rows, node, before),
    }
}

/// Changes a message that is still kept, given the time in milliseconds.
fn amend(
    rows: &mut Rows<'_>,
    id: &str,
    change: impl FnOnce(&mut Account, &mut Kept, u64),
) -> Result<(), Stop> {
    let mut account: Account = rows.get("")?.unwrap_or_default();
    let Some(mut kept) = rows.get::<Kept>(place(id))? else { return Ok(()) };
    let was_paid = kept.month.is_some();
    change(&mut account, &mut kept, rows.wall_clock()?);
    if was_paid && kept.month.is_none() {
        refunds::tell(rows, 1);
    }
    note(rows, &mut account, id, kept);
    rows.put("", &account);
    Ok(())
}

/// Gives back what a message has cost that fails now.
fn refund(account: &mut Account, kept: &mut Kept) {
    // What was refused has cost nothing.
    if kept.state() == State::Pending && std::mem::take(&mut kept.took_turn) {
        account.due_ms = account.due_ms.saturating_sub(PACE.as_millis() as u64);
    }
    // Neither has what was never on the air.
    let was_sent = kept.states.iter().any(|(state, _)| *state == State::Transmitted);
    if !was_sent && let Some(month) = kept.month.take() {
        plans::rules::give_back(account, month);
    }
}

/// Accounts, which are told what becomes of their messages.
pub(crate) struct Accounts;

impl Domain for Accounts {
    fn kind(&self) -> EntityKind {
        ACCOUNT
    }

    fn receive(&self, rows: &mut Rows<'_>, message: &Message) -> Result<(), Failure> {
        Ok(told(rows, message.from.key.as_str(), message.read()?)?)
    }
}

#[cfg(test)]
#[path = "rules_test.rs"]
mod tests;
