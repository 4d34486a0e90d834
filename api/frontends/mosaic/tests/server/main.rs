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
mod rate_limit;
mod splits;
mod storage;
mod subkeys;
mod submit;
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

use heliograph_cluster_api::{
    ClusterServices, Env,
    admin::Alarms,
    entities::{Entities, HandlerRegistry},
};
use heliograph_mosaic::{InProcessServer, MosaicConfig, MosaicFrontend};
use heliograph_mosaic_client::{MessageStream, MosaicConnection};
use heliograph_mosaic_wire::{
    Filter, FilterElement, Kind, MosaicMessage, PublicKey, Record, RecordDraft, Reference,
    ResultCode, SecretKey, Timestamp,
};
use heliograph_server::{
    Frontend, FrontendContext, ListenerConfig, Port, Security, Server, ServerBuilder,
};
use heliograph_testkit::{InMemoryBlobs, InMemoryRelay, free_addr};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};
use tokio_util::sync::{CancellationToken, DropGuard};

pub(crate) const QUERY_ID: [u8; 2] = [7, 0];
/// A record kind that only the notified users can read.
pub(crate) const DIRECT_MESSAGE: Kind = Kind(0b0100);

/// A frontend that allows all admin requests. In production, the admin frontend authenticates them.
struct NoAdminAuth;

impl Frontend for NoAdminAuth {
    fn name(&self) -> &'static str {
        "unlocked"
    }

    fn register(self: Box<Self>, _: &FrontendContext, builder: &mut ServerBuilder<'_>) {
        builder.routes(Port::Admin).guard(&Arc::new(()), |_, _, _| Box::pin(async { Ok(()) }));
    }
}

/// A test node that runs the Mosaic frontend.
pub(crate) struct TestNode {
    server: Server,
    address: SocketAddr,
    cluster: ClusterServices,
    pub(crate) key: PublicKey,
    pub(crate) shutdown: DropGuard,
    pub(crate) relay: Arc<InMemoryRelay>,
    pub(crate) alarms: Alarms,
    blobs: Arc<InMemoryBlobs>,
}

impl TestNode {
    pub(crate) async fn start() -> Self {
        Self::start_with(|config| config).await
    }

    pub(crate) async fn start_with(configure: impl FnOnce(MosaicConfig) -> MosaicConfig) -> Self {
        Self::start_with_entities(configure, |entities| entities).await
    }

    /// Starts a node whose frontend uses the entities that `wrap` returns.
    pub(crate) async fn start_with_entities(
        configure: impl FnOnce(MosaicConfig) -> MosaicConfig,
        wrap: impl FnOnce(Entities) -> Entities,
    ) -> Self {
        let address = free_addr();
        let frontend: Box<dyn Frontend> =
            Box::new(MosaicFrontend(configure(MosaicConfig::new(address))));
        let relay = Arc::default();
        let cluster = heliograph_testkit::cluster_with(
            Arc::clone(&relay),
            HandlerRegistry::new(frontend.entity_handlers()).unwrap(),
        );
        let (entities, blobs) = (wrap(cluster.entities.clone()), Arc::<InMemoryBlobs>::default());
        let cluster = ClusterServices { entities, blobs: Arc::clone(&blobs) as _, ..cluster };
        let alarms = cluster.alarms.clone();
        let port = || ListenerConfig::new("127.0.0.1:0".parse().unwrap(), Security::Plaintext);
        let admin = Some(port());
        let config = heliograph_server::ServerConfig { client: port(), admin, health: None };
        let shutdown = CancellationToken::new();
        let frontends: [Box<dyn Frontend>; 2] = [frontend, Box::new(NoAdminAuth)];
        let server = Server::start(config, cluster.clone(), frontends, shutdown.clone()).unwrap();
        let key = fetch_server_key(server.local_addr()).await;
        Self {
            server,
            address,
            cluster,
            key,
            shutdown: shutdown.drop_guard(),
            relay,
            alarms,
            blobs,
        }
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
        let server = InProcessServer::open(&config, self.cluster.clone()).await;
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

    /// Returns the address of the client port, which serves HTTP and WebSocket.
    pub(crate) fn http_addr(&self) -> SocketAddr {
        self.server.local_addr()
    }

    /// Returns the address of the admin port.
    pub(crate) fn admin_addr(&self) -> SocketAddr {
        self.server.address(Port::Admin).unwrap()
    }

    /// Sends an admin request, asserts status 200 and returns the response. `request` is a method
    /// and a path relative to `/admin/v1/mosaic/`.
    pub(crate) async fn admin_request(&self, request: &str, body: &str) -> String {
        let request = request.replacen(' ', " /admin/v1/mosaic/", 1);
        let response = http_request(self.admin_addr(), &request, body).await;
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        response
    }

    pub(crate) async fn shut_down(self) {
        drop(self.shutdown);
        with_timeout(self.server.stopped()).await;
    }
}

async fn fetch_server_key(address: SocketAddr) -> PublicKey {
    let response = http_request(address, "GET /api/v1/mosaic", "").await;
    let key = response.split_once("mopub0").unwrap().1;
    format!("mopub0{}", &key[..52]).parse().unwrap()
}

/// Sends an HTTP request and returns the raw response, including its headers.
pub(crate) async fn http_request(address: SocketAddr, request: &str, body: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let head = format!("{request} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n");
    let length = format!("content-length: {}\r\n\r\n", body.len());
    stream.write_all([&head, &length, body].concat().as_bytes()).await.unwrap();
    let mut response = String::new();
    with_timeout(stream.read_to_string(&mut response)).await.unwrap();
    response
}

pub(crate) async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    timeout(Duration::from_secs(20), future).await.expect("the operation should finish within 20 s")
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
