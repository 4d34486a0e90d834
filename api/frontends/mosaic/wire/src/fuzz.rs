//! Fuzz target for Mosaic messages.
//!
//! The `chaos-tests/fuzz/` crate runs it under libFuzzer, and a unit test runs it on the saved corpus.

use std::sync::LazyLock;

use bytes::{Bytes, BytesMut};

use crate::{
    Bootstrap, HEADER_BYTES, Kind, MessageHeader, MosaicMessage, Record, RecordDraft, SecretKey,
    ServerUsage, Tag, Timestamp, array_at, parse_server_urls, subkeys,
};

/// A sample record to match fuzzed filters against.
static RECORD: LazyLock<Record> = LazyLock::new(|| {
    let key = SecretKey::new(&[1; 32]);
    let draft = RecordDraft {
        kind: Kind::MICROBLOG_ROOT,
        nonce: [0; 8],
        author: key.public_key(),
        timestamp: Timestamp(1),
        is_from_author: false,
        tags: &Tag::notify(&key.public_key()),
        payload: b"hello",
    };
    draft.sign(&key).expect("the sample record is valid")
});

/// Checks that arbitrary input causes no panic, and that every parsed message survives an encoding
/// round trip.
pub fn messages(input: &[u8]) {
    let mut rest = Bytes::copy_from_slice(input);
    while rest.len() >= HEADER_BYTES {
        let header = MessageHeader::parse(array_at(&rest.split_to(HEADER_BYTES), 0));
        let Ok(length) = header.body_len() else { return };
        if length > rest.len() {
            return;
        }
        let Ok(message) = MosaicMessage::parse(header, rest.split_to(length)) else { continue };
        let mut written = BytesMut::new();
        message.encode(&mut written);
        let reparsed = MessageHeader::parse(array_at(&written.split_to(HEADER_BYTES), 0));
        assert_eq!(MosaicMessage::parse(reparsed, written.freeze()), Ok(message.clone()));
        exercise(&message);
    }
}

fn exercise(message: &MosaicMessage) {
    // Parse the record without verifying its signature, because random fuzzer input never has a
    // valid one.
    let parse = |bytes: &Bytes| Record::parse(bytes.clone()).ok();
    if let MosaicMessage::Submission(record) = message
        && let Some(record) = parse(record)
    {
        let _ = (
            Record::verify(record.bytes().clone()),
            subkeys(&record),
            crate::attested_subkeys(&record, 1),
        );
        let _ = Bootstrap::from_payload(record.author(), record.payload());
        let _ = (record.payload(), record.tags().filter_map(Tag::as_notify).count());
    }
    if let MosaicMessage::DhtResponse(_, text) = message
        && let Ok(text) = str::from_utf8(text)
    {
        let _ = (ServerUsage::parse_list(text), parse_server_urls(text));
    }
    if let MosaicMessage::Query(_, _, filter) = message {
        let _ = filter.matches(&RECORD, Timestamp::default());
    }
}

#[cfg(test)]
#[path = "../../../../../chaos-tests/fuzz/corpus.rs"]
mod corpus;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mosaic_corpus_passes() {
        corpus::run("mosaic", messages);
    }
}
