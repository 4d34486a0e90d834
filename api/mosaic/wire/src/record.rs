//! What is published: a content with its author, its address and its tags, signed.

use std::fmt;

use bytes::Bytes;

use crate::{
    Kind, PublicKey, ReadAccess, Reference, SecretKey, Tag, Tags, Timestamp, VerifyingKeyCache,
    array_at, padded_len,
    signature::{Prehash, SIGNATURE_BYTES},
};

/// The longest record.
pub const MAX_RECORD_BYTES: usize = 1024 * 1024;
/// What stands before the tags.
const HEADER_BYTES: usize = 152;
/// Bytes 48 to the end of the payload's padding are signed.
const SIGNED_OFFSET: usize = 48;
/// Flags, in the byte at 136. The payload is compressed by Zstandard.
const FLAG_COMPRESSED: u8 = 0x01;
/// Servers take it from its author alone.
const FLAG_FROM_AUTHOR: u8 = 0x04;

/// Why something is no record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidRecord {
    /// It is longer than a record may be.
    #[error("a record has at most 1 MiB")]
    TooLong,
    /// It is not as long as its parts say.
    #[error("the lengths within do not add up")]
    Length,
    /// Behind a part stands something else than zeros.
    #[error("padding must be zero")]
    Padding,
    /// The tags cannot be told apart.
    #[error("the tags cannot be read")]
    Tags,
    /// A flag is set that has no meaning, or a signature of another kind is announced.
    #[error("a flag is set that has no meaning")]
    Flags,
    /// The id, the address or the timestamp is none, or the id says another time.
    #[error("the id, the address or the timestamp is malformed")]
    Identifiers,
    /// The author or the signer has a key with which nobody, or anybody, can sign.
    #[error("a key cannot be used")]
    Key,
    /// The id belongs to another content.
    #[error("the id is that of another record")]
    Id,
    /// The signature is not the signer's.
    #[error("the signature is wrong")]
    Signature,
}

/// A record whose parts are where they should be. Cloning shares its bytes.
#[derive(Clone, PartialEq, Eq)]
pub struct Record(Bytes);

impl Record {
    /// Reads one that was verified before: looks at nothing that takes time.
    ///
    /// # Errors
    /// Where something is out of place.
    pub fn parse(bytes: Bytes) -> Result<Self, InvalidRecord> {
        if bytes.len() > MAX_RECORD_BYTES {
            return Err(InvalidRecord::TooLong);
        }
        if bytes.len() < HEADER_BYTES {
            return Err(InvalidRecord::Length);
        }
        let record = Self(bytes);
        let [tags, payload, signature] = record.sections();
        if signature.end != record.0.len() || record.signature_len() != SIGNATURE_BYTES {
            return Err(InvalidRecord::Length);
        }
        let paddings = [
            tags.start + record.tags_len()..tags.end,
            payload.start + record.payload_len()..payload.end,
        ];
        if paddings.into_iter().any(|padding| record.0[padding].iter().any(|byte| *byte != 0)) {
            return Err(InvalidRecord::Padding);
        }
        Tags::parse(record.tag_section()).map_err(|_| InvalidRecord::Tags)?;
        // What the last five bytes say servers ignore.
        let [flags, second, third] = array_at(&record.0, 136);
        if flags & !(FLAG_COMPRESSED | FLAG_FROM_AUTHOR) != 0 || second != 0 || third != 0 {
            return Err(InvalidRecord::Flags);
        }
        let has_valid_identifiers = record.0[..8] == record.0[128..136]
            && record.id().as_address().is_none()
            && record.address().as_address().is_some()
            && record.kind().has_valid_flags();
        if has_valid_identifiers { Ok(record) } else { Err(InvalidRecord::Identifiers) }
    }

    /// Reads what a stranger sent. Takes as long as hashing all of it, and a signature.
    ///
    /// # Errors
    /// Where anything is not as the specification has it.
    pub fn verify(bytes: Bytes) -> Result<Self, InvalidRecord> {
        Self::verify_cached(bytes, &mut VerifyingKeyCache::default())
    }

    /// The same, a tenth quicker where the record before it had the same signer.
    ///
    /// # Errors
    /// See [`Record::verify`].
    pub fn verify_cached(
        bytes: Bytes,
        cache: &mut VerifyingKeyCache,
    ) -> Result<Self, InvalidRecord> {
        let record = Self::parse(bytes)?;
        let signer = cache.verifying_key(record.signer()).ok_or(InvalidRecord::Key)?;
        if record.author() != record.signer() && !record.author().is_valid() {
            return Err(InvalidRecord::Key);
        }
        let [_, payload, signature] = record.sections();
        let hash = Prehash::new(&record.0[SIGNED_OFFSET..payload.end]);
        if hash.to_bytes()[..40] != record.0[8..48] {
            return Err(InvalidRecord::Id);
        }
        let signature = array_at(&record.0, signature.start);
        if hash.verify(signer, &signature) { Ok(record) } else { Err(InvalidRecord::Signature) }
    }

    /// All of it.
    pub fn bytes(&self) -> &Bytes {
        &self.0
    }

    /// What names it and nothing else.
    pub fn id(&self) -> Reference {
        Reference(array_at(&self.0, 0))
    }

    /// Where its author wants it to be: others may be there, too.
    pub fn address(&self) -> Reference {
        Reference(array_at(&self.0, 48))
    }

    /// What it is.
    pub fn kind(&self) -> Kind {
        Kind(u64::from_be_bytes(array_at(&self.0, 56)))
    }

    /// Whose it is: a master key.
    pub fn author(&self) -> PublicKey {
        PublicKey(array_at(&self.0, 64))
    }

    /// Who signed it: the author, or a key that they vouch for.
    pub fn signer(&self) -> PublicKey {
        PublicKey(array_at(&self.0, 96))
    }

    /// When it was made, by what its author says.
    pub fn timestamp(&self) -> Timestamp {
        self.id().timestamp()
    }

    /// Whether servers take it from its author alone.
    pub fn is_from_author(&self) -> bool {
        self.0[136] & FLAG_FROM_AUTHOR != 0
    }

    /// Whether its payload is compressed.
    pub fn is_compressed(&self) -> bool {
        self.0[136] & FLAG_COMPRESSED != 0
    }

    /// What it says of others.
    pub fn tags(&self) -> Tags<'_> {
        Tags::parse(self.tag_section()).expect("they were read when the record was")
    }

    /// Whether servers give it to whoever has this key. What is for those whom it notifies, not even its author gets.
    pub fn is_readable_by(&self, reader: Option<&PublicKey>) -> bool {
        match self.kind().read_access() {
            Some(ReadAccess::Public) => true,
            Some(ReadAccess::AuthorOnly) => reader == Some(&self.author()),
            Some(ReadAccess::Notified) => {
                self.tags().filter_map(Tag::as_notify).any(|user| reader == Some(&user))
            }
            None => false,
        }
    }

    /// Its content.
    pub fn payload(&self) -> &[u8] {
        let [_, payload, _] = self.sections();
        &self.0[payload.start..payload.start + self.payload_len()]
    }

    fn tag_section(&self) -> &[u8] {
        &self.0[HEADER_BYTES..HEADER_BYTES + self.tags_len()]
    }

    fn tags_len(&self) -> usize {
        u16::from_le_bytes(array_at(&self.0, 144)).into()
    }

    fn signature_len(&self) -> usize {
        u16::from_le_bytes(array_at(&self.0, 146)).into()
    }

    fn payload_len(&self) -> usize {
        // More than there is does not add up.
        usize::try_from(u32::from_le_bytes(array_at(&self.0, 148))).unwrap_or(MAX_RECORD_BYTES)
    }

    /// Where tags, payload and signature are, with their padding.
    fn sections(&self) -> [std::ops::Range<usize>; 3] {
        let payload = HEADER_BYTES + padded_len(self.tags_len());
        let signature = payload + padded_len(self.payload_len());
        let end = signature + padded_len(self.signature_len());
        [HEADER_BYTES..payload, payload..signature, signature..end]
    }
}

/// What is published reaches no log.
impl fmt::Debug for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Record({} bytes)", self.0.len())
    }
}

/// A record that is not signed yet.
#[derive(Clone, Debug)]
pub struct RecordDraft<'a> {
    /// What it is.
    pub kind: Kind,
    /// Tells its address from others of its author; the first bit does not matter.
    pub nonce: [u8; 8],
    /// Whose it is.
    pub author: PublicKey,
    /// When it was made.
    pub timestamp: Timestamp,
    /// Whether servers are to take it from its author alone.
    pub is_from_author: bool,
    /// Its tags, back to back: see [`Tag`](crate::Tag).
    pub tags: &'a [u8],
    /// Its content.
    pub payload: &'a [u8],
}

impl RecordDraft<'_> {
    /// Signs it.
    ///
    /// # Errors
    /// [`InvalidRecord::TooLong`], or what else is wrong with it.
    pub fn sign(&self, signer: &SecretKey) -> Result<Record, InvalidRecord> {
        let tags_len = u16::try_from(self.tags.len()).map_err(|_| InvalidRecord::Tags)?;
        let payload_len = u32::try_from(self.payload.len()).map_err(|_| InvalidRecord::TooLong)?;
        let timestamp = self.timestamp.to_bytes();
        let mut nonce = self.nonce;
        nonce[0] |= 0x80;
        let flags = if self.is_from_author { FLAG_FROM_AUTHOR } else { 0 };
        let mut bytes = vec![0; SIGNED_OFFSET];
        for part in [
            &nonce[..],
            &self.kind.0.to_be_bytes(),
            &self.author.0,
            &signer.public_key().0,
            &timestamp,
            &[flags, 0, 0, 0, 0, 0, 0, 0],
            &tags_len.to_le_bytes(),
            &(SIGNATURE_BYTES as u16).to_le_bytes(),
            &payload_len.to_le_bytes(),
            self.tags,
            &[0; 8][..padded_len(self.tags.len()) - self.tags.len()],
            self.payload,
            &[0; 8][..padded_len(self.payload.len()) - self.payload.len()],
        ] {
            bytes.extend_from_slice(part);
        }
        let hash = Prehash::new(&bytes[SIGNED_OFFSET..]);
        bytes[..8].copy_from_slice(&timestamp);
        bytes[8..48].copy_from_slice(&hash.to_bytes()[..40]);
        bytes.extend_from_slice(&hash.sign(signer));
        Record::parse(bytes.into())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn draft<'a>(author: &SecretKey, tags: &'a [u8], payload: &'a [u8]) -> RecordDraft<'a> {
        RecordDraft {
            kind: Kind::MICROBLOG_ROOT,
            nonce: [1; 8],
            author: author.public_key(),
            timestamp: Timestamp(7),
            is_from_author: false,
            tags,
            payload,
        }
    }

    /// What a stranger who can sign anything makes of a record.
    fn forge(record: &Record, signer: &SecretKey, change: impl FnOnce(&mut [u8])) -> Bytes {
        let mut bytes = record.bytes().to_vec();
        change(&mut bytes);
        let end = bytes.len() - SIGNATURE_BYTES;
        let hash = Prehash::new(&bytes[SIGNED_OFFSET..end]);
        bytes[8..48].copy_from_slice(&hash.to_bytes()[..40]);
        bytes[end..].copy_from_slice(&hash.sign(signer));
        bytes.into()
    }

    #[test]
    fn signed_but_malformed_record_reports_specific_error() {
        let author = SecretKey::new(&[1; 32]);
        let tags = Tag::notify(&author.public_key());
        let record = draft(&author, &tags[..], b"hello").sign(&author).unwrap();
        assert_eq!(Record::verify(record.bytes().clone()), Ok(record.clone()));
        let payload = HEADER_BYTES + 40;
        let cases: [(InvalidRecord, usize, u8); 15] = [
            (InvalidRecord::Identifiers, 0, 1),
            (InvalidRecord::Identifiers, 48, 0),
            (InvalidRecord::Identifiers, 62, 1),
            (InvalidRecord::Identifiers, 63, 0x18),
            (InvalidRecord::Identifiers, 128, 0x80),
            (InvalidRecord::Flags, 136, 0x02),
            (InvalidRecord::Flags, 136, 0x40),
            (InvalidRecord::Flags, 137, 1),
            (InvalidRecord::Length, 144, 0),
            (InvalidRecord::Length, 146, 63),
            (InvalidRecord::Length, 148, 9),
            (InvalidRecord::Length, 151, 0xff),
            (InvalidRecord::Tags, HEADER_BYTES, 3),
            (InvalidRecord::Tags, HEADER_BYTES, 41),
            (InvalidRecord::Padding, payload + 5, 1),
        ];
        for (expected, offset, byte) in cases {
            let forged = forge(&record, &author, |bytes| bytes[offset] = byte);
            assert_eq!(Record::verify(forged), Err(expected), "{offset}");
        }
        let ignored = forge(&record, &author, |bytes| bytes[143] = 1);
        assert!(Record::verify(ignored).is_ok());
        let weak = forge(&record, &author, |bytes| bytes[64..96].fill(0));
        assert_eq!(Record::verify(weak), Err(InvalidRecord::Key));
        let weak = forge(&record, &author, |bytes| bytes[96..128].fill(0));
        assert_eq!(Record::verify(weak), Err(InvalidRecord::Key));
        let other = SecretKey::new(&[2; 32]);
        assert_eq!(Record::verify(forge(&record, &other, |_| ())), Err(InvalidRecord::Signature));
    }

    #[test]
    fn record_size_limit_is_exact() {
        let author = SecretKey::new(&[1; 32]);
        let max_payload = MAX_RECORD_BYTES - HEADER_BYTES - SIGNATURE_BYTES;
        let record = draft(&author, &[], &vec![7; max_payload]).sign(&author).unwrap();
        assert_eq!(record.bytes().len(), MAX_RECORD_BYTES);
        let larger = draft(&author, &[], &vec![7; max_payload + 1]).sign(&author);
        assert_eq!(larger, Err(InvalidRecord::TooLong));
    }

    proptest! {
        #[test]
        fn any_bit_flip_invalidates_record(
            payload in proptest::collection::vec(any::<u8>(), 0..40),
            offset: proptest::sample::Index,
            bit in 0..8,
        ) {
            let author = SecretKey::new(&[1; 32]);
            let record = draft(&author, &Tag::notify(&author.public_key()), &payload).sign(&author);
            let mut bytes = record.unwrap().bytes().to_vec();
            let offset = offset.index(bytes.len());
            bytes[offset] ^= 1_u8 << bit;
            prop_assert!(Record::verify(bytes.into()).is_err());
        }

        #[test]
        fn arbitrary_input_is_rejected(noise in proptest::collection::vec(any::<u8>(), 0..400)) {
            prop_assert!(Record::verify(noise.into()).is_err());
        }
    }
}
