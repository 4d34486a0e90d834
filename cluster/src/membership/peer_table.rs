//! What peers said of themselves in their last beats: where clients reach them, and whether they
//! stay.

use std::{collections::BTreeMap, time::Duration};

use heliograph_transport::NodeId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// What a peer said longer ago than this is not sent to clients: it may be gone. Five beats:
/// longer than silence stays unsuspicious.
const PEER_INFO_TTL: Duration = Duration::from_millis(2500);
/// Bytes of a client URL in a beat; longer ones are not taken.
const MAX_URL_BYTES: usize = 512;

/// Whether a node takes clients and leaderships.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PeerStatus {
    /// Not yet: it starts, or something is missing.
    #[default]
    #[serde(rename = "Unready")]
    NotReady,
    /// It serves.
    Ready,
    /// It goes away: it shall lead nothing, and clients shall go elsewhere.
    Draining,
    /// It is short of disk space: it shall lead nothing, and serves clients. Told only once
    /// `Feature::HeartbeatDiskSpace` is on: the release before does not read it.
    #[serde(rename = "Short")]
    LowSpace,
}

/// What a node says of itself in each beat.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HeartbeatInfo {
    /// A random number of its process.
    pub(crate) boot_id: u64,
    /// How long the process runs: the clock by which tickets to it expire.
    pub(crate) uptime_ms: u64,
    /// Whether it takes clients and leaderships.
    pub(crate) status: PeerStatus,
    /// The WebSocket address of this very node, where its operator gave one.
    pub(crate) client_url: Option<String>,
}

/// A node that a client may be sent to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RedirectTarget {
    pub(crate) node: NodeId,
    pub(crate) boot_id: u64,
    /// Its uptime now, as far as its last beat tells: never ahead of its own clock.
    pub(crate) uptime_ms: u64,
    pub(crate) url: Option<String>,
}

#[derive(Debug, Default)]
struct State {
    peers: BTreeMap<NodeId, (HeartbeatInfo, Instant)>,
    /// Who was named to a client last: they are named in turn.
    last_redirect: Option<NodeId>,
}

/// See the module. Bounded by the registry: beats come from its nodes alone.
#[derive(Debug, Default)]
pub(crate) struct PeerTable(Mutex<State>);

impl PeerTable {
    /// Takes a beat.
    pub(crate) fn on_heartbeat(&self, from: NodeId, mut info: HeartbeatInfo, now: Instant) {
        info.client_url = info.client_url.filter(|url| url.len() <= MAX_URL_BYTES);
        self.0.lock().peers.insert(from, (info, now));
    }

    /// Where clients reach those that serve, as far as their operators said.
    pub(crate) fn client_urls(&self, now: Instant) -> Vec<String> {
        let state = self.0.lock();
        let serving = state.peers.values().filter(|entry| is_serving(entry, now));
        serving.filter_map(|(info, _)| info.client_url.clone()).collect()
    }

    /// Whether `node` said that it goes away. A node that comes back says otherwise at once.
    pub(crate) fn is_draining(&self, node: NodeId) -> bool {
        let state = self.0.lock();
        state.peers.get(&node).is_some_and(|(info, _)| info.status == PeerStatus::Draining)
    }

    /// Whether `node` said that it is short of disk space.
    pub(crate) fn is_low_on_space(&self, node: NodeId) -> bool {
        let state = self.0.lock();
        state.peers.get(&node).is_some_and(|(info, _)| info.status == PeerStatus::LowSpace)
    }

    /// The next node to send a client to: those that serve, in turn.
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

/// Whether a peer said lately that it takes clients.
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
