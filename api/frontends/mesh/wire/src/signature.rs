//! The XEdDSA signatures with which firmware 2.8 signs its broadcasts.

use heliograph_xeddsa::{sign, verify};
use prost::Message as _;

use crate::{Data, NodeNum, PUBLIC_KEY_BYTES, SecretKey};

/// Maximum size of an encoded [`Data`] that leaves room for a signature. A LoRa packet has 255
/// bytes, of which the header takes 16 and the field with the signature takes 66.
const MAX_SIGNABLE_BYTES: usize = 255 - 16 - 66;
/// The first byte that firmware 2.8.1 signs.
const LAYOUT_VERSION: u8 = 1;

impl Data {
    /// Returns this payload, signed for the broadcast `id` of `from` as firmware 2.8.1 does.
    #[must_use]
    pub fn signed(self, key: &SecretKey, from: NodeNum, id: u32) -> Self {
        let [message, _] = self.signed_bytes(from, id);
        Self { signature: sign(key.as_bytes(), &message).into(), ..self }
    }

    /// Returns `true` if the holder of `key` signed this payload for the broadcast `id` of `from`.
    pub fn is_signed_by(&self, key: &[u8; PUBLIC_KEY_BYTES], from: NodeNum, id: u32) -> bool {
        self.signed_bytes(from, id).iter().any(|message| verify(key, message, &self.signature))
    }

    /// Returns `true` if this payload is unsigned, and too long for the firmware to sign it.
    pub fn is_too_long_to_sign(&self) -> bool {
        self.signature.is_empty() && self.encoded_len() > MAX_SIGNABLE_BYTES
    }

    /// Returns the bytes that firmware 2.8.1 signs, and the bytes that firmware 2.8.0 signs.
    fn signed_bytes(&self, NodeNum(from): NodeNum, id: u32) -> [Vec<u8>; 2] {
        let (to, port) = (NodeNum::BROADCAST.0, self.port.cast_unsigned());
        let bitfield = self.bitfield.unwrap_or_default();
        let flags = u8::from(self.want_response) | u8::from(self.bitfield.is_some()) << 1;
        let fields = [from, id, to, port, self.request_id, self.reply_id, self.emoji, bitfield];
        let fields = fields.map(u32::to_le_bytes);
        [
            [&[LAYOUT_VERSION], fields.as_flattened(), &[flags], &self.payload[..]].concat(),
            [[from, id, port].map(u32::to_le_bytes).as_flattened(), &self.payload[..]].concat(),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signature_is_valid_only_for_its_key_sender_id_and_payload() {
        // About half of the keys need the negated secret.
        for byte in 1..=8 {
            let (key, other) = (SecretKey::new([byte; 32]), SecretKey::new([99; 32]).public_key());
            let (data, public) = (Data::text("hi").signed(&key, NodeNum(7), 5), key.public_key());
            assert!(data.is_signed_by(&public, NodeNum(7), 5));
            assert!(!data.is_signed_by(&other, NodeNum(7), 5));
            assert!(!data.is_signed_by(&public, NodeNum(8), 5));
            assert!(!data.is_signed_by(&public, NodeNum(7), 6));
            assert!(!Data { payload: "ho".into(), ..data }.is_signed_by(&public, NodeNum(7), 5));
            assert!(!Data::text("hi").is_signed_by(&public, NodeNum(7), 5));
        }
    }

    #[test]
    fn layouts_of_both_firmware_versions_are_accepted() {
        let key = SecretKey::new([1; 32]);
        for message in [
            "07000000 05000000 01000000 6869",
            "01 07000000 05000000 ffffffff 01000000 00000000 00000000 00000000 01000000 02 6869",
        ] {
            let signature =
                sign(key.as_bytes(), &hex::decode(message.replace(' ', "")).unwrap()).into();
            let data = Data { signature, bitfield: Some(1), ..Data::text("hi") };
            assert!(data.is_signed_by(&key.public_key(), NodeNum(7), 5), "{message}");
        }
    }
}
