//! Decides which nodes are connected well enough to lead, and have been for long enough. This
//! module performs no I/O.
//!
//! A leader must be reachable from every node that has clients. Each node therefore reports its
//! *reach*, which is the number of peers with which it exchanges heartbeats. A failed node lowers
//! the reach of all nodes alike. A cut link lowers only the reach of the nodes at its two ends, and
//! those nodes hand their leaderships to a node with a greater reach.
//!
//! A failure or a cut link often repeats, and each repetition stalls the node's shards again.
//! Leaderships therefore return to the node only after a wait that doubles with each failure.

use std::{collections::BTreeMap, time::Duration};

use heliograph_transport::NodeId;
use tokio::time::Instant;

/// Time after which an increased reach counts against other nodes. They connect to a returning
/// peer at different times: the backoff takes up to 2 s, and the handshake up to 3 s.
const CONNECT_GRACE_PERIOD: Duration = Duration::from_secs(5);
/// Time for which a node must have a lower reach than another node before one of its links counts
/// as cut, in addition to one round trip. Two nodes detect the same failure up to one heartbeat
/// interval (500 ms) and two checks (200 ms) apart.
const CUT_CONFIRMATION_DELAY: Duration = Duration::from_millis(700);
/// Wait after a node's second failure, which covers three attempts to balance the leaders. One
/// failure causes no wait, because most failures are single crashes.
const FLAPPING_WAIT: Duration = Duration::from_secs(15);
/// Wait after the first failure of a node in another zone, if the cluster has leader zones. Routes
/// between regions often change several times before they settle.
const ZONE_WAIT: Duration = Duration::from_secs(30);
/// Maximum wait. It bounds the time for which a repaired node stays without leaderships.
const MAX_WAIT: Duration = Duration::from_secs(5 * 60);
/// Time without a failure after which a node's failures are forgotten. It is twice [`MAX_WAIT`], so
/// that a node that fails soon after its leaderships have returned still counts as flapping.
const FAILURE_MEMORY: Duration = MAX_WAIT.saturating_mul(2);

/// The reach of a live node.
#[derive(Debug)]
struct Reach {
    current: u16,
    /// Like `current`, but an increase counts only after [`CONNECT_GRACE_PERIOD`].
    settled: u16,
    changed_at: Instant,
    live_since: Instant,
    /// The time since which another node has had a greater settled reach.
    behind_since: Option<Instant>,
    has_cut_link: bool,
}

/// The recent failures of a node, including its cut links.
#[derive(Debug, Default)]
struct Failures {
    count: u32,
    is_ongoing: bool,
    ended_at: Option<Instant>,
}

impl Failures {
    fn begin(&mut self, now: Instant) {
        if !std::mem::replace(&mut self.is_ongoing, true) {
            let is_repeated = self.ended_at.is_some_and(|at| now - at < FAILURE_MEMORY);
            self.count = if is_repeated { self.count.saturating_add(1) } else { 1 };
        }
    }

    fn end(&mut self, now: Instant) {
        if std::mem::take(&mut self.is_ongoing) {
            self.ended_at = Some(now);
        }
    }

    fn wait(&self, changes_zone: bool) -> Duration {
        let (first_wait, doublings) = match changes_zone {
            true => (ZONE_WAIT, self.count.checked_sub(1)),
            false => (FLAPPING_WAIT, self.count.checked_sub(2)),
        };
        let factor = doublings.map_or(0, |doublings| 2_u32.saturating_pow(doublings));
        first_wait.saturating_mul(factor).min(MAX_WAIT)
    }
}

/// One node's view of the reach and the failures of all nodes, including itself.
#[derive(Debug, Default)]
pub(crate) struct Stability {
    live: BTreeMap<NodeId, Reach>,
    failures: BTreeMap<NodeId, Failures>,
}

impl Stability {
    /// Records the reach of a live node.
    pub(crate) fn on_reach(&mut self, node: NodeId, current: u16, now: Instant) {
        let reach = self.live.entry(node).or_insert(Reach {
            current,
            settled: 0,
            changed_at: now,
            live_since: now,
            behind_since: None,
            has_cut_link: false,
        });
        if reach.current != current {
            (reach.current, reach.changed_at) = (current, now);
            reach.settled = reach.settled.min(current);
        }
    }

    /// Records that `node` is no longer live. A planned stop does not count as a failure.
    pub(crate) fn on_suspected(&mut self, node: NodeId, is_planned: bool, now: Instant) {
        self.live.remove(&node);
        if !is_planned {
            self.failures.entry(node).or_default().begin(now);
        }
    }

    /// Compares the reach of all live nodes. Call this after each check of the failure detector.
    pub(crate) fn tick(&mut self, round_trip: Duration, now: Instant) {
        let mut greatest = 0;
        for reach in self.live.values_mut() {
            if now - reach.changed_at >= CONNECT_GRACE_PERIOD {
                reach.settled = reach.current;
            }
            greatest = greatest.max(reach.settled);
        }
        for (node, reach) in &mut self.live {
            let behind_since = reach.behind_since.unwrap_or(now);
            reach.behind_since = (reach.current < greatest).then_some(behind_since);
            let is_confirmed = |since: Instant| now - since >= CUT_CONFIRMATION_DELAY + round_trip;
            reach.has_cut_link = reach.behind_since.is_some_and(is_confirmed);
            // A node that has just returned is still connecting, which is not another failure.
            if reach.has_cut_link && now - reach.live_since >= CONNECT_GRACE_PERIOD {
                self.failures.entry(*node).or_default().begin(now);
            } else if reach.behind_since.is_none()
                && let Some(failures) = self.failures.get_mut(node)
            {
                failures.end(now);
            }
        }
    }

    /// Returns `true` if `node` is live, but reaches fewer peers than another node does.
    pub(crate) fn has_cut_link(&self, node: NodeId) -> bool {
        self.live.get(&node).is_some_and(|reach| reach.has_cut_link)
    }

    /// Returns the first of the `candidates` with the greatest reach, if it exceeds the reach of
    /// `leader`. Each such transfer increases the leader's reach, so the transfers cannot cycle.
    pub(crate) fn better_connected(&self, leader: NodeId, candidates: &[NodeId]) -> Option<NodeId> {
        let settled = |node: &NodeId| self.live.get(node).map_or(0, |reach| reach.settled);
        let best = candidates.iter().copied().rev().max_by_key(settled)?;
        (settled(&best) > self.live.get(&leader)?.current).then_some(best)
    }

    /// Returns `true` if leaderships may return to `node`. `changes_zone` selects the longer wait
    /// for a return to a preferred zone.
    pub(crate) fn is_stable(&self, node: NodeId, changes_zone: bool, now: Instant) -> bool {
        let has_waited = |failures: &Failures| {
            !failures.is_ongoing
                && failures.ended_at.is_none_or(|at| now - at >= failures.wait(changes_zone))
        };
        self.live.get(&node).is_some_and(|reach| reach.behind_since.is_none())
            && self.failures.get(&node).is_none_or(has_waited)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const C: NodeId = NodeId(3);
    const TICK: Duration = Duration::from_millis(100);

    /// A view of three nodes, and its clock.
    struct View(Stability, Instant);

    impl View {
        fn connected() -> Self {
            let mut view = Self(Stability::default(), Instant::now());
            view.run([2, 2, 2], CONNECT_GRACE_PERIOD * 2);
            view
        }

        /// Lets A, B and C report these reaches for `duration`.
        fn run(&mut self, reaches: [u16; 3], duration: Duration) {
            let end = self.1 + duration;
            while self.1 < end {
                self.1 += TICK;
                for (node, reach) in [A, B, C].into_iter().zip(reaches) {
                    self.0.on_reach(node, reach, self.1);
                }
                self.0.tick(Duration::ZERO, self.1);
            }
        }

        /// Connects all nodes, and returns the whole seconds until A is stable.
        fn wait_for_a(&mut self, changes_zone: bool) -> u64 {
            let start = self.1;
            while !self.0.is_stable(A, changes_zone, self.1) && self.1 - start < FAILURE_MEMORY {
                self.run([2, 2, 2], TICK);
            }
            (self.1 - start).as_secs()
        }

        fn stop_a(&mut self, is_planned: bool, changes_zone: bool) -> u64 {
            self.0.on_suspected(A, is_planned, self.1);
            self.wait_for_a(changes_zone)
        }
    }

    #[test]
    fn ends_of_cut_link_hand_over_to_third_node() {
        let mut view = View::connected();
        view.run([1, 1, 2], CUT_CONFIRMATION_DELAY);
        assert!(!view.0.has_cut_link(A), "C may be about to detect that B has failed");
        view.run([1, 1, 2], TICK);
        assert_eq!([A, B, C].map(|node| view.0.has_cut_link(node)), [true, true, false]);
        assert_eq!(view.0.better_connected(A, &[B, C]), Some(C));
        assert_eq!(view.0.better_connected(A, &[B]), None);
        view.run([1, 1, 2], MAX_WAIT * 2);
        assert!(!view.0.is_stable(A, false, view.1));
        assert_eq!(view.wait_for_a(true), 30);
    }

    #[test]
    fn late_connection_to_returning_node_is_not_cut_link() {
        let mut view = View::connected();
        view.run([1, 0, 1], CONNECT_GRACE_PERIOD * 2);
        view.run([1, 1, 2], CONNECT_GRACE_PERIOD);
        assert!(!view.0.has_cut_link(A));
        view.run([1, 1, 2], CUT_CONFIRMATION_DELAY + TICK);
        assert!(view.0.has_cut_link(A));
    }

    #[test]
    fn wait_doubles_with_each_failure_until_failures_are_forgotten() {
        for (changes_zone, waits) in
            [(false, [0, 15, 30, 60, 120, 240, 300]), (true, [30, 60, 120, 240, 300, 300, 300])]
        {
            let mut view = View::connected();
            assert_eq!(waits.map(|_| view.stop_a(false, changes_zone)), waits);
            view.run([2, 2, 2], FAILURE_MEMORY);
            assert_eq!(view.stop_a(false, changes_zone), waits[0]);
        }
    }

    #[test]
    fn link_that_is_cut_repeatedly_counts_as_flapping() {
        let mut view = View::connected();
        for wait in [0, 15, 30] {
            view.run([1, 1, 2], Duration::from_secs(2));
            assert_eq!(view.wait_for_a(false), wait);
        }
    }

    #[test]
    fn planned_restart_causes_no_wait() {
        let mut view = View::connected();
        assert_eq!(view.stop_a(false, true), 30);
        view.0.on_suspected(A, true, view.1);
        view.run([1, 1, 2], Duration::from_secs(2));
        assert_eq!(view.wait_for_a(true), 0);
    }
}
