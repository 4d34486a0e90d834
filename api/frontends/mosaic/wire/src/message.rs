//! The messages that Mosaic clients and servers exchange over a stream.
//!
//! Each message starts with an 8-byte header: the type (1 byte), a type-specific detail (1 byte),
//! the query id (2 bytes) and the total length (4 bytes, little-endian).

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use crate::{
    BootstrapKind, Cursor, Filter, InboxRequest, MAX_BOOTSTRAP_BYTES, MAX_FILTER_BYTES,
    MAX_RECORD_BYTES, MalformedMessage, PublicKey, Reference, array_at, parse_items,
};

/// Major version of the protocol. It is expected to change, so only this module depends on its
/// value.
pub const VERSION: u8 = 0;
/// Size of the header at the start of every message.
pub const HEADER_BYTES: usize = 8;
/// Maximum number of references in one `Get` request.
pub const MAX_REFERENCES: usize = 1000;
/// Maximum size of a blob.
pub const MAX_BLOB_BYTES: usize = 16 * 1024 * 1024;
/// Maximum number of application ids in a `Hello` message.
const MAX_APPLICATIONS: usize = 1000;
/// Size of the result limit field that precedes a filter.
const LIMIT_BYTES: usize = 8;

/// A client-chosen id that matches responses to a query.
pub type QueryId = [u8; 2];

/// A status code in a server response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ResultCode(pub u8);

impl ResultCode {
    /// The request succeeded.
    pub const SUCCESS: Self = Self(1);
    /// The server accepted the record.
    pub const ACCEPTED: Self = Self(2);
    /// The server already has the record.
    pub const DUPLICATE: Self = Self(3);
    /// An ephemeral record had no subscribers.
    pub const NO_CONSUMERS: Self = Self(4);
    /// The requested record, blob or DHT entry was not found.
    pub const NOT_FOUND: Self = Self(16);
    /// The client must authenticate with a key.
    pub const REQUIRES_AUTHENTICATION: Self = Self(32);
    /// The client's key is not authorized for this request.
    pub const UNAUTHORIZED: Self = Self(33);
    /// The request is malformed or invalid.
    pub const INVALID: Self = Self(36);
    /// The query's filter is too broad, so the server will not run the query.
    pub const TOO_OPEN: Self = Self(37);
    /// The request or its content is too large.
    pub const TOO_LARGE: Self = Self(38);
    /// The client exceeded a rate limit.
    pub const TOO_FAST: Self = Self(39);
    /// The key is banned temporarily. Heliograph sends this code while the key's quota is used up.
    pub const TEMPORARILY_BANNED_KEY: Self = Self(50);
    /// The key is banned from this server.
    pub const BANNED_KEY: Self = Self(51);
    /// The server is shutting down.
    pub const SHUTTING_DOWN: Self = Self(64);
    /// The server failed temporarily. The client may retry.
    pub const TEMPORARY_ERROR: Self = Self(65);
    /// The server cannot perform the request, and retrying will not help.
    pub const PERSISTENT_ERROR: Self = Self(66);
}

/// The 8-byte header of a Mosaic message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MessageHeader {
    kind: u8,
    detail: u8,
    query: QueryId,
    length: u32,
}

impl MessageHeader {
    /// Parses a message header.
    pub fn parse(bytes: [u8; HEADER_BYTES]) -> Self {
        let [kind, detail, query_0, query_1, ..] = bytes;
        let length = u32::from_le_bytes(array_at(&bytes, 4));
        Self { kind, detail, query: [query_0, query_1], length }
    }

    /// Returns the length of the body that follows the header.
    ///
    /// # Errors
    /// Returns [`MalformedMessage`] if the length is out of range for this message type.
    pub fn body_len(&self) -> Result<usize, MalformedMessage> {
        // The body of an unknown message is never read, so it must be empty.
        let (min, max) = self.body_limits().unwrap_or_default();
        let body =
            usize::try_from(self.length).ok().and_then(|total| total.checked_sub(HEADER_BYTES));
        body.filter(|body| (min..=max).contains(body)).ok_or(MalformedMessage)
    }

    /// Returns the query id of a `Get`, `Query` or `Subscribe` message, or `None` for other types.
    pub fn query(&self) -> Option<QueryId> {
        let is_query = [MosaicMessage::GET, MosaicMessage::QUERY, MosaicMessage::SUBSCRIBE]
            .contains(&self.kind);
        is_query.then_some(self.query)
    }

    /// Returns the header of a successful `BlobResult`. The caller must follow it with the hash and
    /// `blob_len` bytes of content.
    ///
    /// # Panics
    /// Panics if the total length does not fit in a `u32`.
    pub fn for_blob_result(blob_len: usize) -> [u8; HEADER_BYTES] {
        let length =
            u32::try_from(HEADER_BYTES + 32 + blob_len).expect("blobs are much smaller than 4 GiB");
        let [a, b, c, d] = length.to_le_bytes();
        [MosaicMessage::BLOB_RESULT, ResultCode::SUCCESS.0, 0, 0, a, b, c, d]
    }

    /// Returns `true` if this is a blob submission, whose body should be streamed instead of
    /// buffered.
    pub fn is_blob_submission(&self) -> bool {
        self.kind == MosaicMessage::BLOB_SUBMISSION
    }

    /// Returns `true` if the message type is supported. Unknown types get an `Unrecognized`
    /// response.
    pub fn is_known(&self) -> bool {
        self.body_limits().is_some()
    }

    /// Returns the minimum and maximum length of the body, or `None` for an unknown message type.
    fn body_limits(&self) -> Option<(usize, usize)> {
        Some(match self.kind {
            MosaicMessage::HELLO | MosaicMessage::HELLO_ACK => (0, 4 * MAX_APPLICATIONS),
            MosaicMessage::GET => (0, 48 * MAX_REFERENCES),
            MosaicMessage::QUERY | MosaicMessage::SUBSCRIBE => {
                (LIMIT_BYTES, LIMIT_BYTES + MAX_FILTER_BYTES)
            }
            MosaicMessage::SUBMISSION | MosaicMessage::RECORD => (0, MAX_RECORD_BYTES),
            MosaicMessage::SUBMISSION_RESULT
            | MosaicMessage::BLOB_SUBMISSION_RESULT
            | MosaicMessage::BLOB_GET
            | MosaicMessage::BLOCKED_SENDERS_GET
            | MosaicMessage::DHT_LOOKUP => (32, 32),
            MosaicMessage::BLOCKED_SENDERS => (0, 32 * InboxRequest::MAX_BLOCKED_SENDERS),
            MosaicMessage::DHT_RESPONSE => (0, MAX_BOOTSTRAP_BYTES),
            MosaicMessage::BLOB_SUBMISSION | MosaicMessage::BLOB_RESULT => {
                (32, 32 + MAX_BLOB_BYTES)
            }
            MosaicMessage::HELLO_AUTH => (64, 64),
            MosaicMessage::CONTINUATION => (Cursor::BYTES, Cursor::BYTES),
            MosaicMessage::UNSUBSCRIBE
            | MosaicMessage::LOCALLY_COMPLETE
            | MosaicMessage::QUERY_CLOSED
            | MosaicMessage::CLOSING
            | MosaicMessage::UNRECOGNIZED => (0, 0),
            _ => return None,
        })
    }
}

/// A Mosaic protocol message. Client messages are listed first, then server messages.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MosaicMessage {
    /// The client's greeting, with its highest protocol version and the application ids that it
    /// wants to use.
    Hello(u8, Vec<u32>),
    /// Authenticates a WebSocket client. Holds the client's signature of a nonce from the server,
    /// which proves that the client owns its key.
    HelloAuth([u8; 64]),
    /// Requests records by id or address.
    Get(QueryId, Vec<Reference>),
    /// Requests stored records that match a filter, newest first, up to a limit. A limit of 0 means
    /// unlimited.
    Query(QueryId, u16, Filter),
    /// Requests stored records that match a filter, and then new matching records as they arrive.
    Subscribe(QueryId, u16, Filter),
    /// Cancels a subscription.
    Unsubscribe(QueryId),
    /// Publishes a record.
    Submission(Bytes),
    /// Uploads a blob with its BLAKE3 hash.
    BlobSubmission([u8; 32], Bytes),
    /// Requests the blob with this hash.
    BlobGet([u8; 32]),
    /// Looks up a user's servers or a server's addresses in the DHT.
    DhtLookup(BootstrapKind, PublicKey),
    /// Requests the senders that this user has blocked. This message is a Heliograph extension.
    BlockedSendersGet(PublicKey),
    /// The server's response to `Hello`, with its protocol version and the requested applications
    /// that it supports.
    HelloAck(ResultCode, u8, Vec<u32>),
    /// A record that matches a query.
    Record(QueryId, Bytes),
    /// Marks the end of the stored results. Later records in this subscription are new.
    LocallyComplete(QueryId),
    /// Tells the client where to continue a query that stopped before the last record. Sent only if
    /// the filter has an [`After`](crate::FilterElement::After) element. This message is a
    /// Heliograph extension.
    Continuation(QueryId, Cursor),
    /// Ends a query or subscription.
    QueryClosed(QueryId, ResultCode),
    /// The result of a record submission, with the first 32 bytes of the record's id.
    SubmissionResult(ResultCode, [u8; 32]),
    /// The result of a blob upload, with the blob's hash.
    BlobSubmissionResult(ResultCode, [u8; 32]),
    /// The response to `BlobGet`: a result code, the hash and, on success, the content.
    BlobResult(ResultCode, [u8; 32], Bytes),
    /// The response to `DhtLookup`: a result code and, on success, the bootstrap text.
    DhtResponse(ResultCode, Bytes),
    /// The response to `BlockedSendersGet`: a result code and, on success, the senders.
    BlockedSenders(ResultCode, Vec<PublicKey>),
    /// Announces that the connection is closing, with the reason.
    Closing(ResultCode),
    /// The server does not recognize the client's message type.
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
    const BLOCKED_SENDERS_GET: u8 = 0x40;
    const RECORD: u8 = 0x80;
    const LOCALLY_COMPLETE: u8 = 0x81;
    const QUERY_CLOSED: u8 = 0x82;
    const SUBMISSION_RESULT: u8 = 0x83;
    const DHT_RESPONSE: u8 = 0x84;
    const BLOB_SUBMISSION_RESULT: u8 = 0x85;
    const BLOB_RESULT: u8 = 0x86;
    const HELLO_ACK: u8 = 0x90;
    const CONTINUATION: u8 = 0xc0;
    const BLOCKED_SENDERS: u8 = 0xc1;
    const UNRECOGNIZED: u8 = 0xf0;
    const CLOSING: u8 = 0xfe;

    /// Parses a message from its header and complete body.
    ///
    /// # Errors
    /// Returns [`MalformedMessage`] if the type is unknown or the body is invalid.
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
            Self::BLOCKED_SENDERS_GET => Self::BlockedSendersGet(PublicKey(array_at(&body, 0))),
            Self::BLOCKED_SENDERS => Self::BlockedSenders(code, parse_items(&body, PublicKey)?),
            Self::BLOB_SUBMISSION_RESULT => Self::BlobSubmissionResult(code, array_at(&body, 0)),
            Self::BLOB_RESULT => Self::BlobResult(code, array_at(&body, 0), body.slice(32..)),
            Self::HELLO_ACK => {
                Self::HelloAck(code, query[1], parse_items(&body, u32::from_le_bytes)?)
            }
            Self::RECORD => Self::Record(query, body),
            Self::LOCALLY_COMPLETE => Self::LocallyComplete(query),
            Self::CONTINUATION => Self::Continuation(query, Cursor(array_at(&body, 0))),
            Self::QUERY_CLOSED => Self::QueryClosed(query, code),
            Self::SUBMISSION_RESULT => Self::SubmissionResult(code, array_at(&body, 0)),
            Self::CLOSING => Self::Closing(code),
            Self::UNRECOGNIZED => Self::Unrecognized,
            _ => return Err(MalformedMessage),
        })
    }

    /// Appends the encoded message to `out`.
    pub fn encode(&self, out: &mut BytesMut) {
        const NONE: QueryId = [0; 2];
        let encode_limit = |limit: &u16| u64::from(*limit).to_le_bytes();
        let encode_applications =
            |ids: &[u32]| -> Vec<u8> { ids.iter().flat_map(|id| id.to_le_bytes()).collect() };
        let mut put = |kind: u8, detail: u8, query: QueryId, body: &[&[u8]]| {
            let length = HEADER_BYTES + body.iter().map(|part| part.len()).sum::<usize>();
            out.reserve(length);
            out.extend_from_slice(&[kind, detail, query[0], query[1]]);
            out.put_u32_le(u32::try_from(length).expect("messages are much smaller than 4 GiB"));
            body.iter().for_each(|part| out.extend_from_slice(part));
        };
        match self {
            Self::Hello(version, applications) => {
                put(Self::HELLO, 0, [0, *version], &[&encode_applications(applications)]);
            }
            Self::HelloAuth(signature) => put(Self::HELLO_AUTH, 0, NONE, &[signature]),
            Self::Get(query, references) => {
                let references: Vec<_> = references.iter().map(|it| &it.0[..]).collect();
                put(Self::GET, 0, *query, &references);
            }
            Self::Query(query, limit, filter) => {
                put(Self::QUERY, 0, *query, &[&encode_limit(limit), filter.bytes()]);
            }
            Self::Subscribe(query, limit, filter) => {
                put(Self::SUBSCRIBE, 0, *query, &[&encode_limit(limit), filter.bytes()]);
            }
            Self::Unsubscribe(query) => put(Self::UNSUBSCRIBE, 0, *query, &[]),
            Self::Submission(record) => put(Self::SUBMISSION, 0, NONE, &[record]),
            Self::BlobSubmission(hash, blob) => put(Self::BLOB_SUBMISSION, 0, NONE, &[hash, blob]),
            Self::BlobGet(hash) => put(Self::BLOB_GET, 0, NONE, &[hash]),
            Self::DhtLookup(bootstrap_kind, key) => {
                let is_server = *bootstrap_kind == BootstrapKind::Server;
                put(Self::DHT_LOOKUP, is_server.into(), NONE, &[&key.0]);
            }
            Self::DhtResponse(code, text) => put(Self::DHT_RESPONSE, code.0, NONE, &[text]),
            Self::BlockedSendersGet(user) => put(Self::BLOCKED_SENDERS_GET, 0, NONE, &[&user.0]),
            Self::BlockedSenders(code, keys) => {
                let keys: Vec<_> = keys.iter().map(|key| &key.0[..]).collect();
                put(Self::BLOCKED_SENDERS, code.0, NONE, &keys);
            }
            Self::BlobSubmissionResult(code, hash) => {
                put(Self::BLOB_SUBMISSION_RESULT, code.0, NONE, &[hash]);
            }
            Self::BlobResult(code, hash, blob) => {
                put(Self::BLOB_RESULT, code.0, NONE, &[hash, blob])
            }
            Self::HelloAck(code, version, applications) => {
                put(Self::HELLO_ACK, code.0, [0, *version], &[&encode_applications(applications)]);
            }
            Self::Record(query, record) => put(Self::RECORD, 0, *query, &[record]),
            Self::LocallyComplete(query) => put(Self::LOCALLY_COMPLETE, 0, *query, &[]),
            Self::Continuation(query, cursor) => put(Self::CONTINUATION, 0, *query, &[&cursor.0]),
            Self::QueryClosed(query, code) => put(Self::QUERY_CLOSED, code.0, *query, &[]),
            Self::SubmissionResult(code, id) => put(Self::SUBMISSION_RESULT, code.0, NONE, &[id]),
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
                0x01_u8, 0x02, 0x03, 0x04, 0x05, 0x06, 0x07, 0x08, 0x10, 0x11, 0x40, 0x80, 0x81, 0x82, 0x83, 0x84, 0x85, 0x86, 0x90, 0xc0, 0xc1, 0xf0, 0xfe, 0x77,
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
