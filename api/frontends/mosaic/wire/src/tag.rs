//! Record tags, which carry metadata such as the users to notify and the record being replied to.

use crate::{Kind, MalformedMessage, PublicKey, Reference, array_at};

/// Size of a tag header: a 2-byte little-endian length that includes the header, and a 2-byte type.
const HEADER_BYTES: usize = 4;

/// An encoded tag, consisting of a length, a type and a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tag<'a>(&'a [u8]);

impl<'a> Tag<'a> {
    const NOTIFY: u16 = 0x01;
    const REPLY: u16 = 0x02;
    const ROOT: u16 = 0x03;
    const SUBKEY: u16 = 0x10;
    /// Tag types for link, image and video URLs.
    const URLS: [u16; 3] = [0x24, 0x25, 0x26];

    /// Returns the encoded tag, including its header.
    pub fn bytes(self) -> &'a [u8] {
        self.0
    }

    fn has_type(self, kind: u16) -> bool {
        u16::from_le_bytes(array_at(self.0, 2)) == kind
    }

    /// Returns the user to notify, if this is a notify tag.
    pub fn as_notify(self) -> Option<PublicKey> {
        let is_key = self.has_type(Self::NOTIFY) && self.0.len() == 40;
        is_key.then(|| PublicKey(array_at(self.0, 8)))
    }

    /// Returns the listed key, if this is a subkey tag.
    pub fn as_subkey(self) -> Option<PublicKey> {
        let is_key = self.has_type(Self::SUBKEY) && self.0.len() == 40;
        is_key.then(|| PublicKey(array_at(self.0, 8)))
    }

    /// Returns the hash of the blob that this tag links to. The hash is in hexadecimal at the start
    /// of the URL's last segment.
    pub fn as_blob_hash(self) -> Option<[u8; 32]> {
        let url = self.0.get(8..).filter(|_| Self::URLS.iter().any(|kind| self.has_type(*kind)))?;
        let name = url.rsplit(|byte| matches!(byte, b'/' | b':')).next()?;
        blake3::Hash::from_hex(name.get(..64)?).ok().map(Into::into)
    }

    /// Encodes a tag that lists `key` in a key schedule.
    pub fn subkey(key: &PublicKey) -> Vec<u8> {
        encode_tag(Self::SUBKEY, &[&[0; 4], &key.0])
    }

    /// Returns the kind and reference of the thread's first record, if this is a root tag.
    pub fn as_root(self) -> Option<(Kind, Reference)> {
        let is_reference = self.has_type(Self::ROOT) && self.0.len() == 64;
        is_reference.then(|| {
            (Kind(u64::from_be_bytes(array_at(self.0, 8))), Reference(array_at(self.0, 16)))
        })
    }

    /// Encodes a tag that requests delivery of the record to `user`.
    pub fn notify(user: &PublicKey) -> Vec<u8> {
        encode_tag(Self::NOTIFY, &[&[0; 4], &user.0])
    }

    /// Encodes a reply tag and a root tag. A reply always needs both.
    pub fn reply(to: (Kind, &Reference), root: (Kind, &Reference)) -> Vec<u8> {
        let tags = [(Self::REPLY, to), (Self::ROOT, root)].map(|(tag, (kind, record))| {
            encode_tag(tag, &[&[0; 4], &kind.0.to_be_bytes(), &record.0])
        });
        tags.concat()
    }
}

fn encode_tag(kind: u16, value: &[&[u8]]) -> Vec<u8> {
    let value = value.concat();
    let length =
        u16::try_from(HEADER_BYTES + value.len()).expect("generated tags are shorter than 64 KiB");
    [&length.to_le_bytes()[..], &kind.to_le_bytes(), &value].concat()
}

/// An iterator over the concatenated tags of a record or filter. Trailing zeros are padding.
#[derive(Clone, Debug)]
pub struct Tags<'a>(&'a [u8]);

impl<'a> Tags<'a> {
    /// Validates a tag section and returns an iterator over it.
    ///
    /// # Errors
    /// Returns [`MalformedMessage`] if a tag is truncated or nonzero bytes follow the last tag.
    pub fn parse(bytes: &'a [u8]) -> Result<Self, MalformedMessage> {
        let mut tags = Self(bytes);
        while tags.next().is_some() {}
        if tags.0.iter().all(|byte| *byte == 0) { Ok(Self(bytes)) } else { Err(MalformedMessage) }
    }
}

impl<'a> Iterator for Tags<'a> {
    type Item = Tag<'a>;

    fn next(&mut self) -> Option<Tag<'a>> {
        let length = usize::from(u16::from_le_bytes(*self.0.first_chunk()?));
        if length < HEADER_BYTES {
            return None;
        }
        let (tag, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(Tag(tag))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concatenated_tags_parse_with_zero_padding() {
        let user = PublicKey([7; 32]);
        let (record, kind) = (Reference([1; 48]), Kind::MICROBLOG_ROOT);
        let mut bytes = [Tag::notify(&user), Tag::reply((kind, &record), (kind, &record))].concat();
        assert_eq!(bytes.len(), 40 + 64 + 64);
        for padding in [0, 1, 7] {
            bytes.resize(40 + 64 + 64 + padding, 0);
            let tags = Tags::parse(&bytes).unwrap();
            assert_eq!(tags.clone().count(), 3);
            assert_eq!(tags.clone().filter_map(Tag::as_root).collect::<Vec<_>>(), [(kind, record)]);
            assert_eq!(tags.filter_map(Tag::as_notify).collect::<Vec<_>>(), [user]);
        }
        for invalid in [&bytes[..100], &[3, 0, 1, 0], &[5, 0, 1, 0], &[0, 0, 1], &[4]] {
            assert_eq!(Tags::parse(invalid).err(), Some(MalformedMessage), "{invalid:?}");
        }
    }
}
