//! Encryption of blob chunks with AES-256-GCM and a per-blob key.
//!
//! The nonce is derived from the chunk's data and index. Every node therefore encrypts the same
//! chunk to the same bytes, and different chunks get different nonces.

use ring::aead::{Aad, NONCE_LEN, Nonce};
use serde::{Deserialize, Serialize};
use zeroize::Zeroize;

use crate::encryption::aes_256_gcm;

/// Length of a blob key in bytes.
pub const BLOB_KEY_BYTES: usize = 32;
/// Bytes that encryption adds to a chunk: the nonce and the authentication tag.
pub(super) const ENCRYPTION_OVERHEAD_BYTES: usize = NONCE_LEN + 16;

/// Key derivation context that separates nonce generation from other uses of the blob key.
const NONCE_CONTEXT: &str = "heliograph 2026 nonces of blobs";

/// A random encryption key that is used for only one blob.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[debug("BlobKey")]
pub struct BlobKey(#[serde(with = "serde_bytes")] [u8; BLOB_KEY_BYTES]);

impl BlobKey {
    /// Creates a blob key from random bytes.
    pub fn new(random: [u8; BLOB_KEY_BYTES]) -> Self {
        Self(random)
    }

    /// Encrypts the chunk at `index` and returns the nonce, ciphertext and tag.
    pub fn encrypt(&self, index: u32, chunk: &[u8]) -> Vec<u8> {
        let index_bytes = index.to_be_bytes();
        let mut hasher = blake3::Hasher::new_keyed(&blake3::derive_key(NONCE_CONTEXT, &self.0));
        let hash = hasher.update(&index_bytes).update(chunk).finalize();
        let nonce: [u8; NONCE_LEN] =
            *hash.as_bytes().first_chunk().expect("a BLAKE3 hash is longer than a nonce");
        let mut encrypted = Vec::with_capacity(chunk.len() + ENCRYPTION_OVERHEAD_BYTES);
        encrypted.extend_from_slice(&nonce);
        encrypted.extend_from_slice(chunk);
        let nonce = Nonce::assume_unique_for_key(nonce);
        let body = &mut encrypted[NONCE_LEN..];
        let tag =
            aes_256_gcm(&self.0).seal_in_place_separate_tag(nonce, Aad::from(index_bytes), body);
        encrypted
            .extend_from_slice(tag.expect("chunks are far below AES-GCM's 64 GiB limit").as_ref());
        encrypted
    }

    /// Decrypts the chunk at `index`. Returns `None` if authentication fails.
    pub fn decrypt(&self, index: u32, encrypted: &[u8]) -> Option<Vec<u8>> {
        let (nonce, body) = encrypted.split_first_chunk::<NONCE_LEN>()?;
        let (nonce, mut body) = (Nonce::assume_unique_for_key(*nonce), body.to_vec());
        let aad = Aad::from(index.to_be_bytes());
        let length = aes_256_gcm(&self.0).open_in_place(nonce, aad, &mut body).ok()?.len();
        body.truncate(length);
        Some(body)
    }
}

impl Drop for BlobKey {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunk_decrypts_only_with_matching_key_and_index() {
        let (key, other) = (BlobKey::new([1; 32]), BlobKey::new([2; 32]));
        for chunk in [&b""[..], b"x", &[9; 70_000]] {
            let encrypted = key.encrypt(3, chunk);
            assert_eq!(encrypted.len(), chunk.len() + ENCRYPTION_OVERHEAD_BYTES);
            assert_eq!(encrypted, key.encrypt(3, chunk), "encryption should be deterministic");
            assert_ne!(encrypted[..NONCE_LEN], key.encrypt(4, chunk)[..NONCE_LEN]);
            assert_eq!(key.decrypt(3, &encrypted).as_deref(), Some(chunk));
            assert_eq!(key.decrypt(4, &encrypted), None);
            assert_eq!(other.decrypt(3, &encrypted), None);
            assert_eq!(key.decrypt(3, &encrypted[..ENCRYPTION_OVERHEAD_BYTES - 1]), None);
            let mut flipped = encrypted.clone();
            flipped[encrypted.len() / 2] ^= 1;
            assert_eq!(key.decrypt(3, &flipped), None);
        }
        assert_ne!(key.encrypt(3, b"x")[..NONCE_LEN], key.encrypt(3, b"y")[..NONCE_LEN]);
    }
}
