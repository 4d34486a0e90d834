//! Whole connections over a pipe, with a door behind them that notes what it is told.

use std::{
    future::pending,
    sync::Arc,
    task::{Context, Waker},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use heliograph_server::Budget;
use heliograph_websocket::{Outbox, Protocol as _};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex},
    sync::{Notify, mpsc},
    time::{Instant, sleep, timeout},
};

use super::{
    Downlink, Filters, Gatekeeper, Gates, Link, Login, Published, Refused,
    connection::talk,
    session_test::{GATEWAY, NODE, envelope, publish, subscribe},
    websocket::tunnel,
};

const SOON: Duration = Duration::from_secs(5);

/// Lets in who has no password, and notes all that is said.
struct Office {
    said: mpsc::UnboundedSender<String>,
    downlinks: Arc<Mutex<Vec<Downlink>>>,
    /// What is heard is safe after one of these.
    safe: Arc<Notify>,
}

struct Desk(Arc<Office>);

impl Gatekeeper for Desk {
    fn admit(&self, login: Login) -> BoxFuture<'_, Result<Arc<dyn Link>, Refused>> {
        let refused = match login.password.as_str() {
            "" => None,
            "later" => Some(Refused::Unavailable),
            _ => Some(Refused::BadLogin),
        };
        let link: Arc<dyn Link> = Arc::new(Desk(Arc::clone(&self.0)));
        Box::pin(async move { refused.map_or(Ok(link), Err) })
    }
}

impl Link for Desk {
    fn heard(&self, published: Published) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let Published::Envelope(envelope) = published else { return };
            self.0.said.send(format!("heard {}", envelope.len())).unwrap();
            self.0.safe.notified().await;
        })
    }

    fn asks(&self, _: Filters) {}

    fn next(&self) -> BoxFuture<'_, Downlink> {
        let next = self.0.downlinks.lock().pop();
        Box::pin(async move {
            match next {
                Some(downlink) => downlink,
                None => pending().await,
            }
        })
    }

    fn taken(&self, id: u64) -> BoxFuture<'_, ()> {
        self.0.said.send(format!("taken {id}")).unwrap();
        Box::pin(async {})
    }
}

struct House {
    gates: Arc<Gates>,
    office: Arc<Office>,
    heard: mpsc::UnboundedReceiver<String>,
    /// The node goes away.
    called: Arc<Notify>,
}

impl House {
    fn new() -> Self {
        let (said, heard) = mpsc::unbounded_channel();
        let office = Arc::new(Office { said, downlinks: Arc::default(), safe: Arc::default() });
        let gates = Gates::new(Arc::new(Desk(Arc::clone(&office))));
        Self { gates, office, heard, called: Arc::default() }
    }

    fn connect(&self) -> DuplexStream {
        let (client, server) = duplex(64 * 1024);
        let called = Arc::clone(&self.called);
        let claim = Budget::alone(1 << 20).claim();
        let gates = Arc::clone(&self.gates);
        tokio::spawn(async move {
            talk(
                Box::new(server),
                Box::new(super::Peer::loopback()),
                gates,
                claim,
                Box::pin(called.notified_owned()),
            )
            .await;
        });
        client
    }

    async fn hears(&mut self) -> String {
        timeout(SOON, self.heard.recv()).await.unwrap().unwrap()
    }
}

async fn gets(client: &mut DuplexStream, expected: &[u8]) {
    let mut got = vec![0; expected.len()];
    timeout(SOON, client.read_exact(&mut got)).await.unwrap().unwrap();
    assert_eq!(got, expected);
}

async fn ends(mut client: DuplexStream) -> Vec<u8> {
    let mut rest = Vec::new();
    timeout(Duration::from_secs(3600), client.read_to_end(&mut rest)).await.unwrap().unwrap();
    rest
}

#[tokio::test(start_paused = true)]
async fn a_stock_node_is_served() {
    let mut house = House::new();
    let mut node = house.connect();
    // Byte after byte, as a bad line brings it.
    for byte in NODE {
        node.write_all(&[*byte]).await.unwrap();
    }
    gets(&mut node, &[0x20, 2, 0, 0]).await;
    let topic = "/2/e/PKI/!580e288e".to_owned();
    let downlink =
        Downlink { id: 7, topic, payload: Bytes::from_static(b"sealed"), needs_ack: true };
    house.office.downlinks.lock().push(downlink);
    node.write_all(&subscribe(2, "msh/2/e/PKI/+", 1, false)).await.unwrap();
    gets(&mut node, &[0x90, 3, 0, 2, 1]).await;
    gets(&mut node, &publish("msh/2/e/PKI/!580e288e", b"sealed", Some(1), false)).await;
    node.write_all(&[0x40, 2, 0, 1]).await.unwrap();
    assert_eq!(house.hears().await, "taken 7");
    // Acknowledged once it is safe, and not before; pings are answered meanwhile.
    let own = envelope(GATEWAY);
    node.write_all(&publish("msh/2/e/A/!a1b2c3d4", &own, Some(9), false)).await.unwrap();
    node.write_all(&[0xc0, 0]).await.unwrap();
    assert_eq!(house.hears().await, format!("heard {}", own.len()));
    gets(&mut node, &[0xd0, 0]).await;
    house.office.safe.notify_one();
    gets(&mut node, &[0x40, 2, 0, 9]).await;
    // It falls silent.
    let since = Instant::now();
    assert!(ends(node).await.is_empty());
    assert_eq!(since.elapsed().as_millis() / 100, 225);
}

#[tokio::test(start_paused = true)]
async fn who_may_not_come_in_is_told_why() {
    let house = House::new();
    let hello = |id: &str, password: &str| {
        let length = |text: &str| [0, u8::try_from(text.len()).unwrap()];
        let rest =
            [&length(id)[..], id.as_bytes(), &[0, 0], &length(password), password.as_bytes()];
        let body = [b"\0\x04MQTT\x04\xc2\0\x0f", &rest.concat()[..]].concat();
        [&[0x10, u8::try_from(body.len()).unwrap()][..], &body].concat()
    };
    for (first, expected) in [
        (hello("!a1b2c3d4", "wrong"), &[0x20, 2, 0, 4][..]),
        (hello("!a1b2c3d4", "later"), &[0x20, 2, 0, 3]),
        (hello("thermometer", ""), &[0x20, 2, 0, 2]),
        (b"\x10\x0c\0\x04MQTT\x06\x02\0\0\0\0".to_vec(), &[0x20, 2, 0, 1]),
        (b"GET / HTTP/1.1\r\n\r\n".to_vec(), &[]),
        (b"\x10\xff\xff\xff\x7f\0\x04MQTT\x04\x02".to_vec(), &[]),
    ] {
        let mut client = house.connect();
        client.write_all(&first).await.unwrap();
        assert_eq!(ends(client).await, expected, "{first:x?}");
    }
    let since = Instant::now();
    assert!(ends(house.connect()).await.is_empty());
    assert!(since.elapsed() < Duration::from_secs(15), "nodes wait no longer");
}

#[tokio::test(start_paused = true)]
async fn a_gateway_that_comes_again_takes_its_place() {
    let house = House::new();
    let mut first = house.connect();
    first.write_all(NODE).await.unwrap();
    gets(&mut first, &[0x20, 2, 0, 0]).await;
    let mut second = house.connect();
    second.write_all(NODE).await.unwrap();
    gets(&mut second, &[0x20, 2, 0, 0]).await;
    let since = Instant::now();
    assert!(ends(first).await.is_empty());
    assert_eq!(since.elapsed(), Duration::ZERO);
    second.write_all(&[0xc0, 0]).await.unwrap();
    gets(&mut second, &[0xd0, 0]).await;
    house.called.notify_one();
    assert!(ends(second).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn one_that_reads_nothing_is_let_go() {
    let house = House::new();
    let mut node = house.connect();
    node.write_all(NODE).await.unwrap();
    let pings = async {
        // It takes no answer, and so it is heard no more at some time.
        let flood = [0xc0, 0].repeat(4096);
        while timeout(Duration::from_secs(1), node.write_all(&flood)).await.is_ok() {}
        let since = Instant::now();
        while node.write_all(&flood).await.is_ok() {}
        since.elapsed()
    };
    assert!(pings.await <= Duration::from_secs(63));
}

/// More than a connection works off at once.
const SAID: usize = 40;

impl House {
    async fn hears_all(&mut self, bytes: usize) {
        for _ in 0..SAID {
            assert_eq!(self.hears().await, format!("heard {bytes}"));
            self.office.safe.notify_one();
        }
    }
}

/// Its line broke with our answers on their way: what radios said is worth no less for it.
#[tokio::test(start_paused = true)]
async fn what_a_gateway_said_before_it_left_is_heard() {
    let mut house = House::new();
    let own = envelope(GATEWAY);
    let said = publish("msh/2/e/A/!a1b2c3d4", &own, Some(9), false).repeat(SAID);
    let said = [NODE, &said].concat();
    let mut node = house.connect();
    node.write_all(&said).await.unwrap();
    drop(node);
    house.hears_all(own.len()).await;

    let mut tunnel =
        tunnel(Arc::clone(&house.gates), super::Peer::loopback(), Budget::alone(1 << 20).claim());
    tunnel.binary(&said, &mut Outbox::default(), &mut Context::from_waker(Waker::noop()));
    Box::new(tunnel).ended();
    house.hears_all(own.len()).await;
}

#[tokio::test]
async fn an_idle_gateway_costs_little() {
    let house = House::new();
    let (_, server) = duplex(64);
    let claim = Budget::alone(0).claim();
    let called = Box::pin(sleep(SOON));
    let future = talk(
        Box::new(server),
        Box::new(super::Peer::loopback()),
        Arc::clone(&house.gates),
        claim,
        called,
    );
    let bytes = size_of_val(&future);
    assert!(bytes <= 384, "{bytes}");
}
