//! What clients and servers say over a stream: the messages called L9 in our notes, which begin with eight bytes: the type,
//! a detail of it, two bytes by which a client tells its queries apart, and the length of all of it, the lowest byte first.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use crate::{
    BootstrapKind, Filter, MAX_BOOTSTRAP_BYTES, MAX_FILTER_BYTES, MAX_RECORD_BYTES,
    MalformedMessage, PublicKey, Reference, array_at, parse_items,
};

/// The major version of the protocol. It will change: nothing else knows it.
pub const VERSION: u8 = 0;
/// What each message begins with.
pub const HEADER_BYTES: usize = 8;
/// References in one request.
pub const MAX_REFERENCES: usize = 1000;
/// The largest blob.
pub const MAX_BLOB_BYTES: usize = 16 * 1024 * 1024;
/// Applications that a client may name.
const MAX_APPLICATIONS: usize = 1000;
/// Before a filter: how many records are wanted.
const LIMIT_BYTES: usize = 8;

/// By which a client tells its queries apart.
pub type QueryId = [u8; 2];

/// How something went.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ResultCode(pub u8);

impl ResultCode {
    /// It went well.
    pub const SUCCESS: Self = Self(1);
    /// A record is kept.
    pub const ACCEPTED: Self = Self(2);
    /// It was there already.
    pub const DUPLICATE: Self = Self(3);
    /// Nobody listens for a record that is not kept.
    pub const NO_CONSUMERS: Self = Self(4);
    /// There is nothing of it.
    pub const NOT_FOUND: Self = Self(16);
    /// It is for somebody who has shown a key.
    pub const REQUIRES_AUTHENTICATION: Self = Self(32);
    /// It is for others.
    pub const UNAUTHORIZED: Self = Self(33);
    /// It cannot be read, or is wrong in itself.
    pub const INVALID: Self = Self(36);
    /// It asks for too much at once.
    pub const TOO_OPEN: Self = Self(37);
    /// It is too large.
    pub const TOO_LARGE: Self = Self(38);
    /// It comes too often.
    pub const TOO_FAST: Self = Self(39);
    /// Nothing is taken of this key any more.
    pub const BANNED_KEY: Self = Self(51);
    /// The server goes away.
    pub const SHUTTING_DOWN: Self = Self(64);
    /// The server cannot do it now.
    pub const TEMPORARY_ERROR: Self = Self(65);
    /// The server does not do that.
    pub const PERSISTENT_ERROR: Self = Self(66);
}

/// What a message begins with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MessageHeader {
    kind: u8,
    detail: u8,
    query: QueryId,
    length: u32,
}

impl MessageHeader {
    /// Reads it.
    pub fn parse(bytes: [u8; HEADER_BYTES]) -> Self {
        let [kind, detail, query_0, query_1, ..] = bytes;
        Self {
            kind,
            detail,
            query: [query_0, query_1],
            length: u32::from_le_bytes(array_at(&bytes, 4)),
        }
    }

    /// How many bytes follow, of which nothing was read yet.
    ///
    /// # Errors
    /// Where no message of this type is so short or long.
    pub fn body_len(&self) -> Result<usize, MalformedMessage> {
        let (min, max) = match self.kind {
            MosaicMessage::HELLO | MosaicMessage::HELLO_ACK => (0, 4 * MAX_APPLICATIONS),
            MosaicMessage::GET => (0, 48 * MAX_REFERENCES),
            MosaicMessage::QUERY | MosaicMessage::SUBSCRIBE => {
                (LIMIT_BYTES, LIMIT_BYTES + MAX_FILTER_BYTES)
            }
            MosaicMessage::SUBMISSION | MosaicMessage::RECORD => (0, MAX_RECORD_BYTES),
            MosaicMessage::SUBMISSION_RESULT
            | MosaicMessage::BLOB_SUBMISSION_RESULT
            | MosaicMessage::BLOB_GET
            | MosaicMessage::DHT_LOOKUP => (32, 32),
            MosaicMessage::DHT_RESPONSE => (0, MAX_BOOTSTRAP_BYTES),
            MosaicMessage::BLOB_SUBMISSION | MosaicMessage::BLOB_RESULT => {
                (32, 32 + MAX_BLOB_BYTES)
            }
            MosaicMessage::HELLO_AUTH => (64, 64),
            // Nobody reads what they do not know.
            _ => (0, 0),
        };
        let body =
            usize::try_from(self.length).ok().and_then(|total| total.checked_sub(HEADER_BYTES));
        body.filter(|body| (min..=max).contains(body)).ok_or(MalformedMessage)
    }

    /// The query that it asks for; `None` where it is about something else.
    pub fn query(&self) -> Option<QueryId> {
        let is_query = [MosaicMessage::GET, MosaicMessage::QUERY, MosaicMessage::SUBSCRIBE]
            .contains(&self.kind);
        is_query.then_some(self.query)
    }

    /// What a blob's result begins with whose content of so many bytes follows, after its hash.
    ///
    /// # Panics
    /// When no blob is as large.
    pub fn for_blob_result(blob_len: usize) -> [u8; HEADER_BYTES] {
        let length =
            u32::try_from(HEADER_BYTES + 32 + blob_len).expect("blobs are bounded far below");
        let [a, b, c, d] = length.to_le_bytes();
        [MosaicMessage::BLOB_RESULT, ResultCode::SUCCESS.0, 0, 0, a, b, c, d]
    }

    /// Whether it brings a blob: those are not read as a whole.
    pub fn is_blob_submission(&self) -> bool {
        self.kind == MosaicMessage::BLOB_SUBMISSION
    }

    /// Whether anybody here knows such messages: else the other side is told so.
    pub fn is_known(&self) -> bool {
        matches!(
            self.kind,
            MosaicMessage::HELLO
                | MosaicMessage::HELLO_AUTH
                | MosaicMessage::GET
                | MosaicMessage::QUERY
                | MosaicMessage::SUBSCRIBE
                | MosaicMessage::UNSUBSCRIBE
                | MosaicMessage::SUBMISSION
                | MosaicMessage::BLOB_SUBMISSION
                | MosaicMessage::BLOB_GET
                | MosaicMessage::DHT_LOOKUP
                | MosaicMessage::DHT_RESPONSE
                | MosaicMessage::BLOB_SUBMISSION_RESULT
                | MosaicMessage::BLOB_RESULT
                | MosaicMessage::HELLO_ACK
                | MosaicMessage::RECORD
                | MosaicMessage::LOCALLY_COMPLETE
                | MosaicMessage::QUERY_CLOSED
                | MosaicMessage::SUBMISSION_RESULT
                | MosaicMessage::CLOSING
                | MosaicMessage::UNRECOGNIZED
        )
    }
}

/// A message. First those of clients, then those of servers.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MosaicMessage {
    /// A client introduces itself, with the highest version that it speaks and the applications that it is interested in.
    Hello(u8, Vec<u32>),
    /// Over WebSocket it shows by a signature of the server's nonce that it has the key that it named.
    HelloAuth([u8; 64]),
    /// It wants these records.
    Get(QueryId, Vec<Reference>),
    /// It wants what is there, the newest first, at most so many; all of it for 0.
    Query(QueryId, u16, Filter),
    /// The same, and what comes later.
    Subscribe(QueryId, u16, Filter),
    /// It wants no more of that.
    Unsubscribe(QueryId),
    /// It publishes a record.
    Submission(Bytes),
    /// It publishes a blob that has this hash (BLAKE3).
    BlobSubmission([u8; 32], Bytes),
    /// It wants the blob that has this hash.
    BlobGet([u8; 32]),
    /// It wants to know which servers that user has, or where that server is.
    DhtLookup(BootstrapKind, PublicKey),
    /// The server speaks this version, and serves these of the applications.
    HelloAck(ResultCode, u8, Vec<u32>),
    /// One of the records that were asked for.
    Record(QueryId, Bytes),
    /// Those that were there were sent; what follows is new.
    LocallyComplete(QueryId),
    /// Nothing more comes.
    QueryClosed(QueryId, ResultCode),
    /// What became of the record whose id begins so.
    SubmissionResult(ResultCode, [u8; 32]),
    /// What became of the blob that has this hash.
    BlobSubmissionResult(ResultCode, [u8; 32]),
    /// The blob that has this hash, or why there is none.
    BlobResult(ResultCode, [u8; 32], Bytes),
    /// What stands in the DHT, or why there is nothing.
    DhtResponse(ResultCode, Bytes),
    /// The connection ends, and why.
    Closing(ResultCode),
    /// The server does not know what the client wants.
    Unrecognized,
}

impl MosaicMessage {
    const GET: u8 = 0x01;
    const QUERY: u8 = 0x02;
    const SUBSCRIBE: u8 = 0x03;
    const UNSUBSCRIBE: u8 = 0x04;
    const SUBMISSION: u8 = 0x05;
    const DHT_LOOKUP: u8 = 0x06;
    const BLOB_SUBMISSION: u8 = 0x07;
    const BLOB_GET: u8 = 0x08;
    const HELLO: u8 = 0x10;
    const HELLO_AUTH: u8 = 0x11;
    const RECORD: u8 = 0x80;
    const LOCALLY_COMPLETE: u8 = 0x81;
    const QUERY_CLOSED: u8 = 0x82;
    const SUBMISSION_RESULT: u8 = 0x83;
    const DHT_RESPONSE: u8 = 0x84;
    const BLOB_SUBMISSION_RESULT: u8 = 0x85;
    const BLOB_RESULT: u8 = 0x86;
    const HELLO_ACK: u8 = 0x90;
    const UNRECOGNIZED: u8 = 0xf0;
    const CLOSING: u8 = 0xfe;

    /// Reads a message whose body is there.
    ///
    /// # Errors
    /// Where it is none.
    pub fn parse(header: MessageHeader, mut body: Bytes) -> Result<Self, MalformedMessage> {
        if header.body_len()? != body.len() {
            return Err(MalformedMessage);
        }
        let MessageHeader { kind, detail, query, .. } = header;
        let code = ResultCode(detail);
        Ok(match kind {
            Self::HELLO => Self::Hello(query[1], parse_items(&body, u32::from_le_bytes)?),
            Self::HELLO_AUTH => Self::HelloAuth(array_at(&body, 0)),
            Self::GET => Self::Get(query, parse_items(&body, Reference)?),
            Self::QUERY | Self::SUBSCRIBE => {
                let limit = body.get_u16_le();
                body.advance(LIMIT_BYTES - 2);
                let filter = Filter::parse(body)?;
                match kind {
                    Self::QUERY => Self::Query(query, limit, filter),
                    _ => Self::Subscribe(query, limit, filter),
                }
            }
            Self::UNSUBSCRIBE => Self::Unsubscribe(query),
            Self::SUBMISSION => Self::Submission(body),
            Self::BLOB_SUBMISSION => Self::BlobSubmission(array_at(&body, 0), body.slice(32..)),
            Self::BLOB_GET => Self::BlobGet(array_at(&body, 0)),
            Self::DHT_LOOKUP => {
                let bootstrap_kind = match detail {
                    0 => BootstrapKind::User,
                    1 => BootstrapKind::Server,
                    _ => return Err(MalformedMessage),
                };
                Self::DhtLookup(bootstrap_kind, PublicKey(array_at(&body, 0)))
            }
            Self::DHT_RESPONSE => Self::DhtResponse(code, body),
            Self::BLOB_SUBMISSION_RESULT => Self::BlobSubmissionResult(code, array_at(&body, 0)),
            Self::BLOB_RESULT => Self::BlobResult(code, array_at(&body, 0), body.slice(32..)),
            Self::HELLO_ACK => {
                Self::HelloAck(code, query[1], parse_items(&body, u32::from_le_bytes)?)
            }
            Self::RECORD => Self::Record(query, body),
            Self::LOCALLY_COMPLETE => Self::LocallyComplete(query),
            Self::QUERY_CLOSED => Self::QueryClosed(query, code),
            Self::SUBMISSION_RESULT => Self::SubmissionResult(code, array_at(&body, 0)),
            Self::CLOSING => Self::Closing(code),
            Self::UNRECOGNIZED => Self::Unrecognized,
            _ => return Err(MalformedMessage),
        })
    }

    /// Writes it.
    pub fn encode(&self, out: &mut BytesMut) {
        const NONE: QueryId = [0; 2];
        let encode_limit = |limit: &u16| u64::from(*limit).to_le_bytes();
        let encode_applications =
            |ids: &[u32]| -> Vec<u8> { ids.iter().flat_map(|id| id.to_le_bytes()).collect() };
        let mut put = |kind: u8, detail: u8, query: QueryId, body: &[&[u8]]| {
            let length = HEADER_BYTES + body.iter().map(|part| part.len()).sum::<usize>();
            out.reserve(length);
            out.extend_from_slice(&[kind, detail, query[0], query[1]]);
            out.put_u32_le(u32::try_from(length).expect("messages are bounded far below"));
            body.iter().for_each(|part| out.extend_from_slice(part));
        };
        match self {
            Self::Hello(version, applications) => {
                put(Self::HELLO, 0, [0, *version], &[&encode_applications(applications)]);
            }
            Self::HelloAuth(signature) => put(Self::HELLO_AUTH, 0, NONE, &[signature]),
            Self::Get(query, references) => {
                let references: Vec<u8> =
                    references.iter().flat_map(|reference| reference.0).collect();
                put(Self::GET, 0, *query, &[&references]);
            }
            Self::Query(query, limit, filter) => {
                put(Self::QUERY, 0, *query, &[&encode_limit(limit), filter.bytes()]);
            }
            Self::Subscribe(query, limit, filter) => {
                put(Self::SUBSCRIBE, 0, *query, &[&encode_limit(limit), filter.bytes()]);
            }
            Self::Unsubscribe(query) => put(Self::UNSUBSCRIBE, 0, *query, &[]),
            Self::Submission(record) => put(Self::SUBMISSION, 0, NONE, &[record]),
            Self::BlobSubmission(hash, blob) => {
                put(Self::BLOB_SUBMISSION, 0, NONE, &[hash, blob]);
            }
            Self::BlobGet(hash) => put(Self::BLOB_GET, 0, NONE, &[hash]),
            Self::DhtLookup(bootstrap_kind, key) => {
                put(
                    Self::DHT_LOOKUP,
                    u8::from(*bootstrap_kind == BootstrapKind::Server),
                    NONE,
                    &[&key.0],
                );
            }
            Self::DhtResponse(code, text) => {
                put(Self::DHT_RESPONSE, code.0, NONE, &[text]);
            }
            Self::BlobSubmissionResult(code, hash) => {
                put(Self::BLOB_SUBMISSION_RESULT, code.0, NONE, &[hash]);
            }
            Self::BlobResult(code, hash, blob) => {
                put(Self::BLOB_RESULT, code.0, NONE, &[hash, blob]);
            }
            Self::HelloAck(code, version, applications) => {
                put(Self::HELLO_ACK, code.0, [0, *version], &[&encode_applications(applications)]);
            }
            Self::Record(query, record) => put(Self::RECORD, 0, *query, &[record]),
            Self::LocallyComplete(query) => put(Self::LOCALLY_COMPLETE, 0, *query, &[]),
            Self::QueryClosed(query, code) => {
                put(Self::QUERY_CLOSED, code.0, *query, &[]);
            }
            Self::SubmissionResult(code, id) => {
                put(Self::SUBMISSION_RESULT, code.0, NONE, &[id]);
            }
            Self::Closing(code) => put(Self::CLOSING, code.0, NONE, &[]),
            Self::Unrecognized => put(Self::UNRECOGNIZED, 0, NONE, &[]),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn parsed_message_round_trips(
            kind in proptest::sample::select(&[
                0x01_u8, 0x02, 0x03, 0x04, 0x05, 0x06, 0x07, 0x08, 0x10, 0x11, 0x80, 0x81, 0x82, 0x83, 0x84, 0x85, 0x86, 0x90, 0xf0, 0xfe, 0x77,
            ][..]),
            input in proptest::collection::vec(any::<u8>(), 0..200),
        ) {
            let length = u32::try_from(HEADER_BYTES + input.len()).unwrap().to_le_bytes();
            let [a, b, c, d] = length;
            let header = MessageHeader::parse([kind, 1, 0, 0, a, b, c, d]);
            if let Ok(message) = MosaicMessage::parse(header, input.clone().into()) {
                let mut out = BytesMut::new();
                message.encode(&mut out);
                let reparsed = MessageHeader::parse(array_at(&out, 0));
                prop_assert_eq!(reparsed.body_len(), Ok(out.len() - HEADER_BYTES));
                let body = out.split_off(HEADER_BYTES).freeze();
                prop_assert_eq!(MosaicMessage::parse(reparsed, body), Ok(message));
            }
        }
    }

    #[test]
    fn body_length_is_bounded_by_message_type() {
        let body = |kind: u8, length: u32| {
            let [a, b, c, d] = length.to_le_bytes();
            MessageHeader::parse([kind, 0, 0, 0, a, b, c, d]).body_len()
        };
        assert_eq!(body(0x05, 8 + (1 << 20)), Ok(1 << 20));
        for (kind, length) in
            [(0x05, 9 + (1 << 20)), (0x05, 7), (0x04, 9), (0x01, u32::MAX), (0x02, 15), (0x83, 8)]
        {
            assert_eq!(body(kind, length), Err(MalformedMessage), "{kind:x} {length}");
        }
    }
}
