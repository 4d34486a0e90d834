//! Which records somebody asks for.

use std::{collections::BTreeSet, fmt};

use bytes::Bytes;

use crate::{Kind, Malformed, PublicKey, Record, Tag, Tags, Timestamp, values};

/// The longest filter: its length has two bytes, and is a multiple of eight.
pub const FILTER_BYTES_MAX: usize = 65_528;
/// The length, then six zeros; each element begins in the same way.
const HEAD_BYTES: usize = 8;

/// Conditions that all hold. Of a condition that may be there once the first counts.
#[derive(Clone, PartialEq, Eq)]
pub struct Filter {
    bytes: Bytes,
    elements: Vec<Element>,
}

/// A condition: one of these.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Element {
    /// Whose it is.
    Authors(Vec<PublicKey>),
    /// Who signed it.
    Signers(Vec<PublicKey>),
    /// What it is.
    Kinds(Vec<Kind>),
    /// When exactly it was made.
    Timestamps(Vec<Timestamp>),
    /// It has one of these tags, as they are written. May be there several times.
    Included(Bytes),
    /// It was made then or later.
    Since(Timestamp),
    /// It was made then or earlier.
    Until(Timestamp),
    /// The server got it then or later.
    ReceivedSince(Timestamp),
    /// The server got it then or earlier.
    ReceivedUntil(Timestamp),
    /// Its id begins with none of these.
    Unnamed(Vec<[u8; 32]>),
    /// It has none of these tags. May be there several times.
    Excluded(Bytes),
}

impl Element {
    fn kind(&self) -> u8 {
        match self {
            Self::Authors(_) => 0x01,
            Self::Signers(_) => 0x02,
            Self::Kinds(_) => 0x03,
            Self::Timestamps(_) => 0x04,
            Self::Included(_) => 0x05,
            Self::Since(_) => 0x80,
            Self::Until(_) => 0x81,
            Self::ReceivedSince(_) => 0x82,
            Self::ReceivedUntil(_) => 0x83,
            Self::Unnamed(_) => 0x84,
            Self::Excluded(_) => 0x85,
        }
    }

    fn read(kind: u8, body: Bytes) -> Result<Self, Malformed> {
        Ok(match kind {
            0x01 => Self::Authors(values(&body, PublicKey)?),
            0x02 => Self::Signers(values(&body, PublicKey)?),
            0x03 => Self::Kinds(values(&body, |kind| Kind(u64::from_be_bytes(kind)))?),
            0x04 => Self::Timestamps(values(&body, timestamp)?),
            0x05 => Self::Included(tags(body)?),
            0x80 => Self::Since(one(&body)?),
            0x81 => Self::Until(one(&body)?),
            0x82 => Self::ReceivedSince(one(&body)?),
            0x83 => Self::ReceivedUntil(one(&body)?),
            0x84 => Self::Unnamed(values(&body, |id| id)?),
            0x85 => Self::Excluded(tags(body)?),
            _ => return Err(Malformed),
        })
    }

    fn body(&self) -> Vec<u8> {
        match self {
            Self::Authors(keys) | Self::Signers(keys) => {
                keys.iter().flat_map(|key| key.0).collect()
            }
            Self::Kinds(kinds) => kinds.iter().flat_map(|kind| kind.0.to_be_bytes()).collect(),
            Self::Timestamps(times) => times.iter().flat_map(|time| time.bytes()).collect(),
            Self::Unnamed(ids) => ids.concat(),
            Self::Included(tags) | Self::Excluded(tags) => tags.to_vec(),
            Self::Since(time)
            | Self::Until(time)
            | Self::ReceivedSince(time)
            | Self::ReceivedUntil(time) => time.bytes().to_vec(),
        }
    }

    /// Returns whether the record meets this condition. Conditions on tags always pass here,
    /// because [`Matcher`] checks them together.
    fn holds(&self, record: &Record, received: Timestamp) -> bool {
        match self {
            Self::Authors(keys) => keys.contains(&record.author()),
            Self::Signers(keys) => keys.contains(&record.signer()),
            Self::Kinds(kinds) => kinds.contains(&record.kind()),
            Self::Timestamps(times) => times.contains(&record.timestamp()),
            Self::Since(time) => record.timestamp() >= *time,
            Self::Until(time) => record.timestamp() <= *time,
            Self::ReceivedSince(time) => received >= *time,
            Self::ReceivedUntil(time) => received <= *time,
            Self::Unnamed(ids) => !ids.iter().any(|id| record.bytes().starts_with(id)),
            Self::Included(_) | Self::Excluded(_) => true,
        }
    }
}

impl Filter {
    /// A filter of these conditions.
    ///
    /// # Errors
    /// When one of them, or all together, are longer than can be said.
    pub fn new(elements: &[Element]) -> Result<Self, Malformed> {
        let mut bytes = vec![0; HEAD_BYTES];
        for element in elements {
            let body = element.body();
            let words = u8::try_from(1 + body.len().div_ceil(8)).map_err(|_| Malformed)?;
            bytes.extend([element.kind(), words, 0, 0, 0, 0, 0, 0]);
            bytes.extend(body);
            bytes.resize(bytes.len().next_multiple_of(8), 0);
        }
        let length = u16::try_from(bytes.len()).map_err(|_| Malformed)?;
        bytes[..2].copy_from_slice(&length.to_le_bytes());
        Self::read(bytes.into())
    }

    /// Reads one.
    ///
    /// # Errors
    /// Where it is none, or has a condition that nobody knows.
    pub fn read(bytes: Bytes) -> Result<Self, Malformed> {
        let length = bytes.first_chunk().map(|length| usize::from(u16::from_le_bytes(*length)));
        if length != Some(bytes.len()) || bytes.len() < HEAD_BYTES || !bytes.len().is_multiple_of(8)
        {
            return Err(Malformed);
        }
        let (mut elements, mut rest) = (Vec::<Element>::new(), bytes.slice(HEAD_BYTES..));
        let mut seen = BTreeSet::new();
        while !rest.is_empty() {
            let (kind, length) = (rest[0], usize::from(rest[1]) * 8);
            if length == 0 || length > rest.len() {
                return Err(Malformed);
            }
            let element = Element::read(kind, rest.split_to(length).slice(HEAD_BYTES..))?;
            let is_first = seen.insert(kind);
            if is_first || matches!(element, Element::Included(_) | Element::Excluded(_)) {
                elements.push(element);
            }
        }
        Ok(Self { bytes, elements })
    }

    /// As it is written.
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Its conditions.
    pub fn elements(&self) -> &[Element] {
        &self.elements
    }

    /// Returns whether the filter matches a record that the server received at that time.
    ///
    /// Use a [`Matcher`] to test more than one record.
    pub fn matches(&self, record: &Record, received: Timestamp) -> bool {
        Matcher::new(self).matches(record, received)
    }
}

/// A filter prepared for matching many records.
///
/// The filter's tags are sorted once. Matching then takes one binary search for each tag of the
/// record, instead of one lookup for each of the thousands of tags that a filter may have.
pub struct Matcher<'a> {
    /// The conditions that are not about tags. Each type occurs at most once.
    others: Vec<&'a Element>,
    /// The excluded tags, sorted.
    excluded: Vec<Tag<'a>>,
    /// The included tags, each with the number of the element that names it, sorted.
    included: Vec<(Tag<'a>, usize)>,
    /// The number of [`Element::Included`] conditions. A record must meet all of them.
    required: usize,
}

impl<'a> Matcher<'a> {
    /// Prepares a filter. This takes time in proportion to the filter's size.
    pub fn new(filter: &'a Filter) -> Self {
        let read = |tags| Tags::read(tags).expect("the filter's tags were validated");
        let (mut others, mut excluded, mut included) = (Vec::new(), Vec::new(), Vec::new());
        let mut required = 0;
        for element in filter.elements() {
            match element {
                Element::Excluded(tags) => excluded.extend(read(tags)),
                Element::Included(tags) => {
                    included.extend(read(tags).map(|tag| (tag, required)));
                    required += 1;
                }
                other => others.push(other),
            }
        }
        excluded.sort_unstable();
        included.sort_unstable();
        included.dedup();
        Self { others, excluded, included, required }
    }

    /// Returns the heap memory that the matcher uses, in bytes.
    pub fn heap_bytes(&self) -> usize {
        self.excluded.capacity() * size_of::<Tag<'_>>()
            + self.included.capacity() * size_of::<(Tag<'_>, usize)>()
    }

    /// Returns an upper bound on the tag lookups that matching this record takes.
    pub fn lookups(&self, record: &Record) -> usize {
        record.tags().count() + self.required
    }

    /// Returns whether the filter matches a record that the server received at that time.
    pub fn matches(&self, record: &Record, received: Timestamp) -> bool {
        self.others.iter().all(|element| element.holds(record, received))
            && !self.has_excluded_tag(record)
            && self.has_required_tags(record)
    }

    fn has_excluded_tag(&self, record: &Record) -> bool {
        !self.excluded.is_empty()
            && record.tags().any(|tag| self.excluded.binary_search(&tag).is_ok())
    }

    fn has_required_tags(&self, record: &Record) -> bool {
        if self.required == 0 {
            return true;
        }
        let (mut is_met, mut seen) = (vec![false; self.required], BTreeSet::new());
        for tag in record.tags() {
            let start = self.included.partition_point(|(included, _)| *included < tag);
            let mut naming =
                self.included[start..].iter().take_while(|(named, _)| *named == tag).peekable();
            // A record may repeat a tag that thousands of elements name.
            if naming.peek().is_some() && seen.insert(start) {
                naming.for_each(|(_, element)| is_met[*element] = true);
            }
        }
        !is_met.contains(&false)
    }
}

/// Whom somebody is interested in reaches no log.
impl fmt::Debug for Filter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Filter({} bytes)", self.bytes.len())
    }
}

fn timestamp(bytes: [u8; 8]) -> Timestamp {
    Timestamp(u64::from_be_bytes(bytes))
}

fn one(body: &Bytes) -> Result<Timestamp, Malformed> {
    let bytes = <[u8; 8]>::try_from(&body[..]).map_err(|_| Malformed)?;
    Ok(timestamp(bytes))
}

fn tags(body: Bytes) -> Result<Bytes, Malformed> {
    Tags::read(&body)?;
    Ok(body)
}

#[cfg(test)]
mod tests {
    use std::slice::from_ref;

    use proptest::prelude::*;

    use super::*;
    use crate::{Draft, SecretKey, part};

    #[test]
    fn each_condition_lets_some_through() {
        let author = SecretKey::new(&[1; 32]);
        let (me, other) = (author.public(), PublicKey([9; 32]));
        let draft = Draft {
            kind: Kind::MICROBLOG_ROOT,
            nonce: [0; 8],
            author: me,
            timestamp: Timestamp(100),
            is_from_author: false,
            tags: &Tag::notify(&me),
            payload: b"hello",
        };
        let record = draft.sign(&author).unwrap();
        let id: [u8; 32] = part(record.bytes(), 0);
        let tag = |key| Bytes::from(Tag::notify(key));
        let both = Bytes::from([tag(&other), tag(&me)].concat());
        let (before, after) = (Timestamp(99), Timestamp(101));
        let cases = [
            (Element::Authors(vec![other, me]), Element::Authors(vec![other])),
            (Element::Signers(vec![me]), Element::Signers(vec![])),
            (Element::Kinds(vec![record.kind()]), Element::Kinds(vec![Kind::REPLY_COMMENT])),
            (Element::Timestamps(vec![Timestamp(100)]), Element::Timestamps(vec![before])),
            (Element::Included(both), Element::Included(tag(&other))),
            (Element::Since(Timestamp(100)), Element::Since(after)),
            (Element::Until(Timestamp(100)), Element::Until(before)),
            (Element::ReceivedSince(Timestamp(200)), Element::ReceivedSince(Timestamp(201))),
            (Element::ReceivedUntil(Timestamp(200)), Element::ReceivedUntil(Timestamp(199))),
            (Element::Unnamed(vec![[0; 32]]), Element::Unnamed(vec![[0; 32], id])),
            (Element::Excluded(tag(&other)), Element::Excluded(tag(&me))),
        ];
        let matches = |elements: &[Element]| {
            let filter = Filter::new(elements).unwrap();
            assert_eq!(filter.elements(), elements);
            filter.matches(&record, Timestamp(200))
        };
        for (yes, no) in &cases {
            assert!(matches(from_ref(yes)), "{yes:?}");
            assert!(!matches(from_ref(no)), "{no:?}");
        }
        let all: Vec<_> = cases.iter().map(|(yes, _)| yes.clone()).collect();
        assert!(matches(&all) && matches(&[]));
        // Each of them has to have one.
        assert!(!matches(&[Element::Included(tag(&me)), Element::Included(tag(&other))]));
    }

    #[test]
    fn of_what_may_be_there_once_the_first_counts() {
        let [one, other] = [Element::Since(Timestamp(1)), Element::Since(Timestamp(2))];
        let filter = Filter::new(&[one.clone(), other]).unwrap();
        assert_eq!(filter.elements(), [one]);
    }

    #[test]
    fn what_is_no_filter_is_refused() {
        let whole = Filter::new(&[Element::Since(Timestamp(1))]).unwrap().bytes().to_vec();
        // Its length, an element without any, one that is too long, one that nobody knows, and half a key.
        for (at, byte) in [(0, 16), (9, 0), (9, 3), (8, 7), (8, 1)] {
            let mut wrong = whole.clone();
            wrong[at] = byte;
            assert_eq!(Filter::read(wrong.into()).err(), Some(Malformed), "{at}");
        }
        assert_eq!(Filter::new(&[Element::Authors(vec![PublicKey([0; 32]); 64])]), Err(Malformed));
        assert!(Filter::new(&[Element::Authors(vec![PublicKey([0; 32]); 63])]).is_ok());
    }

    /// Returns tags of four bytes with these types.
    fn tiny_tags(types: &[u8]) -> Vec<u8> {
        types.iter().flat_map(|kind| [4, 0, *kind, 1]).collect()
    }

    proptest! {
        #[test]
        fn matcher_agrees_with_the_definition_of_tag_conditions(
            own in proptest::collection::vec(0..8_u8, 0..6),
            conditions in proptest::collection::vec(
                (any::<bool>(), proptest::collection::vec(0..8_u8, 0..4)),
                0..4,
            ),
        ) {
            let author = SecretKey::new(&[1; 32]);
            let draft = Draft {
                kind: Kind::MICROBLOG_ROOT,
                nonce: [0; 8],
                author: author.public(),
                timestamp: Timestamp(1),
                is_from_author: false,
                tags: &tiny_tags(&own),
                payload: &[],
            };
            let element = |(is_included, types): &(bool, Vec<u8>)| match is_included {
                true => Element::Included(tiny_tags(types).into()),
                false => Element::Excluded(tiny_tags(types).into()),
            };
            let filter = Filter::new(&conditions.iter().map(element).collect::<Vec<_>>()).unwrap();
            let expected = conditions.iter().all(|(is_included, types)| {
                types.iter().any(|kind| own.contains(kind)) == *is_included
            });
            prop_assert_eq!(filter.matches(&draft.sign(&author).unwrap(), Timestamp(1)), expected);
        }

        #[test]
        fn noise_does_no_harm(mut noise in proptest::collection::vec(any::<u8>(), 8..200)) {
            noise.truncate(noise.len() / 8 * 8);
            let length = u16::try_from(noise.len()).unwrap();
            noise[..2].copy_from_slice(&length.to_le_bytes());
            if let Ok(filter) = Filter::read(noise.into()) {
                // What was read is written so that it is read again.
                let again = Filter::new(filter.elements()).unwrap();
                prop_assert_eq!(again.elements(), filter.elements());
            }
        }
    }
}
