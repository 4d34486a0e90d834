//! The tour of the Mosaic frontend.

use bytes::Bytes;
use heliograph_mosaic_client::{MessageStream, MosaicConnection};
use heliograph_mosaic_wire::{
    Bootstrap, BootstrapKind, Filter, FilterElement, InboxRequest, Kind, MAX_REFERENCES,
    MosaicMessage, PublicKey, RecordDraft, Reference, ResultCode, SecretKey, ServerRole,
    ServerUsage, Tag, Timestamp, VERSION,
};
use heliograph_testkit::secs;
use tokio::{runtime::Runtime, time::timeout};

use super::tour::{Tour, field};
use crate::support;

/// A kind of record that only the notified users may read.
pub(crate) const PRIVATE_MESSAGE: Kind = Kind(0b1_0100);
/// A kind of record that only its author may read. It expires if it is submitted anonymously.
pub(crate) const PRIVATE_NOTE: Kind = Kind(0);

/// A user's connection, which sends all messages on one stream.
pub(crate) struct Client<'a> {
    tour: &'a Tour,
    key: SecretKey,
    stream: MessageStream,
    connection: MosaicConnection,
    runtime: Runtime,
}

pub(crate) fn run(tour: &Tour) {
    let mut author = Client::connect(tour, (1, "author"), true);
    exercise_publishing(&mut author);
    let notify = Tag::notify(&user(2));
    let messages = [b"1", b"2"].map(|text| author.submit(PRIVATE_MESSAGE, &notify, text));

    let mut recipient = Client::connect(tour, (2, "recipient"), true);
    for request in [
        InboxRequest::Block((100..200).take(tour.count(100)).map(user).collect()),
        InboxRequest::Unblock(vec![user(100)]),
        InboxRequest::Delete([unknown_ids(tour.count(99)), vec![messages[0]]].concat()),
    ] {
        recipient.submit(request.kind(), &[], &request.payload());
    }
    recipient.request("BlockedSendersGet", &MosaicMessage::BlockedSendersGet(user(2)));

    let mut stranger = Client::connect(tour, (3, "stranger"), false);
    stranger.submit(PRIVATE_NOTE, &[], &vec![7; tour.size(100_000)]);
    let content = Bytes::from(vec![7; tour.size(300_000)]);
    let hash: [u8; 32] = blake3::hash(&content).into();
    stranger.request("BlobSubmission", &MosaicMessage::BlobSubmission(hash, content));
    stranger.request("BlobGet", &MosaicMessage::BlobGet(hash));
}

pub(crate) fn user(seed: u8) -> PublicKey {
    SecretKey::new(&[seed; 32]).public_key()
}

/// Returns distinct ids of records that do not exist.
fn unknown_ids(count: usize) -> Vec<Reference> {
    let id = |number: usize| {
        let mut bytes = [1; 48];
        bytes[8..16].copy_from_slice(&(number as u64).to_be_bytes());
        Reference(bytes)
    };
    (0..count).map(id).collect()
}

fn exercise_publishing(author: &mut Client<'_>) {
    let (tour, server) = (author.tour, author.connection.server_key());
    author.submit(Kind::KEY_SCHEDULE, &Tag::subkey(&user(4)), b"");
    let notified = (100..164).take(tour.count(64));
    let most_tags: Vec<u8> = notified.flat_map(|seed| Tag::notify(&user(seed))).collect();
    let post = author.submit(Kind::MICROBLOG_ROOT, &most_tags, b"hello");

    let references = [unknown_ids(MAX_REFERENCES - 1), vec![post]].concat();
    author.request("Get", &MosaicMessage::Get([1, 0], references));
    let filter = Filter::new(&[FilterElement::Authors(vec![user(1)])]).unwrap();
    author.request("Query", &MosaicMessage::Query([2, 0], 0, filter.clone()));
    author.request("Subscribe", &MosaicMessage::Subscribe([3, 0], 0, filter));
    author.request("Unsubscribe", &MosaicMessage::Unsubscribe([3, 0]));

    let withdrawn = unknown_ids(tour.count(100)).into_iter().flat_map(|id| id.0);
    author.submit(Kind::WITHDRAWAL, &[], &Vec::from_iter(server.0.into_iter().chain(withdrawn)));
    let servers =
        ServerUsage::format_list(&[ServerUsage { server, roles: ServerRole::ALL.into() }]);
    let bootstrap = Bootstrap::sign(&author.key, BootstrapKind::User, 1, servers);
    author.submit(Kind::BOOTSTRAP, &[], &bootstrap.to_payload());
    author.request("DhtLookup", &MosaicMessage::DhtLookup(BootstrapKind::User, user(1)));
}

impl<'a> Client<'a> {
    pub(crate) fn connect(
        tour: &'a Tour,
        (seed, name): (u8, &'static str),
        is_authenticated: bool,
    ) -> Self {
        let (key, runtime) = (SecretKey::new(&[seed; 32]), Runtime::new().unwrap());
        let server: PublicKey = field(&tour.get("", "GET mosaic"), "server_key").parse().unwrap();
        tour.alias(&key.public_key().to_string(), name);
        let connect = async {
            let identity = is_authenticated.then_some(&key);
            let connection =
                MosaicConnection::connect(tour.mosaic, server, identity).await.unwrap();
            let hello = MosaicMessage::Hello(VERSION, Vec::new());
            let mut stream = connection.request(&hello).await.unwrap();
            expect_success(&mut stream, "Hello").await;
            (stream, connection)
        };
        let (stream, connection) =
            tour.measure(("Mosaic Hello", true), || runtime.block_on(connect));
        Self { tour, key, stream, connection, runtime }
    }

    /// Sends a message that must succeed. `name` is the name of its variant.
    pub(crate) fn request(&mut self, name: &str, message: &MosaicMessage) {
        let Self { tour, stream, runtime, .. } = self;
        let exchange = async {
            stream.send(message).await.unwrap();
            expect_success(stream, name).await;
        };
        tour.measure((&format!("Mosaic {name}"), true), || runtime.block_on(exchange));
    }

    /// Submits a new record of this user, and returns its id.
    pub(crate) fn submit(&mut self, kind: Kind, tags: &[u8], payload: &[u8]) -> Reference {
        let draft = RecordDraft {
            kind,
            nonce: (self.tour.samples.borrow().len() as u64).to_be_bytes(),
            author: self.key.public_key(),
            timestamp: Timestamp::from_unix(secs(support::unix_seconds())),
            is_from_author: kind.is_request(),
            tags,
            payload,
        };
        let record = draft.sign(&self.key).unwrap();
        self.request("Submission", &MosaicMessage::Submission(record.bytes().clone()));
        record.id()
    }
}

/// Reads the responses to one message, up to the result.
async fn expect_success(stream: &mut MessageStream, name: &str) {
    let code = loop {
        match timeout(secs(60), stream.recv()).await.expect(name).unwrap() {
            MosaicMessage::Record(..) => {}
            MosaicMessage::LocallyComplete(_) => return,
            MosaicMessage::HelloAck(code, ..)
            | MosaicMessage::QueryClosed(_, code)
            | MosaicMessage::SubmissionResult(code, _)
            | MosaicMessage::BlobSubmissionResult(code, _)
            | MosaicMessage::BlobResult(code, ..)
            | MosaicMessage::DhtResponse(code, _)
            | MosaicMessage::BlockedSenders(code, _) => break code,
            other => panic!("{name}: {other:?}"),
        }
    };
    assert!(matches!(code, ResultCode::SUCCESS | ResultCode::ACCEPTED), "{name}: {code:?}");
}
