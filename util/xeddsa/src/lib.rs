//! XEdDSA signatures, which are Ed25519 signatures that are made with an X25519 key.
//!
//! Meshtastic radios sign their broadcasts in this way, and so can a MOSA phone that has no other
//! key. See <https://signal.org/docs/specifications/xeddsa/>.

use curve25519_dalek::{EdwardsPoint, MontgomeryPoint, Scalar, scalar::clamp_integer};
use ed25519_dalek::{Signature, VerifyingKey};
use sha2::{Digest as _, Sha512};

/// Signs `message` with a nonce that is derived from the key and the message, as in Ed25519.
pub fn sign(secret_key: &[u8; 32], message: &[u8]) -> Vec<u8> {
    let secret = Scalar::from_bytes_mod_order(clamp_integer(*secret_key));
    // An X25519 public key has no sign bit, so XEdDSA uses the key pair whose sign bit is 0.
    sign_with_scalar(&if to_point(&secret)[31] >> 7 == 0 { secret } else { -secret }, message)
}

fn sign_with_scalar(secret: &Scalar, message: &[u8]) -> Vec<u8> {
    let hash = |parts: &[&[u8]]| {
        let hasher = parts.iter().fold(Sha512::new(), |hasher, part| hasher.chain_update(part));
        Scalar::from_bytes_mod_order_wide(&hasher.finalize().into())
    };
    let nonce = hash(&[secret.as_bytes(), message]);
    let commitment = to_point(&nonce);
    let response = nonce + hash(&[&commitment, &to_point(secret), message]) * secret;
    [commitment, response.to_bytes()].concat()
}

fn to_point(scalar: &Scalar) -> [u8; 32] {
    EdwardsPoint::mul_base(scalar).compress().to_bytes()
}

/// Returns `true` if the holder of the X25519 key `public_key` signed `message`.
///
/// Also accepts the variant of libsignal, which keeps the key's sign bit in the last bit of the
/// signature.
pub fn verify(public_key: &[u8; 32], message: &[u8], signature: &[u8]) -> bool {
    let Ok(mut signature) = <[u8; 64]>::try_from(signature) else { return false };
    let key = MontgomeryPoint(*public_key).to_edwards(signature[63] >> 7).map(VerifyingKey::from);
    signature[63] &= 0x7f;
    key.is_some_and(|key| key.verify_strict(message, &Signature::from_bytes(&signature)).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_variants_are_valid_only_for_their_key_and_message() {
        // About half of the keys have the sign bit 1.
        for secret in (1..=8).map(|byte| [byte; 32]) {
            let [public, other] =
                [secret, [99; 32]].map(|it| MontgomeryPoint::mul_base_clamped(it).0);
            let scalar = Scalar::from_bytes_mod_order(clamp_integer(secret));
            let mut libsignal = sign_with_scalar(&scalar, b"hi");
            libsignal[63] |= to_point(&scalar)[31] & 0x80;
            for signature in [sign(&secret, b"hi"), libsignal] {
                assert!(verify(&public, b"hi", &signature));
                assert!(!verify(&public, b"ho", &signature) && !verify(&other, b"hi", &signature));
            }
        }
    }
}
