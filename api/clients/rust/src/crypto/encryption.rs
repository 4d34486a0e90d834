//! Authenticated end-to-end encryption of messages and files.
//!
//! Uses HPKE (RFC 9180) in Auth mode with DHKEM(X25519, HKDF-SHA256), HKDF-SHA256 and AES-256-GCM.
//! The web app implements the same format with WebCrypto.
//!
//! An encrypted message consists of [`MESSAGE_MAGIC`], the encapsulated key (32 bytes) and the
//! ciphertext. The ciphertext is bound to the sender, recipient and message id, so a relay cannot
//! swap messages or replay one under another id.
//!
//! Files are encrypted in chunks, so they need not fit in memory. The layout is [`FILE_MAGIC`], the
//! length of the sender id (1 byte), the id, the encapsulated key, and 64 KiB chunks with a 16-byte
//! tag each. The last chunk is shorter or empty, and is authenticated as the last. All chunks are
//! bound to the sender and recipient.
//!
//! A file's plaintext is the encryption time (Unix seconds, big-endian `u64`), the length of the
//! file name (1 byte), the name and the content. The time reveals whether a relay substituted an
//! older file.

use std::io::{self, Read, Write};

use heliograph_cluster_api::model::DeviceId;
use hpke::{
    Deserializable as _, Kem, OpModeR, OpModeS, Serializable as _,
    aead::{AeadCtxS, AesGcm256},
    kdf::HkdfSha256,
    kem::X25519HkdfSha256,
    setup_receiver, setup_sender, single_shot_open, single_shot_seal_with_rng,
};
use rand::{SeedableRng as _, rngs::StdRng};
use zeroize::Zeroizing;

use crate::{Contact, DeviceKey};

type X25519Kem = X25519HkdfSha256;

/// The context string (`info` in HPKE, RFC 9180) for encrypting messages.
const INFO: &[u8] = b"heliograph 1";
/// The context string (`info` in HPKE, RFC 9180) for encrypting files.
const FILE_INFO: &[u8] = b"heliograph file 1";
/// The context string (`info` in HPKE, RFC 9180) for the encrypted challenge that a gateway sends
/// to a device during registration.
const CHALLENGE_INFO: &[u8] = b"heliograph challenge 1";
/// Length of an X25519 key, in bytes.
const KEY_BYTES: usize = 32;
/// Length of an AES-GCM authentication tag, in bytes.
const TAG_BYTES: usize = 16;
/// Magic bytes at the start of an encrypted message.
pub const MESSAGE_MAGIC: [u8; 4] = *b"HGS1";
/// Magic bytes at the start of an encrypted file.
pub const FILE_MAGIC: [u8; 6] = *b"HGSF1\n";
/// Plaintext size of one file chunk, in bytes.
const CHUNK_BYTES: usize = 64 * 1024;

/// Error returned when encryption or decryption fails. The possible causes are an invalid key,
/// modified data, and data that the claimed sender did not encrypt for this device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid key, or the data was modified or not encrypted by the claimed sender")]
pub struct CryptoError;

/// A device's X25519 key pair for authenticated encryption, derived from its [`DeviceKey`].
pub struct DeviceEncryptionKey {
    device: DeviceId,
    private: <X25519Kem as Kem>::PrivateKey,
    public: <X25519Kem as Kem>::PublicKey,
    /// A secret that is used to derive a separate single-use encryption key for each message.
    seed_key: Zeroizing<[u8; 32]>,
}

impl std::fmt::Debug for DeviceEncryptionKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("DeviceEncryptionKey(…)")
    }
}

fn associated_data(from: &DeviceId, to: &DeviceId, id: &str) -> Vec<u8> {
    [from.as_str(), to.as_str(), id].join("\n").into_bytes()
}

impl DeviceEncryptionKey {
    /// Derives the encryption key of `device` from its signing key.
    pub fn new(device: DeviceId, key: &DeviceKey) -> Self {
        let secret = key.encryption_secret();
        let (private, public) = X25519Kem::derive_keypair(&*secret);
        let seed_key = blake3::derive_key("heliograph 2026 keys of sealed messages v1", &*secret);
        Self { device, private, public, seed_key: Zeroizing::new(seed_key) }
    }

    /// Returns the contact that other devices need to encrypt messages for this device.
    pub fn contact(&self) -> Contact {
        let mut key = [0; KEY_BYTES];
        key.copy_from_slice(&self.public.to_bytes());
        Contact { device: self.device.clone(), key }
    }

    fn sender_mode(&self) -> OpModeS<'_, X25519Kem> {
        OpModeS::Auth((self.private.clone(), self.public.clone()))
    }

    /// Encrypts a message for the contact `to`.
    ///
    /// Encryption is deterministic, so a retry sends the same ciphertext under the same id. The
    /// ephemeral key is derived from a secret and all inputs, so different messages never share a
    /// key.
    ///
    /// # Errors
    /// Returns [`CryptoError`] if the contact's public key is invalid.
    pub fn encrypt(
        &self,
        to: &Contact,
        message_id: &str,
        plaintext: &[u8],
    ) -> Result<Vec<u8>, CryptoError> {
        let recipient_key = parse_public_key(&to.key)?;
        let aad = associated_data(&self.device, &to.device, message_id);
        let mut seed = blake3::Hasher::new_keyed(&self.seed_key);
        for part in [&to.key[..], &aad, plaintext] {
            seed.update(&(part.len() as u64).to_le_bytes()).update(part);
        }
        let encrypted = single_shot_seal_with_rng::<AesGcm256, HkdfSha256, X25519Kem>(
            &self.sender_mode(),
            &recipient_key,
            INFO,
            plaintext,
            &aad,
            &mut StdRng::from_seed(*seed.finalize().as_bytes()),
        );
        let (encapsulated, ciphertext) = encrypted.map_err(|_| CryptoError)?;
        Ok([&MESSAGE_MAGIC[..], &encapsulated.to_bytes(), &ciphertext].concat())
    }

    /// Decrypts a message and verifies its sender.
    ///
    /// # Errors
    /// Returns [`CryptoError`] unless `from` encrypted the message for this device with this id.
    pub fn decrypt(
        &self,
        from: &Contact,
        message_id: &str,
        encrypted: &[u8],
    ) -> Result<Vec<u8>, CryptoError> {
        let encrypted = encrypted.strip_prefix(&MESSAGE_MAGIC).ok_or(CryptoError)?;
        let (encapsulated, ciphertext) =
            encrypted.split_at_checked(KEY_BYTES).ok_or(CryptoError)?;
        let encapsulated = <X25519Kem as Kem>::EncappedKey::from_bytes(encapsulated);
        let aad = associated_data(&from.device, &self.device, message_id);
        single_shot_open::<AesGcm256, HkdfSha256, X25519Kem>(
            &OpModeR::Auth(parse_public_key(&from.key)?),
            &self.private,
            &encapsulated.map_err(|_| CryptoError)?,
            INFO,
            ciphertext,
            &aad,
        )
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

    /// Returns a reader that encrypts `file`. The name is truncated to 255 bytes, and `now` is in
    /// Unix seconds.
    ///
    /// # Errors
    /// Returns [`CryptoError`] if the contact's public key is invalid.
    pub fn encrypt_file<R: Read>(
        &self,
        to: &Contact,
        (name, now): (&str, u64),
        file: R,
    ) -> Result<EncryptingReader<R>, CryptoError> {
        let recipient_key = parse_public_key(&to.key)?;
        let context = setup_sender::<AesGcm256, HkdfSha256, X25519Kem>(
            &self.sender_mode(),
            &recipient_key,
            &file_info(&self.device, &to.device),
        );
        let (encapsulated, context) = context.map_err(|_| CryptoError)?;
        let id = self.device.as_str().as_bytes();
        let length = u8::try_from(id.len()).map_err(|_| CryptoError)?;
        let output = [&FILE_MAGIC[..], &[length], id, &encapsulated.to_bytes()[..]].concat();
        let plaintext = io::Cursor::new(encode_metadata(name, now)).chain(file);
        Ok(EncryptingReader { plaintext, context, output, position: 0, is_finished: false })
    }

    /// Returns the size in bytes that a file with the given name and length will have after
    /// encryption.
    pub fn encrypted_len(&self, name: &str, file_len: u64) -> u64 {
        let plaintext = file_len + encode_metadata(name, 0).len() as u64;
        let header_len = FILE_MAGIC.len() + 1 + self.device.as_str().len() + KEY_BYTES;
        let chunks = plaintext / CHUNK_BYTES as u64 + 1;
        header_len as u64 + plaintext + chunks * TAG_BYTES as u64
    }

    /// Decrypts a file into `plaintext`, using `find_contact` to look up the sender's key. Discard
    /// the output if an error is returned.
    ///
    /// # Errors
    /// - [`io::ErrorKind::InvalidData`] if the file was modified, truncated, or not encrypted for
    ///   this device by the claimed sender.
    /// - [`io::ErrorKind::NotFound`] if the sender is not a known contact.
    /// - Any error from reading or writing.
    pub fn decrypt_file(
        &self,
        mut encrypted: impl Read,
        mut plaintext: impl Write,
        find_contact: impl FnOnce(&DeviceId) -> Option<Contact>,
    ) -> io::Result<FileMetadata> {
        let invalid_data = || io::Error::new(io::ErrorKind::InvalidData, CryptoError);
        let mut header = [0; FILE_MAGIC.len() + 1];
        encrypted.read_exact(&mut header)?;
        let (magic, length) = header.split_at(FILE_MAGIC.len());
        if magic != FILE_MAGIC {
            return Err(invalid_data());
        }
        let mut rest = vec![0; usize::from(length[0]) + KEY_BYTES];
        encrypted.read_exact(&mut rest)?;
        let (id, encapsulated) = rest.split_at(usize::from(length[0]));
        let id = std::str::from_utf8(id).ok().and_then(|id| DeviceId::new(id).ok());
        let sender = id.ok_or_else(invalid_data)?;
        let unknown = || {
            let text = format!("no public key is known for the sender {:?}", sender.as_str());
            io::Error::new(io::ErrorKind::NotFound, text)
        };
        let contact = find_contact(&sender).ok_or_else(unknown)?;
        let encapsulated = <X25519Kem as Kem>::EncappedKey::from_bytes(encapsulated);
        let mut context = setup_receiver::<AesGcm256, HkdfSha256, X25519Kem>(
            &OpModeR::Auth(parse_public_key(&contact.key).map_err(|_| invalid_data())?),
            &self.private,
            &encapsulated.map_err(|_| invalid_data())?,
            &file_info(&sender, &self.device),
        )
        .map_err(|_| invalid_data())?;
        let mut metadata = None;
        loop {
            let mut chunk = Vec::with_capacity(CHUNK_BYTES + TAG_BYTES);
            (&mut encrypted).take((CHUNK_BYTES + TAG_BYTES) as u64).read_to_end(&mut chunk)?;
            let is_last = chunk.len() < CHUNK_BYTES + TAG_BYTES;
            let decrypted =
                context.open(&chunk, &[u8::from(is_last)]).map_err(|_| invalid_data())?;
            let content = match metadata {
                Some(_) => &decrypted[..],
                None => {
                    let (encrypted_at_secs, rest) =
                        decrypted.split_first_chunk().ok_or_else(invalid_data)?;
                    let (length, rest) = rest.split_first().ok_or_else(invalid_data)?;
                    let split = rest.split_at_checked(usize::from(*length));
                    let (name, content) = split.ok_or_else(invalid_data)?;
                    let name = String::from_utf8_lossy(name).into_owned();
                    metadata = Some((name, u64::from_be_bytes(*encrypted_at_secs)));
                    content
                }
            };
            plaintext.write_all(content)?;
            if is_last {
                let (name, encrypted_at_secs) = metadata.unwrap_or_default();
                return Ok(FileMetadata { sender, name, encrypted_at_secs });
            }
        }
    }
}

/// The authenticated metadata of an encrypted file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileMetadata {
    /// The id of the sending device.
    pub sender: DeviceId,
    /// The name that the sender gave to the encrypted file.
    pub name: String,
    /// The encryption time according to the sender's clock, in Unix seconds.
    pub encrypted_at_secs: u64,
}

/// Encodes the current time and the file name. These bytes are placed before a file's content, and
/// are encrypted with it.
fn encode_metadata(name: &str, now: u64) -> Vec<u8> {
    let end = (0..=u8::MAX).rev().find(|end| name.is_char_boundary(usize::from(*end)));
    let end = end.unwrap_or_default();
    let (name, length) = (&name[..usize::from(end)], [end]);
    [&now.to_be_bytes()[..], &length, name.as_bytes()].concat()
}

fn file_info(from: &DeviceId, to: &DeviceId) -> Vec<u8> {
    [FILE_INFO, &associated_data(from, to, "")].concat()
}

fn parse_public_key(key: &[u8; KEY_BYTES]) -> Result<<X25519Kem as Kem>::PublicKey, CryptoError> {
    <X25519Kem as Kem>::PublicKey::from_bytes(key).map_err(|_| CryptoError)
}

/// A reader that encrypts a file as it is read.
pub struct EncryptingReader<R> {
    plaintext: io::Chain<io::Cursor<Vec<u8>>, R>,
    context: AeadCtxS<AesGcm256, HkdfSha256, X25519Kem>,
    output: Vec<u8>,
    position: usize,
    is_finished: bool,
}

impl<R: Read> Read for EncryptingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.position == self.output.len() && !self.is_finished {
            let mut chunk = Vec::with_capacity(CHUNK_BYTES);
            (&mut self.plaintext).take(CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
            self.is_finished = chunk.len() < CHUNK_BYTES;
            let encrypted = self.context.seal(&chunk, &[u8::from(self.is_finished)]);
            self.output = encrypted.map_err(io::Error::other)?;
            self.position = 0;
        }
        let bytes = (&self.output[self.position..]).read(buffer)?;
        self.position += bytes;
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &str, secret: u8) -> DeviceEncryptionKey {
        DeviceEncryptionKey::new(
            DeviceId::new(name).unwrap(),
            &DeviceKey::from_secret(&[secret; 32]),
        )
    }

    #[test]
    fn message_decrypts_only_with_matching_recipient_sender_and_id() {
        let (alice, bob, eve) = (key("alice", 1), key("bob", 2), key("eve", 3));
        let encrypted = alice.encrypt(&bob.contact(), "m1", b"hello").unwrap();
        assert_eq!(encrypted.len(), 5 + MESSAGE_MAGIC.len() + KEY_BYTES + TAG_BYTES);
        assert_eq!(bob.decrypt(&alice.contact(), "m1", &encrypted).unwrap(), b"hello");
        assert_eq!(alice.encrypt(&bob.contact(), "m1", b"hello").unwrap(), encrypted);
        let other = alice.encrypt(&bob.contact(), "m1", b"hellO").unwrap();
        assert_ne!(
            other[4..][..KEY_BYTES],
            encrypted[4..][..KEY_BYTES],
            "different messages must use different ephemeral keys"
        );
        assert_eq!(eve.decrypt(&alice.contact(), "m1", &encrypted), Err(CryptoError));
        assert_eq!(bob.decrypt(&eve.contact(), "m1", &encrypted), Err(CryptoError));
        assert_eq!(bob.decrypt(&alice.contact(), "m2", &encrypted), Err(CryptoError));
        for position in 0..encrypted.len() {
            let mut tampered = encrypted.clone();
            tampered[position] ^= 1;
            assert_eq!(
                bob.decrypt(&alice.contact(), "m1", &tampered),
                Err(CryptoError),
                "byte {position}"
            );
            assert_eq!(
                bob.decrypt(&alice.contact(), "m1", &encrypted[..position]),
                Err(CryptoError)
            );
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

    const NAME: &str = "Grüße.jpg";

    fn encrypted(plaintext: &[u8]) -> Vec<u8> {
        let (alice, bob) = (key("alice", 1), key("bob", 2).contact());
        let mut encrypted = Vec::new();
        alice
            .encrypt_file(&bob, (NAME, 9), plaintext)
            .unwrap()
            .read_to_end(&mut encrypted)
            .unwrap();
        assert_eq!(encrypted.len() as u64, alice.encrypted_len(NAME, plaintext.len() as u64));
        encrypted
    }

    fn decrypted(encrypted: &[u8]) -> io::Result<Vec<u8>> {
        let (mut plaintext, alice) = (Vec::new(), key("alice", 1).contact());
        let find_contact = |device: &DeviceId| (*device == alice.device).then(|| alice.clone());
        let decrypted = key("bob", 2).decrypt_file(encrypted, &mut plaintext, find_contact)?;
        let expected =
            FileMetadata { sender: alice.device, name: NAME.to_owned(), encrypted_at_secs: 9 };
        assert_eq!(decrypted, expected);
        Ok(plaintext)
    }

    #[test]
    fn files_round_trip_and_truncation_or_tampering_fails() {
        let first = CHUNK_BYTES - encode_metadata(NAME, 0).len();
        for length in [0, 1, first - 1, first, first + 1, first + 2 * CHUNK_BYTES] {
            let plaintext: Vec<u8> = (0..length).map(|position| position as u8).collect();
            let encrypted = encrypted(&plaintext);
            assert_eq!(decrypted(&encrypted).unwrap(), plaintext, "{length} bytes");
            // Remove different numbers of bytes from the end of the encrypted file, and check that
            // decryption fails. For some lengths, the file then ends exactly between two chunks.
            for cut in [1, TAG_BYTES, encrypted.len() - 40, CHUNK_BYTES + TAG_BYTES] {
                let end = encrypted.len().saturating_sub(cut);
                assert!(decrypted(&encrypted[..end]).is_err(), "{length} bytes without {cut}");
            }
            let last = encrypted.len() - 1;
            let tampered = [&encrypted[..last], &[encrypted[last] ^ 1]].concat();
            assert_eq!(decrypted(&tampered).unwrap_err().kind(), io::ErrorKind::InvalidData);
        }
        assert!(decrypted(b"not sealed at all").is_err());
    }

    #[test]
    fn file_with_replaced_sender_id_fails_to_decrypt() {
        // An attacker gave Bob a contact that has the attacker's id and Alice's key. The attacker
        // then puts that id into a file from Alice. Bob's decryption must fail.
        let (mut alice, encrypted) = (key("alice", 1).contact(), encrypted(b"by alice"));
        alice.device = DeviceId::new("mallo").unwrap();
        let renamed = [&encrypted[..7], b"mallo", &encrypted[12..]].concat();
        let decrypted = key("bob", 2).decrypt_file(&renamed[..], io::sink(), |_| Some(alice));
        assert_eq!(decrypted.unwrap_err().kind(), io::ErrorKind::InvalidData);
    }

    #[test]
    fn file_with_reordered_chunks_fails_to_decrypt() {
        let encrypted = encrypted(&vec![7; 3 * CHUNK_BYTES]);
        let chunk = CHUNK_BYTES + TAG_BYTES;
        let header_len = encrypted.len() - TAG_BYTES - 3 * chunk;
        let swapped = [
            &encrypted[..header_len],
            &encrypted[header_len + chunk..header_len + 2 * chunk],
            &encrypted[header_len..header_len + chunk],
            &encrypted[header_len + 2 * chunk..],
        ];
        assert!(decrypted(&swapped.concat()).is_err());
    }
}
