//! Who signs: keys of Ed25519.

use std::{fmt, str::FromStr};

use ed25519_dalek::{SigningKey, VerifyingKey};
use zeroize::Zeroizing;

use crate::{ParsePrintableError, printable};

/// How public keys begin. Servers' keys have a prefix of their own in the specification, which no client reads yet.
const PUBLIC_PREFIX: &str = "mopub0";
const SERVER_PREFIX: &str = "mosrv0";
const SECRET_PREFIX: &str = "mosec0";

/// The key of a user (their master key, or one that it vouches for) or of a server.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PublicKey(pub [u8; 32]);

impl PublicKey {
    /// The key as one that signatures are checked with. `None` where it is none, or one of the eight under which anybody
    /// can sign, or written in another way than the one that counts (RFC 8032, 5.1.3).
    pub(crate) fn verifying_key(&self) -> Option<VerifyingKey> {
        let key = VerifyingKey::from_bytes(&self.0).ok()?;
        (self.is_canonical() && !key.is_weak()).then_some(key)
    }

    /// Whether somebody can sign with it.
    pub fn is_valid(&self) -> bool {
        self.verifying_key().is_some()
    }

    /// Whether the number within is below 2^255 - 19.
    fn is_canonical(&self) -> bool {
        let [low, middle @ .., high] = &self.0;
        high & 0x7f != 0x7f || middle.iter().any(|byte| *byte != 0xff) || *low < 0xed
    }
}

/// The key that a signature was last checked with: see [`Record::verify_cached`](crate::Record::verify_cached).
#[derive(Default)]
pub struct VerifyingKeyCache(Option<VerifyingKey>);

impl VerifyingKeyCache {
    /// See [`PublicKey::verifying_key`].
    pub(crate) fn verifying_key(&mut self, key: PublicKey) -> Option<&VerifyingKey> {
        if self.0.as_ref().is_none_or(|cached| *cached.as_bytes() != key.0) {
            self.0 = key.verifying_key();
        }
        self.0.as_ref()
    }
}

impl fmt::Debug for VerifyingKeyCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LastSigner(…)")
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&printable::encode(PUBLIC_PREFIX, &self.0))
    }
}

/// Keys are identities: they reach no log.
impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PublicKey(…)")
    }
}

impl FromStr for PublicKey {
    type Err = ParsePrintableError;

    fn from_str(text: &str) -> Result<Self, ParsePrintableError> {
        let prefix = if text.starts_with(SERVER_PREFIX) { SERVER_PREFIX } else { PUBLIC_PREFIX };
        printable::decode(prefix, text).map(Self)
    }
}

/// A secret key. Forgotten when it is dropped.
#[derive(Clone)]
pub struct SecretKey(pub(crate) SigningKey);

impl SecretKey {
    /// The key of these 32 bytes, which have to be random.
    pub fn new(secret: &[u8; 32]) -> Self {
        Self(SigningKey::from_bytes(secret))
    }

    /// Its bytes.
    pub fn to_bytes(&self) -> Zeroizing<[u8; 32]> {
        Zeroizing::new(self.0.to_bytes())
    }

    /// What others know it by.
    pub fn public_key(&self) -> PublicKey {
        PublicKey(self.0.verifying_key().to_bytes())
    }

    /// How its owner keeps it.
    pub fn to_printable(&self) -> Zeroizing<String> {
        Zeroizing::new(printable::encode(SECRET_PREFIX, &*self.to_bytes()))
    }
}

impl fmt::Debug for SecretKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretKey(…)")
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
        // The same point, written with 2^255 - 19 more.
        let mut unreduced = [0xff; 32];
        (unreduced[0], unreduced[31]) = (0xee, 0x7f);
        // 3 is on the curve, so this would be a key if it were written as 3.
        let mut three = unreduced;
        three[0] = 0xed + 3;
        for weak in [[0; 32], identity, unreduced, three, [0xff; 32]] {
            assert!(!PublicKey(weak).is_valid(), "{weak:?}");
        }
    }
}
