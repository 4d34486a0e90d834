//! What a radio does with packets: opens what is for it, answers, and repeats what got no answer.

use std::{collections::VecDeque, time::Duration};

use heliograph_mesh_wire::{
    Channel, Data, MAX_PKI_TEXT_BYTES, NodeNum, Packet, PacketBuilder, Payload, RoutingError,
    SecretKey, User,
};

use crate::rng::{SeededRng, derive_secret};

/// Others that a radio remembers.
const MAX_PEERS: usize = 80;
/// Packets by which it knows repeats.
const MAX_SEEN_PACKETS: usize = 256;
/// How often a packet goes out that gets no answer.
const MAX_ATTEMPTS: u8 = 3;
/// Between two of those: what a text and its acknowledgement take, where the air is not quite free.
const RETRANSMIT_TIMEOUT: Duration = Duration::from_secs(6);
/// The priority of acknowledgements.
const PRIORITY_ACK: i32 = 120;

/// A text that a radio does not send.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SendTextError {
    /// It does not fit in a packet.
    #[error("a text has at most {MAX_PKI_TEXT_BYTES} bytes")]
    TooLong,
    /// The recipient's key is unknown: it has not said who it is.
    #[error("this radio does not know whom it would write to")]
    UnknownRecipient,
}

impl From<SendTextError> for RoutingError {
    fn from(error: SendTextError) -> Self {
        match error {
            SendTextError::TooLong => Self::TooLarge,
            SendTextError::UnknownRecipient => Self::RecipientsKeyUnknown,
        }
    }
}

/// What happened to a radio.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NodeEvent {
    /// Somebody said who they are.
    PeerDiscovered(NodeNum),
    /// A text for it, or for everybody.
    Text(NodeNum, String),
    /// A text of its own arrived.
    Delivered(NodeNum),
    /// A text of its own did not, with the error, or without any answer.
    Failed(NodeNum, Option<i32>),
}

/// Somebody that it remembers.
struct Peer {
    number: NodeNum,
    name: String,
    key: Option<[u8; 32]>,
}

/// A packet of its own that got no answer yet.
struct Unacked {
    packet: Packet,
    /// For an acknowledgement, what it acknowledges.
    ack_for: Option<(u32, u32)>,
    attempts: u8,
    retransmit_at: Duration,
}

/// A radio.
pub(crate) struct SimNode {
    pub(crate) number: NodeNum,
    key: SecretKey,
    user: User,
    channel: Channel,
    peers: VecDeque<Peer>,
    seen: VecDeque<(u32, u32)>,
    unacked: Vec<Unacked>,
    rng: SeededRng,
    /// What happened since somebody looked.
    pub(crate) events: Vec<NodeEvent>,
    /// What an application at its cable is to be told, in clear: all that was for it or for everybody, and what became of
    /// its own packets.
    pub(crate) to_app: Vec<Packet>,
}

impl SimNode {
    /// A radio whose key comes from `seed` and its name. `run` is another one at each start: ids of packets must not
    /// come again.
    pub(crate) fn new(seed: &[u8; 32], run_seed: [u8; 32], name: &str, channel: Channel) -> Self {
        let key = SecretKey::new(derive_secret(seed, name));
        let number = NodeNum::from_public_key(&key.public_key());
        // Of "Meshtastic 1a2b", as new radios are called, what tells it from others.
        let last_word = name.split_whitespace().next_back().unwrap_or_default();
        let short_name: String =
            last_word.chars().filter(char::is_ascii_alphanumeric).take(4).collect();
        let user = User::new(number, name, &short_name, &key.public_key());
        let (peers, seen, unacked) = Default::default();
        let (events, to_app) = Default::default();
        let rng = SeededRng::new(derive_secret(&run_seed, name));
        Self { number, key, user, channel, peers, seen, unacked, rng, events, to_app }
    }

    /// How somebody is called.
    pub(crate) fn peer_name(&self, number: NodeNum) -> Option<&str> {
        self.peers(number).map(|peer| peer.name.as_str())
    }

    /// Whether it knows somebody's key.
    pub(crate) fn has_key_for(&self, number: NodeNum) -> bool {
        number == self.number || self.peers(number).is_some_and(|peer| peer.key.is_some())
    }

    fn peers(&self, number: NodeNum) -> Option<&Peer> {
        self.peers.iter().find(|peer| peer.number == number)
    }

    /// Says who it is.
    pub(crate) fn node_info_packet(&mut self, to: NodeNum) -> Packet {
        let data = Data::user(&self.user, false);
        self.channel_packet(to, &data, false)
    }

    /// Writes to somebody.
    pub(crate) fn send_text(
        &mut self,
        to: NodeNum,
        text: &str,
        now: Duration,
    ) -> Result<Packet, SendTextError> {
        let outgoing = PacketBuilder::new(self.number, to, self.rng.next_u32());
        self.pki_packet(PacketBuilder { want_ack: true, ..outgoing }, &Data::text(text), now)
    }

    /// Writes what an application asks for, in its own name. Where it does not, the application is told as well.
    pub(crate) fn send_for_app(
        &mut self,
        request: &Packet,
        now: Duration,
    ) -> Result<Packet, RoutingError> {
        let id = if request.id == 0 { self.rng.next_u32() } else { request.id };
        let result = match &request.payload {
            Some(Payload::Decoded(data)) => {
                let (hops, want_ack) = (request.hop_limit, request.want_ack);
                let outgoing = PacketBuilder::new(self.number, request.recipient(), id);
                let data = Data { bitfield: Some(1), ..data.clone() };
                self.pki_packet(PacketBuilder { hops, want_ack, ..outgoing }, &data, now)
                    .map_err(Into::into)
            }
            _ => Err(RoutingError::BadRequest),
        };
        if let Err(error) = result {
            self.report_to_app(id, error);
        }
        result
    }

    fn pki_packet(
        &mut self,
        outgoing: PacketBuilder,
        data: &Data,
        now: Duration,
    ) -> Result<Packet, SendTextError> {
        if data.payload.len() > MAX_PKI_TEXT_BYTES {
            return Err(SendTextError::TooLong);
        }
        let key = self.peers(outgoing.to).and_then(|peer| peer.key);
        let shared = key
            .and_then(|key| self.key.shared_key(&key).ok())
            .ok_or(SendTextError::UnknownRecipient)?;
        let ciphertext = shared.encrypt(data, self.number, outgoing.id, self.rng.next_u32());
        let packet =
            outgoing.pki_envelope(ciphertext.into(), self.number).packet.unwrap_or_default();
        if packet.want_ack {
            self.track_unacked(packet.clone(), None, now);
        }
        Ok(packet)
    }

    /// Tells the application what became of the packet `id`.
    fn report_to_app(&mut self, id: u32, error: RoutingError) {
        let packet = routing_packet(self.number, id, error);
        self.to_app.push(Packet { id: self.rng.next_u32(), ..packet });
    }

    fn channel_packet(&mut self, to: NodeNum, data: &Data, want_ack: bool) -> Packet {
        let id = self.rng.next_u32();
        let outgoing = PacketBuilder { want_ack, ..PacketBuilder::new(self.number, to, id) };
        let envelope = outgoing.channel_envelope(&self.channel, data, self.number);
        envelope.packet.unwrap_or_default()
    }

    fn track_unacked(&mut self, packet: Packet, ack_for: Option<(u32, u32)>, now: Duration) {
        self.unacked.push(Unacked {
            packet,
            ack_for,
            attempts: 1,
            retransmit_at: now + RETRANSMIT_TIMEOUT,
        });
    }

    /// Hears a packet; answers what it sends for it.
    pub(crate) fn on_packet(&mut self, packet: &Packet, now: Duration) -> Option<Packet> {
        let (from, is_for_self) = (packet.sender(), packet.recipient() == self.number);
        if from == self.number || !is_for_self && packet.recipient() != NodeNum::BROADCAST {
            return None;
        }
        let is_new = !self.seen.contains(&(from.0, packet.id));
        if is_new {
            self.seen.truncate(MAX_SEEN_PACKETS - 1);
            self.seen.push_front((from.0, packet.id));
        }
        let wants_ack = is_for_self && packet.want_ack;
        let data = match self.decrypt(packet, is_for_self) {
            Ok(data) => data,
            Err(Some(error)) if wants_ack => {
                return Some(self.channel_packet(from, &Data::routing(packet.id, error), false));
            }
            Err(_) => return None,
        };
        if is_new {
            let payload = Some(Payload::Decoded(data.clone()));
            self.to_app.push(Packet { payload, ..packet.clone() });
        }
        if let Some((id, error)) = data.as_routing() {
            self.on_routing_result(id, error);
            // The end of it: nobody acknowledges this one.
            return wants_ack.then(|| self.channel_packet(from, &Data::ack(packet.id), false));
        }
        if let Some(user) = data.as_user() {
            self.on_node_info(from, &user);
            return (is_new && data.want_response).then(|| self.node_info_packet(from));
        }
        if let Some(text) = data.as_text().filter(|_| is_new) {
            self.events.push(NodeEvent::Text(from, text.to_owned()));
        }
        wants_ack.then(|| self.acknowledge(from, packet.id, now))
    }

    /// Opens a packet, or says what to answer instead.
    fn decrypt(&self, packet: &Packet, is_for_self: bool) -> Result<Data, Option<RoutingError>> {
        let payload = packet.encrypted().ok_or(None)?;
        let (from, id) = (packet.sender(), packet.id);
        if packet.channel == u32::from(self.channel.hash()) {
            return self.channel.decrypt(payload, from, id).map_err(|_| None);
        }
        if packet.channel != 0 || !is_for_self {
            return Err(None);
        }
        let key = self.peers(from).and_then(|peer| peer.key);
        let key = key.ok_or(Some(RoutingError::UnknownKey))?;
        let shared = self.key.shared_key(&key).map_err(|_| Some(RoutingError::PkiFailed))?;
        shared.decrypt(payload, from, id).map_err(|_| Some(RoutingError::PkiFailed))
    }

    /// The same packet for each repeat of what it acknowledges, until it is acknowledged itself.
    fn acknowledge(&mut self, to: NodeNum, id: u32, now: Duration) -> Packet {
        let ack_for = Some((to.0, id));
        if let Some(entry) = self.unacked.iter().find(|entry| entry.ack_for == ack_for) {
            return entry.packet.clone();
        }
        let packet = self.channel_packet(to, &Data::ack(id), true);
        let packet = Packet { priority: PRIORITY_ACK, ..packet };
        self.track_unacked(packet.clone(), ack_for, now);
        packet
    }

    /// An answer to one of its packets came.
    fn on_routing_result(&mut self, id: u32, error: i32) {
        let Some(index) = self.unacked.iter().position(|entry| entry.packet.id == id) else {
            return;
        };
        let Unacked { packet, ack_for, .. } = self.unacked.swap_remove(index);
        if ack_for.is_none() {
            let to = packet.recipient();
            let failed = NodeEvent::Failed(to, Some(error));
            self.events.push(if error == 0 { NodeEvent::Delivered(to) } else { failed });
        }
    }

    /// Remembers who somebody is. The first key that it learned stays: another one is somebody else's.
    fn on_node_info(&mut self, number: NodeNum, user: &User) {
        let key = user.public_key.as_ref().try_into().ok();
        let previous = self.peers.iter().position(|peer| peer.number == number);
        let previous = previous.and_then(|index| self.peers.remove(index));
        let is_key_mismatch =
            previous.as_ref().is_some_and(|peer| peer.key.is_some() && peer.key != key);
        let name = user.long_name();
        let is_new = previous.as_ref().is_none_or(|peer| peer.name != name);
        let peer = match previous {
            Some(peer) if is_key_mismatch => peer,
            _ => {
                if is_new {
                    self.events.push(NodeEvent::PeerDiscovered(number));
                }
                Peer { number, name, key }
            }
        };
        self.peers.truncate(MAX_PEERS - 1);
        self.peers.push_front(peer);
    }

    /// What it sends once more.
    pub(crate) fn retransmit(&mut self, now: Duration) -> Vec<Packet> {
        let is_exhausted =
            |entry: &mut Unacked| now >= entry.retransmit_at && entry.attempts == MAX_ATTEMPTS;
        let exhausted: Vec<_> = self.unacked.extract_if(.., is_exhausted).collect();
        for Unacked { packet, .. } in exhausted.into_iter().filter(|entry| entry.ack_for.is_none())
        {
            self.events.push(NodeEvent::Failed(packet.recipient(), None));
            self.report_to_app(packet.id, RoutingError::MaxRetransmit);
        }
        let overdue = self.unacked.iter_mut().filter(|entry| now >= entry.retransmit_at);
        let retry = |entry: &mut Unacked| {
            entry.attempts += 1;
            entry.retransmit_at = now + RETRANSMIT_TIMEOUT;
            entry.packet.clone()
        };
        overdue.map(retry).collect()
    }

    /// When [`SimNode::retransmit`] has something to do.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        self.unacked.iter().map(|entry| entry.retransmit_at).min()
    }
}

/// What a radio tells its application of the packet `id`, which it sent for that.
pub(crate) fn routing_packet(radio: NodeNum, id: u32, error: RoutingError) -> Packet {
    let payload = Some(Payload::Decoded(Data::routing(id, error)));
    Packet { from: radio.0, to: radio.0, payload, ..Packet::default() }
}
