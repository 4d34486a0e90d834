//! Mosaic signatures, which use Ed25519ph (RFC 8032) with BLAKE3 instead of SHA-512.

use ed25519_dalek::{Signature, VerifyingKey};

use crate::{PublicKey, SecretKey};

/// Length of an Ed25519 signature.
pub(crate) const SIGNATURE_BYTES: usize = 64;
/// The Ed25519ph context string, used for domain separation.
const CONTEXT: Option<&[u8]> = Some(b"Mosaic");

/// A 64-byte BLAKE3 digest that replaces the SHA-512 prehash of Ed25519ph.
#[derive(Clone, Default)]
pub(crate) struct Prehash(blake3::Hasher);

impl Prehash {
    pub(crate) fn new(bytes: &[u8]) -> Self {
        let mut hasher = blake3::Hasher::new();
        hasher.update(bytes);
        Self(hasher)
    }

    pub(crate) fn to_bytes(&self) -> [u8; 64] {
        let mut hash = [0; 64];
        self.0.finalize_xof().fill(&mut hash);
        hash
    }

    pub(crate) fn sign(self, signer: &SecretKey) -> [u8; SIGNATURE_BYTES] {
        let signature = signer.0.sign_prehashed(self, CONTEXT);
        signature.expect("the context is shorter than 256 bytes").to_bytes()
    }

    pub(crate) fn verify(&self, signer: &VerifyingKey, signature: &[u8; SIGNATURE_BYTES]) -> bool {
        let signature = Signature::from_bytes(signature);
        signer.verify_prehashed_strict(self.clone(), CONTEXT, &signature).is_ok()
    }
}

impl SecretKey {
    /// Signs an arbitrary message that is not a record.
    pub fn sign(&self, message: &[u8]) -> [u8; SIGNATURE_BYTES] {
        Prehash::new(message).sign(self)
    }
}

impl PublicKey {
    /// Returns `true` if `signature` is a valid signature of `message` by this key.
    pub fn verify(&self, message: &[u8], signature: &[u8; SIGNATURE_BYTES]) -> bool {
        self.verifying_key().is_some_and(|key| Prehash::new(message).verify(&key, signature))
    }
}

impl digest::HashMarker for Prehash {}

impl digest::OutputSizeUser for Prehash {
    type OutputSize = digest::consts::U64;
}

impl digest::Update for Prehash {
    fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }
}

impl digest::FixedOutput for Prehash {
    fn finalize_into(self, out: &mut digest::Output<Self>) {
        out.copy_from_slice(&self.to_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signature_is_bound_to_key_and_message() {
        let [signer, other] = [1, 2].map(|seed| SecretKey::new(&[seed; 32]));
        let signature = signer.sign(b"nonce");
        assert!(signer.public_key().verify(b"nonce", &signature));
        assert!(!signer.public_key().verify(b"other", &signature));
        assert!(!other.public_key().verify(b"nonce", &signature));
    }
}
