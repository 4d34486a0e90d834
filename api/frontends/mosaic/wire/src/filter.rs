//! Filters that select records in queries and subscriptions.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::{Cursor, Kind, MalformedMessage, PublicKey, Record, Tag, Tags, Timestamp, parse_items};

/// Maximum size of a filter: the largest multiple of 8 that fits in its 2-byte length field.
pub const MAX_FILTER_BYTES: usize = 65_528;
/// Size of the filter header: a 2-byte length and 6 zero bytes. Element headers have the same size.
const HEADER_BYTES: usize = 8;
/// Maximum number of conditions, each of which needs 88 bytes of memory even if it is empty. 33
/// full conditions already fill the largest filter.
const MAX_ELEMENTS: usize = 64;

/// A set of conditions that a record must all meet. If a condition that must be unique is repeated,
/// only the first is used.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
// `Debug` shows only the size, to keep a client's interests out of logs.
#[debug("Filter({} bytes)", self.bytes.len())]
pub struct Filter {
    bytes: Bytes,
    elements: Vec<FilterElement>,
}

/// One condition of a filter. A list of values matches if any value matches.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FilterElement {
    /// The record's author is one of these keys.
    Authors(Vec<PublicKey>),
    /// The record is signed by one of these keys.
    Signers(Vec<PublicKey>),
    /// The record has one of these kinds.
    Kinds(Vec<Kind>),
    /// The record has exactly one of these timestamps.
    Timestamps(Vec<Timestamp>),
    /// The record has at least one of these encoded tags. A filter may repeat this condition.
    IncludedTags(Bytes),
    /// The record was created at or after this time.
    Since(Timestamp),
    /// The record was created at or before this time.
    Until(Timestamp),
    /// The server received the record at or after this time.
    ReceivedSince(Timestamp),
    /// The server received the record at or before this time.
    ReceivedUntil(Timestamp),
    /// The record's id starts with none of these prefixes.
    ExcludedIds(Vec<[u8; 32]>),
    /// The record has none of these encoded tags. A filter may repeat this condition.
    ExcludedTags(Bytes),
    /// The query starts after this position, and the server sends a
    /// [`Continuation`](crate::MosaicMessage::Continuation) if more records may follow. This
    /// element is a Heliograph extension.
    After(Cursor),
}

impl FilterElement {
    fn kind(&self) -> u8 {
        match self {
            Self::Authors(_) => 0x01,
            Self::Signers(_) => 0x02,
            Self::Kinds(_) => 0x03,
            Self::Timestamps(_) => 0x04,
            Self::IncludedTags(_) => 0x05,
            Self::Since(_) => 0x80,
            Self::Until(_) => 0x81,
            Self::ReceivedSince(_) => 0x82,
            Self::ReceivedUntil(_) => 0x83,
            Self::ExcludedIds(_) => 0x84,
            Self::ExcludedTags(_) => 0x85,
            Self::After(_) => 0xc0,
        }
    }

    fn parse(kind: u8, body: Bytes) -> Result<Self, MalformedMessage> {
        Ok(match kind {
            0x01 => Self::Authors(parse_items(&body, PublicKey)?),
            0x02 => Self::Signers(parse_items(&body, PublicKey)?),
            0x03 => Self::Kinds(parse_items(&body, |kind| Kind(u64::from_be_bytes(kind)))?),
            0x04 => Self::Timestamps(parse_items(&body, timestamp_from_bytes)?),
            0x05 => Self::IncludedTags(validate_tags(body)?),
            0x80 => Self::Since(parse_timestamp(&body)?),
            0x81 => Self::Until(parse_timestamp(&body)?),
            0x82 => Self::ReceivedSince(parse_timestamp(&body)?),
            0x83 => Self::ReceivedUntil(parse_timestamp(&body)?),
            0x84 => Self::ExcludedIds(parse_items(&body, |id| id)?),
            0x85 => Self::ExcludedTags(validate_tags(body)?),
            0xc0 => Self::After(Cursor(body[..].try_into().map_err(|_| MalformedMessage)?)),
            _ => return Err(MalformedMessage),
        })
    }

    fn encode_body(&self) -> Vec<u8> {
        match self {
            Self::Authors(keys) | Self::Signers(keys) => {
                keys.iter().flat_map(|key| key.0).collect()
            }
            Self::Kinds(kinds) => kinds.iter().flat_map(|kind| kind.0.to_be_bytes()).collect(),
            Self::Timestamps(times) => times.iter().flat_map(|time| time.to_bytes()).collect(),
            Self::ExcludedIds(ids) => ids.concat(),
            Self::After(cursor) => cursor.0.to_vec(),
            Self::IncludedTags(tags) | Self::ExcludedTags(tags) => tags.to_vec(),
            Self::Since(time)
            | Self::Until(time)
            | Self::ReceivedSince(time)
            | Self::ReceivedUntil(time) => time.to_bytes().to_vec(),
        }
    }

    /// Returns whether the record meets this filter condition. Always returns `true` for a
    /// condition on tags, because [`FilterMatcher`] checks all of those in a separate step. A
    /// cursor also matches every record, because it only tells the server where to start.
    fn matches(&self, record: &Record, received: Timestamp) -> bool {
        match self {
            Self::Authors(keys) => keys.contains(&record.author()),
            Self::Signers(keys) => keys.contains(&record.signer()),
            Self::Kinds(kinds) => kinds.contains(&record.kind()),
            Self::Timestamps(times) => times.contains(&record.timestamp()),
            Self::Since(time) => record.timestamp() >= *time,
            Self::Until(time) => record.timestamp() <= *time,
            Self::ReceivedSince(time) => received >= *time,
            Self::ReceivedUntil(time) => received <= *time,
            Self::ExcludedIds(ids) => !ids.iter().any(|id| record.bytes().starts_with(id)),
            Self::IncludedTags(_) | Self::ExcludedTags(_) | Self::After(_) => true,
        }
    }
}

impl Filter {
    /// Builds a filter from a list of conditions.
    ///
    /// # Errors
    /// Returns [`MalformedMessage`] if an element or the whole filter is too long to encode.
    pub fn new(elements: &[FilterElement]) -> Result<Self, MalformedMessage> {
        let mut bytes = vec![0; HEADER_BYTES];
        for element in elements {
            let body = element.encode_body();
            let words = u8::try_from(1 + body.len().div_ceil(8)).map_err(|_| MalformedMessage)?;
            bytes.extend([element.kind(), words, 0, 0, 0, 0, 0, 0]);
            bytes.extend(body);
            bytes.resize(bytes.len().next_multiple_of(8), 0);
        }
        let length = u16::try_from(bytes.len()).map_err(|_| MalformedMessage)?;
        bytes[..2].copy_from_slice(&length.to_le_bytes());
        Self::parse(bytes.into())
    }

    /// Parses an encoded filter.
    ///
    /// # Errors
    /// Returns [`MalformedMessage`] if the filter is malformed, has an unknown element type, or has
    /// more than 64 conditions.
    pub fn parse(bytes: Bytes) -> Result<Self, MalformedMessage> {
        let length = bytes.first_chunk().map(|length| usize::from(u16::from_le_bytes(*length)));
        if length != Some(bytes.len())
            || bytes.len() < HEADER_BYTES
            || !bytes.len().is_multiple_of(8)
        {
            return Err(MalformedMessage);
        }
        let (mut elements, mut rest) = (Vec::<FilterElement>::new(), bytes.slice(HEADER_BYTES..));
        let mut seen = BTreeSet::new();
        while !rest.is_empty() {
            let (kind, length) = (rest[0], usize::from(rest[1]) * 8);
            if length == 0 || length > rest.len() || elements.len() == MAX_ELEMENTS {
                return Err(MalformedMessage);
            }
            let element = FilterElement::parse(kind, rest.split_to(length).slice(HEADER_BYTES..))?;
            let may_repeat =
                matches!(element, FilterElement::IncludedTags(_) | FilterElement::ExcludedTags(_));
            if seen.insert(kind) || may_repeat {
                elements.push(element);
            }
        }
        Ok(Self { bytes, elements })
    }

    /// Returns the encoded filter.
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Returns the filter's conditions.
    pub fn elements(&self) -> &[FilterElement] {
        &self.elements
    }

    /// Returns the position after which the query starts, if the client pages with cursors.
    pub fn cursor(&self) -> Option<&Cursor> {
        self.elements.iter().find_map(|element| match element {
            FilterElement::After(cursor) => Some(cursor),
            _ => None,
        })
    }

    /// Returns `true` if the filter matches a record that the server received at time `received`.
    ///
    /// Use a [`FilterMatcher`] to test more than one record.
    pub fn matches(&self, record: &Record, received: Timestamp) -> bool {
        FilterMatcher::new(self).matches(record, received)
    }
}

/// A filter prepared for matching many records.
///
/// The filter's tags are sorted once. Matching then takes one binary search for each tag of the
/// record, instead of one lookup for each of the thousands of tags that a filter may have.
pub struct FilterMatcher<'a> {
    /// The filter's conditions other than those on tags. Each type of condition occurs at most
    /// once.
    others: Vec<&'a FilterElement>,
    /// The excluded tags, sorted.
    excluded: Vec<Tag<'a>>,
    /// Sorted list of the tags in all `IncludedTags` conditions of the filter. Each tag comes with
    /// the index of its condition.
    included: Vec<(Tag<'a>, usize)>,
    /// Number of [`FilterElement::IncludedTags`] conditions in the filter. A matching record must
    /// have at least one tag from each of them.
    required: usize,
}

impl<'a> FilterMatcher<'a> {
    /// Prepares a filter. This takes time in proportion to the filter's size.
    pub fn new(filter: &'a Filter) -> Self {
        let parse_tags = |tags| Tags::parse(tags).expect("the filter's tags were validated");
        let (mut others, mut excluded, mut included) = (Vec::new(), Vec::new(), Vec::new());
        let mut required = 0;
        for element in filter.elements() {
            match element {
                FilterElement::ExcludedTags(tags) => excluded.extend(parse_tags(tags)),
                FilterElement::IncludedTags(tags) => {
                    included.extend(parse_tags(tags).map(|tag| (tag, required)));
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

    /// Returns an upper bound on the number of tag lookups needed to match this record against the
    /// filter.
    pub fn max_lookups(&self, record: &Record) -> usize {
        record.tags().count() + self.required
    }

    /// Returns `true` if the filter matches a record that the server received at time `received`.
    pub fn matches(&self, record: &Record, received: Timestamp) -> bool {
        self.others.iter().all(|element| element.matches(record, received))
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
            let matching = self.included[start..].iter().take_while(|(other, _)| *other == tag);
            let mut matching = matching.peekable();
            // Process each distinct tag only once. A record may repeat a tag that appears in
            // thousands of conditions, which would otherwise make matching slow.
            if matching.peek().is_some() && seen.insert(start) {
                matching.for_each(|(_, element)| is_met[*element] = true);
            }
        }
        !is_met.contains(&false)
    }
}

fn timestamp_from_bytes(bytes: [u8; 8]) -> Timestamp {
    Timestamp(u64::from_be_bytes(bytes))
}

fn parse_timestamp(body: &Bytes) -> Result<Timestamp, MalformedMessage> {
    let bytes = <[u8; 8]>::try_from(&body[..]).map_err(|_| MalformedMessage)?;
    Ok(timestamp_from_bytes(bytes))
}

fn validate_tags(body: Bytes) -> Result<Bytes, MalformedMessage> {
    Tags::parse(&body)?;
    Ok(body)
}

#[cfg(test)]
mod tests {
    use std::slice::from_ref;

    use proptest::prelude::*;

    use super::*;
    use crate::{RecordDraft, SecretKey, array_at};

    #[test]
    fn filter_has_at_most_64_conditions() {
        let filter = |count| Filter::new(&vec![FilterElement::ExcludedTags(Bytes::new()); count]);
        assert!(filter(64).is_ok() && filter(65).is_err());
    }

    #[test]
    fn each_element_matches_and_rejects_records() {
        let author = SecretKey::new(&[1; 32]);
        let (author_key, other) = (author.public_key(), PublicKey([9; 32]));
        let draft = RecordDraft {
            kind: Kind::MICROBLOG_ROOT,
            nonce: [0; 8],
            author: author_key,
            timestamp: Timestamp(100),
            is_from_author: false,
            tags: &Tag::notify(&author_key),
            payload: b"hello",
        };
        let record = draft.sign(&author).unwrap();
        let id: [u8; 32] = array_at(record.bytes(), 0);
        let tag = |key| Bytes::from(Tag::notify(key));
        let both = Bytes::from([tag(&other), tag(&author_key)].concat());
        let (before, after) = (Timestamp(99), Timestamp(101));
        let cases = [
            (FilterElement::Authors(vec![other, author_key]), FilterElement::Authors(vec![other])),
            (FilterElement::Signers(vec![author_key]), FilterElement::Signers(vec![])),
            (
                FilterElement::Kinds(vec![record.kind()]),
                FilterElement::Kinds(vec![Kind::REPLY_COMMENT]),
            ),
            (
                FilterElement::Timestamps(vec![Timestamp(100)]),
                FilterElement::Timestamps(vec![before]),
            ),
            (FilterElement::IncludedTags(both), FilterElement::IncludedTags(tag(&other))),
            (FilterElement::Since(Timestamp(100)), FilterElement::Since(after)),
            (FilterElement::Until(Timestamp(100)), FilterElement::Until(before)),
            (
                FilterElement::ReceivedSince(Timestamp(200)),
                FilterElement::ReceivedSince(Timestamp(201)),
            ),
            (
                FilterElement::ReceivedUntil(Timestamp(200)),
                FilterElement::ReceivedUntil(Timestamp(199)),
            ),
            (
                FilterElement::ExcludedIds(vec![[0; 32]]),
                FilterElement::ExcludedIds(vec![[0; 32], id]),
            ),
            (
                FilterElement::ExcludedTags(tag(&other)),
                FilterElement::ExcludedTags(tag(&author_key)),
            ),
        ];
        let matches = |elements: &[FilterElement]| {
            let filter = Filter::new(elements).unwrap();
            assert_eq!(filter.elements(), elements);
            filter.matches(&record, Timestamp(200))
        };
        for (matching, non_matching) in &cases {
            assert!(matches(from_ref(matching)), "{matching:?}");
            assert!(!matches(from_ref(non_matching)), "{non_matching:?}");
        }
        let all: Vec<_> = cases.iter().map(|(matching, _)| matching.clone()).collect();
        assert!(matches(&all) && matches(&[]));
        // The filter has two `IncludedTags` conditions. The record meets only one of them, so it
        // does not match.
        assert!(!matches(&[
            FilterElement::IncludedTags(tag(&author_key)),
            FilterElement::IncludedTags(tag(&other))
        ]));
    }

    #[test]
    fn duplicate_unique_element_keeps_first() {
        let [first, second] =
            [FilterElement::Since(Timestamp(1)), FilterElement::Since(Timestamp(2))];
        let filter = Filter::new(&[first.clone(), second]).unwrap();
        assert_eq!(filter.elements(), [first]);
    }

    #[test]
    fn malformed_filter_is_rejected() {
        let valid = Filter::new(&[FilterElement::Since(Timestamp(1))]).unwrap().bytes().to_vec();
        // Corrupt one byte of the encoded filter at a time. The cases are: wrong total length,
        // element of length zero, element that is too long, unknown element type, and truncated
        // public key.
        for (offset, byte) in [(0, 16), (9, 0), (9, 3), (8, 7), (8, 1)] {
            let mut invalid = valid.clone();
            invalid[offset] = byte;
            assert_eq!(Filter::parse(invalid.into()).err(), Some(MalformedMessage), "{offset}");
        }
        assert_eq!(
            Filter::new(&[FilterElement::Authors(vec![PublicKey([0; 32]); 64])]),
            Err(MalformedMessage)
        );
        assert!(Filter::new(&[FilterElement::Authors(vec![PublicKey([0; 32]); 63])]).is_ok());
    }

    /// Returns tags of four bytes with these types.
    fn tiny_tags(types: &[u8]) -> Vec<u8> {
        types.iter().flat_map(|kind| [4, 0, *kind, 1]).collect()
    }

    proptest! {
        #[test]
        fn matcher_agrees_with_naive_tag_matching(
            record_tags in proptest::collection::vec(0..8_u8, 0..6),
            conditions in proptest::collection::vec(
                (any::<bool>(), proptest::collection::vec(0..8_u8, 0..4)),
                0..4,
            ),
        ) {
            let author = SecretKey::new(&[1; 32]);
            let draft = RecordDraft {
                kind: Kind::MICROBLOG_ROOT,
                nonce: [0; 8],
                author: author.public_key(),
                timestamp: Timestamp(1),
                is_from_author: false,
                tags: &tiny_tags(&record_tags),
                payload: &[],
            };
            let element = |(is_included, types): &(bool, Vec<u8>)| match is_included {
                true => FilterElement::IncludedTags(tiny_tags(types).into()),
                false => FilterElement::ExcludedTags(tiny_tags(types).into()),
            };
            let filter = Filter::new(&conditions.iter().map(element).collect::<Vec<_>>()).unwrap();
            let expected = conditions.iter().all(|(is_included, types)| {
                types.iter().any(|kind| record_tags.contains(kind)) == *is_included
            });
            prop_assert_eq!(filter.matches(&draft.sign(&author).unwrap(), Timestamp(1)), expected);
        }

        #[test]
        fn arbitrary_input_is_rejected_or_round_trips(mut noise in proptest::collection::vec(any::<u8>(), 8..200)) {
            noise.truncate(noise.len() / 8 * 8);
            let length = u16::try_from(noise.len()).unwrap();
            noise[..2].copy_from_slice(&length.to_le_bytes());
            if let Ok(filter) = Filter::parse(noise.into()) {
                // A parsed filter must survive being encoded and parsed again.
                let reparsed = Filter::new(filter.elements()).unwrap();
                prop_assert_eq!(reparsed.elements(), filter.elements());
            }
        }
    }
}
