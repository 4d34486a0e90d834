//! Tests of the encoding of requests, and of the reaction to messages that violate it.

use std::{collections::BTreeSet, sync::Arc};

use ::metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, SharedString, Unit};
use heliograph_testkit::{eventually, secs};
use heliograph_transport::{BoxFuture, Handler, PeerEvent, SimFabric};
use serde::Deserialize;

use super::{endpoints::Endpoints, *};
use crate::{
    control::admin::{client::GetReport, report::NodeReport},
    machine::Enqueue,
    messaging::routing::Routed,
    node,
    tests::samples::{self, Calls, ROUTE},
};

const SERVER: NodeId = NodeId(2);

/// A request whose response is its number plus the handler's number.
#[derive(Serialize, Deserialize)]
struct Add(u32);

impl Request for Add {
    const NAME: &str = "Add";
    type Handler = u32;
    type Response = u32;

    async fn handle(self, handler: &u32, _: Call) -> Option<u32> {
        Some(self.0 + handler)
    }
}

/// A request that has the name of [`Add`], but expects another response.
#[derive(Serialize, Deserialize)]
struct WrongResponse(u32);

impl Request for WrongResponse {
    const NAME: &str = Add::NAME;
    type Handler = ();
    type Response = String;

    async fn handle(self, (): &(), _: Call) -> Option<String> {
        None
    }
}

/// A request that panics if it is encoded.
#[derive(Deserialize)]
struct LocalOnly;

impl Serialize for LocalOnly {
    fn serialize<S: serde::Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
        panic!("a local request must not be encoded")
    }
}

impl Request for LocalOnly {
    const NAME: &str = "LocalOnly";
    type Handler = ();
    type Response = NodeId;

    async fn handle(self, (): &(), call: Call) -> Option<NodeId> {
        Some(call.from)
    }
}

/// A node that serves only [`Add`], with the number 10.
struct Server(Endpoints<u32>);

impl Handler for Server {
    fn call(
        self: Arc<Self>,
        from: NodeId,
        _: Lane,
        request: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Option<Bytes>> {
        self.0.serve(&Arc::new(10), Call { from, deadline }, &request)
    }

    fn notify(&self, _: NodeId, _: Lane, _: Bytes) {}

    fn on_peer_event(&self, _: PeerEvent) {}
}

/// Connects two nodes, and returns the networks of the client and of [`SERVER`].
async fn connect() -> [Arc<dyn Network>; 2] {
    let fabric = SimFabric::new(0);
    let networks = [(NodeId(1), SERVER), (SERVER, NodeId(1))].map(|(id, peer)| {
        let (network, mut endpoints) = (fabric.start_node(id), Endpoints::new());
        endpoints.add::<Add>(|number| Some(number));
        network.serve(Arc::new(Server(endpoints)));
        network.set_peers(vec![(peer, format!("node-{peer}:1"))]);
        network as Arc<dyn Network>
    });
    eventually("the nodes connect", secs(10), async || networks[0].is_connected(SERVER)).await;
    networks
}

/// Records the counter of protocol errors on this thread.
#[derive(Default)]
struct ErrorCounter(Arc<AtomicU64>);

impl ::metrics::Recorder for ErrorCounter {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        match key.name() == metrics::PROTOCOL_ERRORS_TOTAL {
            true => Counter::from_arc(self.0.clone()),
            false => Counter::noop(),
        }
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}

#[tokio::test(start_paused = true)]
async fn local_request_is_not_encoded() {
    let [client, _server] = connect().await;
    let to = (client.local_id(), Lane::Urgent);
    assert_eq!(call(&*client, &(), to, LocalOnly, Instant::now()).await.ok(), Some(to.0));
}

#[tokio::test(start_paused = true)]
async fn undecodable_response_is_counted_and_has_unknown_outcome() {
    let errors = ErrorCounter::default();
    let _guard = ::metrics::set_default_local_recorder(&errors);
    let [client, _server] = connect().await;
    let (to, deadline) = ((SERVER, Lane::Urgent), Instant::now() + secs(10));
    assert_eq!(call(&*client, &0, to, Add(1), deadline).await.ok(), Some(11));
    assert_eq!(errors.0.load(Ordering::Relaxed), 0);
    let error = call(&*client, &(), to, WrongResponse(1), deadline).await.unwrap_err();
    assert!(!error.is_unprocessed(), "{error}");
    assert_eq!(errors.0.load(Ordering::Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn malformed_request_is_counted_and_rejected() {
    let errors = ErrorCounter::default();
    let _guard = ::metrics::set_default_local_recorder(&errors);
    let [client, _server] = connect().await;
    let valid = Encoded::new(&Add(1000)).bytes;
    assert_eq!(valid, b"\x02\x01\x03Add\xcd\x03\xe8"[..]);
    let mut malformed: Vec<_> = (0..valid.len()).map(|end| valid.slice(..end)).collect();
    malformed.extend([&b"\x02\x02\x03Add\x01"[..], b"\x02\x01\x03Sub\x01"].map(Bytes::from_static));
    for (earlier, request) in (0..).zip(malformed) {
        let result = client.call(SERVER, Lane::Urgent, request, Instant::now() + secs(10)).await;
        assert!(matches!(result, Err(CallError::Rejected(SERVER))), "{result:?}");
        assert_eq!(errors.0.load(Ordering::Relaxed), earlier + 1);
    }
}

#[test]
fn response_of_unknown_version_is_not_decoded() {
    assert_eq!(
        [decode(&[VERSION, 7]), decode(&[VERSION + 1, 7]), decode(&[])],
        [Some(7), None, None]
    );
}

#[test]
fn served_requests_are_exactly_those_with_samples() {
    let requests = Calls::all().requests;
    let sampled = requests.iter().map(|(bytes, _)| split_request(bytes).unwrap().0);
    let served = node::endpoints::for_peers().0.into_keys();
    let served = BTreeSet::from_iter(served.chain(node::endpoints::for_guests().0.into_keys()));
    assert_eq!(BTreeSet::from_iter(sampled), served);
}

#[test]
fn fields_from_newer_release_are_ignored() {
    #[derive(Serialize)]
    struct FutureReport {
        #[serde(flatten)]
        known: NodeReport,
        new_field: u8,
    }
    let (mut bytes, future) =
        (vec![VERSION], FutureReport { known: samples::report(), new_field: 9 });
    write::<GetReport>(&mut bytes, &future);
    assert_eq!(read_response::<GetReport>(&bytes), Some(samples::report()));
}

#[test]
fn large_content_encodes_with_small_overhead() {
    let enqueue = Enqueue { content: vec![0xff; 60_000].into(), ..samples::enqueue() };
    let borrowed = Routed::encode(ROUTE, &enqueue).bytes;
    assert!(borrowed.len() < 60_100);
    assert_eq!(borrowed, Encoded::new(&Routed(ROUTE, enqueue)).bytes);
}
