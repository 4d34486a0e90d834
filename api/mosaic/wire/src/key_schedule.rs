//! Key schedules: which other keys sign for a user.

use std::collections::BTreeMap;

use ed25519_dalek::Signature;

use crate::{PublicKey, Record, Tag, Timestamp, array_at};

/// Before what an entry is about: its kind (1), a zero, its length (2), a marker (2), two zeros, a time (8).
const ENTRY_HEADER_BYTES: usize = 16;
/// Where an attestation has the key that it is about, and how much of it has to be there.
const KEY_OFFSET: usize = ENTRY_HEADER_BYTES + 8;
/// The kind of an entry that is about a key that signs.
const ATTESTATION: u8 = 1;
/// How an attestation by a key of Ed25519 begins; then come that key, the master key, and a signature of all three.
const ATTESTATION_PREFIX: [u8; 8] = [0x2c, 0x28, 0x98, 0xf5, 0x8b, 0, 64, 0];
/// Markers: of a key that was revoked for all time, …
const REVOKED: u8 = 0x40;
/// … from the entry's time on, …
const REVOKED_SINCE: u8 = 0x41;
/// … and of one that signs nothing more.
const OUT_OF_USE: u8 = 0x4f;

/// The other keys of the author of a key schedule, and the time before which each counts: [`Timestamp::MAX`] for those
/// that it lists and does not revoke, 0 for those that never did. None where another key than the author's own signed it,
/// or where it cannot be read what is revoked.
pub fn subkeys(schedule: &Record) -> BTreeMap<PublicKey, Timestamp> {
    let is_self_signed = schedule.signer() == schedule.author() && !schedule.is_compressed();
    is_self_signed.then(|| parse_subkeys(schedule)).flatten().unwrap_or_default()
}

/// `None` where an entry cannot be read.
fn parse_subkeys(schedule: &Record) -> Option<BTreeMap<PublicKey, Timestamp>> {
    let listed = schedule.tags().filter_map(Tag::as_subkey);
    let mut keys: BTreeMap<_, _> = listed.map(|key| (key, Timestamp::MAX)).collect();
    for entry in split_entries(schedule.payload())? {
        // Nobody says which byte of the marker comes first.
        let valid_until = match (entry[0], entry[4] | entry[5]) {
            (ATTESTATION, REVOKED) => Timestamp(0),
            (ATTESTATION, REVOKED_SINCE) => Timestamp(u64::from_be_bytes(array_at(entry, 8))),
            (ATTESTATION, OUT_OF_USE) => schedule.timestamp(),
            _ => continue,
        };
        // One that is not listed signs nothing more, whatever time is named.
        let key = PublicKey(*entry.get(KEY_OFFSET..)?.first_chunk()?);
        let current = keys.entry(key).or_insert(schedule.timestamp());
        *current = valid_until.min(*current);
    }
    Some(keys)
}

/// Of the first so many keys that a schedule does not revoke for good, those that say themselves that they are its
/// author's: anybody can list a key. Takes up to two signatures for each.
pub fn attested_subkeys(schedule: &Record, limit: usize) -> Vec<PublicKey> {
    let keys = subkeys(schedule);
    let entries = split_entries(schedule.payload()).unwrap_or_default().into_iter();
    let attestations = entries.filter_map(|entry| {
        let (statement, rest) = entry[ENTRY_HEADER_BYTES..].split_first_chunk::<72>()?;
        let key = PublicKey(array_at(statement, 8));
        let is_for_author =
            statement.starts_with(&ATTESTATION_PREFIX) && statement.ends_with(&schedule.author().0);
        (is_for_author && *keys.get(&key)? > schedule.timestamp()).then_some((
            key,
            statement,
            rest.first_chunk()?,
        ))
    });
    // Nobody says whether it is signed as records are, or by plain Ed25519.
    let verified = attestations.take(limit).filter(|(key, statement, signature)| {
        let plain = Signature::from_bytes(signature);
        key.verify(*statement, signature)
            || key.verifying_key().is_some_and(|key| key.verify_strict(*statement, &plain).is_ok())
    });
    verified.map(|(key, ..)| key).collect()
}

/// Each with its head; `None` where one cannot be read.
fn split_entries(mut rest: &[u8]) -> Option<Vec<&[u8]>> {
    let mut entries = Vec::new();
    while !rest.is_empty() {
        let header = rest.first_chunk::<ENTRY_HEADER_BYTES>()?;
        let length = usize::from(u16::from_le_bytes([header[2], header[3]]));
        // Else it would never come to its end.
        let length = Some(length).filter(|length| *length >= ENTRY_HEADER_BYTES)?;
        entries.push(rest.split_off(..length)?);
    }
    Some(entries)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Kind, RecordDraft, SecretKey};

    #[test]
    fn revocation_limits_subkey_validity() {
        let user = SecretKey::new(&[1; 32]);
        let keys = [2, 3, 4].map(|seed| SecretKey::new(&[seed; 32]).public_key());
        let tags: Vec<u8> = keys.iter().flat_map(Tag::subkey).collect();
        let entry = |marker: u8, key: &PublicKey| {
            [&[1, 0, 56, 0, marker, 0, 0, 0][..], &Timestamp(9).to_bytes(), &[0; 8], &key.0]
                .concat()
        };
        let payload = [entry(0x40, &keys[0]), entry(0, &keys[1]), entry(0x41, &keys[2])].concat();
        let draft = RecordDraft {
            kind: Kind::KEY_SCHEDULE,
            nonce: [0; 8],
            author: user.public_key(),
            timestamp: Timestamp(1),
            is_from_author: false,
            tags: &tags,
            payload: &payload,
        };
        let listed = |signer| subkeys(&draft.sign(signer).unwrap());
        let expiries = [Timestamp(0), Timestamp::MAX, Timestamp(9)];
        assert_eq!(listed(&user), keys.into_iter().zip(expiries).collect());
        assert!(listed(&SecretKey::new(&[2; 32])).is_empty(), "nobody vouches for themselves");
        for invalid in [&payload[..100], &[0; 16]] {
            let malformed = RecordDraft { payload: invalid, ..draft.clone() }.sign(&user).unwrap();
            assert_eq!(subkeys(&malformed).len(), 0, "who knows whom it revokes");
        }
    }
}
