//! Who seems dead. Pure: functions of (what was heard, when).
//!
//! A node is *suspected* by one peer when its tripwire broke or its beats stayed away, and
//! *condemned* when at least two live nodes suspect it: only then do elections begin (design
//! decision 3). In a cluster of two there is no majority without the other anyway. A node that names
//! itself, because its disk failed or is full, is condemned by that alone: it must not lead.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use heliograph_transport::NodeId;
use tokio::time::Instant;

/// How often beats go out. The design's least: faster beats would not find more, since the
/// tripwire finds dead processes at once.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// How often silence is looked at: what this adds to the time it takes to find it.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A look so long after the one before says that this node stood still, not its peers. A busy machine
/// has a task wait for some tens of milliseconds.
const LOCAL_PAUSE_THRESHOLD: Duration = Duration::from_millis(250);
/// Silence shorter than this is never suspicious. Two beats in a row may be late or lost; the third
/// may not, or an election could not follow within two seconds of a partition. Longer than a cut-off
/// leader's licence (`LEADER_LEASE_TTL`, a second).
const MIN_SUSPICION_TIMEOUT: Duration = Duration::from_millis(1500);
/// Silence longer than this many usual intervals is suspicious.
const MAX_MISSED_INTERVALS: u32 = 3;
/// Weight of the newest interval in the usual one: one eighth, as TCP does for round trips.
const SMOOTHING_DIVISOR: u32 = 8;
/// How long another node's suspicion counts after its last beat.
const SUSPICION_TTL: Duration = Duration::from_secs(5);

#[derive(Debug)]
struct Peer {
    last_heartbeat: Instant,
    /// How much of the silence since then does not count: nobody here could have heard.
    local_pause: Duration,
    smoothed_interval: Duration,
    tripwire_broken: bool,
    is_suspected: bool,
    is_dead: bool,
    /// What this peer says of others, and when it said so.
    suspects: BTreeSet<NodeId>,
}

/// What changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LivenessChanges {
    /// Nodes newly suspected by this node: tell the others now.
    pub(crate) suspected: Vec<NodeId>,
    /// Nodes newly condemned: begin elections.
    pub(crate) dead: Vec<NodeId>,
    /// Nodes heard of again.
    pub(crate) recovered: Vec<NodeId>,
}

impl LivenessChanges {
    /// Whether nothing changed.
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// What one node believes of its peers.
#[derive(Debug, Default)]
pub(crate) struct FailureDetector {
    peers: BTreeMap<NodeId, Peer>,
    last_check: Option<Instant>,
}

impl FailureDetector {
    /// Notes a beat of `from`, with whom `from` suspects.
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
        // Extra beats (news of a suspicion) do not make the usual interval shorter.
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

    /// Notes that `node`'s process ended.
    pub(crate) fn on_tripwire_broken(&mut self, node: NodeId, now: Instant) -> LivenessChanges {
        self.discount_local_pause(now);
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.tripwire_broken = true;
        }
        self.evaluate(now)
    }

    /// Looks at the time: to be called every [`CHECK_INTERVAL`].
    pub(crate) fn tick(&mut self, now: Instant) -> LivenessChanges {
        self.discount_local_pause(now);
        self.evaluate(now)
    }

    /// Who comes late to look was itself stopped or starved, and its peers' beats wait to be read.
    fn discount_local_pause(&mut self, now: Instant) {
        let Some(last_check) = self.last_check.replace(now) else { return };
        let elapsed = now.saturating_duration_since(last_check);
        if elapsed > LOCAL_PAUSE_THRESHOLD {
            for peer in self.peers.values_mut() {
                peer.local_pause += elapsed - CHECK_INTERVAL;
            }
        }
    }

    /// Whom this node suspects.
    pub(crate) fn suspects(&self) -> BTreeSet<NodeId> {
        let suspected = self.peers.iter().filter(|(_, peer)| peer.is_suspected);
        suspected.map(|(node, _)| *node).collect()
    }

    /// Whether `node` was heard and is not suspected.
    pub(crate) fn is_live(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| !peer.is_suspected)
    }

    /// For how long `node` has been silent; none when it was never heard.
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
            // Asked of suspects alone: all peers' voices on all peers, with each beat, would cost a
            // core at a thousand nodes.
            let is_confirmed = || {
                reports
                    .iter()
                    .any(|(reporter, suspects)| reporter != node && suspects.contains(node))
            };
            // Nobody knows better than the node itself.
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

    /// Looks as often as one should until `time` has passed; what was found, one after the other.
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
        assert!(detector.on_heartbeat(A, BTreeSet::from([A]), now).is_empty(), "once is enough");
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
        assert!(detected.is_empty(), "two beats may be missing");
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
        // The first that is read then is no reason to suspect the others either.
        assert!(detector.on_heartbeat(A, BTreeSet::new(), resumed_at).is_empty());
        // Who stays silent is suspected as soon as somebody can know.
        let (_, detected) =
            tick_for(&mut detector, resumed_at, MIN_SUSPICION_TIMEOUT + CHECK_INTERVAL);
        assert_eq!(detected.suspected, [B, A]);
    }
}
