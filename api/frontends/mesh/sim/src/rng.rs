//! Deterministic random numbers, so that the same seed reproduces the same run.

use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

/// A pseudorandom generator that hashes a secret seed and a counter with SHA-256.
#[derive(Clone)]
pub(crate) struct SeededRng {
    seed: Zeroizing<[u8; 32]>,
    counter: u64,
}

impl SeededRng {
    pub(crate) fn new(seed: [u8; 32]) -> Self {
        Self { seed: Zeroizing::new(seed), counter: 0 }
    }

    /// Returns 32 bytes that are suitable for a secret key.
    pub(crate) fn next_secret(&mut self) -> [u8; 32] {
        self.counter += 1;
        derive_secret(&self.seed, &format!("secret {}", self.counter))
    }

    pub(crate) fn next_u32(&mut self) -> u32 {
        self.counter += 1;
        let hash =
            Sha256::new().chain_update(&self.seed[..]).chain_update(self.counter.to_le_bytes());
        u32::from_le_bytes(
            hash.finalize()[..4].try_into().expect("a 4-byte slice converts to a 4-byte array"),
        )
    }
}

/// Derives a separate secret for `name` from `seed`.
pub(crate) fn derive_secret(seed: &[u8; 32], name: &str) -> [u8; 32] {
    Sha256::new().chain_update(seed).chain_update(name).finalize().into()
}
