//! What is published: a content with its author, its address and its tags, signed.

use std::fmt;

use bytes::Bytes;

use crate::{
    Kind, LastSigner, PublicKey, Readers, Reference, SecretKey, Tag, Tags, Timestamp, padded, part,
    signature::{Prehash, SIGNATURE_BYTES},
};

/// The longest record.
pub const RECORD_BYTES_MAX: usize = 1024 * 1024;
/// What stands before the tags.
const HEAD_BYTES: usize = 152;
/// Bytes 48 to the end of the payload's padding are signed.
const SIGNED_FROM: usize = 48;
/// Flags, in the byte at 136. The payload is compressed by Zstandard.
const COMPRESSED: u8 = 0x01;
/// Servers take it from its author alone.
const FROM_AUTHOR: u8 = 0x04;

/// Why something is no record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Invalid {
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
    Names,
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
    pub fn read(bytes: Bytes) -> Result<Self, Invalid> {
        if bytes.len() > RECORD_BYTES_MAX {
            return Err(Invalid::TooLong);
        }
        if bytes.len() < HEAD_BYTES {
            return Err(Invalid::Length);
        }
        let record = Self(bytes);
        let [tags, payload, signature] = record.parts();
        if signature.end != record.0.len() || record.signature_bytes() != SIGNATURE_BYTES {
            return Err(Invalid::Length);
        }
        let paddings = [
            tags.start + record.tag_bytes()..tags.end,
            payload.start + record.payload_bytes()..payload.end,
        ];
        if paddings.into_iter().any(|padding| record.0[padding].iter().any(|byte| *byte != 0)) {
            return Err(Invalid::Padding);
        }
        Tags::read(record.tag_section()).map_err(|_| Invalid::Tags)?;
        // What the last five bytes say servers ignore.
        let [flags, second, third] = part(&record.0, 136);
        if flags & !(COMPRESSED | FROM_AUTHOR) != 0 || second != 0 || third != 0 {
            return Err(Invalid::Flags);
        }
        let is_named = record.0[..8] == record.0[128..136]
            && record.id().address().is_none()
            && record.address().address().is_some()
            && record.kind().is_known();
        if is_named { Ok(record) } else { Err(Invalid::Names) }
    }

    /// Reads what a stranger sent. Takes as long as hashing all of it, and a signature.
    ///
    /// # Errors
    /// Where anything is not as the specification has it.
    pub fn verify(bytes: Bytes) -> Result<Self, Invalid> {
        Self::verify_after(bytes, &mut LastSigner::default())
    }

    /// The same, a tenth quicker where the record before it had the same signer.
    ///
    /// # Errors
    /// See [`Record::verify`].
    pub fn verify_after(bytes: Bytes, last: &mut LastSigner) -> Result<Self, Invalid> {
        let record = Self::read(bytes)?;
        let signer = last.verifying(record.signer()).ok_or(Invalid::Key)?;
        if record.author() != record.signer() && !record.author().is_usable() {
            return Err(Invalid::Key);
        }
        let [_, payload, signature] = record.parts();
        let hash = Prehash::of(&record.0[SIGNED_FROM..payload.end]);
        if hash.bytes()[..40] != record.0[8..48] {
            return Err(Invalid::Id);
        }
        let signature = part(&record.0, signature.start);
        if hash.is_signed(signer, &signature) { Ok(record) } else { Err(Invalid::Signature) }
    }

    /// All of it.
    pub fn bytes(&self) -> &Bytes {
        &self.0
    }

    /// What names it and nothing else.
    pub fn id(&self) -> Reference {
        Reference(part(&self.0, 0))
    }

    /// Where its author wants it to be: others may be there, too.
    pub fn address(&self) -> Reference {
        Reference(part(&self.0, 48))
    }

    /// What it is.
    pub fn kind(&self) -> Kind {
        Kind(u64::from_be_bytes(part(&self.0, 56)))
    }

    /// Whose it is: a master key.
    pub fn author(&self) -> PublicKey {
        PublicKey(part(&self.0, 64))
    }

    /// Who signed it: the author, or a key that they vouch for.
    pub fn signer(&self) -> PublicKey {
        PublicKey(part(&self.0, 96))
    }

    /// When it was made, by what its author says.
    pub fn timestamp(&self) -> Timestamp {
        self.id().timestamp()
    }

    /// Whether servers take it from its author alone.
    pub fn is_from_author(&self) -> bool {
        self.0[136] & FROM_AUTHOR != 0
    }

    /// Whether its payload is compressed.
    pub fn is_compressed(&self) -> bool {
        self.0[136] & COMPRESSED != 0
    }

    /// What it says of others.
    pub fn tags(&self) -> Tags<'_> {
        Tags::read(self.tag_section()).expect("they were read when the record was")
    }

    /// Whether servers give it to whoever has this key. What is for those whom it notifies, not even its author gets.
    pub fn is_for(&self, reader: Option<&PublicKey>) -> bool {
        match self.kind().readers() {
            Some(Readers::Everybody) => true,
            Some(Readers::Author) => reader == Some(&self.author()),
            Some(Readers::Notified) => {
                self.tags().filter_map(Tag::notified).any(|user| reader == Some(&user))
            }
            None => false,
        }
    }

    /// Its content.
    pub fn payload(&self) -> &[u8] {
        let [_, payload, _] = self.parts();
        &self.0[payload.start..payload.start + self.payload_bytes()]
    }

    fn tag_section(&self) -> &[u8] {
        &self.0[HEAD_BYTES..HEAD_BYTES + self.tag_bytes()]
    }

    fn tag_bytes(&self) -> usize {
        u16::from_le_bytes(part(&self.0, 144)).into()
    }

    fn signature_bytes(&self) -> usize {
        u16::from_le_bytes(part(&self.0, 146)).into()
    }

    fn payload_bytes(&self) -> usize {
        // More than there is does not add up.
        usize::try_from(u32::from_le_bytes(part(&self.0, 148))).unwrap_or(RECORD_BYTES_MAX)
    }

    /// Where tags, payload and signature are, with their padding.
    fn parts(&self) -> [std::ops::Range<usize>; 3] {
        let payload = HEAD_BYTES + padded(self.tag_bytes());
        let signature = payload + padded(self.payload_bytes());
        let end = signature + padded(self.signature_bytes());
        [HEAD_BYTES..payload, payload..signature, signature..end]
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
pub struct Draft<'a> {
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

impl Draft<'_> {
    /// Signs it.
    ///
    /// # Errors
    /// [`Invalid::TooLong`], or what else is wrong with it.
    pub fn sign(&self, signer: &SecretKey) -> Result<Record, Invalid> {
        let tag_bytes = u16::try_from(self.tags.len()).map_err(|_| Invalid::Tags)?;
        let payload_bytes = u32::try_from(self.payload.len()).map_err(|_| Invalid::TooLong)?;
        let timestamp = self.timestamp.bytes();
        let mut nonce = self.nonce;
        nonce[0] |= 0x80;
        let flags = if self.is_from_author { FROM_AUTHOR } else { 0 };
        let mut bytes = vec![0; SIGNED_FROM];
        for part in [
            &nonce[..],
            &self.kind.0.to_be_bytes(),
            &self.author.0,
            &signer.public().0,
            &timestamp,
            &[flags, 0, 0, 0, 0, 0, 0, 0],
            &tag_bytes.to_le_bytes(),
            &(SIGNATURE_BYTES as u16).to_le_bytes(),
            &payload_bytes.to_le_bytes(),
            self.tags,
            &[0; 8][..padded(self.tags.len()) - self.tags.len()],
            self.payload,
            &[0; 8][..padded(self.payload.len()) - self.payload.len()],
        ] {
            bytes.extend_from_slice(part);
        }
        let hash = Prehash::of(&bytes[SIGNED_FROM..]);
        bytes[..8].copy_from_slice(&timestamp);
        bytes[8..48].copy_from_slice(&hash.bytes()[..40]);
        bytes.extend_from_slice(&hash.sign(signer));
        Record::read(bytes.into())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn draft<'a>(author: &SecretKey, tags: &'a [u8], payload: &'a [u8]) -> Draft<'a> {
        Draft {
            kind: Kind::MICROBLOG_ROOT,
            nonce: [1; 8],
            author: author.public(),
            timestamp: Timestamp(7),
            is_from_author: false,
            tags,
            payload,
        }
    }

    /// What a stranger who can sign anything makes of a record.
    fn forged(record: &Record, signer: &SecretKey, change: impl FnOnce(&mut [u8])) -> Bytes {
        let mut bytes = record.bytes().to_vec();
        change(&mut bytes);
        let end = bytes.len() - SIGNATURE_BYTES;
        let hash = Prehash::of(&bytes[SIGNED_FROM..end]);
        bytes[8..48].copy_from_slice(&hash.bytes()[..40]);
        bytes[end..].copy_from_slice(&hash.sign(signer));
        bytes.into()
    }

    #[test]
    fn whoever_signs_what_is_no_record_is_told_why() {
        let author = SecretKey::new(&[1; 32]);
        let tags = Tag::notify(&author.public());
        let record = draft(&author, &tags[..], b"hello").sign(&author).unwrap();
        assert_eq!(Record::verify(record.bytes().clone()), Ok(record.clone()));
        let payload = HEAD_BYTES + 40;
        let cases: [(Invalid, usize, u8); 15] = [
            (Invalid::Names, 0, 1),
            (Invalid::Names, 48, 0),
            (Invalid::Names, 62, 1),
            (Invalid::Names, 63, 0x18),
            (Invalid::Names, 128, 0x80),
            (Invalid::Flags, 136, 0x02),
            (Invalid::Flags, 136, 0x40),
            (Invalid::Flags, 137, 1),
            (Invalid::Length, 144, 0),
            (Invalid::Length, 146, 63),
            (Invalid::Length, 148, 9),
            (Invalid::Length, 151, 0xff),
            (Invalid::Tags, HEAD_BYTES, 3),
            (Invalid::Tags, HEAD_BYTES, 41),
            (Invalid::Padding, payload + 5, 1),
        ];
        for (expected, at, byte) in cases {
            let forged = forged(&record, &author, |bytes| bytes[at] = byte);
            assert_eq!(Record::verify(forged), Err(expected), "{at}");
        }
        let ignored = forged(&record, &author, |bytes| bytes[143] = 1);
        assert!(Record::verify(ignored).is_ok());
        let weak = forged(&record, &author, |bytes| bytes[64..96].fill(0));
        assert_eq!(Record::verify(weak), Err(Invalid::Key));
        let weak = forged(&record, &author, |bytes| bytes[96..128].fill(0));
        assert_eq!(Record::verify(weak), Err(Invalid::Key));
        let other = SecretKey::new(&[2; 32]);
        assert_eq!(Record::verify(forged(&record, &other, |_| ())), Err(Invalid::Signature));
    }

    #[test]
    fn the_largest_record_is_taken_and_no_larger_one() {
        let author = SecretKey::new(&[1; 32]);
        let most = RECORD_BYTES_MAX - HEAD_BYTES - SIGNATURE_BYTES;
        let record = draft(&author, &[], &vec![7; most]).sign(&author).unwrap();
        assert_eq!(record.bytes().len(), RECORD_BYTES_MAX);
        let larger = draft(&author, &[], &vec![7; most + 1]).sign(&author);
        assert_eq!(larger, Err(Invalid::TooLong));
    }

    proptest! {
        #[test]
        fn any_other_byte_makes_it_invalid(
            payload in proptest::collection::vec(any::<u8>(), 0..40),
            at: proptest::sample::Index,
            bit in 0..8,
        ) {
            let author = SecretKey::new(&[1; 32]);
            let record = draft(&author, &Tag::notify(&author.public()), &payload).sign(&author);
            let mut bytes = record.unwrap().bytes().to_vec();
            let at = at.index(bytes.len());
            bytes[at] ^= 1_u8 << bit;
            prop_assert!(Record::verify(bytes.into()).is_err());
        }

        #[test]
        fn noise_is_no_record(noise in proptest::collection::vec(any::<u8>(), 0..400)) {
            prop_assert!(Record::verify(noise.into()).is_err());
        }
    }
}
