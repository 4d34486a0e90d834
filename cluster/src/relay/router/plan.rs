//! In which order the replicas of a shard are asked: a pure plan.

use std::time::Duration;

use heliograph_transport::NodeId;

/// Hints followed in a row before the others are asked: two nodes that name each other must not
/// make a request run in circles.
const MAX_REDIRECTS: u32 = 2;
/// The first pause after all replicas were asked in vain.
const INITIAL_BACKOFF: Duration = Duration::from_millis(20);
/// The longest pause. Failover takes some 300 ms; a shorter pause would let waiting requests
/// flood the nodes that elect.
const MAX_BACKOFF: Duration = Duration::from_millis(320);

/// What to do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RouteStep {
    /// Ask this node.
    Try(NodeId),
    /// Wait so long (the caller adds jitter), or until a leader becomes known.
    Backoff(Duration),
}

/// Why a node's answer did not help.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RouteFailure {
    /// It does not lead; perhaps it knows who does.
    NotLeader(Option<NodeId>),
    /// It leads, but may not act yet.
    NotReady,
    /// It could not be reached, or was lost.
    Unreachable,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct RoutePlan {
    replicas: Vec<NodeId>,
    hint: Option<NodeId>,
    redirects: u32,
    /// How many replicas were asked since the last pause.
    tried: usize,
    /// Where in `replicas` to go on.
    next_index: usize,
    backoffs: u32,
}

impl RoutePlan {
    /// A plan over `replicas` (the preferred leader first), beginning with `leader`.
    pub(crate) fn new(replicas: Vec<NodeId>, leader: Option<NodeId>) -> Self {
        Self { replicas, hint: leader, redirects: 0, tried: 0, next_index: 0, backoffs: 0 }
    }

    /// What to do next. `leader` is who is known to lead by now.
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
        let backoff = INITIAL_BACKOFF.saturating_mul(1 << self.backoffs.min(8)).min(MAX_BACKOFF);
        self.backoffs += 1;
        RouteStep::Backoff(backoff)
    }

    /// Takes note that `node` did not help; `leader` is who is known to lead by now.
    pub(crate) fn on_failure(
        &mut self,
        node: NodeId,
        failure: RouteFailure,
        leader: Option<NodeId>,
    ) {
        match failure {
            // It was left because another one leads now, or that became known meanwhile. To go
            // through the replicas instead would ask a dead preferred leader first, until the
            // connection to it is given up.
            RouteFailure::Unreachable if leader.is_some_and(|leader| leader != node) => {
                self.hint = leader
            }
            RouteFailure::NotLeader(Some(leader))
                if leader != node && self.redirects < MAX_REDIRECTS =>
            {
                self.redirects += 1;
                self.hint = Some(leader);
            }
            // The others know no better: wait for it.
            RouteFailure::NotReady => self.tried = self.replicas.len(),
            RouteFailure::NotLeader(_) | RouteFailure::Unreachable => {}
        }
    }

    /// Takes note that `leader` became known while pausing.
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
        assert_eq!(plan.next_step(None), RouteStep::Try(B), "as the next replica, not as a hint");
        plan.on_failure(B, RouteFailure::NotLeader(Some(A)), None);
        assert_eq!(plan.next_step(None), RouteStep::Try(C));
        plan.on_failure(C, RouteFailure::NotLeader(None), None);
        assert_eq!(plan.next_step(None), RouteStep::Backoff(INITIAL_BACKOFF));
    }

    #[test]
    fn new_leader_is_tried_before_unreachable_node() {
        let mut plan = RoutePlan::new(vec![A, B, C], Some(A));
        assert_eq!(plan.next_step(Some(A)), RouteStep::Try(A));
        plan.on_failure(A, RouteFailure::Unreachable, Some(C));
        assert_eq!(plan.next_step(Some(C)), RouteStep::Try(C));
        // Lost as well, and nobody else is known: the replicas in turn.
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
        let mut backoffs = Vec::new();
        for _ in 0..7 {
            assert_eq!(plan.next_step(None), RouteStep::Try(A));
            plan.on_failure(A, RouteFailure::Unreachable, None);
            let RouteStep::Backoff(backoff) = plan.next_step(None) else {
                panic!("all were asked")
            };
            backoffs.push(backoff.as_millis());
        }
        assert_eq!(backoffs, [20, 40, 80, 160, 320, 320, 320]);
        assert_eq!(plan.next_step(None), RouteStep::Try(A));
        plan.on_failure(A, RouteFailure::Unreachable, None);
        assert_eq!(plan.next_step(Some(C)), RouteStep::Backoff(MAX_BACKOFF));
        assert_eq!(plan.next_step(None), RouteStep::Try(C));
    }

    #[test]
    fn leader_not_ready_is_retried_after_backoff() {
        let mut plan = RoutePlan::new(vec![A, B, C], Some(B));
        assert_eq!(plan.next_step(None), RouteStep::Try(B));
        plan.on_failure(B, RouteFailure::NotReady, None);
        assert_eq!(plan.next_step(Some(B)), RouteStep::Backoff(INITIAL_BACKOFF));
        assert_eq!(plan.next_step(None), RouteStep::Try(B));
    }

    #[test]
    fn shard_without_replicas_backs_off() {
        let mut plan = RoutePlan::new(vec![], None);
        assert_eq!(plan.next_step(None), RouteStep::Backoff(INITIAL_BACKOFF));
    }
}
