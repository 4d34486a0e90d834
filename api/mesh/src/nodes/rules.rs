//! How a message gets to a radio: it waits at the gateways that hear the radio, the first one transmits it, and it is
//! repeated until the radio answers.

use std::time::Duration;

use heliograph_contracts::entities::{
    Domain, EntityKind, Failure, Message, Row, Rows, Stop, time_until,
};
use serde::{Deserialize, Serialize};

use super::{
    Partner,
    route::{ask_gateway, hand_over},
    rows::{Hearer, Leg, NODE, Node, Offer, Outstanding, User, Way},
};
use crate::{
    accounts::rows::{GONE, SERVICE, account},
    air::Said,
    blocks::{BLOCKED, blocks},
    gateways,
    messages::{
        self,
        rows::{Heard, Reason, State},
    },
    numbers::number,
};

/// How often all web users together may write to one radio within [`WINDOW`]: nobody is to be harassed.
const WRITTEN_MAX: usize = 10;
const WINDOW: Duration = Duration::from_secs(60 * 60);
/// What may wait for one radio.
const OUTSTANDING_MAX: usize = 50;
/// Beyond which the relay answers nothing there: it may be somebody else who asks.
const ANSWERS_MAX: usize = 3;
/// How long a message may be on its way.
const TIME: Duration = Duration::from_secs(24 * 60 * 60);
/// How long a radio may take to answer: over seven others that takes half a minute.
const ANSWER: Duration = Duration::from_secs(40);
/// The same where the gateway's radio repeats the text itself, three times. Nobody else does then: people would read it twice.
const ANSWER_TO_RADIO: Duration = Duration::from_secs(3 * 60);
/// How often one packet is transmitted. Radios themselves try three times.
const TIMES: u32 = 3;
/// Gateways that are remembered of a radio, and asked for one message.
const GATEWAYS_MAX: usize = 4;
/// Between two rounds of asking gateways that all were asked: one may have been full, or dead.
const ROUND: Duration = Duration::from_secs(10 * 60);
/// How long a message that was on the air waits for a gateway that repeats it.
const REPEAT: Duration = Duration::from_secs(15 * 60);
/// How long a radio is known after it was heard last, unless its owner wants nothing of somebody.
const KNOWN: Duration = Duration::from_secs(31 * 24 * 60 * 60);
/// A radio's own errors: <https://meshtastic.org> numbers them.
const PKI_UNKNOWN_KEY: u32 = 35;
const UNREADABLE: [u32; 2] = [6, 34];
const MAX_RETRANSMIT: u32 = 5;

/// What a node is told.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Told {
    /// A web user writes to it.
    Offer(Offer),
    /// This gateway has taken the packet of this id.
    Transmitted(Way, u32, u32),
    /// It is time to look after a message.
    Due(Way),
    /// The time of a message is over.
    Expired(Way),
    /// Its account is gone.
    Left,
    /// It was not heard for long.
    Silent,
}
impl Row for Told {}

/// The number is taken by another account, or by a radio.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NotYours {
    /// See the enum.
    #[error("the node's number is taken")]
    Taken,
    /// See [`Stop`].
    #[error(transparent)]
    Stop(#[from] Stop),
}

/// Who wrote the packet that a radio answers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Writer {
    /// The web user with this number. `through` is the gateway that heard the answer.
    Web { number: u32, through: u32 },
    /// This gateway, in its own name.
    Gateway(u32),
}

/// Takes the number for an account's virtual node.
pub(crate) fn claim(rows: &mut Rows<'_>, account: &str) -> Result<(), NotYours> {
    let mut node: Node = rows.get("")?.unwrap_or_default();
    if node.account.as_deref() == Some(account) {
        return Ok(());
    }
    if node.account.is_some() || !node.heard.is_empty() {
        return Err(NotYours::Taken);
    }
    node.account = Some(account.to_owned());
    rows.put("", &node);
    Ok(())
}

/// Whether the radio wants nothing of who writes. The relay's own node only answers.
pub(super) fn refuses(rows: &mut Rows<'_>, offer: &Offer) -> Result<bool, Stop> {
    Ok(offer.account != SERVICE && blocks(rows, offer.sender.number)?)
}

/// What a radio is known by.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Radio {
    /// Its key, X25519.
    pub(crate) key: Option<[u8; 32]>,
}

/// A gateway has heard the node say this. `None` where it is no radio: nobody on the mesh speaks for a web user. What a radio
/// says of its key the first time counts: whoever has the channel's key can say anything in its name.
pub(crate) fn hear(
    rows: &mut Rows<'_>,
    said: &Said,
    (heard, takes_texts): (Heard, bool),
) -> Result<Option<Radio>, Stop> {
    let known: Option<Node> = rows.get("")?;
    if known.is_none() && !matches!(said, Said::User(_)) {
        // Nobody can write to it yet, and numbers are easily invented.
        return Ok(Some(Radio { key: None }));
    }
    let mut node = known.unwrap_or_default();
    if node.account.is_some() {
        return Ok(None);
    }
    rows.later("silent", KNOWN, &Told::Silent);
    let now = rows.now()?;
    let own = number(rows.entity().key.as_str().as_bytes());
    let is_own = |it: &Hearer| {
        Some(it.heard.gateway) == own && now.saturating_sub(it.at_ms) < KNOWN.as_millis() as u64
    };
    let is_gateway = node.heard.iter().any(is_own);
    let has_other_key = |known: &User, user: &User| known.key.is_some() && known.key != user.key;
    // Others who hear a gateway leave its name out where it does not allow it to them.
    let lacks_name = |known: &User, user: &User| known.is_public() && !user.is_public();
    if let Said::Place(place) = said {
        node.place = Some(*place);
    }
    if let Said::User(user) = said
        && !node.user.as_ref().is_some_and(|known| {
            has_other_key(known, user) || is_gateway && lacks_name(known, user)
        })
    {
        node.user = Some(user.clone());
    }
    let is_known = |it: &Hearer| (it.heard.gateway, it.takes_texts) == (heard.gateway, takes_texts);
    let is_new = !node.heard.iter().any(is_known);
    node.heard.retain(|known| known.heard.gateway != heard.gateway);
    node.heard.insert(0, Hearer { heard, at_ms: rows.wall_clock()?, takes_texts });
    if node.heard.len() > GATEWAYS_MAX {
        // That it is a gateway itself is remembered, however many others hear it.
        let last = node.heard.iter().rposition(|it| !is_own(it)).unwrap_or_default();
        node.heard.remove(last);
    }
    rows.put("", &node);
    if is_new {
        for (_, mut outstanding) in outstanding(rows, "")? {
            let was_late = outstanding.gateways.is_empty();
            if outstanding.leg == Leg::Waits && !outstanding.gateways.contains(&heard.gateway) {
                ask_gateway(rows, &node, &mut outstanding);
                if was_late {
                    tell(rows, &outstanding, messages::Told::IsLate, false);
                }
            }
        }
    }
    Ok(Some(Radio { key: node.user.and_then(|user| user.key) }))
}

/// Forgets a radio that is gone, but not what its owner wanted.
fn silent(rows: &mut Rows<'_>) -> Result<(), Stop> {
    let node: Node = rows.get("")?.unwrap_or_default();
    if node.account.is_none() && outstanding(rows, "")?.is_empty() {
        match BLOCKED.all(rows)?.is_empty() {
            true => rows.delete(""),
            false => rows.put("", &Node { obeyed: node.obeyed, ..Node::default() }),
        }
    }
    Ok(())
}

/// The radio has answered to a packet: with an error, or with 0.
pub(crate) fn answer(
    rows: &mut Rows<'_>,
    writer: Writer,
    packet: u32,
    error: u32,
) -> Result<(), Stop> {
    let (sender, gateway, through) = match writer {
        Writer::Web { number, through } => (format!("{number:08x}"), None, through),
        Writer::Gateway(number) => (String::new(), Some(number), number),
    };
    let all = outstanding(rows, &sender)?;
    let is_it = |outstanding: &Outstanding| {
        let mut contents = outstanding.offer.contents.iter();
        contents.any(|it| it.packet == packet && it.is_sealed == gateway.is_none())
    };
    let Some((_, mut found)) = all.into_iter().find(|(_, outstanding)| is_it(outstanding)) else {
        return Ok(());
    };
    if error == 0 {
        // By whose word it is known.
        found.taken_by = Some(through);
        if found.aired_ms.is_none() && found.leg != Leg::Over {
            // The radio was quicker than the gateway.
            state(rows, &found, State::Transmitted, None);
        }
        if let Some(gateway) = gateway.filter(|_| found.offer.account != SERVICE) {
            let (account, number) = (found.offer.account.clone(), found.offer.sender.number);
            let partner = Partner { account, number, gateway, at_ms: rows.now()? };
            let node: Node = rows.get("")?.unwrap_or_default();
            rows.put("", &Node { partner: Some(partner), ..node });
        }
        end(rows, &found);
        state(rows, &found, State::Delivered, None);
        return Ok(());
    }
    let is_current = found.offer.contents.get(found.packet).is_some_and(|it| it.packet == packet);
    if found.leg == Leg::Over || !is_current {
        return Ok(());
    }
    found.taken_by = None;
    // It was on the air, or the radio could not say so. A gateway that sends a text itself may have had no room for it.
    let is_aired = gateway.is_none() || found.aired_ms.is_some();
    if is_aired && found.aired_ms.replace(rows.now()?).is_none() {
        state(rows, &found, State::Transmitted, None);
    }
    // A radio takes an id once: what it could not read goes on under another.
    if found.packet + 1 < found.offer.contents.len() {
        (found.packet, found.times, found.leg) = (found.packet + 1, 0, Leg::Waits);
        // Also the gateway that has just transmitted it, and was not quick enough to say so.
        withdraw(rows, &found, None);
        found.gateways.clear();
        let node: Node = rows.get("")?.unwrap_or_default();
        ask_gateway(rows, &node, &mut found);
        return Ok(());
    }
    let reason = match error {
        PKI_UNKNOWN_KEY => Reason::KeyUnknown,
        MAX_RETRANSMIT => Reason::NoAcknowledgement,
        error if UNREADABLE.contains(&error) => Reason::NotReadable,
        _ => Reason::Refused,
    };
    give_up(rows, found, reason);
    Ok(())
}

/// The radio has written to a gateway that never says what became of texts: the last one has arrived there.
pub(crate) fn reply(rows: &mut Rows<'_>, gateway: u32) -> Result<(), Stop> {
    let all = outstanding(rows, "")?.into_iter().map(|(_, outstanding)| outstanding);
    let is_from_there = |it: &Outstanding| {
        it.taken_by == Some(gateway) && !it.offer.is_sealed() && it.offer.account != SERVICE
    };
    match all.filter(is_from_there).max_by_key(|it| it.aired_ms) {
        Some(last) => answer(rows, Writer::Gateway(gateway), last.offer.contents[0].packet, 0),
        None => Ok(()),
    }
}

fn offer(rows: &mut Rows<'_>, offer: Offer) -> Result<(), Stop> {
    let mut node: Node = rows.get("")?.unwrap_or_default();
    let now = rows.now()?;
    node.written.retain(|at| time_until(at + WINDOW.as_millis() as u64, now, WINDOW) > 0);
    let waiting = outstanding(rows, "")?;
    let way = offer.way();
    let is_used = waiting.iter().any(|(_, outstanding)| outstanding.offer.way() == way);
    let waiting = waiting.iter().filter(|(_, outstanding)| outstanding.leg != Leg::Over).count();
    let is_answer = offer.account == SERVICE;
    let reason = match () {
        () if node.user.is_none() => Some(Reason::UnknownNode),
        () if refuses(rows, &offer)? => Some(Reason::Blocked),
        () if node.written.len() >= WRITTEN_MAX && !is_answer => Some(Reason::NodeBusy),
        () if waiting >= if is_answer { ANSWERS_MAX } else { OUTSTANDING_MAX } => {
            Some(Reason::NodeFull)
        }
        () if is_used => Some(Reason::PacketUsed),
        () if !offer.is_sealed() && !node.heard.iter().any(|it| it.takes_texts) => {
            Some(Reason::MustBeSealed)
        }
        () => None,
    };
    let (packet, times, aired_ms, taken_by) = (0, 0, None, None);
    let (leg, gateways) = (Leg::Waits, Vec::new());
    let mut new = Outstanding { offer, packet, times, aired_ms, taken_by, leg, gateways };
    if reason.is_some() {
        state(rows, &new, State::Failed, reason);
        return Ok(());
    }
    if !is_answer {
        node.written.push(now);
    }
    rows.put("", &node);
    rows.later(format!("x/{way}"), TIME, &Told::Expired(way));
    let told = messages::Told::Queued(
        new.offer.message.clone(),
        node.user.as_ref().and_then(|user| user.key),
    );
    rows.post(&account(&new.offer.account), &told);
    ask_gateway(rows, &node, &mut new);
    if new.gateways.is_empty() {
        tell(rows, &new, messages::Told::IsLate, true);
    }
    Ok(())
}

fn transmitted(rows: &mut Rows<'_>, way: Way, gateway: u32, packet: u32) -> Result<(), Stop> {
    let Some(mut found) = rows.get::<Outstanding>(format!("o/{way}"))? else { return Ok(()) };
    let is_current = found.offer.contents.get(found.packet).is_some_and(|it| it.packet == packet);
    if found.leg != Leg::Waits || !is_current {
        return Ok(());
    }
    withdraw(rows, &found, Some(gateway));
    found.gateways.clear();
    (found.leg, found.times, found.taken_by) = (Leg::OnAir, found.times + 1, Some(gateway));
    if found.aired_ms.replace(rows.now()?).is_none() {
        state(rows, &found, State::Transmitted, None);
    }
    let answer = if found.offer.is_sealed() { ANSWER } else { ANSWER_TO_RADIO };
    rows.later(format!("t/{way}"), answer, &Told::Due(way));
    put(rows, &found);
    Ok(())
}

fn due(rows: &mut Rows<'_>, way: Way) -> Result<(), Stop> {
    let Some(mut found) = rows.get::<Outstanding>(format!("o/{way}"))? else { return Ok(()) };
    let node: Node = rows.get("")?.unwrap_or_default();
    let now = rows.now()?;
    let aired = found.aired_ms.map(|at_ms| Duration::from_millis(now.saturating_sub(at_ms)));
    match found.leg {
        // Nobody is there to repeat it.
        Leg::Waits if aired.is_some_and(|aired| aired >= REPEAT) => {
            give_up(rows, found, Reason::NoAcknowledgement);
        }
        Leg::Waits => {
            let before = found.gateways.len();
            ask_gateway(rows, &node, &mut found);
            if aired.is_none() && before <= 1 {
                tell(rows, &found, messages::Told::IsLate, true);
            }
            // All were asked, and whichever comes back has it. One may have had no room.
            if found.gateways.len() == before {
                for gateway in found.gateways.clone() {
                    hand_over(rows, gateway, &found);
                }
                let rest = aired.map_or(ROUND, |aired| REPEAT - aired);
                rows.later(format!("t/{way}"), rest, &Told::Due(way));
            }
        }
        Leg::OnAir if found.times < TIMES && found.offer.is_sealed() => {
            found.leg = Leg::Waits;
            ask_gateway(rows, &node, &mut found);
        }
        Leg::OnAir => give_up(rows, found, Reason::NoAcknowledgement),
        Leg::Over => {}
    }
    Ok(())
}

fn expired(rows: &mut Rows<'_>, way: Way) -> Result<(), Stop> {
    let Some(found) = rows.get::<Outstanding>(format!("o/{way}"))? else { return Ok(()) };
    let reason = match found.aired_ms {
        Some(_) => Reason::NoAcknowledgement,
        None => Reason::NoGateway,
    };
    if found.leg != Leg::Over {
        state(rows, &found, State::Failed, Some(reason));
    }
    end(rows, &found);
    Ok(())
}

/// The sender is told that it failed. An answer still counts as long as the message is remembered.
pub(super) fn give_up(rows: &mut Rows<'_>, mut outstanding: Outstanding, reason: Reason) {
    withdraw(rows, &outstanding, None);
    outstanding.gateways.clear();
    outstanding.leg = Leg::Over;
    rows.never(format!("t/{}", outstanding.offer.way()));
    state(rows, &outstanding, State::Failed, Some(reason));
    put(rows, &outstanding);
}

fn end(rows: &mut Rows<'_>, outstanding: &Outstanding) {
    withdraw(rows, outstanding, None);
    let way = outstanding.offer.way();
    rows.delete(format!("o/{way}"));
    rows.never(format!("t/{way}"));
    rows.never(format!("x/{way}"));
}

/// Has no gateway transmit it any more; `but` this one, which has.
fn withdraw(rows: &mut Rows<'_>, outstanding: &Outstanding, but: Option<u32>) {
    for gateway in outstanding.gateways.iter().filter(|gateway| Some(**gateway) != but) {
        let told = gateways::Told::Withdraw(outstanding.offer.way());
        rows.post(&gateways::gateway(*gateway), &told);
    }
}

pub(super) fn put(rows: &mut Rows<'_>, outstanding: &Outstanding) {
    rows.put(format!("o/{}", outstanding.offer.way()), outstanding);
}

/// What is on its way to the radio, of senders whose number begins so.
pub(super) fn outstanding(
    rows: &mut Rows<'_>,
    sender: &str,
) -> Result<Vec<(bytes::Bytes, Outstanding)>, Stop> {
    // '~' follows all digits.
    rows.scan(format!("o/{sender}"), format!("o/{sender}~"), usize::MAX)
}

fn state(rows: &mut Rows<'_>, outstanding: &Outstanding, state: State, reason: Option<Reason>) {
    let Offer { account: name, message, .. } = &outstanding.offer;
    rows.post(
        &account(name),
        &messages::Told::Is(message.clone(), state, reason, outstanding.taken_by),
    );
}

fn tell(
    rows: &mut Rows<'_>,
    outstanding: &Outstanding,
    told: fn(String, bool) -> messages::Told,
    is_it: bool,
) {
    let Offer { account: name, message, .. } = &outstanding.offer;
    rows.post(&account(name), &told(message.clone(), is_it));
}

/// Nodes, which are told what is for them.
pub(crate) struct Nodes;

impl Domain for Nodes {
    fn kind(&self) -> EntityKind {
        NODE
    }

    fn receive(&self, rows: &mut Rows<'_>, message: &Message) -> Result<(), Failure> {
        match message.read()? {
            Told::Offer(offered) => offer(rows, offered)?,
            Told::Transmitted(way, gateway, packet) => transmitted(rows, way, gateway, packet)?,
            Told::Due(way) => due(rows, way)?,
            Told::Expired(way) => expired(rows, way)?,
            Told::Silent => silent(rows)?,
            Told::Left => {
                let node: Node = rows.get("")?.unwrap_or_default();
                rows.put("", &Node { account: Some(GONE.to_owned()), ..node });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
#[path = "rules_test.rs"]
mod tests;
