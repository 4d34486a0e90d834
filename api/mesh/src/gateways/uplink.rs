//! What a gateway hears, and what follows for nodes and accounts.

use std::{collections::BTreeMap, sync::atomic::Ordering, time::Duration};

use heliograph_contracts::entities::{Rows, Stop};
use heliograph_mesh_wire::documents;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    gateway,
    link::{Connected, Unknown},
    rows::Neighbour,
    rules,
};
use crate::{
    accounts::{
        self,
        rows::{SERVICE, account},
    },
    air::{Said, Uplink},
    messages::{
        rows::{Content, Heard},
        rules::{self as messages, Inbound},
    },
    nodes::{
        self, Partner,
        rows::{Node, User},
        rules::{Radio, Writer},
    },
};

/// How often it is noted that a gateway hears a radio.
const NOTED: Duration = Duration::from_secs(5 * 60);
/// Radios of which that is remembered.
const NOTED_MAX: usize = 512;

/// Nodes that were heard a short time ago, and what they are known by if they are radios.
#[derive(Default)]
pub(super) struct Noted(Mutex<BTreeMap<u32, (Instant, Option<Radio>)>>);

impl Noted {
    fn get(&self, number: u32) -> Option<Option<Radio>> {
        let noted = self.0.lock();
        let (at, radio) = noted.get(&number)?;
        (at.elapsed() < NOTED).then_some(*radio)
    }

    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }

    fn set(&self, number: u32, radio: Option<Radio>) {
        let mut noted = self.0.lock();
        if noted.len() >= NOTED_MAX {
            noted.retain(|_, (at, _)| at.elapsed() < NOTED);
        }
        if noted.len() < NOTED_MAX {
            noted.insert(number, (Instant::now(), radio));
        }
    }
}

impl Connected {
    /// Does what follows. Answers the id of the packet by which the writer is told that its own arrived, where it wants
    /// to know that.
    pub(super) async fn hear(&self, uplink: Uplink) -> Result<Option<u32>, Unknown> {
        let Uplink { from, to, wants_ack, heard, said, .. } = uplink;
        let entities = &self.desk.entities;
        let deadline = self.desk.deadline();
        let own = gateway(self.number);
        let user = match &said {
            Said::User(user) => Some(user.clone()),
            _ => None,
        };
        // Who invents radios invents as many as a gateway lists.
        let has_room = |rows: &mut Rows<'_>| rules::has_room(rows, from);
        if user.is_some() && !entities.read(&own, deadline, has_room).await? {
            return Ok(None);
        }
        // To itself it sends nothing.
        let takes_texts = from != self.number && self.takes_texts();
        let is_news = matches!(said, Said::User(_) | Said::Place(_));
        let radio = match self.noted.get(from) {
            Some(radio) if !is_news => radio,
            _ => {
                let hear =
                    |rows: &mut Rows<'_>| nodes::rules::hear(rows, &said, (heard, takes_texts));
                let entity = nodes::node(from);
                let radio = entities.change(&entity, entities.once(), deadline, hear).await?;
                self.noted.set(from, radio);
                radio
            }
        };
        let Some(Radio { key }) = radio else { return Ok(None) };
        // Its first key counts, for whoever reads the list as well.
        if let Some(user) = user.filter(|user| user.key == key) {
            let at_ms = self.desk.now_ms();
            let hops = heard.hops;
            let neighbour = Neighbour { user, at_ms, hops, place: None, takes_texts };
            let hear = |rows: &mut Rows<'_>| rules::hear(rows, from, &neighbour);
            entities.change(&own, entities.once(), deadline, hear).await?;
        }
        let once = entities.once();
        let acknowledgement = match said {
            Said::Place(place) => {
                let note = |rows: &mut Rows<'_>| rules::place(rows, from, place);
                entities.change(&own, once, deadline, note).await?;
                None
            }
            Said::Outcome(request, error) => {
                let writer = Writer::Web { number: to, through: self.number };
                let answer =
                    |rows: &mut Rows<'_>| nodes::rules::answer(rows, writer, request, error);
                entities.change(&nodes::node(from), once, deadline, answer).await?;
                match (wants_ack, self.owner(to).await?) {
                    (true, Some(owner)) => {
                        let draw = |rows: &mut Rows<'_>| accounts::rules::packet_ids(rows, 1);
                        let (entity, once) = (account(&owner), entities.once());
                        entities.change(&entity, once, deadline, draw).await?.first().copied()
                    }
                    _ => None,
                }
            }
            Said::Sealed(content) => {
                self.receive(to, Inbound { from, key, content, heard }).await?
            }
            Said::User(_) | Said::Other => None,
        };
        Ok(acknowledgement.filter(|_| wants_ack))
    }

    /// Takes a message for a web user, or for the relay itself.
    async fn receive(&self, to: u32, inbound: Inbound) -> Result<Option<u32>, Unknown> {
        let Some(owner) = self.owner(to).await? else { return Ok(None) };
        if owner == SERVICE {
            return self.desk.obey(inbound.from, inbound.key, &inbound.content).await;
        }
        self.deliver(owner, to, &inbound).await
    }

    async fn deliver(
        &self,
        owner: String,
        to: u32,
        inbound: &Inbound,
    ) -> Result<Option<u32>, Unknown> {
        let entities = &self.desk.entities;
        let receive = |rows: &mut Rows<'_>| messages::receive(rows, &self.desk.plans, to, inbound);
        let (entity, once) = (account(&owner), entities.once());
        let received = entities.change(&entity, once, self.desk.deadline(), receive).await?;
        if received.wakes {
            self.desk.wake(owner);
        }
        Ok(received.packet)
    }

    /// Somebody wrote to the gateway itself: to the relay, or to the web user who wrote to them there.
    pub(super) async fn hear_text(&self, text: documents::Inbound) -> Result<(), Unknown> {
        let from = text.source_node_id.0;
        let heard = Heard {
            gateway: self.number,
            hops: text.hop_count.and_then(|hops| u8::try_from(hops).ok()).unwrap_or_default(),
            rssi: text.rssi.unwrap_or_default(),
            snr: text.snr.unwrap_or_default(),
        };
        let content = Content::text(&text.message_id, text.text);
        let entities = &self.desk.entities;
        let tells_outcomes = self.tells_outcomes.load(Ordering::Relaxed);
        let look = |rows: &mut Rows<'_>| {
            if !tells_outcomes {
                nodes::rules::reply(rows, self.number)?;
            }
            let is_known = rows.get::<Node>("")?.is_some_and(|node| node.user.is_some());
            Ok::<_, Stop>((is_known, nodes::partner(rows, self.number)?))
        };
        let (entity, once) = (nodes::node(from), entities.once());
        let (is_known, partner) =
            entities.change(&entity, once, self.desk.deadline(), look).await?;
        // Where a bridge tells of texts alone radios get known by them, to who has their id.
        let said = if is_known { Said::Other } else { Said::User(User::default()) };
        let (to, packet) = (self.number, content.packet);
        self.hear(Uplink { from, to, packet, wants_ack: false, heard, said }).await?;
        // Whom no text reached through here has nothing to answer.
        let Some((Partner { account, number, .. }, is_open)) = partner else { return Ok(()) };
        if !self.desk.obey_text(from, &content).await? && is_open {
            self.deliver(account, number, &Inbound { from, key: None, content, heard }).await?;
        }
        Ok(())
    }

    /// A text that the gateway sent in its own name has arrived, or has not.
    pub(super) async fn hear_status(&self, status: &documents::Status) -> Result<(), Unknown> {
        self.tells_outcomes.store(true, Ordering::Relaxed);
        let error = u32::try_from(status.error).unwrap_or(u32::MAX);
        let writer = Writer::Gateway(self.number);
        let answer =
            |rows: &mut Rows<'_>| nodes::rules::answer(rows, writer, status.packet_id, error);
        let (node, entities) = (nodes::node(status.target_node_id.0), &self.desk.entities);
        entities.change(&node, entities.once(), self.desk.deadline(), answer).await
    }

    /// The account whose virtual node has this number.
    async fn owner(&self, number: u32) -> Result<Option<String>, Unknown> {
        let read = |rows: &mut Rows<'_>| rows.get::<Node>("");
        let (entity, deadline) = (nodes::node(number), self.desk.deadline());
        let node = self.desk.entities.read(&entity, deadline, read).await?;
        Ok(node.and_then(|node| node.account))
    }
}
