//! What Meshtastic nodes say, as bytes: nothing here waits, sends or keeps anything.
//!
//! - `messages`: the protobuf messages, written down by field numbers as they are seen on the wire. No file of the
//!   project Meshtastic is copied or compiled in.
//! - `number`: who a node is. `packet`: how packets are made.
//! - `channel`: what all who know a channel's key can read. `pki`: what two nodes alone can.
//! - `hops`: how far a packet goes, changed without touching anything else of it.
//! - `stream`: what a radio and an application at its cable say to each other.
//! - `documents`: what a relay and a bridge say of texts in clear, which a radio sends and gets in its own name.
//!
//! Meshtastic is a registered trademark of Meshtastic LLC; this is not their software.

mod channel;
mod hops;
mod messages;
mod node_num;
mod packet_builder;
mod pki;
pub mod plaintext;
pub mod stream;

pub use channel::{Channel, KeyTooLong};
pub use hops::with_hops;
pub use messages::{
    Data, Envelope, Packet, Payload, PortNum, Position, Routing, RoutingError, User,
};
pub use node_num::{NodeNum, ParseNodeNumError};
pub use packet_builder::PacketBuilder;
pub use pki::{
    PKI_OVERHEAD_BYTES, PUBLIC_KEY_BYTES, PkiDecryptError, SecretKey, SharedKey, WeakPublicKey,
};

/// The channel id of envelopes whose packet is sealed for one node.
pub const PKI_CHANNEL: &str = "PKI";
/// How far a packet can go: its count has three bits.
pub const MAX_HOPS: u32 = 7;
/// How far packets go where nobody says otherwise.
pub const DEFAULT_HOPS: u32 = 3;
/// The most that a packet's `Data` may carry: what fits in a frame of the radio.
pub const MAX_PAYLOAD_BYTES: usize = 233;
/// The longest text that is sealed for one node, with all that stands beside it. Whoever writes texts should
/// stay below 200: an answer carries the id of what it answers, too.
pub const MAX_PKI_TEXT_BYTES: usize = 220;
/// The largest envelope that is read. Nodes write some 400 bytes, and take no packet of MQTT above 1,024.
pub const MAX_ENVELOPE_BYTES: usize = 1024;

/// Bytes that are no message, or a larger one than any node writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("these bytes are no message of the mesh")]
pub struct MalformedPacket;

impl From<prost::DecodeError> for MalformedPacket {
    fn from(_: prost::DecodeError) -> Self {
        Self
    }
}

#[cfg(test)]
mod vector_tests;
