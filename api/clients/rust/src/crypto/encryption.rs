//! Authenticated end-to-end encryption of messages, as `docs/reference/encryption.md` specifies.
//!
//! Uses HPKE (RFC 9180) in Auth mode with DHKEM(X25519, HKDF-SHA256), HKDF-SHA256 and AES-256-GCM.
//!
//! An envelope consists of [`MESSAGE_MAGIC`], the sender's two public keys, the encapsulated key
//! and the ciphertext of the time and the content. The ciphertext is bound to the keys, the kind of
//! content, the sender, the recipient and the message id, so a relay cannot change any of them.

use heliograph_cluster_api::model::DeviceId;
use hpke::{
    Deserializable as _, Kem, OpModeR, OpModeS, Serializable as _,
    aead::{AeadCtxR, AeadCtxS, AesGcm256},
    kdf::HkdfSha256,
    kem::X25519HkdfSha256,
    setup_receiver, setup_sender, single_shot_open,
};

use crate::{Contact, DeviceKey, contact::looks_like_user_id};

type X25519Kem = X25519HkdfSha256;
pub(super) type SenderContext = AeadCtxS<AesGcm256, HkdfSha256, X25519Kem>;
type RecipientContext = AeadCtxR<AesGcm256, HkdfSha256, X25519Kem>;

/// The context string (`info` in HPKE, RFC 9180) for encrypting envelopes.
const INFO: &[u8] = b"heliograph 2";
/// The context string (`info` in HPKE, RFC 9180) for the encrypted challenge that a gateway sends
/// to a device during registration.
const CHALLENGE_INFO: &[u8] = b"heliograph challenge 1";
/// Length of an X25519 key, in bytes.
pub(super) const KEY_BYTES: usize = 32;
/// Magic bytes at the start of an envelope.
pub const MESSAGE_MAGIC: [u8; 4] = *b"HGS2";

/// Error returned when encryption or decryption fails. The possible causes are an invalid key,
/// modified data, and data that the claimed sender did not encrypt for this device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid key, or the data was modified or not encrypted by the claimed sender")]
pub struct CryptoError;

/// The kind of content in an envelope. It is authenticated, but not transmitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EnvelopeKind {
    /// The content of a mailbox entry of the type `message`.
    Message,
    /// The content of a `video_signal` frame.
    Signal,
    /// The announcement in a mailbox entry of the type `file`.
    File,
}

impl EnvelopeKind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Message => "message",
            Self::Signal => "signal",
            Self::File => "file",
        }
    }
}

/// The plaintext of an envelope.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decrypted {
    /// The time of encryption according to the sender's clock, in Unix milliseconds.
    pub sent_at_ms: u64,
    /// The content that the sender encrypted.
    pub content: Vec<u8>,
}

/// A device's X25519 key pair for authenticated encryption, derived from its [`DeviceKey`].
#[derive(derive_more::Debug)]
#[debug("DeviceEncryptionKey(…)")]
pub struct DeviceEncryptionKey {
    contact: Contact,
    private: <X25519Kem as Kem>::PrivateKey,
    public: <X25519Kem as Kem>::PublicKey,
}

impl DeviceEncryptionKey {
    /// Derives the encryption key of `device` from its signing key.
    pub fn new(device: DeviceId, key: &DeviceKey) -> Self {
        let (private, public) = X25519Kem::derive_keypair(&*key.encryption_secret());
        let contact =
            Contact { device, key: public.to_bytes().into(), signing_key: key.public_key() };
        Self { contact, private, public }
    }

    /// Returns the contact that other devices need to encrypt messages for this device.
    pub fn contact(&self) -> Contact {
        self.contact.clone()
    }

    /// Returns the XEdDSA signature of `message`.
    pub(crate) fn sign(&self, message: &[u8]) -> Vec<u8> {
        let secret = zeroize::Zeroizing::new(<[u8; 32]>::from(self.private.to_bytes()));
        heliograph_xeddsa::sign(&secret, message)
    }

    /// Encrypts `content` for the contact `to`. `now_ms` is the time in Unix milliseconds.
    ///
    /// Every call returns different bytes, so keep the envelope for retries. An
    /// [`EnvelopeStore`](crate::EnvelopeStore) keeps it across restarts.
    ///
    /// # Errors
    /// Returns [`CryptoError`] if the contact's public key is invalid.
    pub fn encrypt(
        &self,
        to: &Contact,
        kind: EnvelopeKind,
        message_id: &str,
        now_ms: u64,
        content: &[u8],
    ) -> Result<Vec<u8>, CryptoError> {
        let (encapsulated, mut context) = self.sender_context(to, INFO)?;
        let aad = associated_data(&self.contact, &to.device, kind, message_id);
        let plaintext = [&now_ms.to_be_bytes(), content].concat();
        let ciphertext = context.seal(&plaintext, &aad).map_err(|_| CryptoError)?;
        Ok([&header(&self.contact), &encapsulated[..], &ciphertext].concat())
    }

    /// Decrypts an envelope and verifies its sender. Does not detect replays.
    ///
    /// # Errors
    /// Returns [`CryptoError`] unless `from` encrypted the envelope for this device, with this kind
    /// and this id. Also fails if the id of `from` has the form of a user id.
    pub fn decrypt(
        &self,
        from: &Contact,
        kind: EnvelopeKind,
        message_id: &str,
        envelope: &[u8],
    ) -> Result<Decrypted, CryptoError> {
        let body = envelope.strip_prefix(&header(from)[..]).ok_or(CryptoError)?;
        let (encapsulated, ciphertext) = body.split_first_chunk().ok_or(CryptoError)?;
        let mut context = self.recipient_context(from, encapsulated, INFO)?;
        let aad = associated_data(from, &self.contact.device, kind, message_id);
        let plaintext = context.open(ciphertext, &aad).map_err(|_| CryptoError)?;
        let (time, content) = plaintext.split_first_chunk().ok_or(CryptoError)?;
        Ok(Decrypted { sent_at_ms: u64::from_be_bytes(*time), content: content.to_vec() })
    }

    /// Returns the encapsulated key and a context whose ephemeral key comes from the operating
    /// system. A derived ephemeral key would let a thief of this device's key confirm guesses about
    /// the content.
    pub(super) fn sender_context(
        &self,
        to: &Contact,
        info: &[u8],
    ) -> Result<([u8; KEY_BYTES], SenderContext), CryptoError> {
        let mode = OpModeS::Auth((self.private.clone(), self.public.clone()));
        let (encapsulated, context): (_, SenderContext) =
            setup_sender(&mode, &parse_public_key(&to.key)?, info).map_err(|_| CryptoError)?;
        Ok((encapsulated.to_bytes().into(), context))
    }

    pub(super) fn recipient_context(
        &self,
        from: &Contact,
        encapsulated: &[u8; KEY_BYTES],
        info: &[u8],
    ) -> Result<RecipientContext, CryptoError> {
        if looks_like_user_id(&from.device) {
            return Err(CryptoError);
        }
        let mode = OpModeR::Auth(parse_public_key(&from.key)?);
        let encapsulated = <X25519Kem as Kem>::EncappedKey::from_bytes(encapsulated);
        setup_receiver(&mode, &self.private, &encapsulated.map_err(|_| CryptoError)?, info)
            .map_err(|_| CryptoError)
    }

    /// Decrypts a challenge that the server encrypted for this device. By returning the result to
    /// the server, the device proves that it owns its key.
    ///
    /// # Errors
    /// Returns [`CryptoError`] if the challenge is malformed or was encrypted for another key.
    pub fn decrypt_challenge(&self, encrypted: &[u8]) -> Result<String, CryptoError> {
        let (encapsulated, ciphertext) =
            encrypted.split_at_checked(KEY_BYTES).ok_or(CryptoError)?;
        let encapsulated = <X25519Kem as Kem>::EncappedKey::from_bytes(encapsulated);
        let decrypted = single_shot_open::<AesGcm256, HkdfSha256, X25519Kem>(
            &OpModeR::Base,
            &self.private,
            &encapsulated.map_err(|_| CryptoError)?,
            CHALLENGE_INFO,
            ciphertext,
            b"",
        );
        String::from_utf8(decrypted.map_err(|_| CryptoError)?).map_err(|_| CryptoError)
    }
}

fn header(sender: &Contact) -> Vec<u8> {
    [&MESSAGE_MAGIC[..], &sender.key, &sender.signing_key].concat()
}

/// Returns the contact that the header of an envelope from `device` claims. Nothing is verified.
pub(crate) fn claimed_sender(device: &DeviceId, envelope: &[u8]) -> Option<Contact> {
    let (key, rest) = envelope.strip_prefix(&MESSAGE_MAGIC)?.split_first_chunk()?;
    Some(Contact { device: device.clone(), key: *key, signing_key: *rest.first_chunk()? })
}

fn associated_data(from: &Contact, to: &DeviceId, kind: EnvelopeKind, id: &str) -> Vec<u8> {
    let names = [kind.name(), from.device.as_str(), to.as_str(), id].join("\n");
    [header(from), names.into_bytes()].concat()
}

fn parse_public_key(key: &[u8; KEY_BYTES]) -> Result<<X25519Kem as Kem>::PublicKey, CryptoError> {
    <X25519Kem as Kem>::PublicKey::from_bytes(key).map_err(|_| CryptoError)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::{EnvelopeKind::*, *};

    pub(crate) fn key(name: &str, secret: u8) -> DeviceEncryptionKey {
        DeviceEncryptionKey::new(
            DeviceId::new(name).unwrap(),
            &DeviceKey::from_secret(&[secret; 32]),
        )
    }

    #[test]
    fn message_decrypts_only_with_matching_recipient_sender_kind_and_id() {
        let (alice, bob, eve) = (key("alice", 1), key("bob", 2), key("eve", 3));
        let encrypted = alice.encrypt(&bob.contact(), Message, "m1", 9, b"hello").unwrap();
        assert_eq!(encrypted.len(), 5 + 124);
        let decrypt = |envelope: &[u8]| bob.decrypt(&alice.contact(), Message, "m1", envelope);
        assert_eq!(decrypt(&encrypted), Ok(Decrypted { sent_at_ms: 9, content: b"hello".into() }));
        assert_eq!(eve.decrypt(&alice.contact(), Message, "m1", &encrypted), Err(CryptoError));
        assert_eq!(bob.decrypt(&eve.contact(), Message, "m1", &encrypted), Err(CryptoError));
        for (kind, id) in [(Message, "m2"), (Signal, "m1"), (File, "m1")] {
            assert_eq!(bob.decrypt(&alice.contact(), kind, id, &encrypted), Err(CryptoError));
        }
        for position in 0..encrypted.len() {
            let mut tampered = encrypted.clone();
            tampered[position] ^= 1;
            assert_eq!(decrypt(&tampered), Err(CryptoError), "byte {position}");
            assert_eq!(decrypt(&encrypted[..position]), Err(CryptoError));
        }
    }

    #[test]
    fn stolen_key_file_does_not_confirm_a_guess_about_a_recorded_envelope() {
        let dir = tempfile::tempdir().unwrap();
        let bob = key("bob", 2).contact();
        let encrypt = |code: u32| {
            let secret = DeviceKey::load_or_generate(&dir.path().join("alice.key")).unwrap();
            let alice = DeviceEncryptionKey::new(DeviceId::new("alice").unwrap(), &secret);
            alice.encrypt(&bob, Message, "m1", 9, format!("Your code is {code}").as_bytes())
        };
        let recorded = encrypt(4711).unwrap();
        // The thief knows the id and the time, and encrypts each guess with the stolen key. The
        // right guess must not repeat the ephemeral key, the ciphertext or the tag.
        for guess in 4710..=4712 {
            let attempt = encrypt(guess).unwrap();
            for part in [68..100, 100..124, 124..recorded.len()] {
                assert_ne!(attempt[part.clone()], recorded[part], "{guess}");
            }
        }
    }

    #[test]
    fn derived_public_key_is_stable() {
        // Users have already shared their public encryption keys as contacts. A device key must
        // therefore derive the same public encryption key in every release.
        let key = key("bob", 2).contact().key;
        assert_eq!(
            hex::encode(key),
            "6080bbe51005ea9acc863580ce57317d46bef6333558d5bfa97e461342985005"
        );
    }
}
