//! Failure detector based on heartbeats and tripwires. It performs no I/O.
//!
//! A *tripwire* is an idle TCP connection to a peer, which the kernel closes when the peer's
//! process exits.
//!
//! A node *suspects* a peer when the tripwire closes or the peer's heartbeats stop. The peer is
//! *dead* once at least two live nodes suspect it, and only then do elections start. In a two-node
//! cluster, no second node can suspect the peer. That does no harm, because no election can succeed
//! there without the peer.
//!
//! A node whose disk has failed or stalled lists itself as a suspect. Its peers then treat it as
//! dead at once, because it must not lead. A node that is only low on disk space does not.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use heliograph_transport::NodeId;
use tokio::time::Instant;

/// Interval between node heartbeats. A shorter interval would gain little, because peers detect a
/// crashed process immediately when its TCP connection closes.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between checks for missed heartbeats. It adds to the failure detection time.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// If more than this time passes between two runs of the failure detector, this node assumes that
/// its own process was paused. The value is well above the scheduling delays of a busy machine,
/// which reach tens of milliseconds.
const LOCAL_PAUSE_THRESHOLD: Duration = Duration::from_millis(250);
/// Minimum time without a heartbeat before a peer is suspected of having failed.
///
/// This time tolerates two late or lost heartbeats. Tolerating three would delay elections to more
/// than 2 s after a network partition. The value must exceed `LEADER_LEASE_TTL` (1 s), so that an
/// isolated leader's lease expires before its peers start an election.
const MIN_SUSPICION_TIMEOUT: Duration = Duration::from_millis(1500);
/// Number of average heartbeat intervals that a peer may be silent before it is suspected.
const MAX_MISSED_INTERVALS: u32 = 3;
/// The newest heartbeat interval has a weight of 1/8 in the moving average, as in TCP's RTT
/// estimate.
const SMOOTHING_DIVISOR: u32 = 8;
/// Time for which a peer's heartbeat can confirm that another node has failed. The list of
/// suspected nodes in an older heartbeat is ignored.
const SUSPICION_TTL: Duration = Duration::from_secs(5);

#[derive(Debug)]
struct Peer {
    last_heartbeat: Instant,
    /// How long this node's own process has been paused since the peer's last heartbeat. This node
    /// could not receive heartbeats during that time, so the time does not count as silence of the
    /// peer.
    local_pause: Duration,
    smoothed_interval: Duration,
    tripwire_broken: bool,
    is_suspected: bool,
    is_dead: bool,
    /// The nodes that this peer reported as suspects in its last heartbeat.
    suspects: BTreeSet<NodeId>,
}

/// Changes in peer liveness found by the failure detector.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LivenessChanges {
    /// Newly suspected nodes. The caller should report them to its peers immediately.
    pub(crate) suspected: Vec<NodeId>,
    /// The nodes that have just been declared dead. The caller should start elections in the Raft
    /// groups that these nodes led.
    pub(crate) dead: Vec<NodeId>,
    /// Nodes that are no longer suspected.
    pub(crate) recovered: Vec<NodeId>,
}

impl LivenessChanges {
    /// Returns `true` if no peer's liveness changed.
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// One node's view of the liveness of its peers.
#[derive(Debug, Default)]
pub(crate) struct FailureDetector {
    peers: BTreeMap<NodeId, Peer>,
    last_check: Option<Instant>,
}

impl FailureDetector {
    /// Records a heartbeat from a peer, including the nodes that the peer suspects.
    pub(crate) fn on_heartbeat(
        &mut self,
        from: NodeId,
        suspects: BTreeSet<NodeId>,
        now: Instant,
    ) -> LivenessChanges {
        self.discount_local_pause(now);
        let peer = self.peers.entry(from).or_insert_with(|| Peer {
            last_heartbeat: now,
            local_pause: Duration::ZERO,
            smoothed_interval: HEARTBEAT_INTERVAL,
            tripwire_broken: false,
            is_suspected: false,
            is_dead: false,
            suspects: BTreeSet::new(),
        });
        let interval = now.saturating_duration_since(peer.last_heartbeat);
        // A peer sends an extra heartbeat when it starts to suspect a node. Leave such short
        // intervals out of the average heartbeat interval, because they would lower it.
        if interval >= HEARTBEAT_INTERVAL / 2 && interval < MIN_SUSPICION_TIMEOUT {
            peer.smoothed_interval =
                (peer.smoothed_interval * (SMOOTHING_DIVISOR - 1) + interval) / SMOOTHING_DIVISOR;
        }
        peer.last_heartbeat = now;
        peer.local_pause = Duration::ZERO;
        peer.tripwire_broken = false;
        peer.suspects = suspects;
        self.evaluate(now)
    }

    /// Records that the idle TCP connection to `node` (the tripwire) has closed, which means that
    /// the node's process has exited.
    pub(crate) fn on_tripwire_broken(&mut self, node: NodeId, now: Instant) -> LivenessChanges {
        self.discount_local_pause(now);
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.tripwire_broken = true;
        }
        self.evaluate(now)
    }

    /// Checks for silent peers. Call this every [`CHECK_INTERVAL`].
    pub(crate) fn tick(&mut self, now: Instant) -> LivenessChanges {
        self.discount_local_pause(now);
        self.evaluate(now)
    }

    /// Detects that this node's own process was paused, and excludes the pause from the time that
    /// its peers were silent.
    ///
    /// If the failure detector runs late, this process was stopped or got no CPU time. The peers'
    /// heartbeats may then have arrived without being read.
    fn discount_local_pause(&mut self, now: Instant) {
        let Some(last_check) = self.last_check.replace(now) else { return };
        let elapsed = now.saturating_duration_since(last_check);
        if elapsed > LOCAL_PAUSE_THRESHOLD {
            for peer in self.peers.values_mut() {
                peer.local_pause += elapsed - CHECK_INTERVAL;
            }
        }
    }

    /// Returns the peers that this node suspects.
    pub(crate) fn suspects(&self) -> BTreeSet<NodeId> {
        let suspected = self.peers.iter().filter(|(_, peer)| peer.is_suspected);
        suspected.map(|(node, _)| *node).collect()
    }

    /// Returns `true` if `node` has sent a heartbeat and is not suspected.
    pub(crate) fn is_live(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| !peer.is_suspected)
    }

    /// Returns `true` if the last heartbeat from `reporter` listed `node` as a suspect.
    pub(crate) fn is_suspected_by(&self, reporter: NodeId, node: NodeId) -> bool {
        self.peers.get(&reporter).is_some_and(|peer| peer.suspects.contains(&node))
    }

    /// Returns `true` if `node` has sent a heartbeat and is suspected.
    pub(crate) fn is_suspected(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.is_suspected)
    }

    /// Returns the number of live peers that do not suspect `local`, which is this node.
    pub(crate) fn reach(&self, local: NodeId) -> u16 {
        let is_reached = |peer: &&Peer| !peer.is_suspected && !peer.suspects.contains(&local);
        u16::try_from(self.peers.values().filter(is_reached).count()).unwrap_or(u16::MAX)
    }

    /// Returns the time since the last heartbeat from `node`, or `None` if there was none.
    pub(crate) fn silent_for(&self, node: NodeId, now: Instant) -> Option<Duration> {
        let peer = self.peers.get(&node)?;
        Some(now.saturating_duration_since(peer.last_heartbeat))
    }

    fn evaluate(&mut self, now: Instant) -> LivenessChanges {
        let mut changes = LivenessChanges::default();
        for (node, peer) in &mut self.peers {
            let silent_for = now.saturating_duration_since(peer.last_heartbeat);
            let silent_for = silent_for.saturating_sub(peer.local_pause);
            let timeout = MIN_SUSPICION_TIMEOUT.max(peer.smoothed_interval * MAX_MISSED_INTERVALS);
            let suspects_itself = peer.suspects.contains(node);
            let is_suspected = peer.tripwire_broken || silent_for > timeout || suspects_itself;
            if is_suspected && !peer.is_suspected {
                changes.suspected.push(*node);
            }
            if peer.is_suspected && !is_suspected {
                changes.recovered.push(*node);
            }
            peer.is_suspected = is_suspected;
        }
        let reports: Vec<(NodeId, BTreeSet<NodeId>)> = self
            .peers
            .iter()
            .filter(|(_, peer)| {
                !peer.is_suspected
                    && now.saturating_duration_since(peer.last_heartbeat) < SUSPICION_TTL
            })
            .filter(|(_, peer)| !peer.suspects.is_empty())
            .map(|(node, peer)| (*node, peer.suspects.clone()))
            .collect();
        for (node, peer) in &mut self.peers {
            // Define the search for a second node that suspects this peer. It runs only if this
            // node suspects the peer too. Running it for all peers on every heartbeat would use a
            // full CPU core at 1,000 nodes.
            let is_confirmed = || {
                reports
                    .iter()
                    .any(|(reporter, suspects)| reporter != node && suspects.contains(node))
            };
            // A peer that lists itself as failed is declared dead without confirmation from another
            // node.
            let suspects_itself = peer.suspects.contains(node);
            let is_dead = peer.is_suspected && (suspects_itself || is_confirmed());
            if is_dead && !peer.is_dead {
                changes.dead.push(*node);
            }
            peer.is_dead = is_dead;
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: NodeId = NodeId(2);
    const B: NodeId = NodeId(3);

    /// Ticks the detector for `duration` and returns the end time and the accumulated changes.
    fn tick_for(
        detector: &mut FailureDetector,
        from: Instant,
        duration: Duration,
    ) -> (Instant, LivenessChanges) {
        let (mut now, mut detected) = (from, LivenessChanges::default());
        while now < from + duration {
            now += CHECK_INTERVAL;
            let changes = detector.tick(now);
            detected.suspected.extend(changes.suspected);
            detected.dead.extend(changes.dead);
        }
        (now, detected)
    }

    fn run_heartbeats(detector: &mut FailureDetector, start: Instant, seconds: u64) -> Instant {
        let mut now = start;
        for _ in 0..seconds * 2 {
            now = tick_for(detector, now, HEARTBEAT_INTERVAL).0;
            assert!(detector.on_heartbeat(A, BTreeSet::new(), now).is_empty());
            assert!(detector.on_heartbeat(B, BTreeSet::new(), now).is_empty());
        }
        now
    }

    #[test]
    fn self_suspecting_peer_is_dead_until_it_retracts() {
        let mut detector = FailureDetector::default();
        let now = run_heartbeats(&mut detector, Instant::now(), 3);
        let changes = detector.on_heartbeat(A, BTreeSet::from([A]), now);
        assert_eq!((changes.suspected, changes.dead), (vec![A], vec![A]));
        assert!(!detector.is_live(A) && detector.is_live(B));
        assert!(
            detector.on_heartbeat(A, BTreeSet::from([A]), now).is_empty(),
            "a repeated heartbeat with the same suspects must not change any peer's liveness"
        );
        let changes = detector.on_heartbeat(A, BTreeSet::new(), now);
        assert_eq!(changes.recovered, [A]);
        assert!(detector.is_live(A));
    }

    #[test]
    fn single_observer_only_suspects_peer() {
        let mut detector = FailureDetector::default();
        let now = run_heartbeats(&mut detector, Instant::now(), 3);
        let changes = detector.on_tripwire_broken(A, now);
        assert_eq!(changes, LivenessChanges { suspected: vec![A], ..LivenessChanges::default() });
    }

    #[test]
    fn two_observers_declare_peer_dead_once() {
        let mut detector = FailureDetector::default();
        let now = run_heartbeats(&mut detector, Instant::now(), 3);
        detector.on_tripwire_broken(A, now);
        let changes = detector.on_heartbeat(B, BTreeSet::from([A]), now);
        assert_eq!(changes.dead, [A]);
        assert!(detector.on_heartbeat(B, BTreeSet::from([A]), now).is_empty());
    }

    #[test]
    fn remote_suspicion_alone_changes_nothing() {
        let mut detector = FailureDetector::default();
        let now = run_heartbeats(&mut detector, Instant::now(), 3);
        assert!(detector.on_heartbeat(B, BTreeSet::from([A]), now).is_empty());
    }

    #[test]
    fn reach_counts_links_that_work_in_both_directions() {
        let (mut detector, local) = (FailureDetector::default(), NodeId(1));
        let now = run_heartbeats(&mut detector, Instant::now(), 3);
        assert_eq!(detector.reach(local), 2);
        detector.on_heartbeat(A, BTreeSet::from([local]), now);
        assert_eq!(detector.reach(local), 1);
        detector.on_tripwire_broken(B, now);
        assert_eq!(detector.reach(local), 0);
    }

    #[test]
    fn report_from_suspected_peer_is_ignored() {
        let mut detector = FailureDetector::default();
        let now = run_heartbeats(&mut detector, Instant::now(), 3);
        detector.on_heartbeat(B, BTreeSet::from([A]), now);
        detector.on_tripwire_broken(B, now);
        let changes = detector.on_tripwire_broken(A, now);
        assert_eq!(changes.dead, []);
    }

    #[test]
    fn silent_peer_is_suspected_and_recovers_on_heartbeat() {
        let mut detector = FailureDetector::default();
        let now = run_heartbeats(&mut detector, Instant::now(), 3);
        let (now, detected) = tick_for(&mut detector, now, MIN_SUSPICION_TIMEOUT);
        assert!(detected.is_empty(), "two missed heartbeats must be tolerated");
        let (now, detected) = tick_for(&mut detector, now, CHECK_INTERVAL);
        assert_eq!(detected.suspected, [A, B]);
        assert!(!detector.is_live(A));
        assert_eq!(detector.on_heartbeat(A, BTreeSet::new(), now).recovered, [A]);
        assert!(detector.is_live(A));
    }

    #[test]
    fn slow_peer_gets_longer_timeout() {
        let mut detector = FailureDetector::default();
        let mut now = Instant::now();
        for _ in 0..40 {
            now = tick_for(&mut detector, now, Duration::from_millis(1200)).0;
            assert!(detector.on_heartbeat(A, BTreeSet::new(), now).is_empty());
        }
        assert!(tick_for(&mut detector, now, Duration::from_secs(3)).1.is_empty());
    }

    #[test]
    fn local_pause_does_not_cause_suspicion() {
        let mut detector = FailureDetector::default();
        let now = run_heartbeats(&mut detector, Instant::now(), 3);
        let resumed_at = now + Duration::from_secs(30);
        assert!(detector.tick(resumed_at).is_empty());
        assert_eq!(detector.silent_for(A, resumed_at), Some(Duration::from_secs(30)));
        // After this node's pause, only peer A sends a heartbeat. That must not make the detector
        // suspect peer B.
        assert!(detector.on_heartbeat(A, BTreeSet::new(), resumed_at).is_empty());
        // Peers that stay silent after the pause are suspected after the normal timeout.
        let (_, detected) =
            tick_for(&mut detector, resumed_at, MIN_SUSPICION_TIMEOUT + CHECK_INTERVAL);
        assert_eq!(detected.suspected, [B, A]);
    }
}
