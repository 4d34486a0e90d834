//! The state of one peer, and the commands for the task (actor) that manages the connections to
//! that peer.
//!
//! Code that sends to the peer reads [`Peer`] directly. Only the actor in `peer_actor` adds and
//! removes connections.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_util::sync::CancellationToken;

use super::{
    hello::LinkKind,
    link::{Established, Link, locate_lane},
};
use crate::{
    close_code::CloseCode,
    network::{Lane, NodeId},
    protocol::{Capabilities, PeerInfo},
};

/// Capacity of a peer actor's command queue. It can be small, because all senders wait for space.
const COMMAND_QUEUE_CAPACITY: usize = 16;

/// Maximum number of IP addresses that are remembered for a peer. A peer has at most a few host
/// names, and one address per IP family is dialed for each.
const MAX_KNOWN_IPS: usize = 16;

/// The address and connections of one peer.
pub(super) struct Peer {
    pub(super) node: NodeId,
    /// Canceled when the peer is removed or the network shuts down.
    pub(super) removed: CancellationToken,
    /// The `host:port` addresses at which the peer may listen. Never empty.
    addresses: Mutex<BTreeSet<String>>,
    /// The IP addresses at which the peer was recently dialed, or from which it has connected.
    pub(super) known_ips: Mutex<BTreeSet<IpAddr>>,
    /// Notified when the addresses change, to start a new connection attempt immediately.
    pub(super) redial: Notify,
    /// The established connections, indexed by [`LinkKind`].
    links: [RwLock<Option<Arc<Link>>>; 2],
    /// The permits of [`Self::claim`], indexed by [`LinkKind`].
    claims: [Arc<Semaphore>; 2],
    pub(super) call_permits: Arc<Semaphore>,
    commands: mpsc::Sender<PeerCommand>,
}

/// A command for the task (actor) that manages the connections to one peer.
pub(super) enum PeerCommand {
    LinkUp(Established),
    LinkDown(Arc<Link>),
    /// The peer's process has exited, as shown by its tripwire (the TCP connection for crash
    /// detection). The value is the id of the QUIC connection that the tripwire belongs to.
    TripwireBroken(u64),
}

impl Peer {
    pub(super) fn new(
        node: NodeId,
        addresses: BTreeSet<String>,
        max_calls: usize,
        removed: CancellationToken,
    ) -> (Arc<Self>, mpsc::Receiver<PeerCommand>) {
        let (commands, receiver) = mpsc::channel(COMMAND_QUEUE_CAPACITY);
        let peer = Self {
            node,
            removed,
            addresses: Mutex::new(addresses),
            known_ips: Mutex::default(),
            redial: Notify::new(),
            links: Default::default(),
            claims: std::array::from_fn(|_| Arc::new(Semaphore::new(1))),
            call_permits: Arc::new(Semaphore::new(max_calls)),
            commands,
        };
        (Arc::new(peer), receiver)
    }

    pub(super) fn addresses(&self) -> BTreeSet<String> {
        self.addresses.lock().clone()
    }

    /// Updates the peer's addresses. If they changed, dialing restarts immediately.
    pub(super) fn set_addresses(&self, addresses: BTreeSet<String>) {
        let mut current = self.addresses.lock();
        if *current != addresses {
            *current = addresses;
            self.redial.notify_waiters();
        }
    }

    /// Records an address of the peer. Behind NAT, it sends from another address than it listens on.
    pub(super) fn record_ip(&self, ip: IpAddr) {
        let mut ips = self.known_ips.lock();
        if ips.len() == MAX_KNOWN_IPS {
            ips.clear();
        }
        ips.insert(ip.to_canonical());
    }

    /// Reserves the only connection of this kind, for an incoming or an outgoing handshake. Returns
    /// `None` while another handshake or connection has it.
    ///
    /// Only the node with the lower id calls this. The other node accepts every connection that
    /// gets this far, so the two always keep the same one.
    pub(super) fn claim(&self, kind: LinkKind) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.claims[kind as usize]).try_acquire_owned().ok()
    }

    /// Rejects a process that claims this peer's node id while a different process with that id is
    /// connected. A restarted process must therefore wait until this node detects the exit of the
    /// old process, or until the old connection times out.
    pub(super) fn admit(&self, capabilities: &Capabilities) -> Result<(), CloseCode> {
        match self.info().is_some_and(|current| current.is_other_process(capabilities)) {
            true => Err(CloseCode::DuplicateIdentity),
            false => Ok(()),
        }
    }

    /// Returns the peer's protocol version and capabilities, or `None` if the peer is not
    /// connected.
    pub(super) fn info(&self) -> Option<PeerInfo> {
        self.slot(LinkKind::Control).read().as_ref().map(|link| link.info.clone())
    }

    /// Sends a command to the peer's actor.
    pub(super) async fn send(&self, command: PeerCommand) {
        // Ignore a send error. It occurs only if the peer was removed, so that the task that
        // manages its connections has stopped. The command is then dropped, together with any
        // connection that it contains.
        let _ = self.commands.send(command).await;
    }

    /// Returns the connection to this peer that carries `lane`, and the index of the lane's QUIC
    /// stream in that connection. Returns `None` if that connection is not established.
    pub(super) fn link(&self, lane: Lane) -> Option<(Arc<Link>, usize)> {
        let (kind, index) = locate_lane(lane);
        Some((self.slot(kind).read().clone()?, index))
    }

    pub(super) fn is_connected(&self) -> bool {
        self.slot(LinkKind::Control).read().is_some()
    }

    /// Closes both connections immediately. The actor cleans them up later.
    pub(super) fn disconnect(&self, code: CloseCode) {
        for slot in &self.links {
            if let Some(link) = &*slot.read() {
                link.close(code);
            }
        }
    }

    pub(super) fn slot(&self, kind: LinkKind) -> &RwLock<Option<Arc<Link>>> {
        &self.links[kind as usize]
    }
}
