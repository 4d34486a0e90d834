//! Fuzz targets for the data that a device receives from the relay and from other members.
//!
//! A target accepts arbitrary bytes and panics if an invariant is violated. `chaos-tests/fuzz/`
//! runs the targets under libFuzzer, and unit tests run them on the saved corpus.

use std::sync::LazyLock;

use ed25519_dalek::SigningKey;
use heliograph_roster::{DeviceRecord, Digest, Key, Record};

use crate::{
    bytes::Bytes,
    content::{Header, Kind},
    files::Download,
    identity::{DeviceKey, Identity},
    session::{Candidate, Decrypted, NewPackage, SealedWelcome, Session, Values},
};

const NOW_MS: u64 = 1_800_000_000_000;
const PLAINTEXT: &[u8] = b"hello";

static SAMPLE: LazyLock<Sample> =
    LazyLock::new(|| Sample::new().expect("the sample group is valid"));

/// A group of Alice and Bob, and one valid MLS object of each type.
struct Sample {
    alice: Identity,
    bob: Identity,
    /// The secrets of Bob's key package.
    bob_secrets: Values,
    /// Bob's session, just after he has joined.
    bob_session: Vec<u8>,
    /// Bob's key package, and Alice's Welcome, message and commit.
    objects: [Bytes; 4],
}

impl Sample {
    fn new() -> Option<Self> {
        let [(alice_key, alice), (bob_key, bob), (carol_key, carol)] = [1, 2, 3].map(device);
        let add = |session: &Session, package: &NewPackage| {
            session.commit(&alice_key, vec![Candidate::verify(&package.public, NOW_MS)?]).ok()
        };
        let package = NewPackage::generate(&bob_key, bob, NOW_MS).ok()?;
        let (mut session, first) =
            add(&Session::create((&Digest::default(), 0), &alice_key, alice).ok()?, &package)?;
        let welcome = first.welcome?;
        let (joined, _) = Session::join(SealedWelcome::parse(&welcome)?, &package.secrets)?;
        let message = session.encrypt(&alice_key, PLAINTEXT).ok()?;
        let (_, second) = add(&session, &NewPackage::generate(&carol_key, carol, NOW_MS).ok()?)?;
        Some(Self {
            alice,
            bob,
            bob_secrets: package.secrets,
            bob_session: rmp_serde::to_vec(&joined).ok()?,
            objects: [package.public, welcome, message, second.commit],
        })
    }

    /// Lets Bob process `bytes` in place of `objects[index]`. Returns the author if he accepts it.
    fn process(&self, index: usize, bytes: &[u8]) -> Option<Identity> {
        let load = || -> Session {
            rmp_serde::from_slice(&self.bob_session).expect("an encoded session is valid")
        };
        match index {
            0 => Some(Candidate::verify(bytes, NOW_MS)?.identity),
            1 => Some(Session::join(SealedWelcome::parse(bytes)?, &self.bob_secrets)?.1),
            2 => {
                let Decrypted { sender, plaintext, .. } =
                    load().decrypt(bytes, &self.alice.device)?;
                assert_eq!(&plaintext[..], PLAINTEXT);
                Some(sender)
            }
            _ => {
                assert_eq!(load().merge(bytes, &self.alice.device)?.leaf_count(), 3);
                Some(self.alice)
            }
        }
    }
}

fn device(secret: u8) -> (DeviceKey, Identity) {
    let key = SigningKey::from_bytes(&[secret; 32]);
    let identity = Identity { user: Key([secret; 32]), device: Key::of(&key) };
    (DeviceKey(key), identity)
}

/// Edits a valid MLS object. Checks that the result is rejected or still has the same meaning.
///
/// Stored objects would expire, and would not match the random keys of a new group. The input is
/// therefore an edit: 1 byte selects the object, 2 bytes each give the offset and the length of a
/// range, and the remaining bytes replace that range.
pub fn mls_message(input: &[u8]) {
    let [index, a, b, c, d, ref replacement @ ..] = *input else { return };
    let index = usize::from(index) % SAMPLE.objects.len();
    let valid = &SAMPLE.objects[index][..];
    let start = usize::from(u16::from_be_bytes([a, b])) % (valid.len() + 1);
    let end = valid.len().min(start + usize::from(u16::from_be_bytes([c, d])));
    let edited = [&valid[..start], replacement, &valid[end..]].concat();
    match SAMPLE.process(index, &edited) {
        Some(author) => assert_eq!(&author, if index == 0 { &SAMPLE.bob } else { &SAMPLE.alice }),
        None => assert_ne!(edited, valid),
    }
}

/// Parses the input as a decrypted message and as signed records, all of which a hostile member can
/// choose freely. Checks that accepted values survive a round trip.
pub fn mls_content(input: &[u8]) {
    if let Some((header, body)) = Header::decode(input) {
        let encoded = header.encode(body);
        let (decoded, decoded_body) = Header::decode(&encoded).expect("the header was valid");
        assert_eq!(decoded_body, body);
        assert_eq!(decoded.encode(body), encoded);
        if let Kind::File { file } = header.kind {
            // Only a download that has authenticated its last chunk may be complete.
            assert!(!Download::new(Digest::default(), file).is_complete());
        }
    }
    if let Ok(record) = Record::decode(input) {
        assert_eq!(record.encode(), input);
    }
    if let Ok(record) = DeviceRecord::decode(input) {
        assert_eq!(record.encode(), input);
    }
}

#[cfg(test)]
#[path = "../../../../chaos-tests/fuzz/corpus.rs"]
mod corpus;

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn mls_message_corpus_passes() {
        corpus::run("mls_message", mls_message);
    }

    #[test]
    fn mls_content_corpus_passes() {
        corpus::run("mls_content", mls_content);
    }

    /// A fuzzer cannot sign, so it reaches the code behind a signature only from a valid sample.
    #[test]
    fn mls_content_corpus_has_valid_signed_records() {
        let (has_record, has_device_record) = (Cell::new(false), Cell::new(false));
        corpus::run("mls_content", |input| {
            has_record.set(has_record.get() || Record::decode(input).is_ok());
            has_device_record.set(has_device_record.get() || DeviceRecord::decode(input).is_ok());
        });
        assert!(has_record.get() && has_device_record.get());
    }
}
