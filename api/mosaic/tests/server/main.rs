//! The server from outside, over QUIC, on a cluster in memory that loses every third answer.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod anywhere;
mod blobs;
mod dht;
mod hidden;
mod inbox;
mod listen;
mod storage;
mod subkeys;
mod submit;
mod tags;
mod tcp;
mod together;
mod users;
mod web;
mod withdraw;
mod work;

use std::{
    net::{SocketAddr, TcpListener, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use heliograph_contracts::{
    Surroundings,
    admin::Alarms,
    entities::Domains,
    twins::{self, InMemoryRelay},
};
use heliograph_mosaic::{Config, Mosaic};
use heliograph_mosaic_client::{Connection, Stream};
use heliograph_mosaic_wire::{
    Draft, Element, Filter, Kind, Message, Outcome, PublicKey, Record, Reference, SecretKey,
    Timestamp,
};
use heliograph_server::{Answers, Door, House, Port, PortConfig, Security, Server};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};
use tokio_util::sync::{CancellationToken, DropGuard};

pub(crate) const QUERY: [u8; 2] = [7, 0];
/// For those whom it notifies.
pub(crate) const LETTER: Kind = Kind(0b0100);

/// Lets everybody in where operators are answered: to keep others out is the business of another door.
struct Unlocked;

impl Door for Unlocked {
    fn name(&self) -> &'static str {
        "unlocked"
    }

    fn open(self: Box<Self>, _: &House, answers: &mut Answers<'_>) {
        answers.on(Port::Operators).guard(&Arc::new(()), |(), _| Ok(()));
    }
}

/// A node with a Mosaic server.
pub(crate) struct Node {
    server: Server,
    address: SocketAddr,
    pub(crate) key: PublicKey,
    pub(crate) stop: DropGuard,
    pub(crate) relay: Arc<InMemoryRelay>,
    pub(crate) alarms: Alarms,
}

impl Node {
    pub(crate) async fn start() -> Self {
        Self::start_with(|config| config).await
    }

    pub(crate) async fn start_with(change: impl FnOnce(Config) -> Config) -> Self {
        let address = free_address();
        let door: Box<dyn Door> = Box::new(Mosaic(change(Config::at(address))));
        let relay = Arc::default();
        let cluster = twins::over(Arc::clone(&relay), Domains::new(door.domains()).unwrap());
        let alarms = cluster.alarms.clone();
        let port = || {
            let mut port = PortConfig::new("127.0.0.1:0".parse().unwrap(), Security::Plain);
            // The in-memory cluster does its work inside the frontend's tasks.
            port.limits.frontend_cpu_percent = 100;
            port
        };
        let operators = Some(port());
        let config = heliograph_server::Config { clients: port(), operators, health: None };
        let stop = CancellationToken::new();
        let doors: [Box<dyn Door>; 2] = [door, Box::new(Unlocked)];
        let server = Server::open(config, cluster, doors, stop.clone()).unwrap();
        let key = ask_key(server.local_addr()).await;
        Self { server, address, key, stop: stop.drop_guard(), relay, alarms }
    }

    pub(crate) async fn connect(&self, own: Option<&SecretKey>) -> Connection {
        within(Connection::open(self.address, self.key, own)).await.unwrap()
    }

    pub(crate) async fn connect_tcp(&self, own: Option<&SecretKey>) -> Connection {
        within(Connection::open_tcp(self.address, self.key, own)).await.unwrap()
    }

    /// Where clients without QUIC come.
    pub(crate) fn web(&self) -> SocketAddr {
        self.server.local_addr()
    }

    /// Where operators come.
    pub(crate) fn operators(&self) -> SocketAddr {
        self.server.address(Port::Operators).unwrap()
    }

    /// What an operator is answered, which has to be 200. `request` is a method and a path behind `/admin/v1/mosaic/`.
    pub(crate) async fn operate(&self, request: &str, body: &str) -> String {
        let request = request.replacen(' ', " /admin/v1/mosaic/", 1);
        let answer = exchange(self.operators(), &request, body).await;
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
        answer
    }

    pub(crate) async fn stopped(self) {
        drop(self.stop);
        within(self.server.stopped()).await;
    }
}

/// One that is free over UDP and TCP.
fn free_address() -> SocketAddr {
    loop {
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        if TcpListener::bind(udp).is_ok() {
            return udp;
        }
    }
}

async fn ask_key(address: SocketAddr) -> PublicKey {
    let answer = exchange(address, "GET /api/v1/mosaic", "").await;
    let key = answer.split_once("mopub0").unwrap().1;
    format!("mopub0{}", &key[..52]).parse().unwrap()
}

/// What a node answers over HTTP, with its head.
pub(crate) async fn exchange(address: SocketAddr, request: &str, body: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let head = format!("{request} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n");
    let length = format!("content-length: {}\r\n\r\n", body.len());
    stream.write_all([&head, &length, body].concat().as_bytes()).await.unwrap();
    let mut answer = String::new();
    within(stream.read_to_string(&mut answer)).await.unwrap();
    answer
}

pub(crate) async fn within<T>(work: impl Future<Output = T>) -> T {
    timeout(Duration::from_secs(20), work).await.expect("in time")
}

pub(crate) fn user(seed: u8) -> SecretKey {
    SecretKey::new(&[seed; 32])
}

pub(crate) fn now() -> Timestamp {
    Timestamp::since_epoch(Duration::from_millis(Surroundings::system().clock.wall_ms()))
}

/// A record like no other.
pub(crate) fn draft<'a>(author: &SecretKey, at: u64, payload: &'a [u8]) -> Draft<'a> {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    Draft {
        kind: Kind::MICROBLOG_ROOT,
        nonce: COUNT.fetch_add(1, Ordering::Relaxed).to_be_bytes(),
        author: author.public(),
        timestamp: Timestamp(at),
        is_from_author: false,
        tags: &[],
        payload,
    }
}

/// What became of a record.
pub(crate) async fn submit(connection: &Connection, record: &Record) -> Outcome {
    let submission = Message::Submission(record.bytes().clone());
    let mut stream = connection.ask(&submission).await.unwrap();
    match within(stream.next()).await.unwrap() {
        Message::SubmissionResult(outcome, id) => {
            assert_eq!(id, record.bytes()[..32]);
            outcome
        }
        other => panic!("{other:?}"),
    }
}

pub(crate) async fn publish(connection: &Connection, draft: &Draft<'_>, key: &SecretKey) -> Record {
    let record = draft.sign(key).unwrap();
    assert_eq!(submit(connection, &record).await, Outcome::ACCEPTED);
    record
}

/// The records that come until a query is over, and how it went.
pub(crate) async fn all(mut stream: Stream) -> (Vec<Record>, Outcome) {
    let mut records = Vec::new();
    loop {
        match within(stream.next()).await.unwrap() {
            Message::Record(QUERY, bytes) => records.push(Record::verify(bytes).unwrap()),
            Message::QueryClosed(QUERY, outcome) => return (records, outcome),
            other => panic!("{other:?}"),
        }
    }
}

pub(crate) async fn get(
    connection: &Connection,
    references: &[Reference],
) -> (Vec<Record>, Outcome) {
    all(connection.ask(&Message::Get(QUERY, references.to_vec())).await.unwrap()).await
}

pub(crate) async fn query(
    connection: &Connection,
    limit: u16,
    elements: &[Element],
) -> (Vec<Record>, Outcome) {
    let filter = Filter::new(elements).unwrap();
    all(connection.ask(&Message::Query(QUERY, limit, filter)).await.unwrap()).await
}
