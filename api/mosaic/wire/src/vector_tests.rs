//! Bytes that an independent program made and the reference implementation takes: written and
//! read here to the same ones.

use std::time::Duration;

use bytes::{Bytes, BytesMut};

use crate::{
    BootstrapKind, Filter, FilterElement, HEADER_BYTES, Kind, MessageHeader, MosaicMessage,
    PublicKey, Record, RecordDraft, Reference, ResultCode, SecretKey, ServerRole, ServerUsage, Tag,
    Timestamp, array_at,
};

const AUTHOR: &str = "mopub0tkrq8zmwb8a3m9k15csu3q17qmfgqnp9dskbrg9uq1rydpyxp7qy";
const SERVER: &str = "mopub07ir1ttte48bcp4zjychjyscicrwi1j34mtt91ptsafdbjmr8g9eo";
const READER: &str = "mopub03kj4afafdba8diu5oxd96dz6orrqt5nfgbmi473go6ju8s64z36y";
const ID: &str =
    "moref0dbscpc5y981tm9foko7ferajfi3qx4ong1qi85p1iw6ngn4xtekfrb9xrnrm9z55oyx3p9pmm4xfq";
const ADDRESS: &str =
    "moref0hzm55an6frqwyyyyyyyoyyeyd1feta67qor9dfx7kmp14xf4mi3cw3ajzhq3ero56p4eoypwb7zia";
const RECORD: &str = "186cc6b360f9e515 \
    fcb0543a5413092d72e7ea02349d53edb2ad3c230b4f8a145207ef2088bfdf7b801f96fdab5e9e57 \
    e5d7bde05e291d40 000000010001001c \
    8a88e3dd7409f195fd52db2d3cba5d72ca6709bf1d94121bf3748801b40f6f5c \
    8a88e3dd7409f195fd52db2d3cba5d72ca6709bf1d94121bf3748801b40f6f5c \
    186cc6b360f9e515 0000000000000000 2800 4000 05000000 \
    2800 0100 00000000 ca93ac1705187071d67b83c7ff0efe8108e8ec4530575d7726879333dbdabe7c \
    68656c6c6f000000 \
    5d587fa8304cbf4df822286553e52787212a69db0c7785facb5031fe76d2a5ff\
    704fcd32d3747b0f41d464f760d33a00264343ce490497cfb00ae14482239903";
const BLOB: &str = "23f82a295328e116801fc5ebb9b84c3c193d3a8f2c315ff47afb0526d01f1f94";
const FILTER: &str = "5000000000000000 0105000000000000 \
    8a88e3dd7409f195fd52db2d3cba5d72ca6709bf1d94121bf3748801b40f6f5c \
    0302000000000000 000000010001001c 8002000000000000 186cc6b360f9e514";

fn bytes(text: &str) -> Bytes {
    hex::decode(text.replace(char::is_whitespace, "")).unwrap().into()
}

fn record() -> Record {
    Record::verify(bytes(RECORD)).unwrap()
}

fn filter() -> Filter {
    Filter::parse(bytes(FILTER)).unwrap()
}

#[test]
fn printable_keys_and_references_match_vectors() {
    for (seed, text) in [(1, AUTHOR), (3, SERVER), (4, READER)] {
        assert_eq!(SecretKey::new(&[seed; 32]).public_key().to_string(), text);
    }
    for (reference, text) in [(record().id(), ID), (record().address(), ADDRESS)] {
        assert_eq!(reference.to_string(), text);
        assert_eq!(text.parse(), Ok(reference));
    }
}

#[test]
fn signed_record_matches_vector() {
    let timestamp = Timestamp::from_unix(Duration::new(1_760_000_000, 123_456_789));
    assert_eq!(timestamp.0, 1_760_000_028_123_456_789);
    let (reader, author) = (READER.parse().unwrap(), SecretKey::new(&[1; 32]));
    let draft = RecordDraft {
        kind: Kind::MICROBLOG_ROOT,
        nonce: array_at(&bytes("e5d7bde05e291d40"), 0),
        author: author.public_key(),
        timestamp,
        is_from_author: false,
        tags: &Tag::notify(&reader),
        payload: b"hello",
    };
    let record = draft.sign(&author).unwrap();
    assert_eq!(record.bytes(), &bytes(RECORD));
    assert_eq!((record.payload(), record.timestamp()), (&b"hello"[..], timestamp));
    assert_eq!(record.tags().filter_map(Tag::as_notify).collect::<Vec<PublicKey>>(), [reader]);
}

#[test]
fn filter_vector_matches_record_vector() {
    let record = record();
    assert!(filter().matches(&record, Timestamp::default()));
    let elements = [
        FilterElement::Authors(vec![record.author()]),
        FilterElement::Kinds(vec![record.kind()]),
        FilterElement::Since(Timestamp(record.timestamp().0 - 1)),
    ];
    assert_eq!(Filter::new(&elements), Ok(filter()));
}

#[test]
fn messages_match_vectors() {
    let (query, record) = ([7, 0], record());
    let author = record.author();
    let server = SecretKey::new(&[3; 32]).public_key();
    let servers =
        ServerUsage::format_list(&[ServerUsage { server, roles: ServerRole::ALL.into() }]);
    let references: Vec<Reference> = vec![record.id(), record.address()];
    let id_prefix = array_at(record.bytes(), 0);
    let (record, references_hex) = (record.bytes().clone(), &RECORD.replace(' ', "")[..192]);
    let blob = *blake3::hash(b"blob").as_bytes();
    let cases = [
        (MosaicMessage::Hello(0, vec![0, 1]), "10000000 10000000 00000000 01000000".to_owned()),
        (
            MosaicMessage::HelloAck(ResultCode::SUCCESS, 0, vec![0]),
            "90010000 0c000000 00000000".into(),
        ),
        (MosaicMessage::Get(query, references), format!("01000700 68000000 {references_hex}")),
        (
            MosaicMessage::Query(query, 50, filter()),
            format!("02000700 60000000 3200 000000000000 {FILTER}"),
        ),
        (
            MosaicMessage::Subscribe(query, 0, filter()),
            format!("03000700 60000000 0000 000000000000 {FILTER}"),
        ),
        (MosaicMessage::Unsubscribe(query), "04000700 08000000".into()),
        (MosaicMessage::Submission(record.clone()), format!("05000000 10010000 {RECORD}")),
        (MosaicMessage::Record(query, record), format!("80000700 10010000 {RECORD}")),
        (MosaicMessage::LocallyComplete(query), "81000700 08000000".into()),
        (MosaicMessage::QueryClosed(query, ResultCode::SUCCESS), "82010700 08000000".into()),
        (
            MosaicMessage::SubmissionResult(ResultCode::ACCEPTED, id_prefix),
            format!("83020000 28000000 {}", &references_hex[..64]),
        ),
        (
            MosaicMessage::BlobSubmission(blob, b"blob"[..].into()),
            format!("07000000 2c000000 {BLOB} 626c6f62"),
        ),
        (MosaicMessage::BlobGet(blob), format!("08000000 28000000 {BLOB}")),
        (
            MosaicMessage::BlobResult(ResultCode::SUCCESS, blob, b"blob"[..].into()),
            format!("86010000 2c000000 {BLOB} 626c6f62"),
        ),
        (
            MosaicMessage::BlobSubmissionResult(ResultCode::ACCEPTED, blob),
            format!("85020000 28000000 {BLOB}"),
        ),
        (
            MosaicMessage::DhtLookup(BootstrapKind::User, author),
            format!("06000000 28000000 {}", hex::encode(author.0)),
        ),
        (
            MosaicMessage::DhtResponse(ResultCode::SUCCESS, servers.clone().into()),
            format!("84010000 46000000 {}", hex::encode(&servers)),
        ),
        (MosaicMessage::Closing(ResultCode::SHUTTING_DOWN), "fe400000 08000000".into()),
        (MosaicMessage::Unrecognized, "f0000000 08000000".into()),
    ];
    for (message, expected) in cases {
        let mut written = BytesMut::new();
        message.encode(&mut written);
        assert_eq!(hex::encode(&written), expected.replace(' ', ""));
        let header = MessageHeader::parse(array_at(&written, 0));
        assert!(header.is_known());
        assert_eq!(
            MosaicMessage::parse(header, written.split_off(HEADER_BYTES).freeze()),
            Ok(message)
        );
    }
}
