//! Ed25519 keys of users and servers.

use std::str::FromStr;

use ed25519_dalek::{SigningKey, VerifyingKey};
use zeroize::Zeroizing;

use crate::{ParsePrintableError, printable};

/// Prefix of a public key in text form. The specification defines a separate prefix for server
/// keys, but no client supports it yet.
const PUBLIC_PREFIX: &str = "mopub0";
const SERVER_PREFIX: &str = "mosrv0";
const SECRET_PREFIX: &str = "mosec0";

/// The public key of a server, or a user's master key or subkey.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Debug, derive_more::Display,
)]
// `Debug` redacts the key, because identities must not appear in logs.
#[debug("PublicKey(…)")]
#[display("{}", printable::encode(PUBLIC_PREFIX, &self.0))]
pub struct PublicKey(pub [u8; 32]);

impl PublicKey {
    /// Converts the key for signature verification. Returns `None` if it is not a curve point, is
    /// one of the 8 weak keys, or is not canonically encoded (RFC 8032, section 5.1.3).
    pub(crate) fn verifying_key(&self) -> Option<VerifyingKey> {
        let key = VerifyingKey::from_bytes(&self.0).ok()?;
        (self.is_canonical() && !key.is_weak()).then_some(key)
    }

    /// Returns `true` if this is a canonically encoded Ed25519 key that is not weak.
    pub fn is_valid(&self) -> bool {
        self.verifying_key().is_some()
    }

    /// Returns `true` if the encoded y coordinate is less than 2^255 - 19.
    fn is_canonical(&self) -> bool {
        let [low, middle @ .., high] = &self.0;
        high & 0x7f != 0x7f || middle.iter().any(|byte| *byte != 0xff) || *low < 0xed
    }
}

/// Caches the most recently used verifying key for
/// [`Record::verify_cached`](crate::Record::verify_cached).
#[derive(Default)]
pub struct VerifyingKeyCache(Option<VerifyingKey>);

impl VerifyingKeyCache {
    /// Returns the verifying key for `key`, reusing the cached key if it matches. Returns `None` if
    /// `key` is invalid.
    pub(crate) fn verifying_key(&mut self, key: PublicKey) -> Option<&VerifyingKey> {
        if self.0.as_ref().is_none_or(|cached| *cached.as_bytes() != key.0) {
            self.0 = key.verifying_key();
        }
        self.0.as_ref()
    }
}

impl FromStr for PublicKey {
    type Err = ParsePrintableError;

    fn from_str(text: &str) -> Result<Self, ParsePrintableError> {
        let prefix = if text.starts_with(SERVER_PREFIX) { SERVER_PREFIX } else { PUBLIC_PREFIX };
        printable::decode(prefix, text).map(Self)
    }
}

/// An Ed25519 secret key, zeroized on drop.
#[derive(Clone, derive_more::Debug)]
#[debug("SecretKey(…)")]
pub struct SecretKey(pub(crate) SigningKey);

impl SecretKey {
    /// Creates a secret key from 32 bytes, which must be random.
    pub fn new(secret: &[u8; 32]) -> Self {
        Self(SigningKey::from_bytes(secret))
    }

    /// Returns the raw bytes of the secret key.
    pub fn to_bytes(&self) -> Zeroizing<[u8; 32]> {
        Zeroizing::new(self.0.to_bytes())
    }

    /// Returns the corresponding public key.
    pub fn public_key(&self) -> PublicKey {
        PublicKey(self.0.verifying_key().to_bytes())
    }

    /// Returns the secret key in its `mosec0` text form.
    pub fn to_printable(&self) -> Zeroizing<String> {
        Zeroizing::new(printable::encode(SECRET_PREFIX, &*self.to_bytes()))
    }
}

impl FromStr for SecretKey {
    type Err = ParsePrintableError;

    fn from_str(text: &str) -> Result<Self, ParsePrintableError> {
        printable::decode(SECRET_PREFIX, text).map(|secret| Self::new(&Zeroizing::new(secret)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printable_keys_round_trip() {
        let secret = SecretKey::new(&[7; 32]);
        let public = secret.public_key();
        assert_eq!(public.to_string().parse(), Ok(public));
        let server = public.to_string().replace("mopub0", "mosrv0");
        assert_eq!(server.parse(), Ok(public));
        assert_eq!(secret.to_printable().parse::<SecretKey>().unwrap().public_key(), public);
        for invalid in ["", "mopub0", &server[..57], &format!("{server}y"), &secret.to_printable()]
        {
            assert!(invalid.parse::<PublicKey>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn weak_and_non_canonical_keys_are_invalid() {
        assert!(SecretKey::new(&[7; 32]).public_key().is_valid());
        let mut identity = [0; 32];
        identity[0] = 1;
        // Build a non-canonical encoding of the curve's identity point, by adding the field modulus
        // 2^255 - 19 to its y coordinate.
        let mut unreduced = [0xff; 32];
        (unreduced[0], unreduced[31]) = (0xee, 0x7f);
        // The point with y = 3 is on the curve, so only the non-canonical encoding makes this key
        // invalid.
        let mut three = unreduced;
        three[0] = 0xed + 3;
        for weak in [[0; 32], identity, unreduced, three, [0xff; 32]] {
            assert!(!PublicKey(weak).is_valid(), "{weak:?}");
        }
    }
}
