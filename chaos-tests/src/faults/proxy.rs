//! Proxies that inject network faults between nodes. They forward QUIC datagrams over UDP. They
//! also forward tripwires, which are idle TCP connections that nodes use to detect a peer's crash.
//!
//! Peers reach node `j` at `127.20.9.j`, where a proxy forwards to `127.20.0.j`. The proxy uses a
//! separate socket for each peer so that it can route replies. [`Impairment`] and a seed decide how
//! each datagram is treated. Tripwire connections are forwarded unchanged, and close when either
//! side closes.

use std::{
    collections::HashMap,
    net::SocketAddr,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context as _, Result};
use rand::{SeedableRng as _, rngs::SmallRng};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpSocket, TcpStream, UdpSocket},
    sync::Semaphore,
    time::{Instant, sleep_until},
};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{DatagramPlan, Impairment};
use crate::address::{node_ip, proxy_ip};

/// The maximum size of a UDP datagram, in bytes.
const MAX_DATAGRAM_BYTES: usize = 65_535;
/// The maximum number of datagrams that the proxies can delay at the same time. Additional
/// datagrams are dropped, as they would be by a router with a full queue.
const MAX_IN_FLIGHT: usize = 4096;
/// The maximum queuing delay on a bandwidth-limited link. Datagrams that would wait longer are
/// dropped.
const MAX_QUEUE_DELAY: Duration = Duration::from_millis(500);

/// Datagram counters, summed over all links.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkStats {
    /// The number of datagrams that the proxies received.
    pub received: u64,
    /// The number of datagrams that the proxies dropped, delayed, duplicated or corrupted.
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
    received: AtomicU64,
    impaired: AtomicU64,
    in_flight: Arc<Semaphore>,
    stop: CancellationToken,
}

impl LinkProxies {
    /// Starts a proxy for each node on the given address. The links are initially unimpaired.
    ///
    /// # Errors
    /// Returns an error if an address cannot be bound.
    pub async fn start(peers: Vec<(u16, SocketAddr)>) -> Result<Self> {
        let stop = CancellationToken::new();
        let state = Arc::new(Shared {
            impairment: Mutex::new((Impairment::default(), SmallRng::seed_from_u64(0))),
            received: AtomicU64::new(0),
            impaired: AtomicU64::new(0),
            in_flight: Arc::new(Semaphore::new(MAX_IN_FLIGHT)),
            stop: stop.clone(),
        });
        for (id, address) in peers {
            let node = SocketAddr::new(node_ip(id), address.port());
            let udp = UdpSocket::bind(address).await.context("cannot bind the proxy's UDP port")?;
            let tcp =
                TcpListener::bind(address).await.context("cannot bind the proxy's TCP port")?;
            let proxy = UdpProxy { state: state.clone(), listener: Arc::new(udp), node, id };
            tokio::spawn(stop.clone().run_until_cancelled_owned(proxy.run()));
            tokio::spawn(stop.clone().run_until_cancelled_owned(proxy_tripwires(
                state.clone(),
                tcp,
                id,
                node,
            )));
        }
        Ok(Self { state, _stop: stop.drop_guard() })
    }

    /// Sets the impairment of all links.
    pub fn set_impairment(&self, impairment: Impairment, seed: u64) {
        let mut guard = self.state.impairment.lock().unwrap_or_else(PoisonError::into_inner);
        *guard = (impairment, SmallRng::seed_from_u64(seed));
    }

    /// Returns the datagram counters.
    pub fn stats(&self) -> LinkStats {
        LinkStats {
            received: self.state.received.load(Ordering::Relaxed),
            impaired: self.state.impaired.load(Ordering::Relaxed),
        }
    }
}

impl Shared {
    /// Decides whether to drop, delay, duplicate or corrupt a datagram. Also applies the bandwidth
    /// limit and updates the datagram counters.
    fn plan(&self, len: usize, next_send_at: &mut Instant) -> DatagramPlan {
        self.received.fetch_add(1, Ordering::Relaxed);
        let mut guard = self.impairment.lock().unwrap_or_else(PoisonError::into_inner);
        let (impairment, rng) = &mut *guard;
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

    /// Sends a datagram with the corruption and delays that `plan` specifies.
    async fn forward(
        &self,
        mut bytes: Vec<u8>,
        plan: DatagramPlan,
        socket: &Arc<UdpSocket>,
        to: SocketAddr,
    ) {
        if let Some(bit) = plan.flipped_bit {
            bytes[bit / 8] ^= 1 << (bit % 8);
        }
        for delay in plan.delays {
            if delay.is_zero() {
                // Ignore send errors, because they are expected: the socket reports an error if an
                // earlier datagram went to a node that is down.
                let _ = socket.send_to(&bytes, to).await;
                continue;
            }
            let Ok(permit) = self.in_flight.clone().try_acquire_owned() else { continue };
            let (bytes, socket) = (bytes.clone(), socket.clone());
            let send_at = Instant::now() + delay;
            let delayed_send = async move {
                sleep_until(send_at).await;
                let _ = socket.send_to(&bytes, to).await;
                drop(permit);
            };
            tokio::spawn(self.stop.clone().run_until_cancelled_owned(delayed_send));
        }
    }
}

/// The UDP proxy in front of one node.
struct UdpProxy {
    state: Arc<Shared>,
    listener: Arc<UdpSocket>,
    node: SocketAddr,
    id: u16,
}

impl UdpProxy {
    async fn run(self) {
        let mut sessions: HashMap<SocketAddr, Arc<UdpSocket>> = HashMap::new();
        let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
        let mut next_send_at = Instant::now();
        loop {
            // Ignore receive errors, because they are expected: the socket reports an error if an
            // earlier reply went to a node that is down.
            let Ok((length, peer)) = self.listener.recv_from(&mut buffer).await else { continue };
            let session = match sessions.get(&peer) {
                Some(session) => session.clone(),
                None => {
                    let Ok(session) = self.open_session(peer).await else { continue };
                    sessions.insert(peer, session.clone());
                    session
                }
            };
            let plan = self.state.plan(length, &mut next_send_at);
            self.state.forward(buffer[..length].to_vec(), plan, &session, self.node).await;
        }
    }

    /// Opens a socket that forwards datagrams from `peer` to the node, and spawns a task that
    /// forwards the replies.
    ///
    /// The number of these sockets stays small, because a peer changes its address only when it
    /// restarts.
    async fn open_session(&self, peer: SocketAddr) -> Result<Arc<UdpSocket>> {
        let session = Arc::new(UdpSocket::bind(SocketAddr::new(proxy_ip(self.id), 0)).await?);
        let (socket, state, listener) =
            (session.clone(), self.state.clone(), self.listener.clone());
        let return_path = async move {
            let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
            let mut next_send_at = Instant::now();
            loop {
                let Ok((length, _)) = socket.recv_from(&mut buffer).await else { continue };
                let plan = state.plan(length, &mut next_send_at);
                state.forward(buffer[..length].to_vec(), plan, &listener, peer).await;
            }
        };
        tokio::spawn(self.state.stop.clone().run_until_cancelled_owned(return_path));
        Ok(session)
    }
}

/// Forwards the TCP connections that peers open to one node. These connections (called tripwires)
/// stay idle, and peers use them only to detect a crash of the node. If either side closes a
/// connection, the proxy also closes the other side.
async fn proxy_tripwires(state: Arc<Shared>, listener: TcpListener, id: u16, node: SocketAddr) {
    loop {
        let Ok((mut inbound, _)) = listener.accept().await else { continue };
        let inbound = async move {
            if let Ok(mut outbound) = dial(id, node).await {
                // Ignore forwarding errors. The connection carries no important data: nodes only
                // watch for it to close, which signals a crash.
                let _ = copy_bidirectional(&mut inbound, &mut outbound).await;
            }
        };
        tokio::spawn(state.stop.clone().run_until_cancelled_owned(inbound));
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
        let proxies = LinkProxies::start(vec![(4, address)]).await.unwrap();
        let peer = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        (node, proxies, peer, address)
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
}
