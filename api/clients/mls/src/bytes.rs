//! Byte strings, and the randomness and hashing that several modules need.

use std::{fmt, ops::Deref};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use openmls::prelude::OpenMlsRand as _;
use openmls_rust_crypto::RustCrypto;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use sha2::{Digest as _, Sha256};
use zeroize::Zeroize as _;

/// A byte string that is Base64 in JSON. It may hold a secret, so it is never printed, and it is
/// zeroized on drop.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, derive_more::Debug, derive_more::From)]
#[from(Vec<u8>, &[u8])]
#[debug("Bytes({} bytes)", _0.len())]
pub struct Bytes(Vec<u8>);

impl Bytes {
    /// Returns `length` bytes from the platform's secure random number generator.
    pub(crate) fn random(length: usize) -> Self {
        Self(RustCrypto::default().random_vec(length).expect("a new generator is not poisoned"))
    }

    /// Returns the SHA-256 hash of the concatenated parts.
    pub(crate) fn sha256(parts: &[&[u8]]) -> Self {
        Self(parts.iter().fold(Sha256::new(), Sha256::chain_update).finalize().to_vec())
    }
}

/// Returns an id of 128 random bits in hexadecimal.
pub(crate) fn random_id() -> String {
    hex::encode(&*Bytes::random(16))
}

impl Drop for Bytes {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

impl Deref for Bytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl Serialize for Bytes {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.serialize_str(&STANDARD.encode(&self.0))
        } else {
            serializer.serialize_bytes(&self.0)
        }
    }
}

impl<'de> Deserialize<'de> for Bytes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Visitor;

        impl de::Visitor<'_> for Visitor {
            type Value = Bytes;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("Base64 text")
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<Bytes, E> {
                STANDARD.decode(text).map(Bytes).map_err(|_| E::custom("invalid Base64"))
            }

            fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<Bytes, E> {
                Ok(bytes.into())
            }
        }

        // Tagged enums hide whether the format is human-readable, so both forms are accepted.
        deserializer.deserialize_any(Visitor)
    }
}
