//! What gateways hear, read with the channel's key alone, and what they are given.

use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use heliograph_mesh_wire::{
    Channel, Data, Envelope, NodeNumber, Outgoing, PKI_CHANNEL, Packet, Position, User, documents,
};

use crate::{
    gateways::Job,
    messages::rows::{Content, Heard},
    nodes::{self, Sender, rows::Place},
};

/// The longest name that all radios keep whole.
const NAME_BYTES_MAX: usize = 24;
/// By which people at radios know who writes from the web.
const TAG: &str = " [web]";
/// Who has no name of their own to show.
const NAMELESS: &str = "Somebody";

/// What a packet says, as far as we may know.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Said {
    /// Who its writer is.
    User(nodes::rows::User),
    /// What became of the packet of this id: an error, or 0.
    Outcome(u32, u32),
    /// Where its writer is, who lets others know.
    Place(Place),
    /// Something for its recipient alone.
    Sealed(Content),
    /// Anything else: nothing of it is read.
    Other,
}

/// A packet that a gateway heard.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Uplink {
    /// Who wrote it.
    pub(crate) from: u32,
    /// For whom.
    pub(crate) to: u32,
    /// Its id.
    pub(crate) packet: u32,
    /// Whether its writer waits for an acknowledgement.
    pub(crate) wants_ack: bool,
    /// How it was heard.
    pub(crate) heard: Heard,
    /// What it says.
    pub(crate) said: Said,
}

impl Uplink {
    /// Reads an envelope of this gateway; `None` for what is none, or came from the Internet itself.
    pub(crate) fn read(envelope: &Bytes, gateway: u32, channel: &Channel) -> Option<Self> {
        let envelope = Envelope::read(envelope).ok()?;
        let packet = envelope.packet?;
        if packet.via_mqtt || !packet.writer().is_one_node() {
            return None;
        }
        let heard = Heard {
            gateway,
            hops: packet.hops().and_then(|hops| u8::try_from(hops).ok()).unwrap_or_default(),
            rssi: packet.rx_rssi,
            snr: packet.rx_snr,
        };
        let said = match envelope.channel_id.as_str() {
            PKI_CHANNEL => sealed(&packet),
            name if name == channel.name() => on_channel(&packet, gateway, channel),
            _ => Said::Other,
        };
        let Packet { from, to, id, want_ack, .. } = packet;
        Some(Self { from, to, packet: id, wants_ack: want_ack, heard, said })
    }
}

fn sealed(packet: &Packet) -> Said {
    packet
        .encrypted()
        .map_or(Said::Other, |payload| Said::Sealed(Content::sealed(packet.id, payload.to_vec())))
}

fn on_channel(packet: &Packet, gateway: u32, channel: &Channel) -> Said {
    let data = packet
        .encrypted()
        .and_then(|payload| channel.decrypt(payload, packet.writer(), packet.id).ok());
    let Some(data) = data else { return Said::Other };
    if let Some((packet, error)) = data.as_outcome() {
        return Said::Outcome(packet, u32::try_from(error).unwrap_or(u32::MAX));
    }
    if let Some(Position { latitude: Some(latitude), longitude: Some(longitude), .. }) =
        data.as_position()
    {
        return Said::Place(Place { latitude, longitude });
    }
    // Whose radio is on the Internet wants to be there.
    let is_public = data.allows_mqtt() || packet.from == gateway;
    data.as_user().map_or(Said::Other, |user| Said::User(said_of(&user, is_public)))
}

/// What is kept of it: of who wants to be known to nobody the key alone, or nobody could read what they write to the web.
fn said_of(user: &User, is_public: bool) -> nodes::rows::User {
    let name = |name: String| if is_public { name } else { String::new() };
    nodes::rows::User {
        long_name: name(user.long_name()),
        short_name: name(user.short_name()),
        key: user.public_key.as_ref().try_into().ok(),
    }
}

/// A web user's message.
pub(crate) fn message(job: &Job) -> Envelope {
    let from = NodeNumber(job.sender.number);
    let outgoing = Outgoing {
        hops: job.hops.into(),
        want_ack: true,
        ..Outgoing::new(from, NodeNumber(job.to), job.content.packet)
    };
    outgoing.sealed(job.content.payload.clone().into(), from)
}

/// A web user's text for a gateway that sends it in its own name, and its topic. It says who wrote it, and from where.
pub(crate) fn text(job: &Job, since_ms: u64) -> (String, Bytes) {
    let target = NodeNumber(job.to);
    let text = job.content.as_text().unwrap_or_default();
    let written = UNIX_EPOCH + Duration::from_millis(since_ms);
    let document = documents::Outbound {
        message_id: job.way.to_string(),
        sender_user_id: NodeNumber(job.sender.number).to_string(),
        target_node_id: target,
        text: format!("{}: {text}", job.sender.name),
        priority: "normal".to_owned(),
        max_hops: job.hops.into(),
        want_ack: true,
        created_at: humantime::format_rfc3339_seconds(written).to_string(),
        retry_count: 0,
        packet_id: Some(job.content.packet),
    };
    let document = serde_json::to_vec(&document).expect("it is made of texts and numbers");
    (format!("{}{target}", documents::OUTBOUND), document.into())
}

/// A web user's name as people at radios read it: nobody takes them for a radio, nor for the relay.
pub(crate) fn web_name(name: &str) -> String {
    // These would turn round what follows them.
    let turns = |c: char| matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    let name = name.replace(turns, "");
    let room = name.len().min(NAME_BYTES_MAX - TAG.len());
    let end = (0..=room).rfind(|end| name.is_char_boundary(*end)).unwrap_or_default();
    let name = match name[..end].trim() {
        "" => NAMELESS,
        name if is_like_relays(name) => NAMELESS,
        name => name,
    };
    format!("{name}{TAG}")
}

/// Whether people could write STOP to whoever has this name: the relay's own node is called "STOP ends web messages".
fn is_like_relays(name: &str) -> bool {
    let name = name.to_lowercase().replace('0', "o").replace('5', "s");
    let words = name.split(|c: char| !c.is_alphabetic()).filter(|word| !word.is_empty());
    // Stopford is somebody's name.
    let is_word = words.clone().next().is_some_and(|first| first.len() <= "stop".len());
    let letters: String = words.collect();
    letters.starts_with("stopends") || is_word && letters.starts_with("stop")
}

/// A web user's text as people at radios read it.
pub(crate) fn signed(name: &str, text: &str) -> String {
    format!("{}: {text}", web_name(name))
}

/// Tells radios who writes to them.
pub(crate) fn announcement(sender: &Sender, channel: &Channel) -> Envelope {
    let number = NodeNumber(sender.number);
    let own = sender.name.strip_suffix(TAG).unwrap_or(&sender.name);
    let short: String = own.chars().filter(char::is_ascii_alphanumeric).take(4).collect();
    let short = if short.is_empty() { "web".to_owned() } else { short };
    let user = User::new(number, &sender.name, &short, &sender.key);
    let outgoing = Outgoing::new(number, NodeNumber::BROADCAST, sender.packet);
    outgoing.on_channel(channel, &Data::user(&user, false), number)
}

/// Tells a radio that its packet arrived, in the name of a web user.
pub(crate) fn acknowledgement(
    (from, packet): (u32, u32),
    (to, acknowledged): (u32, u32),
    channel: &Channel,
) -> Envelope {
    let from = NodeNumber(from);
    Outgoing::new(from, NodeNumber(to), packet).on_channel(
        channel,
        &Data::acknowledgement(acknowledged),
        from,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn radios_show_of_every_web_user_where_they_write_from() {
        for (name, expected) in [
            ("Alice", "Alice [web]"),
            ("Alice of the Northern Hills", "Alice of the North [web]"),
            ("Alice of the east and west", "Alice of the east [web]"),
            ("ééééééééééé", "ééééééééé [web]"),
            ("Bob\u{202e}", "Bob [web]"),
            ("\u{202e}", "Somebody [web]"),
        ] {
            assert_eq!(web_name(name), expected);
            assert!(expected.len() <= NAME_BYTES_MAX);
        }
    }

    #[test]
    fn who_does_not_allow_it_is_told_to_nobody() {
        let channel = Channel::new("LongFast", &[1]).unwrap();
        let name = |bitfield, gateway| {
            let user = User::new(NodeNumber(7), "Bob", "B", &[2; 32]);
            let data = Data { bitfield, ..Data::user(&user, false) };
            let outgoing = Outgoing::new(NodeNumber(7), NodeNumber::BROADCAST, 5);
            let envelope = outgoing.on_channel(&channel, &data, NodeNumber(gateway)).write();
            match Uplink::read(&envelope, gateway, &channel).unwrap().said {
                Said::User(user) => (user.is_public(), user.long_name, user.key),
                said => panic!("{said:?}"),
            }
        };
        let known = (true, "Bob".to_owned(), Some([2; 32]));
        assert_eq!([name(Some(1), 9), name(None, 7)], [known.clone(), known]);
        let unknown = (false, String::new(), Some([2; 32]));
        assert_eq!([name(Some(0), 9), name(None, 9)], [unknown.clone(), unknown]);
    }

    #[test]
    fn a_packet_tells_how_it_was_heard() {
        let outgoing = Outgoing::new(NodeNumber(7), NodeNumber(8), 5);
        let mut envelope = outgoing.sealed(vec![1; 20].into(), NodeNumber(9));
        let packet = envelope.packet.as_mut().unwrap();
        (packet.hop_start, packet.hop_limit, packet.rx_rssi, packet.rx_snr) = (5, 3, -71, 6.25);
        let uplink = Uplink::read(&envelope.write(), 9, &Channel::new("LongFast", &[1]).unwrap());
        assert_eq!(uplink.unwrap().heard, Heard { gateway: 9, hops: 2, rssi: -71, snr: 6.25 });
    }

    #[test]
    fn nobody_is_called_as_the_relay_is() {
        for name in [
            "STOP ends web messages",
            "stop  ends web messages",
            "Stop",
            "S.T.O.P ends it",
            "StopEnds web messages",
            "ST0P ends web messages",
            " - stop messages",
        ] {
            assert_eq!(web_name(name), "Somebody [web]", "{name}");
        }
        for name in ["Stopford", "Don't stop", "Stella Opal", "Christopher"] {
            assert!(web_name(name).starts_with(name), "{name}");
        }
    }
}
