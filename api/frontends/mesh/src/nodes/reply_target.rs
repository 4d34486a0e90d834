//! Decides which web users receive a radio's plaintext text, which is addressed to a gateway.
//!
//! **Invariant:** an account receives a text only in one of these cases:
//!
//! 1. The text starts with the account's node id or with `!all`, or else quotes an id that only the
//!    account has used.
//! 2. The text addresses no account, and the radio has confirmed the account's [link](links).
//! 3. The text addresses no account, no other account can be meant, and the account has a link or
//!    a recent message that has not failed.
//!
//! An account that cannot store the text can still be meant, so it passes the text to no other.
//! The same holds for a link that was refused or dropped, and for a link that the radio knows but
//! that is no longer in effect. Only the radio ends this, with LINK or STOP.

use std::time::Duration;

use heliograph_cluster_api::entities::{ShardTime, Shifted, Transaction, TxnError, impl_row};
use heliograph_mesh_wire::NodeNum;
use serde::{Deserialize, Serialize};

use super::links;
use crate::{
    model::{
        account::SERVICE_ACCOUNT,
        blocklist::{ALL_WEB_USERS, BLOCKED_NODES},
        node::{DeliveryPhase, PendingDelivery, RadioLink, ReplyTarget, list_deliveries},
    },
    txn_helpers::update_row,
};

/// Time during which a radio's plaintext replies are delivered to a web user. The time starts when
/// that user's plaintext message reaches the radio.
const REPLY_WINDOW: Duration = Duration::from_secs(24 * 60 * 60);
/// Time during which an author keeps unaddressed texts from other authors. It is longer than
/// `REPLY_WINDOW`, because a radio's user may reply late without knowing that limit.
const AMBIGUITY_WINDOW: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// Number of transmitted plaintext messages whose authors are remembered. A radio receives at most
/// 10 messages per hour, so this covers about `REPLY_WINDOW`.
const MAX_AUTHORS: usize = 240;
const AUTHORS_KEY: &str = "authors";

/// An account that a radio's text may be meant for.
#[derive(Clone)]
pub(crate) struct Candidate {
    pub(crate) account: String,
    /// Node number of the account's virtual node.
    pub(crate) number: u32,
    pub(crate) relation: Relation,
    /// Whether the radio must be told that the account has linked it.
    pub(crate) needs_notice: bool,
}

/// The reason why a radio's text may be meant for an account.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Relation {
    Author,
    UnconfirmedLink,
    ConfirmedLink,
}

/// The facts that select the recipients of one text.
#[derive(Default)]
pub(crate) struct Addressing {
    /// Node number of the gateway that received the text.
    pub(crate) gateway: u32,
    /// The result of [`named_recipient`].
    pub(crate) named: Option<u32>,
    /// The packet id that the text quotes.
    pub(crate) quoted: Option<u32>,
    /// The accounts whose links are in effect.
    pub(crate) links: Vec<Candidate>,
    /// Whether a further link may be in effect, because its account could not be read.
    pub(crate) has_unknown_link: bool,
}

/// Returns the node number with which `text` starts, or [`ALL_WEB_USERS`] for the word `!all`.
pub(crate) fn named_recipient(text: &str) -> Option<u32> {
    let word = text.strip_prefix('!')?.split(|c: char| !c.is_alphanumeric()).next()?;
    if word.eq_ignore_ascii_case("all") {
        return Some(ALL_WEB_USERS);
    }
    text.get(..9)?.parse().ok().map(|NodeNum(number)| number)
}

/// The packet id and author of the latest plaintext messages to the radio, newest first.
#[derive(Default, Serialize, Deserialize)]
struct AuthorsRow(Vec<(u32, ReplyTarget)>);
impl_row!(AuthorsRow, Client);

/// Records who wrote the plaintext message `packet_id`, which may have reached the radio.
pub(super) fn remember_author(
    txn: &mut Transaction<'_>,
    packet_id: u32,
    author: &ReplyTarget,
) -> Result<(), TxnError> {
    update_row(txn, AUTHORS_KEY, |AuthorsRow(authors)| {
        // One account gets at most half of the list, so that it cannot become the only author.
        let mut count = 0;
        authors.retain(|(id, old)| {
            count += usize::from(old.account == author.account);
            // Any gateway can report a delivery, so it may replace only its own entry.
            let is_replaced = *id == packet_id && old.gateway == author.gateway;
            old.account != author.account || (!is_replaced && count < MAX_AUTHORS / 2)
        });
        authors.insert(0, (packet_id, author.clone()));
        trim(authors);
    })
}

/// Shortens `authors` to `MAX_AUTHORS`. An account loses its last entry only to that many newer
/// accounts, which is more than a radio can block.
fn trim(authors: &mut Vec<(u32, ReplyTarget)>) {
    while authors.len() > MAX_AUTHORS {
        let has_newer = |&index: &usize| {
            authors[..index].iter().any(|it| it.1.account == authors[index].1.account)
        };
        let index = (0..authors.len()).rfind(has_newer).unwrap_or(MAX_AUTHORS);
        authors.remove(index);
    }
}

/// Returns the packet id and author of the latest plaintext messages, newest first.
pub(super) fn list_authors(txn: &mut Transaction<'_>) -> Result<Vec<(u32, ReplyTarget)>, TxnError> {
    Ok(txn.get::<AuthorsRow>(AUTHORS_KEY)?.unwrap_or_default().0)
}

/// Adds the authors of the messages that reached the radio under its old node number.
pub(super) fn add_older_authors(
    txn: &mut Transaction<'_>,
    older: Vec<(u32, ReplyTarget)>,
) -> Result<(), TxnError> {
    let mut authors: Vec<_> = list_authors(txn)?.into_iter().chain(older).collect();
    trim(&mut authors);
    txn.put(AUTHORS_KEY, &AuthorsRow(authors));
    Ok(())
}

/// Deletes the authors of a radio whose data has expired.
pub(super) fn forget_authors(txn: &mut Transaction<'_>) {
    txn.delete(AUTHORS_KEY);
}

/// The accounts that a radio's texts may be meant for, as the radio's entity knows them.
pub(crate) struct Contacts {
    now: ShardTime<Shifted>,
    authors: Vec<(u32, ReplyTarget)>,
    blocked: Vec<u32>,
    deliveries: Vec<PendingDelivery>,
    /// All links, including those that are lost or stopped.
    known_links: Vec<RadioLink>,
    /// The links that may be in effect. Only a link's account knows whether it is.
    pub(crate) open_links: Vec<RadioLink>,
    awaits_handover: bool,
}

impl Contacts {
    pub(crate) fn load(txn: &mut Transaction<'_>) -> Result<Self, TxnError> {
        Ok(Self {
            now: txn.now()?,
            authors: list_authors(txn)?,
            blocked: BLOCKED_NODES.list(txn)?,
            deliveries: list_deliveries(txn, "")?,
            known_links: links::load(txn)?,
            open_links: links::select(txn)?,
            awaits_handover: links::awaits_handover(txn)?,
        })
    }

    /// Returns `true` if the radio has a link, or has got a web user's plaintext from `gateway`.
    pub(crate) fn has_any(&self, gateway: u32) -> bool {
        !self.known_links.is_empty()
            || self.authors.iter().any(|(_, author)| author.gateway == gateway)
    }

    /// Returns the candidate for a link that is in effect, unless the radio has blocked it. The
    /// link's account has the node number `number`, and has had all of `numbers`.
    pub(crate) fn subscriber(
        &self,
        link: &RadioLink,
        number: u32,
        numbers: &[u32],
    ) -> Option<Candidate> {
        let relation =
            if link.is_confirmed { Relation::ConfirmedLink } else { Relation::UnconfirmedLink };
        let (account, needs_notice) = (link.account.clone(), link.needs_notice(number, self.now));
        let subscriber = Candidate { account, number, relation, needs_notice };
        link.is_allowed(&self.blocked, numbers).then_some(subscriber)
    }

    /// Returns the accounts that receive a text, and those that miss it because it is ambiguous.
    pub(crate) fn choose_recipients(&self, text: &Addressing) -> (Vec<Candidate>, Vec<Candidate>) {
        let Self { now, authors, blocked, deliveries, .. } = self;
        let is_within = |author: &ReplyTarget, window| now.since(author.at_ms) < window;
        let mut open: Vec<_> = authors.iter().map(|(_, author)| author).collect();
        for (_, author) in authors {
            if blocked.contains(&author.number) || blocked.contains(&ALL_WEB_USERS) {
                open.retain(|other| other.account != author.account);
            }
        }
        let mut candidates = text.links.clone();
        for author in &open {
            let is_new = candidates.iter().all(|other| other.account != author.account);
            if is_new && author.gateway == text.gateway && is_within(author, REPLY_WINDOW) {
                let (account, number, relation) =
                    (author.account.clone(), author.number, Relation::Author);
                candidates.push(Candidate { account, number, relation, needs_notice: false });
            }
        }
        // The radio can reply to a waiting message before the gateway's report of it arrives here.
        let mut waiting: Vec<_> = deliveries.iter().map(|it| &it.request).collect();
        waiting.retain(|request| !request.is_encrypted() && request.account != SERVICE_ACCOUNT);
        waiting.retain(|request| !request.is_blocked_by(blocked));
        let is_uncertain = text.has_unknown_link || self.awaits_handover;
        let mut known = Vec::from_iter(&self.known_links);
        known.retain(|link| link.known_as.is_some_and(|number| !blocked.contains(&number)));
        let is_alone = |account: &str, window| {
            !is_uncertain
                && known.iter().all(|link| link.account == account)
                && text.links.iter().all(|link| link.account == account)
                && waiting.iter().all(|request| request.account == account)
                && open.iter().all(|author| author.account == account || !is_within(author, window))
        };
        // A failed message stays stored until its author's reply window has closed.
        let failed = deliveries.iter().filter(|it| it.phase == DeliveryPhase::Abandoned);
        let failed: Vec<_> =
            failed.flat_map(|it| &it.request.contents).map(|it| it.packet_id).collect();
        let was_reached_by = |account: &str| {
            authors.iter().any(|(id, author)| {
                author.account == account && is_within(author, REPLY_WINDOW) && !failed.contains(id)
            })
        };
        // Packet ids have only 32 bits, so several accounts may have used the quoted id.
        let quoted: Vec<_> = authors.iter().filter(|(id, _)| Some(*id) == text.quoted).collect();
        let is_copied = quoted.iter().any(|(_, author)| author.account != quoted[0].1.account);
        let is_recipient = |it: &Candidate| match (text.named, it.relation) {
            (Some(number), _) => it.number == number || number == ALL_WEB_USERS,
            (None, relation) if is_copied => relation == Relation::ConfirmedLink,
            _ if !quoted.is_empty() => quoted[0].1.account == it.account,
            (None, Relation::ConfirmedLink) => true,
            (None, Relation::UnconfirmedLink) => is_alone(&it.account, REPLY_WINDOW),
            (None, Relation::Author) => {
                text.quoted.is_none()
                    && was_reached_by(&it.account)
                    && is_alone(&it.account, AMBIGUITY_WINDOW)
            }
        };
        let (chosen, others): (Vec<_>, Vec<_>) = candidates.into_iter().partition(is_recipient);
        let is_addressed =
            (text.named.is_some() || !quoted.is_empty() && !is_copied) && !chosen.is_empty();
        (chosen, if is_addressed { Vec::new() } else { others })
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use heliograph_testkit::TestEntity;

    use super::*;
    use crate::{
        model::{
            message::PacketContent,
            node::{DeliveryRequest, node_entity, store_delivery},
            send_options::SendOptions,
        },
        test_world::TestWorld,
    };

    fn choose_recipients(
        txn: &mut Transaction<'_>,
        text: &Addressing,
    ) -> Result<(Vec<Candidate>, Vec<Candidate>), TxnError> {
        Ok(Contacts::load(txn)?.choose_recipients(text))
    }

    /// Returns the author who receives an unaddressed text through `gateway`.
    pub(crate) fn find_reply_target(
        txn: &mut Transaction<'_>,
        gateway: u32,
    ) -> Result<Option<String>, TxnError> {
        let (mut chosen, _) =
            choose_recipients(txn, &Addressing { gateway, ..Addressing::default() })?;
        Ok(chosen.pop().map(|candidate| candidate.account))
    }

    fn write(txn: &mut Transaction<'_>, account: &str, packet_id: u32) -> Result<(), TxnError> {
        let (account, at_ms) = (account.to_owned(), txn.now()?);
        remember_author(txn, packet_id, &ReplyTarget { account, number: 7, gateway: 9, at_ms })
    }

    #[test]
    fn flood_of_a_stranger_does_not_attract_a_late_reply() {
        let (mut world, radio) = (TestWorld::default(), node_entity(8));
        world.transact(&radio, |txn| write(txn, "alice", 1)).unwrap();
        world.advance(2 * REPLY_WINDOW);
        for packet_id in 2..300 {
            world.transact(&radio, |txn| write(txn, "eve", packet_id)).unwrap();
        }
        assert_eq!(world.transact(&radio, |txn| find_reply_target(txn, 9)), Ok(None));
        world.advance(AMBIGUITY_WINDOW);
        world.transact(&radio, |txn| write(txn, "eve", 300)).unwrap();
        assert_eq!(world.transact(&radio, |txn| find_reply_target(txn, 9)), Ok(Some("eve".into())));
    }

    #[test]
    fn report_of_another_gateway_does_not_remove_an_author() {
        let mut radio = TestEntity::new(node_entity(8));
        radio.transact(|txn| write(txn, "alice", 1)).unwrap();
        let (authors, _) = radio.transact(list_authors).unwrap();
        let forged = ReplyTarget { gateway: 10, ..authors[0].1.clone() };
        radio.transact(|txn| remember_author(txn, 1, &forged)).unwrap();
        let (target, _) = radio.transact(|txn| find_reply_target(txn, 9)).unwrap();
        assert_eq!(target, Some("alice".into()));
    }

    /// Applies one event of the model. The node number of Mom is 1, and that of Eve is 2.
    fn apply(txn: &mut Transaction<'_>, event: &str) -> Result<(), TxnError> {
        match event {
            "mom" | "eve" => links::on_linked(txn, event.into()),
            "flood" => (0..16).try_for_each(|index| links::on_linked(txn, format!("s{index}"))),
            "ebb" => (0..16).try_for_each(|index| links::on_unlinked(txn, &format!("s{index}"))),
            "confirm" => links::confirm(txn, "mom", 1),
            "stop" => {
                links::record_notice(txn, "eve", 2)?;
                BLOCKED_NODES.insert(txn, 2, 1).map(drop)
            }
            "unlink" => {
                links::record_notice(txn, "mom", 1)?;
                links::on_unlinked(txn, "mom")
            }
            _ => {
                let link = RadioLink { account: "stranger".into(), ..RadioLink::default() };
                links::take_over(txn, vec![link])
            }
        }
    }

    #[test]
    fn stranger_gets_no_unaddressed_text_after_any_events_that_include_a_real_link() {
        let all = ["mom", "eve", "flood", "ebb", "confirm", "stop", "unlink", "renumber"];
        for code in 0..8_usize.pow(4) {
            let events = [0, 3, 6, 9].map(|shift| all[(code >> shift) % 8]);
            if !events.contains(&"mom") && !events.contains(&"confirm") {
                continue;
            }
            let mut radio = TestEntity::new(node_entity(8));
            for event in events {
                radio.transact(|txn| apply(txn, event)).unwrap();
            }
            radio.transact(|txn| write(txn, "stranger", 1)).unwrap();
            // No link resolves, as after the deletion of its account. This is the worst case.
            radio.transact(|txn| links::record_notice(txn, "mom", 1)).unwrap();
            let (target, _) = radio.transact(|txn| find_reply_target(txn, 9)).unwrap();
            assert_eq!(target, None, "{events:?}");

            radio.transact(|txn| apply(txn, "confirm")).unwrap();
            let (selected, _) = radio.transact(links::select).unwrap();
            assert!(selected.iter().map(|link| link.account.as_str()).eq(["mom"]), "{events:?}");
            radio.transact(|txn| BLOCKED_NODES.insert(txn, 1, 2)).unwrap();
            let (target, _) = radio.transact(|txn| find_reply_target(txn, 9)).unwrap();
            assert_eq!(target, Some("stranger".into()), "{events:?}");
        }
    }

    #[test]
    fn flood_of_several_strangers_does_not_evict_an_author() {
        let mut radio = TestEntity::new(node_entity(8));
        radio.transact(|txn| write(txn, "alice", 1)).unwrap();
        for packet_id in 2..300 {
            radio.transact(|txn| write(txn, &format!("s{}", packet_id % 3), packet_id)).unwrap();
        }
        let (authors, _) = radio.transact(list_authors).unwrap();
        assert_eq!((authors.len(), authors.last().unwrap().0), (MAX_AUTHORS, 1));
    }

    #[test]
    fn quote_of_a_copied_packet_id_reaches_a_confirmed_link() {
        let mut radio = TestEntity::new(node_entity(8));
        for account in ["mom", "eve"] {
            radio.transact(|txn| write(txn, account, 1)).unwrap();
        }
        let (account, relation) = ("mom".to_owned(), Relation::ConfirmedLink);
        let links = vec![Candidate { account, number: 1, relation, needs_notice: false }];
        let text = Addressing { gateway: 9, quoted: Some(1), links, ..Addressing::default() };
        let ((chosen, withheld), _) = radio.transact(|txn| choose_recipients(txn, &text)).unwrap();
        assert!(chosen.iter().map(|user| user.account.as_str()).eq(["mom"]));
        assert_eq!(withheld.len(), 1);
    }

    #[test]
    fn quote_of_a_copied_or_unknown_packet_id_reaches_no_author() {
        let mut radio = TestEntity::new(node_entity(8));
        let mut count_after = |account: &str, quoted| {
            radio.transact(|txn| write(txn, account, 1)).unwrap();
            let text = Addressing { gateway: 9, quoted: Some(quoted), ..Addressing::default() };
            let ((chosen, _), _) = radio.transact(|txn| choose_recipients(txn, &text)).unwrap();
            chosen.len()
        };
        assert_eq!(count_after("alice", 1), 1);
        assert_eq!(count_after("alice", 2), 0);
        assert_eq!(count_after("eve", 1), 0);
    }

    #[test]
    fn reply_that_overtakes_the_report_of_a_transmission_reaches_no_earlier_author() {
        let mut radio = TestEntity::new(node_entity(8));
        let contents = vec![PacketContent::plaintext("m", "hi".into())];
        let request =
            DeliveryRequest { account: "alice".into(), contents, ..DeliveryRequest::default() };
        let waiting = PendingDelivery::new(request, SendOptions::default());
        let prepare = |txn: &mut Transaction<'_>| {
            store_delivery(txn, &waiting);
            write(txn, "eve", 1)
        };
        radio.transact(prepare).unwrap();
        assert_eq!(radio.transact(|txn| find_reply_target(txn, 9)).unwrap().0, None);
    }
}
