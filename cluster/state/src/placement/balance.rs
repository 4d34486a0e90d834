//! Balances the number of replicas and of preferred leaders across nodes.
//!
//! A replica moves directly to a node with fewer replicas if the rules for availability zones allow
//! it. Otherwise, the planner looks for the shortest chain of moves (an augmenting path). For
//! example, one group's replica moves from node A to B, and another group's replica moves from B to
//! C.
//!
//! This method reaches the most even distribution that the zones allow: if no chain of moves
//! improves a distribution, that distribution is optimal. This follows from matroid theory, because
//! the replica counts per node are a sum of matroid bases.

use super::{
    planner_state::{GroupIndex, NodeIndex, PlannerState, leaders_by_rank},
    view::MoveReason,
};

/// A move of one group's replica from one node to another.
#[derive(Clone, Copy)]
struct Hop {
    group: GroupIndex,
    from: NodeIndex,
    to: NodeIndex,
}

impl PlannerState<'_> {
    /// Plans replica moves that even out the number of replicas per node, without exceeding the
    /// limits on concurrent moves.
    pub(super) fn balance_replicas(&mut self) {
        let mut hosted = vec![Vec::new(); self.nodes.len()];
        for (index, group) in self.groups.iter().enumerate() {
            if group.weight > 0 && self.is_stable(group) {
                for node in &group.target {
                    hosted[*node].push(index);
                }
            }
        }
        // `is_exhausted` marks the nodes that the search can skip. A node is marked if no chain of
        // replica moves leads from it to a node with at least two fewer replicas. The mark stays
        // valid, because later steps of the same plan cannot create such a chain.
        let mut is_exhausted = vec![false; self.nodes.len()];
        while self.can_balance() {
            let candidates = (0..self.nodes.len())
                .filter(|node| self.nodes[*node].is_ready() && !is_exhausted[*node]);
            let Some(source) = candidates.max_by_key(|node| self.nodes[*node].load) else { return };
            let path = self.find_augmenting_path(source, &hosted, &mut is_exhausted);
            for hop in path {
                if !self.can_balance() {
                    return;
                }
                let group = &self.groups[hop.group];
                if group.is_changed {
                    continue; // Move only one replica of a group at a time.
                }
                // If a group has only one or two voters, it is unsafe to replace a voter in a
                // single step. In that case, only add the new replica now. A later step removes the
                // old replica.
                let leaving = (group.voters.len() > 2).then_some(hop.from);
                let target = self.swap_replica(&group.target, leaving, Some(hop.to));
                if !self.is_safe(group, &target) {
                    is_exhausted[source] = true;
                    continue;
                }
                if leaving.is_none() {
                    self.nodes[hop.from].load -= group.weight;
                }
                self.set_target(hop.group, target, MoveReason::BalanceReplicas);
            }
        }
    }

    fn can_balance(&self) -> bool {
        self.can_move() && self.moving < self.limits.max_balancing
    }

    /// Finds the shortest chain of replica moves from the node `source` to a node with at least two
    /// fewer replicas. If there is no such chain, marks all visited nodes in `is_exhausted`, so
    /// that later searches skip them.
    fn find_augmenting_path(
        &self,
        source: NodeIndex,
        hosted: &[Vec<GroupIndex>],
        is_exhausted: &mut [bool],
    ) -> Vec<Hop> {
        let load = self.nodes[source].load;
        let mut unvisited = vec![Vec::new(); self.zones];
        for node in 0..self.nodes.len() {
            if node != source && !is_exhausted[node] && self.can_receive(node) {
                unvisited[self.nodes[node].zone].push(node);
            }
        }
        let mut reached_by: Vec<Option<Hop>> = vec![None; self.nodes.len()];
        let mut queue = vec![source];
        let mut next = 0;
        while let Some(&from) = queue.get(next) {
            next += 1;
            let seen = queue.len();
            for &index in &hosted[from] {
                self.visit(index, from, &mut unvisited, &mut |hop: Hop| {
                    reached_by[hop.to] = Some(hop);
                    queue.push(hop.to);
                });
            }
            let less_loaded =
                queue[seen..].iter().filter(|node| self.nodes[**node].load + 2 <= load);
            if let Some(&end) = less_loaded.min_by_key(|node| self.nodes[**node].load) {
                return reconstruct_path(end, &reached_by);
            }
        }
        for node in queue {
            is_exhausted[node] = true;
        }
        Vec::new()
    }

    /// Finds the possible destinations for a replica. The replica belongs to the Raft group `index`
    /// and is now on the node `from`.
    ///
    /// Only the nodes in `unvisited` are considered. Each possible destination is passed to
    /// `on_visit` and removed from `unvisited`.
    fn visit(
        &self,
        index: GroupIndex,
        from: NodeIndex,
        unvisited: &mut [Vec<NodeIndex>],
        on_visit: &mut impl FnMut(Hop),
    ) {
        let group = &self.groups[index];
        if group.is_changed {
            return;
        }
        let source_zone = self.nodes[from].zone;
        let in_zone = |zone: usize| {
            group.target.iter().filter(|node| self.nodes[**node].zone == zone).count()
        };
        let in_source_zone = in_zone(source_zone);
        let must_stay = self.is_required(group, from);
        for (zone, nodes) in unvisited.iter_mut().enumerate() {
            // Do not make the group's spread across availability zones worse. After the move, the
            // destination zone may hold at most as many of its replicas as the source zone held
            // before. A leader zone also keeps the replica that it needs.
            if nodes.is_empty()
                || (zone != source_zone && (must_stay || in_zone(zone) + 1 > in_source_zone))
            {
                continue;
            }
            nodes.retain(|node| {
                let is_member = group.target.contains(node);
                if !is_member {
                    on_visit(Hop { group: index, from, to: *node });
                }
                is_member
            });
        }
    }
}

fn reconstruct_path(end: NodeIndex, reached_by: &[Option<Hop>]) -> Vec<Hop> {
    let hops = std::iter::successors(reached_by[end], |hop| reached_by[hop.from]);
    let mut path = Vec::from_iter(hops);
    path.reverse();
    path
}

impl PlannerState<'_> {
    /// Puts each group's target in the order of the leader zones. Then plans leadership transfers
    /// so that the nodes of each rank lead about the same number of groups when it is their turn.
    /// Where a direct transfer is not possible, uses the shortest chain of transfers.
    pub(super) fn balance_leaders(&mut self) {
        let mut led = vec![Vec::new(); self.nodes.len()];
        let mut planned = 0;
        for index in 0..self.groups.len() {
            let group = &self.groups[index];
            if !group.is_settled || group.is_changed || !self.is_safe(group, &group.target) {
                continue;
            }
            if !group.target.is_sorted_by_key(|node| self.nodes[*node].rank) {
                if planned < self.limits.max_leader_changes {
                    self.set_target(index, group.target.clone(), MoveReason::BalanceLeaders);
                    planned += 1;
                }
            } else if group.weight > 0 {
                for leader in leaders_by_rank(&self.nodes, &group.target) {
                    led[leader].push(index);
                }
            }
        }
        let mut is_exhausted = vec![false; self.nodes.len()];
        while planned < self.limits.max_leader_changes {
            let candidates = (0..self.nodes.len())
                .filter(|node| self.nodes[*node].is_ready() && !is_exhausted[*node]);
            let Some(source) = candidates.max_by_key(|node| self.nodes[*node].leader_count) else {
                return;
            };
            let path = self.find_transfer_path(source, &led, &mut is_exhausted);
            for Hop { group, to: transferee, .. } in path.into_iter().rev() {
                let mut target = self.groups[group].target.clone();
                let rank = self.nodes[transferee].rank;
                if let Some(first) = target.iter().position(|node| self.nodes[*node].rank == rank)
                    && let Some(position) = target.iter().position(|node| *node == transferee)
                {
                    target.swap(first, position);
                    self.set_target(group, target, MoveReason::BalanceLeaders);
                    planned += 1;
                }
            }
        }
    }

    /// Finds a chain of leadership transfers that reduces the number of groups that the node
    /// `source` leads. The chain must end at a node that leads at least two fewer groups than
    /// `source`. All nodes in the chain have the same rank.
    ///
    /// If there is no such chain, marks all visited nodes in `is_exhausted`, so that later searches
    /// skip them.
    fn find_transfer_path(
        &self,
        source: NodeIndex,
        led: &[Vec<GroupIndex>],
        is_exhausted: &mut [bool],
    ) -> Vec<Hop> {
        let leader_count = self.nodes[source].leader_count;
        let mut reached_by: Vec<Option<Hop>> = vec![None; self.nodes.len()];
        let mut queue = vec![source];
        let mut next = 0;
        while let Some(&from) = queue.get(next) {
            next += 1;
            for &index in &led[from] {
                let group = &self.groups[index];
                if group.is_changed {
                    continue;
                }
                for &transferee in &group.target {
                    let is_new = transferee != source
                        && self.nodes[transferee].rank == self.nodes[source].rank
                        && reached_by[transferee].is_none()
                        && !is_exhausted[transferee];
                    if !is_new || !self.nodes[transferee].is_ready() {
                        continue;
                    }
                    reached_by[transferee] = Some(Hop { group: index, from, to: transferee });
                    queue.push(transferee);
                    if self.nodes[transferee].leader_count + 2 <= leader_count {
                        return reconstruct_path(transferee, &reached_by);
                    }
                }
            }
        }
        for node in queue {
            is_exhausted[node] = true;
        }
        Vec::new()
    }
}
