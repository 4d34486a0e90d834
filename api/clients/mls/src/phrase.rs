//! A user's recovery phrase, and the keys that are derived from it. None of them is ever stored.

use bip39::{Language, Mnemonic};
use ed25519_dalek::SigningKey;
use heliograph_roster::{DeviceRecord, Key};

use crate::{bytes::Bytes, error::Error, identity::DeviceKey};

/// 128 bits make 12 words, and match the strength of Ed25519.
const ENTROPY_BYTES: usize = 16;

/// Returns the recovery phrase of a new user: 12 English words (BIP 39).
///
/// The phrase is the only way to add and remove the user's devices, so the user must save it.
pub fn generate_phrase() -> String {
    let phrase = Mnemonic::from_entropy_in(Language::English, &Bytes::random(ENTROPY_BYTES));
    phrase.expect("BIP 39 allows 128 bits").to_string()
}

/// Returns the record with which a further device of a user registers without an invitation.
/// `secret` is the device's Ed25519 private key.
///
/// # Errors
/// Returns [`Error::InvalidPhrase`], or [`Error::InvalidArgument`] for an invalid id or secret.
pub fn device_record(phrase: &str, secret: &[u8], device_id: &str) -> Result<Bytes, Error> {
    let (user, key) = (UserSecrets::from_phrase(phrase)?, DeviceKey::parse(secret, device_id)?);
    Ok(DeviceRecord::addition(&user.signing, &key.0, device_id)?.encode().into())
}

/// The private keys of a user.
pub(crate) struct UserSecrets {
    pub(crate) signing: SigningKey,
    /// The input from which HPKE derives the key pair of the user's backups.
    pub(crate) backup_seed: Bytes,
}

impl UserSecrets {
    pub(crate) fn from_phrase(phrase: &str) -> Result<Self, Error> {
        let phrase = zeroize::Zeroizing::new(phrase.to_lowercase());
        let phrase = Mnemonic::parse_in_normalized(Language::English, &phrase);
        let (bytes, length) = phrase.map_err(|_| Error::InvalidPhrase)?.to_entropy_array();
        let entropy = Bytes::from(&zeroize::Zeroizing::new(bytes)[..length]);
        if entropy.len() != ENTROPY_BYTES {
            return Err(Error::InvalidPhrase);
        }
        let seed = Bytes::sha256(&[b"heliograph user key 1\n", &entropy]);
        Ok(Self {
            signing: SigningKey::try_from(&*seed).expect("a SHA-256 hash has 32 bytes"),
            backup_seed: Bytes::sha256(&[b"heliograph backup key 1\n", &entropy]),
        })
    }

    pub(crate) fn user(&self) -> Key {
        Key::of(&self.signing)
    }
}
