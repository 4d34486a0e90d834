//! Wrapping keys, which encrypt the key files so that a stolen disk is unreadable.

use ring::aead::{Aad, LessSafeKey, NONCE_LEN, Nonce, Tag};
use zeroize::Zeroizing;

use super::cipher::{KEY_BYTES, Secret, aes_256_gcm};

/// Length of a wrapped storage key in bytes: the nonce, the ciphertext and the tag.
pub(super) const WRAPPED_KEY_BYTES: usize = NONCE_LEN + KEY_BYTES + TAG_BYTES;

const TAG_BYTES: usize = 16;
/// The BLAKE3 context with which the AES key is derived from the operator's key.
const DERIVATION_CONTEXT: &str = "heliograph 2026-12 storage key wrapping";

/// The operator's keys that encrypt a node's key files. The default has no keys, which leaves the
/// key files unencrypted.
///
/// The first key wraps. The other keys only unwrap, so that the operator can replace a key.
#[derive(Default, derive_more::Debug)]
#[debug("WrappingKeys({})", self.0.len())]
pub struct WrappingKeys(Vec<LessSafeKey>);

impl WrappingKeys {
    /// Creates the wrapping keys from 32 random bytes each.
    pub fn new<'a>(keys: impl IntoIterator<Item = &'a [u8; KEY_BYTES]>) -> Self {
        let cipher = |key: &[u8; KEY_BYTES]| {
            aes_256_gcm(&Zeroizing::new(blake3::derive_key(DERIVATION_CONTEXT, key)))
        };
        Self(keys.into_iter().map(cipher).collect())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Encrypts `secret` with the first key and a random nonce. Returns `None` if there is no key.
    pub(super) fn wrap(
        &self,
        aad: &[u8],
        secret: &Secret,
        entropy: &dyn Fn(&mut [u8]),
    ) -> Option<Vec<u8>> {
        let cipher = self.0.first()?;
        let mut nonce = [0; NONCE_LEN];
        entropy(&mut nonce);
        let mut body = **secret;
        let unique_nonce = Nonce::assume_unique_for_key(nonce);
        let tag = cipher.seal_in_place_separate_tag(unique_nonce, Aad::from(aad), &mut body);
        let tag = tag.expect("a key is far below AES-GCM's 64 GiB limit");
        Some([&nonce[..], &body[..], tag.as_ref()].concat())
    }

    /// Decrypts a wrapped key. Also returns the position of the wrapping key that fits.
    pub(super) fn unwrap(&self, aad: &[u8], wrapped: &[u8]) -> Option<(Secret, usize)> {
        let (nonce, rest) = wrapped.split_first_chunk::<NONCE_LEN>()?;
        let (body, tag) = rest.split_last_chunk::<TAG_BYTES>()?;
        let body: [u8; KEY_BYTES] = body.try_into().ok()?;
        self.0.iter().enumerate().find_map(|(position, cipher)| {
            let mut secret = Zeroizing::new(body);
            let (nonce, aad) = (Nonce::assume_unique_for_key(*nonce), Aad::from(aad));
            let tag = Tag::from(*tag);
            cipher.open_in_place_separate_tag(nonce, aad, tag, &mut secret[..], 0..).ok()?;
            Some((secret, position))
        })
    }
}
