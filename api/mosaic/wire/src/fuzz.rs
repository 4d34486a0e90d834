//! What fuzzers feed: any bytes as a client would send them. `fuzz/` runs this under libFuzzer, the test below on a kept
//! corpus.

use std::sync::LazyLock;

use bytes::{Bytes, BytesMut};

use crate::{
    Bootstrap, Draft, HEAD_BYTES, Head, Kind, Message, Record, SecretKey, Tag, Timestamp, Used,
    part, read_places, subkeys,
};

/// One that filters look at.
static RECORD: LazyLock<Record> = LazyLock::new(|| {
    let key = SecretKey::new(&[1; 32]);
    let draft = Draft {
        kind: Kind::MICROBLOG_ROOT,
        nonce: [0; 8],
        author: key.public(),
        timestamp: Timestamp(1),
        is_from_author: false,
        tags: &Tag::notify(&key.public()),
        payload: b"hello",
    };
    draft.sign(&key).expect("it is a record")
});

/// Whatever is read is written so that it is read again, and nothing that comes does harm.
pub fn messages(input: &[u8]) {
    let mut rest = Bytes::copy_from_slice(input);
    while rest.len() >= HEAD_BYTES {
        let head = Head::read(part(&rest.split_to(HEAD_BYTES), 0));
        let Ok(length) = head.body_bytes() else { return };
        if length > rest.len() {
            return;
        }
        let Ok(message) = Message::read(head, rest.split_to(length)) else { continue };
        let mut written = BytesMut::new();
        message.write(&mut written);
        let again = Head::read(part(&written.split_to(HEAD_BYTES), 0));
        assert_eq!(Message::read(again, written.freeze()), Ok(message.clone()));
        look_at(&message);
    }
}

fn look_at(message: &Message) {
    // Nobody gets past the signature by chance.
    let read = |bytes: &Bytes| Record::read(bytes.clone()).ok();
    if let Message::Submission(record) = message
        && let Some(record) = read(record)
    {
        let _ =
            (Record::verify(record.bytes().clone()), subkeys(&record), crate::attested(&record, 1));
        let _ = Bootstrap::read(record.author(), record.payload());
        let _ = (record.payload(), record.tags().filter_map(Tag::notified).count());
    }
    if let Message::DhtResponse(_, text) = message
        && let Ok(text) = str::from_utf8(text)
    {
        let _ = (Used::read(text), read_places(text));
    }
    if let Message::Query(_, _, filter) = message {
        let _ = filter.matches(&RECORD, Timestamp::default());
    }
}

#[cfg(test)]
#[path = "../../../../fuzz/corpus.rs"]
mod corpus;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corpus_of_mosaic_passes() {
        corpus::run("mosaic", messages);
    }
}
