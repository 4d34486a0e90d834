//! Passes the radio's node database on to the relay.
//!
//! Radios announce their keys only every 3 hours, so a relay would otherwise know no radio for
//! hours after a new bridge has connected.
//!
//! The database does not record which radios have "OK to MQTT" on. The bridge therefore first
//! publishes each entry without names, and the relay does not list such a radio. The names follow
//! when a broadcast on a public channel shows that radio's consent. Names that arrived on a private
//! channel are never published.

use std::collections::{BTreeMap, VecDeque};

use heliograph_mesh_wire::{
    Channel, NodeNum, Packet, PortNum, User,
    stream::{ChannelSlot, KNOWN_NODE_TOPIC_PREFIX, KnownNode, MqttProxyMessage},
};
use prost::Message as _;

use crate::backlog::MAX_DATA_BYTES;

/// Maximum number of entries that the bridge takes from a radio. Most radios store at most 250
/// nodes, and all send the most recently heard nodes first.
const MAX_NODES: usize = 250;
/// Number of channel slots that the firmware has. Slot 0 is the primary channel.
const CHANNEL_SLOTS: usize = 8;

/// The entries of one radio's node database, and the messages about them that wait to be published.
#[derive(Default)]
pub(super) struct KnownNodes {
    /// The radio that the entries came from.
    radio: Option<NodeNum>,
    /// Whether the radio has sent an entry about another node.
    has_downloaded: bool,
    /// The entries by node number. An entry becomes `None` once the relay has the node's names.
    entries: BTreeMap<u32, Option<KnownNode>>,
    unpublished: VecDeque<KnownNode>,
    /// Whether the channel in each of the radio's slots has a well-known key.
    public_slots: [bool; CHANNEL_SLOTS],
}

impl KnownNodes {
    /// Returns `true` if the next configuration request should include the node database.
    ///
    /// A download is not repeated even if it was incomplete. Some firmware drops the connection
    /// whenever it sends a large database, and the bridge would then never become ready.
    pub(super) fn needs_download(&self) -> bool {
        !self.has_downloaded
    }

    /// Handles one of the radio's channels. The radio sends them in the order of their slots.
    pub(super) fn on_channel(&mut self, slot: &ChannelSlot) {
        let is_public = match slot.settings.as_ref().map_or(&[][..], |settings| &settings.key) {
            [] if slot.index != 0 => self.is_public(0),
            key => Channel::new("", key).is_ok_and(|channel| channel.is_public()),
        };
        let index = usize::try_from(slot.index).ok();
        if let Some(stored) = index.and_then(|index| self.public_slots.get_mut(index)) {
            *stored = is_public;
        }
    }

    fn is_public(&self, slot: u32) -> bool {
        self.public_slots.get(slot as usize) == Some(&true)
    }

    /// Handles an entry from the node database of `radio`.
    pub(super) fn on_entry(&mut self, radio: NodeNum, entry: KnownNode) {
        if self.radio != Some(radio) {
            *self = Self { radio: Some(radio), public_slots: self.public_slots, ..Self::default() };
        }
        let is_own = entry.number == radio.0;
        self.has_downloaded |= !is_own;
        let is_new = self.entries.len() < MAX_NODES && !self.entries.contains_key(&entry.number);
        // Skip imported contacts and nodes that are known only through MQTT, such as web users.
        let was_heard = !entry.via_mqtt && (entry.last_heard != 0 || entry.hops_away.is_some());
        if entry.user.is_none() || !is_new || entry.is_ignored {
            return;
        }
        if is_own {
            // Connecting a radio to the relay counts as its owner's consent.
            self.entries.insert(entry.number, None);
            self.unpublished.push_back(entry);
        } else if was_heard {
            self.unpublished.push_back(without_names(entry.clone()));
            self.entries.insert(entry.number, Some(entry));
        }
    }

    /// Releases the names of the packet's sender if the packet is a public broadcast with the
    /// sender's consent.
    pub(super) fn on_packet(&mut self, packet: &Packet) {
        let Some(data) = packet.decoded().filter(|_| !packet.via_mqtt) else { return };
        let is_public = packet.recipient() == NodeNum::BROADCAST && self.is_public(packet.channel);
        let Some(entry) = self.entries.get_mut(&packet.from) else { return };
        if data.port() == PortNum::NodeInfo {
            // The radio itself publishes this packet, whose names are newer than the stored names.
            *entry = None;
        } else if is_public && data.allows_mqtt() {
            self.unpublished.extend(entry.take());
        }
    }

    /// Returns the next message to publish.
    pub(super) fn next_message(&mut self) -> Option<MqttProxyMessage> {
        let radio = self.radio?;
        // The radio sends its own entry before its channels, so the channel is checked only now.
        let public_slots = self.public_slots;
        let data = std::iter::from_fn(|| self.unpublished.pop_front())
            .map(|entry| match public_slots.get(entry.channel as usize) {
                Some(true) => entry,
                _ => without_names(entry),
            })
            .map(|entry| entry.encode_to_vec())
            .find(|data| data.len() <= MAX_DATA_BYTES)?;
        let topic = format!("{KNOWN_NODE_TOPIC_PREFIX}{radio}");
        Some(MqttProxyMessage { topic, data: data.into() })
    }
}

fn without_names(entry: KnownNode) -> KnownNode {
    let clear = |user| User { long_name: Vec::new(), short_name: Vec::new(), ..user };
    KnownNode { user: entry.user.map(clear), ..entry }
}

#[cfg(test)]
mod tests {
    use heliograph_mesh_wire::{Data, Payload, stream::ChannelSettings};

    use super::*;

    const RADIO: NodeNum = NodeNum(7);

    fn entry(number: u32) -> KnownNode {
        let user = Some(User::new(NodeNum(number), "Bob", "B", &[2; 32]));
        KnownNode { number, user, last_heard: 1_700_000_000, ..KnownNode::default() }
    }

    /// Returns the state for a radio whose channels have these keys.
    fn with_channels(keys: &[&[u8]]) -> KnownNodes {
        let mut nodes = KnownNodes::default();
        for (index, key) in (0..).zip(keys) {
            let settings = ChannelSettings { key: key.to_vec(), ..ChannelSettings::default() };
            nodes.on_channel(&ChannelSlot { index, settings: Some(settings), role: 1 });
        }
        nodes
    }

    /// Returns the node number, last-heard time and name of each entry that is ready to publish.
    fn published(nodes: &mut KnownNodes) -> Vec<(u32, u32, String)> {
        let messages = std::iter::from_fn(|| nodes.next_message());
        let entries = messages.map(|message| KnownNode::parse(&message.data).unwrap());
        let name = |user: User| user.long_name() + &user.short_name();
        entries.map(|entry| (entry.number, entry.last_heard, name(entry.user.unwrap()))).collect()
    }

    #[test]
    fn names_are_published_only_after_a_packet_shows_consent() {
        let mut nodes = with_channels(&[&[1]]);
        nodes.on_entry(RADIO, entry(7));
        nodes.on_entry(RADIO, entry(8));
        let expected = [(7, 1_700_000_000, "BobB".into()), (8, 1_700_000_000, String::new())];
        assert_eq!(published(&mut nodes), expected);
        for (bitfield, via_mqtt, expected) in [
            (None, false, vec![]),
            (Some(0), false, vec![]),
            (Some(1), true, vec![]),
            (Some(1), false, vec![(8, 1_700_000_000, "BobB".to_owned())]),
            (Some(1), false, vec![]),
        ] {
            let payload = Some(Payload::Decoded(Data { bitfield, ..Data::text("hi") }));
            let to = NodeNum::BROADCAST.0;
            nodes.on_packet(&Packet { from: 8, to, payload, via_mqtt, ..Packet::default() });
            assert_eq!(published(&mut nodes), expected, "{bitfield:?} {via_mqtt}");
        }
    }

    #[test]
    fn names_and_consent_from_private_packets_are_not_published() {
        // Slot 1 has no key of its own, so it uses the secret key of slot 0.
        let mut nodes = with_channels(&[&[7; 16], &[], &[1]]);
        for entry in [entry(7), entry(8), KnownNode { channel: 2, ..entry(9) }] {
            nodes.on_entry(RADIO, entry);
        }
        let mut names_after = |from, to, channel| {
            let payload = Some(Payload::Decoded(Data::text("hi")));
            nodes.on_packet(&Packet { from, to, channel, payload, ..Packet::default() });
            String::from_iter(published(&mut nodes).into_iter().map(|(_, _, name)| name))
        };
        let all = NodeNum::BROADCAST.0;
        for (from, to, channel) in [(8, all, 2), (9, all, 0), (9, all, 1), (9, RADIO.0, 2)] {
            assert_eq!(names_after(from, to, channel), "", "{from} {to} {channel}");
        }
        assert_eq!(names_after(9, all, 2), "BobB");
    }

    #[test]
    fn only_a_limited_number_of_radios_that_were_heard_is_published() {
        let mut nodes = KnownNodes::default();
        nodes.on_entry(RADIO, KnownNode { via_mqtt: true, ..entry(8) });
        nodes.on_entry(RADIO, KnownNode { is_ignored: true, ..entry(9) });
        nodes.on_entry(RADIO, KnownNode { last_heard: 0, ..entry(10) });
        nodes.on_entry(RADIO, KnownNode { user: None, ..entry(11) });
        assert_eq!(published(&mut nodes), []);
        (100..1_000).for_each(|number| nodes.on_entry(RADIO, entry(number)));
        assert_eq!(published(&mut nodes).len(), MAX_NODES);
    }
}
