//! What two nodes alone can read: X25519 between their long-lived keys, AES-256-CCM over the packet.
//!
//! That only the other of the two can have written it holds as far as its key is known to be its own. Whoever gets
//! one of the two secret keys reads all that was ever sealed between them.

use std::fmt;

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

/// A public key's length.
pub const PUBLIC_KEY_BYTES: usize = 32;
/// How much longer sealed bytes are.
pub const PKI_OVERHEAD_BYTES: usize = TAG_BYTES + EXTRA_NONCE_BYTES;
const TAG_BYTES: usize = 8;
/// The random part of the nonce, which goes with the packet.
const EXTRA_NONCE_BYTES: usize = 4;

type Cipher = Ccm<Aes256, U8, U13>;

/// A node's secret key.
#[derive(Clone)]
pub struct SecretKey(StaticSecret);

/// A public key with which everybody would share one and the same secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this public key keeps no secret")]
pub struct WeakPublicKey;

/// Bytes that were not sealed with this key and these numbers, or are no message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this cannot be opened")]
pub struct PkiDecryptError;

impl SecretKey {
    /// A key of 32 random bytes.
    pub fn new(bytes: [u8; 32]) -> Self {
        Self(StaticSecret::from(bytes))
    }

    /// What others seal with.
    pub fn public_key(&self) -> [u8; PUBLIC_KEY_BYTES] {
        PublicKey::from(&self.0).to_bytes()
    }

    /// The key that this one shares with another node's.
    ///
    /// # Errors
    /// A public key that is no node's.
    pub fn shared_key(&self, peer: &[u8; PUBLIC_KEY_BYTES]) -> Result<SharedKey, WeakPublicKey> {
        let secret = self.0.diffie_hellman(&PublicKey::from(*peer));
        if !secret.was_contributory() {
            return Err(WeakPublicKey);
        }
        Ok(SharedKey(Zeroizing::new(Sha256::digest(secret.as_bytes()).into())))
    }
}

/// What two nodes seal for each other with.
#[derive(Clone)]
pub struct SharedKey(Zeroizing<[u8; 32]>);

impl SharedKey {
    /// Seals what a packet of `from` with that id carries. `extra` is random. No two packets of a node may have one
    /// id.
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

    /// Opens what a packet of `from` with that id carries.
    ///
    /// # Errors
    /// What was sealed otherwise, or changed since.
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

impl fmt::Debug for SecretKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretKey(…)")
    }
}

impl fmt::Debug for SharedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SharedKey(…)")
    }
}
