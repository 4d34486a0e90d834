//! Black-box tests of the Mosaic server, on an in-memory cluster that drops every third response.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod admin_api;
mod admission_webhook;
mod author_queries;
mod blobs;
mod dht;
mod inbox;
mod index_queries;
mod moderation;
mod paging;
mod pipelining;
mod private_messages;
mod query_cost;
mod rate_limit;
mod splits;
mod storage;
mod subkeys;
mod submit;
mod subscriptions;
mod tags;
mod tcp;
mod users;
mod web;
mod withdraw;

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use heliograph_cluster_api::{ClusterServices, Env, entities::Entities};
use heliograph_http_testkit::{
    NoAdminAuth, Request, Response, TestServer, TestServerBuilder, with_timeout,
};
use heliograph_mosaic::{InProcessServer, MosaicConfig, MosaicFrontend};
use heliograph_mosaic_client::{MessageStream, MosaicConnection};
use heliograph_mosaic_wire::{
    Filter, FilterElement, Kind, MosaicMessage, PublicKey, Record, RecordDraft, Reference,
    ResultCode, SecretKey, Timestamp,
};
use heliograph_testkit::{InMemoryBlobs, free_addr};

pub(crate) const QUERY_ID: [u8; 2] = [7, 0];
/// A record kind that only the notified users can read.
pub(crate) const DIRECT_MESSAGE: Kind = Kind(0b0100);

/// A test node that runs the Mosaic frontend.
pub(crate) struct TestNode {
    server: TestServer,
    /// The address of the Mosaic port, which serves QUIC and TCP.
    address: SocketAddr,
    key: PublicKey,
    blobs: Arc<InMemoryBlobs>,
}

impl TestNode {
    pub(crate) async fn start() -> Self {
        Self::start_with(|config| config).await
    }

    pub(crate) async fn start_with(configure: impl FnOnce(MosaicConfig) -> MosaicConfig) -> Self {
        Self::start_with_entities(configure, |entities| entities).await
    }

    /// Starts a node and changes cluster settings, as `cluster set` does.
    pub(crate) async fn start_with_settings(texts: &[(&str, &str)]) -> Self {
        let node = Self::start().await;
        node.set_settings(texts);
        node
    }

    /// Replaces all cluster settings.
    pub(crate) fn set_settings(&self, texts: &[(&str, &str)]) {
        let values = heliograph_cluster_api::SettingValues::parse(texts).unwrap();
        self.server.relay.update_settings(|settings| *settings = (&values).into());
    }

    /// Starts a node whose frontend uses the entities that `wrap` returns.
    pub(crate) async fn start_with_entities(
        configure: impl FnOnce(MosaicConfig) -> MosaicConfig,
        wrap: impl FnOnce(Entities) -> Entities,
    ) -> Self {
        Self::start_from(TestServer::builder(), configure, wrap).await
    }

    pub(crate) async fn start_from(
        builder: TestServerBuilder,
        configure: impl FnOnce(MosaicConfig) -> MosaicConfig,
        wrap: impl FnOnce(Entities) -> Entities,
    ) -> Self {
        let (address, blobs) = (free_addr(), Arc::<InMemoryBlobs>::default());
        let server = builder
            .admin_port()
            .frontend(MosaicFrontend(configure(MosaicConfig::new(address))))
            .frontend(NoAdminAuth)
            .start_with(|cluster| ClusterServices {
                entities: wrap(cluster.entities),
                blobs: Arc::clone(&blobs) as _,
                ..cluster
            });
        let info = Request::get("/api/v1/mosaic").send(server.address).await.json();
        Self { key: info["server_key"].as_str().unwrap().parse().unwrap(), server, address, blobs }
    }

    pub(crate) async fn connect(&self, client_key: Option<&SecretKey>) -> MosaicConnection {
        with_timeout(MosaicConnection::connect(self.address, self.key, client_key)).await.unwrap()
    }

    pub(crate) async fn connect_tcp(&self, client_key: Option<&SecretKey>) -> MosaicConnection {
        with_timeout(MosaicConnection::connect_tcp(self.address, self.key, client_key))
            .await
            .unwrap()
    }

    /// Stores many records. They come from several addresses, so that no rate limit applies.
    pub(crate) async fn publish_all(&self, records: &[Record]) {
        let config = MosaicConfig::new(self.address);
        let server = InProcessServer::open(&config, self.server.cluster.clone()).await;
        for (batch, host) in records.chunks(100).zip(1..) {
            let (client, stream) = tokio::io::duplex(1 << 20);
            let send = async {
                let mut client = MessageStream::new(client);
                for record in batch {
                    client.send(&MosaicMessage::Submission(record.bytes().clone())).await.unwrap();
                }
                for _ in batch {
                    let result = with_timeout(client.recv()).await.unwrap();
                    let is_accepted =
                        matches!(result, MosaicMessage::SubmissionResult(ResultCode::ACCEPTED, _));
                    assert!(is_accepted, "{result:?}");
                }
            };
            tokio::join!(send, server.serve(Box::new(stream), [192, 0, 2, host].into()));
        }
    }

    /// Sends a GET request to the client port.
    pub(crate) async fn get_page(&self, path: &str) -> Response {
        Request::get(path).send(self.server.address).await
    }

    /// Sends an admin request. `request` is a method and a path relative to `/admin/v1/mosaic/`.
    pub(crate) async fn try_admin_request(&self, request: &str, body: &str) -> Response {
        let (method, path) = request.split_once(' ').unwrap();
        let request = Request::new(method, &format!("/admin/v1/mosaic/{path}")).body(body);
        request.send(self.server.admin_addr()).await
    }

    /// Like [`Self::try_admin_request`], but asserts status 200 and returns the body.
    pub(crate) async fn admin_request(&self, request: &str, body: &str) -> String {
        self.try_admin_request(request, body).await.expect_status(200).text()
    }
}

pub(crate) fn user_key(seed: u8) -> SecretKey {
    SecretKey::new(&[seed; 32])
}

pub(crate) fn now() -> Timestamp {
    Timestamp::from_unix(Duration::from_millis(Env::system().clock.wall_ms()))
}

/// Returns a draft of a public record with a unique nonce.
pub(crate) fn draft<'a>(author: &SecretKey, time: u64, payload: &'a [u8]) -> RecordDraft<'a> {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    RecordDraft {
        kind: Kind::MICROBLOG_ROOT,
        nonce: COUNT.fetch_add(1, Ordering::Relaxed).to_be_bytes(),
        author: author.public_key(),
        timestamp: Timestamp(time),
        is_from_author: false,
        tags: &[],
        payload,
    }
}

/// Submits a record and returns the result code.
pub(crate) async fn submit(connection: &MosaicConnection, record: &Record) -> ResultCode {
    let submission = MosaicMessage::Submission(record.bytes().clone());
    let mut stream = connection.request(&submission).await.unwrap();
    match with_timeout(stream.recv()).await.unwrap() {
        MosaicMessage::SubmissionResult(outcome, id) => {
            assert_eq!(id, record.bytes()[..32]);
            outcome
        }
        other => panic!("{other:?}"),
    }
}

pub(crate) async fn publish(
    connection: &MosaicConnection,
    draft: &RecordDraft<'_>,
    key: &SecretKey,
) -> Record {
    let record = draft.sign(key).unwrap();
    assert_eq!(submit(connection, &record).await, ResultCode::ACCEPTED);
    record
}

/// Subscribes, and returns the stream and the stored records that the server sends first.
pub(crate) async fn subscribe(
    connection: &MosaicConnection,
    elements: &[FilterElement],
) -> (MessageStream, Vec<Record>) {
    let request = MosaicMessage::Subscribe(QUERY_ID, 0, Filter::new(elements).unwrap());
    let (mut stream, mut records) = (connection.request(&request).await.unwrap(), Vec::new());
    loop {
        match with_timeout(stream.recv()).await.unwrap() {
            MosaicMessage::Record(QUERY_ID, bytes) => records.push(Record::verify(bytes).unwrap()),
            MosaicMessage::LocallyComplete(QUERY_ID) => return (stream, records),
            other => panic!("{other:?}"),
        }
    }
}

/// Asserts that `record` is the next message of a subscription.
pub(crate) async fn expect_record(stream: &mut MessageStream, record: &Record) {
    let expected = MosaicMessage::Record(QUERY_ID, record.bytes().clone());
    assert_eq!(with_timeout(stream.recv()).await.unwrap(), expected);
}

/// Collects records until the query closes, and returns them with the result code.
pub(crate) async fn collect_records(mut stream: MessageStream) -> (Vec<Record>, ResultCode) {
    let mut records = Vec::new();
    loop {
        match with_timeout(stream.recv()).await.unwrap() {
            MosaicMessage::Record(QUERY_ID, bytes) => records.push(Record::verify(bytes).unwrap()),
            MosaicMessage::QueryClosed(QUERY_ID, outcome) => return (records, outcome),
            other => panic!("{other:?}"),
        }
    }
}

pub(crate) async fn get(
    connection: &MosaicConnection,
    references: &[Reference],
) -> (Vec<Record>, ResultCode) {
    collect_records(
        connection.request(&MosaicMessage::Get(QUERY_ID, references.to_vec())).await.unwrap(),
    )
    .await
}

pub(crate) async fn query(
    connection: &MosaicConnection,
    limit: u16,
    elements: &[FilterElement],
) -> (Vec<Record>, ResultCode) {
    let filter = Filter::new(elements).unwrap();
    collect_records(
        connection.request(&MosaicMessage::Query(QUERY_ID, limit, filter)).await.unwrap(),
    )
    .await
}
