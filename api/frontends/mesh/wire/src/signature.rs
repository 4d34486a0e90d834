//! The XEdDSA signatures with which firmware 2.8 signs its broadcasts.
//!
//! An XEdDSA signature is an Ed25519 signature that is made with an X25519 key. See
//! <https://signal.org/docs/specifications/xeddsa/>.

use curve25519_dalek::{EdwardsPoint, MontgomeryPoint, Scalar, scalar::clamp_integer};
use ed25519_dalek::{Signature, VerifyingKey};
use sha2::{Digest as _, Sha512};

use crate::{Data, NodeNum, PUBLIC_KEY_BYTES, SecretKey};

/// The first byte that firmware 2.8.1 signs.
const LAYOUT_VERSION: u8 = 1;

impl Data {
    /// Returns this payload, signed for the broadcast `id` of `from` as firmware 2.8.1 does.
    #[must_use]
    pub fn signed(self, key: &SecretKey, from: NodeNum, id: u32) -> Self {
        let [message, _] = self.signed_bytes(from, id);
        Self { signature: sign(key, &message).into(), ..self }
    }

    /// Returns `true` if the holder of `key` signed this payload for the broadcast `id` of `from`.
    pub fn is_signed_by(&self, key: &[u8; PUBLIC_KEY_BYTES], from: NodeNum, id: u32) -> bool {
        let Ok(signature) = Signature::from_slice(&self.signature) else { return false };
        let Some(key) = MontgomeryPoint(*key).to_edwards(0).map(VerifyingKey::from) else {
            return false;
        };
        let messages = self.signed_bytes(from, id);
        messages.iter().any(|message| key.verify_strict(message, &signature).is_ok())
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

/// Signs `message` with a nonce that is derived from the key and the message, as in Ed25519.
fn sign(key: &SecretKey, message: &[u8]) -> Vec<u8> {
    let hash = |parts: &[&[u8]]| {
        let hasher = parts.iter().fold(Sha512::new(), |hasher, part| hasher.chain_update(part));
        Scalar::from_bytes_mod_order_wide(&hasher.finalize().into())
    };
    let to_point = |scalar: &Scalar| EdwardsPoint::mul_base(scalar).compress().to_bytes();
    let secret = Scalar::from_bytes_mod_order(clamp_integer(*key.as_bytes()));
    // An X25519 public key has no sign bit, so XEdDSA uses the key pair whose sign bit is 0.
    let secret = if to_point(&secret)[31] >> 7 == 0 { secret } else { -secret };
    let nonce = hash(&[secret.as_bytes(), message]);
    let commitment = to_point(&nonce);
    let response = nonce + hash(&[&commitment, &to_point(&secret), message]) * secret;
    [commitment, response.to_bytes()].concat()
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
            let signature = sign(&key, &hex::decode(message.replace(' ', "")).unwrap()).into();
            let data = Data { signature, bitfield: Some(1), ..Data::text("hi") };
            assert!(data.is_signed_by(&key.public_key(), NodeNum(7), 5), "{message}");
        }
    }
}
