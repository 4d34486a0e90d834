//! Encryption and decryption with a single storage key.
//!
//! Encrypted data consists of a counter (8 bytes, little-endian), the ciphertext and a tag (16
//! bytes). The nonce is four zero bytes followed by the counter.
//!
//! Only the process that generated a key encrypts with it, and each new process generates its own
//! key. A nonce is therefore never reused, even after a crash or a restore from an old disk image.
//!
//! Each store names the location of the data in the associated data, so a misplaced ciphertext
//! fails to decrypt.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, Tag, UnboundKey};
use zeroize::Zeroizing;

/// Length of a storage key in bytes.
pub(super) const KEY_BYTES: usize = 32;
/// Bytes that encryption adds to the plaintext: the counter and the authentication tag.
pub(crate) const ENCRYPTION_OVERHEAD_BYTES: usize = COUNTER_BYTES + TAG_BYTES;

/// Offset of the ciphertext in encrypted data. In-place decryption leaves the plaintext at this
/// offset.
pub(crate) const CIPHERTEXT_OFFSET: usize = COUNTER_BYTES;

const COUNTER_BYTES: usize = 8;
const TAG_BYTES: usize = 16;

/// A key's secret bytes, wiped when dropped.
pub(super) type Secret = Zeroizing<[u8; KEY_BYTES]>;

/// An AES-256-GCM key for data at rest, with its nonce counter.
pub(super) struct StorageKey {
    id: u32,
    cipher: LessSafeKey,
    /// Counter value for the next nonce.
    counter: AtomicU64,
    /// Number of encryptors that currently hold this key.
    active_encryptors: AtomicUsize,
}

impl StorageKey {
    pub(super) fn new(id: u32, secret: &Secret) -> StorageKey {
        let (counter, active_encryptors) = Default::default();
        StorageKey { id, cipher: aes_256_gcm(secret), counter, active_encryptors }
    }

    pub(super) fn id(&self) -> u32 {
        self.id
    }

    /// Reserves and returns a counter value that has not been used with this key.
    pub(super) fn next_counter(&self) -> u64 {
        self.counter.fetch_add(1, Ordering::Relaxed)
    }

    /// Encrypts `plaintext` and appends the result to `out`. Decryption requires the same `aad`.
    pub(super) fn encrypt(&self, aad: &[u8], plaintext: &[u8], out: &mut Vec<u8>) {
        // The counter cannot overflow, because 2^64 encryptions are unreachable in practice.
        let counter = self.next_counter().to_le_bytes();
        out.extend_from_slice(&counter);
        let start = out.len();
        out.extend_from_slice(plaintext);
        let result = self.cipher.seal_in_place_separate_tag(
            nonce(counter),
            Aad::from(aad),
            &mut out[start..],
        );
        let tag = result.expect("plaintexts are far below AES-GCM's 64 GiB limit");
        out.extend_from_slice(tag.as_ref());
    }

    /// Decrypts in place and returns the plaintext, or `None` if authentication fails.
    pub(super) fn decrypt_in_place<'a>(
        &self,
        aad: &[u8],
        encrypted: &'a mut [u8],
    ) -> Option<&'a mut [u8]> {
        let (counter, body) = encrypted.split_first_chunk_mut::<COUNTER_BYTES>()?;
        self.cipher.open_in_place(nonce(*counter), Aad::from(aad), body).ok()
    }

    /// Decrypts into a new buffer of exactly the plaintext's length. Returns `None` if
    /// authentication fails.
    pub(super) fn decrypt(&self, aad: &[u8], encrypted: &[u8]) -> Option<Vec<u8>> {
        let (counter, encrypted) = encrypted.split_first_chunk::<COUNTER_BYTES>()?;
        let (body, tag) = encrypted.split_last_chunk::<TAG_BYTES>()?;
        let (mut body, nonce) = (body.to_vec(), nonce(*counter));
        let (aad, tag) = (Aad::from(aad), Tag::from(*tag));
        self.cipher.open_in_place_separate_tag(nonce, aad, tag, &mut body, 0..).ok()?;
        Some(body)
    }

    pub(super) fn acquire(&self) {
        self.active_encryptors.fetch_add(1, Ordering::AcqRel);
    }

    pub(super) fn release(&self) {
        self.active_encryptors.fetch_sub(1, Ordering::AcqRel);
    }

    /// Returns `true` if any encryptor currently holds this key.
    pub(super) fn is_in_use(&self) -> bool {
        self.active_encryptors.load(Ordering::Acquire) > 0
    }
}

/// Returns the AES-256-GCM cipher for `key`.
pub(crate) fn aes_256_gcm(key: &[u8; KEY_BYTES]) -> LessSafeKey {
    let key = UnboundKey::new(&AES_256_GCM, key);
    LessSafeKey::new(key.expect("the key has the length that AES-256 requires"))
}

fn nonce(counter: [u8; COUNTER_BYTES]) -> Nonce {
    let mut bytes = [0; NONCE_LEN];
    bytes[NONCE_LEN - COUNTER_BYTES..].copy_from_slice(&counter);
    Nonce::assume_unique_for_key(bytes)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn key() -> StorageKey {
        StorageKey::new(7, &Zeroizing::new([7; KEY_BYTES]))
    }

    #[test]
    fn body_decrypts_only_with_matching_key_and_aad() {
        let key = key();
        for body in [&b""[..], b"x", &[9; 70_000]] {
            let mut encrypted = b"before".to_vec();
            key.encrypt(b"place", body, &mut encrypted);
            assert_eq!(encrypted.len(), 6 + body.len() + ENCRYPTION_OVERHEAD_BYTES);
            let encrypted = &encrypted[6..];
            assert_eq!(key.decrypt_in_place(b"place", &mut encrypted.to_vec()).unwrap(), body);
            assert_eq!(key.decrypt(b"place", encrypted).unwrap(), body);
            assert!(key.decrypt(b"other", encrypted).is_none());
            assert!(key.decrypt_in_place(b"other", &mut encrypted.to_vec()).is_none());
            let other = StorageKey::new(7, &Zeroizing::new([8; KEY_BYTES]));
            assert!(other.decrypt_in_place(b"place", &mut encrypted.to_vec()).is_none());
            for offset in [0, 7, encrypted.len() / 2, encrypted.len() - 1] {
                let mut flipped = encrypted.to_vec();
                flipped[offset] ^= 1;
                assert!(
                    key.decrypt(b"place", &flipped).is_none(),
                    "a flipped bit in byte {offset} should be detected"
                );
                assert!(
                    key.decrypt_in_place(b"place", &mut flipped).is_none(),
                    "a flipped bit in byte {offset} should be detected"
                );
            }
            assert!(
                key.decrypt_in_place(
                    b"place",
                    &mut encrypted[..ENCRYPTION_OVERHEAD_BYTES - 1].to_vec()
                )
                .is_none()
            );
            assert!(key.decrypt(b"place", &encrypted[..ENCRYPTION_OVERHEAD_BYTES - 1]).is_none());
        }
    }

    #[test]
    fn nonces_never_repeat() {
        let key = std::sync::Arc::new(key());
        let threads = [(); 4].map(|()| {
            let key = key.clone();
            std::thread::spawn(move || {
                let encrypt = |_| {
                    let mut encrypted = Vec::new();
                    key.encrypt(b"", b"body", &mut encrypted);
                    <[u8; 8]>::try_from(&encrypted[..8]).unwrap()
                };
                (0..1_000).map(encrypt).collect::<Vec<_>>()
            })
        });
        let nonces: BTreeSet<_> = threads.into_iter().flat_map(|t| t.join().unwrap()).collect();
        assert_eq!(nonces.len(), 4_000);
    }

    /// Compares the ciphertext with that of an independent implementation (Python's
    /// `cryptography`).
    #[test]
    fn ciphertext_format_is_stable() {
        let mut encrypted = Vec::new();
        let key = key();
        key.counter.store(0x0102, Ordering::Relaxed);
        key.encrypt(b"place", b"body", &mut encrypted);
        let hex: String = encrypted.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, "0201000000000000940b9756108a4ed7b2721af7c9ff8da4562033c6");
    }
}
