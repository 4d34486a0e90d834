//! Encodes and decodes the handshake frame that each side sends first on a new connection.
//!
//! The layout is specified in `docs/reference/node-protocol.md`. All integers are big-endian:
//!
//! ```text
//! u16 length of what follows │ u8 version │ 16 bytes cluster id │ u16 node │ u32 incarnation
//! │ u8 connection (0 control, 1 bulk) │ u16 tripwire port (0: none) │ 32 bytes tripwire token
//! from version 2 on:
//! │ u16 oldest protocol │ u16 newest protocol │ u64 features │ u64 boot │ u8 length │ build
//! │ fields appended by later releases
//! ```
//!
//! ALPN selects the newest frame version that both sides support.

use bytes::Buf;

use crate::{
    network::NodeId,
    protocol::{Capabilities, MAX_BUILD_BYTES, ProtocolRange},
    tripwire::Token,
};

/// The version of the handshake frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HelloVersion {
    /// The original format of the handshake frame. It has a fixed length, and does not include the
    /// sender's protocol versions or features.
    V1,
    /// The format that adds the sender's capabilities to the handshake frame. Decoders ignore
    /// unknown trailing bytes, so later releases can append fields.
    V2,
}

impl HelloVersion {
    /// Returns the version byte.
    fn to_wire(self) -> u8 {
        match self {
            Self::V1 => 1,
            Self::V2 => 2,
        }
    }
}

/// Size of the length field, in bytes.
pub(super) const PREFIX_BYTES: usize = 2;

/// Size in bytes of a version 1 handshake frame, without its length field. Later versions start
/// with the same fields.
const V1_BODY_BYTES: usize = 1 + 16 + 2 + 4 + 1 + 2 + Token::BYTES;

/// Size in bytes of the fixed-length capability fields in a handshake frame. The software version
/// string, which has a variable length, follows these fields.
const CAPABILITIES_BYTES: usize = 2 + 2 + 8 + 8 + 1;

/// Maximum body size in any version. This bounds how much a peer can make this node read.
const MAX_BODY_BYTES: usize = 256;

/// The type of connection between two nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LinkKind {
    /// The main connection to a peer. It carries all traffic except large transfers, on the
    /// `Lane::Urgent` and `Lane::Shared` streams.
    Control,
    /// The separate connection to a peer for large transfers such as snapshots. It carries
    /// `Lane::Bulk`.
    Bulk,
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
    pub(super) incarnation: u32,
    pub(super) kind: LinkKind,
    /// The port and authentication token for opening the tripwire (the TCP connection for crash
    /// detection). Only the node that accepts a main (control) connection sends them.
    pub(super) tripwire: Option<(u16, Token)>,
    /// The protocol versions and features that the sender supports. A version 1 frame does not
    /// contain this information, so default values are used.
    pub(super) capabilities: Capabilities,
}

/// An error while decoding a handshake frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HelloError {
    UnknownVersion,
    Malformed,
}

impl Hello {
    /// Encodes the frame in the given version.
    pub(super) fn encode(&self, version: HelloVersion) -> Vec<u8> {
        let build = self.capabilities.build_bytes();
        let body_bytes = match version {
            HelloVersion::V1 => V1_BODY_BYTES,
            HelloVersion::V2 => V1_BODY_BYTES + CAPABILITIES_BYTES + build.len(),
        };
        let mut bytes = Vec::with_capacity(PREFIX_BYTES + body_bytes);
        bytes.extend_from_slice(&(body_bytes as u16).to_be_bytes());
        bytes.push(version.to_wire());
        bytes.extend_from_slice(&self.cluster_id);
        bytes.extend_from_slice(&self.node.0.to_be_bytes());
        bytes.extend_from_slice(&self.incarnation.to_be_bytes());
        bytes.push(match self.kind {
            LinkKind::Control => 0,
            LinkKind::Bulk => 1,
        });
        match &self.tripwire {
            Some((port, token)) => {
                bytes.extend_from_slice(&port.to_be_bytes());
                bytes.extend_from_slice(token.expose());
            }
            None => bytes.extend_from_slice(&[0; 2 + Token::BYTES]),
        }
        if version == HelloVersion::V2 {
            let Capabilities { protocols, features, boot_id, .. } = &self.capabilities;
            bytes.extend_from_slice(&protocols.min.to_be_bytes());
            bytes.extend_from_slice(&protocols.max.to_be_bytes());
            bytes.extend_from_slice(&features.to_be_bytes());
            bytes.extend_from_slice(&boot_id.to_be_bytes());
            bytes.push(build.len() as u8);
            bytes.extend_from_slice(build);
        }
        bytes
    }

    /// Parses and validates the length field.
    pub(super) fn body_bytes(prefix: [u8; PREFIX_BYTES]) -> Result<usize, HelloError> {
        match usize::from(u16::from_be_bytes(prefix)) {
            0 => Err(HelloError::Malformed),
            bytes if bytes <= MAX_BODY_BYTES => Ok(bytes),
            _ => Err(HelloError::Malformed),
        }
    }

    /// Decodes a frame body in the negotiated version. The version byte is checked first, to
    /// distinguish a version mismatch from garbage.
    pub(super) fn decode(version: HelloVersion, mut body: &[u8]) -> Result<Self, HelloError> {
        let bytes = body.len();
        if body.try_get_u8().map_err(|_| HelloError::Malformed)? != version.to_wire() {
            return Err(HelloError::UnknownVersion);
        }
        let is_valid_length = match version {
            HelloVersion::V1 => bytes == V1_BODY_BYTES,
            HelloVersion::V2 => bytes >= V1_BODY_BYTES + CAPABILITIES_BYTES,
        };
        if !is_valid_length {
            return Err(HelloError::Malformed);
        }
        let mut cluster_id = [0; 16];
        body.copy_to_slice(&mut cluster_id);
        let node = NodeId(body.get_u16());
        let incarnation = body.get_u32();
        let kind = match body.get_u8() {
            0 => LinkKind::Control,
            1 => LinkKind::Bulk,
            _ => return Err(HelloError::Malformed),
        };
        let port = body.get_u16();
        let mut token = [0; Token::BYTES];
        body.copy_to_slice(&mut token);
        let tripwire = (port != 0).then_some((port, Token::new(token)));
        let capabilities = match version {
            HelloVersion::V1 => Capabilities::v1(),
            HelloVersion::V2 => decode_capabilities(body)?,
        };
        Ok(Self { cluster_id, node, incarnation, kind, tripwire, capabilities })
    }
}

/// Decodes the capabilities and ignores trailing bytes. The caller must have checked that the
/// fixed-size fields are present.
fn decode_capabilities(mut body: &[u8]) -> Result<Capabilities, HelloError> {
    let protocols = ProtocolRange { min: body.get_u16(), max: body.get_u16() };
    let (features, boot_id) = (body.get_u64(), body.get_u64());
    let length = usize::from(body.get_u8());
    let build = body.get(..length).ok_or(HelloError::Malformed)?;
    let is_printable = build.iter().all(u8::is_ascii_graphic);
    if protocols.min == 0
        || protocols.min > protocols.max
        || length > MAX_BUILD_BYTES
        || !is_printable
    {
        return Err(HelloError::Malformed);
    }
    let build = String::from_utf8_lossy(build).into();
    Ok(Capabilities { protocols, features, boot_id, build })
}

/// Decodes `body` in every version, and checks that valid frames survive a round trip.
#[cfg(any(test, fuzzing))]
pub(crate) fn fuzz(body: &[u8]) {
    for version in [HelloVersion::V1, HelloVersion::V2] {
        let Ok(hello) = Hello::decode(version, body) else { continue };
        let bytes = hello.encode(version);
        let (prefix, reencoded) = bytes.split_at(PREFIX_BYTES);
        assert_eq!(Hello::body_bytes([prefix[0], prefix[1]]), Ok(reencoded.len()));
        // The decoder ignores unknown bytes at the end of the input. Encoding the decoded frame
        // again may therefore produce fewer bytes than the input had.
        assert!(reencoded.len() <= body.len());
        assert_eq!(Hello::decode(version, reencoded), Ok(hello));
    }
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    const VERSIONS: [HelloVersion; 2] = [HelloVersion::V1, HelloVersion::V2];

    fn sample(capabilities: Capabilities) -> Hello {
        Hello {
            cluster_id: *b"0123456789abcdef",
            node: NodeId(258),
            incarnation: 3,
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
            build: "0.1.0".into(),
        }
    }

    /// A fixture's name, its bytes and a function that checks whether bytes decode to it.
    pub(crate) type Sample = (&'static str, Vec<u8>, fn(&[u8]) -> bool);

    /// Returns the handshake frames that are saved as fixtures for each release.
    pub(crate) fn samples() -> [Sample; 2] {
        [
            ("hello-first", sample(Capabilities::v1()).encode(HelloVersion::V1), |bytes| {
                let body = &bytes[PREFIX_BYTES..];
                Hello::decode(HelloVersion::V1, body) == Ok(sample(Capabilities::v1()))
            }),
            ("hello", sample(sample_capabilities()).encode(HelloVersion::V2), |bytes| {
                let body = &bytes[PREFIX_BYTES..];
                Hello::decode(HelloVersion::V2, body) == Ok(sample(sample_capabilities()))
            }),
        ]
    }

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    #[test]
    fn encoding_matches_documented_layout() {
        let token = "ee".repeat(32);
        let v1 = hex(&sample(Capabilities::v1()).encode(HelloVersion::V1));
        let body = format!("30313233343536373839616263646566010200000003011151{token}");
        assert_eq!(v1, format!("003a01{body}"));
        let v2 = hex(&sample(sample_capabilities()).encode(HelloVersion::V2));
        let tail = "000100020000000000000005010203040506070805302e312e30";
        assert_eq!(v2, format!("005402{body}{tail}"));
    }

    #[test]
    fn unknown_version_is_distinguished_from_malformed_hello() {
        for version in VERSIONS {
            let mut bytes = sample(sample_capabilities()).encode(version);
            bytes[PREFIX_BYTES] = 3;
            let decoded = Hello::decode(version, &bytes[PREFIX_BYTES..]);
            assert_eq!(decoded, Err(HelloError::UnknownVersion));
            assert_eq!(Hello::decode(version, &[]), Err(HelloError::Malformed));
            let short = [version.to_wire(), 2, 3];
            assert_eq!(Hello::decode(version, &short), Err(HelloError::Malformed));
        }
        assert_eq!(Hello::body_bytes([0, 0]), Err(HelloError::Malformed));
        assert_eq!(Hello::body_bytes([1, 1]), Err(HelloError::Malformed));
        assert_eq!(Hello::body_bytes([1, 0]), Ok(MAX_BODY_BYTES));
    }

    #[test]
    fn trailing_bytes_are_ignored_only_in_v2() {
        let mut bytes = sample(sample_capabilities()).encode(HelloVersion::V2);
        bytes.extend_from_slice(b"something new");
        let decoded = Hello::decode(HelloVersion::V2, &bytes[PREFIX_BYTES..]);
        assert_eq!(decoded, Ok(sample(sample_capabilities())));
        let mut bytes = sample(Capabilities::v1()).encode(HelloVersion::V1);
        bytes.push(0);
        let decoded = Hello::decode(HelloVersion::V1, &bytes[PREFIX_BYTES..]);
        assert_eq!(
            decoded,
            Err(HelloError::Malformed),
            "a version 1 handshake frame with extra bytes at the end should be rejected"
        );
    }

    #[test]
    fn invalid_capabilities_are_rejected() {
        let bytes = sample(sample_capabilities()).encode(HelloVersion::V2);
        let start = PREFIX_BYTES + V1_BODY_BYTES;
        for (offset, byte) in [(1, 0), (1, 3), (20, 33), (20, 200), (21, b'\n')] {
            let mut bytes = bytes.clone();
            bytes[start + offset] = byte;
            let decoded = Hello::decode(HelloVersion::V2, &bytes[PREFIX_BYTES..]);
            assert_eq!(decoded, Err(HelloError::Malformed), "{byte} at {offset}");
        }
    }

    proptest! {
        #[test]
        fn any_hello_round_trips(
            cluster_id in any::<[u8; 16]>(),
            node in any::<u16>(),
            incarnation in any::<u32>(),
            bulk in any::<bool>(),
            tripwire in proptest::option::of((1u16.., any::<[u8; Token::BYTES]>())),
            protocols in (1u16..100, 0u16..100),
            features in any::<u64>(),
            boot_id in any::<u64>(),
            build in "[!-~]{0,32}",
        ) {
            let protocols = ProtocolRange { min: protocols.0, max: protocols.0 + protocols.1 };
            let capabilities = Capabilities { protocols, features, boot_id, build: build.into() };
            let mut hello = Hello {
                cluster_id,
                node: NodeId(node),
                incarnation,
                kind: if bulk { LinkKind::Bulk } else { LinkKind::Control },
                tripwire: tripwire.map(|(port, token)| (port, Token::new(token))),
                capabilities,
            };
            for version in [HelloVersion::V2, HelloVersion::V1] {
                let bytes = hello.encode(version);
                let (prefix, body) = bytes.split_at(PREFIX_BYTES);
                prop_assert_eq!(Hello::body_bytes([prefix[0], prefix[1]]), Ok(body.len()));
                if version == HelloVersion::V1 {
                    hello.capabilities = Capabilities::v1();
                }
                prop_assert_eq!(Hello::decode(version, body), Ok(hello.clone()));
            }
        }

        #[test]
        fn garbage_never_panics(body in vec(any::<u8>(), 0..120)) {
            for version in VERSIONS {
                let _ = Hello::decode(version, &body);
                let mut body = body.clone();
                body.insert(0, version.to_wire());
                let _ = Hello::decode(version, &body);
            }
        }
    }
}
