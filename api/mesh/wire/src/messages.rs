//! The protobuf messages, as they are seen on the wire. Fields that nobody here needs are not listed: reading skips
//! them, so what is passed on is the bytes that came, never a message that was read and written again.

use bytes::Bytes;
use prost::{Enumeration, Message, Oneof};

use crate::{MAX_ENVELOPE_BYTES, MAX_PAYLOAD_BYTES, MalformedPacket, NodeNum};

/// The largest `Data`: its payload, and some 100 bytes of signature and numbers beside it.
const MAX_DATA_BYTES: usize = MAX_PAYLOAD_BYTES + 128;

/// What goes over MQTT: a packet, and who heard it where.
#[derive(Clone, PartialEq, Message)]
pub struct Envelope {
    /// Nodes take no envelope without one.
    #[prost(message, optional, tag = "1")]
    pub packet: Option<Packet>,
    /// The name of the channel, or [`PKI_CHANNEL`](crate::PKI_CHANNEL).
    #[prost(string, tag = "2")]
    pub channel_id: String,
    /// The gateway that heard the packet, or sent it to us.
    #[prost(string, tag = "3")]
    pub gateway_id: String,
}

/// What goes over the air.
#[derive(Clone, PartialEq, Message)]
pub struct Packet {
    /// Who wrote it.
    #[prost(fixed32, tag = "1")]
    pub from: u32,
    /// For whom: a node, or [`NodeNum::BROADCAST`].
    #[prost(fixed32, tag = "2")]
    pub to: u32,
    /// The channel's hash where the payload is encrypted; 0 where it is sealed for one node.
    #[prost(uint32, tag = "3")]
    pub channel: u32,
    /// What it carries.
    #[prost(oneof = "Payload", tags = "4, 5")]
    pub payload: Option<Payload>,
    /// Its id, given once by its writer: repeats carry the same.
    #[prost(fixed32, tag = "6")]
    pub id: u32,
    /// When the gateway heard it, unix seconds.
    #[prost(fixed32, tag = "7")]
    pub rx_time: u32,
    /// How well the gateway heard it, dB.
    #[prost(float, tag = "8")]
    pub rx_snr: f32,
    /// How many hops it may still go.
    #[prost(uint32, tag = "9")]
    pub hop_limit: u32,
    /// Whether its writer waits for an acknowledgement.
    #[prost(bool, tag = "10")]
    pub want_ack: bool,
    /// 10 to 127, the higher the sooner; 120 are acknowledgements.
    #[prost(int32, tag = "11")]
    pub priority: i32,
    /// How loud the gateway heard it, dBm.
    #[prost(int32, tag = "12")]
    pub rx_rssi: i32,
    /// Whether it was on MQTT before.
    #[prost(bool, tag = "14")]
    pub via_mqtt: bool,
    /// How many hops it could go in the beginning.
    #[prost(uint32, tag = "15")]
    pub hop_start: u32,
    /// The writer's public key, where a node tells it.
    #[prost(bytes = "bytes", tag = "16")]
    pub public_key: Bytes,
    /// Whether the payload is sealed for one node.
    #[prost(bool, tag = "17")]
    pub pki_encrypted: bool,
    /// The last byte of the number of the node that should relay it.
    #[prost(uint32, tag = "18")]
    pub next_hop: u32,
    /// The last byte of the number of the node that relayed it.
    #[prost(uint32, tag = "19")]
    pub relay_node: u32,
    /// How it came to the gateway: 1 by radio, 5 by MQTT, 6 by the local network, 7 from an app.
    #[prost(int32, tag = "21")]
    pub transport: i32,
}

/// What a packet carries.
#[derive(Clone, PartialEq, Oneof)]
pub enum Payload {
    /// In clear.
    #[prost(message, tag = "4")]
    Decoded(Data),
    /// A [`Data`] under the key of a channel or of two nodes.
    #[prost(bytes = "bytes", tag = "5")]
    Encrypted(Bytes),
}

/// What a packet is about.
#[derive(Clone, PartialEq, Message)]
pub struct Data {
    /// What the payload is: a [`PortNum`].
    #[prost(enumeration = "PortNum", tag = "1")]
    pub port: i32,
    /// A text, or a message of its own.
    #[prost(bytes = "bytes", tag = "2")]
    pub payload: Bytes,
    /// Whether its writer asks for the same of us.
    #[prost(bool, tag = "3")]
    pub want_response: bool,
    /// The id of the packet that this one answers.
    #[prost(fixed32, tag = "6")]
    pub request_id: u32,
    /// The id of the text that this one belongs to.
    #[prost(fixed32, tag = "7")]
    pub reply_id: u32,
    /// Bit 0: its writer allows MQTT. Bit 1: `want_response` once more.
    #[prost(uint32, optional, tag = "9")]
    pub bitfield: Option<u32>,
}

/// What payloads are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum PortNum {
    /// Something that is not listed here.
    Other = 0,
    /// A text, UTF-8.
    Text = 1,
    /// Where a node is.
    Position = 3,
    /// Who a node is: [`User`].
    NodeInfo = 4,
    /// Acknowledgements and errors: [`Routing`].
    Routing = 5,
    /// Commands to a node: never taken from or given to anybody.
    Admin = 6,
    /// Battery, air, weather.
    Telemetry = 67,
    /// What a node tells a map.
    MapReport = 73,
}

/// Who a node is.
#[derive(Clone, PartialEq, Message)]
pub struct User {
    /// Its id, as [`NodeNum`] writes it.
    #[prost(string, tag = "1")]
    pub id: String,
    /// Its name, UTF-8 that may be cut anywhere: see [`User::long_name`].
    #[prost(bytes = "vec", tag = "2")]
    pub long_name: Vec<u8>,
    /// Its name in four bytes.
    #[prost(bytes = "vec", tag = "3")]
    pub short_name: Vec<u8>,
    /// What it is built of; 255 is what nobody else has.
    #[prost(int32, tag = "5")]
    pub hardware: i32,
    /// Whether an amateur's licence stands behind it: then it encrypts nothing.
    #[prost(bool, tag = "6")]
    pub is_licensed: bool,
    /// What it does in the mesh; 0 is a client.
    #[prost(int32, tag = "7")]
    pub role: i32,
    /// Its X25519 key, 32 bytes; older nodes have none.
    #[prost(bytes = "bytes", tag = "8")]
    pub public_key: Bytes,
    /// Whether nobody reads what is written to it.
    #[prost(bool, optional, tag = "9")]
    pub is_unmessagable: Option<bool>,
}

/// Where a node is. It says so to those alone whom it allows to know.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Position {
    /// Degrees to the north, in ten-millionths.
    #[prost(sfixed32, optional, tag = "1")]
    pub latitude: Option<i32>,
    /// Degrees to the east, the same way.
    #[prost(sfixed32, optional, tag = "2")]
    pub longitude: Option<i32>,
    /// How many bits of both are true: the rest was left out on purpose.
    #[prost(uint32, tag = "23")]
    pub precision_bits: u32,
}

/// What became of a packet. Routes, which it may tell as well, are skipped.
#[derive(Clone, PartialEq, Message)]
pub struct Routing {
    /// A [`RoutingError`]. An acknowledgement is `None` of those, and present.
    #[prost(enumeration = "RoutingError", optional, tag = "3")]
    pub error: Option<i32>,
}

/// Why a packet did not arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum RoutingError {
    /// It did.
    None = 0,
    /// No way leads there.
    NoRoute = 1,
    /// A node on the way refused it.
    GotNak = 2,
    /// Nobody answered in time.
    Timeout = 3,
    /// The node has no way to send.
    NoInterface = 4,
    /// It was repeated as often as allowed.
    MaxRetransmit = 5,
    /// The channel is not known there.
    NoChannel = 6,
    /// It does not fit in a frame.
    TooLarge = 7,
    /// The node has nothing that could answer.
    NoResponse = 8,
    /// The node sent as much as the law allows for now.
    DutyCycle = 9,
    /// It makes no sense there.
    BadRequest = 32,
    /// Its writer may not ask that.
    NotAuthorized = 33,
    /// It could not be opened or sealed.
    PkiFailed = 34,
    /// The recipient does not know its writer's key.
    UnknownKey = 35,
    /// Too many in too short a time.
    RateLimited = 38,
    /// The node does not know the recipient's key.
    RecipientsKeyUnknown = 39,
}

impl Envelope {
    /// Reads an envelope. Nodes take none without a packet, a channel and a gateway; neither do we.
    ///
    /// # Errors
    /// [`MalformedPacket`] as well where it is larger than any node writes.
    pub fn parse(bytes: &Bytes) -> Result<Self, MalformedPacket> {
        if bytes.len() > MAX_ENVELOPE_BYTES {
            return Err(MalformedPacket);
        }
        let envelope = Self::decode(bytes.clone())?;
        let is_complete = envelope.packet.is_some()
            && !envelope.channel_id.is_empty()
            && !envelope.gateway_id.is_empty();
        is_complete.then_some(envelope).ok_or(MalformedPacket)
    }

    /// Its bytes.
    pub fn to_bytes(&self) -> Bytes {
        self.encode_to_vec().into()
    }
}

impl Packet {
    /// Who wrote it.
    pub fn sender(&self) -> NodeNum {
        NodeNum(self.from)
    }

    /// For whom.
    pub fn recipient(&self) -> NodeNum {
        NodeNum(self.to)
    }

    /// What it carries under a key, if it does.
    pub fn encrypted(&self) -> Option<&Bytes> {
        match &self.payload {
            Some(Payload::Encrypted(bytes)) => Some(bytes),
            _ => None,
        }
    }

    /// What it carries in clear, if it does.
    pub fn decoded(&self) -> Option<&Data> {
        match &self.payload {
            Some(Payload::Decoded(data)) => Some(data),
            _ => None,
        }
    }

    /// How many hops it has gone; unknown where its writer did not say how many there were.
    pub fn hops(&self) -> Option<u32> {
        (self.hop_start > 0).then(|| self.hop_start.checked_sub(self.hop_limit)).flatten()
    }
}

impl Data {
    /// Reads a `Data`, as it is once it is decrypted.
    ///
    /// # Errors
    /// [`MalformedPacket`] as well for what has no port: so are most bytes that another key encrypted.
    pub fn parse(bytes: &[u8]) -> Result<Self, MalformedPacket> {
        if bytes.len() > MAX_DATA_BYTES {
            return Err(MalformedPacket);
        }
        let data = Self::decode(bytes)?;
        (data.port != 0).then_some(data).ok_or(MalformedPacket)
    }

    /// Its bytes.
    pub fn to_bytes(&self) -> Vec<u8> {
        self.encode_to_vec()
    }

    /// A text.
    pub fn text(text: &str) -> Self {
        Self::new(PortNum::Text, text.as_bytes().to_vec())
    }

    /// Who a node is; `asks` for the same of whoever reads it.
    pub fn user(user: &User, want_response: bool) -> Self {
        let bits = 1 | u32::from(want_response) << 1;
        let data = Self::new(PortNum::NodeInfo, user.encode_to_vec());
        Self { want_response: want_response, bitfield: Some(bits), ..data }
    }

    /// What became of the packet `request_id`.
    pub fn routing(request_id: u32, error: RoutingError) -> Self {
        let routing = Routing { error: Some(error.into()) };
        Self { request_id, ..Self::new(PortNum::Routing, routing.encode_to_vec()) }
    }

    /// That the packet `request_id` arrived.
    pub fn ack(request_id: u32) -> Self {
        Self::routing(request_id, RoutingError::None)
    }

    /// What became of a packet, if this tells it: its id and the error, which is 0 where it arrived.
    pub fn as_routing(&self) -> Option<(u32, i32)> {
        if self.port() != PortNum::Routing || self.request_id == 0 {
            return None;
        }
        Some((self.request_id, Routing::decode(&*self.payload).ok()?.error?))
    }

    /// Who a node is, if this tells it. Whoever tells others looks at [`Data::allows_mqtt`].
    pub fn as_user(&self) -> Option<User> {
        (self.port() == PortNum::NodeInfo).then(|| User::decode(&*self.payload).ok()).flatten()
    }

    /// Whether its writer allows gateways to pass it on to the Internet, for others than whom it was written to.
    pub fn allows_mqtt(&self) -> bool {
        self.bitfield.is_some_and(|bits| bits & 1 == 1)
    }

    /// Where its writer is, if it tells this, and allows gateways to pass it on.
    pub fn as_position(&self) -> Option<Position> {
        let is_position = self.port() == PortNum::Position && self.allows_mqtt();
        is_position.then(|| Position::decode(&*self.payload).ok()).flatten()
    }

    /// Where a node is.
    pub fn position(position: &Position) -> Self {
        Self::new(PortNum::Position, position.encode_to_vec())
    }

    /// The text, if it is one.
    pub fn as_text(&self) -> Option<&str> {
        (self.port() == PortNum::Text).then(|| str::from_utf8(&self.payload).ok()).flatten()
    }

    fn new(port: PortNum, payload: Vec<u8>) -> Self {
        // MQTT is allowed: what we write comes from there.
        Self { port: port.into(), payload: payload.into(), bitfield: Some(1), ..Self::default() }
    }
}

impl User {
    /// A node with that name and key, built of nothing that anybody knows.
    pub fn new(number: NodeNum, long_name: &str, short_name: &str, public_key: &[u8]) -> Self {
        Self {
            id: number.to_string(),
            long_name: long_name.as_bytes().to_vec(),
            short_name: short_name.as_bytes().to_vec(),
            hardware: 255,
            public_key: Bytes::copy_from_slice(public_key),
            ..Self::default()
        }
    }

    /// Its name. Nodes cut names to bytes, so a character may be broken at the end: it is left out.
    pub fn long_name(&self) -> String {
        decode_name(&self.long_name)
    }

    /// Its short name, read as the long one is.
    pub fn short_name(&self) -> String {
        decode_name(&self.short_name)
    }
}

fn decode_name(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    text.trim_end_matches(char::REPLACEMENT_CHARACTER).to_owned()
}
