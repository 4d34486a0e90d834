//! Proxies that inject network faults between nodes. They forward QUIC datagrams over UDP. They
//! also forward tripwires, which are idle TCP connections that nodes use to detect a peer's crash.
//!
//! Peers reach node `j` at `127.20.9.j`, where a proxy forwards to `127.20.0.j`. The proxy uses a
//! separate socket for each peer so that it can route replies. A datagram first crosses the
//! [`Distance`] between the two nodes. [`Impairment`] and a seed then decide how it is treated.
//! Tripwire connections are forwarded unchanged, and close when either side closes.
//!
//! The proxies run on their own threads, so that a busy load generator does not add to the delays.

use std::{
    collections::{HashMap, hash_map::Entry},
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context as _, Result};
use rand::{SeedableRng as _, rngs::SmallRng};
use socket2::SockRef;
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpSocket, TcpStream, UdpSocket},
    runtime::{Builder, Handle},
    sync::watch,
    time::Instant,
};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    DatagramPlan, Distance, Impairment,
    delay_queue::{Datagram, DelayQueue},
};
use crate::address::{node_ip, proxy_ip};

/// The maximum size of a UDP datagram, in bytes.
const MAX_DATAGRAM_BYTES: usize = 65_535;
/// The requested size of each UDP socket's buffers, in bytes. The default of about 200 KiB would
/// overflow during a node's bursts, and the resulting loss would limit the speed of a long link.
const SOCKET_BUFFER_BYTES: usize = 8 << 20;
/// The maximum queuing delay on a bandwidth-limited link. Datagrams that would wait longer are
/// dropped.
const MAX_QUEUE_DELAY: Duration = Duration::from_millis(500);

/// Datagram counters, summed over all links.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkStats {
    /// The number of datagrams that the proxies received.
    pub received: u64,
    /// The number of datagrams that an [`Impairment`] dropped, delayed, duplicated or corrupted.
    pub impaired: u64,
}

/// The proxies in front of all nodes of a cluster.
#[derive(Debug)]
pub struct LinkProxies {
    state: Arc<Shared>,
    _stop: DropGuard,
}

#[derive(Debug)]
struct Shared {
    impairment: Mutex<(Impairment, SmallRng)>,
    scope: watch::Sender<Scope>,
    received: AtomicU64,
    impaired: AtomicU64,
    received_bytes: AtomicU64,
    delayed: DelayQueue,
}

/// The links that the current fault affects.
#[derive(Clone, Copy, Debug, Default)]
struct Scope {
    /// The address of the only node whose links are affected, if there is one.
    node: Option<IpAddr>,
    /// Whether the node's TCP connections are closed too.
    has_exited: bool,
}

impl Scope {
    fn includes(self, ends: [IpAddr; 2]) -> bool {
        self.node.is_none_or(|node| ends.contains(&node))
    }
}

/// One direction of the link between two nodes.
struct Path {
    /// The addresses of the two nodes.
    ends: [IpAddr; 2],
    socket: Arc<UdpSocket>,
    to: SocketAddr,
    distance: Option<Distance>,
    rng: SmallRng,
    /// The time at which the latest datagram has crossed the distance.
    last_arrival: Instant,
}

impl LinkProxies {
    /// Starts a proxy for each node on the given address. The links are initially unimpaired.
    /// `distance` returns the permanent distance between two nodes, if they have one.
    ///
    /// # Errors
    /// Returns an error if an address cannot be bound.
    pub fn start<'a>(
        peers: &[(u16, SocketAddr)],
        distance: impl Fn(u16, u16) -> Option<&'a Distance>,
    ) -> Result<Self> {
        let stop = CancellationToken::new();
        let proxies = Self {
            state: Arc::new(Shared {
                impairment: Mutex::new((Impairment::default(), SmallRng::seed_from_u64(0))),
                scope: watch::Sender::default(),
                received: AtomicU64::new(0),
                impaired: AtomicU64::new(0),
                received_bytes: AtomicU64::new(0),
                delayed: DelayQueue::start()?,
            }),
            _stop: stop.clone().drop_guard(),
        };
        let runtime = start_runtime(stop)?;
        let _entered = runtime.enter();
        for &(id, address) in peers {
            let node = SocketAddr::new(node_ip(id), address.port());
            let listener = bind_udp(address).context("cannot bind the proxy's UDP port")?;
            let tcp = bind_tcp(address).context("cannot bind the proxy's TCP port")?;
            let distances = peers
                .iter()
                .filter_map(|(peer, _)| Some((node_ip(*peer), distance(*peer, id)?.clone())))
                .collect();
            let state = proxies.state.clone();
            tokio::spawn(UdpProxy { state, listener, node, id, distances }.run());
            tokio::spawn(proxy_tripwires(tcp, id, node, proxies.state.scope.subscribe()));
        }
        Ok(proxies)
    }

    /// Sets the impairment of all links. Their distances stay as they are.
    pub fn set_impairment(&self, impairment: Impairment, seed: u64) {
        self.set_fault(Scope::default(), impairment, seed);
    }

    /// Impairs only the links of one node.
    pub(crate) fn impair_node(&self, id: u16, impairment: Impairment) {
        self.set_fault(Scope { node: Some(node_ip(id)), has_exited: false }, impairment, 0);
    }

    /// Acts like a proxy that carried all peer traffic of one node, and has exited. The next
    /// impairment restarts that proxy.
    pub(crate) fn exit(&self, id: u16) {
        let impairment = Impairment { loss_per_mille: 1000, ..Impairment::default() };
        self.set_fault(Scope { node: Some(node_ip(id)), has_exited: true }, impairment, 0);
    }

    fn set_fault(&self, scope: Scope, impairment: Impairment, seed: u64) {
        let mut guard = self.state.impairment.lock().unwrap_or_else(PoisonError::into_inner);
        *guard = (impairment, SmallRng::seed_from_u64(seed));
        self.state.scope.send_replace(scope);
    }

    /// Returns the datagram counters.
    pub fn stats(&self) -> LinkStats {
        LinkStats {
            received: self.state.received.load(Ordering::Relaxed),
            impaired: self.state.impaired.load(Ordering::Relaxed),
        }
    }

    /// Returns a function that reads the total size of all received datagrams, in bytes.
    pub(crate) fn byte_counter(&self) -> impl Fn() -> u64 + use<> {
        let state = self.state.clone();
        move || state.received_bytes.load(Ordering::Relaxed)
    }
}

impl Shared {
    /// Decides whether to drop, delay, duplicate or corrupt a datagram. Also applies the bandwidth
    /// limit and updates the datagram counters.
    fn plan(&self, len: usize, ends: [IpAddr; 2], next_send_at: &mut Instant) -> DatagramPlan {
        let mut guard = self.impairment.lock().unwrap_or_else(PoisonError::into_inner);
        self.received.fetch_add(1, Ordering::Relaxed);
        self.received_bytes.fetch_add(len as u64, Ordering::Relaxed);
        let (impairment, rng) = &mut *guard;
        let is_affected = self.scope.borrow().includes(ends);
        let impairment = if is_affected { *impairment } else { Impairment::default() };
        let mut plan = impairment.plan(len, rng);
        if impairment.bytes_per_second > 0 {
            let now = Instant::now();
            let queue_delay = next_send_at.saturating_duration_since(now);
            if queue_delay > MAX_QUEUE_DELAY {
                plan.delays.clear();
            } else {
                let transmit_time =
                    Duration::from_secs_f64(len as f64 / impairment.bytes_per_second as f64);
                *next_send_at = now.max(*next_send_at) + transmit_time;
                plan.delays.iter_mut().for_each(|delay| *delay += queue_delay);
            }
        }
        let is_unchanged = plan.delays == [Duration::ZERO] && plan.flipped_bit.is_none();
        self.impaired.fetch_add(u64::from(!is_unchanged), Ordering::Relaxed);
        plan
    }

    /// Sends a datagram along `path`, with the current impairment.
    fn forward(&self, bytes: &[u8], path: &mut Path, next_send_at: &mut Instant) {
        let (now, plan) = (Instant::now(), self.plan(bytes.len(), path.ends, next_send_at));
        let Some(arrival) = path.cross(now) else { return };
        for delay in plan.delays {
            let mut bytes = bytes.to_vec();
            if let Some(bit) = plan.flipped_bit {
                bytes[bit / 8] ^= 1 << (bit % 8);
            }
            let datagram = Datagram { bytes, socket: path.socket.clone(), to: path.to };
            match arrival + delay {
                due if due > now => self.delayed.push(due, datagram),
                _ => datagram.send(),
            }
        }
    }
}

impl Path {
    fn new(
        ends: [IpAddr; 2],
        socket: Arc<UdpSocket>,
        to: SocketAddr,
        distance: Option<Distance>,
    ) -> Self {
        Self { ends, socket, to, distance, rng: rand::make_rng(), last_arrival: Instant::now() }
    }

    /// Returns the time at which a datagram has crossed the distance, or `None` if it is lost.
    fn cross(&mut self, now: Instant) -> Option<Instant> {
        let Some(distance) = &self.distance else { return Some(now) };
        // Jitter comes from queues, which keep the order. QUIC would treat reordering as loss.
        self.last_arrival = self.last_arrival.max(now + distance.sample_delay(&mut self.rng)?);
        Some(self.last_arrival)
    }
}

/// The UDP proxy in front of one node.
struct UdpProxy {
    state: Arc<Shared>,
    listener: Arc<UdpSocket>,
    node: SocketAddr,
    id: u16,
    /// The distance to each distant peer, by the peer's address.
    distances: HashMap<IpAddr, Distance>,
}

impl UdpProxy {
    async fn run(self) {
        let mut sessions: HashMap<SocketAddr, Path> = HashMap::new();
        let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
        let mut next_send_at = Instant::now();
        loop {
            // Ignore receive errors, because they are expected: the socket reports an error if an
            // earlier reply went to a node that is down.
            let Ok((length, peer)) = self.listener.recv_from(&mut buffer).await else { continue };
            let path = match sessions.entry(peer) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => {
                    let Ok(path) = self.open_session(peer) else { continue };
                    entry.insert(path)
                }
            };
            self.state.forward(&buffer[..length], path, &mut next_send_at);
        }
    }

    /// Opens a socket that forwards datagrams from `peer` to the node, and spawns a task that
    /// forwards the replies.
    ///
    /// The number of these sockets stays small, because a peer changes its address only when it
    /// restarts.
    fn open_session(&self, peer: SocketAddr) -> std::io::Result<Path> {
        let session = bind_udp(SocketAddr::new(proxy_ip(self.id), 0))?;
        let distance = self.distances.get(&peer.ip()).cloned();
        let (socket, state) = (session.clone(), self.state.clone());
        let ends = [peer.ip(), self.node.ip()];
        let mut return_path = Path::new(ends, self.listener.clone(), peer, distance.clone());
        tokio::spawn(async move {
            let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
            let mut next_send_at = Instant::now();
            loop {
                let Ok((length, _)) = socket.recv_from(&mut buffer).await else { continue };
                state.forward(&buffer[..length], &mut return_path, &mut next_send_at);
            }
        });
        Ok(Path::new(ends, session, self.node, distance))
    }
}

/// Starts a runtime on a new thread. Canceling `stop` ends the thread and all tasks of the runtime.
fn start_runtime(stop: CancellationToken) -> std::io::Result<Handle> {
    let runtime = Builder::new_current_thread().enable_io().build()?;
    let handle = runtime.handle().clone();
    let thread = std::thread::Builder::new().name("link-proxies".to_owned());
    thread.spawn(move || runtime.block_on(stop.cancelled()))?;
    Ok(handle)
}

fn bind_udp(address: SocketAddr) -> std::io::Result<Arc<UdpSocket>> {
    let socket = std::net::UdpSocket::bind(address)?;
    socket.set_nonblocking(true)?;
    // Linux silently caps these sizes at `net.core.rmem_max` and `net.core.wmem_max`.
    SockRef::from(&socket).set_recv_buffer_size(SOCKET_BUFFER_BYTES)?;
    SockRef::from(&socket).set_send_buffer_size(SOCKET_BUFFER_BYTES)?;
    UdpSocket::from_std(socket).map(Arc::new)
}

fn bind_tcp(address: SocketAddr) -> std::io::Result<TcpListener> {
    let listener = std::net::TcpListener::bind(address)?;
    listener.set_nonblocking(true)?;
    TcpListener::from_std(listener)
}

/// Forwards the TCP connections that peers open to one node. These connections (called tripwires)
/// stay idle, and peers use them only to detect a crash of the node. If either side closes a
/// connection, the proxy also closes the other side.
async fn proxy_tripwires(
    listener: TcpListener,
    id: u16,
    node: SocketAddr,
    scope: watch::Receiver<Scope>,
) {
    loop {
        let Ok((mut inbound, peer)) = listener.accept().await else { continue };
        let (mut scope, ends) = (scope.clone(), [peer.ip(), node.ip()]);
        tokio::spawn(async move {
            if let Ok(mut outbound) = dial(id, node).await {
                // Ignore forwarding errors. The connection carries no important data: nodes only
                // watch for it to close, which signals a crash.
                tokio::select! {
                    biased; // A proxy that has exited forwards nothing.
                    _ = scope.wait_for(|scope| scope.has_exited && scope.includes(ends)) => {}
                    _ = copy_bidirectional(&mut inbound, &mut outbound) => {}
                }
            }
        });
    }
}

async fn dial(id: u16, node: SocketAddr) -> std::io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind(SocketAddr::new(proxy_ip(id), 0))?;
    socket.connect(node).await
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts a proxy for a fake node 4. Returns the fake node's socket, the proxy, a peer's socket
    /// and the proxy's address.
    async fn setup() -> (UdpSocket, LinkProxies, UdpSocket, SocketAddr) {
        let node = UdpSocket::bind(SocketAddr::new(node_ip(4), 0)).await.unwrap();
        let port = node.local_addr().unwrap().port();
        let address = SocketAddr::new(proxy_ip(4), port);
        let proxies = LinkProxies::start(&[(4, address)], |_, _| None).unwrap();
        let peer = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        (node, proxies, peer, address)
    }

    /// Like [`setup`], but the peer is node 5, at a distance with the given times.
    fn setup_distant(
        round_trip_ms: f64,
        jitter_ms: f64,
    ) -> (Arc<UdpSocket>, LinkProxies, Arc<UdpSocket>, SocketAddr) {
        let [node, peer] = [4, 5].map(|id| bind_udp(SocketAddr::new(node_ip(id), 0)).unwrap());
        let port = node.local_addr().unwrap().port();
        let peers = [4, 5].map(|id| (id, SocketAddr::new(proxy_ip(id), port)));
        let between = ["a", "b"].map(str::to_owned);
        let distance = Distance { between, round_trip_ms, jitter_ms, loss_probability: 0.0 };
        let proxies = LinkProxies::start(&peers, |a, b| (a != b).then_some(&distance)).unwrap();
        (node, proxies, peer, peers[0].1)
    }

    async fn receive(socket: &UdpSocket) -> (Vec<u8>, SocketAddr) {
        let mut buffer = [0; 100];
        let received = tokio::time::timeout(Duration::from_secs(20), socket.recv_from(&mut buffer));
        let (length, from) = received.await.unwrap().unwrap();
        (buffer[..length].to_vec(), from)
    }

    #[tokio::test]
    async fn proxy_forwards_datagrams_in_both_directions() {
        let (node, proxies, peer, address) = setup().await;
        peer.send_to(b"question", address).await.unwrap();
        let (request, from) = receive(&node).await;
        assert_eq!(request, b"question");
        assert_eq!(from.ip(), proxy_ip(4));
        node.send_to(b"answer", from).await.unwrap();
        assert_eq!(receive(&peer).await, (b"answer".to_vec(), address));
        assert_eq!(proxies.stats(), LinkStats { received: 2, impaired: 0 });
    }

    #[tokio::test]
    async fn proxy_applies_configured_impairments() {
        let (node, proxies, peer, address) = setup().await;
        let impairment = Impairment {
            duplicate_per_mille: 1000,
            corrupt_per_mille: 1000,
            delay_ms: 1,
            ..Impairment::default()
        };
        proxies.set_impairment(impairment, 1);
        peer.send_to(b"text", address).await.unwrap();
        let (first, _) = receive(&node).await;
        assert_eq!((receive(&node).await.0, first.len()), (first.clone(), 4));
        assert_ne!(first, b"text");
        proxies.set_impairment(Impairment { loss_per_mille: 1000, ..Impairment::default() }, 1);
        peer.send_to(b"lost", address).await.unwrap();
        while proxies.stats().received < 2 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        proxies.set_impairment(Impairment::default(), 1);
        peer.send_to(b"whole", address).await.unwrap();
        assert_eq!(receive(&node).await.0, b"whole");
        assert_eq!(proxies.stats(), LinkStats { received: 3, impaired: 2 });
    }

    #[tokio::test]
    async fn distance_delays_both_directions_during_and_after_impairment() {
        let (node, proxies, peer, address) = setup_distant(60.0, 0.0);
        for (delay_ms, one_way_ms) in [(0, 30), (20, 50), (0, 30)] {
            proxies.set_impairment(Impairment { delay_ms, ..Impairment::default() }, 1);
            let started = Instant::now();
            peer.send_to(b"question", address).await.unwrap();
            let (_, from) = receive(&node).await;
            let outbound = started.elapsed();
            node.send_to(b"answer", from).await.unwrap();
            receive(&peer).await;
            let times = [outbound, started.elapsed() - outbound];
            assert!(times.iter().all(|time| time.as_millis() >= one_way_ms), "{times:?}");
        }
        assert_eq!(proxies.stats(), LinkStats { received: 6, impaired: 2 });
        assert_eq!(proxies.byte_counter()(), 3 * 14);
    }

    #[tokio::test]
    async fn jitter_of_distance_keeps_datagrams_in_order() {
        let (node, _proxies, peer, address) = setup_distant(10.0, 50.0);
        for number in 0..100 {
            peer.send_to(&[number], address).await.unwrap();
        }
        for number in 0..100 {
            assert_eq!(receive(&node).await.0, [number]);
        }
    }

    /// At 100 MiB/s, a one-way delay of 75 ms keeps about 6,500 datagrams of 1,200 bytes in flight.
    #[tokio::test]
    async fn long_link_holds_many_datagrams() {
        let (_node, proxies, peer, address) = setup_distant(120_000.0, 0.0);
        let deadline = Instant::now() + Duration::from_secs(50);
        // Send in small batches, so that no socket buffer overflows.
        for batch in 1..=200 {
            for _ in 0..50 {
                peer.send_to(&[0; 1_200], address).await.unwrap();
            }
            while proxies.state.delayed.len() < batch * 50 {
                assert!(Instant::now() < deadline, "the proxy dropped a datagram of batch {batch}");
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
    }
}
