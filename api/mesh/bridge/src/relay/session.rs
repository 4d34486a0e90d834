//! What we say to a relay by MQTT 3.1.1, as a function of what comes and of the time.

use std::{collections::VecDeque, num::NonZeroU16, time::Duration};

use bytes::{Bytes, BytesMut};
use heliograph_mesh_wire::stream::Published;
use rmqtt_codec::{
    types::{Publish, QoS},
    v3::{Codec, Connect, ConnectAckReason, Packet, SubscribeReturnCode},
};
use tokio::time::Instant;
use tokio_util::codec::{Decoder as _, Encoder as _};
use zeroize::Zeroizing;

/// The largest packet that is read. Relays send radios 1,024 bytes at most.
const PACKET_BYTES_MAX: u32 = 16 * 1024;
/// Envelopes on their way: as many as a relay works off at once. So many may go out twice after a lost connection.
const WINDOW: usize = 16;
/// After which silence we ask whether the relay is there. Often enough for routers, which forget whoever says nothing.
const PING_AFTER: Duration = Duration::from_secs(30);
/// After which silence it is not.
const SILENCE_MAX: Duration = Duration::from_secs(45);
/// What the relay is told of that: it waits half as long again.
const KEEP_ALIVE_SECONDS: u16 = 60;
/// How long the relay may take for a login, or to keep an envelope safe; beyond, another one may be better off.
const ANSWER_MAX: Duration = Duration::from_secs(30);

/// Who signs in.
pub(crate) struct Login {
    /// The radio's id.
    pub(crate) node: String,
    pub(crate) password: Zeroizing<String>,
}

/// What came of the relay's packets.
#[derive(Debug, PartialEq)]
pub(crate) enum Got {
    /// It let us in.
    Welcome,
    /// It has the envelope with that number.
    Taken(u64),
    /// This is for the radio; with an id where the relay wants to know that it arrived.
    Published(Option<NonZeroU16>, Published),
}

/// Why a connection is of no more use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Lost {
    #[error(
        "the relay rejected the login: the password is wrong or this radio is not registered. Run \
         `heliograph mesh gateway add` and save the new password in the --password-file"
    )]
    WrongPassword,
    #[error("the relay does not let this radio in: `heliograph mesh gateway add` does that")]
    NotAllowed,
    #[error("the relay cannot tell now whether to let us in")]
    Unavailable,
    #[error("the relay gives out nothing for the radio")]
    NoFilter,
    #[error("the relay closed the connection")]
    Closed,
    #[error("the relay says nothing any more")]
    Silent,
    #[error("the relay keeps nothing safe")]
    Stuck,
    #[error("the relay speaks another protocol")]
    Nonsense,
}

/// An envelope that is on its way.
struct Sent {
    id: NonZeroU16,
    number: u64,
    at: Instant,
}

/// See the module.
pub(crate) struct Session {
    codec: Codec,
    input: BytesMut,
    out: BytesMut,
    /// What we want to get; asked for once we are in.
    filters: Vec<String>,
    /// Whether we are in.
    is_on: bool,
    sent: VecDeque<Sent>,
    last_id: u16,
    since: Instant,
    heard_at: Instant,
    has_pinged: bool,
}

impl Session {
    /// Begins with a login.
    pub(crate) fn new(login: &Login, filters: Vec<String>, now: Instant) -> Self {
        let mut session = Self {
            codec: Codec::new(PACKET_BYTES_MAX),
            input: BytesMut::new(),
            out: BytesMut::new(),
            filters,
            is_on: false,
            sent: VecDeque::new(),
            last_id: 0,
            since: now,
            heard_at: now,
            has_pinged: false,
        };
        session.say(Packet::Connect(Box::new(Connect {
            clean_session: true,
            keep_alive: KEEP_ALIVE_SECONDS,
            client_id: login.node.clone().into(),
            username: Some(login.node.clone().into()),
            password: Some(Bytes::copy_from_slice(login.password.as_bytes())),
            ..Connect::default()
        })));
        session
    }

    fn say(&mut self, packet: Packet) {
        self.codec.encode(packet, &mut self.out).expect("what we say is small");
    }

    fn next_id(&mut self) -> NonZeroU16 {
        loop {
            self.last_id = self.last_id.wrapping_add(1);
            if let Some(id) = NonZeroU16::new(self.last_id)
                && self.sent.iter().all(|sent| sent.id != id)
            {
                return id;
            }
        }
    }

    /// Takes what came from the relay; [`Session::next`] says what it was.
    pub(crate) fn read(&mut self, bytes: &[u8]) {
        self.input.extend_from_slice(bytes);
    }

    /// What is to be written to the relay.
    pub(crate) fn written(&mut self) -> Bytes {
        self.out.split().freeze()
    }

    /// Whether the relay takes another envelope.
    pub(crate) fn has_room(&self) -> bool {
        self.is_on && self.sent.len() < WINDOW
    }

    /// Whether it has not acknowledged all that it was sent.
    pub(crate) fn is_busy(&self) -> bool {
        !self.sent.is_empty()
    }

    /// Sends an envelope; [`Got::Taken`] follows, with its number.
    pub(crate) fn publish(&mut self, number: u64, published: Published, now: Instant) {
        let id = self.next_id();
        self.say_published(Some(id), published);
        self.sent.push_back(Sent { id, number, at: now });
    }

    /// Tells something that the relay is to know before what follows, and that is of no use to another one.
    pub(crate) fn tell(&mut self, published: Published) {
        self.say_published(None, published);
    }

    fn say_published(&mut self, packet_id: Option<NonZeroU16>, published: Published) {
        self.say(Packet::Publish(Box::new(Publish {
            dup: false,
            retain: false,
            qos: packet_id.map_or(QoS::AtMostOnce, |_| QoS::AtLeastOnce),
            topic: published.topic.into(),
            packet_id,
            payload: published.data,
            properties: None,
        })));
    }

    /// The radio has taken what came under this id.
    pub(crate) fn taken(&mut self, packet_id: NonZeroU16) {
        self.say(Packet::PublishAck { packet_id });
    }

    /// Says goodbye.
    pub(crate) fn leave(&mut self) {
        self.say(Packet::Disconnect);
    }

    /// The next of what came.
    pub(crate) fn next(&mut self, now: Instant) -> Result<Option<Got>, Lost> {
        while let Some((packet, _)) =
            self.codec.decode(&mut self.input).map_err(|_| Lost::Nonsense)?
        {
            (self.heard_at, self.has_pinged) = (now, false);
            if let Some(got) = self.take(packet)? {
                return Ok(Some(got));
            }
        }
        Ok(None)
    }

    fn take(&mut self, packet: Packet) -> Result<Option<Got>, Lost> {
        match packet {
            Packet::ConnectAck(answer) if !self.is_on => {
                use ConnectAckReason as Reason;
                match answer.return_code {
                    Reason::ConnectionAccepted => {}
                    Reason::BadUserNameOrPassword => return Err(Lost::WrongPassword),
                    Reason::NotAuthorized | Reason::IdentifierRejected => {
                        return Err(Lost::NotAllowed);
                    }
                    Reason::ServiceUnavailable => return Err(Lost::Unavailable),
                    _ => return Err(Lost::Nonsense),
                }
                self.is_on = true;
                let filters = std::mem::take(&mut self.filters).into_iter();
                let topic_filters: Vec<_> =
                    filters.map(|filter| (filter.into(), QoS::AtLeastOnce)).collect();
                if !topic_filters.is_empty() {
                    let packet_id = self.next_id();
                    self.say(Packet::Subscribe { packet_id, topic_filters });
                }
                Ok(Some(Got::Welcome))
            }
            _ if !self.is_on => Err(Lost::Nonsense),
            Packet::PublishAck { packet_id } => {
                let at = self.sent.iter().position(|sent| sent.id == packet_id);
                Ok(at.and_then(|at| self.sent.remove(at)).map(|sent| Got::Taken(sent.number)))
            }
            Packet::Publish(publish) if publish.qos != QoS::ExactlyOnce => {
                let Publish { topic, payload, packet_id, .. } = *publish;
                let published = Published { topic: topic.into(), data: payload };
                Ok(Some(Got::Published(packet_id, published)))
            }
            Packet::SubscribeAck { status, .. } => {
                let is_refused = status.contains(&SubscribeReturnCode::Failure);
                if is_refused { Err(Lost::NoFilter) } else { Ok(None) }
            }
            Packet::PingResponse => Ok(None),
            _ => Err(Lost::Nonsense),
        }
    }

    /// When [`Session::turn`] has something to do.
    pub(crate) fn deadline(&self) -> Instant {
        let silence = if self.has_pinged { SILENCE_MAX } else { PING_AFTER };
        let oldest = self.sent.front().map(|sent| sent.at).or((!self.is_on).then_some(self.since));
        let next = self.heard_at + silence;
        oldest.map_or(next, |at| next.min(at + ANSWER_MAX))
    }

    /// Asks whether the relay is there, and gives up where it is not.
    pub(crate) fn turn(&mut self, now: Instant) -> Result<(), Lost> {
        if now >= self.heard_at + SILENCE_MAX || !self.is_on && now >= self.since + ANSWER_MAX {
            return Err(Lost::Silent);
        }
        if self.sent.front().is_some_and(|sent| now >= sent.at + ANSWER_MAX) {
            return Err(Lost::Stuck);
        }
        if now >= self.heard_at + PING_AFTER && !self.has_pinged {
            self.has_pinged = true;
            self.say(Packet::PingRequest);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn session(filters: &[&str]) -> (Session, Instant) {
        let login = Login { node: "!a1b2c3d4".into(), password: Zeroizing::new("secret".into()) };
        let now = Instant::now();
        let filters = filters.iter().copied().map(str::to_owned).collect();
        (Session::new(&login, filters, now), now)
    }

    fn online() -> (Session, Instant) {
        let (mut session, now) = session(&[]);
        session.written();
        session.read(&[0x20, 2, 0, 0]);
        assert_eq!(session.next(now), Ok(Some(Got::Welcome)));
        (session, now)
    }

    fn published(data: &'static str) -> Published {
        Published { topic: "t".into(), data: data.into() }
    }

    #[test]
    fn it_signs_in_and_asks_for_what_the_radio_takes() {
        let (mut session, now) = session(&["msh/2/e/#", "mesh/outbound/+"]);
        let hello = b"\x10\x28\0\x04MQTT\x04\xc2\0\x3c\0\x09!a1b2c3d4\0\x09!a1b2c3d4\0\x06secret";
        assert_eq!(session.written(), hello[..]);
        assert!(!session.has_room());
        session.read(&[0x20, 2]);
        assert_eq!(session.next(now), Ok(None));
        session.read(&[0, 0]);
        assert_eq!(session.next(now), Ok(Some(Got::Welcome)));
        let asked = b"\x82\x20\0\x01\0\x09msh/2/e/#\x01\0\x0fmesh/outbound/+\x01";
        assert_eq!(session.written(), asked[..]);
        session.read(&[0x90, 4, 0, 1, 1, 1]);
        assert_eq!(session.next(now), Ok(None));
        session.read(&[0x90, 4, 0, 1, 1, 0x80]);
        assert_eq!(session.next(now), Err(Lost::NoFilter));
    }

    #[test]
    fn a_refusal_says_what_helps() {
        for (code, lost) in [
            (1, Lost::Nonsense),
            (2, Lost::NotAllowed),
            (3, Lost::Unavailable),
            (4, Lost::WrongPassword),
            (5, Lost::NotAllowed),
        ] {
            let (mut session, now) = session(&[]);
            session.read(&[0x20, 2, 0, code]);
            assert_eq!(session.next(now), Err(lost), "{code}");
        }
    }

    #[test]
    fn envelopes_are_acknowledged_by_their_number() {
        let (mut session, now) = online();
        for number in 100..100 + WINDOW as u64 {
            assert!(session.has_room());
            session.publish(number, published("ab"), now);
        }
        assert!(!session.has_room() && session.is_busy());
        assert_eq!(session.written()[..9], *b"\x32\x07\0\x01t\0\x01ab");
        session.read(&[0x40, 2, 0, 2, 0x40, 2, 0, 1, 0x40, 2, 0, 99]);
        let taken = [session.next(now), session.next(now), session.next(now)];
        assert_eq!(taken, [Ok(Some(Got::Taken(101))), Ok(Some(Got::Taken(100))), Ok(None)]);
        assert!(session.has_room());
    }

    #[test]
    fn what_is_for_the_radio_is_acknowledged_when_that_has_it() {
        let (mut session, now) = online();
        session.read(b"\x32\x07\0\x01t\0\x08hi\x30\x05\0\x01tyo");
        let id = NonZeroU16::new(8).unwrap();
        assert_eq!(session.next(now), Ok(Some(Got::Published(Some(id), published("hi")))));
        assert_eq!(session.next(now), Ok(Some(Got::Published(None, published("yo")))));
        assert!(session.written().is_empty());
        session.taken(id);
        session.leave();
        assert_eq!(session.written(), [0x40, 2, 0, 8, 0xe0, 0][..]);
    }

    #[test]
    fn a_relay_that_is_gone_or_stuck_is_left() {
        let (mut session, start) = online();
        assert_eq!(session.turn(session.deadline()), Ok(()));
        assert_eq!(session.written(), [0xc0, 0][..]);
        let answered = start + PING_AFTER;
        session.read(&[0xd0, 0]);
        assert_eq!(session.next(answered), Ok(None));
        assert_eq!(session.turn(session.deadline()), Ok(()));
        assert_eq!(session.deadline(), answered + SILENCE_MAX);
        assert_eq!(session.turn(session.deadline()), Err(Lost::Silent));
        let (mut session, start) = online();
        session.publish(1, published(""), start);
        session.read(&[0xd0, 0]);
        assert_eq!(session.next(start + PING_AFTER / 2), Ok(None));
        assert_eq!(session.turn(session.deadline()), Err(Lost::Stuck));
        let (mut session, _) = self::session(&[]);
        assert_eq!(session.turn(session.deadline()), Err(Lost::Silent));
    }
}
