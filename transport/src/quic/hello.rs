//! Encodes and decodes the handshake frame that each side sends first on a new connection.
//!
//! All integers are big-endian:
//!
//! ```text
//! u16 length of what follows │ u8 version │ 16 bytes cluster id │ u16 node │ u32 generation
//! │ u8 connection (0 control, 1 bulk) │ u16 tripwire port (0: none) │ 32 bytes tripwire token
//! │ u16 oldest protocol │ u16 newest protocol │ u64 features │ u64 boot │ u8 length │ build
//! │ fields appended by later releases
//! ```

use bytes::Buf;

use crate::{
    close_code::CloseCode,
    network::NodeId,
    protocol::{Capabilities, MAX_BUILD_BYTES, ProtocolRange},
    tripwire::Token,
};

/// The version of the handshake frame. Decoders ignore unknown trailing bytes, so later releases
/// can append fields without changing it.
const VERSION: u8 = 2;

/// Size of the length field, in bytes.
pub(super) const PREFIX_BYTES: usize = 2;

/// Size in bytes of the fields between the length field and the capabilities.
const IDENTITY_BYTES: usize = 1 + 16 + 2 + 4 + 1 + 2 + Token::BYTES;

/// Size in bytes of the fixed-length capability fields in a handshake frame. The software version
/// string, which has a variable length, follows these fields.
const CAPABILITIES_BYTES: usize = 2 + 2 + 8 + 8 + 1;

/// Maximum body size. This bounds how much a peer can make this node read.
const MAX_BODY_BYTES: usize = 256;

/// The type of connection between two nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::FromRepr)]
#[repr(u8)]
pub(crate) enum LinkKind {
    /// The main connection to a peer. It carries all traffic except large transfers, on the
    /// `Lane::Urgent` and `Lane::Shared` streams.
    Control = 0,
    /// The separate connection to a peer for large transfers such as snapshots. It carries
    /// `Lane::Bulk`.
    Bulk = 1,
}

impl LinkKind {
    /// Returns the name used in logs.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Control => "control",
            Self::Bulk => "bulk",
        }
    }
}

/// A handshake frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Hello {
    pub(super) cluster_id: [u8; 16],
    pub(super) node: NodeId,
    pub(super) kind: LinkKind,
    /// The port and authentication token for opening the tripwire (the TCP connection for crash
    /// detection). Only the node that accepts a main (control) connection sends them.
    pub(super) tripwire: Option<(u16, Token)>,
    /// The protocol versions and features that the sender supports.
    pub(super) capabilities: Capabilities,
}

impl Hello {
    /// Encodes the frame.
    pub(super) fn encode(&self) -> Vec<u8> {
        let build = self.capabilities.build_bytes();
        let body_bytes = IDENTITY_BYTES + CAPABILITIES_BYTES + build.len();
        let mut bytes = Vec::with_capacity(PREFIX_BYTES + body_bytes);
        bytes.extend_from_slice(&(body_bytes as u16).to_be_bytes());
        bytes.push(VERSION);
        bytes.extend_from_slice(&self.cluster_id);
        bytes.extend_from_slice(&self.node.0.to_be_bytes());
        bytes.extend_from_slice(&self.capabilities.generation.to_be_bytes());
        bytes.push(self.kind as u8);
        match &self.tripwire {
            Some((port, token)) => {
                bytes.extend_from_slice(&port.to_be_bytes());
                bytes.extend_from_slice(token.expose());
            }
            None => bytes.extend_from_slice(&[0; 2 + Token::BYTES]),
        }
        let Capabilities { protocols, features, boot_id, .. } = &self.capabilities;
        bytes.extend_from_slice(&protocols.min.to_be_bytes());
        bytes.extend_from_slice(&protocols.max.to_be_bytes());
        bytes.extend_from_slice(&features.to_be_bytes());
        bytes.extend_from_slice(&boot_id.to_be_bytes());
        bytes.push(build.len() as u8);
        bytes.extend_from_slice(build);
        bytes
    }

    /// Parses and validates the length field.
    pub(super) fn body_bytes(prefix: [u8; PREFIX_BYTES]) -> Result<usize, CloseCode> {
        match usize::from(u16::from_be_bytes(prefix)) {
            bytes @ 1..=MAX_BODY_BYTES => Ok(bytes),
            _ => Err(CloseCode::BadHandshake),
        }
    }

    /// Decodes a frame body. The version byte is checked first, to distinguish a version mismatch
    /// from garbage.
    pub(super) fn decode(mut body: &[u8]) -> Result<Self, CloseCode> {
        let bytes = body.len();
        if body.try_get_u8().map_err(|_| CloseCode::BadHandshake)? != VERSION {
            return Err(CloseCode::UnknownHandshakeVersion);
        }
        if bytes < IDENTITY_BYTES + CAPABILITIES_BYTES {
            return Err(CloseCode::BadHandshake);
        }
        let mut cluster_id = [0; 16];
        body.copy_to_slice(&mut cluster_id);
        let node = NodeId(body.get_u16());
        let generation = body.get_u32();
        let kind = LinkKind::from_repr(body.get_u8()).ok_or(CloseCode::BadHandshake)?;
        let port = body.get_u16();
        let mut token = [0; Token::BYTES];
        body.copy_to_slice(&mut token);
        let tripwire = (port != 0).then_some((port, Token::new(token)));
        let capabilities = decode_capabilities(body, generation)?;
        Ok(Self { cluster_id, node, kind, tripwire, capabilities })
    }
}

/// Decodes the capabilities and ignores trailing bytes. The caller must have checked that the
/// fixed-size fields are present.
fn decode_capabilities(mut body: &[u8], generation: u32) -> Result<Capabilities, CloseCode> {
    let protocols = ProtocolRange { min: body.get_u16(), max: body.get_u16() };
    let (features, boot_id) = (body.get_u64(), body.get_u64());
    let length = usize::from(body.get_u8());
    let build = body.get(..length).ok_or(CloseCode::BadHandshake)?;
    let is_printable = build.iter().all(u8::is_ascii_graphic);
    if protocols.min == 0
        || protocols.min > protocols.max
        || length > MAX_BUILD_BYTES
        || !is_printable
    {
        return Err(CloseCode::BadHandshake);
    }
    let build = String::from_utf8_lossy(build).into();
    Ok(Capabilities { protocols, features, boot_id, generation, build })
}

/// Decodes `body`, and checks that valid frames survive a round trip.
#[cfg(any(test, fuzzing))]
pub(crate) fn fuzz(body: &[u8]) {
    let Ok(hello) = Hello::decode(body) else { return };
    let bytes = hello.encode();
    let (prefix, reencoded) = bytes.split_at(PREFIX_BYTES);
    assert_eq!(Hello::body_bytes([prefix[0], prefix[1]]), Ok(reencoded.len()));
    // The decoder ignores unknown bytes at the end of the input. Encoding the decoded frame
    // again may therefore produce fewer bytes than the input had.
    assert!(reencoded.len() <= body.len());
    assert_eq!(Hello::decode(reencoded), Ok(hello));
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn sample(capabilities: Capabilities) -> Hello {
        Hello {
            cluster_id: *b"0123456789abcdef",
            node: NodeId(258),
            kind: LinkKind::Bulk,
            tripwire: Some((4_433, Token::new([0xee; Token::BYTES]))),
            capabilities,
        }
    }

    fn sample_capabilities() -> Capabilities {
        Capabilities {
            protocols: ProtocolRange { min: 1, max: 2 },
            features: 5,
            boot_id: 0x0102_0304_0506_0708,
            generation: 3,
            build: "0.1.0".into(),
        }
    }

    type DecodeCheck = fn(&[u8]) -> bool;

    /// Returns the handshake frame that is saved as a fixture for each release, and a function that
    /// checks whether bytes decode to it.
    pub(crate) fn fixture() -> (Vec<u8>, DecodeCheck) {
        (sample(sample_capabilities()).encode(), |bytes| {
            Hello::decode(&bytes[PREFIX_BYTES..]) == Ok(sample(sample_capabilities()))
        })
    }

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    #[test]
    fn encoding_matches_documented_layout() {
        let token = "ee".repeat(32);
        let body = format!("30313233343536373839616263646566010200000003011151{token}");
        let encoded = hex(&sample(sample_capabilities()).encode());
        let tail = "000100020000000000000005010203040506070805302e312e30";
        assert_eq!(encoded, format!("005402{body}{tail}"));
    }

    #[test]
    fn unknown_version_is_distinguished_from_malformed_hello() {
        let mut bytes = sample(sample_capabilities()).encode();
        bytes[PREFIX_BYTES] = 3;
        let decoded = Hello::decode(&bytes[PREFIX_BYTES..]);
        assert_eq!(decoded, Err(CloseCode::UnknownHandshakeVersion));
        assert_eq!(Hello::decode(&[]), Err(CloseCode::BadHandshake));
        let short = [VERSION, 2, 3];
        assert_eq!(Hello::decode(&short), Err(CloseCode::BadHandshake));
        assert_eq!(Hello::body_bytes([0, 0]), Err(CloseCode::BadHandshake));
        assert_eq!(Hello::body_bytes([1, 1]), Err(CloseCode::BadHandshake));
        assert_eq!(Hello::body_bytes([1, 0]), Ok(MAX_BODY_BYTES));
    }

    #[test]
    fn trailing_bytes_are_ignored() {
        let mut bytes = sample(sample_capabilities()).encode();
        bytes.extend_from_slice(b"something new");
        let decoded = Hello::decode(&bytes[PREFIX_BYTES..]);
        assert_eq!(decoded, Ok(sample(sample_capabilities())));
    }

    #[test]
    fn invalid_capabilities_are_rejected() {
        let bytes = sample(sample_capabilities()).encode();
        let start = PREFIX_BYTES + IDENTITY_BYTES;
        for (offset, byte) in [(1, 0), (1, 3), (20, 33), (20, 200), (21, b'\n')] {
            let mut bytes = bytes.clone();
            bytes[start + offset] = byte;
            let decoded = Hello::decode(&bytes[PREFIX_BYTES..]);
            assert_eq!(decoded, Err(CloseCode::BadHandshake), "{byte} at {offset}");
        }
    }

    proptest! {
        #[test]
        fn any_hello_round_trips(
            cluster_id in any::<[u8; 16]>(),
            node in any::<u16>(),
            generation in any::<u32>(),
            bulk in any::<bool>(),
            tripwire in proptest::option::of((1u16.., any::<[u8; Token::BYTES]>())),
            protocols in (1u16..100, 0u16..100),
            features in any::<u64>(),
            boot_id in any::<u64>(),
            build in "[!-~]{0,32}",
        ) {
            let protocols = ProtocolRange { min: protocols.0, max: protocols.0 + protocols.1 };
            let build = build.into();
            let capabilities = Capabilities { protocols, features, boot_id, generation, build };
            let hello = Hello {
                cluster_id,
                node: NodeId(node),
                kind: if bulk { LinkKind::Bulk } else { LinkKind::Control },
                tripwire: tripwire.map(|(port, token)| (port, Token::new(token))),
                capabilities,
            };
            let bytes = hello.encode();
            let (prefix, body) = bytes.split_at(PREFIX_BYTES);
            prop_assert_eq!(Hello::body_bytes([prefix[0], prefix[1]]), Ok(body.len()));
            prop_assert_eq!(Hello::decode(body), Ok(hello));
        }

        #[test]
        fn garbage_never_panics(body in vec(any::<u8>(), 0..120)) {
            let _ = Hello::decode(&body);
            let _ = Hello::decode(&[&[VERSION], &body[..]].concat());
        }
    }
}
