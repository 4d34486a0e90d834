//! Measures a large transfer over QUIC, through a relay that imitates a link between two regions.

use std::{
    future::ready,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use heliograph_transport::{BoxFuture, Handler, Lane, Network, NodeId, PeerEvent, TransferWindow};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::{
    net::UdpSocket,
    sync::mpsc,
    time::{Instant, sleep, sleep_until},
};

use crate::support::{Harness as _, QuicHarness, test_deadline};

const ROUND_TRIP: Duration = Duration::from_millis(150);
const LOSS_PROBABILITY: f64 = 0.0001;
/// The largest UDP payload on a path with an MTU of 1,500 bytes.
const MAX_DATAGRAM_BYTES: usize = 1_472;
/// The longest queue in front of the link. Further packets are dropped.
const MAX_QUEUE: Duration = Duration::from_millis(50);
const CHUNK_BYTES: usize = 512 * 1024;
const MIB: f64 = 1024.0 * 1024.0;
/// The rate is measured after `WARM_UP`, because slow start would hide the sustained rate.
const WARM_UP: Duration = Duration::from_secs(10);
const MEASURED: Duration = Duration::from_secs(10);
const RECEIVER: NodeId = NodeId(2);

/// A handler that responds to every call with an empty payload.
struct Sink;

impl Handler for Sink {
    fn call(
        self: Arc<Self>,
        _: NodeId,
        _: Lane,
        _: Bytes,
        _: Instant,
    ) -> BoxFuture<'static, Option<Bytes>> {
        Box::pin(ready(Some(Bytes::new())))
    }

    fn notify(&self, _: NodeId, _: Lane, _: Bytes) {}

    fn on_peer_event(&self, _: PeerEvent) {}
}

/// The numbers of packets that the relay received, and that it dropped because its queue was full.
#[derive(Default)]
struct Packets {
    received: AtomicU64,
    dropped: AtomicU64,
}

/// Forwards datagrams between two addresses at `rate` MiB/s in each direction.
async fn relay(socket: UdpSocket, ends: [SocketAddr; 2], rate: f64, packets: Arc<Packets>) {
    socket2::SockRef::from(&socket).set_recv_buffer_size(4 << 20).unwrap();
    let socket = Arc::new(socket);
    let mut directions = ends.map(|to| {
        let (queue, mut queued) = mpsc::unbounded_channel::<(Instant, Vec<u8>)>();
        let socket = Arc::clone(&socket);
        tokio::spawn(async move {
            while let Some((arrives_at, datagram)) = queued.recv().await {
                if arrives_at > Instant::now() {
                    sleep_until(arrives_at).await;
                }
                let _ = socket.send_to(&datagram, to).await;
            }
        });
        (queue, Instant::now())
    });
    let (mut rng, mut buffer) = (StdRng::seed_from_u64(1), vec![0; 65_536]);
    while let Ok((bytes, from)) = socket.recv_from(&mut buffer).await {
        let ((queue, idle_at), now) =
            (&mut directions[usize::from(from == ends[0])], Instant::now());
        packets.received.fetch_add(1, Relaxed);
        if *idle_at > now + MAX_QUEUE {
            packets.dropped.fetch_add(1, Relaxed);
        } else if bytes <= MAX_DATAGRAM_BYTES && !rng.random_bool(LOSS_PROBABILITY) {
            *idle_at = now.max(*idle_at) + Duration::from_secs_f64(bytes as f64 / MIB / rate);
            let _ = queue.send((*idle_at + ROUND_TRIP / 2, buffer[..bytes].to_vec()));
        }
    }
}

/// Sends chunks until `end`, and returns the rate of the last [`MEASURED`] in MiB/s.
async fn transfer(network: &dyn Network, end: Instant) -> f64 {
    let (window, chunk) = (Arc::<TransferWindow>::default(), Bytes::from(vec![7; CHUNK_BYTES]));
    let slots = stream::repeat(()).then(|()| Arc::clone(&window).reserve(CHUNK_BYTES, ROUND_TRIP));
    let calls = slots.map(|slot| {
        let call = network.call(RECEIVER, Lane::Bulk, chunk.clone(), test_deadline());
        async move { call.await.map(|_| slot.delivered()).unwrap() }
    });
    let chunks = calls.buffer_unordered(usize::MAX).take_until(sleep_until(end));
    let count = chunks.filter(|()| ready(Instant::now() + MEASURED > end)).count().await;
    (count * CHUNK_BYTES) as f64 / MIB / MEASURED.as_secs_f64()
}

/// Makes small calls on `lane` until `end`, and returns their median and their longest duration.
async fn latency(network: &dyn Network, lane: Lane, end: Instant) -> (Duration, Duration) {
    let mut durations = Vec::new();
    while Instant::now() < end {
        let start = Instant::now();
        network.call(RECEIVER, lane, Bytes::new(), test_deadline()).await.unwrap();
        durations.push(start.elapsed());
    }
    durations.sort();
    (durations[durations.len() / 2], durations[durations.len() - 1])
}

async fn measure(link_rate: f64) {
    let mut harness = QuicHarness::new(100);
    let [sender, receiver] = [NodeId(1), RECEIVER].map(|id| harness.network(id));
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap().to_string();
    let ends = [NodeId(1), RECEIVER].map(|id| harness.socket_address(id));
    let packets = Arc::<Packets>::default();
    tokio::spawn(relay(socket, ends, link_rate, Arc::clone(&packets)));
    for (network, peer) in [(&receiver, NodeId(1)), (&sender, RECEIVER)] {
        network.serve(Arc::new(Sink));
        network.set_peers(vec![(peer, address.clone())]);
    }
    let deadline = test_deadline();
    while sender.call(RECEIVER, Lane::Bulk, Bytes::new(), deadline).await.is_err() {
        assert!(Instant::now() < deadline, "the bulk connection should be established");
        sleep(Duration::from_millis(50)).await;
    }
    let end = Instant::now() + WARM_UP + MEASURED;
    let (rate, raft, bulk) = tokio::join!(
        transfer(&*sender, end),
        latency(&*sender, Lane::Shared(0), end),
        latency(&*sender, Lane::Bulk, end),
    );
    let dropped = packets.dropped.load(Relaxed) as f64 / packets.received.load(Relaxed) as f64;
    println!(
        "{rate:.1} of {link_rate} MiB/s, {:.2}% dropped, median and longest call: Raft {raft:.0?}, \
         bulk {bulk:.0?}",
        100.0 * dropped
    );
    assert!(rate > link_rate / 2.0 && raft.0 < 2 * ROUND_TRIP && bulk.0 < 4 * ROUND_TRIP);
}

#[tokio::test]
#[ignore = "measurement that depends on the machine"]
async fn manual_transfer_fills_slow_link_between_regions() {
    measure(12.0).await;
}

#[tokio::test]
#[ignore = "measurement that depends on the machine"]
async fn manual_transfer_fills_fast_link_between_regions() {
    measure(60.0).await;
}
