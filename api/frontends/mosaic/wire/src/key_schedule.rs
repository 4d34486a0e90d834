//! Key schedules, which list the subkeys that may sign for a user.

use std::collections::BTreeMap;

use ed25519_dalek::Signature;

use crate::{PublicKey, Record, Tag, Timestamp, array_at};

/// Size of the header of one entry in a key schedule (a user's list of subkeys). The fields, with
/// sizes in bytes, are: kind (1), zero (1), length (2), marker (2), zeros (2) and timestamp (8).
const ENTRY_HEADER_BYTES: usize = 16;
/// Offset of the subkey in an attestation entry.
const KEY_OFFSET: usize = ENTRY_HEADER_BYTES + 8;
/// Value of the kind field for a key schedule entry that holds an attestation: a subkey's signed
/// statement that it belongs to the user.
const ATTESTATION: u8 = 1;
/// First bytes of an Ed25519 attestation. They are followed by the subkey, the master key, and a
/// signature over all three.
const ATTESTATION_PREFIX: [u8; 8] = [0x2c, 0x28, 0x98, 0xf5, 0x8b, 0, 64, 0];
/// Value of the marker field in a key schedule entry that revokes all past and future signatures of
/// a subkey.
const REVOKED: u8 = 0x40;
/// Marker for a subkey that is revoked from the entry's timestamp onward.
const REVOKED_SINCE: u8 = 0x41;
/// Value of the marker field in a key schedule entry for a subkey that is no longer in use. Such a
/// subkey may not sign new records.
const OUT_OF_USE: u8 = 0x4f;

/// Returns the subkeys in a key schedule (a user's list of subkeys). The result maps each subkey to
/// the time until which it is valid.
///
/// That time is [`Timestamp::MAX`] for an active subkey, and 0 for a subkey whose past signatures
/// are revoked too. The map is empty if the author's master key did not sign the schedule, or if
/// the schedule's entries cannot be parsed.
pub fn subkeys(schedule: &Record) -> BTreeMap<PublicKey, Timestamp> {
    let is_self_signed = schedule.signer() == schedule.author() && !schedule.is_compressed();
    is_self_signed.then(|| parse_subkeys(schedule)).flatten().unwrap_or_default()
}

/// Parses the subkeys and their expiry times. Returns `None` if any entry is malformed.
fn parse_subkeys(schedule: &Record) -> Option<BTreeMap<PublicKey, Timestamp>> {
    let listed = schedule.tags().filter_map(Tag::as_subkey);
    let mut keys: BTreeMap<_, _> = listed.map(|key| (key, Timestamp::MAX)).collect();
    for entry in split_entries(schedule.payload())? {
        // The specification does not define the marker's byte order, so accept both.
        let valid_until = match (entry[0], entry[4] | entry[5]) {
            (ATTESTATION, REVOKED) => Timestamp(0),
            (ATTESTATION, REVOKED_SINCE) => Timestamp(u64::from_be_bytes(array_at(entry, 8))),
            (ATTESTATION, OUT_OF_USE) => schedule.timestamp(),
            _ => continue,
        };
        // The record's tags list the authorized subkeys. If this entry's subkey is missing from the
        // tags, the subkey is not active. In that case, let it expire at the record's timestamp at
        // the latest.
        let key = PublicKey(*entry.get(KEY_OFFSET..)?.first_chunk()?);
        let current = keys.entry(key).or_insert(schedule.timestamp());
        *current = valid_until.min(*current);
    }
    Some(keys)
}

/// Returns the unexpired subkeys in a key schedule that have signed an attestation: a statement
/// that the subkey belongs to the schedule's author.
///
/// The attestation is needed because a user can list any key, including another person's. This
/// function checks at most `limit` attestations, each with up to 2 signature verifications.
pub fn attested_subkeys(schedule: &Record, limit: usize) -> Vec<PublicKey> {
    let keys = subkeys(schedule);
    let entries = split_entries(schedule.payload()).unwrap_or_default().into_iter();
    let attestations = entries.filter_map(|entry| {
        let (statement, rest) = entry[ENTRY_HEADER_BYTES..].split_first_chunk::<72>()?;
        let key = PublicKey(array_at(statement, 8));
        let is_for_author =
            statement.starts_with(&ATTESTATION_PREFIX) && statement.ends_with(&schedule.author().0);
        let is_active = *keys.get(&key)? > schedule.timestamp();
        (is_for_author && is_active).then_some((key, statement, rest.first_chunk()?))
    });
    // The specification does not define the signature scheme, so accept both Mosaic's prehashed
    // scheme and plain Ed25519.
    let verified = attestations.take(limit).filter(|(key, statement, signature)| {
        let plain = Signature::from_bytes(signature);
        key.verify(*statement, signature)
            || key.verifying_key().is_some_and(|key| key.verify_strict(*statement, &plain).is_ok())
    });
    verified.map(|(key, ..)| key).collect()
}

/// Splits a key schedule's payload into entries, including their headers. Returns `None` if any
/// entry is malformed.
fn split_entries(mut rest: &[u8]) -> Option<Vec<&[u8]>> {
    let mut entries = Vec::new();
    while !rest.is_empty() {
        let header = rest.first_chunk::<ENTRY_HEADER_BYTES>()?;
        let length = usize::from(u16::from_le_bytes([header[2], header[3]]));
        // Reject an entry whose length field is smaller than its own header. With a length of zero,
        // this loop would never end.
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
        assert!(
            listed(&SecretKey::new(&[2; 32])).is_empty(),
            "a schedule signed by a subkey must be ignored"
        );
        for invalid in [&payload[..100], &[0; 16]] {
            let malformed = RecordDraft { payload: invalid, ..draft.clone() }.sign(&user).unwrap();
            assert_eq!(
                subkeys(&malformed).len(),
                0,
                "a malformed schedule must authorize no subkeys"
            );
        }
    }
}
