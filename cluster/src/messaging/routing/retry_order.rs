//! Decides the order in which a shard's replicas are tried. This module does no I/O.

use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBuilder};
use heliograph_transport::NodeId;

/// Maximum number of redirects to another leader that a request follows before it tries the shard's
/// other replicas. Prevents a loop between two nodes that redirect to each other.
const MAX_REDIRECTS: u32 = 2;
/// Delays between rounds of attempts on a shard's replicas. Jitter adds up to 100%. Failover takes
/// about 300 ms, and a shorter maximum would flood the replicas during an election.
const BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(13))
    .with_max_delay(Duration::from_millis(210))
    .with_jitter()
    .without_max_times();

/// Returns the delay after a request has failed on every replica. `round` counts from 0.
pub(crate) fn backoff_delay(round: usize, jitter_seed: u64) -> Duration {
    BACKOFF
        .with_jitter_seed(jitter_seed)
        .build()
        .nth(round)
        .expect("the backoff has no attempt limit")
}

/// The next action in the search for a shard leader that accepts a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RouteStep {
    /// Send the request to this node.
    Try(NodeId),
    /// Wait for the [`backoff_delay`] of this round, or until a leader becomes known.
    Backoff(usize),
}

/// The reason that an attempt to reach a shard's leader failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RouteFailure {
    /// The node is not the leader. Contains the node's leader hint, if any.
    NotLeader(Option<NodeId>),
    /// The node is the leader but cannot serve requests yet.
    NotReady,
    /// The node was unreachable, or the connection to it was lost.
    Unreachable,
}

/// The retry state of one request to a shard's leader: which replica to try next, and how long to
/// wait between rounds of attempts.
#[derive(Debug)]
pub(crate) struct RoutePlan {
    replicas: Vec<NodeId>,
    hint: Option<NodeId>,
    redirects: u32,
    /// Number of replicas to which the request was sent since the last backoff delay.
    tried: usize,
    /// Round-robin counter that selects the next replica to try. The index into `replicas` is this
    /// value modulo the number of replicas.
    next_index: usize,
    backoffs: usize,
}

impl RoutePlan {
    /// Creates the retry plan for one request. The plan tries the known `leader` first, and then
    /// `replicas` in order. `replicas` starts with the shard's preferred leader.
    pub(crate) fn new(replicas: Vec<NodeId>, leader: Option<NodeId>) -> Self {
        Self { replicas, hint: leader, redirects: 0, tried: 0, next_index: 0, backoffs: 0 }
    }

    /// Returns the next routing step. `leader` is the currently known leader.
    pub(crate) fn next_step(&mut self, leader: Option<NodeId>) -> RouteStep {
        if let Some(hint) = self.hint.take() {
            return RouteStep::Try(hint);
        }
        if self.tried < self.replicas.len() {
            let node = self.replicas[self.next_index % self.replicas.len()];
            self.next_index += 1;
            self.tried += 1;
            return RouteStep::Try(node);
        }
        self.tried = 0;
        self.redirects = 0;
        self.hint = leader;
        self.backoffs += 1;
        RouteStep::Backoff(self.backoffs - 1)
    }

    /// Records a failed attempt on `node`. `leader` is the currently known leader.
    pub(crate) fn on_failure(
        &mut self,
        node: NodeId,
        failure: RouteFailure,
        leader: Option<NodeId>,
    ) {
        match failure {
            // The node is unreachable, but a different leader is now known, so try that leader
            // next. Trying the replicas in order is slower, because a node that is down blocks the
            // request until the connection times out.
            RouteFailure::Unreachable if leader.is_some_and(|leader| leader != node) => {
                self.hint = leader
            }
            RouteFailure::NotLeader(Some(leader))
                if leader != node && self.redirects < MAX_REDIRECTS =>
            {
                self.redirects += 1;
                self.hint = Some(leader);
            }
            // The leader cannot serve requests yet, so wait before retrying. Trying the other
            // replicas is useless because they would redirect to the same leader, so mark them all
            // as tried.
            RouteFailure::NotReady => self.tried = self.replicas.len(),
            RouteFailure::NotLeader(_) | RouteFailure::Unreachable => {}
        }
    }

    /// Records a shard leader that became known while the request waited for its retry, so that the
    /// request is sent there next.
    pub(crate) fn on_leader_hint(&mut self, leader: Option<NodeId>) {
        if leader.is_some() {
            self.hint = leader;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const C: NodeId = NodeId(3);

    #[test]
    fn known_leader_is_tried_first() {
        let mut plan = RoutePlan::new(vec![A, B, C], Some(C));
        assert_eq!(plan.next_step(None), RouteStep::Try(C));
        plan.on_failure(C, RouteFailure::Unreachable, Some(C));
        assert_eq!(plan.next_step(None), RouteStep::Try(A));
    }

    #[test]
    fn redirects_are_followed_up_to_limit() {
        let mut plan = RoutePlan::new(vec![A, B, C], None);
        assert_eq!(plan.next_step(None), RouteStep::Try(A));
        plan.on_failure(A, RouteFailure::NotLeader(Some(B)), None);
        assert_eq!(plan.next_step(None), RouteStep::Try(B));
        plan.on_failure(B, RouteFailure::NotLeader(Some(A)), None);
        assert_eq!(plan.next_step(None), RouteStep::Try(A));
        plan.on_failure(A, RouteFailure::NotLeader(Some(B)), None);
        assert_eq!(
            plan.next_step(None),
            RouteStep::Try(B),
            "after too many redirects, B should be tried only because it is the next replica in \
             order"
        );
        plan.on_failure(B, RouteFailure::NotLeader(Some(A)), None);
        assert_eq!(plan.next_step(None), RouteStep::Try(C));
        plan.on_failure(C, RouteFailure::NotLeader(None), None);
        assert_eq!(plan.next_step(None), RouteStep::Backoff(0));
    }

    #[test]
    fn new_leader_is_tried_before_unreachable_node() {
        let mut plan = RoutePlan::new(vec![A, B, C], Some(A));
        assert_eq!(plan.next_step(Some(A)), RouteStep::Try(A));
        plan.on_failure(A, RouteFailure::Unreachable, Some(C));
        assert_eq!(plan.next_step(Some(C)), RouteStep::Try(C));
        // The new leader C is also unreachable, and no other leader is known. The plan must now try
        // the replicas in order, starting with A.
        plan.on_failure(C, RouteFailure::Unreachable, Some(C));
        assert_eq!(plan.next_step(Some(C)), RouteStep::Try(A));
    }

    #[test]
    fn self_redirect_is_ignored() {
        let mut plan = RoutePlan::new(vec![A, B], None);
        assert_eq!(plan.next_step(None), RouteStep::Try(A));
        plan.on_failure(A, RouteFailure::NotLeader(Some(A)), None);
        assert_eq!(plan.next_step(None), RouteStep::Try(B));
    }

    #[test]
    fn backoff_grows_to_limit_and_retries_known_leader_first() {
        let mut plan = RoutePlan::new(vec![A], None);
        for min_ms in [12, 25, 51, 103, 207, 210, 210] {
            assert_eq!(plan.next_step(None), RouteStep::Try(A));
            plan.on_failure(A, RouteFailure::Unreachable, None);
            let RouteStep::Backoff(round) = plan.next_step(None) else {
                panic!("expected a backoff after all replicas were tried")
            };
            let delay_ms = backoff_delay(round, 1).as_millis();
            assert!(
                (min_ms..=2 * (min_ms + 1)).contains(&delay_ms),
                "{delay_ms} ms in round {round}"
            );
        }
        assert_eq!(plan.next_step(None), RouteStep::Try(A));
        plan.on_failure(A, RouteFailure::Unreachable, None);
        assert_eq!(plan.next_step(Some(C)), RouteStep::Backoff(7));
        assert_eq!(plan.next_step(None), RouteStep::Try(C));
    }

    #[test]
    fn leader_not_ready_is_retried_after_backoff() {
        let mut plan = RoutePlan::new(vec![A, B, C], Some(B));
        assert_eq!(plan.next_step(None), RouteStep::Try(B));
        plan.on_failure(B, RouteFailure::NotReady, None);
        assert_eq!(plan.next_step(Some(B)), RouteStep::Backoff(0));
        assert_eq!(plan.next_step(None), RouteStep::Try(B));
    }

    #[test]
    fn shard_without_replicas_backs_off() {
        let mut plan = RoutePlan::new(vec![], None);
        assert_eq!(plan.next_step(None), RouteStep::Backoff(0));
    }
}
