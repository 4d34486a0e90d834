//! End-to-end encryption between two nodes, using X25519 with long-term keys and AES-256-CCM.
//!
//! The sender is authenticated only if its public key is trusted. There is no forward secrecy:
//! either secret key can decrypt all past messages between the two nodes.

use aes::Aes256;
use ccm::{
    Ccm, Nonce,
    aead::{AeadInOut as _, KeyInit as _},
    consts::{U8, U13},
};
use sha2::{Digest as _, Sha256};
use x25519_dalek::{PublicKey, StaticSecret};
use zeroize::Zeroizing;

use crate::{Data, NodeNum};

/// Length of an X25519 public key.
pub const PUBLIC_KEY_BYTES: usize = 32;
const TAG_BYTES: usize = 8;
/// Length of the random part of the nonce, which is sent with the packet.
const EXTRA_NONCE_BYTES: usize = 4;

type Cipher = Ccm<Aes256, U8, U13>;

/// A node's X25519 secret key.
#[derive(Clone, derive_more::Debug)]
#[debug("SecretKey(…)")]
pub struct SecretKey(StaticSecret);

/// The error returned for a low-order public key, which would produce a predictable shared secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("public key is weak and cannot be used for encryption")]
pub struct WeakPublicKey;

/// The error returned when a ciphertext fails authentication or does not contain a valid message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot decrypt the packet")]
pub struct PkiDecryptError;

impl SecretKey {
    /// Creates a secret key from 32 random bytes.
    pub fn new(bytes: [u8; 32]) -> Self {
        Self(StaticSecret::from(bytes))
    }

    /// Returns the corresponding public key.
    pub fn public_key(&self) -> [u8; PUBLIC_KEY_BYTES] {
        PublicKey::from(&self.0).to_bytes()
    }

    pub(crate) fn as_bytes(&self) -> &[u8; 32] {
        self.0.as_bytes()
    }

    /// Derives the symmetric key shared with the node that has public key `peer`.
    ///
    /// # Errors
    /// Returns [`WeakPublicKey`] if `peer` is a low-order point.
    pub fn shared_key(&self, peer: &[u8; PUBLIC_KEY_BYTES]) -> Result<SharedKey, WeakPublicKey> {
        let secret = self.0.diffie_hellman(&PublicKey::from(*peer));
        if !secret.was_contributory() {
            return Err(WeakPublicKey);
        }
        Ok(SharedKey(Zeroizing::new(Sha256::digest(secret.as_bytes()).into())))
    }
}

/// Returns `true` if `key` is a low-order point, such as 32 zero bytes, and cannot be used.
pub fn is_weak_key(key: &[u8; PUBLIC_KEY_BYTES]) -> bool {
    // The result is the same for every secret key.
    SecretKey::new([1; 32]).shared_key(key).is_err()
}

/// The symmetric key for messages between two nodes.
#[derive(Clone, derive_more::Debug)]
#[debug("SharedKey(…)")]
pub struct SharedKey(Zeroizing<[u8; 32]>);

impl SharedKey {
    /// Encrypts a packet's payload. `extra_nonce` must be random, and a node must never reuse a
    /// packet id.
    pub fn encrypt(&self, data: &Data, from: NodeNum, id: u32, extra_nonce: u32) -> Vec<u8> {
        let mut bytes = data.to_bytes();
        let tag = self
            .cipher()
            .encrypt_inout_detached(&nonce(from, id, extra_nonce), &[], bytes.as_mut_slice().into())
            .expect("a message is shorter than 64 KiB");
        bytes.extend_from_slice(&tag);
        bytes.extend_from_slice(&extra_nonce.to_le_bytes());
        bytes
    }

    /// Decrypts the payload of the packet with sender `from` and packet id `id`.
    ///
    /// # Errors
    /// Returns [`PkiDecryptError`] if the key, sender or id is wrong, or if the ciphertext was
    /// modified.
    pub fn decrypt(
        &self,
        ciphertext: &[u8],
        from: NodeNum,
        id: u32,
    ) -> Result<Data, PkiDecryptError> {
        let (rest, extra_nonce) =
            ciphertext.split_last_chunk::<EXTRA_NONCE_BYTES>().ok_or(PkiDecryptError)?;
        let (bytes, tag) = rest.split_last_chunk::<TAG_BYTES>().ok_or(PkiDecryptError)?;
        let nonce = nonce(from, id, u32::from_le_bytes(*extra_nonce));
        let mut bytes = Zeroizing::new(bytes.to_vec());
        self.cipher()
            .decrypt_inout_detached(&nonce, &[], bytes.as_mut_slice().into(), &(*tag).into())
            .map_err(|_| PkiDecryptError)?;
        Data::parse(&bytes).map_err(|_| PkiDecryptError)
    }

    fn cipher(&self) -> Cipher {
        Cipher::new(&(*self.0).into())
    }
}

fn nonce(from: NodeNum, id: u32, extra_nonce: u32) -> Nonce<U13> {
    let mut nonce = [0; 13];
    nonce[..4].copy_from_slice(&id.to_le_bytes());
    nonce[4..8].copy_from_slice(&extra_nonce.to_le_bytes());
    nonce[8..12].copy_from_slice(&from.0.to_le_bytes());
    nonce.into()
}
