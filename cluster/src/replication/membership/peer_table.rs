//! The client URL and serving status that each peer reported in its last heartbeat.

use std::{collections::BTreeMap, time::Duration};

use heliograph_transport::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::rpc::heartbeat::{HeartbeatInfo, PeerStatus};

/// Maximum age of a peer's heartbeat for redirecting clients to that peer. Five heartbeat intervals
/// is longer than the normal suspicion timeout.
const PEER_INFO_TTL: Duration = Duration::from_millis(2500);
/// Maximum length in bytes of a client URL in a heartbeat. Longer URLs are ignored.
const MAX_URL_BYTES: usize = 512;

/// A node to which a client can be redirected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RedirectTarget {
    pub(crate) node: NodeId,
    pub(crate) boot_id: u64,
    /// The uptime of the target node's process in milliseconds, estimated from its last heartbeat.
    /// The estimate never exceeds the real uptime.
    pub(crate) uptime_ms: u64,
    pub(crate) url: Option<String>,
}

#[derive(Debug, Default)]
struct State {
    peers: BTreeMap<NodeId, (HeartbeatInfo, Instant)>,
    /// The most recent redirect target, used for round-robin selection.
    last_redirect: Option<NodeId>,
}

/// The last heartbeat of each peer. The table cannot grow without limit, because only cluster
/// members send heartbeats.
#[derive(Debug, Default)]
pub(crate) struct PeerTable(Mutex<State>);

impl PeerTable {
    /// Records the status from a peer's heartbeat.
    pub(crate) fn on_heartbeat(&self, from: NodeId, mut info: HeartbeatInfo, now: Instant) {
        info.client_url = info.client_url.filter(|url| url.len() <= MAX_URL_BYTES);
        self.0.lock().peers.insert(from, (info, now));
    }

    /// Returns the boot id in each peer's last heartbeat.
    pub(crate) fn boot_ids(&self) -> BTreeMap<NodeId, u64> {
        self.0.lock().peers.iter().map(|(node, (info, _))| (*node, info.boot_id)).collect()
    }

    /// Returns the configured client URLs of all serving peers.
    pub(crate) fn client_urls(&self, now: Instant) -> Vec<String> {
        let state = self.0.lock();
        let serving = state.peers.values().filter(|entry| is_serving(entry, now));
        serving.filter_map(|(info, _)| info.client_url.clone()).collect()
    }

    /// Returns `true` if the last heartbeat of `node` reported that the node is draining. After the
    /// node restarts, its first heartbeat clears this status.
    pub(crate) fn is_draining(&self, node: NodeId) -> bool {
        matches!(self.status(node), Some(PeerStatus::Draining | PeerStatus::ShuttingDown))
    }

    /// Returns `true` if `node` last reported that its process is about to stop.
    pub(crate) fn is_shutting_down(&self, node: NodeId) -> bool {
        self.status(node) == Some(PeerStatus::ShuttingDown)
    }

    /// Returns `true` if `node` last reported low disk space.
    pub(crate) fn is_low_on_space(&self, node: NodeId) -> bool {
        self.status(node) == Some(PeerStatus::LowSpace)
    }

    /// Returns `true` if `node` last reported that it is ready for clients.
    pub(crate) fn is_ready(&self, node: NodeId) -> bool {
        matches!(self.status(node), Some(PeerStatus::Ready | PeerStatus::LowSpace))
    }

    fn status(&self, node: NodeId) -> Option<PeerStatus> {
        self.0.lock().peers.get(&node).map(|(info, _)| info.status)
    }

    /// Returns the next serving peer to redirect a client to, in round-robin order.
    pub(crate) fn next_redirect_target(&self, now: Instant) -> Option<RedirectTarget> {
        let mut state = self.0.lock();
        let ready = state.peers.iter().filter(|(_, entry)| is_serving(entry, now));
        let nodes: Vec<NodeId> = ready.map(|(node, _)| *node).collect();
        let next = nodes.iter().find(|node| Some(**node) > state.last_redirect);
        let node = *next.or(nodes.first())?;
        state.last_redirect = Some(node);
        let (info, received_at) = state.peers.get(&node)?;
        let age_ms = now.saturating_duration_since(*received_at).as_millis();
        Some(RedirectTarget {
            node,
            boot_id: info.boot_id,
            uptime_ms: info.uptime_ms.saturating_add(u64::try_from(age_ms).unwrap_or(u64::MAX)),
            url: info.client_url.clone(),
        })
    }
}

/// Returns `true` if the peer recently reported that it accepts clients.
fn is_serving((info, received_at): &(HeartbeatInfo, Instant), now: Instant) -> bool {
    matches!(info.status, PeerStatus::Ready | PeerStatus::LowSpace)
        && now.saturating_duration_since(*received_at) < PEER_INFO_TTL
}

#[cfg(test)]
mod tests {
    use super::*;

    fn info(status: PeerStatus) -> HeartbeatInfo {
        HeartbeatInfo {
            boot_id: 7,
            uptime_ms: 1000,
            status,
            client_url: Some("ws://node/ws".into()),
        }
    }

    #[test]
    fn redirects_rotate_among_serving_peers() {
        let (peers, now) = (PeerTable::default(), Instant::now());
        for (node, status) in
            [(1, PeerStatus::Ready), (2, PeerStatus::Draining), (3, PeerStatus::LowSpace)]
        {
            peers.on_heartbeat(NodeId(node), info(status), now);
        }
        peers.on_heartbeat(NodeId(4), info(PeerStatus::NotReady), now);
        let targets: Vec<u16> = (0..4)
            .filter_map(|_| peers.next_redirect_target(now))
            .map(|target| target.node.0)
            .collect();
        assert_eq!(targets, [1, 3, 1, 3]);
        assert!(peers.is_draining(NodeId(2)));
        assert!(!peers.is_draining(NodeId(1)));
        assert!(peers.is_low_on_space(NodeId(3)) && !peers.is_low_on_space(NodeId(1)));
    }

    #[test]
    fn stale_peer_is_not_redirect_target() {
        let (peers, now) = (PeerTable::default(), Instant::now());
        peers.on_heartbeat(NodeId(1), info(PeerStatus::Ready), now);
        let later = now + Duration::from_millis(500);
        assert_eq!(peers.next_redirect_target(later).map(|target| target.uptime_ms), Some(1500));
        assert_eq!(peers.next_redirect_target(now + PEER_INFO_TTL), None);
    }

    #[test]
    fn overlong_client_url_is_dropped() {
        let (peers, now) = (PeerTable::default(), Instant::now());
        let client_url = Some("w".repeat(MAX_URL_BYTES + 1));
        peers.on_heartbeat(NodeId(1), HeartbeatInfo { client_url, ..info(PeerStatus::Ready) }, now);
        assert_eq!(peers.next_redirect_target(now).and_then(|target| target.url), None);
    }
}
