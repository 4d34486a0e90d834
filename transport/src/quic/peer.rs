//! The state of one peer, and the commands that its actor accepts.
//!
//! Senders read [`Peer`] directly. Only the actor (`peer_actor`) adds and removes connections.

use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering},
};

use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, Semaphore, mpsc};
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

/// The address and connections of one peer.
pub(super) struct Peer {
    pub(super) node: NodeId,
    /// Canceled when the peer is removed or the network shuts down.
    pub(super) removed: CancellationToken,
    pub(super) address: Mutex<String>,
    /// Restarts dialing immediately when the peer changes its address or requests a dial-back.
    pub(super) redial: Notify,
    incarnation: AtomicU32,
    pub(super) control: RwLock<Option<Arc<Link>>>,
    bulk: RwLock<Option<Arc<Link>>>,
    pub(super) call_permits: Arc<Semaphore>,
    commands: mpsc::Sender<PeerCommand>,
}

/// A message to a peer's actor.
pub(super) enum PeerCommand {
    LinkUp(Established),
    LinkDown(Arc<Link>),
    /// The tripwire of the control connection with this id broke.
    TripwireBroken(u64),
}

impl Peer {
    pub(super) fn new(
        node: NodeId,
        address: String,
        max_calls: usize,
        removed: CancellationToken,
    ) -> (Arc<Self>, mpsc::Receiver<PeerCommand>) {
        let (commands, receiver) = mpsc::channel(COMMAND_QUEUE_CAPACITY);
        let peer = Self {
            node,
            removed,
            address: Mutex::new(address),
            redial: Notify::new(),
            incarnation: AtomicU32::new(0),
            control: RwLock::default(),
            bulk: RwLock::default(),
            call_permits: Arc::new(Semaphore::new(max_calls)),
            commands,
        };
        (Arc::new(peer), receiver)
    }

    /// Updates the peer's address. If it changed, dialing restarts immediately.
    pub(super) fn set_address(&self, address: String) {
        let mut current = self.address.lock();
        if *current != address {
            *current = address;
            self.redial.notify_waiters();
        }
    }

    /// Restarts dialing, because the peer has requested a dial-back.
    pub(super) fn on_dial_back_request(&self) {
        self.redial.notify_waiters();
    }

    /// Checks whether a process may connect as this peer.
    ///
    /// Rejects an incarnation older than one seen before. Also rejects a second process while the
    /// first is connected. A restarted process must wait until the old connection's tripwire breaks
    /// or it times out.
    pub(super) fn admit(
        &self,
        incarnation: u32,
        capabilities: &Capabilities,
    ) -> Result<(), CloseCode> {
        if self.info().is_some_and(|current| current.is_other_process(capabilities)) {
            return Err(CloseCode::DuplicateIdentity);
        }
        match self.incarnation.fetch_max(incarnation, Ordering::Relaxed) <= incarnation {
            true => Ok(()),
            false => Err(CloseCode::StaleIncarnation),
        }
    }

    /// Returns the peer's protocol version and capabilities, if it is connected.
    pub(super) fn info(&self) -> Option<PeerInfo> {
        self.control.read().as_ref().map(|link| link.info.clone())
    }

    /// Sends a command to the peer's actor.
    pub(super) async fn send(&self, command: PeerCommand) {
        // If the peer was removed, the actor has stopped and the command's connection is dropped.
        let _ = self.commands.send(command).await;
    }

    /// Returns the connection that carries `lane`, and the lane's index on it.
    pub(super) fn link(&self, lane: Lane) -> Option<(Arc<Link>, usize)> {
        let (kind, index) = locate_lane(lane);
        Some((self.slot(kind).read().clone()?, index))
    }

    pub(super) fn is_connected(&self) -> bool {
        self.control.read().is_some()
    }

    /// Closes both connections immediately. The actor cleans them up later.
    pub(super) fn disconnect(&self, code: CloseCode) {
        for slot in [&self.control, &self.bulk] {
            if let Some(link) = &*slot.read() {
                link.close(code);
            }
        }
    }

    pub(super) fn slot(&self, kind: LinkKind) -> &RwLock<Option<Arc<Link>>> {
        match kind {
            LinkKind::Control => &self.control,
            LinkKind::Bulk => &self.bulk,
        }
    }
}
